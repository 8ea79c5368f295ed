// The region pages: a list filtered by the server, and the details of one region with its state and past owners.

import * as actions from "./actions.js";
import { h } from "./dom.js";
import { followerColumn, followerList, isFollowed } from "./followers.js";
import { bytes, clock, rate, spaced, span, typedTime } from "./format.js";
import { related } from "./history.js";
import { ask, live } from "./live.js";
import {
  answered,
  card,
  facts,
  filters,
  keyRange,
  link,
  nodeLink,
  notice,
  pager,
  regionLink,
  sentence,
  table,
  writerBadge,
} from "./parts.js";
import { causes } from "./verdict.js";

const WRITERS = ["confirmed", "unconfirmed", "in_doubt", "opening", "moving", "none"];
const CHOICES = { best: "first choice", beaten: "later choice" };
// Refresh interval of requests that make a replica read the whole event log. A new event also triggers a refresh.
const SELDOM_MS = 30_000;

const group = ({ group, keyspace }) => keyspace ? link(`keyspaces/${keyspace}`, {}, keyspace) : group && link("regions", { group }, group);

/** Marks content as stale, with its age, if the data came from a standby. */
function dated(region, content) {
  const isOld = Number.isFinite(region?.as_of_ms_ago);
  const note = isOld && h("p.dim", `There is no leader. This data comes from a standby, and is ${span(region.as_of_ms_ago)} old.`);
  return h("div", { class: isOld && "stale" }, note, content);
}

/** Renders a response of `/regions`. */
export function regionTable({ items }) {
  const columns = {
    Region: (region) => regionLink(region.region_id),
    Writer: (region) => [writerBadge(region.writer), region.failure && h("small", region.failure)],
    Datanode: (region) => [nodeLink(region), region.pinned && h("small", "pinned")],
    ...followerColumn(items),
    Epoch: (region) => region.epoch,
    Group: (region) => [group(region), region.keyspace && h("small", keyRange(region))],
  };
  return dated(items[0], table(items, (region) => region.region_id, columns, "No regions."));
}

export function list(query) {
  const fields = [["writer", "Writer", WRITERS], ["node", "Datanode", "d2"], ["group", "Group or keyspace", "orders"]];
  const draw = (data) => [notice(data) || regionTable(data), pager("regions", query, data.next)];
  return card({ title: "Regions" }, filters("regions", query, fields), answered(ask("regions", query), draw));
}

function explanation(region) {
  const { keyspace, reads_per_second: reads, writes_per_second: writes } = region;
  const about = [
    ["Writer", writerBadge(region.writer)],
    ["Datanode", nodeLink(region), region.pinned && h("small", "pinned: balancing by count does not move it")],
    isFollowed(region) && ["Followers", followerList(region)],
    ["Epoch", region.epoch],
    [keyspace ? "Keyspace" : "Group", group(region) || "none"],
    Number.isFinite(writes) && ["Load", `${rate(writes)} writes`, h("small", `${rate(reads)} reads`)],
    Number.isFinite(region.bytes) && ["Size", bytes(region.bytes)],
  ];
  const range = keyspace && h("p.why", { id: "range" }, h("strong", "Range: "), keyRange(region), region.end && " (exclusive)");
  return dated(region, [facts(about), range, h("p.why", sentence(region.verdict)), causes(region.causes, region.cure)]);
}

function holders(id, query, region) {
  const columns = {
    Datanode: (tenure) => nodeLink(region ?? {}, tenure.node_id),
    From: (tenure) => tenure.from ? clock(tenure.from) : "before the oldest event",
    Until: (tenure) => tenure.until ? clock(tenure.until) : "now",
    Epoch: (tenure) => tenure.epoch,
    Reason: (tenure) => [spaced(tenure.began_with), h("small", tenure.why)],
  };
  const path = `regions/${id}`;
  const answer = ask(`${path}/history`, { at: typedTime(query.at), after: query.after }, SELDOM_MS);
  const form = filters(path, query, [["at", "Time", "10m or 14:03"]], "Look up");
  const draw = ({ items, next }) => [table(items, null, columns), pager(path, query, next)];
  return card({ id: "holders", title: "Past and present datanodes" }, form, answered(answer, draw));
}

function placement(region) {
  const columns = {
    Datanode: (node) => nodeLink(region, node.node_id),
    Placement: (node) => CHOICES[node.outcome] ?? node.outcome,
    Reason: (node) => node.why,
  };
  return region.placement.length > 0 && card({ title: "Placement candidates" }, table(region.placement.slice(0, 10), null, columns));
}

export function one(id, query) {
  // A follower changes its state without an event, so a cluster with followers is never quiet.
  const isQuiet = live.overview.verdict === "healthy" && !live.overview.followers_wanted;
  const answer = ask(`regions/${id}`, {}, isQuiet ? SELDOM_MS : undefined);
  const region = answer.data;
  const more = region && [card({ title: "Actions" }, actions.lines(actions.ofRegion(region))), placement(region)];
  const columns = h("div.columns", h("div.stack", holders(id, query, region), more), related("Recent events", { region: id }));
  const aside = region && h("span.dim", `updated ${span(Date.now() - answer.at)} ago`);
  return [card({ title: `Region ${id}`, aside }, answered(answer, explanation)), columns];
}
