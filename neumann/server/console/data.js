// The Data tab: a read-only view of tables, rows and SQL results. The node enforces the token's role.
//
// The grid (grid.js) shows either the result of a query or a page of a table. So the tab's place (place.js) has either
// `sql`, or a `table` with a `prefix`, the number of the `page`, and the key at which that page `start`s.
// `row` names the row whose dialog is open: by its key, or in a result by its number and its content.

const PAGE_ROWS = 50;
const SQL_ROWS_SHOWN = 500;
const INTERNAL_TABLE = /^(locks$|neumann_(archive$|expiry$|models$|lock_queue$|jobs_))/; // as in format/command.py

let latestRead = null; // the promise of the latest read, so that an outdated response is ignored
let readRequest = null; // its AbortController
let tablesListed = null; // resolves when the latest list of tables is on the page
let shownLink = ""; // the URL of the place that the grid shows, without its `row`
let pageTurns = Promise.resolve(); // resolves when all presses of Previous and Next have been handled
let hasQueryFailedAgain = false; // whether the shown query has also failed when the page repeated it

const gridLink = (place) => linkTo({ ...place, row: "" });

// Shows a place. The tables are listed when the tab opens, and to find the first one if the place names nothing.
// A query may be costly, so a visit to another tab does not run it again.
function showData(place, { isNewView, isResumed, isOutdated }) {
  if (isNewView || isOutdated || !(place.table || place.sql)) tablesListed = showTables();
  markOpenTable();

  const isShown = gridLink(place) === shownLink;
  const isLoaded = isShown && !isOutdated && (!isNewView || (place.sql && isResumed));
  if (isLoaded && (!place.row || detailOfRow(place.row))) showDetail();
  else if (place.table) showPage(place, { isNewView });
  else if (place.sql) showQuery(place, { isRepeated: isShown && isOutdated });
}

// Goes to a place, and reads it even if the grid shows it already.
function readAgain(place) {
  shownLink = "";
  goTo(place);
}

// Shows the error of a request in the element `id`. After an outage, the view loads again.
function showDataError(id, error) {
  setText(byId(id), error.message);
  if (isOutage(error)) outdatedViews.add("data");
}

// --- the list of tables --------------------------------------------------------------------------

async function showTables() {
  let tables;
  try {
    ({ tables } = await request("/kv"));
  } catch (error) {
    if (!isOutage(error)) listTables([], []);
    showDataError("tables-note", error);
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
      button(visible(table), () => readAgain({ view: "data", table })),
      { value: table },
    );
  rebuildFrom(own, byId("own-tables"), (names) => names.map(link));
  rebuildFrom(internal, byId("internal-tables"), (names) => names.map(link));
  byId("internal").hidden = !internal.length;
  byId("tables").classList.remove("outdated");
  setText(byId("tables-count"), own.length ? `(${formatCount(own.length)})` : "");
  markOpenTable();
}

function markOpenTable() {
  const { table = "" } = currentPlace();
  for (const each of byId("tables").querySelectorAll("button")) each.setAttribute("aria-current", each.value === table);
  if (INTERNAL_TABLE.test(table)) byId("internal").open = true;
  if (table) byId("sql").placeholder = `SELECT * FROM "${table.replaceAll('"', '""')}" LIMIT 20 -- Ctrl+Enter runs it`;
}

// --- reading into the grid -----------------------------------------------------------------------

// A disabled button would lose the keyboard's focus.
function allowPaging({ hasPrevious = false, hasNext = false }) {
  byId("previous").setAttribute("aria-disabled", !hasPrevious);
  byId("next").setAttribute("aria-disabled", !hasNext);
}

// Shows the result of `work(signal)` for a place, unless a later read has started in the meantime. Earlier rows of the
// same place stay until then, dimmed. An open row is closed, because its value may be one that a restore has discarded.
async function showRead(place, { title, work, show }) {
  readRequest?.abort(); // closing the connection ends the node's work on a query
  readRequest = new AbortController();

  if (gridLink(place) !== shownLink) showRows([], []);
  shownLink = gridLink(place);
  detailOfRow = () => null;
  showDetail();
  byId("grid").classList.toggle("stacked", place.table === FAILED_JOBS_TABLE);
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
    showDataError("rows-error", error);
    allowPaging({});
    if (!isOutage(error)) showRows([], []);
  } else {
    byId("grid").classList.remove("outdated");
    show(result);
    showDetail();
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

// Resolves to the row that the place names, if it exists. Since a link was made, it may have moved to another page.
async function readOpenRow({ table, row: key }, { rows }, signal) {
  const isOpen = (row) => row.key === key;
  if (!key || rows.some(isOpen)) return rows.find(isOpen);
  return (await scanTable(table, { start: key, limit: 1 }, signal)).rows.find(isOpen);
}

// Resolves to a sentence that shows how to write a prefix, if this one finds nothing among tuple keys, or else to "".
async function readPrefixHint({ table, prefix }, { rows }, signal) {
  if (rows.length || !prefix) return "";
  const [{ key = "" } = {}] = (await scanTable(table, { limit: 1, keys_only: true }, signal)).rows;
  if (keyText(key) === key) return "";
  const example = keyText(key.slice(0, key.indexOf("!") + 1));
  return `This table has tuple keys. Write a prefix as a JSON array of their first parts, such as ${visible(example)}.`;
}

// A link may lack the number of a later page.
const pageNumber = ({ start, page }) => (start ? Math.max(2, parseInt(page) || 0) : 1);

// Scrolls to the first row, and moves the focus there, because the tab that has it may be out of sight then.
function revealFirstRow() {
  const [row] = byId("rows").rows;
  if (!row || byId("data-view").contains(document.activeElement)) return; // the user has not waited for the rows
  row.scrollIntoView({ block: "nearest" });
  row.querySelector("button").focus({ preventScroll: true });
}

function showPage(place, { isNewView }) {
  if (gridLink(place) !== shownLink) byId("prefix").value = place.prefix ?? "";
  const hasFailedJobs = place.table === FAILED_JOBS_TABLE;
  const scrollsToFirstRow = hasFailedJobs && isNewView;

  const work = async (signal) => {
    const page = await readPage(place, signal);
    if (scrollsToFirstRow) await tablesListed; // on a phone, a later list would push the row out of sight
    return { ...page, open: await readOpenRow(place, page, signal), hint: await readPrefixHint(place, page, signal) };
  };
  const show = ({ rows, cursor, storedPrefix, open, hint }) => {
    showFields(rows, hasFailedJobs ? ["error"] : []);
    detailOfRow = (key) => {
      const row = [...rows, open].find((each) => each?.key === key);
      return row && { title: keyText(key), json: indentedJson(row.value), position: rows.indexOf(row) };
    };
    if (scrollsToFirstRow) revealFirstRow();

    const keys = storedPrefix === (place.prefix ?? "") ? "" : " of the tuple keys with this prefix";
    const note = `Page ${pageNumber(place)}${keys}. Select a row to see its whole value.`;
    setText(byId("rows-note"), rows.length ? note : `No rows. ${hint}`.trim());
    if (place.row && !open) setText(byId("rows-error"), `There is no row ${visible(keyText(place.row))}.`);
    allowPaging({ hasPrevious: Boolean(place.start), hasNext: cursor !== null });
  };
  showRead(place, { title: visible(place.table), work, show });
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
    const place = { ...currentPlace(), row: "" };
    const { result } = await read;
    const target = place.table && result && (await neighbor(place, result));
    if (target && read === latestRead && currentPlace().view === "data") goTo(target);
  };
  pageTurns = pageTurns.then(turn).catch((error) => showDataError("rows-error", error));
}

// --- a query -------------------------------------------------------------------------------------

// What is typed but has not run belongs in no link, but survives a reload. `query` is the one that ran last.
const savedDraft = () => JSON.parse(sessionStorage.getItem(SQL_DRAFT)) ?? { text: "", query: "" };
const saveDraft = (query) => sessionStorage.setItem(SQL_DRAFT, JSON.stringify({ text: byId("sql").value, query }));

// A query is repeated only once by itself, because its own cost may be what has ended the request.
function showQuery(place, { isRepeated }) {
  if (isRepeated && hasQueryFailedAgain) return;
  if (place.sql !== savedDraft().query) {
    byId("sql").value = place.sql;
    saveDraft(place.sql);
  }

  hasQueryFailedAgain = false;
  const work = (signal) =>
    request("/query", { sql: place.sql }, exactNumbers, signal).catch((error) => {
      hasQueryFailedAgain = isRepeated && isOutage(error);
      if (hasQueryFailedAgain) error.message += '\nThe page does not repeat this query again. Press "Run query".';
      throw error;
    });
  showRead(place, { title: "Query result", work, show: (result) => showResult(place, result) });
}

// A result does not say where a text comes from, so only a column with the name `key` can have tuple keys.
function showResult(place, { columns, rows, index, warnings = [] }) {
  const cell = (value, c) => (columns[c].toLowerCase() === "key" && typeof value === "string" ? keyText(value) : value);
  const cells = rows.slice(0, SQL_ROWS_SHOWN).map((row) => row.map(cell));
  // When the query runs again, another row may be at this position.
  const nameOf = (position) => `${position + 1}-${fingerprint(rows[position])}`;
  showRows(columns, cells, nameOf);
  detailOfRow = (name) => {
    const position = parseInt(name) - 1;
    if (!rows[position] || name !== nameOf(position)) return null;
    return { title: `Row ${position + 1}`, json: resultRowJson(columns, rows[position]), position };
  };
  if (place.row && !detailOfRow(place.row)) {
    setText(byId("rows-error"), "The result has changed, so the row that this link names cannot be opened.");
  }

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
  readAgain({ view: "data", sql: byId("sql").value });
};
byId("filter").onsubmit = (event) => {
  event.preventDefault();
  readAgain({ view: "data", table: currentPlace().table, prefix: byId("prefix").value });
};
byId("previous").onclick = () => turnPage(previousPage);
byId("next").onclick = () => turnPage(nextPage);
