// Requests to the dashboard's server. All HTML comes from it, and it escapes every value.

const STOPPED = "No answer from the dashboard. Check that “knarr dashboard” is still running.";

/** @typedef {{ createHTML(html: string): string }} Policy */
/** @type {{ createPolicy(name: string, rules: Policy): Policy } | undefined} */
const trustedTypes = Reflect.get(window, "trustedTypes");
const policy = trustedTypes?.createPolicy("dashboard", { createHTML: (html) => html });

/**
 * Replaces the content of an element with HTML from the server.
 * @param {Element} element
 * @param {string} html
 */
export function setHtml(element, html) {
  element.innerHTML = policy ? policy.createHTML(html) : html;
}

/** @param {unknown} error */
export function explain(error) {
  // fetch fails with a TypeError if there is no response.
  return error instanceof Error && !(error instanceof TypeError) ? error.message : STOPPED;
}

/**
 * @param {string} url
 * @param {AbortSignal} signal
 * @returns {Promise<Response>}
 */
export async function get(url, signal) {
  const headers = { authorization: `Bearer ${localStorage.getItem("session")}` };
  const response = await fetch(url, { headers, signal });
  if (response.status === 401) {
    throw new Error("Open the link that “knarr dashboard” printed. It works once: restart the command for a new one.");
  }
  if (!response.ok) throw new Error(await response.text());
  return response;
}

/** Exchanges the secret in the URL, if it has one, for a session. */
export async function openSession() {
  const secret = new URLSearchParams(location.hash.slice(1)).get("secret");
  if (!secret) return;
  history.replaceState(null, "", location.pathname + location.search);
  const headers = { authorization: `Bearer ${secret}` };
  // With the page's policy of no referrer, the Origin of a POST would be "null".
  const request = fetch("/session", { method: "POST", headers, referrerPolicy: "same-origin" });
  const response = await request.catch(() => undefined);
  if (response?.ok) localStorage.setItem("session", await response.text());
}
