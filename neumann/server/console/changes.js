// The Changes tab: shows the changes to a table or a field, or by a writer, and the revert command that undoes them.
// This view never writes. It uses the helpers of common.js.
//
// The node sends a *summary* (GET /admin/changes). Its *buckets* count the changes in each interval of time, and are
// the bars of the chart. Its *groups* are sets of similar changes. Each bucket and group covers the log after its
// index `since`, up to `until`.
//
// The user selects a group or drags over buckets (chart.js), and then sees sample rows and the command.
//
// The tab's place (place.js) has the selected `group` and the *scope*, which decides what is requested: the `table`,
// `writer` and `field`, the form's `range` with its `since` and `until`, and the `zoom`, which is a range of indexes.

const KINDS = ["updated", "inserted", "expired", "restored", "deleted"]; // stacked from the bottom
const NOT_REVERTED = {
  expired: "There is no command for these rows, because they would expire again.",
  restored: "A restore made these changes. To undo it, revert the diff from a time before the restore.",
};
const NO_COMMAND = "A command cannot contain these names. Use db.revert in Python.";
const GROUP_FIELDS_SHOWN = 4;
const LAG_NOTED_S = 5;
const PROGRESS_MS = 1000;
const DEFAULT_RANGE = byId("changes-range").querySelector("[selected]").value;

let zooms = []; // summaries with their `scope`: the one that was requested, then each range that was zoomed into
let selection = null; // { first, last } are bucket numbers; a group also has `group`
let summaryRequest = null; // the AbortController of the latest request
let awaitsRepository = false; // whether that request has failed because the repository was missing or unreachable
let formLink = ""; // the URL of the scope with which the form was filled, without its `zoom`

const shownSummary = () => zooms.at(-1);
// Shortens the times in a text, except in its commands.
const withoutFractions = (text) => text.replace(/(?<!neumann-admin .*)(T\d\d:\d\d:\d\d)\.\d+Z/g, "$1Z");
const changesIn = (buckets, kinds = KINDS) =>
  buckets.reduce((sum, { counts }) => kinds.reduce((more, kind) => more + (counts[kind] ?? 0), sum), 0);
const tableCell = (className, ...content) => element("td", { className }, ...content);
const swatch = (kind) => element("i", { className: `swatch ${kind}` });

function dayAndTime(time) {
  return utc(toMillis(time)).slice(0, -1).split("T");
}

function period(first, last) {
  const [firstDay, start] = dayAndTime(first);
  const [lastDay, end] = dayAndTime(last);
  if (firstDay !== lastDay) return `${firstDay} ${start} to ${lastDay} ${end} UTC`;
  return `${firstDay} ${start}${start === end ? "" : ` to ${end}`} UTC`;
}

// Formats a time, and omits its day if the whole chart lies within one day.
function clockTime(time) {
  const { buckets } = shownSummary();
  const [day, clock] = dayAndTime(time);
  const isOneDay = dayAndTime(buckets[0].start_time)[0] === dayAndTime(buckets.at(-1).end_time)[0];
  return isOneDay ? clock : `${day.slice(5)} ${clock}`;
}

// --- requests ------------------------------------------------------------------------------------

// Closing the connection ends the node's work.
function cancelSummary() {
  summaryRequest?.abort();
}

async function showProgress(target) {
  // An error is ignored here, because the request for the summary reports it.
  const { step, done, total, elapsed_s: elapsed } = await request("/admin/changes/progress").catch(() => ({}));
  if (!done) return;
  const left = duration((1000 * elapsed * (total - done)) / done);
  setText(target, `Now ${step}: ${Math.floor((100 * done) / total)}%, ${left} left. `);
}

// Resolves to the summary, or to null after showing in `note` why there is none. After an outage, the view loads again,
// unless the request `isRepeated` already: a summary is costly, and may fail for as long as the repository does.
async function requestSummary(query, note, { isRepeated = false } = {}) {
  cancelSummary();
  const controller = (summaryRequest = new AbortController());
  awaitsRepository = false;
  note.className = "quiet";
  const progress = element("span", {}, "Reading the log in the repository… ");
  const polling = setInterval(showProgress, PROGRESS_MS, progress);
  const cancel = () => {
    cancelSummary();
    byId("changes-title").focus({ preventScroll: true }); // the button is gone
  };
  note.replaceChildren(progress, button("Cancel", cancel));
  controller.signal.onabort = () => setText(note, "Cancelled.");
  const parameters = new URLSearchParams(Object.entries(query).filter(([, value]) => value !== ""));
  try {
    const summary = await request(`/admin/changes?${parameters}`, null, undefined, controller.signal);
    setText(note, "");
    return summary;
  } catch (error) {
    if (controller.signal.aborted) return null;
    if (isOutage(error) && !isRepeated) outdatedViews.add("changes");
    awaitsRepository = ["not_found", "unavailable"].includes(error.body?.code);
    // The next listing that succeeds repeats the request.
    if (awaitsRepository && !isRepeated) listWithin(LISTING_EVERY_MS);
    note.className = "trouble";
    setText(note, `The changes cannot be shown: ${visibleLines(error.message)}`);
    return null;
  } finally {
    clearInterval(polling);
    controller.signal.onabort = null;
  }
}

// Requests and shows the summary of a scope, with a group selected. Without a table and a writer, it lists the writers.
async function loadSummary(scope, group, { isRepeated }) {
  const { table, writer, field, range, zoom } = scope;
  const bounds = range === "between" ? [scope.since, scope.until] : [range || DEFAULT_RANGE];
  const [since, until = ""] = zoom ? zoom.split("-") : bounds;
  showWriters(null);
  showZooms([]);

  const requested = requestSummary({ table, writer, field, since, until }, byId("changes-note"), { isRepeated });
  const controller = summaryRequest;
  const summary = await requested;
  if (controller !== summaryRequest || !summary) return;

  const { lag_entries: lag, recoverable_age_s: age } = status.archive ?? {};
  if (!until && lag && age >= LAG_NOTED_S) {
    summary.notes.push(
      `the writes of the last ${duration(age * 1000)} are not archived yet, and are missing here; ` +
        'use "Flush WAL archive" in the overview',
    );
  }
  if (summary.writers) showWriters(summary);
  else showZooms([{ ...summary, scope }], group);
}

// The table name is free text, because a table that has lost all its rows is not listed.
async function suggestTables() {
  const { tables } = await request("/kv").catch(() => ({ tables: [] })); // they are only suggestions
  byId("table-names").replaceChildren(
    ...tables.filter((name) => !INTERNAL_TABLE.test(name)).map((name) => new Option(name)),
  );
}

// --- the place -----------------------------------------------------------------------------------

// Returns the scope of a place, with all its parameters in a fixed order, so that equal scopes have equal links.
function scopeOf({ table = "", writer = "", field = "", range = "", since = "", until = "", zoom = "" }) {
  const isOffered = [...byId("changes-range").options].some(({ value }) => value === range);
  const bounds = range === "between" ? { since, until } : { since: "", until: "" };
  const chosenRange = isOffered && range !== DEFAULT_RANGE ? range : "";
  return { view: "changes", table, writer, field, range: chosenRange, ...bounds, zoom };
}

// Returns a short name by which a link finds a group again, even if the group has grown or the list has another order.
function groupId({ since, table, writer, kind, fields, usual, includes_others: includesOthers }) {
  return `${since}-${fingerprint([table, writer, kind, fields, includesOthers, shownSummary().field && usual])}`;
}

// Shows a place. A summary that is still among the zoom levels is not requested again.
function showChanges(place, { isNewView, isResumed, isOutdated }) {
  const scope = scopeOf(place);
  const hadFocus = byId("changes-view").contains(document.activeElement);
  fillForm(scope);
  if (isNewView || isOutdated) suggestTables();
  if (isOutdated) zooms = [];

  const level = zooms.findIndex((summary) => linkTo(summary.scope) === linkTo(scope));
  if (isResumed && shownSummary()) drawChart(); // the selection stays
  else if (level >= 0) showZooms(zooms.slice(0, level + 1), place.group);
  else loadSummary(scope, place.group, { isRepeated: isOutdated && !isNewView });

  // The button that has led here may be gone.
  const focused = document.activeElement;
  if (hadFocus && (focused === document.body || focused.closest("[hidden]"))) byId("changes-title").focus();
}

// Fills the form when the scope has changed. Otherwise it keeps what the user has typed since.
function fillForm(scope) {
  const link = linkTo({ ...scope, zoom: "" });
  if (link === formLink) return;
  formLink = link;

  const { table, writer, range } = scope;
  for (const name of ["table", "writer", "field", "since", "until"]) byId(`changes-${name}`).value = scope[name];
  byId("changes-range").value = range || DEFAULT_RANGE;
  byId("changes-bounds").hidden = range !== "between";
  byId("all-writers").hidden = !table && !writer;
  setText(byId("changes-title"), table || writer ? "Changes" : "Writers");
}

// Goes to the changes in the form's time range, and requests them afresh.
function openChanges(table, writer, field = "") {
  const [range, since, until] = ["range", "since", "until"].map((name) => byId(`changes-${name}`).value.trim());
  zooms = [];
  goTo(scopeOf({ table, writer, field, range, since, until }));
}

// --- the summary ---------------------------------------------------------------------------------

// Replaces the stack of zoom levels, and shows its last summary. `selectedId` is the id of a group, if one is selected.
function showZooms(summaries, selectedId) {
  zooms = summaries;
  setSelection(null);
  const summary = shownSummary();
  byId("chart-area").hidden = byId("groups-card").hidden = byId("selection-card").hidden = !summary?.changes;
  byId("zoom-out").hidden = !summary?.scope.zoom;
  setText(byId("changes-total"), summary ? totalText(summary) : "");
  showNotes(summary?.notes ?? []);
  if (!summary?.changes) return;

  const { buckets, groups, field } = summary;
  byId("kinds").replaceChildren(
    ...KINDS.filter((kind) => changesIn(buckets, [kind])).map((kind) =>
      element("span", {}, swatch(kind), `${formatCount(changesIn(buckets, [kind]))} ${kind}`),
    ),
  );
  byId("groups").replaceChildren(...groups.map(groupRow));
  setText(byId("groups-title"), field ? `New values of ${visible(field)}` : "Largest groups");
  byId("groups-note").replaceChildren(...groupNotes(summary).map((content) => element("p", {}, ...content)));

  // A link to a group that is gone selects nothing, because the command for the whole writer would revert more.
  const group = groups.find((each) => groupId(each) === selectedId);
  if (selectedId && !group) showNotes([...summary.notes, "the group that this link names is not in this list"]);
  if (group) selectGroup(group);
  else if (summary.writer && !field && !selectedId) selectWriter();
  else drawChart();
}

// Yields the content of each note below the list of groups.
function* groupNotes({ writer, omitted, omitted_groups: groups }) {
  if (groups) yield [`${plural(groups, "smaller group")} not shown. Zoom into a range to see more.`];
  for (const { table, kind, changes, fields, has_more_fields: hasMore } of omitted) {
    yield [`${visible(table)}: ${formatCount(changes)} ${kind} `, ...fieldButtons(table, fields), hasMore ? ", …" : ""];
  }
  if (writer && !writer.includes(":"))
    yield ["The runs of a program share its groups. Enter NAME:N as the writer to see only run N."];
}

function fieldButton(table, field, text = cellText(field)) {
  const open = () => openChanges(table, shownSummary().writer, field);
  return Object.assign(button(text, open), { className: "field", title: "Show the changes of this field" });
}

const fieldButtons = (table, fields) => fields.flatMap((field) => [", ", fieldButton(table, field)]).slice(1);

function showNotes(notes) {
  updateChildren(
    byId("changes-notes"),
    notes.map((note) => element("li", {}, `Note: ${visibleLines(withoutFractions(note))}`)),
  );
}

const readUpTo = ({ time }) => (time ? `The log was read up to ${period(time, time)}.` : "");

// Describes what a summary covers, such as " to the field total of orders by reprice.py".
function scopeText({ table, writer, field = "" }) {
  const fieldPart = field && ` to the field ${field}`;
  const tablePart = table && ` ${field ? "of" : "to"} ${table}`;
  const writerPart = writer && ` by ${writerLabel(writer)}`;
  return visible(`${fieldPart}${tablePart}${writerPart}`);
}

function totalText(summary) {
  const { changes, buckets, until } = summary;
  const found = changes
    ? `${plural(changes, "change")}${scopeText(summary)}, ${period(buckets[0].start_time, buckets.at(-1).end_time)}.`
    : `No changes${scopeText(summary)} were found in this range.`;
  return summary.scope.zoom ? found : `${found} ${readUpTo(until)}`;
}

// Returns a group's title, such as "updated total → 0, status".
function groupTitle({ kind, fields, usual, is_period: isPeriod }) {
  const { field } = shownSummary();
  if (isPeriod) return "changes in one period";
  if (field) return Object.hasOwn(usual, field) ? visible(`became ${usual[field]}`) : "all changes";
  const named = fields
    .slice(0, GROUP_FIELDS_SHOWN)
    .map((name) => (Object.hasOwn(usual, name) ? `${name} → ${usual[name]}` : name));
  if (fields.length > named.length) named.push(`${formatCount(fields.length - named.length)} more`);
  return visible(`${kind} ${named.join(", ")}`.trim());
}

function groupRow(group) {
  const title = groupTitle(group);
  const origin = scopeText({ table: shownSummary().table ? "" : group.table, writer: exactWriter(group.writer ?? "") });
  const onclick = () => {
    notePlace({ ...shownSummary().scope, group: groupId(group) });
    selectGroup(group);
  };
  const row = element(
    "tr",
    { onclick },
    tableCell(
      "change",
      element("button", { type: "button", title }, swatch(group.kind), title),
      element("div", { className: "quiet origin" }, origin),
    ),
    tableCell("number", formatCount(group.changes)),
    tableCell("number", clockTime(group.first_time)),
    tableCell("number spare", duration(toMillis(group.last_time) - toMillis(group.first_time))),
  );
  return Object.assign(row, { group });
}

// --- the selection -------------------------------------------------------------------------------

// Highlights a selection, or none, and clears the card with its details for the caller to fill.
function setSelection(selected) {
  cancelSummary();
  selection = selected;
  for (const row of byId("groups").rows) row.setAttribute("aria-current", row.group === selected?.group);
  byId("selection").hidden = !selected;
  byId("selection-hint").hidden = Boolean(selected);
  byId("zoom-in").hidden = true;
  setText(byId("selection-title"), "Selection");
  setText(byId("selection-fields"), "");
  setText(byId("samples-note"), "");
  showSamples([]);
  drawChart();
}

function selectGroup(group) {
  const overlaps = (bucket) => bucket.until > group.since && bucket.since < group.until;
  const { buckets, field } = shownSummary();
  const { kind, changes, entries, other_tables: others } = group;
  setSelection({ first: buckets.findIndex(overlaps), last: buckets.findLastIndex(overlaps), group });
  setText(byId("selection-title"), groupTitle(group));
  setText(
    byId("selection-facts"),
    `${plural(changes, "change")} in ${plural(entries, "log entry", "log entries")}, ` +
      `${period(group.first_time, group.last_time)}.`,
  );

  const isRevertible = group.revert_options.length > 0;
  const older = group.may_be_older ? "These changes begin at the start of the range, so there may be older ones." : "";
  const isWhole = field && !Object.hasOwn(group.usual, field);
  const good = isWhole
    ? `This includes ${group.includes_others ? "the program's groups above, and " : ""}any good changes.`
    : "";
  const left = group.similar_changes
    ? `This command leaves ${plural(group.similar_changes, "similar change")} that this writer made before or after. ` +
      "To revert all that it wrote, select the writer."
    : "";
  const warning = [left, good, older, splitWarning(others)].filter(Boolean).join(" ");
  setText(byId("selection-warning"), isRevertible ? warning : (NOT_REVERTED[kind] ?? NO_COMMAND));

  if (group.fields.length > 1) {
    byId("selection-fields").append(
      "This command puts back all these fields. If only one is wrong, select it: ",
      ...fieldButtons(group.table, group.fields),
    );
  }

  showRevert(group.revert_options);
  showSamples(group.samples, changes);
}

function selectWriter() {
  const { writer, buckets, changes, samples, revert_options: options } = shownSummary();
  setSelection({ first: 0, last: buckets.length - 1 });
  setText(byId("selection-title"), `All changes by ${visible(writerLabel(writer))}`);
  setText(byId("selection-facts"), `${plural(changes, "change")}. To revert only some, select a group or a field.`);
  setText(byId("selection-warning"), "");
  showRevert(options);
  showSamples(samples, changes);
}

// Warns that a revert would undo only a part of transactions that also wrote these tables.
function splitWarning(tables) {
  return tables.length
    ? `The same transactions also wrote ${tables.map(visible).join(", ")}. ` +
        "This command leaves those writes in place."
    : "";
}

// Selects the buckets `first` to `last`, and requests their summary, for its samples and for zooming in.
async function selectRange(first, last) {
  const { table, writer, field, scope: outer, buckets: all } = shownSummary();
  const buckets = all.slice(first, last + 1);
  const filled = buckets.filter((bucket) => changesIn([bucket]));
  setSelection({ first, last });
  setText(byId("selection-title"), period(buckets[0].start_time, buckets.at(-1).end_time));
  const kinds = KINDS.filter((kind) => changesIn(buckets, [kind]));
  const counts = kinds.map((kind) => `${formatCount(changesIn(buckets, [kind]))} ${kind}`).join(", ");
  setText(byId("selection-facts"), filled.length ? `${counts}.` : "No changes in this range.");

  const warning =
    `This command reverts every change${scopeText({ table, writer, field })} in this range, including good ones. ` +
    "To revert less, zoom in and select a group.";
  setText(byId("selection-warning"), filled.length ? warning : "");
  if (!filled.length) {
    notePlace(outer);
    return showRevert([]);
  }

  // A link zooms into the range, because a later summary has other buckets.
  const since = Math.min(...filled.map((each) => each.since));
  const until = Math.max(...filled.map((each) => each.until));
  const zoomed = { ...outer, zoom: `${since}-${until}` };
  notePlace(zoomed);

  const scope = [
    ["--table", table],
    ["--writer", writer],
    ["--field", field],
  ]
    .filter(([, value]) => value)
    .flat();
  showRevert(["--from", `${since}`, "--to", `${until}`, ...scope]);

  const summary = await requestSummary({ table, writer, field, since, until }, byId("samples-note"));
  if (!summary) return;
  const others = table ? [...new Set(summary.groups.flatMap((group) => group.other_tables))] : [];
  setText(byId("selection-warning"), `${warning} ${splitWarning(others)}`.trim());
  showSamples(summary.samples, summary.changes);
  byId("zoom-in").hidden = false;
  byId("zoom-in").onclick = () => {
    zooms.push({ ...summary, scope: zoomed });
    goTo(zoomed);
  };
}

// Shows the revert command with these options, or hides it if there are none.
function showRevert(options) {
  const words = adminWords("revert", ...options);
  const hasNul = words.some((word) => word.includes("\0")); // a shell would cut the name short
  if (hasNul) setText(byId("selection-warning"), NO_COMMAND);
  byId("revert").hidden = !options.length || hasNul;
  showCommand(byId("revert-command"), byId("revert").hidden ? "" : words.map(quoted).join(" "));
  setText(byId("revert-token"), tokenAdvice("revert", "write"));
}

// Renders one difference of a sample row, as "field: before → after".
function differenceLine(table, kind, { field, before, after }) {
  const label = field !== null ? `${cellText(field)}:` : !selection.group && kind;
  const parts = [
    field && !shownSummary().field
      ? fieldButton(table, field, label)
      : label && element("span", { className: "quiet" }, label),
    before !== null && element("del", {}, visible(before)),
    before !== null && after !== null && "→",
    after !== null && element("ins", {}, visible(after)),
  ];
  return element("div", {}, ...parts.filter(Boolean).flatMap((part) => [part, " "]));
}

function sampleChange({ table, kind, differences, omitted_differences: omitted, is_expiry_changed: isExpiryChanged }) {
  const remarks = [
    omitted && plural(omitted, "more field"),
    kind === "updated" && isExpiryChanged ? "expiry changed" : !differences.length && "same value",
  ]
    .filter(Boolean)
    .map((remark) => element("div", { className: "quiet" }, remark));
  return element("div", {}, ...differences.map((each) => differenceLine(table, kind, each)), ...remarks);
}

// Renders the key of a sample row. A line may break anywhere in it, except within a number.
function sampleKey({ table, key }) {
  const name = shownSummary().table ? keyText(key) : `${table}/${keyText(key)}`;
  const parts = cellText(name)
    .split(/(\d{1,20})/)
    .map((part, n) => (n % 2 ? element("span", { className: "digits" }, part) : part));
  return element("span", { title: visible(name) }, ...parts);
}

function showSamples(samples, total) {
  byId("samples-table").hidden = !samples.length;
  setText(
    byId("samples-title"),
    samples.length < total ? `Change (${samples.length} of ${formatCount(total)})` : "Change",
  );
  fillTable(
    byId("samples"),
    samples.map((sample) => [
      [sampleKey(sample), "mono key"],
      [sampleChange(sample), "mono"],
      [clockTime(sample.time), "number spare"],
    ]),
  );
}

byId("changes-form").onsubmit = (event) => {
  event.preventDefault();
  openChanges(byId("changes-table").value, writerOfLabel(byId("changes-writer").value), byId("changes-field").value);
};
byId("changes-range").onchange = ({ target }) => {
  byId("changes-bounds").hidden = target.value !== "between";
  if (target.value !== "between") byId("changes-form").requestSubmit();
};
byId("all-writers").onclick = () => openChanges("", "");
byId("zoom-out").onclick = () => goTo(zooms.at(-2)?.scope ?? { ...shownSummary().scope, zoom: "" });
