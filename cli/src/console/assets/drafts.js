// Keeps a form's input in the tab's storage, so that it is not lost when the login expires or the page reloads. Keys
// and passphrases are never stored.

/**
 * The changed fields of the page's form, each with its new and its original value. An entry stays even if searching or
 * paging removes the field's row from the page.
 * @type {Map<string, {value: string, was: string}>}
 */
export const changed = new Map();

/** The draft's storage key. It omits a list's query string, which only selects the visible rows. */
const name = () => `draft ${location.pathname}${document.getElementById("editor") ? location.search : ""}`;

export function save() {
  if (changed.size > 0) sessionStorage.setItem(name(), JSON.stringify([...changed]));
  else sessionStorage.removeItem(name());
}

/** Switches to the draft of the page that is shown. */
export function load() {
  changed.clear();
  for (const [field, change] of JSON.parse(sessionStorage.getItem(name()) ?? "[]")) changed.set(field, change);
}

export function discard() {
  changed.clear();
  save();
}

/**
 * Rebases a changed field onto the value that another user has saved. A list gets both users' additions and removals.
 * @param {string} field
 * @param {string} current
 * @param {boolean} isList
 */
export function rebase(field, current, isList) {
  const change = changed.get(field);
  if (!change) return;
  const lines = (/** @type {string} */ text) => new Set(text.split("\n").map((line) => line.trim()).filter(Boolean));
  const [was, own, theirs] = [lines(change.was), lines(change.value), lines(current)];
  const merged = [...new Set([...theirs, ...own])].filter((line) => !was.has(line) || (own.has(line) && theirs.has(line)));
  changed.set(field, { value: isList ? merged.join("\n") : change.value, was: current });
  save();
}
