// Datanode views: the card on the overview page, the list, and the details of one datanode.

import * as actions from "./actions.js";
import { address } from "./api.js";
import { chart, curve, scaleTop } from "./chart.js";
import { h } from "./dom.js";
import { followerCounts } from "./followers.js";
import { age, bytes, clock, counted, number, rate, spaced, span } from "./format.js";
import { related } from "./history.js";
import { ask, live, now } from "./live.js";
import {
  answered,
  badge,
  bar,
  card,
  clusterOf,
  facts,
  filters,
  link,
  nodeLink,
  notice,
  pager,
  regionLink,
  sentence,
  shortName,
  table,
  tone,
} from "./parts.js";
import { moving } from "./procedures.js";
import { regionTable } from "./regions.js";
import { banner, causes } from "./verdict.js";

const STATES = ["lost", "silent", "restarting", "awaited", "stopped", "unknown", "alive"];

const key = (node) => `${node.cluster_id}/${node.node_id}`;
const byId = (one, other) => one.cluster_id - other.cluster_id || one.node_id - other.node_id;
const titleOf = (node) => node.node_name ? shortName(node.node_name, node.node_id) : `Datanode ${node.node_id}`;
const regionsOf = (node) => ({ node: node.node_id, cluster: node.cluster_id });
// A datanode that sends heartbeats but cannot write is shown with its fault instead of "alive".
const shownState = (node) => (node.state === "alive" && node.fault) || node.state;
const nodeTone = (node) => node.failure ? "bad" : tone(shownState(node));
const workAt = (node, end) => live.overview.procedures.filter((work) => work.cluster_id === node.cluster_id && work[end] === node.node_id);

/** Returns the attributes of a card, marked as stale if its data does not come from a current leader. */
function dated(title, aside) {
  const at = live.overview.nodes_as_of;
  return { title, class: at && "stale", aside: at ? h("span.dim", `as of ${clock(at)}, ${age(at)} ago`) : aside };
}

function state(node) {
  const silentMs = Math.max(0, now() - Date.parse(node.silent_since));
  const left = `${span(node.restarting_ms)} left`;
  const texts = {
    silent: node.silent_since && `silent ${(silentMs / 1000).toFixed(1)} s`,
    lost: node.silent_since ? `LOST ${span(silentMs)}` : "LOST",
    restarting: `restarting, ${left}`,
  };
  const arriving = workAt(node, "to_node_id")[0];
  const notes = [
    node.problem,
    node.duty !== "open" && node.duty,
    node.restarting_ms && node.state !== "restarting" && `restart announced, ${left}`,
    arriving && `region ${arriving.region_id} arriving for ${age(arriving.started_at)}`,
  ];
  const failure = node.failure && h("small", badge("lost", node.failure));
  return [badge(shownState(node), texts[node.state] ?? spaced(shownState(node))), failure, notes.map((note) => note && h("small", note))];
}

/** Renders linked squares, hidden from screen readers and the keyboard. The adjacent link leads to the same data as a table. */
function squares(items) {
  const square = ([href, name, title]) => h("a", { href, class: name, title, tabindex: -1 });
  return h("span.squares", { "aria-hidden": "true" }, items.map(square));
}

function holdings(node, most) {
  const square = ({ region_id: id, writer }) => [`#/regions/${id}`, tone(writer), `region ${id}: writer ${spaced(writer)}`];
  const writable = node.regions_writable ?? 0;
  const parts = [["good", writable], [nodeTone(node) === "bad" ? "bad" : "warn", node.regions - writable]];
  const picture = node.writers ? squares(node.writers.map(square)) : node.regions > 0 && bar(parts, most);
  const limit = node.max_regions && h("span.dim", `limit ${number(node.max_regions)}`);
  return h("div.beside", link("regions", regionsOf(node), counted(node.regions, "region")), limit, picture);
}

function followers(node) {
  const { follower_lag_ms } = live.loads[key(node)] ?? node;
  return followerCounts(node.followers, node.followers_warm, follower_lag_ms);
}

function nodeTable(nodes, none) {
  const most = Math.max(...nodes.map((node) => node.regions));
  // All rows share one scale and one time span, which the column's title states.
  const curves = nodes.map((node) => live.loads[key(node)]?.curve ?? []);
  const [top, length] = [scaleTop(curves.flat()), Math.max(0, ...curves.map((samples) => samples.length))];
  const axes = length > 0 ? ` (last ${span(length * live.series.node_step_ms)}, 0 to ${rate(top)})` : "";
  const load = (node) => {
    const { wcus_per_second, curve: samples } = live.loads[key(node)] ?? node;
    return h("div.beside", h("span", { "data-title": "writes" }, rate(wcus_per_second)), curve("write load", samples, top, { length }));
  };
  const copies = (node) => node.followers > 0 && h("div", { "data-title": "Followers" }, followers(node));
  const menu = (node) => {
    const title = titleOf(node);
    const onclick = () => actions.show(title, actions.lines(actions.ofNode(node)));
    return h("button.quiet", { onclick, "data-action": "menu", "aria-label": `${title}: actions` }, "▾");
  };
  const why = (node) => nodeTone(node) !== "good" && link(`nodes/${node.node_id}`, { cluster: clusterOf(node) }, "Why?");
  const columns = {
    Datanode: (node) => [nodeLink(node), h("small", [node.zone, node.host || node.hostname].filter(Boolean).join(" · "))],
    State: state,
    Regions: (node) => holdings(node, most),
    ...(nodes.some((node) => node.followers) && { Followers: copies }),
    [`Write load${axes}`]: load,
    "": (node) => h("div.beside.end", why(node), actions.mayChange() && menu(node)),
  };
  return table(nodes, key, columns, none);
}

/** Renders a zone as one square per datanode, or as a single bar if the stream does not include all datanodes. */
function zone({ zone: name, datanodes: counts }, nodes) {
  const states = STATES.filter((state) => counts[state]);
  const whole = states.reduce((sum, state) => sum + counts[state], 0);
  const cell = (node) => {
    const title = `datanode ${node.node_id}: ${spaced(shownState(node))}`;
    return [address(`#/nodes/${node.node_id}`, { cluster: clusterOf(node) }), nodeTone(node), title];
  };
  const picture = nodes.length === live.overview.datanodes
    ? squares(nodes.filter((node) => (node.zone ?? "") === name).sort(byId).map(cell))
    : bar(states.map((state) => [tone(state), counts[state]]), whole);
  const links = states.map((state) => link("nodes", { zone: name, state }, badge(state, `${number(counts[state])} ${state}`)));
  return h("div.zone", { key: name }, h("div.beside", h("strong", name || "No zone"), links), picture);
}

/** Renders the datanode card of the overview page. */
export function fleet() {
  const { datanodes, zones, regions, leader } = live.overview;
  const all = Object.values(live.nodes).filter(Boolean);
  const rows = live.order.worst.map((key) => live.nodes[key]).filter(Boolean);
  const counts = [link("nodes", {}, counted(datanodes, "datanode")), " · ", link("regions", {}, counted(regions ?? 0, "region"))];
  const many = rows.length < datanodes && [zones.map((each) => zone(each, all)), h("h3", `The ${rows.length} least healthy`)];
  const none = leader?.confirmed ? "No datanode has connected yet." : "The datanodes are unknown without a leader.";
  return card({ id: "datanodes", ...dated("Datanodes", leader?.confirmed && h("span", counts)) }, many, nodeTable(rows, none));
}

export function list(query) {
  const fields = [["find", "Host or address", "h2"], ["zone", "Zone", "z1"], ["state", "State", STATES]];
  const answer = ask("nodes", { ...query, role: "datanode", order: "worst" }, 2000);
  const draw = (data) => [notice(data) || nodeTable(data.items, "No datanodes match these filters."), pager("nodes", query, data.next)];
  return card(dated("Datanodes, least healthy first"), filters("nodes", query, fields), answered(answer, draw));
}

function mayStop(node) {
  const name = titleOf(node);
  const own = causes(node.causes ?? [], node.cure);
  // Also check the live verdict, because `may_stop` may be several seconds old.
  const isSafe = node.may_stop && live.overview.verdict === "healthy";
  const why = h("p", sentence(isSafe === node.may_stop ? node.may_stop_why : live.overview.summary));
  const steps = node.node_name
    ? "SIGTERM moves its regions first. The open streams that it owns or relays, such as WebSockets, end, and their clients must reconnect."
    : node.regions > 0 && "Drain it first, so that no write has to wait for a failover.";
  const advice = isSafe && steps && h("p", steps);
  const heading = isSafe ? `${name} can be stopped now` : `${name} should not be stopped now`;
  if (["lost", "stopped"].includes(node.state)) return banner(node.state, { id: "may-stop" }, `${name} is ${node.state}`, own || why);
  return banner(isSafe ? "healthy" : "planned", { id: "may-stop" }, heading, why, advice, own);
}

function hotRegions(regions) {
  const hotKey = ({ hot_key, hot_key_truncated, hot_key_percent }) =>
    hot_key && [h("code", hot_key, hot_key_truncated && "…"), h("small", `${hot_key_percent}% of the region's load`)];
  const columns = {
    Region: (region) => [regionLink(region.region_id), h("small", region.keyspace)],
    Writes: (region) => rate(region.writes_per_second),
    Reads: (region) => rate(region.reads_per_second),
    "Hottest key": hotKey,
  };
  return card({ title: "Busiest regions" }, table(regions, (region) => region.region_id, columns));
}

/** Renders the busiest regions from the leader's live figures, or else from the stored statistics. */
function busiest({ hot_regions, busiest, busiest_at }) {
  if (hot_regions?.length > 0) return hotRegions(hot_regions);
  const columns = {
    Region: (region) => regionLink(region.region_id),
    Writes: (region) => number(region.wcus),
    Reads: (region) => number(region.rcus),
    Size: (region) => bytes(region.approximate_bytes),
  };
  if (!busiest?.length) return null;
  return card(
    { title: "Busiest regions", aside: h("span.dim", `in one heartbeat, as of ${clock(busiest_at)}`) },
    table(busiest, null, columns),
  );
}

function details(node) {
  const series = ask("series", regionsOf(node)).data;
  const load = (name, figure) => [name, h("strong", rate(node[figure])), chart(name, series?.[figure], series?.step_ms)];
  const checks = [
    node.storage_check ? `storage check ${node.storage_check}` : "no storage check",
    node.stuck_regions > 0 && `, stuck writes in ${counted(node.stuck_regions, "region")}`,
  ];
  const about = facts([
    ["State", state(live.nodes[key(node)] ?? node)],
    node.fitness && node.state === "alive" && ["Fitness", node.fitness, h("small", checks)],
    node.followers > 0 && ["Followers", followers(node)],
    ["Machine", node.host || node.hostname, node.zone && ` in ${node.zone}`, h("small", node.addr)],
    ["Version", node.version || "unknown", node.commit && h("small", "commit ", h("code", node.commit))],
    ["Size", bytes(node.approximate_bytes)],
    load("Write load", "wcus_per_second"),
    load("Read load", "rcus_per_second"),
  ]);
  const probed = node.node_name && node.port_probe === "fencing_off" ? "not used" : spaced(node.port_probe ?? "");
  const probe = node.port_probe_meaning && [
    h("p.why", { id: "port-probe" }, h("strong", `Port probe: ${probed}. `), sentence(node.port_probe_meaning)),
    node.port_probe_advice && h("p", sentence(node.port_probe_advice)),
  ];
  const limit = node.max_regions && `, limit ${number(node.max_regions)}`;
  const aside = link("regions", regionsOf(node), counted(node.regions, "region"), limit);
  const regions = card({ title: "Regions", aside }, answered(ask("regions", { ...regionsOf(node), limit: 20 }), regionTable));
  const left = h("div.stack", card({ title: "Actions" }, actions.lines(actions.ofNode(node))), regions, busiest(node));
  const right = h("div.stack", moving(workAt(node, "from_node_id")), related("Recent events", { node: node.node_id }));
  const title = node.node_name ? `${titleOf(node)} (datanode ${node.node_id})` : titleOf(node);
  return [mayStop(node), card(dated(title), about, probe), h("div.columns", left, right)];
}

export function one(id, { cluster }) {
  return answered(ask(`nodes/${id}`, { cluster }), details);
}
