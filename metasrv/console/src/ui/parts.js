// UI components shared by several pages.

import { address } from "./api.js";
import { h } from "./dom.js";
import { capital, spaced } from "./format.js";
import { live } from "./live.js";

const TONES = {
  good: ["healthy", "alive", "confirmed", "up", "warm", "leader", "standby"],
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
  bad: ["unhealthy", "lost", "in_doubt", "none", "killed", "ended", "impaired", "writes_stuck", "failed", "missing", "unreachable"],
};

/** Returns the CSS class that sets the shape and colour of a state. */
export const tone = (state) => Object.keys(TONES).find((tone) => TONES[tone].includes(state)) ?? "plain";
export const badge = (state, text = spaced(state)) => h("span.state", { class: tone(state) }, text);

export const writerBadge = (writer) => badge(writer, writer === "none" ? "no writer" : spaced(writer) || "unknown");

/** Matches a quoted key, a quoted reason, or code. */
const QUOTED = /((?<!\w)'(?:'\\''|[^'])*'|"(?:\\.|[^"\\])*"|`[^`]+`)/;

/** Renders text as it is. Right-to-left text in it cannot reorder its neighbours. */
export const verbatim = (text) => text && h("bdi", { dir: "ltr" }, text);

/** Renders a message from the server, in which backticks enclose code, except in a user's quoted text. */
export const prose = (text) =>
  text && verbatim(text.split(QUOTED).map((part, index) => index % 2 && part[0] === "`" ? h("code", part.slice(1, -1)) : part));
export const sentence = (text) => prose(capital(text).replace(/(?<![.?])$/, "."));

/** Renders the bounds of a key range. The end is exclusive. */
export function keyRange({ start, end, hashed }) {
  if (!start && !end) return "all keys";
  const bound = (key, otherwise) => key ? h("code", key) : otherwise;
  return [hashed ? "hashes from " : "from ", bound(start, "the start"), " to ", bound(end, "the end")];
}

export const link = (path, parameters, ...text) => h("a", { href: address(`#/${path}`, parameters) }, text);
/** Returns the cluster id of a row as a URL parameter, or null for the default cluster. */
export const clusterOf = (row) => row.cluster_id === "0" ? null : row.cluster_id;
export const regionLink = (id) => id && link(`regions/${id}`, {}, `region ${id}`);

/** Returns the name by which `metactl` shows and accepts a sidecar. */
export const shortName = (name, id) => `${name}/${String(id).slice(-6)}`;

export function nodeLink(row, id = row.node_id) {
  const cluster = clusterOf(row);
  const named = id === row.node_id ? row.node_name : id === row.from_node_id && row.from_node_name;
  const name = named || live.nodes[`${row.cluster_id ?? 0}/${id}`]?.node_name;
  const text = name ? h("span.name", { title: `datanode ${id}` }, shortName(name, id)) : `datanode ${id}`;
  return id && link(`nodes/${id}`, { cluster }, text, cluster && ` of cluster ${cluster}`);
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

/** Renders a shell command with a button that copies it. In a playground, metactl gets the flags that reach the playground. */
export function command(plain, button) {
  const metactl = live.playground?.metactl ?? "metactl";
  const line = plain.startsWith("metactl ") ? plain.replace(/(?<=^|&& )metactl(?= )/g, () => metactl) : plain;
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

/** Renders an error. `detail` is the API's message without the name of the invalid field. */
export function failure(error) {
  const message = error instanceof Error ? "the console is not responding" : error.detail ?? error.message;
  return h("div.failure", h("p", sentence(message)), error.command && command(error.command));
}

/** Renders the `notice` of a response, which points out a filter that names nothing. */
export const notice = (data) => data.notice && h("p.notice", { role: "status" }, sentence(data.notice));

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
    const values = [...new FormData(event.target)].map(([name, value]) => [name, value.trim()]);
    location.hash = address(`/${path}`, { cluster: query.cluster, ...Object.fromEntries(values) });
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
