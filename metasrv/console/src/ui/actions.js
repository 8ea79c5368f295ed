// Action buttons and their confirmation dialog, which previews the action with dry_run. Only users who may make changes see buttons.
// An action has a button `label`, an API `name` and `fields`, the equivalent metactl arguments in `words`, an optional `input`,
// and a `condition` if it is not always safe. Only actions that can succeed in the current state are offered.

import { post } from "./api.js";
import { h, patch } from "./dom.js";
import { isLive, live } from "./live.js";
import { clusterOf, command, failure, link, prose } from "./parts.js";

const dialog = document.querySelector("dialog");

const action = (label, words, name, fields, input) => ({ label, words, name, fields, input });
const duration = (field, value) => ({ label: "Duration, such as 90s or 10m", value, read: (text) => ({ [field]: text }) });
const optional = (field, label) => ({ label, value: "", read: (text) => ({ [field]: text.trim() || null }) });

const PAUSE = action("Pause failovers", "failover pause --for 10m", "set_failover", {}, duration("pause_ms", "10m"));
const RESUME = action("Resume failovers", "failover resume", "set_failover", { resume_ms: 0 });
const OVERRIDE = {
  ...action("Override the brake", "failover resume --for 10m", "set_failover", {}, duration("resume_ms", "10m")),
  condition: "The brake holds failovers. Check the affected datanodes, and override it only if they are really down:",
};
const MAINTAIN = action("Start maintenance", "maintenance on", "set_maintenance", { on: true });
const END_MAINTENANCE = action("End maintenance", "maintenance off", "set_maintenance", { on: false });
const REBALANCE = action("Rebalance", "rebalance", "rebalance", {});
const TRANSFER = action(
  "Transfer leadership",
  "leader transfer",
  "transfer_leadership",
  {},
  optional("to", "To replica (leave empty for the next standby)"),
);

/** Returns the actions that match a suggested command, or a chain of commands. */
export function remedies(line) {
  const find = (part) => [OVERRIDE, RESUME, END_MAINTENANCE].find(({ words }) => part.startsWith(`metactl ${words}`));
  return line?.split(" && ").map(find).filter(Boolean) ?? [];
}

export const cancel = (id) => action("Cancel procedure", `procedure cancel ${id}`, "cancel_procedure", { id });

export function ofCluster({ failovers_causes, maintenance, members = [] }) {
  const resume = failovers_causes?.flatMap((cause) => remedies(cause.command)).find((found) => found.name === PAUSE.name);
  const hasStandby = members.some((member) => member.state === "standby");
  return [resume ?? PAUSE, maintenance ? END_MAINTENANCE : MAINTAIN, !maintenance && REBALANCE, hasStandby && TRANSFER];
}

export function ofNode(node) {
  const { node_id, cluster_id, duty, state, regions } = node;
  const which = clusterOf(node) ? `${node_id} --cluster ${cluster_id}` : node_id;
  const onNode = (label, words, name, fields, input) => action(label, `node ${words}`, name, { node_id, cluster_id, ...fields }, input);
  const isGone = state === "lost" || state === "stopped";
  const isTarget = (other) =>
    other?.cluster_id === cluster_id && other.node_id !== node_id && other.state === "alive" && other.duty === "open";
  // The stream has only the worst datanodes of a large cluster.
  const known = Object.values(live.nodes).filter(Boolean);
  const hasTarget = known.length < live.overview.datanodes || known.some(isTarget);
  return [
    duty !== "draining" && regions > 0 && !isGone && hasTarget && onNode("Drain", `drain ${which}`, "drain_node"),
    duty === "open" && onNode("Cordon", `cordon ${which}`, "cordon_node", { cordoned: true }),
    duty === "cordoned" && onNode("Uncordon", `uncordon ${which}`, "cordon_node", { cordoned: false }),
    node.restarting_ms
      ? onNode("Cancel restart", `restarting ${which} --cancel`, "announce_restart", { for_ms: 0 })
      : onNode("Announce restart", `restarting ${which} --for 2m`, "announce_restart", {}, duration("for_ms", "2m")),
    duty === "cordoned" && regions === 0 && isGone && { words: `node decommission ${which}` },
  ];
}

export function ofRegion({ region_id, placement, procedure_id, node_health, pinned, keyspace }) {
  const canMove = !procedure_id && node_health !== "lost" && placement.some((node) => node.outcome === "best");
  const target = optional("to_node", "Pin to datanode, such as d2 (leave empty to move to the best one)");
  // Splits and merges have ids too, but cannot be cancelled.
  const canCancel = live.overview.procedures.some((work) => work.procedure_id === procedure_id);
  return [
    canMove && action("Move", `region migrate ${region_id}`, "migrate_region", { region_id }, target),
    canCancel && cancel(procedure_id),
    pinned && { words: `region unpin ${region_id}` },
    !keyspace && !procedure_id && { words: `region drop ${region_id}` },
  ];
}

export const mayChange = () => live.session.may_change && isLive() && live.overview.leader?.confirmed;

export function button(action) {
  return action?.name && mayChange() && h("button", { "data-action": action.name, onclick: () => press(action) }, `${action.label}…`);
}

/** Renders the metactl command of each action, with its button. Every action needs a leader. */
export function lines(actions) {
  if (!live.overview.leader?.confirmed) return h("p.dim", "Changes need a leader.");
  const line = (action) => [action.condition && h("p.why", action.condition), command(`metactl ${action.words}`, button(action))];
  return actions.some(Boolean) ? actions.map((action) => action && line(action)) : h("p.dim", "No action is possible right now.");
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
    const flag = reason && ` --reason${reason.startsWith("-") ? "=" : " "}'${reason.replaceAll("'", "'\\''")}'`;
    const form = [
      input && h("label", input.label, h("input", { name: "value", value: input.value, oninput: retype, disabled: isSent })),
      h("div", { role: "status" }, error ? failure(error) : h("p", plan ? prose(`This would ${plan.would}.`) : "Previewing the change…")),
      h("label", "Reason (recorded in the history)", h("input", { name: "reason", required: true, maxlength: 256, oninput: explain })),
      plan && command(plan.command + flag),
      h("button.primary", { disabled: isSent || !plan }, isSent ? "Waiting for the leader…" : label),
    ];
    show(label, h("form", { onsubmit }, form), own);
  }

  draw();
  dialog.querySelector("input").focus();
  preview();
}
