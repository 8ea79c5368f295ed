// The health banner: the verdict, its causes, and the suggested commands.

import * as actions from "./actions.js";
import { h } from "./dom.js";
import { age, capital, clock, number, span } from "./format.js";
import { isLive, live, now, silenceMs } from "./live.js";
import { command, link, tone } from "./parts.js";

const SIGNS = { good: "✔", warn: "!", bad: "✖", plain: "?" };

/** Returns the health verdict as one sentence. */
export function headline() {
  const { verdict, regions, summary } = live.overview;
  return verdict === "healthy" && regions > 1 ? `All ${number(regions)} regions can be written to` : capital(summary);
}

/** Renders causes with their suggested commands. If a command fixes the problem, purely diagnostic commands are omitted. */
export function causes(list) {
  if (list.length === 0) return null;
  const when = ({ member, actor, since, until }) => {
    if (member) return ` (seen by ${member})`;
    return actor && until ? ` (until ${clock(until)})` : since && ` (since ${clock(since)})`;
  };
  const all = [...new Set(list.map((cause) => cause.command).filter(Boolean))];
  const lines = all.some(actions.remedy) ? all.filter(actions.remedy) : all.slice(0, 1);
  const why = [h("dt", "Cause"), h("dd", list.map((cause) => h("p", cause.text, when(cause))))];
  const what = [h("dt", "Do"), h("dd", lines.map((line) => command(line, actions.button(actions.remedy(line)))))];
  return h("dl.causes", why, lines.length > 0 && what);
}

/** Renders a banner in the colour of a state, with a symbol that conveys the state without colour. */
export function banner(state, attributes, heading, ...content) {
  const sign = h("span.sign", { "aria-hidden": "true" }, SIGNS[tone(state)]);
  return h("section.banner", { ...attributes, class: tone(state) }, h("h2", sign, h("span", heading)), content);
}

/** Renders the health banner at the top of a page. Pages other than the overview set `briefly`. */
export function verdict({ briefly }) {
  const { overview } = live;
  const box = (state, ...content) => banner(state, { id: "verdict", "data-verdict": state }, ...content);
  if (!isLive()) {
    const last = h("p", `Everything here is as of ${clock(overview.at)}. Open another replica, or type:`);
    return box("unknown", `No connection for ${span(silenceMs())}`, last, command("metactl status"));
  }
  if (briefly) return overview.verdict !== "healthy" && box(overview.verdict, link("", {}, headline()));
  const isWell = overview.verdict === "healthy";
  const writer = overview.verdict === "settling" ? "unconfirmed,opening,moving" : "none,in_doubt";
  const leftMs = Math.max(...overview.causes.map((cause) => Date.parse(cause.until) || 0)) - now();
  const lasting = overview.verdict_since && `, for ${age(overview.verdict_since)}`;
  const time = tone(overview.verdict) === "warn" && leftMs > 0 ? `, ${span(leftMs)} left` : lasting;
  const heading = overview.leader?.confirmed ? [link("regions", { writer: !isWell && writer }, headline()), !isWell && time] : headline();
  const problems = overview.problems.filter((problem) => problem !== overview.summary);
  const notes = overview.verdict === "unhealthy" ? [...problems, ...overview.problem_remedies] : [];
  return box(overview.verdict, heading, causes(overview.causes), notes.map((note) => h("p", note)));
}
