// The confirmation dialog for irreversible actions.

import { find } from "./elements.js";

// Resolves to true if the user confirms, and to false on Cancel or Escape. `yes` labels the button.
export function confirmAction(title, text, yes) {
  const dialog = find("confirm");
  find("confirm-title").textContent = title;
  find("confirm-text").replaceChildren(text);
  find("confirm-yes").textContent = yes;
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((resolve) => {
    // The event comes late, possibly after the dialog has been opened for another question.
    dialog.onclose = () => dialog.open || resolve(dialog.returnValue === "yes");
  });
}
