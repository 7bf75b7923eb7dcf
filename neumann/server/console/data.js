// The Data tab: a read-only view of tables, rows and SQL results. The node enforces the token's role.
//
// The grid (grid.js) shows either the result of a query or a page of a table. So the tab's place (place.js) has either
// `sql`, or a `table` with a `prefix`, the number of the `page`, and the key at which that page `start`s.

const PAGE_ROWS = 50;
const SQL_ROWS_SHOWN = 500;
const INTERNAL_TABLE = /^(locks$|neumann_(expiry$|models$|lock_queue$|jobs_))/; // as in format/command.py

let latestRead = null; // the promise of the latest read, so that an outdated response is ignored
let readRequest = null; // its AbortController
let shownLink = ""; // the URL of the place that the grid shows
let pageTurns = Promise.resolve(); // resolves when all presses of Previous and Next have been handled
const retries = new Map(); // for "tables" and "rows", the function that repeats what an outage has interrupted

// Tells whether a request has failed because the node, or the proxy before it, could not serve at that moment.
const isOutage = (error) => error instanceof TypeError || [502, 503, 504].includes(error.status);

// Shows a place. The tables are listed when the tab opens, and to find the first one if the place names nothing.
// A query may be costly, so a visit to another tab does not run it again.
function showData(place, { isNewView, isResumed }) {
  if (isNewView || !(place.table || place.sql)) showTables();
  markOpenTable();
  if (place.table) showPage(place);
  else if (place.sql && !isResumed) showQuery(place);
}

// Repeats the requests that an outage has interrupted. It is called after each poll that finds the cluster serving.
function retryData() {
  if (currentPlace().view !== "data") return;
  const due = [...retries.values()];
  retries.clear();
  for (const retry of due) retry();
}

// --- the list of tables --------------------------------------------------------------------------

async function showTables() {
  let tables;
  try {
    ({ tables } = await request("/kv"));
  } catch (error) {
    if (isOutage(error)) retries.set("tables", showTables);
    else listTables([], []);
    setText(byId("tables-note"), error.message);
    return;
  }

  const own = tables.filter((name) => !INTERNAL_TABLE.test(name));
  const internal = tables.filter((name) => INTERNAL_TABLE.test(name));
  listTables(own, internal);
  setText(byId("tables-note"), own.length ? "" : "No tables yet.");

  const { view, table, sql } = currentPlace();
  if (view === "data" && !table && !sql && own.length) {
    history.replaceState(null, "", linkTo({ view, table: own[0] })); // with a new entry, Back would lead here again
    showPlace();
  }
}

function listTables(own, internal) {
  const link = (table) =>
    Object.assign(
      button(visible(table), () => goTo({ view: "data", table })),
      { value: table },
    );
  byId("own-tables").replaceChildren(...own.map(link));
  byId("internal-tables").replaceChildren(...internal.map(link));
  byId("internal").hidden = !internal.length;
  markOpenTable();
}

function markOpenTable() {
  const { table = "" } = currentPlace();
  for (const each of byId("tables").querySelectorAll("button")) each.setAttribute("aria-current", each.value === table);
  if (INTERNAL_TABLE.test(table)) byId("internal").open = true;
}

// --- reading into the grid -----------------------------------------------------------------------

// A disabled button would lose the keyboard's focus.
function allowPaging({ hasPrevious = false, hasNext = false }) {
  byId("previous").setAttribute("aria-disabled", !hasPrevious);
  byId("next").setAttribute("aria-disabled", !hasNext);
}

// Shows the result of `work(signal)` for a place, unless a later read has started in the meantime. Earlier rows of the
// same place stay until then, dimmed. If an outage interrupts the work, `retry` is called afterwards.
async function showRead(place, { title, work, show, retry }) {
  readRequest?.abort(); // closing the connection ends the node's work on a query
  readRequest = new AbortController();
  retries.delete("rows");

  if (linkTo(place) !== shownLink) showRows([], []);
  shownLink = linkTo(place);
  byId("grid").classList.add("outdated");
  byId("filter").hidden = !place.table;
  setText(byId("rows-title"), title);
  setText(byId("rows-error"), "");
  setText(byId("rows-note"), "Loading…");

  const read = work(readRequest.signal).then(
    (result) => ({ result }),
    (error) => ({ error }),
  );
  latestRead = read;
  const { result, error } = await read;
  if (read !== latestRead) return;

  setText(byId("rows-note"), "");
  if (error) {
    setText(byId("rows-error"), error.message);
    allowPaging({});
    if (!isOutage(error)) showRows([], []);
    else if (retry) retries.set("rows", retry);
  } else {
    byId("grid").classList.remove("outdated");
    show(result);
  }
}

// --- a table -------------------------------------------------------------------------------------

async function scanTable(table, parameters, signal) {
  if (/^\.\.?$/.test(table)) throw new Error("A URL cannot name this table. Use an SQL query.");
  return request(`/kv/${encodeURIComponent(table)}?${new URLSearchParams(parameters)}`, null, exactNumbers, signal);
}

// Resolves to the rows of a page, the `cursor` of the next one, and the `storedPrefix` that has selected them. A prefix
// such as ["ann"] selects tuple keys, or if there are none, the keys that begin with this very text.
async function readPage({ table, prefix = "", start = "" }, signal) {
  const read = async (storedPrefix) => {
    const page = await scanTable(table, { prefix: storedPrefix, start, limit: PAGE_ROWS }, signal);
    return { ...page, storedPrefix };
  };
  const tuplePrefix = storedTuplePrefix(prefix);
  const tuples = tuplePrefix && (await read(tuplePrefix));
  return tuples?.rows.length ? tuples : read(prefix);
}

// A link may lack the number of a later page.
const pageNumber = ({ start, page }) => (start ? Math.max(2, parseInt(page) || 0) : 1);

function showPage(place) {
  if (linkTo(place) !== shownLink) byId("prefix").value = place.prefix ?? "";
  const show = ({ rows, cursor, storedPrefix }) => {
    showFields(rows);
    const keys = storedPrefix === (place.prefix ?? "") ? "" : " of the tuple keys with this prefix";
    const note = `Page ${pageNumber(place)}${keys}. Select a row to see its whole value.`;
    setText(byId("rows-note"), rows.length ? note : "No rows.");
    allowPaging({ hasPrevious: Boolean(place.start), hasNext: cursor !== null });
  };
  showRead(place, {
    title: visible(place.table),
    work: (signal) => readPage(place, signal),
    show,
    retry: () => showPage(place),
  });
}

function nextPage(place, { cursor }) {
  return cursor === null ? null : { ...place, start: cursor, page: pageNumber(place) + 1 };
}

// Finds the start of the previous page by scanning backwards, because a link has only the start of its own page.
async function previousPage(place, { storedPrefix }) {
  if (!place.start) return null;
  const bounds = { prefix: storedPrefix, stop: place.start, reverse: true };
  const { rows, cursor } = await scanTable(place.table, { ...bounds, limit: PAGE_ROWS + 1, keys_only: true });
  if (rows.length <= PAGE_ROWS && cursor === null) return { ...place, start: "", page: "" };
  return { ...place, start: rows.slice(0, PAGE_ROWS).at(-1).key, page: Math.max(2, pageNumber(place) - 1) };
}

// Goes to the place that `neighbor` returns for the current page, if any. It waits for that page and for earlier turns,
// so that two quick presses turn two pages.
function turnPage(neighbor) {
  const turn = async () => {
    const read = latestRead;
    const place = currentPlace();
    const { result } = await read;
    const target = place.table && result && (await neighbor(place, result));
    if (target && read === latestRead && currentPlace().view === "data") goTo(target);
  };
  pageTurns = pageTurns.then(turn).catch((error) => setText(byId("rows-error"), error.message));
}

// --- a query -------------------------------------------------------------------------------------

// What is typed but has not run belongs in no link, but survives a reload. `query` is the one that ran last.
const savedDraft = () => JSON.parse(sessionStorage.getItem(SQL_DRAFT)) ?? { text: "", query: "" };
const saveDraft = (query) => sessionStorage.setItem(SQL_DRAFT, JSON.stringify({ text: byId("sql").value, query }));

// A query is repeated only once by itself, because its own cost may be what has ended the request.
function showQuery(place, { isRetry = false } = {}) {
  if (place.sql !== savedDraft().query) {
    byId("sql").value = place.sql;
    saveDraft(place.sql);
  }
  showRead(place, {
    title: "Query result",
    work: (signal) => request("/query", { sql: place.sql }, exactNumbers, signal),
    show: showResult,
    retry: isRetry ? null : () => showQuery(place, { isRetry: true }),
  });
}

// A result does not say where a text comes from, so only a column with the name `key` can have tuple keys.
function showResult({ columns, rows, index, warnings = [] }) {
  const cell = (value, c) => (columns[c].toLowerCase() === "key" && typeof value === "string" ? keyText(value) : value);
  const cells = rows.slice(0, SQL_ROWS_SHOWN).map((row) => row.map(cell));
  showRows(columns, cells, (n) => [`Row ${n + 1}`, resultRowJson(columns, rows[n])]);

  const shown = rows.length > SQL_ROWS_SHOWN ? `; the first ${SQL_ROWS_SHOWN} are shown` : "";
  const summary = `${plural(rows.length, "row")} at index ${formatCount(index)}${shown}.`;
  setText(byId("rows-note"), [summary, ...warnings.map((text) => `Warning: ${visible(text)}.`)].join(" "));
}

byId("sql").value = savedDraft().text;
byId("sql").oninput = () => saveDraft(savedDraft().query);
byId("sql").onkeydown = (event) => {
  if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) byId("sql-form").requestSubmit();
};
byId("sql-form").onsubmit = (event) => {
  event.preventDefault();
  goTo({ view: "data", sql: byId("sql").value });
};
byId("filter").onsubmit = (event) => {
  event.preventDefault();
  goTo({ view: "data", table: currentPlace().table, prefix: byId("prefix").value });
};
byId("previous").onclick = () => turnPage(previousPage);
byId("next").onclick = () => turnPage(nextPage);
