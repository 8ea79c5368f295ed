// The keyspace pages: the strip, the ranges with their load, and the planned and past steps of automatic sharding.

import { h } from "./dom.js";
import { followerColumn } from "./followers.js";
import { bytes, counted, rate, spaced } from "./format.js";
import { related } from "./history.js";
import { ask } from "./live.js";
import { answered, bar, card, command, filters, link, nodeLink, pager, prose, regionLink, table, writerBadge } from "./parts.js";
import { owner } from "./search.js";
import { cellLimit, strip } from "./strip.js";

const ACTIONS = { stands_still: "waiting", left_alone: "unchanged" };
const PAGE_SIZE = 100;

// The leader starts the reason of every automatic sharding step with "by load:".
const steps = () =>
  related("Automatic sharding in all keyspaces", { find: "by load:" }, "No region has been split, moved or merged by load.");

export function list(query) {
  const columns = {
    Keyspace: ({ name, complete }) => [link(`keyspaces/${name}`, {}, name), !complete && h("small", "being created or dropped")],
    Kind: (keyspace) => keyspace.kind,
    Regions: ({ name, regions }) => link("regions", { group: name }, counted(regions, "region")),
    Sharding: (keyspace) => keyspace.auto,
    Zones: (keyspace) => keyspace.zones.join(", ") || "any",
  };
  const draw = ({ items, next }) => {
    const followers = items.some((keyspace) => keyspace.wanted_followers) && { Followers: (it) => it.wanted_followers || "none" };
    const create = items.length === 0 && !query.after && command("metactl keyspace create orders --hash");
    const rows = table(items, (keyspace) => keyspace.name, { ...columns, ...followers }, "There are no keyspaces.");
    return [rows, pager("keyspaces", query, next), create];
  };
  return h("div.columns", card({ title: "Keyspaces" }, answered(ask("keyspaces", query), draw)), steps());
}

function ranges(items, isHashed) {
  const bound = (key) => key && h("code", key);
  const most = Math.max(1, ...items.map((range) => range.load));
  const columns = {
    [isHashed ? "Key hashes" : "Keys"]: (
      range,
    ) => [bound(range.start) ?? "from the start", h("small", "to ", bound(range.end) ?? "the end")],
    Region: (range) => regionLink(range.region_id),
    Writer: (range) => writerBadge(range.writer),
    Datanode: nodeLink,
    ...followerColumn(items),
    Load: (range) => h("div.beside", bar([["accent", range.load]], most), rate(range.load)),
    Size: (range) => bytes(range.bytes),
  };
  return table(items, (range) => range.region_id, columns);
}

function advice({ items }) {
  const item = (step) => {
    const mode = ["split", "move", "merge"].includes(step.action) && (step.taken ? " (automatic)" : " (advice only)");
    const what = [
      h("strong", ACTIONS[step.action] ?? spaced(step.action)),
      " ",
      regionLink(step.region_id),
      step.to_node_id && [" to ", nodeLink({}, step.to_node_id)],
    ];
    return h("li", h("p", what, mode), h("p.dim", prose(step.why)));
  };
  return items.length > 0 ? h("ul.work", items.map(item)) : h("p.dim", "Nothing needs to be split, moved or merged.");
}

function locator(name, query) {
  const draw = ({ items: [item] }) => h("p", { id: "owner" }, h("code", item.key), " is in ", owner(item));
  const form = filters(`keyspaces/${name}`, query, [["key", "Key, as text or 0x and hex digits", "user-17"]], "Locate");
  return card({ title: "Locate a key" }, form, query.key && answered(ask("search", { q: query.key, keyspace: name }), draw));
}

let lastMap = {};

/** Requests a strip's data. After a resize, returns the previous cells until the new ones arrive, so that the focus is kept. */
function askMap(path, { from, count }) {
  const [part, answer] = [`${path} ${from} ${count}`, ask(`${path}/map`, { after: from, count, cells: cellLimit() })];
  if (answer.data || answer.error || lastMap.part !== part || Date.now() - lastMap.drawnAt > 2000) lastMap = { part, answer };
  lastMap.drawnAt = Date.now();
  return lastMap.answer;
}

/** Renders a keyspace. `from` and `count` in the query select the regions of one cell of the strip. */
export function one(name, query) {
  const path = `keyspaces/${name}`;
  const after = query.after ?? query.from;
  const left = query.count ? Number(query.from ?? 0) + Number(query.count) - Number(after ?? 0) : Infinity;
  const map = askMap(path, query);
  return answered(ask(path, { after, limit: Math.min(left, PAGE_SIZE) }), ({ items, next, keyspace }) => {
    const followers = keyspace.wanted_followers ? ` with ${counted(keyspace.wanted_followers, "follower")} each` : "";
    const aside = h("span.dim", `${keyspace.kind} · ${counted(keyspace.regions, "region")}${followers} · sharding: ${keyspace.auto}`);
    const toggle = keyspace.complete && command(`metactl keyspace set ${keyspace.name} --auto ${keyspace.auto === "on" ? "advise" : "on"}`);
    const plan = card({ title: "Next sharding steps" }, answered(ask(`${path}/advice`), advice), toggle);
    const lag = h("small", "Datanodes report large changes of load immediately, and small ones with a delay.");
    const keys = card(
      { id: "ranges", title: "Ranges" },
      lag,
      ranges(items, keyspace.kind === "hash"),
      pager(path, query, left > PAGE_SIZE && next),
    );
    const picture = card({ title: `Keyspace ${keyspace.name}`, aside }, answered(map, (data) => strip(name, data)));
    return [picture, h("div.columns", keys, h("div.stack", locator(name, query), plan, steps()))];
  });
}
