// Loads a page and its parts, keeps them current, and handles links and forms.

import { clearCharts, drawCharts } from "./charts.js";
import { listenForKeys } from "./keys.js";
import { downloadLogs, followLogs, searchLogs } from "./logs.js";
import { explain, get, openSession, setHtml } from "./server.js";

/** The shortest time between two loads of a live part, in milliseconds. */
const REFRESH = 2000;
/** The pause in typing after which a filter applies, in milliseconds. */
const TYPING = 150;

/** Cancels the requests of the page that is shown. */
let page = new AbortController();
/** Cancels the loads of its parts, which start again when a filter changes. */
let parts = new AbortController();

/**
 * Replaces the content of an element. Keeps the keyboard focus, the scroll positions, and which
 * details are open.
 * @param {Element} element
 * @param {string} html
 */
function fill(element, html) {
  const active = element.contains(document.activeElement) ? document.activeElement : null;
  const controls = () => [...element.querySelectorAll("a, button, input, summary, [tabindex]")];
  /** @param {Element} it */
  const key = (it) => it.id || (it.matches("summary") && it.parentElement?.id) || it.className || it.textContent;
  const rank = active ? controls().filter((it) => key(it) === key(active)).indexOf(active) : -1;
  const panes = () => [...element.querySelectorAll(".scroll, .message, pre")];
  const scrolled = panes().map((it) => ({ left: it.scrollLeft, top: it.scrollTop }));
  const details = () => [...element.querySelectorAll("details")].filter((it) => it.id);
  const wasOpen = new Map(details().map((it) => [it.id, it.open]));
  setHtml(element, html);
  for (const it of details()) it.open = wasOpen.get(it.id) ?? it.open;
  panes().forEach((it, at) => it.scrollTo(scrolled[at]));
  const same = active && controls().filter((it) => key(it) === key(active))[rank];
  if (same instanceof HTMLElement) same.focus({ preventScroll: true });
}

/**
 * Replaces the content of an element with a message.
 * @param {Element} element
 * @param {unknown} error
 */
function fail(element, error) {
  const message = document.createElement("p");
  message.className = "failure";
  message.role = "alert";
  message.textContent = explain(error);
  element.replaceChildren(message);
}

/** @param {Element} element */
function isSelected(element) {
  const selection = getSelection();
  return selection !== null && !selection.isCollapsed && element.contains(selection.anchorNode);
}

/**
 * Loads a part, and goes on reloading a live one. A slow part is reloaded less often.
 * @param {HTMLElement} element
 * @param {AbortSignal} signal
 * @param {string} [shown] The HTML that it has.
 */
async function load(element, signal, shown) {
  if (signal.aborted) return;
  const began = performance.now();
  const isFirst = shown === undefined;
  const { part, reload, live } = element.dataset;
  if (isFirst || !document.hidden) {
    try {
      const url = `/data${location.pathname}?part=${isFirst ? part : (reload ?? part)}&${location.search.slice(1)}`;
      const html = await (await get(url, signal)).text();
      if (html !== shown && !(shown && isSelected(element))) {
        fill(element, html);
        shown = html;
      }
      drawCharts(element);
    } catch (error) {
      if (signal.aborted) return;
      fail(element, error);
      shown = "";
    }
  }
  element.removeAttribute("aria-busy");
  const streams = element.querySelector("[data-streams]")?.getAttribute("data-streams");
  if (typeof streams === "string") followLogs(streams, page.signal);
  if (live !== undefined) {
    const pause = isFirst && reload ? 0 : Math.max(REFRESH, 5 * (performance.now() - began));
    setTimeout(() => load(element, signal, shown), pause);
  }
}

/**
 * Starts to load some parts, in place of all that are being loaded.
 * @param {string} selector
 * @param {number} delay In milliseconds.
 */
function loadParts(selector, delay) {
  parts.abort();
  parts = new AbortController();
  const signal = AbortSignal.any([page.signal, parts.signal]);
  for (const part of document.querySelectorAll(selector)) {
    part.setAttribute("aria-busy", "true");
    if (part instanceof HTMLElement) setTimeout(() => load(part, signal), delay);
  }
}

/**
 * Applies an input without replacing the frame, in which it is being edited.
 * @param {HTMLInputElement} input
 */
function apply(input) {
  const value = input.type === "checkbox" ? (input.checked ? "true" : "") : input.value;
  /** @param {string} address */
  const changed = (address) => {
    const url = new URL(address);
    if (url.pathname !== location.pathname) return address;
    for (const name of [input.name, "page", "skip"]) url.searchParams.delete(name);
    if (value) url.searchParams.set(input.name, value);
    return url.href;
  };
  history.replaceState(null, "", changed(location.href));
  for (const it of document.querySelectorAll(".controls :is(a, form), .past a, .tools a")) {
    if (it instanceof HTMLAnchorElement) it.href = changed(it.href);
    if (it instanceof HTMLFormElement) it.action = changed(it.action);
  }
  if (input.name === "find") searchLogs();
  loadParts("main [data-part], [data-part][aria-busy]", TYPING);
}

/** Shows the page at the current URL. */
async function show() {
  page.abort();
  page = new AbortController();
  const { signal } = page;
  document.body.setAttribute("aria-busy", "true");
  try {
    const isFirst = document.querySelector("main") === null;
    fill(document.body, await (await get(`/data${location.pathname}${location.search}`, signal)).text());
    const frame = document.querySelector(".page");
    history.replaceState(null, "", frame?.getAttribute("data-url"));
    document.title = `${frame?.getAttribute("data-title")} · knarr`;
    if (!isFirst && document.activeElement === document.body) {
      document.querySelector("main")?.focus({ preventScroll: true });
    }
    // A field that has kept the focus is a new element, with its caret at the start.
    const active = document.activeElement;
    if (active instanceof HTMLInputElement && active.type === "text") active.selectionStart = active.value.length;
    clearCharts();
    loadParts("[data-part]", 0);
  } catch (error) {
    if (signal.aborted) return;
    fail(document.body, error);
  }
  document.body.removeAttribute("aria-busy");
}

/** @param {string} url */
function go(url) {
  history.pushState(null, "", url);
  scrollTo(0, 0);
  void show();
}

/** @param {Element} button */
async function copy(button) {
  const code = button.closest(".command, [data-part]")?.querySelector("code");
  try {
    await navigator.clipboard.writeText(code?.textContent ?? "");
    button.textContent = "Copied";
  } catch {
    if (code) getSelection()?.selectAllChildren(code);
    button.textContent = "Press Ctrl-C";
  }
  setTimeout(() => (button.textContent = "Copy"), REFRESH);
}

addEventListener("click", (event) => {
  const target = event.target instanceof Element ? event.target.closest("a, .copy, .menu, .download") : null;
  if (!target || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  event.preventDefault();
  if (target.matches(".skip")) document.querySelector("main")?.focus();
  else if (target instanceof HTMLAnchorElement) go(target.href);
  else if (target.matches(".menu")) target.ariaExpanded = String(target.ariaExpanded !== "true");
  else if (target.matches(".download")) void downloadLogs(page.signal);
  else void copy(target);
});

addEventListener("submit", (event) => {
  if (!(event.target instanceof HTMLFormElement)) return;
  event.preventDefault();
  const url = new URL(event.target.action);
  for (const [name, value] of new FormData(event.target)) {
    if (typeof value === "string") url.searchParams.set(name, value);
  }
  go(url.href);
});

addEventListener("input", (event) => {
  if (!(event.target instanceof HTMLInputElement)) return;
  if (event.target.hasAttribute("data-instant")) apply(event.target);
  // Choosing a suggested namespace is not typing, so it applies at once.
  const isTyped = event instanceof InputEvent && event.inputType !== "insertReplacementText";
  if (event.target.list && !isTyped) event.target.form?.requestSubmit();
});

async function start() {
  await openSession();
  await show();
}

listenForKeys(go);
addEventListener("popstate", start);
await start();
