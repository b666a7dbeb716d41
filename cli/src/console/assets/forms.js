// Tracks the changed fields of forms, and shows only the fields that have an effect.

/** @typedef {HTMLInputElement | HTMLSelectElement | HTMLTextAreaElement} Control */

/** The size above which a file cannot be a certificate or a key. */
const MAX_FILE_BYTES = 256 << 10;

/**
 * The changed fields of the page's form. They outlive their rows, which a search or another page of a list removes.
 * @type {Map<string, string>}
 */
const changed = new Map();

/**
 * @param {unknown} value
 * @returns {value is Control}
 */
export function isControl(value) {
  return [HTMLInputElement, HTMLSelectElement, HTMLTextAreaElement].some((type) => value instanceof type);
}

/** @param {Control} control */
function original(control) {
  if (!(control instanceof HTMLSelectElement)) return control.defaultValue;
  return [...control.options].find((option) => option.defaultSelected)?.value ?? "";
}

/** @param {Control} control */
export function record(control) {
  if (control.form?.hasAttribute("data-changes")) {
    if (control.value === original(control)) changed.delete(control.name);
    else changed.set(control.name, control.value);
  }
  decorate();
}

export function forget() {
  changed.clear();
}

export function hasChanges() {
  return changed.size > 0;
}

/**
 * The fields to submit.
 * @param {HTMLFormElement} form
 */
export function fieldsOf(form) {
  if (form.hasAttribute("data-changes")) return new URLSearchParams([...changed]);
  const fields = new URLSearchParams();
  for (const [name, value] of new FormData(form)) {
    if (typeof value === "string" && value !== "") fields.append(name, value);
  }
  return fields;
}

/**
 * Whether another field has one of the expected values, or has a value at all.
 * @param {HTMLFormElement} form
 * @param {[string, string[] | boolean]} condition
 */
function holds(form, [name, expected]) {
  const other = form.elements.namedItem(name);
  if (!isControl(other)) return true;
  const value = other.value || other.dataset.default || "";
  return Array.isArray(expected) ? expected.includes(value) : expected === (value !== "" && value !== "false");
}

/** Restores the state that the server's HTML does not contain. */
export function decorate() {
  for (const form of document.querySelectorAll("form[data-changes]")) {
    for (const control of [...form.querySelectorAll("[name]")].filter(isControl)) {
      const value = changed.get(control.name);
      if (value !== undefined && control.value !== value) control.value = value;
      control.classList.toggle("changed", value !== undefined);
    }
    form.classList.toggle("has-changes", hasChanges());
    const text = changed.size === 1 ? "1 changed weight" : `${changed.size} changed weights`;
    form.querySelector("[data-count]")?.replaceChildren(text);
  }
  for (const field of document.querySelectorAll("[data-only]")) {
    const control = field.querySelector("[name]");
    if (!isControl(control) || !control.form) continue;
    const { form } = control;
    /** @type {[string, string[] | boolean][]} */
    const conditions = JSON.parse(field.getAttribute("data-only") ?? "[]");
    // A field with a value stays visible, so that the user can clear it.
    field.toggleAttribute("hidden", control.value === "" && !conditions.every((condition) => holds(form, condition)));
  }
}

/**
 * Copies the chosen file into its text field.
 * @param {HTMLInputElement} chooser
 */
export async function readFile(chooser) {
  const file = chooser.files?.[0];
  const target = document.getElementById(chooser.dataset.into ?? "");
  if (!file || !isControl(target)) return;
  const fits = file.size < MAX_FILE_BYTES;
  chooser.setCustomValidity(fits ? "" : "This file is too large for a certificate or a key.");
  if (chooser.reportValidity()) target.value = await file.text();
}

/**
 * Shows an error beside its field, or else above the form's buttons.
 * @param {HTMLFormElement} form
 * @param {Element} error
 */
export function showError(form, error) {
  error.classList.add("form-error");
  const control = form.elements.namedItem(error.getAttribute("data-field") ?? "");
  if (isControl(control)) {
    control.closest("details")?.setAttribute("open", "");
    control.closest(".field")?.removeAttribute("hidden");
    control.setAttribute("aria-invalid", "true");
    control.after(error);
    control.focus();
  } else {
    form.querySelector(":scope > footer")?.prepend(error);
  }
  error.scrollIntoView({ block: "center" });
}

/** @param {HTMLFormElement} form */
export function clearErrors(form) {
  for (const error of form.querySelectorAll(".form-error")) error.remove();
  for (const control of form.querySelectorAll("[aria-invalid]")) control.removeAttribute("aria-invalid");
}
