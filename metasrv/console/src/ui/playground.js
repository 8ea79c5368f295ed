// The playground's section of the overview page: writer statistics, the tour, and buttons that inject faults.

import * as actions from "./actions.js";
import { post } from "./api.js";
import { chart } from "./chart.js";
import { h } from "./dom.js";
import { number } from "./format.js";
import { isLive, live } from "./live.js";
import { badge, card, command, failure, prose } from "./parts.js";

const VERBS = { up: ["Kill", "Pause"], paused: ["Kill", "Resume"], killed: ["Start"], ended: ["Start"] };

const hasShortCommands = () => live.playground.command === "metasrv playground {}";

function process({ name, what, state }) {
  const { leader } = live.overview;
  const verbs = VERBS[state] ?? [];
  const line = (verb) => live.playground.command.replace("{}", `${verb.toLowerCase()} ${name}`);
  const button = (verb) => {
    const onclick = () => post("playground", { do: verb.toLowerCase(), name }).catch((error) => actions.show(verb, failure(error)));
    return h("button", { onclick, title: line(verb), "aria-label": `${verb} ${name}`, "data-action": "playground" }, verb);
  };
  const role = leader?.confirmed && leader.name === name ? h("strong", "leader") : h("span.dim", what);
  // With --dir, the commands are too long for a row. The card then shows one example.
  const lines = hasShortCommands() && h("small", verbs.map((verb) => h("code", line(verb))));
  return h(
    "li",
    { key: name },
    h("span", h("strong", name), " ", role),
    badge(state),
    h("span.beside", isLive() && verbs.map(button)),
    lines,
  );
}

function writer({ acknowledged, lost, longest_gap: gap, writes, marks, second }) {
  const where = [gap.region_id && `region ${gap.region_id}`, gap.when && `when ${gap.when}`].filter(Boolean).join(", ");
  const shown = marks.map((mark) => [writes.length - (second - mark.second), mark.what]).filter(([index]) => index >= 0);
  const tally = [`${number(acknowledged)} acknowledged · `, badge(lost ? "lost" : "alive", `${number(lost)} lost`)];
  return [
    h("p", { id: "writer" }, h("strong", tally, ` · longest pause ${gap.ms} ms`), where && ` (${where})`),
    chart("writes", writes, 1000, shown),
    h("small", "Writes per second", shown.length > 0 && `. Marks: ${shown.map(([, what]) => what).join("; ")}`),
  ];
}

export function playground() {
  const state = live.playground;
  const tour = [h("h3", "Things to try"), h("ol.tour", state.tour.map((step) => h("li", prose(`${step}.`))))];
  const latest = state.latest && h("small", "Latest event: ", state.latest);
  const keys = state.try && [h("h3", "Put and get a key"), state.try.map((line) => command(line))];
  const example = !hasShortCommands() && command(state.command.replace("{}", "kill leader"));
  const processes = card({ title: "Playground" }, h("ul.processes", state.processes.map(process)), example, keys);
  return h("div.columns.mirrored", card({ title: "Writer", class: "writer" }, writer(state), latest, tour), processes);
}
