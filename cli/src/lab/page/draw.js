/* Scales, plots and tables for all HTML reports. */

const report = JSON.parse(document.getElementById("report").textContent);
const SVG = "http://www.w3.org/2000/svg";

function build(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}
const html = (tag, attributes, ...children) => build(document.createElement(tag), attributes, children);
const svg = (tag, attributes, ...children) => build(document.createElementNS(SVG, tag), attributes, children);

const count = (number) => Math.round(number).toLocaleString("en-US");
const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;
const known = (value, text) => (value === null || value === undefined ? "not known" : text(value));
const fixed = (value, digits, unit = "") => known(value, (number) => number.toFixed(digits) + unit);
const percent = (share) => known(share, (part) => `${(part * 100).toFixed(1)} %`);
const bytes = (value) => known(value, (size) => {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  for (; size >= 1023.95 && unit < units.length - 1; unit++) size /= 1024;
  return `${size.toFixed(unit && 1)} ${units[unit]}`;
});
const short = (number) =>
  number >= 1e6 ? `${+(number / 1e6).toPrecision(4)}M` : number >= 1e4 ? `${+(number / 1e3).toPrecision(4)}k` : `${+number.toPrecision(4)}`;

/* Scales. Each has tick marks, and maps a value to a position from 0 to 1. */

// 1, 2 or 5 times a power of ten, at least `value`.
function round(value) {
  if (!(value > 0)) return 1;
  const power = 10 ** Math.floor(Math.log10(value));
  return power * [1, 2, 5, 10].find((factor) => factor * power >= value * 0.999999);
}

function linear(values) {
  const most = Math.max(0, ...values);
  const step = round(most / 5);
  const steps = Math.max(1, Math.ceil(most / step - 1e-6));
  const marks = Array.from({ length: steps + 1 }, (_, mark) => [mark * step, short(mark * step)]);
  return { marks, place: (value) => value / (steps * step) };
}

function logarithmic(values) {
  const least = Math.min(...values.filter((value) => value > 0));
  const low = Math.floor(Math.log10(Number.isFinite(least) ? Math.max(least, 0.001) : 0.1));
  const high = Math.max(low + 1, Math.ceil(Math.log10(Math.max(0.001, ...values))));
  const factors = high - low > 2 ? [1] : [1, 2, 5];
  const marks = [];
  for (let power = low; power <= high; power++) {
    for (const factor of power < high ? factors : [1]) marks.push([factor * 10 ** power, short(factor * 10 ** power)]);
  }
  return { marks, place: (value) => Math.max(0, (Math.log10(value) - low) / (high - low)) };
}

// A percentile scale on which 90 %, 99 % and 99.9 % are evenly spaced.
function nines(values) {
  const nine = (share) => -Math.log10(1 - share);
  const high = Math.max(2, ...values.map(nine));
  const marks = Array.from({ length: Math.floor(high) + 1 }, (_, mark) => {
    const share = 1 - 10 ** -mark;
    return [share, `${(share * 100).toFixed(Math.max(0, mark - 2))} %`];
  });
  return { marks, place: (share) => nine(share) / high };
}

/* Plots. The lines are drawn for the width of their card, so that text keeps its size. */

// All plots have the same margins, so that their time axes line up.
const [LEFT, RIGHT] = [48, 12];

// Calls `draw` with the width of a drawing, now and whenever that changes.
function fit(drawing, draw) {
  new ResizeObserver(() => drawing.clientWidth && draw(drawing.clientWidth)).observe(drawing);
}

// `bands` are shaded ranges of the x axis, `mark` is a highlighted x value, and `note` explains the plot.
function plot(title, below, scaleX, scaleY, series, { bands = [], mark, note, height = 240 } = {}) {
  const shown = series.filter(({ points }) => points.length);
  const points = shown.flatMap((line) => line.points);
  const [x, y] = [scaleX(points.map((point) => point[0])), scaleY(points.map((point) => point[1]))];
  const reading = html("output", { class: "reading" });
  const drawing = svg("svg", { role: "img", "aria-label": title, style: `height: ${height}px` });
  const names = series.map(({ name }, line) => html("li", { style: `--colour: var(--line-${line % 5})` }, name));
  const card = html("div", { class: "card" }, html("h3", {}, title), reading, drawing, html("ul", {}, ...names));
  if (note) reading.before(html("p", { class: "note" }, note));

  function draw(width) {
    const [left, right, top, bottom] = [LEFT, RIGHT, 8, 40];
    const across = (value) => left + x.place(value) * (width - left - right);
    const down = (value) => height - bottom - y.place(value) * (height - top - bottom);
    const parts = bands.map(([from, to]) =>
      svg("rect", { class: "band", x: across(from), y: top, width: Math.max(1, across(to) - across(from)), height: height - top - bottom }));
    if (mark !== undefined) parts.push(svg("path", { class: "mark", d: `M${across(mark)} ${top}V${height - bottom}` }));
    for (const [value, text] of y.marks) {
      parts.push(svg("path", { class: "grid", d: `M${left} ${down(value)}H${width - right}` }));
      parts.push(svg("text", { x: left - 8, y: down(value) + 4, "text-anchor": "end" }, text));
    }
    const every = Math.ceil((x.marks.length * 52) / (width - left - right));
    x.marks.filter((_, mark) => mark % every === 0).forEach(([value, text]) => {
      parts.push(svg("text", { x: across(value), y: height - bottom + 17, "text-anchor": "middle" }, text));
    });
    parts.push(svg("text", { x: (left + width - right) / 2, y: height - 4, "text-anchor": "middle" }, below));
    series.forEach((line, number) => {
      const places = line.points.map((point) => `${across(point[0]).toFixed(1)} ${down(point[1]).toFixed(1)}`);
      const style = `stroke: var(--line-${number % 5})`;
      if (places.length) parts.push(svg("path", { class: "line", style, d: `M${places.join("L")}${places.length === 1 ? "h0" : ""}` }));
    });
    const cursor = svg("path", { class: "cursor" });
    drawing.setAttribute("viewBox", `0 0 ${width} ${height}`);
    drawing.replaceChildren(...parts, cursor);
    drawing.onpointermove = (event) => {
      const at = event.clientX - drawing.getBoundingClientRect().left;
      const nearest = (line) =>
        line.points.reduce((one, other) => (Math.abs(across(other[0]) - at) < Math.abs(across(one[0]) - at) ? other : one));
      if (!shown.length) return;
      const found = shown.map((line) => [line.name, nearest(line)]);
      const place = found[0][1][0];
      cursor.setAttribute("d", `M${across(place)} ${top}V${height - bottom}`);
      const where = scaleX === nines ? `${+(place * 100).toFixed(3)} %` : `${+place.toFixed(1)} s`;
      reading.textContent = `${where}: ${found.map(([name, point]) => `${name} ${short(point[1])}`).join(", ")}`;
    };
    drawing.onpointerleave = () => {
      cursor.removeAttribute("d");
      reading.textContent = "";
    };
  }
  fit(drawing, draw);
  return card;
}

/* Tiles and tables */

const tile = (value, what) => html("div", { class: "card" }, html("b", {}, value), html("span", {}, what));

function table(columns, rows, ...below) {
  const row = (tag, cells) => html("tr", {}, ...cells.map((cell) => html(tag, {}, cell)));
  const body = html("tbody", {}, ...rows.map((cells) => row("td", cells)));
  return html("div", { class: "card table" }, html("table", {}, html("thead", {}, row("th", columns)), body), ...below);
}
