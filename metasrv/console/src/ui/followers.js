// Followers: the read-only copies of a region, and their counts for a datanode or for the whole cluster.

import { h } from "./dom.js";
import { number, span } from "./format.js";
import { badge, nodeLink } from "./parts.js";

/** Formats a lag. Below a minute, it is rounded up to a tenth of a second, as in `metactl`. */
const lag = (ms) => ms < 60_000 ? `${(Math.ceil(ms / 100) / 10).toFixed(1)} s` : span(ms);

/** Returns whether a region has or wants followers. */
export const isFollowed = (region) => region.wanted_followers > 0 || region.followers?.length > 0;

/** Renders each follower of a region with its state and lag, and the number that have no datanode. */
export function followerList(region) {
  const one = ({ node_id, state, lag_ms, error }) => {
    const note = error ?? (Number.isFinite(lag_ms) && `lag up to ${lag(lag_ms)}`);
    return h("div.follower", { key: node_id }, nodeLink(region, node_id), " ", badge(state), note && h("small", note));
  };
  const unplaced = region.wanted_followers - region.followers.length;
  return [region.followers.map(one), unplaced > 0 && h("div", badge("pending", `${unplaced} unplaced`))];
}

/** Returns the table column for followers, or no column if none of the regions has any. */
export function followerColumn(regions) {
  const cell = (region) => isFollowed(region) && h("div", { "data-title": "Followers" }, followerList(region));
  return regions.some(isFollowed) && { Followers: cell };
}

/** Renders how many of `count` followers are warm, and their highest lag. `warm` is null without a leader. */
export function followerCounts(count, warm, lagMs) {
  if (!Number.isFinite(warm)) return badge("unknown", `${number(count)}, state unknown`);
  const counts = badge(warm < count ? "loading" : "warm", `${number(warm)} of ${number(count)} warm`);
  return [counts, Number.isFinite(lagMs) && h("small", `lag up to ${lag(lagMs)}`)];
}
