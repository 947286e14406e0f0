// The log pane: merges the lines of several containers by time, searches and downloads them.

import { explain, get, setHtml } from "./server.js";

/** The limits on what the pane keeps. */
const MAX_LINES = 5000;
const MAX_CHARACTERS = 2_000_000;
const MAX_HIGHLIGHTS = 1000;

/** @typedef {{ element: HTMLElement, time: string, text: string }} Line */
/**
 * @typedef {object} Log
 * @property {Element} pane
 * @property {Line[]} lines In the order of their times.
 * @property {number} size The characters of all lines.
 * @property {Map<string, string>} newest The time of each container's last line.
 * @property {string} state
 * @property {string} [streams] Identifies the runs of the containers that are read.
 * @property {AbortController} [reader]
 */
/** @type {Log | undefined} */
let current;

function wanted() {
  return new URLSearchParams(location.search).get("find")?.toLowerCase() ?? "";
}

/**
 * Reads the page's logs, unless those streams are being read. Lines of earlier streams stay.
 * @param {string} streams
 * @param {AbortSignal} signal
 */
export function followLogs(streams, signal) {
  const pane = document.querySelector(".log");
  if (!pane) return;
  if (current?.pane !== pane) current = { pane, lines: [], size: 0, newest: new Map(), state: "" };
  if (current.streams === streams) return;
  current.streams = streams;
  current.reader?.abort();
  current.reader = new AbortController();
  void read(current, AbortSignal.any([signal, current.reader.signal]));
}

/**
 * @param {Log} log
 * @param {AbortSignal} signal
 */
async function read(log, signal) {
  const seen = new Map(log.newest);
  log.pane.querySelectorAll(".note").forEach((it) => it.remove());
  try {
    const response = await get(`/log${location.pathname}${location.search}`, signal);
    const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
    log.state = "Following";
    report(log);
    let rest = "";
    for (let chunk = await reader?.read(); chunk && !chunk.done; chunk = await reader?.read()) {
      const html = (rest + chunk.value).split("\n");
      rest = html.pop() ?? "";
      add(log, html.slice(-MAX_LINES).join(""), seen);
    }
    log.state = log.lines.length > 0 ? "The log has ended" : "The log is empty";
  } catch (error) {
    if (signal.aborted) return;
    log.state = explain(error);
    log.streams = undefined;
  }
  report(log);
}

/**
 * @param {Log} log
 * @param {string} html
 * @param {Map<string, string>} seen The time up to which each container's lines are in the pane.
 */
function add(log, html, seen) {
  const { pane, lines } = log;
  const isAtEnd = pane.scrollTop + pane.clientHeight >= pane.scrollHeight - 8;
  const received = document.createElement("div");
  setHtml(received, html);
  const word = wanted();
  for (const element of received.querySelectorAll("div")) {
    const { time, source = "" } = element.dataset;
    if (time === undefined) pane.prepend(element);
    if (time === undefined || time <= (seen.get(source) ?? "")) continue;
    const text = `${source} ${element.querySelector(".text")?.textContent}`.toLowerCase();
    const at = lines.findLastIndex((it) => it.time <= time) + 1;
    element.hidden = !text.includes(word);
    pane.insertBefore(element, lines[at]?.element ?? null);
    lines.splice(at, 0, { element, time, text });
    log.newest.set(source, time);
    log.size += text.length;
  }
  while (lines.length > MAX_LINES || log.size > MAX_CHARACTERS) {
    const oldest = lines.shift();
    oldest?.element.remove();
    log.size -= oldest?.text.length ?? 0;
  }
  if (isAtEnd) pane.scrollTop = pane.scrollHeight;
  report(log);
}

/**
 * Shows the state and the number of matching lines, and highlights the newest matches.
 * @param {Log} log
 */
function report({ lines, state }) {
  const word = wanted();
  const found = word ? lines.filter((it) => !it.element.hidden) : [];
  const count = word ? `${found.length} of ${lines.length} lines · ` : "";
  document.getElementById("log-state")?.replaceChildren(count + state);
  const ranges = found.slice(-MAX_HIGHLIGHTS).flatMap((it) => matches(it.element, word));
  CSS.highlights?.set("find", new Highlight(...ranges));
}

/**
 * The first occurrence of a lowercase word in each text node of an element.
 * @param {Element} element
 * @param {string} word
 */
function matches(element, word) {
  const ranges = [];
  const nodes = document.createTreeWalker(element, NodeFilter.SHOW_TEXT);
  for (let node = nodes.nextNode(); node; node = nodes.nextNode()) {
    const startOffset = node.textContent?.toLowerCase().indexOf(word) ?? -1;
    const range = { startContainer: node, startOffset, endContainer: node, endOffset: startOffset + word.length };
    if (startOffset >= 0) ranges.push(new StaticRange(range));
  }
  return ranges;
}

/** Hides the lines that lack the text in the URL. */
export function searchLogs() {
  if (!current?.pane.isConnected) return;
  const word = wanted();
  for (const line of current.lines) line.element.hidden = !line.text.includes(word);
  current.pane.scrollTop = current.pane.scrollHeight;
  report(current);
}

/**
 * Saves the whole logs of the page's containers as one file.
 * @param {AbortSignal} signal
 */
export async function downloadLogs(signal) {
  try {
    const response = await get(`/log${location.pathname}${location.search}&download=true`, signal);
    const link = document.createElement("a");
    link.href = URL.createObjectURL(await response.blob());
    link.download = `${document.querySelector("h1")?.textContent}.log`;
    link.click();
    signal.addEventListener("abort", () => URL.revokeObjectURL(link.href));
  } catch (error) {
    if (!signal.aborted) document.getElementById("log-state")?.replaceChildren(explain(error));
  }
}
