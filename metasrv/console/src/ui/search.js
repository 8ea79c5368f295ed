// The search box and its results: regions, datanodes, keyspaces, replicas and keys.

import { address, get } from "./api.js";
import { h } from "./dom.js";
import { ask } from "./live.js";
import { answered, card, clusterOf, link, nodeLink, notice, regionLink, table, writerBadge } from "./parts.js";

export const HINT = "Find a region, datanode, keyspace, key or replica";

const PATHS = {
  region: (item) => `regions/${item.region_id}`,
  datanode: (item) => address(`nodes/${item.node_id}`, { cluster: clusterOf(item) }),
  keyspace: (item) => `keyspaces/${item.name}`,
  replica: () => "replicas",
};

/** Handles the search box. Opens the first exact match, such as region 7 for `7`, or else the list of results. */
export async function submit(event) {
  event.preventDefault();
  const q = event.target.elements.find.value.trim();
  event.target.reset();
  if (!q) return;
  // If the request fails, the list of results repeats it and shows the error.
  const { items } = await get("search", { q }).catch(() => ({ items: [] }));
  const exact = items.find((item) => item.exact);
  location.hash = exact ? `/${PATHS[exact.kind](exact)}` : address("/search", { q });
}

/** Renders the region and the datanode that own a key. */
export function owner(item) {
  return [regionLink(item.region_id), " on ", nodeLink(item), " · ", writerBadge(item.writer)];
}

export function list({ q }) {
  const cells = {
    region: (item) => [regionLink(item.region_id)],
    datanode: (item) => [nodeLink(item), [item.zone, item.host, item.addr].filter(Boolean).join(" · ")],
    keyspace: (item) => [link(PATHS.keyspace(item), {}, `keyspace ${item.name}`)],
    replica: (item) => [link("replicas", {}, `replica ${item.name ?? item.addr}`), `${item.state} · ${item.addr}`],
    key: (
      item,
    ) => [["key ", h("code", item.key), " in ", link(`keyspaces/${item.keyspace}`, { key: item.key }, item.keyspace)], owner(item)],
  };
  const cell = (column) => (item) => h("span", cells[item.kind]?.(item)[column]);
  const draw = (data) => [notice(data), table(data.items, null, { Match: cell(0), Details: cell(1) }, "Nothing matches.")];
  return card({ id: "results", title: ["Search for ", h("code", q)] }, answered(ask("search", { q }), draw));
}
