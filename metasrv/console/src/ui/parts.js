// UI components shared by several pages.

import { address } from "./api.js";
import { h } from "./dom.js";
import { capital, rate, spaced } from "./format.js";

const TONES = {
  good: ["healthy", "alive", "confirmed", "up", "warm"],
  warn: [
    "settling",
    "planned",
    "silent",
    "awaited",
    "restarting",
    "unconfirmed",
    "opening",
    "moving",
    "paused",
    "probation",
    "degraded",
    "loading",
    "pending",
    "absent",
  ],
  bad: ["unhealthy", "lost", "in_doubt", "none", "killed", "ended", "impaired", "writes_stuck", "failed"],
};

/** Returns the CSS class that sets the shape and colour of a state. */
export const tone = (state) => Object.keys(TONES).find((tone) => TONES[tone].includes(state)) ?? "plain";
export const badge = (state, text = spaced(state)) => h("span.state", { class: tone(state) }, text);

export const link = (path, parameters, ...text) => h("a", { href: address(`#/${path}`, parameters) }, text);
/** Returns the cluster id of a row as a URL parameter, or null for the default cluster. */
export const clusterOf = (row) => row.cluster_id === "0" ? null : row.cluster_id;
export const regionLink = (id) => id && link(`regions/${id}`, {}, `region ${id}`);

export function nodeLink(row, id = row.node_id) {
  const cluster = clusterOf(row);
  return id && link(`nodes/${id}`, { cluster }, `datanode ${id}`, cluster && ` of cluster ${cluster}`);
}

/** Renders a card with a heading, and optional `aside` content next to the heading. */
export function card({ title, aside, ...attributes }, ...content) {
  return h("section.card", attributes, h("div.head", h("h2", title), aside), content);
}

/** Renders a definition list of names and values. */
export function facts(pairs) {
  return h("dl.facts", pairs.map((pair) => pair && h("div", h("dt", pair[0]), h("dd", pair.slice(1)))));
}

/** Renders a table. `columns` maps each title to a function from row to cell. On a phone, plain text cells are prefixed with the title. */
export function table(rows, key, columns, none = "None.") {
  if (rows.length === 0) return h("p.dim", none);
  const cell = (title, content) => h("td", { "data-title": content && typeof content !== "object" ? title : null }, content);
  const cells = (row) => Object.entries(columns).map(([title, of]) => cell(title, of(row)));
  const head = h("tr", Object.keys(columns).map((title) => h("th", { scope: "col" }, title)));
  return h("table", h("thead", head), h("tbody", rows.map((row, index) => h("tr", { key: key?.(row) ?? index }, cells(row)))));
}

/** Renders a shell command with a button that copies it. */
export function command(line, button) {
  const copy = ({ currentTarget }) => {
    // The clipboard API is unavailable on plain HTTP. The selection also shows the user what was copied.
    getSelection().selectAllChildren(currentTarget.previousSibling);
    document.execCommand("copy");
  };
  const copier = h("button.quiet", { type: "button", onclick: copy, "aria-label": `Copy ${line}` }, "Copy");
  // Prevent line breaks at the hyphens of a flag.
  const words = line.split(/(--[a-z]{1,12})/).map((part, index) => index % 2 ? h("span.flag", part) : part);
  return h("div.command", { key: line }, h("code", words), copier, button);
}

export function failure(error) {
  const message = error instanceof Error ? "the console does not answer" : error.message;
  return h("div.failure", h("p", `${capital(message)}.`), error.command && command(error.command));
}

/** Renders a response with `draw` once it has arrived, and otherwise an error or a loading message. */
export function answered({ data, error }, draw) {
  if (error) return failure(error);
  return data ? draw(data) : h("p.dim", "Loading…");
}

/** Renders links to the first and the next page of a list. */
export function pager(path, query, next) {
  const first = query.after && link(path, { ...query, after: null }, "First page");
  return h("p.pager", first, next && link(path, { ...query, after: next }, "Next page"));
}

/** Renders a form that puts its values into the URL. Each field is [name, label, example or list of choices]. */
export function filters(path, query, fields, submit = "Filter") {
  const onsubmit = (event) => {
    event.preventDefault();
    location.hash = address(`/${path}`, { cluster: query.cluster, ...Object.fromEntries(new FormData(event.target)) });
  };
  const input = (name, hint) => {
    if (!Array.isArray(hint)) return h("input", { name, value: query[name], placeholder: `e.g. ${hint}`, autocomplete: "off" });
    const option = (value) => h("option", { value, selected: value === query[name] }, spaced(value).replaceAll(",", " or ") || "any");
    return h("select", { name }, [...new Set(["", ...hint, query[name] ?? ""])].map(option));
  };
  const inputs = fields.map(([name, label, hint]) => h("label", label, input(name, hint)));
  return h("form.filters", { onsubmit, key: address(path, query) }, inputs, h("button", submit));
}

/** Renders a stacked bar. Each part is [CSS class, amount]. */
export function bar(parts, whole) {
  let end = 0;
  const part = ([name, amount]) => {
    const width = amount > 0 ? Math.max(1, 100 * amount / whole) : 0;
    end += width;
    return h("rect", { class: name, x: `${Math.min(end, 100) - width}%`, width: `${width}%`, height: "100%" });
  };
  return h("svg.bar", { "aria-hidden": "true" }, parts.map(part));
}

function trend(values) {
  const mean = values.reduce((sum, value) => sum + value, 0) / values.length;
  if (values.at(-1) > mean * 1.25) return "rising";
  return values.at(-1) < mean * 0.8 ? "falling" : "steady";
}

/** Renders a chart of rates over time, newest on the right. A missing sample is a gap. Each mark is [sample index, text]. */
export function curve(name, samples, marks = []) {
  const known = (samples ?? []).filter(Number.isFinite);
  if (known.length === 0) return null;
  const top = Math.max(1, ...known) * 1.15;
  const x = (index) => (100 * index / samples.length).toFixed(1);
  let [line, area] = ["", ""];
  samples.forEach((sample, index) => {
    if (sample === null) return;
    const y = (97 - 97 * sample / top).toFixed(1);
    line += `${Number.isFinite(samples[index - 1]) ? "L" : "M"}${x(index)} ${y}H${x(index + 1)}`;
    area += `M${x(index)} 100V${y}H${x(index + 1)}V100Z`;
  });
  const label = `${name} ${rate(samples.at(-1))}, ${trend(known)}`;
  const mark = ([index, text]) => h("path.mark", { d: `M${x(index)} 0V100` }, h("title", text));
  const frame = { viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", "aria-label": label };
  return h("svg.curve", frame, h("path.area", { d: area }), h("path.line", { d: line }), marks.map(mark));
}
