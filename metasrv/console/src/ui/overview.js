// The overview page. Shows, in order: whether all regions are writable, the leader, recent events, and running procedures.

import * as actions from "./actions.js";
import { chart } from "./chart.js";
import { h } from "./dom.js";
import { followerCounts } from "./followers.js";
import { bytes, clock, rate, span } from "./format.js";
import { groups } from "./history.js";
import { hasReplicas, live } from "./live.js";
import { fleet } from "./nodes.js";
import { badge, card, facts, link, prose } from "./parts.js";
import { playground } from "./playground.js";
import { moving } from "./procedures.js";
import { isDown, replicas } from "./replicas.js";
import { banner, causes } from "./verdict.js";

/** Renders a banner if failovers are suspended but no region is waiting for one. */
function held({ causes: shown, failovers_causes, failovers_cure }) {
  const isNew = (hold) => actions.remedies(hold.command).length > 0 && shown.every(({ code }) => code !== hold.code);
  const holds = (failovers_causes ?? []).filter(isNew);
  const isPaused = holds.every(({ code }) => code === "failover_paused" || code === "maintenance");
  // The verdict's cure takes precedence, so that the page never offers two.
  const cure = (live.overview.verdict === "healthy" || !live.overview.cure) && failovers_cure;
  return holds.length > 0 && banner("planned", {}, isPaused ? "Failovers are paused" : "The brake holds failovers", causes(holds, cure));
}

function leadership({ leader, led_ms, leaderless_ms, etcd }) {
  if (leader?.confirmed) return [h("strong", leader.name), h("small", `term ${leader.term}`, led_ms && `, for ${span(led_ms)}`)];
  if (!hasReplicas()) return badge("unknown");
  const why = etcd?.silent.length > 0 && ": etcd is not responding";
  return badge(why ? "lost" : "awaited", ["No leader", leaderless_ms > 0 && ` for ${span(leaderless_ms)}`, why]);
}

function standbys({ members = [], leader, etcd }) {
  const isReady = ({ state, name }) => state === "standby" && leader?.confirmed && !etcd?.silent.some(({ member }) => member === name);
  const down = members.filter(isDown).map(({ name, addr, state }) => h("small", badge(state, `${name ?? addr} is ${state}`)));
  return [h("strong", members.filter(isReady).map((member) => member.name).join(", ") || "none"), down];
}

function fencingState({ fencing }) {
  if (!fencing) return h("span.dim", "unknown");
  return [h("strong", `${fencing.fencing_storages} of ${fencing.fencing_storages + fencing.leased_storages}`), h("small", "storages")];
}

/** Renders the kind of each storage. */
function fencingCard({ fencing }) {
  return fencing && card({ id: "fencing", title: "Storages" }, h("p", fencing.text));
}

function store({ etcd, causes }) {
  if (!etcd) return h("span.dim", hasReplicas() ? "not in use" : "unknown");
  const size = etcd.size_bytes && h("small", bytes(etcd.size_bytes), etcd.quota_bytes && ` of ${bytes(etcd.quota_bytes)}`);
  if (causes.some((cause) => cause.code === "etcd_full")) return [badge("lost", "out of space"), size];
  if (etcd.silent.length === 0) return [h("strong", etcd.latency_ms ? `responds in ${etcd.latency_ms} ms` : "no response yet"), size];
  const since = etcd.silent.map((replica) => replica.since).sort()[0];
  const who = etcd.silent.map((replica) => replica.member).sort().join(", ");
  return [badge("lost", "not responding"), h("small", `to ${who}, since ${clock(since)}`)];
}

function summary(overview) {
  const { followers_wanted, followers_warm, follower_lag_ms } = overview;
  const load = (name, figure) => [name, h("strong", rate(overview[figure])), chart(name, live.series[figure], live.series.step_ms)];
  const pairs = [
    ["Leader", h("div", { id: "leader" }, leadership(overview))],
    ["Ready standbys", standbys(overview)],
    ["etcd", store(overview)],
    load("Write load", "wcus_per_second"),
    load("Read load", "rcus_per_second"),
    ["Fencing", fencingState(overview)],
    followers_wanted > 0 && ["Followers", followerCounts(followers_wanted, followers_warm, follower_lag_ms)],
  ];
  return h("section.card", { id: "summary", "aria-label": "Leader, etcd and load" }, facts(pairs));
}

/** Renders the warnings that the banner does not already show as causes, and their advice. An outage hides them. */
function warnings({ verdict, warnings, independent_warnings, remedies, problem_remedies }) {
  const advice = remedies.filter((remedy) => !problem_remedies.includes(remedy)).map((remedy) => h("p.dim", prose(remedy)));
  const items = independent_warnings.map((warning) => h("p", prose(warning)));
  return verdict !== "unhealthy" && warnings.length > 0 && card({ id: "warnings", title: "Warnings" }, items, advice);
}

export function page() {
  const { overview, history } = live;
  const still = overview.procedure_count === 0 && h("span.dim", "No procedures are running");
  const happened = card({ id: "events", title: link("history", {}, "Recent events"), aside: still }, groups(history));
  const work = moving(overview.procedures, overview.procedure_count ?? 0);
  const operate = card({ title: "Actions" }, actions.lines(actions.ofCluster(overview)));
  const right = h("div.stack", work, happened);
  const columns = h("div.columns.mirrored", right, h("div.stack", fleet(), replicas(), fencingCard(overview), operate, warnings(overview)));
  return [held(overview), summary(overview), live.playground && playground(), columns];
}
