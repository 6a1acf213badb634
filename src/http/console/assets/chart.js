// A line chart of the last 15 minutes. The caption shows the values under the pointer.

import { element, find } from "./elements.js";

const SPAN_S = 15 * 60;
const [WIDTH, HEIGHT] = [360, 130];
const [LEFT, RIGHT, TOP, BOTTOM] = [54, 354, 8, 110];

// `times` are in seconds. Each line has a name and values, where null is a gap. `format` converts a
// value to text.
export function chart(title, times, lines, format) {
  const highest = ceiling(Math.max(...lines.flatMap((line) => line.values)));
  const x = (time) => RIGHT - ((times.at(-1) - time) / SPAN_S) * (RIGHT - LEFT);
  const y = (value) => BOTTOM - (value / highest) * (BOTTOM - TOP);
  const svg = svgElement("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "img" });
  svg.append(...axes(x, y, times.at(-1), highest, format));
  lines.forEach(({ values }, at) => {
    svg.append(svgElement("path", { class: `line key-${at}`, d: path(values, times, x, y) }));
  });
  const caption = element("figcaption");
  trackPointer(svg, times.map(x), (at) => {
    const time = at === times.length - 1 ? "now" : clock(times[at]);
    const texts = lines.map(({ name, values }, number) => element("span", [
      name ? `${name} ` : "", values[at] === null ? "n/a" : format(values[at]),
    ], `key-${number}`));
    caption.replaceChildren(element("strong", title), ...texts, element("small", time));
    const words = [...caption.children].map((part) => part.textContent);
    svg.setAttribute("aria-label", words.join(" "));
  });
  return element("figure", [caption, svg]);
}

function axes(x, y, latest, highest, format) {
  const values = [0, highest / 2, highest].flatMap((value) => [
    svgElement("path", { class: "grid", d: `M${LEFT} ${y(value)}H${RIGHT}` }),
    label(LEFT - 6, y(value) + 4, "end", format(value)),
  ]);
  const ages = [[15, "start"], [10, "middle"], [5, "middle"], [0, "end"]];
  return [...values, ...ages.map(([minutes, anchor]) => {
    const text = minutes ? `-${minutes} min` : "now";
    return label(x(latest - minutes * 60), HEIGHT - 5, anchor, text);
  })];
}

// Calls `show` with the index of the point nearest the pointer, or by default the last point.
function trackPointer(svg, xs, show) {
  const guide = svgElement("path", { class: "grid" });
  svg.append(guide);
  svg.addEventListener("pointermove", (event) => {
    const box = svg.getBoundingClientRect();
    const pointerX = ((event.clientX - box.left) / box.width) * WIDTH;
    const distances = xs.map((point) => Math.abs(point - pointerX));
    const nearest = distances.indexOf(Math.min(...distances));
    guide.setAttribute("d", `M${xs[nearest]} ${TOP}V${BOTTOM}`);
    show(nearest);
  });
  const reset = () => {
    guide.setAttribute("d", "");
    show(xs.length - 1);
  };
  svg.addEventListener("pointerleave", reset);
  reset();
}

// Rounds up to an axis maximum whose half is also an integer.
function ceiling(value) {
  const power = 10 ** Math.floor(Math.log10(Math.max(value, 2)));
  return [1, 2, 4, 10].map((step) => step * power).find((step) => step >= Math.max(value, 2));
}

function path(values, times, x, y) {
  // An isolated point is a zero-length line, which round caps render as a dot.
  const step = (value, at) => {
    if (value === null) return "";
    const point = `${x(times[at]).toFixed(1)} ${y(value).toFixed(1)}`;
    return at && values[at - 1] !== null ? `L${point}` : `M${point}h0`;
  };
  return values.map(step).join("");
}

function clock(seconds) {
  return new Date(seconds * 1000).toLocaleTimeString("en-GB");
}

function label(x, y, anchor, text) {
  const node = svgElement("text", { x, y, "text-anchor": anchor });
  node.textContent = text;
  return node;
}

function svgElement(name, attributes) {
  const node = document.createElementNS(find("drawing").namespaceURI, name);
  for (const [key, value] of Object.entries(attributes)) node.setAttribute(key, value);
  return node;
}
