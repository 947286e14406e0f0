// The dashboard's script: holds the session, loads the parts of a page, and follows logs.
// All HTML comes from the server, which escapes every value.

/** The shortest time between two loads of a live part, in milliseconds. */
const REFRESH = 2000;
/** How much of a log is kept, in characters. */
const MAX_LOG = 1_000_000;
const STOPPED = "No answer from the dashboard. Check that “knarr dashboard” is still running.";

/** @typedef {{ createHTML(html: string): string }} Policy */
/** @type {{ createPolicy(name: string, rules: Policy): Policy } | undefined} */
const trustedTypes = Reflect.get(window, "trustedTypes");
const policy = trustedTypes?.createPolicy("dashboard", { createHTML: (html) => html });

/** Cancels the requests of the page that is shown. */
let page = new AbortController();

/**
 * Replaces the content of an element. Keeps the keyboard focus and the scroll positions.
 * @param {Element} element
 * @param {string} html
 */
function fill(element, html) {
  const active = element.contains(document.activeElement) ? document.activeElement : null;
  const controls = () => [...element.querySelectorAll("a, button, input, [tabindex]")];
  /** @param {Element} it */
  const key = (it) => it.id || it.className || it.textContent;
  const rank = active ? controls().filter((it) => key(it) === key(active)).indexOf(active) : -1;
  const panes = () => [...element.querySelectorAll(".scroll, .message, pre")];
  const scrolled = panes().map((it) => ({ left: it.scrollLeft, top: it.scrollTop }));
  element.innerHTML = policy ? policy.createHTML(html) : html;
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
  // fetch fails with a TypeError if there is no response.
  message.textContent = error instanceof Error && !(error instanceof TypeError) ? error.message : STOPPED;
  element.replaceChildren(message);
}

/**
 * @param {string} url
 * @param {AbortSignal} signal
 * @returns {Promise<Response>}
 */
async function get(url, signal) {
  const headers = { authorization: `Bearer ${localStorage.getItem("session")}` };
  const response = await fetch(url, { headers, signal });
  if (response.status === 401) {
    throw new Error("Open the link that “knarr dashboard” printed. It works once: restart the command for a new one.");
  }
  if (!response.ok) throw new Error(await response.text());
  return response;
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
  if (shown === undefined || !document.hidden) {
    try {
      const url = `/data${location.pathname}?part=${element.dataset.part}&${location.search.slice(1)}`;
      const html = await (await get(url, signal)).text();
      if (html !== shown && !(shown && isSelected(element))) {
        fill(element, html);
        shown = html;
      }
    } catch (error) {
      if (signal.aborted) return;
      fail(element, error);
      shown = "";
    }
  }
  element.removeAttribute("aria-busy");
  const log = element.querySelector("pre[data-log]");
  if (log) void follow(log, signal);
  if (element.hasAttribute("data-live")) {
    setTimeout(() => load(element, signal, shown), Math.max(REFRESH, 5 * (performance.now() - began)));
  }
}

/**
 * Appends a log to an element as text.
 * @param {Element} log
 * @param {AbortSignal} signal
 */
async function follow(log, signal) {
  const state = document.querySelector("[data-log-state]") ?? document.createElement("span");
  try {
    const response = await get(`/log${log.getAttribute("data-log")}`, signal);
    const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
    state.textContent = "Following";
    let size = 0;
    for (let chunk = await reader?.read(); chunk && !chunk.done; chunk = await reader?.read()) {
      const isAtEnd = log.scrollTop + log.clientHeight >= log.scrollHeight - 8;
      log.append(chunk.value);
      size += chunk.value.length;
      while (size > MAX_LOG && log.firstChild) {
        size -= log.firstChild.textContent?.length ?? 0;
        log.firstChild.remove();
      }
      if (isAtEnd) log.scrollTop = log.scrollHeight;
    }
    state.textContent = size > 0 ? "The stream has ended" : "The log is empty";
  } catch (error) {
    state.textContent = "Not following";
    if (!log.hasChildNodes()) fail(log, error);
  }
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
    for (const part of document.querySelectorAll("[data-part]")) {
      if (part instanceof HTMLElement) void load(part, signal);
    }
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
  const target = event.target instanceof Element ? event.target.closest("a, .copy") : null;
  if (!target || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  event.preventDefault();
  if (target.matches(".skip")) document.querySelector("main")?.focus();
  else if (target instanceof HTMLAnchorElement) go(target.href);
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

// Choosing a suggested namespace is not typing, so it applies at once.
addEventListener("input", (event) => {
  const isTyped = event instanceof InputEvent && event.inputType !== "insertReplacementText";
  if (event.target instanceof HTMLInputElement && event.target.list && !isTyped) {
    event.target.form?.requestSubmit();
  }
});

/** Exchanges the secret in the URL for a session, and shows the page. */
async function start() {
  const secret = new URLSearchParams(location.hash.slice(1)).get("secret");
  if (secret) {
    history.replaceState(null, "", location.pathname + location.search);
    const headers = { authorization: `Bearer ${secret}` };
    // With the page's policy of no referrer, the Origin of a POST would be "null".
    const request = fetch("/session", { method: "POST", headers, referrerPolicy: "same-origin" });
    const response = await request.catch(() => undefined);
    if (response?.ok) localStorage.setItem("session", await response.text());
  }
  await show();
}

addEventListener("popstate", start);
await start();
