// Charts of rates over time. The newest sample is on the right, and a missing sample is a gap.

import { h } from "./dom.js";
import { rate, span } from "./format.js";

/** Returns the top of a scale: the lowest round number that is not below any of the values. */
export function scaleTop(values) {
  const highest = Math.max(1, ...values.filter(Number.isFinite));
  const power = 10 ** Math.floor(Math.log10(highest));
  return [1, 2, 3, 4, 5, 6, 8, 10].find((factor) => factor * power >= highest) * power;
}

/** Renders samples on a scale from 0 to `top`, without labels. Each mark is [sample index, text]. */
export function curve(name, samples, top, { length = samples?.length, marks = [] } = {}) {
  if (!samples?.some(Number.isFinite)) return null;
  const x = (index) => (100 * (index + length - samples.length) / length).toFixed(1);
  let [line, area] = ["", ""];
  samples.forEach((sample, index) => {
    if (sample === null) return;
    const y = (97 - 94 * sample / top).toFixed(1);
    line += `${Number.isFinite(samples[index - 1]) ? "L" : "M"}${x(index)} ${y}H${x(index + 1)}`;
    area += `M${x(index)} 100V${y}H${x(index + 1)}V100Z`;
  });
  const label = `${name}: now ${rate(samples.at(-1))}, at most ${rate(Math.max(...samples))}`;
  const mark = ([index, text]) => h("path.mark", { d: `M${x(index)} 0V100` }, h("title", text));
  const frame = { viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", "aria-label": label };
  return h("svg.curve", frame, h("path.area", { d: area }), h("path.line", { d: line }), marks.map(mark));
}

/** Renders samples that are `stepMs` apart, with a scale and a time axis. */
export function chart(name, samples, stepMs, marks) {
  const top = scaleTop(samples ?? []);
  const picture = curve(name, samples, top, { marks });
  const axis = (name, ...labels) => h("div", { class: name }, labels.map((label) => h("span", label)));
  return picture && h("div.chart", picture, axis("scale", rate(top), "0"), axis("period", `${span(samples.length * stepMs)} ago`, "now"));
}
