// The keyspace pages: ranges with their load, and the planned and past steps of automatic sharding.

import { h } from "./dom.js";
import { followerColumn } from "./followers.js";
import { bytes, counted, rate, spaced } from "./format.js";
import { related } from "./history.js";
import { ask } from "./live.js";
import { answered, bar, card, command, link, nodeLink, pager, regionLink, table } from "./parts.js";

// The leader starts the reason of every automatic sharding step with "by load:".
const steps = () => related("What automatic sharding did", { find: "by load:" }, "The history has no such step, in any keyspace.");

export function list(query) {
  const columns = {
    Keyspace: ({ name, complete }) => [link(`keyspaces/${name}`, {}, name), !complete && h("small", "is being created or dropped")],
    Kind: (keyspace) => keyspace.kind,
    Regions: ({ name, regions }) => link("regions", { group: name }, counted(regions, "region")),
    Sharding: (keyspace) => keyspace.auto,
    Zones: (keyspace) => keyspace.zones.join(", ") || "any",
  };
  const draw = ({ items, next }) => {
    const followers = items.some((keyspace) => keyspace.wanted_followers) && { Followers: (it) => it.wanted_followers || "none" };
    return [table(items, (keyspace) => keyspace.name, { ...columns, ...followers }, "No keyspaces."), pager("keyspaces", query, next)];
  };
  const create = command("metactl keyspace create NAME --hash");
  return h("div.columns", card({ title: "Keyspaces" }, answered(ask("keyspaces", query), draw), create), steps());
}

function ranges(items) {
  const bound = (key) => key && h("code", key);
  const most = Math.max(1, ...items.map((range) => range.load));
  const columns = {
    Keys: (range) => [bound(range.start) ?? "from the first key", h("small", "to ", bound(range.end) ?? "the last key")],
    Region: (range) => regionLink(range.region_id),
    Datanode: nodeLink,
    ...followerColumn(items),
    Load: (range) => h("div.beside", bar([["accent", range.load]], most), rate(range.load)),
    Size: (range) => bytes(range.bytes),
  };
  return table(items, (range) => range.region_id, columns);
}

function advice({ items }) {
  const item = (step) => {
    const mode = ["split", "move", "merge"].includes(step.action) && (step.taken ? " (is being done)" : " (advice only)");
    const what = [
      h("strong", spaced(step.action)),
      " ",
      regionLink(step.region_id),
      step.to_node_id && [" to ", nodeLink({}, step.to_node_id)],
    ];
    return h("li", h("p", what, mode), h("p.dim", step.why));
  };
  return items.length > 0 ? h("ul.work", items.map(item)) : h("p.dim", "Nothing needs to be split, moved or merged.");
}

export function one(name, query) {
  const path = `keyspaces/${name}`;
  return answered(ask(path, query), ({ items, next, keyspace }) => {
    const followers = keyspace.wanted_followers ? ` with ${counted(keyspace.wanted_followers, "follower")} each` : "";
    const aside = h("span.dim", `${keyspace.kind} · ${counted(keyspace.regions, "region")}${followers} · sharding: ${keyspace.auto}`);
    const toggle = command(`metactl keyspace set ${keyspace.name} --auto ${keyspace.auto === "on" ? "advise" : "on"}`);
    const plan = card({ title: "What sharding does next" }, answered(ask(`${path}/advice`), advice), toggle);
    const lag = h("small", "Datanodes report a large change of load at once, and a small one only now and then.");
    const keys = card({ title: `Keyspace ${keyspace.name}`, aside }, lag, ranges(items), pager(path, query, next));
    return h("div.columns", keys, h("div.stack", plan, steps()));
  });
}
