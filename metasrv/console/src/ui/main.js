// The application shell: routing, the header, keyboard shortcuts and the scheduling of redraws.

import { show } from "./actions.js";
import { address, remember } from "./api.js";
import * as balance from "./balance.js";
import { h, patch, redraw, visible } from "./dom.js";
import { clock, showsUtc, span, zone } from "./format.js";
import * as events from "./history.js";
import * as keyspaces from "./keyspaces.js";
import { follow, forgetUnused, isLive, live, silenceMs } from "./live.js";
import * as nodes from "./nodes.js";
import * as overview from "./overview.js";
import { badge, failure, link, table } from "./parts.js";
import * as regions from "./regions.js";
import { headline, verdict } from "./verdict.js";

const PAGES = [
  { path: "", title: "Overview", key: "o", list: overview.page },
  { path: "nodes", title: "Nodes", key: "n", ...nodes },
  { path: "regions", title: "Regions", key: "r", ...regions },
  { path: "keyspaces", title: "Keyspaces", key: "k", ...keyspaces },
  { path: "balance", title: "Balance", key: "b", ...balance },
  { path: "history", title: "History", key: "h", ...events },
];

function route() {
  const [, path, id, query] = location.hash.match(/^#?\/?(\w*)(?:\/([\w-]+))?\/?(?:\?(.*))?$/) ?? [];
  return { page: PAGES.find((page) => page.path === path), id, query: Object.fromEntries(new URLSearchParams(query)) };
}

/** Handles the search box: `7` opens a region, `d2` a datanode, and other text searches hosts, addresses and zones. */
function find(event) {
  event.preventDefault();
  const text = event.target.elements.find.value.trim();
  const region = text.match(/^(?:r|region)? ?(\d+)$/i);
  const node = text.match(/^(?:d|node|datanode)[ -]?(\d+)$/i);
  if (region) location.hash = `/regions/${region[1]}`;
  else location.hash = node ? `/nodes/${node[1]}` : address("/nodes", { find: text });
  event.target.reset();
}

function switchZone() {
  remember("zone", showsUtc() ? "local" : "utc");
  redraw();
}

function showKeys() {
  const pages = PAGES.map((page) => [`g ${page.key}`, page.title]);
  const keys = [["/", "Find a region, a datanode or a host"], ...pages, ["u", "Local time or UTC"], ["Esc", "Close a dialog"]];
  show("Keys", table(keys, null, { Key: ([key]) => h("kbd", key), Does: ([, what]) => h("span", what) }));
}

function header(current) {
  const { prefix, installation: id, at } = live.overview ?? {};
  const tab = (page) => h("a", { href: `#/${page.path}`, "aria-current": page === current && "page" }, page.title);
  const search = h("input", { id: "find", placeholder: "find 7, d2, h2", "aria-label": "Find a region, a datanode or a host" });
  const connection = isLive() ? badge("alive", `live ${clock(at)}`) : badge("unknown", `No connection for ${span(silenceMs())}`);
  return h("header", [
    h("h1", link("", {}, "metasrv"), h("small", prefix, id && ` ${id.slice(0, 4)}…${id.slice(-4)}`)),
    h("nav", PAGES.map(tab)),
    h("form", { role: "search", onsubmit: find, autocomplete: "off" }, search),
    h("span", { id: "connection" }, at && connection),
    h("button.quiet", { onclick: switchZone, title: "Switch between local time and UTC" }, zone()),
  ]);
}

function footer() {
  const { actor, may_change, why_not } = live.session;
  const readOnly = why_not && [`Read-only: ${why_not}. For buttons, type `, h("code", "metactl console"), "."];
  return h("footer", h("p", may_change ? `Buttons act as ${actor}.` : readOnly), h("p.keys", "Press ", h("kbd", "?"), " for keys"));
}

function content({ page, id, query }) {
  if (live.error?.status === 403 || !live.overview) return live.error ? failure(live.error) : h("p.dim", "Connecting…");
  const own = (id ? page?.one?.(id, query) : page?.list(query)) ?? failure({ message: "there is no such page" });
  return [verdict({ briefly: page !== PAGES[0] }), h("div.stack", { key: `${page?.path}/${id}`, class: !isLive() && "stale" }, own)];
}

let announced;

function draw() {
  const [where, focused] = [route(), document.activeElement];
  patch(document.getElementById("app"), [header(where.page), h("main.stack", { tabindex: -1 }, content(where)), footer()]);
  forgetUnused();
  // Restore the focus, which an element loses when its row moves.
  if (focused !== document.activeElement) focused.focus({ preventScroll: true });
  if (!live.overview) return;
  const [state, sentence] = isLive() ? [live.overview.verdict, headline()] : ["not live", "No connection"];
  document.title = visible(state === "healthy" ? "✔ metasrv" : `${state.toUpperCase()}: ${sentence} · metasrv`);
  if (state !== announced) patch(document.getElementById("announcement"), sentence);
  announced = state;
}

let keyBefore;

function onKey(event) {
  if (event.ctrlKey || event.metaKey || event.altKey || document.querySelector("dialog").open) return;
  if (event.key === "Escape") document.querySelector("main").focus({ preventScroll: true });
  if (event.target.matches("input, select")) return;
  const page = keyBefore === "g" && PAGES.find((page) => page.key === event.key);
  keyBefore = event.key;
  if (page) location.hash = `/${page.path}`;
  else if (event.key === "/") document.getElementById("find").focus();
  else if (event.key === "?") showKeys();
  else if (event.key === "u") switchZone();
  else return;
  event.preventDefault();
}

/** Stores the access key and removes it from the URL, so that screenshots and copied URLs do not leak it. */
function takeKey() {
  const key = location.hash.match(/^#key=(\w+)/);
  if (!key) return;
  remember("key", key[1]);
  history.replaceState(null, "", "#/");
}

let timer;

// Each redraw schedules the next, so that displayed ages advance even without new data.
function drawAfter(ms) {
  clearTimeout(timer);
  timer = setTimeout(() => {
    drawAfter(1100);
    draw();
  }, ms);
}

addEventListener("redraw", () => drawAfter(0));
addEventListener("visibilitychange", redraw);
addEventListener("keydown", onKey);
addEventListener("hashchange", () => {
  takeKey();
  draw();
  document.querySelector("main").focus({ preventScroll: true });
  scrollTo(0, 0);
});
takeKey();
redraw();
follow();
