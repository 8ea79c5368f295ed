// Keeps the page's data current through the event stream, or by polling if no stream is available.

import { address, get, send } from "./api.js";
import { redraw } from "./dom.js";

// Maximum age of data that is shown as live. The server sends an update about every second.
const SILENCE_MS = 5000;
const RETRY_MS = 1000;
// Polling interval. Well below SILENCE_MS, because a state is up to a second old when sent, and a busy machine adds delay.
const POLL_MS = 3000;
// Time after which a hidden tab closes its stream. A browser opens only six connections per host.
const HIDDEN_MS = 30_000;

/** The page's data: the sections of the stream, the `session`, and the `error` that prevents updates, if any. */
export const live = { nodes: {}, loads: {}, history: {}, session: {} };

let heardAt = Date.now();
let shownAt = Date.now();
let lastId = "";
// Counts the stream updates that may have invalidated cached responses to other requests.
let changes = 0;
const answers = new Map();

export const silenceMs = () => Date.now() - heardAt;
export const isLive = () => Boolean(live.overview) && !live.error && silenceMs() < SILENCE_MS;
/** Returns the current time by the leader's clock. */
export const now = () => Date.parse(live.overview.at) + silenceMs();

function isUnwatched() {
  if (!document.hidden) shownAt = Date.now();
  return Date.now() - shownAt > HIDDEN_MS;
}

function take(name, sections) {
  const gist = () => JSON.stringify([live.history, live.overview?.summary, live.overview?.leader, live.overview?.zones]);
  const before = gist();
  for (const [section, rows] of Object.entries(sections)) {
    live[section] = name === "snapshot" ? rows : { ...live[section], ...rows };
  }
  if (gist() !== before) changes += 1;
  heardAt = Date.now();
  live.error = null;
  redraw();
}

async function readStream() {
  const abort = new AbortController();
  const began = Date.now();
  const watchdog = setInterval(() => {
    if (isUnwatched() || Math.min(silenceMs(), Date.now() - began) > SILENCE_MS) abort.abort();
  }, RETRY_MS);
  try {
    const response = await send("stream", {}, { signal: abort.signal, headers: { "Last-Event-ID": lastId } });
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let rest = "";
    for (let part = await reader.read(); !part.done; part = await reader.read()) {
      const events = (rest + part.value).split("\n\n");
      rest = events.pop();
      for (const [, name, id, data] of events.map((event) => event.match(/^event: (\w+)\nid: (\S+)\ndata: (.*)$/s) ?? [])) {
        if (!name) continue;
        take(name, JSON.parse(data));
        lastId = id;
      }
    }
  } finally {
    clearInterval(watchdog);
    abort.abort();
  }
}

/** Reads the stream, or polls once. Returns the delay from the start of this attempt to the next one. */
async function connect() {
  const briefly = () => ({ signal: AbortSignal.timeout(SILENCE_MS) });
  live.session = await get("session", {}, briefly());
  const upgrade = `${import.meta.url} ${live.session.build}`;
  if (!import.meta.url.includes(live.session.build) && history.state !== upgrade) {
    // Reload only once per build: behind a load balancer, old and new replicas may respond alternately.
    history.replaceState(upgrade, "");
    location.reload();
  }
  const began = Date.now();
  try {
    await readStream();
  } catch (error) {
    // The server closes every stream after ten minutes. Only the next attempt shows whether the server is down.
    if (!error.status && heardAt > began) return RETRY_MS;
    // All streams are taken, or a proxy buffers the stream. Fall back to polling.
    take("snapshot", await get("overview", { snapshot: true }, briefly()));
    lastId = "";
    return POLL_MS;
  }
  return RETRY_MS;
}

/** Keeps `live` current for as long as the page is open. */
export async function follow() {
  for (;;) {
    const began = Date.now();
    let pause = RETRY_MS;
    try {
      if (!isUnwatched()) pause = await connect();
    } catch (error) {
      if (error.code !== "too_many_readers") live.error = error;
      redraw();
    }
    await new Promise((resolve) => setTimeout(resolve, Math.min(pause, began + pause - Date.now())));
  }
}

/**
 * Returns the cached `{ data, error }` of a request. While it is displayed, refetches after a cluster change and every `everyMs`.
 * A request that `isCostly` is refetched only every `everyMs`, and never in a hidden tab.
 */
export function ask(path, parameters, everyMs = 5000, { isCostly } = {}) {
  const url = address(path, parameters);
  const answer = answers.get(url) ?? { at: 0 };
  answers.set(url, answer);
  answer.isDrawn = true;
  const dueAfter = answer.changes === changes ? (answer.error ? POLL_MS : everyMs) : RETRY_MS;
  const isDue = isCostly ? !document.hidden && Date.now() - answer.at >= everyMs : Date.now() - answer.at >= dueAfter;
  if (!answer.isAsked && isLive() && isDue) {
    Object.assign(answer, { isAsked: true, at: Date.now(), changes });
    const settle = (data, error) => {
      Object.assign(answer, { data, error, isAsked: false });
      redraw();
    };
    get(path, parameters).then((data) => settle(data, null), (error) => settle(null, error));
  }
  return answer;
}

/** Drops cached responses that the last render did not use, so that a stale response is never shown later. */
export function forgetUnused() {
  for (const [url, answer] of answers) {
    if (answer.isDrawn) answer.isDrawn = false;
    else answers.delete(url);
  }
}
