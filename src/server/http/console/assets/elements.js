// DOM builders. Content is always set as text, never as HTML, because database values are
// untrusted.

// Characters that are invisible, or that reorder the text around them.
const CONTROL = /[\p{Cc}\p{Bidi_Control}\u2028\u2029]/gu;
const ESCAPES = { "\n": "\\n", "\r": "\\r", "\t": "\\t" };

export const find = (id) => document.getElementById(id);

export function element(name, content, classes) {
  const created = document.createElement(name);
  if (classes) created.className = classes;
  for (const part of [content].flat()) {
    if (part !== undefined && part !== null) created.append(part);
  }
  return created;
}

export function svgElement(name, attributes) {
  const node = document.createElementNS(find("logo").namespaceURI, name);
  for (const [key, value] of Object.entries(attributes)) node.setAttribute(key, value);
  return node;
}

export function fill(parent, ...children) {
  parent.replaceChildren(...children);
}

// Like `fill`, but keeps unchanged nodes, which preserves the focus and the text selection.
export function update(parent, ...children) {
  const old = [...parent.childNodes];
  if (old.length !== children.length) {
    fill(parent, ...children);
    return;
  }
  old.forEach((node, at) => {
    const child = children[at];
    if (node.isEqualNode(child)) return;
    const isFrameEqual = node.cloneNode(false).isEqualNode(child.cloneNode(false));
    if (node.firstElementChild && isFrameEqual) update(node, ...child.childNodes);
    else node.replaceWith(child);
  });
}

// An entry of a definition list.
export function definition(name, value, more) {
  const shown = element("dd", [value, more ? element("small", more) : null]);
  return element("div", [element("dt", name), shown]);
}

export function link(text, href) {
  return Object.assign(element("a", text), { href });
}

export function failure(error) {
  return element("p", error.message || String(error), "error");
}

export function button(text, act) {
  const created = element("button", text);
  created.addEventListener("click", act);
  return created;
}

// Shows `pending` in `target` while `act` runs, and then the message or error from `act`.
export async function report(target, pending, act) {
  const show = (text, classes) => Object.assign(target, { textContent: text, className: classes });
  show(pending, "soft");
  try {
    show(await act(), "good");
  } catch (error) {
    show(error.message, "error");
  }
}

// A button for event delegation: a listener on an ancestor reads its name and value.
export function action(name, text, label, value) {
  const created = element("button", text);
  created.setAttribute("aria-label", label);
  return Object.assign(created, { name, value });
}

// A scrollable table. Each header is a string or a list of elements.
export function table(headers, rows) {
  const head = element("thead", element("tr", headers.map((part) => element("th", part))));
  return element("div", element("table", [head, element("tbody", rows)]), "scroll");
}

// A table row. Each cell carries its header, which narrow screens show as a label.
export function row(headers, cells) {
  return element("tr", cells.map((content, at) => {
    const cell = element("td", content);
    cell.dataset.head = headers[at];
    return cell;
  }));
}

// Writes control characters as escapes.
export function visible(text) {
  return text.replace(CONTROL, (it) => ESCAPES[it] ?? `\\u{${it.codePointAt(0).toString(16)}}`);
}
