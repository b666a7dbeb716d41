// Keeps a form's input in the tab's storage, so that it survives the end of a login and a reload. Keys and passphrases
// are never stored.

/**
 * The changed fields of the page's form: the value of each, and the value that the form had. They outlive their rows,
 * which a search or another page of a list removes.
 * @type {Map<string, {value: string, was: string}>}
 */
export const changed = new Map();

/** The query of a list only selects its rows. */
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
 * Bases a changed field on another user's value. A list gets the lines that both have added and removed.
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
