// The console's shared state, and its helpers for requests, formatting and the DOM.
//
// page.py joins all scripts into one module, so they share their top-level names without imports. Text from the node
// only ever goes into textContent, never into markup.

// Each unit of a duration, with its length in milliseconds.
const UNITS = [
  [86400e3, "d"],
  [3600e3, "h"],
  [60e3, "min"],
  [1000, "s"],
];
const INVISIBLE = /[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]/g;
const SQL_DRAFT = "neumann-sql"; // the key in sessionStorage under which data.js keeps the typed query
// The paths that return rows or past changes, each with a cheap request that needs the same role.
const ROLE_CHECKS = [
  [/^\/(kv|query)/, "/kv/-?stale=true&keys_only=true&limit=1"], // the table need not exist
  [/^\/admin\/changes/, "/admin/changes/progress"],
];

let token = sessionStorage.getItem("neumann-token") ?? "";
let hasLoaded = false; // whether any request of this page has succeeded
const roleChecks = new Set(); // the requests of ROLE_CHECKS for the data that this page has loaded
let now = Date.now(); // the node's clock
let status = {}; // the latest response of /admin/status
let listing = null; // the latest response of /admin/backups

const byId = (id) => document.getElementById(id);
const formatCount = (number) => (number == null ? "-" : Math.round(number).toLocaleString("en"));
const plural = (number, noun, nouns = `${noun}s`) => `${formatCount(number)} ${number === 1 ? noun : nouns}`;

// Convert between the node's ISO 8601 timestamps and Unix milliseconds. A Date has no nanoseconds.
const toMillis = (time) => (time ? Date.parse(time.replace(/(\.\d{3})\d+/, "$1")) : NaN);
const utc = (time) => new Date(time).toISOString().replace(/\.\d+/, "");
const ago = (time) => `${duration(now - toMillis(time))} ago`;

const escaped = (character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`;
// Escapes control characters, which would hide or reorder the text that follows them.
const visible = (text) => text.replace(INVISIBLE, (found) => (found === "\n" ? "\\n" : escaped(found)));
// As `visible`, but keeps the line breaks, as a message needs that has a command on a line of its own.
const visibleLines = (text) => text.split("\n").map(visible).join("\n");

// Formats milliseconds in the largest unit that fits, such as "3 min".
function duration(time) {
  const [size, unit] = UNITS.find(([size]) => time >= size) ?? UNITS.at(-1);
  return `${time < size ? "<1" : Math.floor(time / size)} ${unit}`;
}

function formatBytes(number) {
  if (number == null) return "-";
  const power = Math.min(4, Math.floor(Math.log10(Math.max(1, number)) / 3));
  const value = number / 1000 ** power;
  return `${value.toFixed(power && value < 10 ? 1 : 0)} ${["B", "KB", "MB", "GB", "TB"][power]}`;
}

// Returns a short hash (FNV-1a) of a value's JSON, by which a link recognizes it.
function fingerprint(value) {
  const add = (hash, character) => Math.imul(hash ^ character.codePointAt(0), 0x01000193) >>> 0;
  return [...JSON.stringify(value)].reduce(add, 0x811c9dc5).toString(36);
}

function element(name, properties, ...children) {
  const made = Object.assign(document.createElement(name), properties);
  made.append(...children);
  return made;
}

const button = (text, onclick) => element("button", { type: "button", onclick }, text);

// These two change the page only where it differs, which keeps selections, focus and screen readers in place.
function setText(target, text) {
  if (target.textContent !== text) target.textContent = text;
}

function updateChildren(target, children) {
  children.forEach((child, number) => {
    const old = target.children[number];
    if (!old) target.append(child);
    else if (old.isEqualNode(child)) old.onclick = child.onclick;
    else if (old.tagName === "TR") updateChildren(old, [...child.children]);
    else old.replaceWith(child);
  });
  while (target.children.length > children.length) target.lastElementChild.remove();
}

// Rebuilds the children of `target` only if their `source` has changed. It is for content that changes by itself, as a
// Copy button does, which `updateChildren` would replace.
function rebuildFrom(source, target, build) {
  const json = JSON.stringify(source);
  if (target.dataset.source === json) return;
  target.dataset.source = json;
  target.replaceChildren(...build(source));
}

// Sets the rows of a table body. Each cell is [text or element, class name].
function fillTable(body, rows) {
  const cell = ([content, className = ""]) => element("td", { className }, content);
  updateChildren(
    body,
    rows.map((cells) => element("tr", {}, ...cells.map(cell))),
  );
}

function noteLoaded(path) {
  hasLoaded = true;
  for (const [paths, check] of ROLE_CHECKS) if (paths.test(path)) roleChecks.add(check);
}

// Forgets all that the page has loaded, so that nobody sees it without a token that allows it. The new page asks for a
// token, or shows what a lowered role still allows.
function forgetLoadedData() {
  if (!hasLoaded) return;
  sessionStorage.removeItem(SQL_DRAFT);
  history.replaceState(null, "", linkTo({ view: currentPlace().view })); // a place has names, keys and queries
  document.body.hidden = true; // the reload may take a while
  location.reload();
}

// Throws the error of a request again, without the browser's own words for a network error, such as "Failed to fetch".
function explainNetworkError(error) {
  throw error instanceof TypeError ? new TypeError("the connection to the node failed") : error;
}

// Sends a GET to the node, or a POST if there is a `body`, and resolves to the JSON or text of the response. `reviver`
// is for JSON.parse. An error response is thrown as an Error with `status` and `body`. Also sets `now`.
async function request(path, body, reviver, signal) {
  const options = { signal, headers: token ? { Authorization: `Bearer ${token}` } : {} };
  if (body) Object.assign(options, { method: "POST", body: JSON.stringify(body) });
  const response = await fetch(path, options).catch(explainNetworkError);
  if (response.ok) noteLoaded(path);
  if (response.status === 401) forgetLoadedData();
  const text = await response.text().catch(explainNetworkError);

  now = Date.parse(response.headers.get("Date")) || Date.now();
  const isJson = response.headers.get("Content-Type")?.startsWith("application/json");
  const result = isJson ? JSON.parse(text, reviver) : text;
  if (response.ok) return result;

  const message = [result.error, result.remedy].filter(Boolean).join("; ") || `HTTP status ${response.status}`;
  throw Object.assign(new Error(message), { status: response.status, body: result });
}
