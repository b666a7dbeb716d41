// Fetches the pages that the server renders, keeps them up to date, and submits their forms.

import * as drafts from "./drafts.js";
import * as forms from "./forms.js";
import { merge } from "./merge.js";

/** The pause between two refreshes. The server also holds each refresh request until new data is available. */
const REFRESH_MS = 150;
const RETRY_MS = 1000;
/**
 * Each refresh of a page also updates the status. If no refresh arrives for this long, the status is fetched
 * separately.
 */
const LIVE_PAGE_MS = 800;
const SEARCH_DELAY_MS = 150;
const TOAST_MS = 8000;

/** The time limits for a page and for a change. They exceed the server's own limits. */
const GET_TIMEOUT_MS = 35_000;
const POST_TIMEOUT_MS = 100_000;
/** The time without a response after which the page counts as out of date. */
const SILENCE_MS = 5000;

/** The path prefix under which the console is served. */
const BASE = new URL("..", import.meta.url).pathname.slice(0, -1);
const KEY = `key${BASE}`;

/** @param {string} id */
function byId(id) {
  const element = document.getElementById(id);
  if (!element) throw new Error(`the document has no element ${id}`);
  return element;
}

const dialog = /** @type {HTMLDialogElement} */ (byId("dialog"));

/** Increases with each navigation, so that a late response for an earlier address is discarded. */
let generation = 0;
/** The number of the user's requests that are in progress. */
let pending = 0;
let isPosting = false;
let shownAt = 0;
let responses = 0;
let searchTimer = 0;

const address = () => location.pathname + location.search;

/**
 * Sends a request with the login's key. Returns null if the console cannot be reached.
 * @param {string} url
 * @param {URLSearchParams} [body]
 * @param {Record<string, string>} [otherHeaders]
 */
async function request(url, body, otherHeaders) {
  const headers = { "x-console-key": localStorage.getItem(KEY) ?? "", ...otherHeaders };
  const signal = AbortSignal.timeout(body ? POST_TIMEOUT_MS : GET_TIMEOUT_MS);
  const before = responses;
  // Show the offline notice after `SILENCE_MS` without any response. If the console hangs behind a proxy, the request
  // itself may take a long time to fail.
  const silence = setTimeout(() => (byId("offline").hidden &&= responses !== before), SILENCE_MS);
  try {
    const response = await fetch(url, { method: body ? "POST" : "GET", headers, body, signal });
    const text = await response.text();
    if (!response.headers.has("x-console")) throw new Error("a proxy has responded instead of the console");
    responses += 1;
    byId("offline").hidden = true;
    return { status: response.status, text };
  } catch {
    byId("offline").hidden = false;
    return null;
  } finally {
    clearTimeout(silence);
  }
}

/**
 * Like `request`, but shows that the user has to wait.
 * @param {string} url
 * @param {URLSearchParams} [body]
 */
async function visibleRequest(url, body) {
  pending += 1;
  document.body.setAttribute("aria-busy", "true");
  const response = await request(url, body);
  pending -= 1;
  document.body.setAttribute("aria-busy", String(pending > 0));
  return response;
}

/**
 * Parses HTML from the server. A response without an element becomes a notice.
 * @param {string} text
 */
function parse(text) {
  const template = document.createElement("template");
  template.innerHTML = text;
  const notice = Object.assign(document.createElement("div"), { className: "notice bad", textContent: text });
  return template.content.firstElementChild ?? notice;
}

/**
 * Shows a page, or only its status.
 * @param {Element} fresh
 * @param {boolean} inPlace whether to keep the state of the current page
 */
function show(fresh, inPlace) {
  const old = document.getElementById(fresh.id);
  if (!old) return;
  if (fresh.id === "app") document.title = `${fresh.getAttribute("data-title")} · Holdfast`;
  if (inPlace && !fresh.querySelector("#login")) {
    merge(old, fresh);
  } else {
    dialog.close();
    byId("toasts").replaceChildren();
    old.replaceWith(fresh);
    drafts.load();
    scrollTo(0, 0);
    fresh.querySelector("nav [aria-current]")?.scrollIntoView({ block: "nearest", inline: "center" });
    const first = fresh.querySelector("[autofocus]") ?? fresh.querySelector("h1");
    if (first instanceof HTMLElement) first.focus({ preventScroll: true });
    if (location.hash === "#problems") document.getElementById("problems")?.scrollIntoView();
  }
  forms.decorate();
  shownAt = performance.now();
}

/** Loads the page of the current address. */
async function load(inPlace = false) {
  const started = ++generation;
  const response = await visibleRequest(address());
  if (response && started === generation) show(parse(response.text), inPlace);
}

/** @param {string} url */
function go(url, inPlace = false) {
  if (url !== address() + location.hash) history.pushState(null, "", url);
  return load(inPlace);
}

/**
 * Repeatedly fetches the address that `choose` returns. Requests never overlap, and a hidden tab sends none.
 * @param {() => string | null} choose
 */
async function poll(choose) {
  for (;;) {
    await new Promise((resume) => setTimeout(resume, byId("offline").hidden ? REFRESH_MS : RETRY_MS));
    const url = document.hidden || document.getElementById("login") ? null : choose();
    const started = generation;
    const response = url && (await request(url, undefined, { "x-console-refresh": "1" }));
    if (response && started === generation) show(parse(response.text), true);
  }
}

let refreshedAt = 0;

function duePage() {
  const app = byId("app");
  // A missing title means that no page has been loaded yet. In that case, retry without delay.
  const interval = app.dataset.title ? app.dataset.refresh : "0";
  if (pending > 0 || interval === undefined || performance.now() - refreshedAt < Number(interval)) return null;
  refreshedAt = performance.now();
  return address();
}

/**
 * Returns the status URL if page refreshes are not keeping the status up to date. This happens if the page does not
 * refresh continuously, or if its refresh is waiting for a director.
 */
function dueStatus() {
  const patience = byId("app").dataset.refresh === "0" ? LIVE_PAGE_MS : 0;
  return performance.now() - shownAt >= patience ? `${BASE}/status` : null;
}

/** @param {URLSearchParams} fields */
async function logIn(fields) {
  const response = await visibleRequest(`${BASE}/login`, fields);
  if (response?.status === 200) localStorage.setItem(KEY, response.text);
  // If the login fails, check whether this browser is already logged in. The user may have opened a one-time link for
  // the second time.
  const isLoggedIn = response?.status === 200 || (await request(`${BASE}/status`))?.status === 200;
  if (isLoggedIn) await load();
  else if (response) show(parse(response.text), false);
}

/** @param {Element} content */
function openDialog(content) {
  dialog.replaceChildren(content);
  if (!dialog.open) dialog.showModal();
  const first = dialog.querySelector("[required]") ?? dialog.querySelector("[autofocus]");
  if (first instanceof HTMLElement) first.focus({ preventScroll: true });
  // `showModal` scrolls to the field with `autofocus`, which follows the warnings.
  dialog.querySelector(".body")?.scrollTo(0, 0);
}

/** @param {Element} error */
function errorDialog(error) {
  const content = parse(
    '<div><h2 id="dialog-title">Nothing was changed</h2><div class="body"></div>' +
      '<footer><button type="button" data-close autofocus>Close</button></footer></div>',
  );
  content.querySelector(".body")?.append(error);
  openDialog(content);
}

/** @param {Element} toast */
async function finish(toast) {
  dialog.close();
  const next = toast.getAttribute("data-next");
  if (dialog.dataset.form === "weights") document.forms.namedItem("weights")?.reset();
  if (dialog.dataset.form === "editor") drafts.discard();
  await (next ? go(next) : load(true));
  byId("toasts").replaceChildren(toast);
  setTimeout(() => toast.remove(), TOAST_MS);
}

/**
 * Requests a review or applies it, and shows the result.
 * @param {string} url
 * @param {HTMLFormElement} [form]
 */
async function post(url, form) {
  if (isPosting) return;
  isPosting = true;
  if (form) forms.clearErrors(form);
  const response = await (form ? forms.withFiles(form) : Promise.resolve(new URLSearchParams())).then(
    (fields) => visibleRequest(url, fields),
    (/** @type {Error} */ error) => ({ status: 0, text: error.message.replaceAll("<", " ") }),
  );
  isPosting = false;
  const result = parse(response?.text ?? "The console does not respond. Check the result before you try again.");
  if (url !== `${BASE}/apply`) dialog.dataset.form = form?.id ?? "";
  const [field, current] = [result.getAttribute("data-field") ?? "", result.getAttribute("data-current")];
  if (current !== null) drafts.rebase(field, current, form?.elements.namedItem(field) instanceof HTMLTextAreaElement);
  forms.decorate();
  if (response?.status === 401) show(result, false);
  else if (result.matches(".toast")) await finish(result);
  else if (response?.status === 200) openDialog(result);
  else if (form?.id === "editor" || form?.id === "review") forms.showError(form, result);
  else errorDialog(result);
}

/** @param {HTMLFormElement} form */
function queryUrl(form) {
  const query = forms.fieldsOf(form).toString();
  return form.getAttribute("action") + (query && `?${query}`);
}

/** @param {Element} button */
async function copy(button) {
  const source = byId(button.getAttribute("data-copy") ?? "");
  getSelection()?.selectAllChildren(source);
  await navigator.clipboard.writeText(source.textContent ?? "");
  button.textContent = "Copied";
}

async function download() {
  const response = await visibleRequest(`${BASE}/cluster.toml`);
  if (response?.status === 200) {
    const href = URL.createObjectURL(new Blob([response.text], { type: "application/toml" }));
    Object.assign(document.createElement("a"), { href, download: "cluster.toml" }).click();
    URL.revokeObjectURL(href);
  } else if (response && response.status !== 401) errorDialog(parse(response.text));
}

async function logOut() {
  if (forms.hasChanges() && !confirm("Discard your changes?")) return;
  sessionStorage.clear();
  const response = await visibleRequest(`${BASE}/logout`, new URLSearchParams());
  localStorage.removeItem(KEY);
  if (response) show(parse(response.text), false);
}

document.addEventListener("click", (event) => {
  const target = event.target instanceof Element ? event.target.closest("a[href^='/'], button") : null;
  if (!target) return;
  const [link, review] = [target.getAttribute("href"), target.getAttribute("data-review")];
  if (link && !(event.ctrlKey || event.metaKey || event.shiftKey)) {
    event.preventDefault();
    const inPlace = target.hasAttribute("data-in-place");
    const isCancel = target.closest("#editor > footer");
    if (!inPlace && !isCancel && forms.hasChanges() && !confirm("Discard your changes?")) return;
    if (!inPlace) drafts.discard();
    void go(link, inPlace);
  } else if (review) void post(review);
  else if (target.hasAttribute("data-close")) dialog.close();
  else if (target.hasAttribute("data-copy")) void copy(target);
  else if (target.id === "logout") void logOut();
  else if (target.id === "download") void download();
});

document.addEventListener("submit", (event) => {
  const form = event.target;
  if (!(form instanceof HTMLFormElement)) return;
  event.preventDefault();
  const action = form.getAttribute("action") ?? "";
  if (action === `${BASE}/login`) void logIn(forms.fieldsOf(form));
  else if (form.getAttribute("method") === "post") void post(action, form);
  else void go(queryUrl(form), true);
});

document.addEventListener("input", ({ target }) => {
  if (!forms.isControl(target)) return;
  const { form } = target;
  if (form?.hasAttribute("data-instant")) {
    clearTimeout(searchTimer);
    searchTimer = setTimeout(() => {
      if (!form.isConnected) return;
      history.replaceState(null, "", queryUrl(form));
      void load(true);
    }, SEARCH_DELAY_MS);
  } else if (target.name) {
    forms.record(target);
  }
});

document.addEventListener("reset", () => {
  drafts.discard();
  forms.decorate();
});

document.addEventListener("keydown", (event) => {
  // Ignore auto-repeat, so that holding Enter does not apply a change as soon as its review dialog opens.
  if (event.key === "Enter" && event.repeat && dialog.open) event.preventDefault();
  const search = document.querySelector("input[type=search]");
  if (event.key === "/" && !forms.isControl(event.target) && search instanceof HTMLElement) {
    event.preventDefault();
    search.focus();
  }
});

/** Logs in if the address contains a one-time code, and loads the page. */
function start() {
  const fragment = new URLSearchParams(location.hash.slice(1));
  if (!fragment.has("code")) return load();
  history.replaceState(null, "", address());
  return logIn(fragment);
}

addEventListener("popstate", () => {
  if (location.hash !== "#content") void start();
});

await start();
void poll(duePage);
void poll(dueStatus);
