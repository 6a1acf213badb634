// A line chart of the last minutes. The caption shows the values at the time under the pointer.

import { element, svgElement } from "./elements.js";

const [WIDTH, HEIGHT] = [380, 104];
const [LEFT, RIGHT, TOP, BOTTOM] = [54, 374, 8, 84];

// Each line has a `name`, the class `key`, and `points` of a Unix time and a value or null. The
// axis has its `end` and `span`, the interval `every`, the times of `marks`, and `hover`, which is
// called with the time under the pointer. Returns the figure, and a function that shows the values
// at a time.
export function chart(title, lines, { format, base = 1000 }, axis) {
  const values = lines.flatMap(({ points }) => points.map(([, value]) => value));
  const highest = ceiling(Math.max(...values, 1), base);
  const x = (time) => RIGHT - ((axis.end - time) / axis.span) * (RIGHT - LEFT);
  const y = (value) => BOTTOM - (value / highest) * (BOTTOM - TOP);
  const vertical = (time) => `M${x(time)} ${TOP}V${BOTTOM}`;
  const svg = svgElement("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "img" });
  const guide = svgElement("path", { class: "guide" });
  svg.append(
    ...axes(x, y, axis, highest, format),
    svgElement("path", { class: "election", d: axis.marks.map(vertical).join("") }),
    ...lines.map(({ key, points }) =>
      svgElement("path", { class: `line ${key}`, d: path(points, axis.every, x, y) })),
    guide,
  );
  svg.addEventListener("pointermove", ({ clientX }) => {
    const box = svg.getBoundingClientRect();
    const age = (RIGHT - ((clientX - box.left) / box.width) * WIDTH) / (RIGHT - LEFT);
    axis.hover(axis.end - Math.min(Math.max(age, 0), 1) * axis.span);
  });
  svg.addEventListener("pointerleave", () => axis.hover(null));
  const caption = element("figcaption");
  const showAt = (time) => {
    guide.setAttribute("d", time ? vertical(time) : "");
    const texts = lines.map(({ name, key, points }) => {
      const value = nearest(points, time ?? axis.end, axis.every);
      const text = element("span", value === null ? "-" : format(value), key);
      return Object.assign(text, { title: name });
    });
    caption.replaceChildren(element("strong", title), ...texts);
    const words = texts.map((text) => `${text.title}: ${text.textContent}`);
    svg.setAttribute("aria-label", `${title}. ${words.join(", ")}`);
  };
  return { figure: element("figure", [caption, svg]), showAt };
}

// The nodes take their samples at different times.
function nearest(points, time, every) {
  const distance = ([at]) => Math.abs(at - time);
  const near = points.filter((point) => distance(point) <= every * 1.5);
  return near.sort((a, b) => distance(a) - distance(b))[0]?.[1] ?? null;
}

function axes(x, y, { end, span }, highest, format) {
  const values = [0, highest / 2, highest].flatMap((value) => [
    svgElement("path", { class: "rule", d: `M${LEFT} ${y(value)}H${RIGHT}` }),
    label(LEFT - 6, y(value) + 4, "end", format(value)),
  ]);
  const step = [20, 60, 120, 300].find((seconds) => seconds * 3 >= span);
  const ticks = [0, 1, 2].map((back) => end - (end % step) - back * step)
    .filter((time) => time >= end - span);
  return [...values, ...ticks.flatMap((time) => [
    svgElement("path", { class: "rule", d: `M${x(time)} ${BOTTOM}v4` }),
    label(Math.min(x(time), WIDTH - (step < 60 ? 28 : 17)), HEIGHT - 4, "middle",
      new Date(time * 1000).toTimeString().slice(0, step < 60 ? 8 : 5)),
  ])];
}

// Rounds up to an axis maximum that is a round number in its unit, which is a power of `base`.
function ceiling(value, base) {
  const unit = base ** Math.floor(Math.log2(value) / Math.log2(base));
  const steps = [1, 10, 100].flatMap((power) => [1, 2, 4, 6].map((step) => step * power));
  return (steps.find((step) => step * unit >= value) ?? base) * unit;
}

function path(points, every, x, y) {
  // An isolated point is a zero-length line, which round caps render as a dot.
  const step = ([time, value], at) => {
    if (value === null) return "";
    const point = `${x(time).toFixed(1)} ${y(value).toFixed(1)}`;
    const isJoined = at && points[at - 1][1] !== null && time - points[at - 1][0] < every * 1.5;
    return isJoined ? `L${point}` : `M${point}h0`;
  };
  return points.map(step).join("");
}

function label(x, y, anchor, text) {
  const node = svgElement("text", { x, y, "text-anchor": anchor });
  node.textContent = text;
  return node;
}
