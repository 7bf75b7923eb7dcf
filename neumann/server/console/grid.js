// The grid of the Data tab (data.js), and the dialog with the whole content of one of its rows.

const CELL_CHARS = 200;
const FIELDS_SHOWN = 20;
const TAGGED_VALUE = /^\$(bytes|map|float|ext)$/; // types that JSON lacks (format/values.py)

// Returns the `title`, the `json` and the `position` in the grid of the row that a place's `row` names, if it exists.
let detailOfRow = () => null;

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
// `firstFields` precede the others.
function showFields(rows, firstFields) {
  const found = rows.flatMap(({ value }) => fieldsOf(value));
  const fields = [...new Set([...firstFields.filter((name) => found.includes(name)), ...found])].slice(0, FIELDS_SHOWN);
  const isCovered = (value) => fieldsOf(value).length && fieldsOf(value).every((name) => fields.includes(name));
  const needsValue = !rows.every(({ value }) => isCovered(value));

  const cells = rows.map(({ key, value, revision, time }) => {
    const own = new Set(fieldsOf(value));
    const rest = needsValue ? [isCovered(value) ? "" : JSON.stringify(value)] : [];
    const values = fields.map((name) => (own.has(name) ? value[name] : ""));
    return [keyText(key), ...values, ...rest, revision, utc(toMillis(time))];
  });
  const columns = ["Key", ...fields, ...(needsValue ? ["Value"] : []), "Revision", "Written"];
  showRows(columns, cells, (n) => rows[n].key);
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

// Fills the grid. `nameOf(n)` returns the name of row n in a place.
function showRows(columns, rows, nameOf) {
  const kind = (value) => (value === null ? "mono quiet" : isNumber(value) ? "mono number" : "mono");
  byId("columns").replaceChildren(
    ...columns.map((name, n) =>
      element("th", { className: rows.some((cells) => isNumber(cells[n])) ? "number" : "" }, visible(name)),
    ),
  );

  const cell = (value, n) => {
    const made = element("td", { className: kind(value) }, n ? cellText(value) : button(cellText(value)));
    made.dataset.column = visible(columns[n]);
    return made;
  };
  const row = (cells, number) => {
    const onclick = (event) => isSelectingText(event) || openRow(nameOf(number));
    return element("tr", { onclick }, ...cells.map(cell));
  };
  byId("rows").replaceChildren(...rows.map(row));
}

// Tells whether a click on a row has only ended a drag across some of its text.
function isSelectingText({ target, currentTarget: row }) {
  const { isCollapsed, anchorNode } = getSelection();
  return !isCollapsed && row.contains(anchorNode) && !target.matches("button");
}

// The dialog has an entry in the browser's history, so that Back closes it.
function openRow(row) {
  history.pushState({ isDetail: true }, "", linkTo({ ...currentPlace(), row }));
  showDetail();
}

// Opens, updates or closes the dialog, as the place says.
function showDetail() {
  const { view, row } = currentPlace();
  const detail = view === "data" && row && detailOfRow(row);
  if (!detail) return byId("detail").close();

  const { title, json, position } = detail;
  setText(byId("detail-title"), visible(title));
  setText(byId("detail-text"), visibleLines(json));
  if (byId("detail").open) return;

  // A dialog that closes returns the focus to where it was. The row of a link may be on another page.
  const opener = byId("rows").rows[position]?.querySelector("button") ?? byId("rows-title");
  opener.focus({ preventScroll: true });
  byId("detail").showModal();
}

// The user's wish to close the dialog only changes the place. The event `close` comes too late to tell who has caused it.
function leaveDetail(event) {
  event.preventDefault();
  byId("detail").close();
  if (history.state?.isDetail) return history.back();
  history.replaceState(null, "", linkTo({ ...currentPlace(), row: "" })); // a link has opened it
  showPlace();
}

byId("detail").oncancel = byId("detail").onsubmit = leaveDetail;
