// The grid of the Data tab (data.js), and the dialog with the whole content of one of its rows.

const CELL_CHARS = 200;
const FIELDS_SHOWN = 20;
const TAGGED_VALUE = /^\$(bytes|map|float|ext)$/; // types that JSON lacks (format/values.py)

// A JSON.parse reviver that keeps numbers as they were sent. JavaScript would round an integer above 2^53, and show 5.0
// as 5.
const exactNumbers = (key, value, context) =>
  typeof value === "number" && context && context.source !== `${value}` ? JSON.rawJSON(context.source) : value;
const isNumber = (value) => typeof value === "number" || JSON.isRawJSON?.(value);

const indentedJson = (value) => JSON.stringify(value, null, 2);

// Formats a value on one short line. A text is cut between two characters as a reader sees them.
function cellText(value) {
  const text = typeof value === "string" ? value : JSON.stringify(value);
  if (text.length <= CELL_CHARS) return visible(text);
  const end = new Intl.Segmenter().segment(text.slice(0, CELL_CHARS + 2)).containing(CELL_CHARS).index;
  return `${visible(text.slice(0, end))}…`;
}

// Returns the field names of a row's value, or [] if the value is not an ordinary object.
function fieldsOf(value) {
  if (value === null || typeof value !== "object" || Array.isArray(value) || isNumber(value)) return [];
  const names = Object.keys(value);
  return names.length === 1 && TAGGED_VALUE.test(names[0]) ? [] : names;
}

// Shows the rows of a table. Each field gets a column, and a value that these do not cover is in the column Value.
function showFields(rows) {
  const fields = [...new Set(rows.flatMap(({ value }) => fieldsOf(value)))].slice(0, FIELDS_SHOWN);
  const isCovered = (value) => fieldsOf(value).length && fieldsOf(value).every((name) => fields.includes(name));
  const needsValue = !rows.every(({ value }) => isCovered(value));

  const cells = rows.map(({ key, value, revision, time }) => {
    const own = new Set(fieldsOf(value));
    const rest = needsValue ? [isCovered(value) ? "" : JSON.stringify(value)] : [];
    const values = fields.map((name) => (own.has(name) ? value[name] : ""));
    return [keyText(key), ...values, ...rest, revision, utc(toMillis(time))];
  });
  const columns = ["Key", ...fields, ...(needsValue ? ["Value"] : []), "Revision", "Written"];
  showRows(columns, cells, (n) => [keyText(rows[n].key), indentedJson(rows[n].value)]);
}

// Formats a row of a query's result as a JSON object. A repeated name gets a number, as in "total (2)".
function resultRowJson(columns, cells) {
  const members = new Map(); // an object would reorder the names that are numbers
  columns.forEach((column, c) => {
    let name = column;
    for (let n = 2; members.has(name) || (name !== column && columns.includes(name)); n++) name = `${column} (${n})`;
    members.set(name, `${JSON.stringify(name)}: ${indentedJson(cells[c])}`.replaceAll("\n", "\n  "));
  });
  return `{\n  ${[...members.values()].join(",\n  ")}\n}`;
}

// Fills the grid. `detailOf(n)` returns the title and the JSON of row n, which a click shows.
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

// The dialog has an entry in the browser's history, so that Back closes it.
function showDetail(title, json) {
  setText(byId("detail-title"), visible(title));
  setText(byId("detail-text"), visibleLines(json));
  history.pushState({ isDetail: true }, "");
  byId("detail").showModal();
}

byId("detail").onclose = () => history.state?.isDetail && history.back();
addEventListener("popstate", () => byId("detail").close());
