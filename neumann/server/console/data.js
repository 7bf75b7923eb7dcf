// The read-only view of tables, rows and SQL results. The node enforces the token's role.

const PAGE_ROWS = 50, SQL_ROWS_SHOWN = 500, CELL_CHARS = 200;

let scan = null; // { table, prefix, cursors }: the last cursor starts the page that is shown
let latestRead = 0;

// JavaScript would round an integer above 2^53, and show 5.0 as 5.
const exactNumbers = (key, value, context) => (
  typeof value === "number" && context && context.source !== `${value}` ? JSON.rawJSON(context.source) : value);
const isNumber = (value) => typeof value === "number" || JSON.isRawJSON?.(value);

function cellText(value) {
  const text = typeof value === "string" ? value : JSON.stringify(value);
  return visible(text.length > CELL_CHARS ? `${text.slice(0, CELL_CHARS)}…` : text);
}

function showDetail(title, value) {
  put(at("detail-title"), title);
  put(at("detail-text"), JSON.stringify(value, null, 2).split("\n").map(visible).join("\n"));
  at("detail").showModal();
}

// `detailOf(n)` is the title and the complete content of row n.
function showRows(columns, rows, detailOf) {
  const kind = (value) => (value === null ? "mono quiet" : isNumber(value) ? "mono number" : "mono");
  at("columns").replaceChildren(...columns.map((name, n) => (
    element("th", { className: isNumber(rows[0]?.[n]) ? "number" : "" }, visible(name)))));
  at("rows").replaceChildren(...rows.map((cells, number) => element("tr",
    { onclick: () => getSelection().isCollapsed && showDetail(...detailOf(number)) },
    ...cells.map((value, n) => (
      element("td", { className: kind(value) }, n ? cellText(value) : button(cellText(value))))))));
}

// Shows the result of `work`, unless a later read has started in the meantime.
async function read(title, work, show) {
  const number = ++latestRead;
  put(at("rows-title"), title);
  put(at("rows-error"), "");
  put(at("rows-note"), "Loading…");
  at("filter").hidden = !scan;
  at("previous").disabled = at("next").disabled = true;
  for (const each of at("tables").children) each.setAttribute("aria-current", each.value === scan?.table);
  showRows([], []);
  const outcome = await work.then((result) => ({ result }), (error) => ({ error }));
  if (number !== latestRead) return;
  put(at("rows-note"), "");
  if (outcome.error) put(at("rows-error"), outcome.error.message);
  else show(outcome.result);
}

function showPage() {
  const { table, prefix, cursors } = scan;
  const query = new URLSearchParams({ prefix, start: cursors.at(-1), limit: PAGE_ROWS });
  const work = /^\.\.?$/.test(table) ? Promise.reject(new Error("A URL cannot name this table. Use an SQL query."))
    : request(`/kv/${encodeURIComponent(table)}?${query}`, null, exactNumbers);
  read(visible(table), work, ({ rows, cursor }) => {
    const cells = rows.map(({ key, value, revision, time }) => [key, JSON.stringify(value), revision, utc(ms(time))]);
    showRows(["Key", "Value", "Revision", "Written"], cells, (n) => [cellText(rows[n].key), rows[n].value]);
    put(at("rows-note"), rows.length ? `Page ${cursors.length}. Select a row to see its whole value.` : "No rows.");
    at("previous").disabled = cursors.length === 1;
    at("next").disabled = cursor === null;
    at("next").onclick = () => openTable(table, prefix, [...cursors, cursor]);
  });
}

function openTable(table, prefix = "", cursors = [""]) {
  scan = { table, prefix, cursors };
  at("prefix").value = prefix;
  showPage();
}

async function showTables() {
  try {
    const { tables } = await request("/kv");
    at("tables").replaceChildren(...tables.map((name) => (
      Object.assign(button(visible(name), () => openTable(name)), { value: name }))));
    put(at("tables-note"), tables.length ? "" : "No tables yet.");
    if (scan) showPage();
    else if (tables.length && !latestRead) openTable(tables[0]);
  } catch (error) {
    at("tables").replaceChildren();
    put(at("tables-note"), error.message);
  }
}

at("sql-form").onsubmit = (event) => {
  event.preventDefault();
  scan = null;
  read("Query result", request("/query", { sql: at("sql").value }, exactNumbers), (result) => {
    const { columns, rows, index, warnings = [] } = result;
    const rowOf = (n) => [`Row ${n + 1}`, Object.fromEntries(columns.map((name, c) => [name, rows[n][c]]))];
    showRows(columns, rows.slice(0, SQL_ROWS_SHOWN), rowOf);
    const shown = rows.length > SQL_ROWS_SHOWN ? `; the first ${SQL_ROWS_SHOWN} are shown` : "";
    const summary = `${count(rows.length)} row${rows.length === 1 ? "" : "s"} at index ${count(index)}${shown}.`;
    put(at("rows-note"), [summary, ...warnings.map((text) => `Warning: ${visible(text)}.`)].join(" "));
  });
};
at("sql").onkeydown = (event) => {
  if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) at("sql-form").requestSubmit();
};
at("filter").onsubmit = (event) => {
  event.preventDefault();
  openTable(scan.table, at("prefix").value);
};
at("previous").onclick = () => openTable(scan.table, scan.prefix, scan.cursors.slice(0, -1));
