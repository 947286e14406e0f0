// Keyboard shortcuts. An element's data-key is the key, or the two keys, that activate it.

/** The tab of the selected row's object that each key opens. */
const TABS = new Map([["d", ""], ["y", "yaml"], ["r", "revisions"], ["l", "logs"]]);
const ROWS = ".list tbody th a, .cause summary";

/** "g " after that key, else empty. */
let prefix = "";

/** @param {number} step */
function selectRow(step) {
  const rows = [...document.querySelectorAll(ROWS)];
  const row = rows[Math.max(0, rows.findIndex((it) => it === document.activeElement) + step)];
  if (row instanceof HTMLElement) row.focus();
  return row !== undefined;
}

/** @param {string} keys */
function activate(keys) {
  /** @param {string} key */
  const find = (key) => document.querySelector(`[data-key="${CSS.escape(key)}"]`);
  const element = find(keys) ?? (keys === "/" ? find(":") : null);
  if (element instanceof HTMLInputElement) {
    element.focus();
    element.select();
  } else if (element instanceof HTMLElement) {
    element.click();
  }
  return element !== null;
}

/**
 * Returns whether the key was a shortcut.
 * @param {string} key
 * @param {(url: string) => void} go
 */
function press(key, go) {
  const active = document.activeElement;
  const keys = prefix + key;
  prefix = "";
  if (active instanceof HTMLInputElement && active.type !== "checkbox") {
    if (key === "Escape") active.blur();
    return key === "ArrowDown" && active.hasAttribute("data-instant") && selectRow(1);
  }
  if (keys === "g") prefix = "g ";
  if (keys === "j" || keys === "k") return selectRow(keys === "j" ? 1 : -1);
  if (TABS.has(keys) && active instanceof HTMLAnchorElement && active.matches(ROWS)) {
    const url = new URL(active.href);
    url.searchParams.set("tab", TABS.get(keys) ?? "");
    go(url.href);
    return true;
  }
  return !(keys === "Escape" && document.querySelector(":popover-open")) && activate(keys);
}

/** @param {(url: string) => void} go Shows the page at a URL. */
export function listenForKeys(go) {
  addEventListener("keydown", (event) => {
    const isChord = (event.ctrlKey || event.metaKey || event.altKey) && !event.getModifierState("AltGraph");
    if (!isChord && !event.isComposing && event.key !== "Shift" && press(event.key, go)) event.preventDefault();
  });
}
