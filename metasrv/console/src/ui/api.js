// Requests to the JSON API, and settings that persist in the browser.

const remembered = new Map();

/** The name under which the access key is stored. A proxy may serve several consoles under different paths of one host. */
export const KEY = `key ${location.pathname}`;

/** Stores a value, persistently if localStorage is available. */
export function remember(name, value) {
  remembered.set(name, value);
  try {
    localStorage.setItem(name, value);
  } catch {
    // localStorage is disabled, so the value lasts only until the page is unloaded.
  }
}

export function recall(name) {
  try {
    return remembered.get(name) ?? localStorage.getItem(name);
  } catch {
    return null;
  }
}

/** Builds a URL from a path and the non-empty parameters. */
export function address(path, parameters = {}) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)).toString();
  return query ? `${path}?${query}` : path;
}

/** Sends a request and returns the response, or throws the API's error object. An error without a `status` did not come from the API. */
export async function send(path, parameters, options = {}) {
  // The header tells the server that this is its own page, even if a proxy replaces Host.
  const headers = { ...options.headers, "Metasrv-Origin": location.origin };
  if (recall(KEY)) headers.Authorization = `Bearer ${recall(KEY)}`;
  const url = address(`api/v1/${path}`, { ...parameters, ids: "text" });
  const response = await fetch(url, { signal: AbortSignal.timeout(20_000), ...options, headers });
  if (response.ok) return response;
  const { error } = await response.json().catch(() => ({}));
  if (error?.code) throw { ...error, status: response.status };
  throw { isFromProxy: true, message: `the server at ${location.host} returned HTTP ${response.status} instead of the console's data` };
}

export async function get(path, parameters, options) {
  return (await send(path, parameters, options)).json();
}

/** Sends an action to the API, without retries. */
export async function post(action, fields) {
  const headers = { "Content-Type": "application/json", "Metasrv-Console": "1" };
  try {
    return await get(`actions/${action}`, {}, { method: "POST", headers, body: JSON.stringify(fields) });
  } catch (error) {
    if (error.status) throw error;
    if (fields.dry_run) throw { message: "the console is not responding. Nothing was changed" };
    const message = "the console did not respond. The change may have been applied. Check the history before you retry";
    throw { code: "outcome_unknown", message, command: "metactl events --limit 10" };
  }
}
