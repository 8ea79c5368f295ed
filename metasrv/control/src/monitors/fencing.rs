//! Switches fencing on and off at an operator's request. With fencing, datanodes keep writing while metasrv
//! is down. [`metasrv_leader::FencingMode`] lists the states.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::clock::wall_clock_ms;
use metasrv_base::conditions::Kind;
use metasrv_base::format::format_list;
use metasrv_core::id::{Incarnation, NodeKey};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::instruction::Action;
use metasrv_proto::admin::{CloseRegions, FencingRecord, FencingRequest, FencingResponse, Instruction};
use metasrv_proto::meta::mailbox_message::Payload;
use metasrv_store::schema::{event, record};
use metasrv_store::store::Change;
use metasrv_store::store::fenced::Write;

use crate::context::Context;
use crate::context::tasks::Tasks;
use metasrv_leader::mailbox::{HeartbeatMailbox, Pushers};
use metasrv_leader::{ControlError, FencingMode, FencingPlan, Leader, Node, Reply, answer};

/// Maximum number of datanodes that a response lists.
const MAX_LISTED_NODES: usize = 16;

/// The cure for datanodes that prevent fencing mode.
const OBSTACLE_ADVICE: &str = "Every datanode with regions must be connected, and every connected datanode \
                               must name its storage. A storage must fence on all its datanodes or on none, and \
                               at least one must fence. Start, upgrade or remove the datanodes named here";

/// Interval between checks for exemptions that can end. An exemption ends at the second check that allows it, so that
/// the datanode that has requested it can connect first.
const EXEMPTION_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of barriers in flight.
const MAX_BARRIERS: usize = 512;

/// Time for which a barrier occupies its slot if it gets no reply.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);

/// The transactions and barriers that switch fencing on or off.
#[derive(Default)]
pub struct FencingSwitch {
    tasks: Tasks<()>,
    check_exemptions_at: BootTime,
    /// The storages whose exemptions were not needed at the last check.
    unneeded_exemptions: BTreeSet<String>,
}

impl FencingSwitch {
    /// Replies with the fencing state, after applying the requested change if there is one. The reply to a
    /// change waits until it is stored.
    pub fn handle(&mut self, cx: &Context, request: &FencingRequest, reply: Reply<FencingResponse>) {
        let (leader, connected) = (Arc::clone(&cx.leader), Arc::clone(cx.mailbox.pushers()));
        let fencing = leader.fencing();
        let target = match (request.on, fencing.state()) {
            (Some(true), FencingMode::Off | FencingMode::Disabling) => FencingMode::On,
            (Some(false), FencingMode::On) => FencingMode::Disabling,
            _ => return answer(reply, Ok(describe(&leader, &connected))),
        };
        if !fencing.begin_change() {
            return answer(reply, Err(ControlError::Busy));
        }
        let mut exempt_storages = fencing.exempt_storages();
        if target == FencingMode::On {
            let before = fencing.state();
            // First stop admitting datanodes whose storage accepts older writers, then check the ones that
            // are already admitted.
            if before == FencingMode::Off {
                fencing.set(FencingMode::Enabling);
            }
            let mut plan = leader.fencing().plan_fencing();
            if before == FencingMode::Disabling {
                plan.exempt = exempt_storages;
            }
            let missing = unfenced_nodes(&leader, &connected, &plan);
            exempt_storages = plan.exempt;
            if !missing.is_empty() {
                fencing.set(before);
                fencing.end_change();
                let why =
                    format!("fencing mode cannot be switched on: {}. {OBSTACLE_ADVICE}", missing.join("; "));
                return answer(reply, Err(ControlError::Refused(why)));
            }
        }
        let stored = FencingRecord {
            ends: target == FencingMode::Disabling,
            reason: request.reason.clone(),
            at_ms: wall_clock_ms(),
            term: leader.leadership().term().0,
            exempt_storages,
        };
        let build_event = if target == FencingMode::On { event::fencing_on } else { event::fencing_off };
        let new_event = build_event(&request.reason);
        self.tasks.spawn(&cx.leader, async move {
            let fencing = leader.fencing();
            let change =
                Change::Put { key: leader.writer().keys().fencing(), value: record::encode_fencing(&stored) };
            let write = Write { change, expected_mod_revision: fencing.revision() };
            let outcome = leader.routes().change_routes(&[], vec![write], vec![new_event]).await;
            match &outcome {
                Ok(revision) => fencing.set_stored(Some(stored), *revision),
                Err(_) if fencing.state() == FencingMode::Enabling => fencing.set(FencingMode::Off),
                Err(_) => {}
            }
            fencing.end_change();
            answer(reply, outcome.map(|_| describe(&leader, &connected)).map_err(ControlError::from));
        });
    }

    /// Ends the exemptions that are no longer needed, and finishes switching fencing off once every datanode obeys its
    /// leases again.
    pub fn tick(&mut self, cx: &Context, now: BootTime) {
        self.tasks.take_results();
        if now >= self.check_exemptions_at {
            self.check_exemptions_at = now + cx.leader.nodes().walk_interval(EXEMPTION_CHECK_INTERVAL);
            self.end_exemptions(&cx.leader);
        }
        let leader = Arc::clone(&cx.leader);
        let fencing = leader.fencing();
        if fencing.state() != FencingMode::Disabling {
            return;
        }
        self.send_barriers(cx);
        if !nodes_writing_past_lease(&leader, cx.mailbox.pushers()).is_empty() || !fencing.begin_change() {
            return;
        }
        self.tasks.spawn(&cx.leader, async move {
        let fencing = leader.fencing();
        let change = Change::Delete { key: leader.writer().keys().fencing() };
        let write = Write { change, expected_mod_revision: fencing.revision() };
        match leader.routes().change_routes(&[], vec![write], Vec::new()).await {
            Ok(_) => fencing.set_stored(None, 0),
            Err(error) => tracing::warn!(term = %leader.leadership().term(), %error, "failed to store that fencing mode is off; retrying"),
        }
        fencing.end_change();
    });
    }

    fn end_exemptions(&mut self, leader: &Leader) {
        let fencing = leader.fencing();
        let (earlier, exempt) = (std::mem::take(&mut self.unneeded_exemptions), fencing.exempt_storages());
        if exempt.is_empty() {
            return;
        }
        let members = leader.fencing().storage_members(|storage| fencing.is_exempt(storage));
        for storage in exempt.into_iter().filter(|it| members.get(it).is_none_or(|it| it.may_end_exemption()))
        {
            if earlier.contains(&storage) {
                leader.fencing().request_end_of_exemption(storage);
            } else {
                self.unneeded_exemptions.insert(storage);
            }
        }
    }

    /// Sends a barrier to each datanode whose permission to write past its leases was withdrawn.
    fn send_barriers(&mut self, cx: &Context) {
        let (mut in_flight, mut due) = (0_usize, Vec::new());
        for entry in cx.leader.nodes().iter() {
            in_flight =
                in_flight.saturating_add(usize::from(entry.process.past_lease().has_barrier_in_flight()));
            let process = entry.process.current().filter(|_| entry.process.past_lease().needs_barrier());
            let connected =
                process.filter(|process| cx.mailbox.pushers().stream_id(entry.key(), *process).is_some());
            due.extend(connected.map(|process| (*entry.key(), process)));
        }
        for (node, process) in due.into_iter().take(MAX_BARRIERS.saturating_sub(in_flight)) {
            if !cx.leader.nodes().lock(&node).is_some_and(|mut entry| entry.begin_barrier(process)) {
                continue;
            }
            let (leader, mailbox) = (Arc::clone(&cx.leader), Arc::clone(&cx.mailbox));
            self.tasks.spawn(&cx.leader, async move {
                // A datanode without a nonce supports neither instructions nor writes past a lease.
                let replied = process.nonce == 0 || send_barrier(&leader, &mailbox, &node, process).await;
                if let Some(mut entry) = leader.nodes().lock(&node) {
                    entry.end_barrier(process, replied);
                }
            });
        }
    }
}

/// Sends an instruction that changes nothing, and returns whether the process replied.
async fn send_barrier(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    node: &NodeKey,
    process: Incarnation,
) -> bool {
    let action = Some(Action::CloseRegions(CloseRegions::default()));
    let instruction =
        Instruction { term: leader.leadership().term().0, incarnation_nonce: process.nonce, action };
    let message = mailbox.new_message(node, "barrier", Payload::Instruction(instruction));
    let header = leader.leadership().header(node);
    let deadline = tokio::time::Instant::now() + BARRIER_TIMEOUT;
    let replied = mailbox.send(node, header, message, BARRIER_TIMEOUT).await.is_ok();
    if !replied {
        // A send to a full queue fails at once. Wait, so that the next tick does not retry without a pause.
        tokio::time::sleep_until(deadline).await;
    }
    replied && mailbox.pushers().process(node) == Some(process)
}

/// Raises or clears the warning about datanodes that stop writing without metasrv although fencing is on.
pub fn report_lease_bound(leader: &Leader, now: BootTime) {
    let nodes = if leader.fencing().state() == FencingMode::On {
        find_nodes(leader, |_, node| lease_bound(leader, node)).into_iter().map(|(node, _)| node).collect()
    } else {
        Vec::new()
    };
    if nodes.is_empty() {
        leader.metrics().found.clear(Kind::LeaseBoundDatanodes, "");
    } else {
        let what = format!(
            "fencing mode is on, but these datanodes still stop writing while metasrv is down: {}",
            format_list(nodes.iter().map(|node| format!("{node:#}")))
        );
        leader.metrics().found.raise(Kind::LeaseBoundDatanodes, "", &what, now);
    }
}

fn describe(leader: &Leader, connected: &Pushers) -> FencingResponse {
    let fencing = leader.fencing();
    let waits_for = match fencing.state() {
        FencingMode::Off => unfenced_nodes(leader, connected, &leader.fencing().plan_fencing()),
        FencingMode::Disabling => nodes_writing_past_lease(leader, connected),
        FencingMode::On => unconfirmed_nodes(leader, connected),
        FencingMode::Enabling => Vec::new(),
    };
    FencingResponse {
        state: fencing.state().name().to_owned(),
        term: leader.leadership().term().0,
        waits_for,
        lease_bound_nodes: list_nodes(leader, |_, node| lease_bound(leader, node)),
        exempt_storages: fencing.exempt_storages(),
    }
}

/// Selects a datanode that stops writing when its leases expire, even while fencing mode applies to its storage.
fn lease_bound(leader: &Leader, node: &Node) -> Option<&'static str> {
    (node.process.past_lease().is_lease_bound() && !node.is_dead() && !is_exempt(leader, node)).then_some("")
}

fn is_exempt(leader: &Leader, node: &Node) -> bool {
    leader.fencing().is_exempt(node.storage.reported_id())
}

/// Lists the datanodes that have not yet reported that they write past their leases.
fn unconfirmed_nodes(leader: &Leader, connected: &Pushers) -> Vec<String> {
    list_nodes(leader, |key, node| {
        let matters = !node.is_dead() && (connected.is_connected(key) || !node.regions.is_empty());
        let has_confirmed = node.process.writes_past_lease() || node.process.past_lease().is_lease_bound();
        let is_known = has_confirmed || is_exempt(leader, node);
        (matters && !is_known).then_some("has not confirmed that it writes past its leases")
    })
}

/// Lists the datanodes that prevent fencing: they do not fence and `plan` does not exempt their storage, or they
/// have regions and are disconnected. A disconnected datanode without regions is checked when it connects.
fn unfenced_nodes(leader: &Leader, connected: &Pushers, plan: &FencingPlan) -> Vec<String> {
    list_nodes(leader, |key, node| match connected.is_connected(key) {
        _ if plan.exempts(node.storage.reported_id()) => None,
        false if node.regions.is_empty() => None,
        false => Some("has regions but is not connected"),
        true if node.process.abilities().fences => None,
        true => Some("does not report a storage that fences (RegionServer::storage)"),
    })
}

/// Lists the datanodes that may still write past their leases.
fn nodes_writing_past_lease(leader: &Leader, connected: &Pushers) -> Vec<String> {
    let now = leader.clock().now();
    // The previous writer of a region is fenced only once the next one has opened the region.
    let is_opening = |node: &Node| {
        leader.nodes().regions_outside_bulk_renewal(node, now).into_iter().any(|region| {
            node.regions.granted_at(&region).is_none()
                && !node.regions.is_unwritten(region)
                && !node.regions.is_withheld(&region)
                && node.regions.failure(region).is_none()
        })
    };
    list_nodes(leader, |key, node| match connected.is_connected(key) {
        _ if node.regions.is_empty() || node.is_dead() || is_exempt(leader, node) => None,
        false => Some("is not connected, and may still write past its leases"),
        true if node.process.writes_past_lease() => Some("still writes past its leases"),
        true if !node.process.past_lease().is_settled() => Some("has not confirmed that it obeys its leases"),
        true => {
            is_opening(node).then_some("is opening regions whose previous writer may write past its leases")
        }
    })
}

/// Returns the datanodes for which there is a reason, sorted.
fn find_nodes(
    leader: &Leader,
    reason_for: impl Fn(&NodeKey, &Node) -> Option<&'static str>,
) -> Vec<(NodeKey, &'static str)> {
    let datanodes = leader.nodes().datanodes();
    let mut found: Vec<(NodeKey, &str)> =
        datanodes.filter_map(|entry| Some((*entry.key(), reason_for(entry.key(), &entry)?))).collect();
    found.sort_unstable();
    found
}

/// Lists each datanode with its reason. An empty reason yields only the datanode's key, such as `datanode-3`.
fn list_nodes(leader: &Leader, reason_for: impl Fn(&NodeKey, &Node) -> Option<&'static str>) -> Vec<String> {
    let found = find_nodes(leader, reason_for);
    let more = found.len().saturating_sub(MAX_LISTED_NODES);
    let shown = found
        .into_iter()
        .take(MAX_LISTED_NODES)
        .map(|(node, why)| if why.is_empty() { node.to_string() } else { format!("{node:#} {why}") });
    shown.chain((more > 0).then(|| format!("and {more} more"))).collect()
}
