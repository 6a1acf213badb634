// A chart of lines over the last quarter of an hour, with the values under the pointer as text.

import { element, find } from "./elements.js";

const SPAN_S = 15 * 60;
const [WIDTH, HEIGHT] = [360, 130];
const [LEFT, RIGHT, TOP, BOTTOM] = [54, 354, 8, 110];

// The times are in seconds. Each line has a name and values, of which null is a gap; `write` makes
// a text of a value.
export function chart(title, times, lines, write) {
  const highest = ceiling(Math.max(...lines.flatMap((line) => line.values)));
  const x = (time) => RIGHT - ((times.at(-1) - time) / SPAN_S) * (RIGHT - LEFT);
  const y = (value) => BOTTOM - (value / highest) * (BOTTOM - TOP);
  const image = drawn("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "img" });
  image.append(...axes(x, y, times.at(-1), highest, write));
  lines.forEach(({ values }, at) => {
    image.append(drawn("path", { class: `line key-${at}`, d: path(values, times, x, y) }));
  });
  const caption = element("figcaption");
  follow(image, times.map(x), (at) => {
    const time = at === times.length - 1 ? "now" : clock(times[at]);
    const texts = lines.map(({ name, values }, number) => element("span", [
      name ? `${name} ` : "", values[at] === null ? "none" : write(values[at]),
    ], `key-${number}`));
    caption.replaceChildren(element("strong", title), ...texts, element("small", time));
    const words = [...caption.children].map((part) => part.textContent);
    image.setAttribute("aria-label", words.join(" "));
  });
  return element("figure", [caption, image]);
}

function axes(x, y, latest, highest, write) {
  const values = [0, highest / 2, highest].flatMap((value) => [
    drawn("path", { class: "grid", d: `M${LEFT} ${y(value)}H${RIGHT}` }),
    label(LEFT - 6, y(value) + 4, "end", write(value)),
  ]);
  const ages = [[15, "start"], [10, "middle"], [5, "middle"], [0, "end"]];
  return [...values, ...ages.map(([minutes, anchor]) => {
    const text = minutes ? `-${minutes} min` : "now";
    return label(x(latest - minutes * 60), HEIGHT - 5, anchor, text);
  })];
}

// Calls `show` with the number of the point under the pointer, or else of the last one.
function follow(image, places, show) {
  const guide = drawn("path", { class: "grid" });
  image.append(guide);
  image.addEventListener("pointermove", (event) => {
    const box = image.getBoundingClientRect();
    const pointed = ((event.clientX - box.left) / box.width) * WIDTH;
    const distances = places.map((place) => Math.abs(place - pointed));
    const nearest = distances.indexOf(Math.min(...distances));
    guide.setAttribute("d", `M${places[nearest]} ${TOP}V${BOTTOM}`);
    show(nearest);
  });
  const rest = () => {
    guide.setAttribute("d", "");
    show(places.length - 1);
  };
  image.addEventListener("pointerleave", rest);
  rest();
}

// The next number above whose half is a whole one too.
function ceiling(value) {
  const power = 10 ** Math.floor(Math.log10(Math.max(value, 2)));
  return [1, 2, 4, 10].map((step) => step * power).find((step) => step >= Math.max(value, 2));
}

function path(values, times, x, y) {
  // A point alone is a line without length, which has round ends.
  const step = (value, at) => {
    if (value === null) return "";
    const place = `${x(times[at]).toFixed(1)} ${y(value).toFixed(1)}`;
    return at && values[at - 1] !== null ? `L${place}` : `M${place}h0`;
  };
  return values.map(step).join("");
}

function clock(seconds) {
  return new Date(seconds * 1000).toLocaleTimeString("en-GB");
}

function label(x, y, anchor, text) {
  const made = drawn("text", { x, y, "text-anchor": anchor });
  made.textContent = text;
  return made;
}

function drawn(name, attributes) {
  const made = document.createElementNS(find("drawing").namespaceURI, name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  return made;
}
