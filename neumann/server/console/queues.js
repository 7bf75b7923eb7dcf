// The table of job queues. Its counts come from /metrics, which caches them, so an open console adds little load.

const JOB_STATES = ["waiting", "delayed", "running", "failed"];
// Matches a line of /metrics, and captures the queue, the state (none for the oldest job's age) and the value.
const JOB_SAMPLE = /^neumann_jobs(?:_oldest_waiting_seconds)?\{queue="((?:[^"\\]|\\.)*)"(?:,state="(\w+)")?\} (.+)$/gm;
const COUNTS_FRESH_MS = 5000;
const FAILED_JOBS_TABLE = "neumann_jobs_failed"; // as in format/job_rows.py

const labelText = (label) => label.replace(/\\(.)/g, (_, character) => (character === "n" ? "\n" : character));
const gauge = (metrics, name) => Number(new RegExp(`^neumann_${name} (.+)$`, "m").exec(metrics)?.[1] ?? 0);

// Links a count to the rows of the queue's failed jobs, which have their errors.
function failedJobsLink(queue, count) {
  const href = linkTo({ view: "data", table: FAILED_JOBS_TABLE, prefix: visible(JSON.stringify([queue])) });
  return element("a", { href, className: "trouble", title: "Show the errors of these jobs" }, formatCount(count));
}

function retryCommand(queue) {
  const words = queue.startsWith("-") ? ["--retry-all", "--", queue] : [queue, "--retry-all"];
  return adminCommand("jobs", ...words);
}

function showQueues(metrics) {
  const queues = new Map();
  for (const [, label, state, number] of metrics.matchAll(JOB_SAMPLE)) {
    queues.set(label, { ...queues.get(label), [state ?? "oldest"]: Number(number) });
  }

  const counted = gauge(metrics, "jobs_counted_timestamp_seconds") * 1000;
  const omitted = gauge(metrics, "jobs_omitted_queues");
  byId("queues-card").hidden = !queues.size;
  byId("queues-table").classList.remove("outdated");
  fillTable(
    byId("queues"),
    [...queues].map(([label, jobs]) => [
      [visible(labelText(label))],
      ...JOB_STATES.map((state) => [
        state === "failed" && jobs.failed ? failedJobsLink(labelText(label), jobs.failed) : formatCount(jobs[state]),
        "number",
      ]),
      [jobs.waiting ? duration(jobs.oldest * 1000) : "-", "number"],
    ]),
  );
  setText(
    byId("queues-note"),
    [
      now - counted > COUNTS_FRESH_MS && `Counted ${duration(now - counted)} ago.`,
      omitted && `Queues that are not shown: ${formatCount(omitted)}.`,
    ]
      .filter(Boolean)
      .join(" "),
  );

  const failing = [...queues].filter(([, jobs]) => jobs.failed).map(([label]) => labelText(label));
  byId("failed-jobs").hidden = !failing.length;
  showCommand(byId("failed-jobs-command"), adminCommand("jobs", "--failed"));
  setText(byId("failed-jobs-token"), tokenAdvice("jobs", "read"));
  rebuildFrom(failing.map(retryCommand), byId("retry-commands"), (commands) => commands.map(commandBox));
  setText(byId("retry-token"), tokenAdvice("jobs", "write"));
}
