// The balancing page: the mode, who set it, and the planner's next moves.

import { h } from "./dom.js";
import { capital, clock, counted } from "./format.js";
import { related } from "./history.js";
import { ask } from "./live.js";
import { answered, card, command, facts, nodeLink, prose, regionLink, table } from "./parts.js";

// Each request makes the leader walk all regions, so changes of the cluster trigger no earlier one.
const REFRESH_MS = 10_000;

function plan(balance, query) {
  const cluster = { cluster_id: query.cluster ?? "0" };
  const setBy = balance.is_default ? "default" : balance.actor ?? "an operator";
  const detail = balance.is_default ? "no operator has set a mode" : [clock(balance.since), balance.reason && `: ${balance.reason}`];
  const about = facts([
    ["Mode", h("strong", balance.mode)],
    ["Set by", setBy, h("small", detail)],
    ["Running", counted(balance.running, "migration")],
  ]);
  const columns = {
    Region: (move) => regionLink(move.region_id),
    Move: (move) => [nodeLink(cluster, move.from_node_id), " → ", nodeLink(cluster, move.to_node_id)],
    Rule: (move) => move.rule,
    Why: (move) => move.why,
  };
  return [
    about,
    h("p.why", prose(`${capital(balance.summary)}.`)),
    balance.paused && h("p", `Paused: ${balance.paused}`),
    command(`metactl balance ${balance.mode === "on" ? "off" : "on"}`),
    balance.moves.length > 0 && table(balance.moves, (move) => move.region_id, columns),
    balance.left_out.length > 0 && [h("h3", "Skipped"), balance.left_out.map((why) => h("p.dim", prose(why)))],
  ];
}

export function list(query) {
  const answer = ask("balance", { cluster: query.cluster }, REFRESH_MS, { isCostly: true });
  const aside = h("span.dim", `refreshed every ${REFRESH_MS / 1000} s`);
  const next = card({ id: "balance", title: "Balancing", aside }, answered(answer, (balance) => plan(balance, query)));
  return h("div.columns", next, related("Recent moves and mode changes", { kind: "balance_changed,region_unpinned,migration_begun" }));
}
