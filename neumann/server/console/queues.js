// The table of job queues. Its counts come from /metrics, which caches them, so an open console adds little load.

const JOB_STATES = ["waiting", "delayed", "running", "failed"];
// Matches a line of /metrics, and captures the queue, the state (none for the oldest job's age) and the value.
const JOB_SAMPLE = /^neumann_jobs(?:_oldest_waiting_seconds)?\{queue="((?:[^"\\]|\\.)*)"(?:,state="(\w+)")?\} (.+)$/gm;
const COUNTS_FRESH_MS = 5000;

const labelText = (label) => label.replace(/\\(.)/g, (_, character) => (character === "n" ? "\n" : character));
const gauge = (metrics, name) => Number(new RegExp(`^neumann_${name} (.+)$`, "m").exec(metrics)?.[1] ?? 0);

function showQueues(metrics) {
  const queues = new Map();
  for (const [, label, state, number] of metrics.matchAll(JOB_SAMPLE)) {
    queues.set(label, { ...queues.get(label), [state ?? "oldest"]: Number(number) });
  }

  const counted = gauge(metrics, "jobs_counted_timestamp_seconds") * 1000;
  const omitted = gauge(metrics, "jobs_omitted_queues");
  byId("queues-card").hidden = !queues.size;
  fillTable(
    byId("queues"),
    [...queues].map(([label, jobs]) => [
      [visible(labelText(label))],
      ...JOB_STATES.map((state) => [
        formatCount(jobs[state]),
        state === "failed" && jobs.failed ? "number trouble" : "number",
      ]),
      [jobs.waiting ? duration(jobs.oldest * 1000) : "-", "number"],
    ]),
  );
  setText(
    byId("queues-note"),
    [
      now - counted > COUNTS_FRESH_MS && `Counted ${duration(now - counted)} ago.`,
      omitted && `Queues that are not shown: ${formatCount(omitted)}.`,
      [...queues.values()].some((jobs) => jobs.failed) &&
        `To list the failed jobs, run: ${adminCommand("jobs", "--failed")}`,
    ]
      .filter(Boolean)
      .join(" "),
  );
}
