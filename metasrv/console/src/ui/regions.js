// The region pages: a list filtered by the server, and the details of one region with its state and past owners.

import * as actions from "./actions.js";
import { h } from "./dom.js";
import { followerColumn, followerList, isFollowed } from "./followers.js";
import { capital, clock, spaced, span, typedTime } from "./format.js";
import { related } from "./history.js";
import { ask, live } from "./live.js";
import { answered, badge, card, facts, filters, link, nodeLink, pager, regionLink, table } from "./parts.js";
import { causes } from "./verdict.js";

const WRITERS = ["confirmed", "unconfirmed", "in_doubt", "opening", "moving", "none"];
const CHOICES = { best: "first choice", beaten: "later choice" };
// Refresh interval of requests that make a replica read the whole event log. A new event also triggers a refresh.
const SELDOM_MS = 30_000;

const writer = (region) => badge(region.writer, region.writer === "none" ? "no writer" : spaced(region.writer) || "not known");
const group = (region) => region.group && link("regions", { group: region.group }, region.group);

/** Marks content as stale, with its age, if the data came from a standby. */
function dated(region, content) {
  const isOld = Number.isFinite(region?.as_of_ms_ago);
  const note = isOld && h("p.dim", `No leader answers. This is what the store held ${span(region.as_of_ms_ago)} ago.`);
  return h("div", { class: isOld && "stale" }, note, content);
}

/** Renders a response of `/regions`. */
export function regionTable({ items }) {
  const columns = {
    Region: (region) => regionLink(region.region_id),
    Writer: (region) => [writer(region), region.failure && h("small", region.failure)],
    Datanode: (region) => [nodeLink(region), region.pinned && h("small", "pinned")],
    ...followerColumn(items),
    Epoch: (region) => region.epoch,
    Group: group,
  };
  return dated(items[0], table(items, (region) => region.region_id, columns, "No regions."));
}

export function list(query) {
  const fields = [["writer", "Writer", WRITERS], ["node", "Datanode", "2"], ["group", "Group", "orders"]];
  const draw = (data) => [regionTable(data), pager("regions", query, data.next)];
  return card({ title: "Regions" }, filters("regions", query, fields), answered(ask("regions", query), draw));
}

function explanation(region) {
  const on = ["On", nodeLink(region), region.pinned && h("small", "pinned: no automatic move by count")];
  const followers = isFollowed(region) && ["Followers", followerList(region)];
  const about = [["Writer", writer(region)], on, followers, ["Epoch", region.epoch], ["Group", group(region) || "none"]];
  return dated(region, [facts(about), h("p.why", `${capital(region.verdict)}.`), causes(region.causes)]);
}

function holders(id, query, region) {
  const columns = {
    Datanode: (tenure) => nodeLink(region ?? {}, tenure.node_id),
    From: (tenure) => tenure.from ? clock(tenure.from) : "before the history",
    Until: (tenure) => tenure.until ? clock(tenure.until) : "now",
    Epoch: (tenure) => tenure.epoch,
    Why: (tenure) => [spaced(tenure.began_with), h("small", tenure.why)],
  };
  const path = `regions/${id}`;
  const answer = ask(`${path}/history`, { at: typedTime(query.at), after: query.after }, SELDOM_MS);
  const form = filters(path, query, [["at", "At the time", "14:03 or 2026-12-18 14:03"]], "Look up");
  const draw = ({ items, next }) => [table(items, null, columns), pager(path, query, next)];
  return card({ id: "holders", title: "Who held it" }, form, answered(answer, draw));
}

function placement(region) {
  const columns = {
    Datanode: (node) => nodeLink(region, node.node_id),
    Placement: (node) => CHOICES[node.outcome] ?? node.outcome,
    Why: (node) => node.why,
  };
  return region.placement.length > 0 && card({ title: "Where it could go" }, table(region.placement.slice(0, 10), null, columns));
}

export function one(id, query) {
  // A follower changes its state without an event, so a cluster with followers is never quiet.
  const isQuiet = live.overview.verdict === "healthy" && !live.overview.followers_wanted;
  const answer = ask(`regions/${id}`, {}, isQuiet ? SELDOM_MS : undefined);
  const region = answer.data;
  const more = region && [card({ title: "Operate" }, actions.lines(actions.ofRegion(region))), placement(region)];
  const columns = h("div.columns", h("div.stack", holders(id, query, region), more), related("What happened", { region: id }));
  const aside = region && h("span.dim", `asked ${span(Date.now() - answer.at)} ago`);
  return [card({ title: `Region ${id}`, aside }, answered(answer, explanation)), columns];
}
