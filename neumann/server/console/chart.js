// The chart of the Changes tab (changes.js): draws the buckets of the summary as bars, and selects a dragged range.

const PLOT = { left: 52, right: 14, top: 10, floor: 160, barMax: 48, barMin: 2 }; // pixels

let dragStart = null; // the bucket in which the current drag began

// The smallest of 2, 4, 6, 8, 10, 20, 40, … that is at least `most`, so that its half is a round number too.
function axisTop(most) {
  const unit = 10 ** Math.floor(Math.log10(Math.max(1, most - 1)));
  return 2 * unit * Math.ceil(most / (2 * unit));
}

const bucketWidth = () => (byId("chart").clientWidth - PLOT.left - PLOT.right) / shownSummary().buckets.length;

function bucketAt({ clientX }) {
  const number = Math.floor((clientX - byId("chart").getBoundingClientRect().left - PLOT.left) / bucketWidth());
  return Math.max(0, Math.min(number, shownSummary().buckets.length - 1));
}

// Even one change gets a visible bar: a few deletes must not vanish beside many updates.
function drawBar(bucket, number, perChange) {
  const step = bucketWidth();
  const width = Math.min(PLOT.barMax, step > 4 ? step - 1.5 : step);
  const x = PLOT.left + (number + 0.5) * step - width / 2;
  const kinds = KINDS.filter((kind) => bucket.counts[kind]);
  const isSelected = (kind) =>
    selection.first <= number && number <= selection.last && kind === (selection.group?.kind ?? kind);
  const title = [
    period(bucket.start_time, bucket.end_time),
    ...kinds.map((kind) => `${formatCount(bucket.counts[kind])} ${kind}`),
  ];
  const bar = svg("g", { class: "bar" }, svg("title", {}, title.join("\n")));

  let y = PLOT.floor;
  for (const kind of kinds) {
    const height = Math.max(PLOT.barMin, bucket.counts[kind] * perChange);
    y -= height;
    bar.append(svg("rect", { class: !selection || isSelected(kind) ? kind : `${kind} dimmed`, x, y, width, height }));
  }
  return bar;
}

function drawChart() {
  const width = byId("chart").clientWidth;
  const buckets = shownSummary()?.buckets;
  if (!width || !buckets?.length) return;
  const { left, right, top, floor } = PLOT;
  const most = axisTop(Math.max(...buckets.map((bucket) => changesIn([bucket]))));
  const from = toMillis(buckets[0].start_time);
  const to = Math.max(from + 1, toMillis(buckets.at(-1).end_time));
  const x = (time) => Math.round(left + ((time - from) / (to - from)) * (width - left - right));

  const drawn = [...ticks({ from, to, width, x }, floor)];
  for (const share of [0, 0.5, 1]) {
    const y = floor - share * (floor - top);
    drawn.push(
      svg("path", { class: "tick", d: `M${left} ${y}H${width - right}` }),
      svg(
        "text",
        { x: left - 8, y: y + 4, "text-anchor": "end" },
        (share * most).toLocaleString("en", { notation: "compact" }),
      ),
    );
  }

  if (selection?.first >= 0) {
    const step = bucketWidth();
    const { first, last } = selection;
    drawn.push(
      svg("rect", { class: "band", x: left + first * step, y: 1, width: (last - first + 1) * step, height: floor }),
    );
  }
  drawn.push(...buckets.map((bucket, number) => drawBar(bucket, number, (floor - top) / most)));
  byId("chart").replaceChildren(...drawn);

  const each = (to - from) / buckets.length;
  setText(
    byId("bar-span"),
    each < 1 ? "" : `One bar is ${each < 1000 ? `${Math.round(each)} ms` : `about ${duration(each)}`}.`,
  );
}

function draggedBuckets(event) {
  const end = bucketAt(event);
  return { first: Math.min(dragStart, end), last: Math.max(dragStart, end) };
}

byId("chart").onpointerdown = (event) => {
  if (event.button !== 0) return;
  dragStart = bucketAt(event);
  byId("chart").setPointerCapture(event.pointerId);
};
byId("chart").onpointermove = (event) => {
  if (dragStart === null) return;
  setSelection(null);
  selection = draggedBuckets(event);
  drawChart();
};
byId("chart").onpointerup = (event) => {
  if (dragStart === null) return;
  const { first, last } = draggedBuckets(event);
  dragStart = null;
  selectRange(first, last);
};
byId("chart").onpointercancel = () => {
  dragStart = null;
  setSelection(null);
};
addEventListener("resize", drawChart);
