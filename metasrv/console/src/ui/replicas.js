// The list of replicas with their roles and versions.

import { h } from "./dom.js";
import { clock } from "./format.js";
import { live } from "./live.js";
import { badge, card, command, link, table } from "./parts.js";

export const isDown = ({ state }) => state === "missing" || state === "unreachable";

const COLUMNS = {
  Replica: ({ name, addr }) => [h("strong", name ?? addr), name && h("small", addr)],
  Role: ({ state, missing_since }) => [badge(state), missing_since && h("small", `since ${clock(missing_since)}`)],
  Version: ({ version, commit }) => h("div", version ?? "unknown", commit && h("small", "commit ", h("code", commit))),
};

const rows = () => (live.overview.members ?? []).toSorted((one, other) => isDown(other) - isDown(one));

/** Renders the card of the overview page. */
export function replicas() {
  return card({ id: "replicas", title: link("replicas", {}, "Replicas") }, table(rows(), (row) => row.addr, COLUMNS));
}

export function list() {
  const { installation } = live.overview;
  const columns = { ...COLUMNS, Started: ({ started_at }) => started_at && clock(started_at) };
  const aside = installation && h("span.dim", "installation ", h("code", installation));
  return card(
    { id: "replicas", title: "Replicas", aside },
    table(rows(), (row) => row.addr, columns),
    command("metactl member list -o wide"),
  );
}
