// The Data tab: a read-only view of tables, rows and SQL results. It uses the helpers of common.js.
//
// One grid shows either a page of a table or the result of a query. The node enforces the token's role.

const PAGE_ROWS = 50;
const SQL_ROWS_SHOWN = 500;
const CELL_CHARS = 200;
const FIELDS_SHOWN = 20;
const INTERNAL_TABLE = /^(locks$|neumann_(expiry$|lock_queue$|jobs_))/; // as in format/command.py
const TAGGED_VALUE = /^\$(bytes|map|float|ext)$/; // types that JSON lacks (format/values.py)

let scan = null; // { table, prefix, cursors }: the last cursor starts the page that is shown
let latestRead = 0; // numbers the reads, so that an outdated response is ignored

// A JSON.parse reviver that keeps numbers as they were sent. JavaScript would round an integer above 2^53, and show 5.0
// as 5.
const exactNumbers = (key, value, context) =>
  typeof value === "number" && context && context.source !== `${value}` ? JSON.rawJSON(context.source) : value;
const isNumber = (value) => typeof value === "number" || JSON.isRawJSON?.(value);

// Converts one part of a tuple key (format/tuple_keys.py) to JSON, or returns null if it is not such a part. The prefix
// gives the type: s is a string, u a UUID, t a time, and i an integer.
function tuplePartJson(part) {
  const text = part.slice(2);
  if (/^s:([^\x00-,]|,[01][\da-f]|,2[\da-c])*$/.test(part)) {
    return JSON.stringify(text.replace(/,(..)/g, (_, code) => String.fromCharCode(parseInt(code, 16))));
  }
  if (/^u:[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}$/.test(part)) return `{"$uuid": "${text}"}`;
  if (/^t:\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z$/.test(part)) return `{"$time": "${text.replace(".000000", "")}"}`;

  const digits = text.slice(1);
  const letter = parseInt(text[0], 36) - 9; // its position in the alphabet encodes the number of digits
  if (/^i:[a-z](0|[1-9]\d*)$/.test(part) && digits.length === letter) return digits;
  // A negative integer has a capital letter, counted from Z, and the nines' complement of its digits.
  if (/^i:[A-Z][0-8]\d*$/.test(part) && digits.length === 27 - letter) {
    return `-${digits.replace(/\d/g, (digit) => 9 - digit)}`;
  }
  return null;
}

// Formats a tuple key as --key-json accepts it. Any other text is unchanged.
function keyText(key) {
  if (!key.endsWith("!")) return key;
  const parts = key.slice(0, -1).split("!").map(tuplePartJson);
  return parts.includes(null) ? key : `[${parts.join(", ")}]`;
}

// Returns the field names of a row's value, or [] if the value is not an ordinary object.
function fieldsOf(value) {
  if (value === null || typeof value !== "object" || Array.isArray(value) || isNumber(value)) return [];
  const names = Object.keys(value);
  return names.length === 1 && TAGGED_VALUE.test(names[0]) ? [] : names;
}

// Each field gets a column. A value that these columns do not cover is shown in the column Value.
function showFields(rows) {
  const fields = [...new Set(rows.flatMap(({ value }) => fieldsOf(value)))].slice(0, FIELDS_SHOWN);
  const isCovered = (value) => fieldsOf(value).length && fieldsOf(value).every((name) => fields.includes(name));
  const needsValue = !rows.every(({ value }) => isCovered(value));

  const cells = rows.map(({ key, value, revision, time }) => {
    const own = new Set(fieldsOf(value));
    const rest = needsValue ? [isCovered(value) ? "" : JSON.stringify(value)] : [];
    return [key, ...fields.map((name) => (own.has(name) ? value[name] : "")), ...rest, revision, utc(toMillis(time))];
  });
  const columns = ["Key", ...fields, ...(needsValue ? ["Value"] : []), "Revision", "Written"];
  showRows(columns, cells, (n) => [cellText(rows[n].key), rows[n].value]);
}

function cellText(value) {
  const text = typeof value === "string" ? keyText(value) : JSON.stringify(value);
  return visible(text.length > CELL_CHARS ? `${text.slice(0, CELL_CHARS)}…` : text);
}

function showDetail(title, value) {
  setText(byId("detail-title"), title);
  setText(byId("detail-text"), JSON.stringify(value, null, 2).split("\n").map(visible).join("\n"));
  byId("detail").showModal();
}

// Fills the grid. `detailOf(n)` returns the title and the complete content of row n, which a click shows.
function showRows(columns, rows, detailOf) {
  const kind = (value) => (value === null ? "mono quiet" : isNumber(value) ? "mono number" : "mono");
  byId("columns").replaceChildren(
    ...columns.map((name, n) =>
      element("th", { className: rows.some((cells) => isNumber(cells[n])) ? "number" : "" }, visible(name)),
    ),
  );
  byId("rows").replaceChildren(
    ...rows.map((cells, number) =>
      element(
        "tr",
        { onclick: () => getSelection().isCollapsed && showDetail(...detailOf(number)) },
        ...cells.map((value, n) =>
          element("td", { className: kind(value) }, n ? cellText(value) : button(cellText(value))),
        ),
      ),
    ),
  );
}

// Shows the result of `work`, unless a later read has started in the meantime.
async function showRead(title, work, show) {
  const number = ++latestRead;
  setText(byId("rows-title"), title);
  setText(byId("rows-error"), "");
  setText(byId("rows-note"), "Loading…");
  byId("filter").hidden = !scan;
  byId("previous").disabled = byId("next").disabled = true;
  for (const each of byId("tables").querySelectorAll("button")) {
    each.setAttribute("aria-current", each.value === scan?.table);
  }
  showRows([], []);

  const outcome = await work.then(
    (result) => ({ result }),
    (error) => ({ error }),
  );
  if (number !== latestRead) return;
  setText(byId("rows-note"), "");
  if (outcome.error) setText(byId("rows-error"), outcome.error.message);
  else show(outcome.result);
}

// Requests and shows the current page of `scan`.
function showPage() {
  const { table, prefix, cursors } = scan;
  const query = new URLSearchParams({ prefix, start: cursors.at(-1), limit: PAGE_ROWS });
  const work = /^\.\.?$/.test(table)
    ? Promise.reject(new Error("A URL cannot name this table. Use an SQL query."))
    : request(`/kv/${encodeURIComponent(table)}?${query}`, null, exactNumbers);

  showRead(visible(table), work, ({ rows, cursor }) => {
    showFields(rows);
    setText(
      byId("rows-note"),
      rows.length ? `Page ${cursors.length}. Select a row to see its whole value.` : "No rows.",
    );
    byId("previous").disabled = cursors.length === 1;
    byId("next").disabled = cursor === null;
    byId("next").onclick = () => openTable(table, prefix, [...cursors, cursor]);
  });
}

function openTable(table, prefix = "", cursors = [""]) {
  scan = { table, prefix, cursors };
  byId("prefix").value = prefix;
  showPage();
}

function listTables(own, internal) {
  const link = (name) =>
    Object.assign(
      button(visible(name), () => openTable(name)),
      { value: name },
    );
  byId("own-tables").replaceChildren(...own.map(link));
  byId("internal-tables").replaceChildren(...internal.map(link));
  byId("internal").hidden = !internal.length;
}

// Opens the tab: lists the tables, and reloads the open one, or at first opens the first one.
async function showTables() {
  try {
    const { tables } = await request("/kv");
    const own = tables.filter((name) => !INTERNAL_TABLE.test(name));
    listTables(
      own,
      tables.filter((name) => INTERNAL_TABLE.test(name)),
    );
    setText(byId("tables-note"), own.length ? "" : "No tables yet.");
    if (scan) showPage();
    else if (own.length && !latestRead) openTable(own[0]);
  } catch (error) {
    listTables([], []);
    setText(byId("tables-note"), error.message);
  }
}

byId("sql-form").onsubmit = (event) => {
  event.preventDefault();
  scan = null;
  showRead("Query result", request("/query", { sql: byId("sql").value }, exactNumbers), (result) => {
    const { columns, rows, index, warnings = [] } = result;
    const rowOf = (n) => [`Row ${n + 1}`, Object.fromEntries(columns.map((name, c) => [name, rows[n][c]]))];
    showRows(columns, rows.slice(0, SQL_ROWS_SHOWN), rowOf);
    const shown = rows.length > SQL_ROWS_SHOWN ? `; the first ${SQL_ROWS_SHOWN} are shown` : "";
    const summary = `${plural(rows.length, "row")} at index ${formatCount(index)}${shown}.`;
    setText(byId("rows-note"), [summary, ...warnings.map((text) => `Warning: ${visible(text)}.`)].join(" "));
  });
};
byId("sql").onkeydown = (event) => {
  if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) byId("sql-form").requestSubmit();
};
byId("filter").onsubmit = (event) => {
  event.preventDefault();
  openTable(scan.table, byId("prefix").value);
};
byId("previous").onclick = () => openTable(scan.table, scan.prefix, scan.cursors.slice(0, -1));
