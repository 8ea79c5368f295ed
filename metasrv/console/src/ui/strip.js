// A keyspace as a strip: its regions in key order, coloured by load, with marks for missing writers and the hottest key.
// The server groups the regions of a large keyspace into cells. Such a cell links to a strip of only its regions.

import { address } from "./api.js";
import { scaleTop } from "./chart.js";
import { h, redraw } from "./dom.js";
import { age, counted, number, rate } from "./format.js";
import { live } from "./live.js";
import { badge, keyRange, link, nodeLink, regionLink } from "./parts.js";

// Number of colours for loads above zero. style.css defines them.
const LEVELS = 5;
// Number of unwritable key ranges that are listed. A link leads to the rest.
const LISTED_OUTAGES = 6;
// Minimum widths in pixels: of a cell, of a cell that shows its region's id, and between two labelled bounds.
const [CELL_PX, LABELLED_CELL_PX, BOUND_PX] = [9, 56, 150];

const stripPx = () => Math.min(innerWidth, 1400) - 60;
/** Returns the number of cells that fit. It is a power of two, so that browsers of similar widths share the server's cache. */
export const cellLimit = () => 2 ** Math.floor(Math.log2(Math.max(16, stripPx() / CELL_PX)));

// The position of the cell that was last hovered or focused.
let selected = null;
addEventListener("hashchange", () => selected = null, { capture: true });

const covers = (cell, position) => Number.isFinite(position) && position >= cell.position && position < cell.position + cell.regions;
const target = (name, { regions, region_id, position }) =>
  regions === 1 ? `#/regions/${region_id}` : address(`#/keyspaces/${name}`, { from: String(position), count: regions });
const keyText = ({ key, truncated }) => truncated ? `${key}…` : key;

function faults({ regions, without_writer, in_doubt }) {
  const text = (count, what) => regions === 1 ? what : `${number(count)} with ${what}`;
  return [
    without_writer > 0 && ["none", text(without_writer, "no writer")],
    in_doubt > 0 && ["in_doubt", text(in_doubt, "writer in doubt")],
  ]
    .filter(Boolean);
}

/** Returns the description of a cell as plain text, for screen readers. */
function label(cell, hotKey) {
  const what = cell.regions === 1 ? `region ${cell.region_id}` : `${counted(cell.regions, "region")}, busiest`;
  const keys = `${cell.hashed ? "hashes" : "keys"} from ${cell.start ?? "the start"} to ${cell.end ?? "the end"}`;
  const notes = [...faults(cell).map(([, text]) => text), hotKey && `hottest key ${keyText(hotKey)}`];
  return [`${what}: load ${rate(cell.load)}`, keys, ...notes].filter(Boolean).join(", ");
}

function details(cell) {
  const region = [regionLink(cell.region_id), " on ", nodeLink({}, cell.node_id), `, load ${rate(cell.load)}`];
  const what = cell.regions === 1 ? region : [`${counted(cell.regions, "region")}. Busiest: `, region];
  return [h("span", what), h("span", keyRange(cell)), faults(cell).map(([state, text]) => badge(state, text))];
}

function onkeydown(event) {
  const { target, currentTarget: strip } = event;
  const cells = { ArrowLeft: target.previousSibling, ArrowRight: target.nextSibling, Home: strip.firstChild, End: strip.lastChild };
  if (!(event.key in cells) || event.altKey || event.metaKey) return;
  event.preventDefault();
  cells[event.key]?.focus();
}

function picture(name, { cells, hot_key }, top) {
  const cellPx = stripPx() / cells.length;
  const cellsPerBound = Math.ceil(BOUND_PX / cellPx);
  const tabStop = cells.find((cell) => cell.position === selected) ?? cells[0];
  const draw = (cell, index) => {
    const hotKey = covers(cell, hot_key?.position) && hot_key;
    const fault = cell.without_writer ? "down" : cell.in_doubt > 0 && "doubt";
    // The hatching covers as many quarters of the cell as are affected: at least one, and all four only if every region is.
    const quarters = Math.max(1, Math.floor(4 * (cell.without_writer + cell.in_doubt) / cell.regions));
    const level = cell.load === null && !fault ? "unknown" : `load${Math.ceil(LEVELS * cell.load / top)}`;
    const select = () => {
      selected = cell.position;
      redraw();
    };
    const attributes = {
      key: cell.position,
      href: target(name, cell),
      class: [level, cell.position === selected && "selected"].filter(Boolean).join(" "),
      tabindex: cell === tabStop ? 0 : -1,
      "aria-label": label(cell, hotKey),
      onmouseenter: select,
      onfocus: select,
    };
    const hasBound = index % cellsPerBound === 0 && (index === 0 || index + cellsPerBound <= cells.length);
    return h("a", attributes, [
      fault && h("span.fault", { class: `${fault} quarters${quarters}` }),
      cell.regions === 1 && cellPx >= LABELLED_CELL_PX && h("span.id", cell.region_id, fault && (fault === "down" ? " ✖" : " ?")),
      hotKey && h("span.hot", h("code", { class: index >= cells.length / 2 && "left" }, keyText(hotKey))),
      hasBound && (cell.start ? h("code.bound", cell.start) : h("i.bound", "start")),
    ]);
  };
  const attributes = { id: "strip", class: cellPx < LABELLED_CELL_PX && "dense", role: "group", "aria-label": "Regions in key order" };
  return h("div.strip", { ...attributes, onkeydown }, cells.map(draw));
}

function legend({ cells, hot_key }, top) {
  const swatch = (name) => h("span.swatch", { class: name });
  const ramp = h("span.ramp", Array.from({ length: LEVELS + 1 }, (_, level) => swatch(`load${level}`)));
  const isGrouped = cells.some((cell) => cell.regions > 1);
  return h("p.legend", [
    h("span", isGrouped ? "Load of the busiest region" : "Reads and writes"),
    h("span", "0", ramp, rate(top)),
    cells.some((cell) => cell.load === null && faults(cell).length === 0) && h("span", swatch("unknown"), "load unknown"),
    h("span", swatch("down"), isGrouped ? "share without a writer" : "no writer"),
    cells.some((cell) => cell.in_doubt) && h("span", swatch("doubt"), "writer in doubt"),
    hot_key && h("span", "▼ hottest key"),
  ]);
}

function hottest({ hot_key: key, load }) {
  if (!key) return load > 0 && h("p.dim", "No single key stands out in the busiest regions.");
  const share = [` gets about ${number(key.requests_per_second)} requests/s, ${key.percent}% of the load of `, regionLink(key.region_id)];
  return h("p", { id: "hot-key" }, h("strong", "Hottest key "), h("code", keyText(key)), share, " on ", nodeLink(key), ".");
}

function unwritable(name, { unwritable, unwritable_count: count }) {
  const runs = unwritable.slice(0, LISTED_OUTAGES);
  const item = (run) => {
    const where = run.regions === 1
      ? [regionLink(run.region_id), " on ", nodeLink({}, run.node_id)]
      : h("a", { href: target(name, run) }, counted(run.regions, "region"));
    const state = run.without_writer ? badge("none", "no writer") : badge("in_doubt", "writer in doubt");
    return h("li.details", { key: run.position }, state, h("span", keyRange(run)), h("span", where));
  };
  const all = link("regions", { group: name, writer: "none,in_doubt" }, counted(count - runs.length, "more range"));
  const title = runs.some((run) => run.without_writer) ? "Keys that cannot be written" : "Keys that may not be writable";
  return count > 0 && h("div", { id: "unwritable" }, h("h3", title), h("ul", runs.map(item)), count > runs.length && h("p", all));
}

/** Renders a response of `/keyspaces/NAME/map`. */
export function strip(name, map) {
  const { cells, regions, complete, at } = map;
  const whole = link(`keyspaces/${name}`, {}, "Show the whole keyspace");
  if (cells.length === 0) return h("p.dim", "There are no regions to show. ", regions > 0 && whole);
  const top = scaleTop(cells.map((cell) => cell.load));
  const [first, last] = [cells[0].position + 1, cells.at(-1).position + cells.at(-1).regions];
  const perCell = Math.max(...cells.map((cell) => cell.regions));
  const hint = perCell > 1 ? `Each cell holds up to ${number(perCell)} regions. Select one to zoom in.` : "Each cell is a region.";
  const current = cells.find((cell) => cell.position === selected);
  const missing = live.overview.leader?.confirmed
    ? "The leader did not report every region."
    : "Without a leader, loads and writers are unknown.";
  return [
    last - first + 1 < regions && h("p", `Regions ${number(first)} to ${number(last)} of ${number(regions)}, in key order. `, whole),
    picture(name, map, top),
    legend(map, top),
    h("p.details", { id: "cell" }, current ? details(current) : h("span.dim", hint, " Hover or use the arrow keys for details.")),
    !complete && h("p.dim", missing),
    Date.parse(live.overview.at) - Date.parse(at) > 10_000 && h("p.dim", `This picture is ${age(at)} old.`),
    hottest(map),
    unwritable(name, map),
  ];
}
