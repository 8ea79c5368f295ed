// The health banner: the verdict, its causes, and one cure.

import * as actions from "./actions.js";
import { h } from "./dom.js";
import { age, capital, clock, number, span } from "./format.js";
import { hasReplicas, isLive, live, now, silenceMs } from "./live.js";
import { command, link, prose, tone } from "./parts.js";

const SIGNS = { good: "✔", warn: "!", bad: "✖", plain: "?" };

/** Returns the health verdict as one sentence. */
export function headline() {
  const { verdict, regions, summary } = live.overview;
  if (!hasReplicas()) return "No replica responds";
  return verdict === "healthy" && regions > 1 ? `All ${number(regions)} regions can be written to` : capital(summary);
}

/** Renders causes, and then the cure that the server chose for them. The advice comes first, because it holds the command's condition. */
export function causes(list, cure) {
  const when = ({ member, actor, since, until }) => {
    if (member) return ` (reported by ${member})`;
    return actor && until ? ` (until ${clock(until)})` : since && ` (since ${clock(since)})`;
  };
  const why = list.length > 0 && [h("dt", "Cause"), h("dd", list.map((cause) => h("p", prose(capital(cause.text)), when(cause))))];
  const line = cure?.command && command(cure.command, actions.remedies(cure.command).map(actions.button));
  const what = cure && [h("dt", "Do"), h("dd.cure", cure.advice && h("p", prose(cure.advice)), line)];
  return (why || what) && h("dl.causes", why, what);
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
  const asOf = (time) => time && `The data on this page is from ${clock(time)}, ${age(time)} ago. `;
  if (!isLive()) {
    const why = live.error?.isFromProxy && `${capital(live.error.message)}. `;
    const last = h("p", why, asOf(overview.replicas_as_of ?? overview.at), "Open the console of another replica, or run:");
    return box("unknown", `No connection for ${span(silenceMs())}`, last, command("metactl status"));
  }
  if (!hasReplicas()) {
    const advice = h("p", asOf(overview.replicas_as_of), "Start the replicas if they are down. To check each address, run:");
    return banner("lost", { id: "verdict", "data-verdict": overview.verdict }, headline(), advice, command("metactl doctor"));
  }
  if (briefly) return overview.verdict !== "healthy" && box(overview.verdict, link("", {}, prose(headline())));
  const isWell = overview.verdict === "healthy";
  const writer = overview.verdict === "settling" ? "unconfirmed,opening,moving" : "none,in_doubt";
  const leftMs = Math.max(...overview.causes.map((cause) => Date.parse(cause.until) || 0)) - now();
  const lasting = overview.verdict_since && `, for ${age(overview.verdict_since)}`;
  const time = tone(overview.verdict) === "warn" && leftMs > 0 ? `, ${span(leftMs)} left` : lasting;
  const sentence = prose(headline());
  const heading = overview.leader?.confirmed ? [link("regions", { writer: !isWell && writer }, sentence), !isWell && time] : sentence;
  const problems = overview.verdict === "unhealthy" ? overview.problems.filter((problem) => problem !== overview.summary) : [];
  return box(overview.verdict, heading, causes([...overview.causes, ...problems.map((text) => ({ text }))], !isWell && overview.cure));
}
