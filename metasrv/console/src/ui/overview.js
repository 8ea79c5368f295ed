// The overview page. Shows, in order: whether all regions are writable, the leader, recent events, and running procedures.

import * as actions from "./actions.js";
import { h } from "./dom.js";
import { followerCounts } from "./followers.js";
import { bytes, clock, rate, span } from "./format.js";
import { groups } from "./history.js";
import { live } from "./live.js";
import { fleet } from "./nodes.js";
import { badge, card, curve, facts, link } from "./parts.js";
import { playground } from "./playground.js";
import { moving } from "./procedures.js";
import { banner, causes } from "./verdict.js";

/** Renders a banner if failovers are suspended but no region is waiting for one. */
function held({ causes: told, failovers_causes }) {
  const holds = (failovers_causes ?? []).filter((hold) => actions.remedy(hold.command) && told.every(({ code }) => code !== hold.code));
  return holds.length > 0 && banner("planned", {}, "Failovers are held", causes(holds));
}

function leadership({ leader, led_ms, leaderless_ms, etcd }) {
  if (leader?.confirmed) return [h("strong", leader.name), h("small", `term ${leader.term}`, led_ms && `, for ${span(led_ms)}`)];
  const why = etcd?.silent.length > 0 && ": etcd does not answer";
  return badge(why ? "lost" : "awaited", ["No leader", leaderless_ms > 0 && ` for ${span(leaderless_ms)}`, why]);
}

function standbys({ replicas, leader, etcd }) {
  const others = replicas.filter((replica) => replica.role !== "leader");
  const isReady = ({ role, name }) => role === "follower" && leader?.confirmed && !etcd?.silent.some(({ member }) => member === name);
  const ready = others.filter(isReady).map((replica) => replica.name).sort();
  const silent = others.filter((replica) => !replica.answers).map((replica) => h("small", `${replica.addr} does not answer`));
  return [h("strong", ready.join(", ") || "none"), silent];
}

function store({ etcd, causes }) {
  if (!etcd) return h("span.dim", "none reported");
  const size = etcd.size_bytes && h("small", bytes(etcd.size_bytes), etcd.quota_bytes && ` of ${bytes(etcd.quota_bytes)}`);
  if (causes.some((cause) => cause.code === "etcd_full")) return [badge("lost", "out of space"), size];
  if (etcd.silent.length === 0) return [h("strong", etcd.latency_ms ? `answers in ${etcd.latency_ms} ms` : "no answer yet"), size];
  const since = etcd.silent.map((replica) => replica.since).sort()[0];
  const who = etcd.silent.map((replica) => replica.member).sort().join(", ");
  return [badge("lost", "does not answer"), h("small", `${who}, since ${clock(since)}`)];
}

function summary(overview) {
  const { followers_wanted, followers_warm, follower_lag_ms } = overview;
  const load = (name, figure) => [name, h("strong", rate(overview[figure])), curve(name, live.series[figure])];
  const pairs = [
    ["Leader", h("div", { id: "leader" }, leadership(overview))],
    ["Ready to lead", standbys(overview)],
    ["etcd", store(overview)],
    load("Write load", "wcus_per_second"),
    load("Read load", "rcus_per_second"),
    followers_wanted > 0 && ["Followers", followerCounts(followers_wanted, followers_warm, follower_lag_ms)],
  ];
  return h("section.card", { id: "summary", "aria-label": "Leader, etcd and load" }, facts(pairs));
}

/** Renders the warnings that the banner does not already show as causes, and the advice for all warnings. */
function warnings({ warnings, independent_warnings, remedies, problem_remedies }) {
  const advice = remedies.filter((remedy) => !problem_remedies.includes(remedy)).map((remedy) => h("p.dim", remedy));
  return warnings.length > 0 && card({ title: "Warnings" }, independent_warnings.map((warning) => h("p", warning)), advice);
}

export function page() {
  const { overview, history } = live;
  const still = overview.procedure_count === 0 && h("span.dim", "Nothing is moving");
  const happened = card({ id: "events", title: link("history", {}, "What happened"), aside: still }, groups(history));
  const work = moving(overview.procedures, overview.procedure_count ?? 0);
  const operate = card({ title: "Operate" }, actions.lines(actions.ofCluster(overview)));
  const columns = h("div.columns.mirrored", h("div.stack", work, happened), h("div.stack", fleet(), operate, warnings(overview)));
  return [held(overview), summary(overview), live.playground && playground(), columns];
}
