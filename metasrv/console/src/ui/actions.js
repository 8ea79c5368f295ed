// Action buttons and their confirmation dialog, which previews the action with dry_run. Only users who may make changes see buttons.
// An action has a button `label`, an API `name` and `fields`, the equivalent metactl arguments in `words`, and an optional `input`.

import { post } from "./api.js";
import { h, patch } from "./dom.js";
import { isLive, live } from "./live.js";
import { clusterOf, command, failure, link } from "./parts.js";

const dialog = document.querySelector("dialog");

const action = (label, words, name, fields, input) => ({ label, words, name, fields, input });
const minutes = (field, value) => ({ label: "Minutes", value, read: (text) => ({ [field]: Math.round(text * 60_000) || null }) });
const optional = (field, label) => ({ label, value: "", read: (text) => ({ [field]: text.trim() || null }) });

const PAUSE = action("Pause failovers", "failover pause --for 10m", "set_failover", {}, minutes("pause_ms", 10));
const RESUME = action("Resume failovers", "failover resume", "set_failover", { resume_ms: 0 });
const OVERRIDE = action("Resume failovers", "failover resume --for 10m", "set_failover", {}, minutes("resume_ms", 10));
const MAINTAIN = action("Begin maintenance", "maintenance on", "set_maintenance", { on: true });
const END_MAINTENANCE = action("End maintenance", "maintenance off", "set_maintenance", { on: false });
const REBALANCE = action("Rebalance", "rebalance", "rebalance", {});
const TRANSFER = action("Hand over", "leader transfer", "transfer_leadership", {}, optional("to", "To replica (empty: the next one)"));

/** Returns the action that matches the command suggested by a cause, if any. */
export const remedy = (line) => [OVERRIDE, RESUME, END_MAINTENANCE].find(({ words }) => line?.startsWith(`metactl ${words}`));
export const cancel = (id) => action("Cancel procedure", `procedure cancel ${id}`, "cancel_procedure", { id });

export function ofCluster({ failovers_causes, maintenance, replicas }) {
  const resume = failovers_causes?.map((cause) => remedy(cause.command)).find((found) => found?.name === PAUSE.name);
  const hasFollower = replicas.some((replica) => replica.role === "follower");
  return [resume ?? PAUSE, maintenance ? END_MAINTENANCE : MAINTAIN, !maintenance && REBALANCE, hasFollower && TRANSFER];
}

export function ofNode(node) {
  const { node_id, cluster_id, duty } = node;
  const which = clusterOf(node) ? `${node_id} --cluster ${cluster_id}` : node_id;
  const onNode = (label, words, name, fields, input) => action(label, `node ${words}`, name, { node_id, cluster_id, ...fields }, input);
  return [
    duty !== "draining" && node.regions > 0 && onNode("Drain", `drain ${which}`, "drain_node"),
    duty === "open" && onNode("Cordon", `cordon ${which}`, "cordon_node", { cordoned: true }),
    duty === "cordoned" && onNode("Uncordon", `uncordon ${which}`, "cordon_node", { cordoned: false }),
    node.restarting_ms
      ? onNode("Withdraw restart", `restarting ${which} --cancel`, "announce_restart", { for_ms: 0 })
      : onNode("Announce restart", `restarting ${which} --for 2m`, "announce_restart", {}, minutes("for_ms", 2)),
    { words: `node decommission ${which}` },
  ];
}

export function ofRegion({ region_id, placement, procedure_id, node_health, pinned }) {
  const words = `region migrate ${region_id}`;
  const canMove = !procedure_id && node_health !== "lost" && placement.some((node) => node.outcome === "best");
  const move = action("Move", words, "migrate_region", { region_id }, optional("to_node", "Pin to datanode (empty: move to the best one)"));
  const unpin = pinned && { words: `region unpin ${region_id}` };
  return [canMove ? move : { words }, procedure_id && cancel(procedure_id), unpin, { words: `region drop ${region_id}` }];
}

export const mayChange = () => live.session.may_change && isLive() && live.overview.leader?.confirmed;

export function button(action) {
  return action?.name && mayChange() && h("button", { "data-action": action.name, onclick: () => press(action) }, `${action.label}…`);
}

/** Renders the metactl command of each action, with its button. */
export function lines(actions) {
  return actions.map((action) => action && command(`metactl ${action.words} --reason TEXT`, button(action)));
}

/** Opens or updates the dialog. Inputs keep their values if `key` is unchanged. */
export function show(title, content, key = title) {
  const close = h("button.quiet.close", { onclick: () => dialog.close() }, "Close");
  const onclick = (event) => event.target.closest("a") && dialog.close();
  patch(dialog, [h("div", { key, onclick }, h("h2", { id: "dialog-title" }, title), content, close)]);
  if (!dialog.open) dialog.showModal();
}

let presses = 0;

function press({ label, name, fields, input }) {
  const own = presses += 1;
  let [typed, reason] = [input?.value, ""];
  let [plan, error, timer, isSent] = [null, null, null, false];
  const request = () => ({ ...fields, ...input?.read(typed) });

  async function preview() {
    const asked = typed;
    const outcome = await post(name, { ...request(), dry_run: true }).then((plan) => [plan, null], (error) => [null, error]);
    if (asked !== typed || own !== presses || !dialog.open) return;
    [plan, error] = outcome;
    draw();
  }

  function retype({ target }) {
    [typed, plan, error] = [target.value, null, null];
    clearTimeout(timer);
    timer = setTimeout(preview, 250);
    draw();
  }

  async function onsubmit(event) {
    event.preventDefault();
    if (isSent || !plan) return;
    isSent = true;
    draw();
    try {
      await post(name, { ...request(), reason });
      if (own === presses) dialog.close();
    } catch (refusal) {
      show(label, h("div", { role: "alert" }, failure(refusal), link("history", {}, "Open the history")));
    }
  }

  function draw() {
    const explain = ({ target }) => {
      reason = target.value;
      draw();
    };
    const quoted = () => reason ? `'${reason.replaceAll("'", "'\\''")}'` : "TEXT";
    const form = [
      input && h("label", input.label, h("input", { name: "value", value: input.value, oninput: retype, disabled: isSent })),
      h("div", { role: "status" }, error ? failure(error) : h("p", plan ? `This would ${plan.would}.` : "Asking what this would do…")),
      h("label", "Reason, for the history", h("input", { name: "reason", required: true, maxlength: 256, oninput: explain })),
      plan && command(plan.command.replace(/TEXT$/, quoted)),
      h("button.primary", { disabled: isSent || !plan }, isSent ? "Waiting for the leader…" : label),
    ];
    show(label, h("form", { onsubmit }, form), own);
  }

  draw();
  dialog.querySelector("input").focus();
  preview();
}
