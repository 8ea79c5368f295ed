// Lets all tabs of one console share one stream. A browser opens at most six connections to a host, so a stream per tab would
// block every further request. BroadcastChannel needs no secure context, unlike Web Locks, and exists where SharedWorker does not.
//
// A tab that receives data from the server relays it, and a tab that receives relayed data leaves the server alone. If two tabs
// relay at once, the one with the lower rank stops. If the relaying tab closes or freezes, the others connect again.

// Time without relayed data after which a tab connects by itself.
const TAKEOVER_MS = 3000;

// The module's URL contains the console's path and build, so other consoles and versions on this host use other channels.
const channel = globalThis.BroadcastChannel && new BroadcastChannel(import.meta.url);
const rank = Math.random();

let isRelaying = false;
// The rank of the tab whose last snapshot this tab has. Changes from any other tab do not apply to that snapshot.
let source = null;
let receivedAt = 0;

export const canShare = Boolean(channel);
export const isServedByOtherTab = () => Date.now() - receivedAt < TAKEOVER_MS;

/** Sends an update from the server to the other tabs. */
export function relay(update) {
  [isRelaying, source] = [true, rank];
  channel?.postMessage({ kind: "update", rank, update });
}

/** Makes another tab take over without waiting for the timeout. */
export function resign() {
  if (isRelaying) channel?.postMessage({ kind: "resign", rank });
  isRelaying = false;
}

/** Starts sharing. `snapshot` returns this tab's whole state as an update, or null if it is stale. `apply` receives the updates of other tabs. */
export function share({ snapshot, apply }) {
  if (!channel) return;
  channel.onmessage = ({ data }) => {
    const requested = data.kind === "request" && isRelaying && snapshot();
    if (requested) relay(requested);
    if (data.kind === "resign" && data.rank === source) receivedAt = 0;
    if (data.kind !== "update" || (isRelaying && data.rank < rank)) return;
    [isRelaying, receivedAt] = [false, Date.now()];
    if (data.update.name === "snapshot") source = data.rank;
    if (source === data.rank) apply(data.update);
    else channel.postMessage({ kind: "request" });
  };
  channel.postMessage({ kind: "request" });
  addEventListener("pagehide", resign);
}
