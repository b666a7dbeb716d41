// Tracks the changed fields of forms, and shows only the fields that have an effect.

import { changed, save } from "./drafts.js";

/** @typedef {HTMLInputElement | HTMLSelectElement | HTMLTextAreaElement} Control */

/** The size above which a file cannot be a certificate or a key. */
const MAX_FILE_BYTES = 256 << 10;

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
  if (control.form?.matches("#editor, #weights") && !control.hasAttribute("data-secret")) {
    const { name, value } = control;
    const was = changed.get(name)?.was ?? original(control);
    if (value === was) changed.delete(name);
    else changed.set(name, { value, was });
    save();
  }
  decorate();
}

export function hasChanges() {
  return changed.size > 0;
}

/**
 * The fields to submit.
 * @param {HTMLFormElement} form
 */
export function fieldsOf(form) {
  const fields = new URLSearchParams();
  if (form.hasAttribute("data-changes")) {
    for (const [name, { value, was }] of changed) {
      fields.append(name, value);
      fields.append(`was.${name}`, was);
    }
    return fields;
  }
  for (const [name, value] of new FormData(form)) {
    const isHidden = form.querySelector(`[hidden] [name="${CSS.escape(name)}"]`);
    if (typeof value === "string" && value !== "" && !isHidden) fields.append(name, value);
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
  for (const form of document.querySelectorAll("#editor, #weights")) {
    for (const control of [...form.querySelectorAll("[name]")].filter(isControl)) {
      const value = changed.get(control.name)?.value;
      if (value !== undefined && control.value !== value) {
        control.value = value;
        control.closest("details")?.setAttribute("open", "");
      }
      control.classList.toggle("changed", value !== undefined && form.hasAttribute("data-changes"));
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
    const mayHide = control.value === "" || field.hasAttribute("data-ignored-if-hidden");
    field.toggleAttribute("hidden", mayHide && !conditions.every((condition) => holds(form, condition)));
  }
}

/**
 * The fields to submit, with the chosen files in base64.
 * @param {HTMLFormElement} form
 */
export async function withFiles(form) {
  const fields = fieldsOf(form);
  for (const chooser of form.querySelectorAll("input")) {
    const files = [...(chooser.files ?? [])].map(async (file) => {
      if (file.size > MAX_FILE_BYTES) throw new Error(`${file.name} is too large for a certificate or a key.`);
      return btoa(Array.from(new Uint8Array(await file.arrayBuffer()), (byte) => String.fromCharCode(byte)).join(""));
    });
    if (files.length > 0) fields.append(`${chooser.dataset.into}.files`, (await Promise.all(files)).join(" "));
  }
  return fields;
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
