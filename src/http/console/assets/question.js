// The question before something that cannot be taken back. Escape and "Cancel" answer no.

import { find } from "./elements.js";

// `yes` is what the button says that does it.
export function ask(title, text, yes) {
  const dialog = find("question");
  find("question-title").textContent = title;
  find("question-text").textContent = text;
  find("question-yes").textContent = yes;
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((resolve) => {
    const answer = () => resolve(dialog.returnValue === "yes");
    dialog.addEventListener("close", answer, { once: true });
  });
}
