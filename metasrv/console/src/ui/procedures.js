// The card that shows running procedures and their progress.

import * as actions from "./actions.js";
import { h } from "./dom.js";
import { age, counted } from "./format.js";
import { bar, card, nodeLink, regionLink } from "./parts.js";

/** Renders the running drains, and the migrations that are not part of a drain. */
export function moving(procedures, count = procedures.length) {
  const item = (work) => {
    const from = nodeLink(work, work.from_node_id);
    const isDrain = work.kind === "drain";
    const what = isDrain ? ["Drain of ", from] : [regionLink(work.region_id), " from ", from, " to ", nodeLink(work, work.to_node_id)];
    const time = work.eta_ms === null && `; started ${age(work.started_at)} ago, no estimate yet`;
    const progress = [isDrain && bar([["accent", work.done]], work.done + work.left), h("p.dim", work.progress, time)];
    return h("li", { key: work.procedure_id }, h("strong", what), progress, actions.lines([actions.cancel(work.procedure_id)]));
  };
  const items = procedures.filter((work) => !work.drain_id).slice(0, 5).map(item);
  const aside = h("span.dim", counted(count, "procedure"));
  return items.length > 0 && card({ id: "moving", title: "Running procedures", aside }, h("ul.work", items));
}
