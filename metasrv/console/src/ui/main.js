// The application shell: routing, the header, keyboard shortcuts and the scheduling of redraws.

import { show } from "./actions.js";
import { KEY, remember } from "./api.js";
import * as balance from "./balance.js";
import { h, patch, redraw, visible } from "./dom.js";
import { age, clock, showsUtc, span, zone } from "./format.js";
import * as events from "./history.js";
import * as keyspaces from "./keyspaces.js";
import { follow, forgetUnused, hasReplicas, isLive, live, silenceMs } from "./live.js";
import * as nodes from "./nodes.js";
import * as overview from "./overview.js";
import { badge, command, failure, link, table } from "./parts.js";
import * as regions from "./regions.js";
import * as replicas from "./replicas.js";
import * as search from "./search.js";
import { headline, verdict } from "./verdict.js";

const PAGES = [
  { path: "", title: "Overview", key: "o", list: overview.page },
  { path: "nodes", title: "Nodes", key: "n", ...nodes },
  { path: "regions", title: "Regions", key: "r", ...regions },
  { path: "keyspaces", title: "Keyspaces", key: "k", ...keyspaces },
  { path: "balance", title: "Balance", key: "b", ...balance },
  { path: "history", title: "History", key: "h", ...events },
];

// Pages without a tab in the header.
const OTHER_PAGES = [{ path: "replicas", list: replicas.list }, { path: "search", list: search.list }];

function route() {
  const [, path, id, query] = location.hash.match(/^#?\/?(\w*)(?:\/([\w-]+))?\/?(?:\?(.*))?$/) ?? [];
  return { page: [...PAGES, ...OTHER_PAGES].find((page) => page.path === path), id, query: Object.fromEntries(new URLSearchParams(query)) };
}

function switchZone() {
  remember("zone", showsUtc() ? "local" : "utc");
  redraw();
}

function showKeys() {
  const pages = PAGES.map((page) => [`g ${page.key}`, page.title]);
  const keys = [["/", search.HINT], ...pages, ["u", "Switch between local time and UTC"], ["Esc", "Close a dialog"]];
  show("Keyboard shortcuts", table(keys, null, { Key: ([key]) => h("kbd", key), Action: ([, what]) => h("span", what) }));
}

/** Renders how current the page is. It is green only while a leader supplies the data. */
function connection({ at, leader, replicas_as_of }) {
  if (!isLive()) return badge("unknown", `No connection for ${span(silenceMs())}`);
  if (!hasReplicas()) return badge("lost", replicas_as_of ? `data ${age(replicas_as_of)} old` : "no data");
  return leader?.confirmed ? badge("alive", `live ${clock(at)}`) : badge("awaited", "no leader");
}

function header(current) {
  const { prefix, installation: id, at } = live.overview ?? {};
  const tab = (page) => h("a", { href: `#/${page.path}`, "aria-current": page === current && "page" }, page.title);
  const input = h("input", { id: "find", placeholder: "Find 7, d2, a key…", title: search.HINT, "aria-label": search.HINT });
  return h("header", [
    h("h1", link("", {}, "metasrv"), h("small", { title: id && `installation ${id}` }, prefix, id && ` ${id.slice(0, 4)}…${id.slice(-4)}`)),
    h("nav", PAGES.map(tab)),
    h("form", { role: "search", onsubmit: search.submit, autocomplete: "off" }, input),
    h("span", { id: "connection" }, at && connection(live.overview)),
    h("button.quiet", { onclick: switchZone, title: "Switch between local time and UTC" }, zone()),
  ]);
}

function footer() {
  const { actor, may_change, why_not } = live.session;
  const readOnly = why_not && [`Read-only: ${why_not}. To make changes from a browser, run `, h("code", "metactl console"), "."];
  const rights = h("p", may_change ? `Changes are recorded as made by ${actor}.` : readOnly);
  const line = !live.playground && live.overview?.metactl_export;
  const target = line &&
    h("div", { id: "target" }, "To run the commands on this page, first point metactl at this cluster:", command(line));
  const tls = line && location.protocol === "https:" &&
    h("p", "With TLS, metactl also needs --tls-ca, and a certificate if the cluster requires one.");
  return h("footer", h("div", target, tls, rights), h("p.keys", "Press ", h("kbd", "?"), " for shortcuts"));
}

function content({ page, id, query }) {
  if (live.error?.status === 403 || !live.overview) return live.error ? failure(live.error) : h("p.dim", "Connecting…");
  const own = (id ? page?.one?.(id, query) : page?.list(query)) ?? failure({ message: "there is no such page" });
  return [
    verdict({ briefly: page !== PAGES[0] }),
    h("div.stack", { key: `${page?.path}/${id}`, class: !(isLive() && hasReplicas()) && "stale" }, own),
  ];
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
  remember(KEY, key[1]);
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
addEventListener("resize", redraw);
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
