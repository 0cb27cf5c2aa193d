// Draws `run`, the serialized `Timeline` of `mod.rs`. All times are in nanoseconds.

const $ = (id) => document.getElementById(id);
const FONT = "12px system-ui, sans-serif";
const ROW = 19;
const AXIS = 22;
const MARGIN = 16;
const RED = "#cf222e";
// The initial view has at most this many distinct times, so that labels have room.
const INITIAL_TIMES = 70;
const LOG_ROWS = 300;

// The legend, the fill colour and the line colour of each style.
const STYLES = {
  leader: ["leader", "#ddf4ff", "#0969da"],
  lease: ["lease", "#eddeff", "#8250df"],
  ok: ["succeeded (#log index)", "#aceebb", "#1a7f37"],
  failed: ["failed", "#ffcecb", RED],
  unknown: ["unknown outcome", "#ffd8b5", "#bc4c00"],
  unfinished: ["unfinished", "#ffffff", "#6e7781"],
  down: ["down", "#d0d7de", "#57606a"],
  paused: ["paused", "#fae17d", "#9a6700"],
  partitioned: ["partitioned", "#ffd3eb", "#bf3989"],
};
// The colours of instants, in the order in which their labels get room.
const MARKS = {
  failure: RED,
  operation: "#1f2328",
  log: "#1f2328",
  fault: "#bf3989",
  event: "#0550ae",
  buggify: "#bc4c00",
  send: "#1a7f37",
};
const FAULTS = ["down", "paused", "partitioned"];
// The groups of intervals in each lane, from top to bottom, with their maximum number of rows.
const BANDS = [[FAULTS, 2], [["leader"], 3], [["lease"], 3], [["request"], 4]];

const seconds = (time) => (Math.floor(time / 1e6) / 1e3).toFixed(3);
const clamp = (value, low, high) => Math.min(Math.max(value, low), high);
const isMark = (item) => item.kind in MARKS;
const styleOf = (item) => STYLES[item.kind === "request" ? item.status : item.kind];
const textOf = (item) =>
  item.result ? `${item.label}${item.status === "ok" ? "" : ":"} ${item.result}` : item.label;

// ---- Layout ----

const mark = (host, kind, time, label) =>
  ({ host: run.hosts.indexOf(host), kind, start: time, end: time, label });
const items = run.items.concat(
  run.log
    .filter((line) => line.source === "application")
    .map((line) => mark(line.host, "log", line.time, line.text)),
  run.failure?.host ? [mark(run.failure.host, "failure", run.end, "fails")] : [],
);
items.sort((a, b) => a.start - b.start);

// Assigns each interval to the first free row of its band. Intervals overlap if all rows are busy.
function layOut(name, own) {
  let rows = 0;
  for (const [kinds, limit] of BANDS) {
    const ends = [];
    for (const item of own.filter((item) => kinds.includes(item.kind))) {
      let row = ends.findIndex((end) => end <= item.start);
      if (row < 0) row = ends.length < limit ? ends.length : ends.indexOf(Math.min(...ends));
      ends[row] = Math.max(ends[row] ?? 0, item.end);
      item.row = rows + row;
    }
    rows += ends.length;
  }
  const marks = own.filter(isMark);
  const markRows = Math.min(marks.length, marks.length > 8 ? 3 : 2);
  const height = Math.max(rows + markRows, 1) * ROW + 8;
  return { name, bars: own.filter((item) => !isMark(item)), marks, rows, markRows, height };
}

// A host that has never run has no name.
const lanes = run.hosts.flatMap((name, host) =>
  name === null ? [] : [layOut(name, items.filter((it) => it.host === host))]);
const hostless = items.filter((item) => !(item.host in run.hosts));
if (hostless.length) lanes.unshift(layOut("simulator", hostless));

// ---- The time axis ----

const end = Math.max(run.end, 1e6);
const times = [...new Set([0, end, ...items.flatMap((item) => [item.start, item.end])])];
times.sort((a, b) => a - b);
// The position of each time on the axis.
let positions;
// The visible range of positions.
let view;

// A compressed axis gives each gap a logarithmic width. A race of a few milliseconds is then
// visible next to a pause of many seconds.
function buildAxis() {
  const width = $("compress").checked ? (gap) => Math.log1p(gap / 2e6) : (gap) => gap / 1e6;
  let sum = 0;
  positions = times.map((time, index) => (sum += index && width(time - times[index - 1])));
}

// Maps `value` from one sorted array to the other, with linear interpolation.
function interpolate(value, from, to) {
  let [low, high] = [0, from.length - 1];
  while (high - low > 1) {
    const middle = (low + high) >> 1;
    if (from[middle] <= value) low = middle;
    else high = middle;
  }
  return to[low] + ((to[high] - to[low]) * (value - from[low])) / (from[high] - from[low]);
}

const positionOf = (time) => interpolate(time, times, positions);
const timeOf = (position) => Math.round(interpolate(position, positions, times));

function show(left, width) {
  const total = positions.at(-1);
  width = clamp(width, Math.min(1, total), total);
  left = clamp(left, 0, total - width);
  view = { left, width, from: timeOf(left), to: timeOf(left + width) };
  draw();
}

function showTimes(from, to) {
  show(positionOf(from), positionOf(to) - positionOf(from));
}

// Shows the end of the run, from the first operation or fault that shrinking has left.
function resetView() {
  const causes = [...FAULTS, "operation", "fault", "buggify"];
  const isCause = (item) => item.start > 0 && causes.includes(item.kind);
  const first = times.indexOf(items.find(isCause)?.start ?? 0);
  showTimes(times[Math.max(first - 1, times.length - INITIAL_TIMES, 0)], end);
}

// ---- Drawing ----

const gutter = 16 + 8 * Math.max(5, ...lanes.map((lane) => Math.min(lane.name.length, 24)));
const plotWidth = () => $("lanes").clientWidth - gutter - MARGIN;
const xOf = (time) => gutter + ((positionOf(time) - view.left) / view.width) * plotWidth();
// The rectangles that have a tooltip.
let targets = [];

function context(canvas, height) {
  canvas.style.height = `${height}px`;
  canvas.width = canvas.clientWidth * devicePixelRatio;
  canvas.height = height * devicePixelRatio;
  const pen = canvas.getContext("2d");
  pen.scale(devicePixelRatio, devicePixelRatio);
  pen.font = FONT;
  pen.textBaseline = "middle";
  return pen;
}

function fill(pen, colour, x, y, width, height) {
  pen.fillStyle = colour;
  pen.fillRect(x, y, width, height);
}

function write(pen, colour, text, x, y) {
  pen.fillStyle = colour;
  pen.fillText(text, x, y);
}

function drawOverview() {
  const pen = context($("overview"), 24);
  const width = plotWidth();
  const x = (time) => gutter + (time / end) * width;
  write(pen, "#57606a", `${(end / 1e9).toFixed(1)} s`, 0, 12);
  fill(pen, "#f6f8fa", gutter, 2, width, 20);
  const height = 18 / lanes.length;
  lanes.forEach((lane, index) => {
    for (const item of lane.bars.filter((item) => FAULTS.includes(item.kind))) {
      const length = Math.max(x(item.end) - x(item.start), 1);
      fill(pen, styleOf(item)[1], x(item.start), 3 + index * height, length, height);
    }
  });
  pen.strokeStyle = "#0969da";
  pen.strokeRect(x(view.from), 1.5, Math.max(x(view.to) - x(view.from), 2), 21);
}

function drawAxis(pen, height) {
  let free = gutter;
  for (const time of times.filter((time) => time >= view.from && time <= view.to)) {
    const x = Math.round(xOf(time));
    if (x < free) continue;
    fill(pen, "#eaeef2", x, 6, 1, height);
    if (x + 60 < gutter + plotWidth()) write(pen, "#57606a", `${seconds(time)} s`, x + 4, 12);
    free = x + 80;
  }
}

// Draws from right to left, so that the room for each label is known.
function drawBars(pen, bars, top, height) {
  const right = gutter + plotWidth();
  const nextInRow = [];
  for (const item of bars.reverse()) {
    const x = Math.round(Math.max(xOf(item.start), gutter));
    const width = Math.max(Math.round(Math.min(xOf(item.end), right)) - x, 3);
    const y = top + 4 + item.row * ROW;
    const next = nextInRow[item.row] ?? right + MARGIN;
    // In a dense view, successful requests that start on the same pixel are drawn once.
    if (x === next && item.kind === "request" && item.status === "ok") continue;
    nextInRow[item.row] = x;
    const [, colour, line] = styleOf(item);
    if (item.kind === "down" || item.kind === "paused") {
      pen.globalCompositeOperation = "destination-over";
      fill(pen, `${colour}44`, x, top, width, height);
      pen.globalCompositeOperation = "source-over";
    }
    fill(pen, item.status === "failed" ? RED : line, x, y, width, ROW - 3);
    fill(pen, colour, x + 1, y + 1, width - 2, ROW - 5);
    targets.push({ item, x, y, width });
    if (next - x < 30) continue;
    // Prefer a label inside the bar. A request may also be labelled after its bar.
    const after = item.kind === "request" ? next - x - width - 8 : 0;
    const fits = (text, room) => pen.measureText(text).width + 7 <= room;
    const texts = [textOf(item), item.label, item.label.split(",")[0]];
    const text = texts.find((it) => fits(it, Math.max(width, after))) ?? item.label.split(" ")[0];
    if (fits(text, width)) write(pen, "#1f2328", text, x + 4, y + 8.5);
    else if (texts.includes(text)) write(pen, "#1f2328", text, x + width + 4, y + 8.5);
  }
}

// Labels the most important instants first, and among those the latest, which precede the failure.
function drawMarks(pen, marks, top, rows) {
  const right = gutter + plotWidth();
  const kinds = Object.keys(MARKS);
  marks.sort((a, b) => kinds.indexOf(a.kind) - kinds.indexOf(b.kind) || b.start - a.start);
  const taken = Array.from({ length: rows }, () => []);
  const drawn = new Set();
  for (const item of marks) {
    const x = Math.round(xOf(item.start));
    if (item.kind === "send" && drawn.has(x)) continue;
    drawn.add(x);
    pen.font = item.kind === "operation" || item.kind === "failure" ? `600 ${FONT}` : FONT;
    const text = item.label.length > 48 ? `${item.label.slice(0, 47)}…` : item.label;
    const width = pen.measureText(text).width + 8;
    const [from, to] = x + width <= right + MARGIN ? [x - 4, x + width] : [x - width, x + 4];
    const row = taken.findIndex((row) => row.every(([low, high]) => to < low || from > high));
    const y = top + Math.max(row, 0) * ROW;
    if (row < 0) {
      // There is no room for the label, so only a tick above the rows marks the instant.
      fill(pen, MARKS[item.kind], x, y - 2, 1, 4);
      targets.push({ item, x, y: y - ROW / 2, width: 1 });
      continue;
    }
    taken[row].push([from, to]);
    write(pen, MARKS[item.kind], text, to > x + 4 ? x + 7 : from, y + 9);
    pen.beginPath();
    pen.arc(x, y + 8.5, 3.5, 0, 2 * Math.PI);
    pen.fill();
    targets.push({ item, x: from, y, width: to - from });
  }
  pen.font = FONT;
}

function drawLanes() {
  const height = lanes.reduce((sum, lane) => sum + lane.height, AXIS + 1);
  const pen = context($("lanes"), height);
  const isVisible = (item) => item.end >= view.from && item.start <= view.to;
  targets = [];
  drawAxis(pen, height);
  let top = AXIS;
  for (const lane of lanes) {
    fill(pen, "#afb8c1", 0, top, gutter + plotWidth(), 1);
    pen.font = `600 ${FONT}`;
    write(pen, "#1f2328", lane.name.slice(0, 24), 0, top + 13);
    pen.font = FONT;
    drawBars(pen, lane.bars.filter(isVisible), top, lane.height);
    drawMarks(pen, lane.marks.filter(isVisible), top + 4 + lane.rows * ROW, lane.markRows);
    top += lane.height;
  }
  fill(pen, "#afb8c1", 0, top, gutter + plotWidth(), 1);
  if (run.failure && view.to >= run.end) fill(pen, RED, xOf(run.end) - 1, 4, 2, height);
}

function element(parent, tag, properties) {
  return parent.appendChild(Object.assign(document.createElement(tag), properties));
}

function drawLog() {
  const [filter, hasDetails] = [$("filter").value, $("details").checked];
  const lines = run.log.filter((line) =>
    line.time >= view.from && line.time <= view.to &&
    (hasDetails || line.source !== "detail") && `${line.host} ${line.text}`.includes(filter));
  const count = lines.length > LOG_ROWS ? ` (last ${LOG_ROWS} of ${lines.length} lines)` : "";
  $("range").textContent = `Log from ${seconds(view.from)} s to ${seconds(view.to)} s${count}`;
  $("log").replaceChildren();
  for (const line of lines.slice(-LOG_ROWS)) {
    const row = element($("log"), "tr", { className: `${line.source} ${line.level}` });
    for (const textContent of [seconds(line.time), line.host, line.level, line.text]) {
      element(row, "td", { textContent });
    }
  }
  $("scroll").scrollTop = $("scroll").scrollHeight;
}

function draw() {
  drawOverview();
  drawLanes();
  drawLog();
}

// ---- Interaction ----

function showTip(event) {
  const { offsetX: x, offsetY: y } = event;
  const item = targets.findLast((it) =>
    x >= it.x - 2 && x <= it.x + it.width + 2 && y >= it.y && y < it.y + ROW)?.item;
  $("tip").hidden = !item;
  if (!item) return;
  const length = isMark(item) ? "" : ` to ${seconds(item.end)} s`;
  $("tip").textContent = `${textOf(item)}\n${seconds(item.start)} s${length}`;
  $("tip").style.left = `${Math.min(event.clientX + 12, innerWidth - 440)}px`;
  $("tip").style.top = `${event.clientY + 16}px`;
}

// `anchor` is the fraction of the view's width that stays in place.
function zoom(factor, anchor) {
  show(view.left + view.width * anchor * (1 - factor), view.width * factor);
}

const fractionOf = (event) => clamp((event.offsetX - gutter) / plotWidth(), 0, 1);

$("lanes").onpointermove = (event) => {
  if (event.buttons) show(view.left - (event.movementX / plotWidth()) * view.width, view.width);
  showTip(event);
};
$("lanes").onpointerleave = () => ($("tip").hidden = true);
$("lanes").onwheel = (event) => {
  if (!event.ctrlKey && !event.metaKey) return;
  event.preventDefault();
  zoom(event.deltaY > 0 ? 1.25 : 0.8, fractionOf(event));
};
$("overview").onpointerdown = $("overview").onpointermove = (event) => {
  if (event.buttons) show(positionOf(fractionOf(event) * end) - view.width / 2, view.width);
};
onkeydown = (event) => {
  const factor = { "+": 0.5, "=": 0.5, "-": 2 }[event.key];
  if (factor && event.target !== $("filter")) zoom(factor, 0.5);
};
$("compress").onchange = () => {
  buildAxis();
  showTimes(view.from, view.to);
};
$("all").onclick = () => showTimes(0, end);
$("reset").onclick = resetView;
$("details").onchange = $("filter").oninput = drawLog;
onresize = draw;

document.title = $("title").textContent = run.title;
if (run.failure) {
  $("failure").hidden = false;
  $("failure").textContent = `${seconds(run.end)} s: ${run.failure.text}`;
}
if (run.omitted) $("omitted").textContent = `The first ${run.omitted} requests and messages are omitted.`;
for (const [text, background, color] of Object.values(STYLES)) {
  const entry = element($("legend"), "span");
  Object.assign(element(entry, "i").style, { background, color });
  entry.append(text);
}
buildAxis();
resetView();
