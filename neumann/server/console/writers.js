// The list of who wrote to which tables, with which the Changes tab (changes.js) opens.

// As a selection, "unnamed" would also include the HTTP clients that sent no name.
const exactWriter = (writer) => (writer === "unnamed" ? "unnamed:0" : writer);

// "reprice.py:27" would look like a line number, and "http/curl@10.0.0.1:7" like a port. "unnamed:0" is not a run.
const writerLabel = (writer) => writer.replace(/:([1-9]\d*)(?= and |$)/, " (run $1)");

// Returns the writer that a label in the list stands for, such as "reprice.py (run 27)" or "reprice.py, 3 runs". Any
// other text is unchanged, and so is the selected writer, whose own name may look like a label.
function writerOfLabel(text) {
  if (text === currentPlace().writer) return text;
  return text.replace(/^([^:]+) \(run (\d+)\)$/, "$1:$2").replace(/, [\d,]+ runs$/, "");
}

function showWriters(list) {
  byId("writers-area").hidden = !list?.writers.length;
  byId("writers").replaceChildren(...(list?.writers ?? []).flatMap(writerRows));
  if (!list) return;
  setText(
    byId("changes-total"),
    `${list.writers.length ? "" : "No writes were found in this range."} ${readUpTo(list.until)}`.trim(),
  );
  showNotes(list.notes);
}

// Returns the table rows of one writer. Only the first has its name and period.
function writerRows({ writer, title, first_time: first, last_time: last, lines }) {
  const label = visible(writerLabel(title));
  const name = writer === null ? label : button(label, () => openChanges("", exactWriter(writer)));
  return lines.map(({ tables: [table, ...others], puts, deletes }, number) =>
    element(
      "tr",
      {},
      tableCell("writer", number ? "" : name),
      tableCell("spare", number ? "" : period(first, last)),
      tableCell(
        "table",
        button(visible(table), () => openChanges(table, "")),
        others.length ? ` and ${formatCount(others.length)} more` : "",
      ),
      tableCell("number", formatCount(puts)),
      tableCell("number", formatCount(deletes)),
    ),
  );
}
