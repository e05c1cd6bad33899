// Draws the dashboard's charts from /api/history.
/* global document, location, addEventListener */

/** @typedef {Record<string, (number | null)[]>} Series */
/** @typedef {{step_ms: number, now_ms: number, times_ms: number[], keyspaces: Record<string, Series>}} Samples */
/** @typedef {{ticks: number[], share: (value: number) => number}} Axis */
/** @typedef {{field: string, axis: (most: number) => Axis, format: (value: number) => string, empty: string}} Chart */

// Red and green are reserved for states.
const COLOURS = ["#3b7dd8", "#d9922e", "#9467d0", "#22a7c4", "#d777c0", "#8c7355", "#5560a0", "#a8a032"];
const DASHES = ["", "6 3", "2 2"];
const NAMES = new Map([["(default)", "(all other keys)"], ["(none)", "(no keys)"], ["(other)", "(further keyspaces)"]]);
const SAMPLES = 300;
const HEIGHT = 140;
const MARGIN = { left: 58, right: 28, top: 10, bottom: 22 };

/** @param {number} value */
const count = value => value.toLocaleString("en", { notation: "compact", maximumSignificantDigits: 3 });
/** @param {number} seconds */
const duration = seconds => seconds === 0 ? "0" : seconds < 1 ? `${count(seconds * 1000)} ms` : `${count(seconds)} s`;

/** @type {Chart[]} */
const CHARTS = [
  { field: "commands_per_second", axis: most => linear(Math.max(most, 4)), format: count, empty: "No samples yet" },
  { field: "lag_seconds", axis: most => linear(Math.max(most, 0.4)), format: duration, empty: "Lag is measured on the leader" },
  { field: "read_p99_seconds", axis: logarithmic, format: duration, empty: "No reads on this node" },
  { field: "write_p99_seconds", axis: logarithmic, format: duration, empty: "No writes on this node" },
];

/** @param {string} id */
const byId = id => /** @type {HTMLElement} */ (document.getElementById(id));
const range = /** @type {HTMLSelectElement} */ (byId("range"));

/** @type {Samples} */
let samples = { step_ms: 1000, now_ms: 0, times_ms: [], keyspaces: {} };
/** Converts the node's monotonic times to the browser's clock. */
let offsetMs = Date.now();
/** @type {string | null} The only keyspace shown, if the user picked one. */
let selected = null;
/** @type {{chart: Chart, x: number} | null} */
let pointer = null;
/** @type {Map<string, number>} A keyspace keeps its style when others are created or dropped. */
const styles = new Map([["(default)", 0]]);

/** @param {string} tag @param {Record<string, string | number>} attributes @param {(Node | string)[]} children */
function svg(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, String(value));
  element.append(...children);
  return element;
}

/** @param {string} keyspace @param {string} path */
function line(keyspace, path) {
  if (keyspace === "(none)") return svg("path", { d: path, stroke: "#999", "data-keyspace": keyspace });
  const style = styles.get(keyspace) ?? styles.size;
  styles.set(keyspace, style);
  const dashes = DASHES[Math.floor(style / COLOURS.length) % DASHES.length];
  return svg("path", { d: path, stroke: COLOURS[style % COLOURS.length], "stroke-dasharray": dashes, "data-keyspace": keyspace });
}

/** @param {string} tag @param {string} keyspace */
function labelled(tag, keyspace, suffix = "") {
  const element = document.createElement(tag);
  element.append(svg("svg", { class: "swatch" }, line(keyspace, "M1 4H15")), (NAMES.get(keyspace) ?? keyspace) + suffix);
  return element;
}

/** Up to four round steps from 0. @param {number} most @returns {Axis} */
function linear(most) {
  const power = 10 ** Math.floor(Math.log10(most / 4));
  const step = power * ([1, 2, 5].find(factor => 4 * factor * power >= most) ?? 10), steps = Math.ceil(most / step);
  return { ticks: Array.from({ length: steps + 1 }, (_, tick) => tick * step), share: value => value / (steps * step) };
}

/** Powers of ten from 0.1 ms, so that one timeout does not flatten all other latencies. @param {number} most @returns {Axis} */
function logarithmic(most) {
  const least = 0.0001, steps = Math.max(2, Math.ceil(Math.log10(most / least)));
  const ticks = Array.from({ length: steps + 1 }, (_, tick) => least * 10 ** tick);
  return { ticks, share: value => Math.max(0, Math.log10(value / least)) / steps };
}

/** The shown keyspaces' values, aligned with `times_ms`. @param {Chart} chart @param {number} start */
function valuesOf(chart, start) {
  const shown = Object.entries(samples.keyspaces).filter(([keyspace]) => (selected ?? keyspace) === keyspace);
  return shown.map(([keyspace, series]) => {
    const missing = samples.times_ms.length - series[chart.field].length;
    return { keyspace, values: samples.times_ms.map((time, index) => time < start ? null : series[chart.field][index - missing] ?? null) };
  }).filter(({ values }) => values.some(value => value !== null));
}

/** @param {Chart} chart */
function draw(chart) {
  const plot = byId(chart.field), times = samples.times_ms;
  const right = plot.clientWidth - MARGIN.right, bottom = HEIGHT - MARGIN.bottom;
  // A node that has just started fills the width with what it has.
  const full = SAMPLES * samples.step_ms;
  const span = Math.min(full, Math.max(full / 5, samples.now_ms - (times[0] ?? samples.now_ms)));
  const start = samples.now_ms - span, lines = valuesOf(chart, start);
  const axis = chart.axis(Math.max(0, ...lines.map(({ values }) => Math.max(...values.map(Number)))));
  /** @param {number} time */
  const x = time => MARGIN.left + (right - MARGIN.left) * (time - start) / span;
  /** @param {number} value */
  const y = value => bottom - (bottom - MARGIN.top) * axis.share(value);

  const parts = [];
  for (const tick of axis.ticks) {
    const level = y(tick);
    parts.push(svg("line", { x1: MARGIN.left, x2: right, y1: level, y2: level }));
    parts.push(svg("text", { class: "y", x: MARGIN.left - 6, y: level + 4 }, chart.format(tick)));
  }
  const tickMs = 1000 * ([15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 14400, 21600].find(seconds => x(start + seconds * 1000) - x(start) >= 70) ?? 43200);
  for (let time = Math.ceil((start + offsetMs) / tickMs) * tickMs - offsetMs; time <= samples.now_ms; time += tickMs) {
    parts.push(svg("line", { x1: x(time), x2: x(time), y1: bottom, y2: bottom + 4 }));
    parts.push(svg("text", { class: "x", x: x(time), y: HEIGHT - 5 }, clock(time).slice(0, tickMs < 60000 ? 8 : 5)));
  }
  for (const { keyspace, values } of lines) {
    // A line breaks where there is no value or the node was paused. "h0" makes a lone sample a dot.
    const segments = values.map((value, index) => {
      const continues = values[index - 1] !== null && times[index] - times[index - 1] < 3 * samples.step_ms;
      return value === null ? "" : `${continues ? "L" : "M"}${x(times[index]).toFixed(1)} ${y(value).toFixed(1)}h0`;
    });
    parts.push(line(keyspace, segments.join("")));
  }
  if (!lines.length) parts.push(svg("text", { class: "empty", x: x(start + span / 2), y: HEIGHT / 2 - 14 }, chart.empty));

  const pointed = pointer?.chart === chart ? pointer.x : NaN;
  const index = times.findIndex(time => time >= start && x(time + samples.step_ms / 2) >= pointed);
  if (index >= 0) parts.push(svg("line", { class: "cursor", x1: x(times[index]), x2: x(times[index]), y1: MARGIN.top, y2: bottom }));
  plot.replaceChildren(svg("svg", { height: HEIGHT }, ...parts));
  if (index >= 0) plot.append(tooltip(chart, lines, index, pointed > plot.clientWidth / 2 ? "left" : "right"));
}

/** @param {number} time */
function clock(time) {
  return new Date(time + offsetMs).toTimeString().slice(0, 8);
}

/** @param {Chart} chart @param {ReturnType<typeof valuesOf>} lines @param {number} index @param {string} side */
function tooltip(chart, lines, index, side) {
  const known = lines.filter(({ values }) => values[index] !== null);
  const rows = known.map(({ keyspace, values }) => ({ keyspace, value: Number(values[index]) }));
  const largest = rows.sort((one, other) => other.value - one.value).slice(0, 10);
  const element = document.createElement("div");
  element.className = `tooltip ${side}`;
  element.append(clock(samples.times_ms[index]), ...largest.map(row => labelled("div", row.keyspace, ` ${chart.format(row.value)}`)));
  return element;
}

function drawAll() {
  const legend = byId("legend"), keyspaces = Object.keys(samples.keyspaces);
  if (selected !== null && !keyspaces.includes(selected)) selected = null;
  // Replacing the buttons would take the keyboard focus from them.
  if (legend.dataset.keyspaces !== JSON.stringify(keyspaces)) {
    legend.dataset.keyspaces = JSON.stringify(keyspaces);
    legend.replaceChildren(...keyspaces.map(keyspace => {
      const button = labelled("button", keyspace);
      button.title = "Show only this keyspace, or all again";
      button.addEventListener("click", () => {
        selected = selected === keyspace ? null : keyspace;
        drawAll();
      });
      return button;
    }));
  }
  keyspaces.forEach((keyspace, index) => legend.children[index].setAttribute("aria-pressed", String(keyspace === selected)));
  CHARTS.forEach(draw);
}

async function load() {
  const wanted = range.value;
  try {
    // A relative address fails if the page's own address holds the admin password.
    const reply = await fetch(`${location.origin}/api/history/${wanted}`, { cache: "no-store", signal: AbortSignal.timeout(5000) });
    const loaded = await reply.json();
    if (wanted !== range.value) return;
    samples = loaded;
    offsetMs = Date.now() - samples.now_ms;
  } catch {
    // The banner reports the failure, and the charts keep the last samples.
  }
  drawAll();
}

async function poll() {
  if (!document.hidden) await load();
  setTimeout(poll, 1000);
}

for (const chart of CHARTS) {
  const plot = byId(chart.field);
  plot.addEventListener("pointermove", event => {
    pointer = { chart, x: event.clientX - plot.getBoundingClientRect().left };
    draw(chart);
  });
  plot.addEventListener("pointerleave", () => {
    pointer = null;
    draw(chart);
  });
}
range.addEventListener("change", load);
addEventListener("resize", drawAll);
poll();
