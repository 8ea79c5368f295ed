// The history page: one line per group of events with the same cause, linked to the individual events.

import { h } from "./dom.js";
import { clock, spaced, typedTime } from "./format.js";
import { ask } from "./live.js";
import { answered, card, command, filters, link, nodeLink, notice, pager, regionLink, table, verbatim } from "./parts.js";

const actor = (event) => `${event.actor ?? "unknown"}${event.via ? ` via ${event.via}` : ""}`;
const time = ({ at }) => h("time", { datetime: at }, at && clock(at));

/** Renders a response of `/events?grouped=true`. */
export function groups({ items, next, partial, stale_because }, none = "There are no events.") {
  if (!items) return h("p.dim", "Loading…");
  const item = (group) => {
    const what = h("p", link(`history/${group.group}`, {}, group.what), group.actor !== "metasrv" && h("span.dim", ` by ${actor(group)}`));
    return h("li", { key: group.group }, time(group), h("div", what, h("p.dim", verbatim(group.why))));
  };
  return [
    stale_because && h("p.dim", { title: stale_because }, "Newer events may be missing, because the store cannot be read."),
    items.length > 0 ? h("ol.events", items.map(item)) : !stale_because && none && h("p.dim", none),
    partial && !next && h("p.dim", "Older events are not shown or counted here. Run ", h("code", "metactl events"), " to list them."),
  ];
}

/** Renders a card with the latest event groups that match a filter. */
export function related(title, filter, none) {
  const answer = ask("events", { ...filter, grouped: true, limit: 8 });
  return card({ title: link("history", filter, title) }, answered(answer, (data) => groups(data, none)));
}

export function list(query) {
  const fields = [
    ["find", "Text", "lost"],
    ["kind", "Kind", "node_lost"],
    ["node", "Datanode", "d2"],
    ["region", "Region", "7"],
    ["actor", "By", "ops1"],
    ["since", "Since", "10m or 14:00"],
    ["until", "Until", "14:30"],
  ];
  const answer = ask("events", { ...query, grouped: true, since: typedTime(query.since), until: typedTime(query.until) });
  const draw = (data) => [notice(data), groups(data, !data.notice && "No events match these filters."), pager("history", query, data.next)];
  return card({ title: "History" }, filters("history", query, fields), answered(answer, draw), command("metactl events"));
}

export function one(group, query) {
  const columns = {
    Time: time,
    Event: (event) => h("strong", spaced(event.kind)),
    Region: (event) => regionLink(event.region_id),
    Datanode: (event) => [nodeLink(event, event.from_node_id), event.from_node_id && event.node_id && " → ", nodeLink(event)],
    Epoch: (event) => event.epoch,
    By: actor,
    Reason: (event) => event.why,
  };
  const draw = ({ items, next }) => [table(items, null, columns), pager(`history/${group}`, query, next)];
  return card(
    { title: "Individual events" },
    answered(ask("events", { group, after: query.after }), draw),
    command("metactl events --each"),
  );
}
