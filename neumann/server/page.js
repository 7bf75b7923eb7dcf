// Asks this node's own routes once a second, and draws what they answer. All times are in UTC.

const BACKUPS_EVERY_MS = 10_000;
const MINUTE = 60; // samples
const LANE = 54, BAR = 12, EDGE = 6, NEAR = 8; // pixels
const STEPS_S = [1, 5, 15, 60, 300, 900, 3600, 10800, 21600, 86400, 604800, 2592000, 7776000, 31536000, 315360000];
const UNITS = [[86400e3, "d"], [3600e3, "h"], [60e3, "min"], [1000, "s"]];

const at = (id) => document.getElementById(id);
const count = (number) => (number == null ? "-" : Math.round(number).toLocaleString("en"));
const ms = (time) => (time ? Date.parse(time.replace(/(\.\d{3})\d+/, "$1")) : NaN); // a Date has no nanoseconds
const utc = (moment) => new Date(moment).toISOString().replace(/\.\d+/, "");
const quoted = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", `'\\''`)}'`);

let token = sessionStorage.getItem("neumann-token") ?? "";
let now = Date.now(), status = {}, backups = null, backupsDue = 0, chosen = null;

function lasting(time) {
  const [size, unit] = UNITS.find(([size]) => time >= size) ?? UNITS.at(-1);
  return `${Math.max(1, Math.floor(time / size))} ${unit}`;
}

// Touches the page only where something has changed: else a screen reader would begin anew each second.
function put(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

function fill(table, rows) {
  rows.forEach((cells, number) => {
    const line = table.rows[number] ?? table.insertRow();
    cells.forEach(([text, kind = ""], column) => {
      const cell = line.cells[column] ?? line.insertCell();
      put(cell, text);
      cell.className = kind;
    });
  });
  while (table.rows.length > rows.length) table.deleteRow(-1);
}

async function ask(path, body) {
  const options = { headers: token ? { Authorization: `Bearer ${token}` } : {} };
  if (body) Object.assign(options, { method: "POST", body: JSON.stringify(body) });
  const reply = await fetch(path, options);
  now = Date.parse(reply.headers.get("Date")) || Date.now();
  const isJson = reply.headers.get("Content-Type")?.startsWith("application/json");
  const said = await (isJson ? reply.json() : reply.text());
  if (reply.ok) return said;
  throw Object.assign(new Error([said.error, said.remedy].filter(Boolean).join("; ")), said, { status: reply.status });
}

// --- members and rates ---------------------------------------------------------------------------

function showStatus() {
  const { verdict, reason, remedy, cluster_id: cluster, paused, members = [] } = status;
  document.body.className = verdict;
  document.title = `${verdict} - neumann`;
  put(at("verdict"), verdict);
  put(at("reason"), [reason, remedy].filter(Boolean).join("; "));
  put(at("cluster"), cluster ? `cluster ${cluster}` : "");
  put(at("paused"), paused ? `Writes are paused until ${paused.until}: ${paused.reason || "no reason given"}` : "");
  fill(at("members"), members.map(({ contact_age_s: age, free_bytes: free, ...member }) => [
    [member.node_id],
    [member.joined ? member.role : `${member.role}, has not joined`],
    [count(member.lag_entries), "number"],
    [age == null ? "-" : age < 2 ? "now" : `${lasting(age * 1000)} ago`, age < 5 ? "number" : "number trouble"],
    [free == null ? "-" : `${count(free / 1e9)} GB`, "number"],
    [member.address, "spare"],
  ]));
  const color = encodeURIComponent(getComputedStyle(at("verdict")).color);
  at("icon").href = "data:image/svg+xml,<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 8 8'>"
    + `<circle cx='4' cy='4' r='4' fill='${color}'/></svg>`;
}

class Rate {
  samples = [];

  constructor(name) {
    this.name = name;
  }

  // `total` counts since the beginning of a line of history, or of a process.
  show(total, since) {
    const last = this.last;
    this.last = { total, since, at: performance.now() };
    if (last?.since !== since || total < last.total) return;
    const rate = ((total - last.total) * 1000) / (this.last.at - last.at);
    this.samples = [...this.samples, rate].slice(-MINUTE);
    put(at(this.name), count(rate));
    const most = Math.max(1, ...this.samples), left = MINUTE - this.samples.length;
    const points = this.samples.map((one, i) => `${((left + i) * 144) / MINUTE} ${26 - (24 * one) / most}`);
    at(`${this.name}-minute`).setAttribute("d", `M${points.join("L")}`);
  }
}
const writes = new Rate("writes"), reads = new Rate("reads");

// --- what can be restored ------------------------------------------------------------------------

const of = (list, line) => (list ?? []).filter((each) => each.timeline === line.timeline);

// A line's own part of its windows: what is before it lies on the lines that it came from.
function windowsOf(line) {
  return of(backups.windows, line).map(({ first_time: since, last_time: last }) => {
    const first = ms(since) > ms(line.made) ? since : line.made;
    return { first, last, from: ms(first), to: ms(last) };
  }).filter((window) => window.from <= window.to);
}

function aboutBackup({ name, damage, verified, pinned, goes, rows }) {
  const state = damage ? `damaged: ${damage}` : verified ? `verified at ${verified}` : "not verified yet";
  const size = rows != null && `${count(rows)} rows`;
  return [name && `"${name}"`, size, state, pinned && "pinned", goes && "the next expire takes it"];
}

// `words` name a mark beside others, `more` says what is known of it.
function marksOf(line) {
  const found = [
    ...of(backups.backups, line).map((each) => ({ time: each.time, kind: "backup", isDamaged: each.damage,
      words: `backup ${each.id}`, more: aboutBackup(each), until: ["--until-index", `${each.index}`] })),
    ...of(backups.restore_points, line).map(({ time, name }) => (
      { time, kind: "restore-point", words: `restore point "${name}"`, until: ["--until-name", name] })),
    ...of(backups.drills, line).map(({ time, ended, rto_s: took }) => ({ time, kind: "drill", words: "a drill",
      more: [`it restored this moment at ${ended}`, took != null && `in ${lasting(took * 1000)}`] })),
  ];
  return found.filter((mark) => mark.time).sort((a, b) => ms(a.time) - ms(b.time));
}

// Why this can't be restored, or "".
function obstacle({ line, time, until }) {
  const moment = ms(time), windows = windowsOf(line);
  if (!windows.some((window) => window.from <= moment && moment <= window.to)) {
    const before = windows.findLast((window) => window.to < moment);
    return `This can't be restored. ${before ? `The last moment before it that can: ${before.last}` : ""}`;
  }
  const wrong = !until && of(backups.wrong_times, line).find((each) => (
    ms(each.first_time) <= moment && !(ms(each.last_time) < moment)));
  return wrong ? "A clock was wrong here, so a time means nothing. Choose an entry with --until-index, "
    + `from ${wrong.first_index} to ${wrong.last_index}; wal-search shows them.` : "";
}

function choose(line, mark) {
  chosen = { ...mark, line };
  at("moment").value = mark.time;
  at("moment").setCustomValidity("");
  const moment = ms(mark.time), others = marksOf(line).filter((other) => other.time !== mark.time);
  const before = others.findLast((other) => ms(other.time) <= moment);
  const after = others.find((other) => ms(other.time) > moment);
  const there = [
    mark.words,
    ...(mark.more ?? []),
    before && `${lasting(moment - ms(before.time))} after ${before.words}`,
    after && `${lasting(ms(after.time) - moment)} before ${after.words}`,
    `on timeline ${line.timeline}`,
  ];
  put(at("there"), there.filter(Boolean).join(", "));
  const why = obstacle(chosen), which = backups.lines.length > 1 ? ["--timeline", line.timeline] : [];
  const where = backups.repo ? ["--repo", backups.repo] : []; // else the configured one
  const words = ["wal-replay", ...where, ...which, ...(mark.until ?? ["--until", mark.time])];
  put(at("obstacle"), why);
  put(at("command"), why ? "" : `neumann-admin ${words.map(quoted).join(" ")}`);
  at("how").hidden = Boolean(why);
  draw();
}

// --- the picture ---------------------------------------------------------------------------------

const STATES = {
  lives: "the cluster is on it", left: "left by a restore", ended: "ended", "may live": "may be in use",
};

// Which lines are in the picture, the newest on top, and how time lies on it.
function scale() {
  const lines = [...backups.lines].reverse(), width = at("picture").clientWidth, span = at("span").value * 1000;
  const to = Math.max(now, ...lines.map((line) => ms(line.last_time) || 0));
  const from = span ? to - span : Math.min(to - 1000, ...lines.map((line) => ms(line.made)));
  const shown = lines.filter((line) => line.state === "lives" || (ms(line.last_time) || ms(line.made)) >= from);
  const x = (moment) => Math.round(EDGE + ((Math.max(moment, from) - from) / (to - from)) * (width - 2 * EDGE));
  const moment = (x) => from + ((x - EDGE) / (width - 2 * EDGE)) * (to - from);
  return { lines: shown, width, from, to, x, moment };
}

function svg(name, attributes, text) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  element.append(...(text ? [text] : []));
  return element;
}

function* ticks({ from, to, width, x }, floor) {
  const step = STEPS_S.find((seconds) => (to - from) / seconds / 1000 < width / 90) * 1000;
  for (let tick = Math.ceil(from / step) * step; tick <= to; tick += step) {
    const [day, time] = utc(tick).slice(0, -1).split("T"), isDay = step >= 86400e3 || time === "00:00:00";
    yield svg("path", { class: "tick", d: `M${x(tick)} 0V${floor + 4}` });
    const place = { x: Math.min(Math.max(x(tick), 34), width - 34), y: floor + 18, "text-anchor": "middle" };
    yield svg("text", place, isDay ? day : step < 60e3 ? time : time.slice(0, 5));
  }
}

function* lane(line, y, { from, x }) {
  const bar = (kind, since, until) => svg("rect", {
    class: kind, x: x(since), y: y - BAR / 2, width: Math.max(1, x(until) - x(since)), height: BAR });
  const windows = windowsOf(line);
  const archived = line.timeline === status.timeline && ms(status.archive.recoverable_until);
  let reached = ms(line.made);
  for (const window of windows) {
    if (x(window.from) > x(reached) + 1) yield bar("gap", reached, window.from);
    // Since the last write there was nothing to lose.
    reached = window === windows.at(-1) ? Math.max(window.to, archived || 0) : window.to;
    if (reached >= from) yield bar("window", window.from, reached);
  }
  if (x(ms(line.last_time)) > x(reached) + 1) yield bar("gap", reached, ms(line.last_time));
  for (const wrong of of(backups.wrong_times, line)) {
    yield bar("wrong", ms(wrong.first_time), ms(wrong.last_time) || ms(line.last_time));
  }
  for (const mark of marksOf(line).filter((mark) => ms(mark.time) >= from)) {
    const place = { x: x(ms(mark.time)) - 6, y: y - 8, width: 12, height: 16 };
    const symbol = svg("use", { href: `#${mark.kind}`, class: mark.isDamaged ? "mark damaged" : "mark", ...place });
    symbol.append(svg("title", {}, `${mark.words}, ${mark.time}`));
    yield symbol;
  }
}

function draw() {
  const view = scale(), { lines, width, from, x } = view, floor = lines.length * LANE;
  const middle = (number) => number * LANE + 34, drawn = svg("g", {});
  drawn.append(...ticks(view, floor));
  lines.forEach((line, number) => {
    const parent = lines.findIndex((other) => other.timeline === line.parent);
    const fork = `M${x(ms(line.restored_to))} ${middle(parent)}L${x(ms(line.made))} ${middle(number)}`;
    if (parent >= 0) drawn.append(svg("path", { class: "fork", d: fork }));
  });
  lines.forEach((line, number) => drawn.append(...lane(line, middle(number), view)));
  lines.forEach((line, number) => {
    const place = { x: Math.max(EDGE, Math.min(x(ms(line.made)), width - 250)), y: middle(number) - 14 };
    drawn.append(svg("text", place, `timeline ${line.timeline.slice(0, 10)}: ${STATES[line.state]}`));
  });
  const row = lines.findIndex((line) => line.timeline === chosen?.line.timeline);
  if (row >= 0 && ms(chosen.time) >= from) {
    drawn.append(svg("path", { class: "chosen", d: `M${x(ms(chosen.time))} ${middle(row) - 12}V${floor + 4}` }));
  }
  at("picture").setAttribute("height", floor + 24);
  if (at("picture").innerHTML !== drawn.outerHTML) at("picture").replaceChildren(drawn);
}

function pick(event) {
  const { lines, x, moment } = scale(), box = at("picture").getBoundingClientRect(), place = event.clientX - box.left;
  const line = lines[Math.min(Math.floor((event.clientY - box.top) / LANE), lines.length - 1)];
  const far = (mark) => Math.abs(x(ms(mark.time)) - place);
  const [mark] = marksOf(line).filter((each) => far(each) < NEAR).sort((a, b) => far(a) - far(b));
  const end = windowsOf(line).at(-1), here = moment(place), isFine = moment(place + 1) - here < 1000;
  const time = isFine ? new Date(here).toISOString() : utc(here);
  choose(line, mark ?? { time: end && here > end.to ? end.last : time });
}

// A typed moment means the newest line on which it can be restored.
function type() {
  const field = at("moment"), time = field.value.trim(), lines = [...backups.lines].reverse();
  const isTime = /^\d{4}-\d\d-\d\dT\d\d:\d\d(:\d\d(\.\d+)?)?(Z|[+-]\d\d:\d\d)$/.test(time) && ms(time);
  field.setCustomValidity(isTime ? "" : "Type a time with its zone, like 2024-01-15T10:30:00Z");
  if (!field.reportValidity()) return;
  const line = lines.find((line) => !obstacle({ line, time })) ?? lines[0];
  choose(line, marksOf(line).find((mark) => mark.time === time) ?? { time });
}

// The same for a screen reader and a keyboard.
function list() {
  const entries = backups.lines.flatMap((line) => [
    ...windowsOf(line).flatMap(({ first, last }) => [
      { line, time: first, words: "from here on, every moment can be restored" },
      { line, time: last, words: "up to here, every moment can be restored" }]),
    ...marksOf(line).map((mark) => ({ ...mark, line })),
  ]).sort((a, b) => ms(b.time) - ms(a.time));
  fill(at("marks"), entries.map(({ line, time, words }) => [[time], [words], [line.timeline, "spare"]]));
  at("times").replaceChildren(...entries.map(({ time, words }) => new Option(words, time)));
}

const UNPROTECTED = 'Nothing is archived. One line in the configuration of every node changes that: '
  + '[backup] protect = "s3://backups/neumann", or a directory, or host:path.';
const UNNAMED = "To see here what can be restored, set [backup] repo to the place of the archive.";

// A large or distant repository takes long, so nothing waits for this. The next question comes that much later.
async function askBackups() {
  const begun = performance.now();
  backupsDue = Infinity;
  let missing = "";
  try {
    backups = await ask("/admin/backups");
    if (backups.repo) list();
    else [backups, missing] = [null, UNNAMED];
  } catch (error) {
    if (error.status === 401 || !error.status) {
      backupsDue = 0; // the next tick meets the same error, and shows it
      return;
    }
    backups = null;
    missing = error.message;
  }
  backupsDue = Math.min(backupsDue, begun + Math.max(BACKUPS_EVERY_MS, 5 * (performance.now() - begun)));
  put(at("missing"), status.archive?.on ? missing : "");
  at("history").hidden = !backups?.lines.length;
  if (backups) draw();
}

function showReach() {
  const { on, trouble, protect, lag_entries: waiting } = status.archive;
  const { recoverable_until: until, recoverable_age_s: age } = status.archive;
  const { last_backup: made, last_verified: verified, last_error: error } = protect ?? {};
  const said = [
    on || protect ? "" : UNPROTECTED,
    until && `The archive has everything up to ${utc(ms(until))}.`,
    until && waiting && `If all disks were lost now, so would be the writes of the last ${lasting(age * 1000)}.`,
    made && `The last backup was made ${lasting(now - ms(made))} ago${verified ? "" : ", and none is verified yet"}.`,
    verified && `The last good check was ${lasting(now - ms(verified))} ago.`,
  ];
  put(at("reach"), said.filter(Boolean).join(" "));
  put(at("trouble"), [trouble, error, ...(backups?.wrong ?? [])].filter(Boolean).join(". "));
}

// --- every second --------------------------------------------------------------------------------

async function refresh() {
  status = await ask("/admin/status");
  showStatus();
  at("main").hidden = !status.members; // it is no member yet, and the reason is all that it knows
  if (!status.members) return;
  const numbers = await ask("/metrics"), started = /^process_start_time_seconds .+$/m.exec(numbers)?.[0];
  const gets = [...numbers.matchAll(/^neumann_get_seconds_count\{.*\} (.+)$/gm)];
  writes.show(status.commit_index, status.timeline);
  reads.show(gets.reduce((sum, [, number]) => sum + Number(number), 0), started);
  if (performance.now() >= backupsDue) askBackups();
  showReach();
  if (backups) draw();
}

let isBusy = false;

async function tick() {
  if (isBusy || document.hidden || !at("login").hidden) return;
  isBusy = true;
  try {
    await refresh();
  } catch (error) {
    if (error.status === 401 || (error.status === 403 && token)) {
      at("login").hidden = false;
      at("main").hidden = true;
      put(at("reason"), token ? "needs another token" : "needs a token");
    } else {
      document.body.className = "silent";
      put(at("verdict"), error.status ? "REFUSED" : "NO ANSWER");
      put(at("reason"), `${error.message}${at("main").hidden ? "" : "; what is below is old"}`);
    }
  }
  isBusy = false;
}

async function order(button, path, body, say) {
  button.disabled = true;
  put(at("done"), "working ...");
  try {
    put(at("done"), say(await ask(path, body)));
    backupsDue = 0;
  } catch (error) {
    put(at("done"), error.message);
  }
  button.disabled = false;
}

at("login").onsubmit = (event) => {
  event.preventDefault();
  token = at("token").value.trim();
  sessionStorage.setItem("neumann-token", token);
  at("login").hidden = true;
  tick();
};
at("snapshot").onclick = (event) => order(event.target, "/admin/snapshot", {}, (made) => `snapshot ${made.id}`);
at("flush").onclick = (event) => order(event.target, "/admin/archive/flush", {},
  (made) => `the archive has everything up to index ${made.archived_through}`);
at("point").onsubmit = (event) => {
  event.preventDefault();
  order(event.submitter, "/admin/restore-points", { name: at("name").value },
    (made) => `restore point at ${made.time}, index ${made.index}`);
};
at("picture").onclick = pick;
at("moment").onchange = type;
at("span").onchange = draw;
setInterval(tick, 1000);
tick();
