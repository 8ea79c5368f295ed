//! Explains why regions have no writer: first the faults of their datanodes, then the obstacles to moving
//! them. `docs/runbook.md` lists the codes and their cures.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_base::fault_table::Situation;
use metasrv_base::format::{format_count, format_duration, format_list};
use metasrv_core::detector::Health;
use metasrv_core::failover_brake::BrakeDecision;
use metasrv_core::health_verdict::Contact;
use metasrv_core::id::{NodeKey, RegionId};
use metasrv_core::pool::PoolKey;
use metasrv_core::time::BootTime;
use metasrv_leader::{Leader, Node};
use metasrv_proto::admin::Cause;

use super::faults::{Absence, Fault, FaultKind};
use super::holds::failover_holds;
use super::impairment;
use super::quarantine::QuarantinedRegions;
use super::targets::{Source, TargetSearch};
use super::wording::{describe_node, format_actor, name_nodes};
use crate::context::Context;
use crate::failover::presence;

/// Maximum number of different faults that are reported. More would not fit a screen.
const MAX_FAULTS: usize = 10;

/// The regions whose obstacles a diagnosis covers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Only the given regions.
    Region,
    /// All regions of their datanodes that share the fault.
    Datanode,
}

/// Returns the causes for regions without a writer, given as one region for each datanode.
pub fn for_regions(
    cx: &Context,
    regions: impl IntoIterator<Item = (NodeKey, RegionId)>,
    scope: Scope,
    now: BootTime,
) -> Vec<Cause> {
    let mut diagnosis = Diagnosis {
        cx,
        scope,
        now,
        held_pools: BTreeSet::new(),
        holds_exited: !failover_holds(cx, None, true, now).is_empty(),
        is_held: false,
        awaits_old_leases: None,
        held_keyspaces: BTreeMap::new(),
        faults: Vec::new(),
        targets: TargetSearch::default(),
        quarantined: QuarantinedRegions::default(),
    };
    for (key, region) in regions {
        diagnosis.targets.load(cx, key.cluster, now);
        if let Some(node) = cx.leader.nodes().get(&key) {
            diagnosis.examine(&key, &node, region);
        }
    }
    let drops = std::mem::take(&mut diagnosis.held_keyspaces).into_iter().take(MAX_FAULTS);
    let drops = drops.map(|(name, id)| drop_pending(&cx.leader, &name, id, now));
    let Diagnosis { mut faults, held_pools, is_held, awaits_old_leases, targets, quarantined, .. } =
        diagnosis;
    faults.sort_by_key(|fault| matches!(fault.kind, FaultKind::EvacuationHeld { .. }));
    let holds = failover_holds(cx, cx.pools.worst(|pool| held_pools.contains(pool)), false, now);
    let holds = holds.into_iter().filter(|_| is_held);
    let faults = quarantined.into_cause(now).into_iter().chain(faults.into_iter().map(Fault::into_cause));
    let wait = awaits_old_leases.map(|storage| unrecorded_leases(&cx.leader, &storage, now));
    faults.chain(wait).chain(drops).chain(holds).chain(targets.into_causes()).collect()
}

fn unrecorded_leases(leader: &Leader, storage: &Arc<str>, now: BootTime) -> Cause {
    let hold = leader.leadership().hold();
    let left = format_duration(hold.remaining(now));
    let absent: Vec<_> =
        hold.absentees(storage, MAX_NAMED_ABSENTEES, now).iter().map(|node| node.id).collect();
    let unchecked = "the replicas have restarted, and cannot rule out a rollback of the metadata";
    let text = if hold.is_for_rollback(now) {
        format!(
            "the metadata was restored, or may have been. Earlier leases that it lacks may last another {left}"
        )
    } else if absent.is_empty() {
        format!("{unchecked}. Earlier leases may last another {left}")
    } else {
        format!("{unchecked} until datanode {} returns, or for another {left}", format_list(absent))
    };
    Situation::UnrecordedLeases.cause(text, &[])
}

fn drop_pending(leader: &Leader, name: &str, id: u64, now: BootTime) -> Cause {
    let wait = leader.keyspaces().drop_wait(name, id, now);
    let ids: Vec<_> = wait.nodes.iter().map(|node| node.id).collect();
    let what = match wait.nodes.first() {
        Some(node) => {
            format!(
                "for {} to stop serving the dropped keyspace of that name",
                name_nodes(node.cluster, &ids)
            )
        }
        None => "for earlier leases, because an earlier leader may have dropped a keyspace of that name"
            .to_owned(),
    };
    let limit =
        wait.left.map(|left| format!(". That takes at most {}", format_duration(left))).unwrap_or_default();
    Situation::DropPending.cause(format!("keyspace {name} waits {what}{limit}"), &[])
}

/// Maximum number of absent datanodes that a cause names.
const MAX_NAMED_ABSENTEES: usize = 5;

/// The findings of one diagnosis so far.
struct Diagnosis<'a> {
    cx: &'a Context,
    scope: Scope,
    now: BootTime,
    /// The pools of the silent datanodes whose failovers are held.
    held_pools: BTreeSet<PoolKey>,
    /// Whether even the failovers that do not rely on silence are held.
    holds_exited: bool,
    /// Whether a hold keeps one of the examined regions from moving.
    is_held: bool,
    /// The storage of an examined region that waits for leases which the store may not record.
    awaits_old_leases: Option<Arc<str>>,
    /// The names and ids of the keyspaces that wait for the holders of dropped ones.
    held_keyspaces: BTreeMap<String, u64>,
    faults: Vec<Fault>,
    targets: TargetSearch,
    quarantined: QuarantinedRegions,
}

impl Diagnosis<'_> {
    fn examine(&mut self, key: &NodeKey, node: &Node, region: RegionId) {
        let (cx, now) = (self.cx, self.now);
        let regions = self.in_scope(region, node.regions.failures().keys().copied());
        self.quarantined.collect(&cx.leader, node, regions, now);
        let fault = if cx.leader.nodes().contact(node, now) != Contact::Heard {
            self.restart(key, node, region).unwrap_or_else(|| self.absence(key, node, region))
        } else if node.process.is_held_back() {
            self.awaits_old_leases = Some(Arc::clone(node.storage.id()));
            return;
        } else if let Some(route) = node.regions.get(&region).filter(|_| node.regions.awaits_drop(region)) {
            let keyspace = route.group().zip(route.range());
            self.held_keyspaces.extend(keyspace.map(|(name, range)| (name.to_string(), range.keyspace_id())));
            return;
        } else if node.regions.get(&region).is_some_and(|route| route.awaits_recovery()) {
            restore_fault(&cx.leader, key, region)
        } else if self.quarantined.contains(region) && !node.is_in_doubt(region) {
            return;
        } else if let Some(fault) =
            impairment::fault(cx, (key, node), region, self.holds_exited, &self.targets, now)
        {
            self.examine_evacuation(key, node, &fault.kind);
            fault
        } else {
            self.open_failure(key, node, region)
        };
        self.add(fault);
    }

    fn add(&mut self, fault: Fault) {
        let is_same = |known: &Fault| match (&known.kind, &fault.kind) {
            _ if known.cluster != fault.cluster => false,
            (FaultKind::StorageDown { storage, .. }, FaultKind::StorageDown { storage: other, .. }) => {
                storage == other
            }
            (known, new) => known == new,
        };
        if let Some(known) = self.faults.iter_mut().find(|known| is_same(known)) {
            known.merge(&fault);
            if matches!(fault.kind, FaultKind::StorageDown { can_override: true, .. }) {
                known.kind = fault.kind;
            }
        } else if self.faults.len() < MAX_FAULTS {
            self.faults.push(fault);
        }
    }

    /// Returns whether the failover of an absent datanode is held.
    fn holds_apply(&self, key: &NodeKey, node: &Node) -> bool {
        let decision = self.cx.brake_decision_for_operator(Some(&node.pool(key)), self.now);
        self.holds_exited || !(node.is_dead() || matches!(decision, BrakeDecision::Proceed { .. }))
    }

    fn restart(&mut self, key: &NodeKey, node: &Node, region: RegionId) -> Option<Fault> {
        let left = self.cx.settings.restarts_until(key, self.now)?.since(self.now);
        let setting = self.cx.settings.node_record(key)?;
        let can_move =
            !self.holds_apply(key, node) && self.targets.peek(self.cx, key, node, region).is_some();
        let by = format_actor(&setting.actor, &setting.reason);
        Some(Fault {
            regions: node.regions.len(),
            ordered_at_ms: setting.at_ms,
            left: Some(left),
            ..Fault::new(
                FaultKind::Restarting { actor: setting.actor.clone(), by, can_move },
                key,
                self.start_failure(key, node).unwrap_or_default(),
            )
        })
    }

    /// Describes the error with which the datanode's new processes exit, if they have reported one.
    fn start_failure(&self, key: &NodeKey, node: &Node) -> Option<String> {
        let error =
            self.cx.leader.metrics().found.description(Kind::StartFailed, &key.to_string(), self.now)?;
        Some(format!("{} cannot start: \"{error}\"", describe_node(key, node)))
    }

    /// Examines a datanode that sends no heartbeats.
    fn absence(&mut self, key: &NodeKey, node: &Node, region: RegionId) -> Fault {
        let (cx, now) = (self.cx, self.now);
        let (leader, silence) = (&cx.leader, presence::silence(&cx.leader, node, now));
        let leased_for = match node.is_dead() || leader.fencing().is_storage_fenced(node) {
            true => Duration::ZERO,
            false => {
                let own = node
                    .process
                    .holder()
                    .last_grant()
                    .map_or(now, |at| at + leader.leadership().lease_lengths().grant_wait());
                own.max(leader.leadership().old_leases_expired_at()).since(now)
            }
        };
        let is_lost =
            matches!(leader.nodes().health(node, &leader.nodes().silence_clock(), now), Health::Lost { .. });
        let start_failure = self.start_failure(key, node);
        let (source, absence) = match start_failure {
            Some(_) => (Source::CannotStart, Absence::CannotStart),
            None => (Source::Absent, Absence::of_node(node)),
        };
        let (kind, left) = if start_failure.is_none() && !is_lost && node.process.has_successor() {
            (FaultKind::Restarted, Some(leased_for))
        } else {
            let is_held = self.holds_apply(key, node);
            self.is_held |= is_held;
            self.held_pools.extend(is_held.then(|| node.pool(key)));
            let can_store = leader.metrics().store_out_of_space.get() == 0
                && !leader.metrics().found.has(Kind::FailoverRejected, "", now);
            let regions = self.in_scope(region, node.regions.keys().copied());
            let moves = self.targets.check(cx, (key, node), regions, source) && !is_held && can_store;
            let waited_for =
                if is_lost || node.is_dead() { silence } else { leader.nodes().silence_clock().lease() };
            let left = waited_for.saturating_sub(silence).max(leased_for);
            let sidecar_of = node.sidecar_keyspace(key);
            (FaultKind::Absent { absence, moves, sidecar_of }, moves.then_some(left))
        };
        let fault = Fault::new(kind, key, start_failure.unwrap_or_else(|| describe_node(key, node)));
        Fault { regions: node.regions.len(), lasted: Some(silence), left, ..fault }
    }

    /// Finds the obstacles that keep the regions on a datanode that cannot write.
    fn examine_evacuation(&mut self, key: &NodeKey, node: &Node, kind: &FaultKind) {
        let is_in_maintenance = self.cx.settings.maintenance();
        if let FaultKind::StorageDown { can_override, .. } = kind {
            // The override also ends a pause, but not maintenance mode.
            self.is_held |= *can_override && is_in_maintenance;
        } else if let Some(guard) = impairment::guard(self.cx, key, &self.targets, self.now) {
            self.is_held |= is_in_maintenance
                && matches!(guard.kind, FaultKind::EvacuationHeld { can_override: true, .. });
            self.add(guard);
        } else if impairment::may_leave(&self.cx.impairment, key) {
            self.is_held |= self.holds_exited;
            if self.cx.impairment.stranded.contains(key) {
                self.targets.record_stranded(self.cx, key, node);
            }
        }
    }

    /// Examines a datanode that sends heartbeats but does not write to the region.
    fn open_failure(&mut self, key: &NodeKey, node: &Node, region: RegionId) -> Fault {
        let (cx, now) = (self.cx, self.now);
        if let Some(why) =
            cx.leader.recovery().status().behind.get(&region).filter(|_| !node.regions.lacks_data_of(region))
        {
            let text = format!("region {region} stays closed on {}: {why}", node.storage.name());
            return Fault::new(FaultKind::StorageBehind, key, text);
        }
        let lacks_data = node.regions.lacks_data_of(region) && node.regions.failure(region).is_none();
        let mut moves = false;
        if node.regions.unserved_reason(region).is_some() {
            let source = if lacks_data { Source::LacksData } else { Source::FailsToOpen };
            let same =
                node.regions.unserved_regions().filter(|id| node.regions.lacks_data_of(*id) == lacks_data);
            let has_target = self.targets.check(cx, (key, node), self.in_scope(region, same), source);
            // Accepting a loss works while failovers are held.
            self.is_held |= self.holds_exited && (has_target || !lacks_data);
            moves = has_target && !self.holds_exited;
        }
        let (kind, why, since) = if let Some(failure) = node.regions.failure(region) {
            let (attempts, ago) =
                (format_count(failure.count, "attempt"), format_duration(now.since(failure.last)));
            let next = self.targets.peek(cx, key, node, region).filter(|_| !self.holds_exited);
            let next = next.map_or_else(String::new, |next| format!(". Datanode {next} can take it"));
            let why = format!("\"{}\" ({attempts}, the last {ago} ago){next}", failure.why);
            (FaultKind::OpenFails, why, Some(failure.since))
        } else if lacks_data {
            let (needed, own) = (node.storage_name_of(region), node.storage.name());
            let copy = if node.storage.info().copy_of.is_empty() { "" } else { ", which is a copy" };
            let why = format!("the data is in {needed}, but the datanode has {own}{copy}");
            (FaultKind::LacksData { moves }, why, None)
        } else if let Some(from) = node.regions.taken_over().get(&region).filter(|from| *from != key) {
            return Fault {
                left: Some(Duration::ZERO),
                ..Fault::new(
                    FaultKind::FailingOver { is_sidecar: node.is_automatic(from) },
                    from,
                    String::new(),
                )
            };
        } else {
            let since = node.regions.in_transition().map_or(now, |(_, since)| since);
            let waited = format_duration(now.since(since));
            let why = format!("the datanode has reported neither success nor an error for {waited}");
            (FaultKind::OpenFails, why, Some(since))
        };
        let text = format!("{} cannot open region {region}: {why}", name_nodes(key.cluster, &[key.id]));
        Fault { lasted: since.map(|since| now.since(since)), ..Fault::new(kind, key, text) }
    }

    /// Returns `region`, followed by `others` if the diagnosis covers whole datanodes.
    fn in_scope<I: Iterator<Item = RegionId>>(
        &self,
        region: RegionId,
        others: I,
    ) -> impl Iterator<Item = RegionId> + use<I> {
        let limit = if self.scope == Scope::Datanode { usize::MAX } else { 0 };
        std::iter::once(region).chain(others.take(limit))
    }
}

/// Returns the fault of a region that waits for the recovery after a restore.
fn restore_fault(leader: &Leader, key: &NodeKey, region: RegionId) -> Fault {
    let status = leader.recovery().status();
    if let Some(why) = status.held.get(&region) {
        let text = match status.held.len() {
            1 => format!("region {region} is held after a restore: {why}"),
            all => format!("{all} regions are held after a restore, such as region {region}: {why}"),
        };
        return Fault::new(FaultKind::RestoreHeld, key, text);
    }
    let why = if status.error.is_empty() { "no datanode has listed that storage yet" } else { &status.error };
    let text = format!(
        "restored regions, such as region {region}, stay closed until the leader has compared them with their \
         storage: {why}"
    );
    Fault::new(FaultKind::RestorePending, key, text)
}
