// Keeps the page's data current through the event stream, which all tabs share, or by polling while no stream delivers.

import { address, get, send } from "./api.js";
import { redraw } from "./dom.js";
import * as tabs from "./tabs.js";

// Maximum age of data that is shown as live. The server sends an update about every second.
const SILENCE_MS = 5000;
const RETRY_MS = 1000;
// Time without an update after which the page polls. Well below SILENCE_MS, because a busy machine adds delay.
const POLL_MS = 2000;
// Interval at which the connection is checked.
const TICK_MS = 250;
// Time after which a hidden tab stops sending requests.
const HIDDEN_MS = 30_000;

/** The page's data: the sections of the stream, the `session`, and the `error` that prevents updates, if any. */
export const live = { nodes: {}, loads: {}, history: {}, session: {} };

let heardAt = Date.now();
let shownAt = Date.now();
let lastId = "";
let closeStream = null;
// Counts the stream updates that may have invalidated cached responses to other requests.
let changes = 0;
const answers = new Map();

export const silenceMs = () => Date.now() - heardAt;
export const isLive = () => Boolean(live.overview) && !live.error && silenceMs() < SILENCE_MS;
/** Returns whether any replica responds. A console outside the replicas stays connected even if none does. */
export const hasReplicas = () => live.overview.replicas.some((replica) => replica.answers);
/** Returns the current time by the leader's clock. */
export const now = () => Date.parse(live.overview.at) + silenceMs();

function isUnwatched() {
  if (!document.hidden) shownAt = Date.now();
  return Date.now() - shownAt > HIDDEN_MS;
}

function apply({ name, sections, session }) {
  const gist = () => JSON.stringify([live.history, live.overview?.summary, live.overview?.leader, live.overview?.zones]);
  const before = gist();
  for (const [section, rows] of Object.entries(sections)) {
    live[section] = name === "snapshot" ? rows : { ...live[section], ...rows };
  }
  if (gist() !== before) changes += 1;
  heardAt = Date.now();
  live.session = session;
  live.error = null;
  redraw();
}

/** Applies an update from the server, and relays it to the other tabs. */
function receive(name, sections) {
  if (tabs.isServedByOtherTab()) return;
  const update = { name, sections, session: live.session };
  apply(update);
  tabs.relay(update);
}

function snapshot() {
  const { session, error: _, ...sections } = live;
  return isLive() ? { name: "snapshot", sections, session } : null;
}

const briefly = () => ({ signal: AbortSignal.timeout(SILENCE_MS) });
const needsServer = () => !isUnwatched() && !tabs.isServedByOtherTab();

async function loadSession() {
  live.session = await get("session", {}, briefly());
  const upgrade = `${import.meta.url} ${live.session.build}`;
  if (!import.meta.url.includes(live.session.build) && history.state !== upgrade) {
    // Reload only once per build: behind a load balancer, old and new replicas may respond alternately.
    history.replaceState(upgrade, "");
    location.reload();
  }
}

/** Reads the stream until it ends, stalls, or is no longer needed. */
async function readStream() {
  const abort = new AbortController();
  let readAt = Date.now();
  closeStream = () => abort.abort();
  const watchdog = setInterval(() => (!needsServer() || Date.now() - readAt > SILENCE_MS) && abort.abort(), TICK_MS);
  try {
    const response = await send("stream", {}, { signal: abort.signal, headers: { "Last-Event-ID": lastId } });
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let rest = "";
    for (let part = await reader.read(); !part.done && !abort.signal.aborted; part = await reader.read()) {
      const events = (rest + part.value).split("\n\n");
      rest = events.pop();
      for (const [, name, id, data] of events.map((event) => event.match(/^event: (\w+)\nid: (\S+)\ndata: (.*)$/s) ?? [])) {
        if (!name) continue;
        receive(name, JSON.parse(data));
        [lastId, readAt] = [id, Date.now()];
      }
    }
  } catch {
    // All streams are taken, a proxy buffers the stream, or the server is down. Polling covers the first two, and reports the last.
    await sleep(RETRY_MS);
  } finally {
    clearInterval(watchdog);
    abort.abort();
  }
}

async function poll() {
  const before = heardAt;
  const sections = await get("overview", { snapshot: true }, briefly());
  // The stream may have delivered newer data in the meantime.
  if (heardAt !== before) return;
  lastId = "";
  receive("snapshot", sections);
}

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** Runs `attempt` whenever this tab needs the server and `isDue` returns true, but at most once every RETRY_MS. */
async function repeat(isDue, attempt) {
  for (;; await sleep(TICK_MS)) {
    if (isUnwatched()) tabs.resign();
    if (!needsServer() || !isDue()) continue;
    const [pause, before] = [sleep(RETRY_MS - TICK_MS), heardAt];
    try {
      await attempt();
    } catch (error) {
      if (error.code !== "too_many_readers" && heardAt === before) live.error = error;
      redraw();
    }
    await pause;
  }
}

/** Keeps `live` current for as long as the page is open. */
export function follow() {
  const applyRelayed = (update) => {
    closeStream?.();
    lastId = "";
    apply(update);
  };
  tabs.share({ snapshot, apply: applyRelayed });
  repeat(() => true, async () => {
    await loadSession();
    // Without sharing, a few tabs with a stream each would use up the browser's connections.
    if (!tabs.canShare) await sleep(SILENCE_MS);
    else if (needsServer()) await readStream();
  });
  repeat(() => silenceMs() >= POLL_MS || (!live.overview && !tabs.canShare), poll);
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
  const dueAfter = answer.changes === changes ? (answer.error ? Math.min(POLL_MS, everyMs) : everyMs) : RETRY_MS;
  const isDue = isCostly ? !document.hidden && Date.now() - answer.at >= everyMs : Date.now() - answer.at >= dueAfter;
  if (!answer.isAsked && isLive() && isDue && !isUnwatched()) {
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
