//! Migrations and drains at work: taken up from earlier terms, begun, looked at, ended.
//!
//! | file | what |
//! | --- | --- |
//! | `mod.rs` | those at work; whether one may begin; what operators see |
//! | `migration.rs` | one migration as this leader has it, its steps, and where its region goes |
//! | `drain.rs` | one drain: which migrations begin now |
//! | `commit.rs` | fenced transactions, beside the loop; those that can wait go with the next one |
//! | `ranges.rs` | regions of keyspaces are split and merged |
//! | `failed_over.rs` | regions that were failed over, until they are writable |
//! | `instruct.rs` | one instruction to a node, and what its reply says |
//! | `procedure_events.rs` | what the history says of procedures |
//!
//! What is to be done next the core says, from what is stored and what is reported ([`metasrv_core::procedure`]); here it is
//! done. Each procedure has at most one transaction under way. Whatever ends beside the loop wakes it, so that no step of a
//! region without a writer waits for a tick.

mod commit;
mod drain;
mod failed_over;
mod instruct;
mod migration;
mod procedure_events;
mod ranges;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use commit::{Deferred, Failure};
use drain::Emptying;
use failed_over::FailedOver;
use instruct::Delivery;
use metasrv_core::id::{ClusterId, Incarnation, NodeId, NodeKey, RegionId};
use metasrv_core::placement::suitable;
use metasrv_core::procedure::drain::{Drain, Plan};
use metasrv_core::procedure::migrate::{Migration, Patience, State};
use metasrv_core::procedure::{Claim, Kind, Limits, ProcedureId, Running};
use metasrv_core::sharding::Found;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{
    CancelProcedureRequest, CancelProcedureResponse, DrainNodeRequest, DrainNodeResponse,
    MigrateRegionRequest, MigrateRegionResponse, PlannedMove, ProcedureRecord, ProcedureView, StuckRegion,
};
use migration::{Moving, Targets};

use super::{Control, failover};
use crate::clock::wall_clock_ms;
use crate::leader::{ControlError, Leader, Reply};
use crate::schema::event::RouteChange;
use crate::schema::procedure_record::{Stored, StoredDrain, StoredMigration, state_name};
use crate::schema::record::Versioned;

pub(in crate::control) use commit::Pause;
pub use drain::CompanionWrite;
pub use ranges::{At, Cut, merge, merge_pieces, split, split_piece};
pub(in crate::control) use ranges::{claim as claim_ranges, released as ranges_done};

/// Those at work.
#[derive(Default)]
pub struct Procedures {
    migrations: BTreeMap<ProcedureId, Moving>,
    drains: BTreeMap<ProcedureId, Emptying>,
    /// What they keep others from. Ids of nodes are unique within their cluster only.
    running: BTreeMap<ClusterId, Running>,
    deferred: Deferred,
    failed_over: FailedOver,
    measured: Measured,
    limits: Limits,
    patience: Patience,
}

/// What ran beside the loop has ended.
#[derive(Debug)]
pub struct Done(Event);

#[derive(Debug)]
enum Event {
    /// Transactions that were sent together.
    Committed(Vec<(ProcedureId, Result<i64, Failure>)>),
    /// Regions were split or merged, or could not be: others may change them again. `found`: what the datanode of one said of its halves.
    /// `taker`: the region that takes keys over, with the epoch of that take-over.
    Ranged {
        cluster: ClusterId,
        claims: Vec<ProcedureId>,
        found: Option<(RegionId, Found)>,
        taker: Option<(RegionId, metasrv_core::id::Epoch)>,
    },
    /// An instruction was answered, or timed out.
    Replied { id: ProcedureId, sent_at: BootTime, delivery: Delivery },
}

impl Procedures {
    /// Takes up what earlier terms left, with fresh patience. `now`: when the term began, before any node was heard of.
    pub fn load(inherited: Vec<Versioned<ProcedureRecord>>, leader: &Leader, now: BootTime) -> Procedures {
        let mut procedures = Procedures::default();
        for Versioned { value, revision } in inherited {
            match Stored::from_record(&value) {
                Ok(Stored::Migration(stored)) => {
                    let (id, cluster) = (stored.migration.id, stored.cluster);
                    let mut moving = Moving::new(stored, revision, procedures.patience, now);
                    moving.watch(leader);
                    moving.held_back();
                    moving.hold(leader);
                    procedures.running.entry(cluster).or_default().insert(id, moving.in_flight());
                    procedures.migrations.insert(id, moving);
                }
                Ok(Stored::Drain(stored)) => {
                    let (id, cluster) = (stored.drain.id, stored.cluster);
                    let emptying = Emptying::new(stored, revision);
                    procedures.running.entry(cluster).or_default().insert(id, emptying.in_flight());
                    procedures.drains.insert(id, emptying);
                }
                // A takeover leaves them out.
                Err(error) => {
                    tracing::error!(procedure = value.id, %error, "the record of a procedure cannot be understood")
                }
            }
        }
        let (migrations, drains) = (procedures.migrations.len(), procedures.drains.len());
        if migrations > 0 || drains > 0 {
            tracing::info!(term = %leader.term(), migrations, drains, "procedures of earlier terms go on");
        }
        procedures
    }

    /// Whether a procedure may change the route of this region: nothing else may, meanwhile.
    pub fn claims_route(&self, region: RegionId) -> bool {
        let mut claims = self.running.values().flat_map(|running| running.of_region(region));
        claims.any(|(_, in_flight)| matches!(in_flight.claim, Claim::Route(_)))
    }

    /// The procedure that is at work on this region, cleaning up included.
    pub fn busy(&self, region: RegionId) -> Option<ProcedureId> {
        self.running.values().find_map(|running| running.of_region(region).next().map(|(id, _)| id))
    }

    /// Returns whether a split, a merge or the undo of one has claimed this region. Such a claim ends by itself, and cannot be cancelled.
    pub fn is_changing_range(&self, region: RegionId) -> bool {
        let mut claims = self.running.values().flat_map(|running| running.of_region(region));
        claims.any(|(_, claim)| claim.kind == Kind::Range)
    }

    /// Regions on their way to this node.
    pub fn incoming(&self, node: &NodeKey) -> usize {
        self.migrations.values().filter(|moving| moving.is_on_its_way() && moving.to() == *node).count()
    }

    /// Regions on their way from this node.
    pub fn outgoing(&self, node: &NodeKey) -> usize {
        self.migrations.values().filter(|moving| moving.is_on_its_way() && moving.from() == *node).count()
    }

    /// The regions that any of them is about.
    pub fn regions(&self) -> impl Iterator<Item = RegionId> {
        self.running.values().flat_map(Running::regions)
    }

    /// Whether a node of this cluster is being drained.
    pub fn drains_any(&self, cluster: ClusterId) -> bool {
        self.drains.values().any(|emptying| emptying.node().cluster == cluster)
    }

    /// Whether this node is being drained.
    pub fn drains(&self, node: &NodeKey) -> bool {
        self.drains.values().any(|emptying| emptying.node() == *node)
    }

    /// How many migrations and drains are at work.
    pub fn count(&self) -> (usize, usize) {
        (self.migrations.len(), self.drains.len())
    }
}

/// Looks at all; says when to look again, if nothing happens before.
pub(super) fn turn(control: &mut Control, now: BootTime) -> BootTime {
    control.procedures.failed_over.report_writable(&control.leader, now);
    let mut look_at = BootTime::MAX;
    // First the drains: what they begin is looked at in the same turn.
    let drains: Vec<ProcedureId> = control.procedures.drains.keys().copied().collect();
    for id in drains {
        look_at = look_at.min(drain::step(control, id, now));
    }
    let migrations: Vec<ProcedureId> = control.procedures.migrations.keys().copied().collect();
    for id in migrations {
        look_at = look_at.min(migration::step(control, id, now));
    }
    let (migrations, drains) = control.procedures.count();
    if let Some((id, last)) = control.procedures.deferred.pop_due(migrations, control.leader.clock().now()) {
        last.send(control, id);
    }
    control.leader.count_procedures(migrations, drains);
    look_at.min(control.procedures.deferred.due(migrations))
}

/// Something that ran beside the loop has ended.
pub(super) fn done(control: &mut Control, done: Done) {
    let now = control.leader.clock().now();
    match done.0 {
        Event::Committed(outcomes) => {
            for (id, outcome) in outcomes {
                match control.procedures.drains.contains_key(&id) {
                    true => drain::committed(control, id, outcome, now),
                    false => migration::committed(control, id, outcome, now),
                }
            }
        }
        Event::Ranged { cluster, claims, found, taker } => {
            if let Some((region, epoch)) = taker {
                control.take_overs.stored(region, epoch);
            }
            ranges::ended(control, cluster, &claims);
            if let Some((region, found)) = found {
                control.sharding.found_bound(cluster, region, found, now);
            }
        }
        Event::Replied { id, sent_at, delivery } => {
            let Procedures { migrations, running, drains, .. } = &mut control.procedures;
            let Some(moving) = migrations.get_mut(&id) else { return };
            if let (Some(open_time), Some(running)) =
                (delivery.open_time, running.get_mut(&moving.begun_as.cluster))
                && running.note_open_time(&[moving.from().id, moving.to().id], open_time)
            {
                drains.values_mut().for_each(Emptying::look_now);
            }
            moving.replied(delivery, sent_at, now);
        }
    }
}

/// Failovers changed these routes: a drain may have less to do.
pub(super) fn routes_changed(control: &mut Control, changes: &[RouteChange]) {
    control.procedures.failed_over.track(&control.leader, changes);
    control.procedures.drains.values_mut().for_each(Emptying::look_now);
}

/// An operator wants a region to move. Answered when that is stored.
pub fn migrate(control: &mut Control, request: &MigrateRegionRequest, reply: Reply<MigrateRegionResponse>) {
    let now = control.leader.clock().now();
    let (region, to) = (RegionId(request.region_id), request.to_node.map(NodeId));
    let wanted = Wanted { region, to, reason: &request.reason, drain: None };
    let refused = match begin_migration(control, wanted, now) {
        Ok(id) => match control.procedures.migrations.get_mut(&id) {
            Some(moving) => {
                moving.asked = Some(reply);
                return;
            }
            None => ControlError::NotLeading,
        },
        Err(error) => error,
    };
    // Nobody waits any more where the caller went away.
    let _ = reply.send(Err(refused));
}

/// What a drain of this node would do now, and how long it would take.
pub fn plan_drain(control: &Control, node: NodeKey) -> Plan {
    drain::plan(control, node, control.leader.clock().now())
}

/// An operator wants a node to be empty. Answered when that is stored, or, for a dry run, at once. What is `beside` it, that
/// the node gets no more regions, is stored in the same transaction.
pub fn drain(
    control: &mut Control,
    request: &DrainNodeRequest,
    beside: Option<CompanionWrite>,
    reply: Reply<DrainNodeResponse>,
) {
    let node = NodeKey::datanode(ClusterId(request.cluster_id), NodeId(request.node_id));
    let planned = answer(node, plan_drain(control, node));
    if request.dry_run {
        let _ = reply.send(Ok(planned));
        return;
    }
    match begin_drain(control, node, &request.reason, None, beside) {
        Ok(id) => {
            if let Some(emptying) = control.procedures.drains.get_mut(&id) {
                emptying.asked = Some((planned, reply));
            }
        }
        Err(error) => drop(reply.send(Err(error))),
    }
}

/// An operator wants a procedure to end. Answered when that is stored.
pub fn cancel(
    control: &mut Control,
    request: &CancelProcedureRequest,
    reply: Reply<CancelProcedureResponse>,
) {
    let id = ProcedureId(request.id);
    let wanted = (request.reason.clone(), reply);
    let Procedures { migrations, drains, .. } = &mut control.procedures;
    let slot = match (migrations.get_mut(&id), drains.get_mut(&id)) {
        (Some(moving), _) => &mut moving.cancel,
        (None, Some(emptying)) => &mut emptying.cancel,
        (None, None) => {
            let _ = wanted.1.send(Err(ControlError::NotFound(format!("no procedure {id} is at work"))));
            return;
        }
    };
    match slot {
        Some(_) => drop(
            wanted.1.send(Err(ControlError::Refused(format!("procedure {id} is being cancelled already")))),
        ),
        None => *slot = Some(wanted),
    }
}

fn answer(node: NodeKey, plan: Plan) -> DrainNodeResponse {
    let moves = plan.moves.iter().map(|one| PlannedMove {
        region_id: one.region.0,
        from_node: node.id.0,
        to_node: one.to.0,
    });
    let stuck = plan.blocked.into_iter().map(|(region, why)| StuckRegion { region_id: region.0, why });
    DrainNodeResponse {
        procedure_id: 0,
        moves: moves.collect(),
        stuck: stuck.collect(),
        eta_ms: plan.eta.map(millis),
    }
}

/// A migration that somebody wants.
#[derive(Clone, Copy, Debug)]
pub struct Wanted<'a> {
    /// The region.
    pub region: RegionId,
    /// Its new node. `None`: where placement puts it.
    pub to: Option<NodeId>,
    /// Why, for people.
    pub reason: &'a str,
    /// The drain that wants it.
    pub drain: Option<ProcedureId>,
}

/// Begins a migration: it is claimed at once, and stored beside the loop.
///
/// # Errors
/// [`ControlError`] by the table above; nothing has begun then.
///
/// Whether a migration or a drain may begin: what would only be undone at once is refused, and says why.
///
/// | condition | refused, because |
/// | --- | --- |
/// | the region has no route | there is nothing to move |
/// | it was split or merged, and is not written to yet | its node's word that it stopped would say nothing of the region that had its keys before |
/// | it is being failed over, or a procedure is at work on it | each would decide from what the other is about to change |
/// | its node is lost, or cannot lead it | failover moves it |
/// | a node does not understand instructions | it could not be told to stop |
/// | the target is excluded by placement, or is where the region is | |
/// | no higher epoch is left | the target needs one |
/// | the limits are reached | each migration costs its nodes opening, flushing and catching up |
pub fn begin_migration(
    control: &mut Control,
    wanted: Wanted<'_>,
    now: BootTime,
) -> Result<ProcedureId, ControlError> {
    let region = wanted.region;
    let leader = &control.leader;
    let (from, epoch) = leader
        .nodes()
        .route_of(region)
        .ok_or_else(|| ControlError::NotFound(format!("region {region} does not exist")))?;
    if control.failover.is_in_flight(region) {
        return Err(refused(format!("region {region} is being failed over")));
    }
    if let Some(why) = leader.nodes().get(&from).and_then(|entry| entry.unserved(region)) {
        return Err(refused(format!(
            "region {region} cannot be moved from {from}, which does not lead it: {why}"
        )));
    }
    if leader.routed(region).is_some_and(|(_, route)| route.awaits_recovery()) {
        return Err(refused(format!(
            "region {region} was restored and is not open yet: `metactl why region {region}` says why"
        )));
    }
    if leader.nodes().get(&from).is_some_and(|entry| entry.owes_take_over(region)) {
        return Err(refused(format!(
            "region {region} was split or merged just now, and is not written to yet"
        )));
    }
    if epoch.next() <= epoch {
        return Err(refused(format!("region {region} has the highest epoch there is")));
    }
    let process = instructed(control, &from, now)?;
    let to = target(control, &from, region, wanted.to, now)?;
    instructed(control, &NodeKey { id: to, ..from }, now)?;
    let migration = Migration {
        id: ProcedureId(leader.writer().new_id()),
        region,
        from: from.id,
        leader: process,
        to,
        candidate: None,
        epoch,
        state: State::Preparing,
        reason: wanted.reason.to_owned(),
    };
    let (id, in_flight) = (migration.id, migration.in_flight());
    let procedures = &mut control.procedures;
    let running = procedures.running.entry(from.cluster).or_default();
    running.admits(&in_flight, &procedures.limits).map_err(|refusal| refused(refusal.to_string()))?;
    running.insert(id, in_flight);
    let (started_ms, drain) = (wall_clock_ms(), wanted.drain);
    let stored = StoredMigration { cluster: from.cluster, started_ms, drain, migration };
    let moving = Moving::new(stored, 0, procedures.patience, now);
    migration::store(control, moving);
    Ok(id)
}

/// Begins a drain: it counts at once, and is stored beside the loop, together with what is `beside` it. One of a process that is about to end
/// ends with that process.
///
/// # Errors
/// [`ControlError`] by the table above; nothing has begun then.
pub fn begin_drain(
    control: &mut Control,
    node: NodeKey,
    reason: &str,
    leaving: Option<Incarnation>,
    beside: Option<CompanionWrite>,
) -> Result<ProcedureId, ControlError> {
    let total = {
        let entry = control.leader.nodes().get(&node).filter(|entry| entry.holder.current().is_some());
        entry.ok_or_else(|| ControlError::NotFound(format!("{node} is not known")))?.regions.len()
    };
    if node.id == NodeId(0) {
        return Err(refused(format!("{node} does not understand instructions")));
    }
    let id = ProcedureId(control.leader.writer().new_id());
    let drain = Drain { id, node: node.id, started_ms: wall_clock_ms(), reason: reason.to_owned(), total };
    let emptying = Emptying::new(
        StoredDrain {
            cluster: node.cluster,
            leaving_nonce: leaving.map_or(0, |process| process.nonce),
            drain,
        },
        0,
    );
    let in_flight = emptying.in_flight();
    let procedures = &mut control.procedures;
    let running = procedures.running.entry(node.cluster).or_default();
    running.admits(&in_flight, &procedures.limits).map_err(|refusal| refused(refusal.to_string()))?;
    running.insert(id, in_flight);
    drain::store(control, emptying, beside);
    Ok(id)
}

/// The process of a node that can be told what to do.
fn instructed(control: &Control, node: &NodeKey, now: BootTime) -> Result<Incarnation, ControlError> {
    let view = control.leader.nodes().node_view(node, RegionId(0), now);
    match view.process {
        _ if view.is_lost() => Err(refused(format!("{node} is lost: its regions are failed over"))),
        None => Err(refused(format!("{node} was never admitted"))),
        Some(process) if process.nonce == 0 => Err(refused(format!(
            "{node} does not understand instructions: its regions cannot be moved while it lives"
        ))),
        Some(process) => Ok(process),
    }
}

fn target(
    control: &Control,
    from: &NodeKey,
    region: RegionId,
    to: Option<NodeId>,
    now: BootTime,
) -> Result<NodeId, ControlError> {
    let candidates = failover::candidates(control, from.cluster, now);
    let Some(to) = to else {
        return Targets::new(control, *from, &candidates).choose(region).map_err(ControlError::Exhausted);
    };
    if to == from.id {
        return Err(refused(format!("region {region} is on node {to} already")));
    }
    let candidate = candidates.iter().find(|candidate| candidate.node == to);
    let candidate = candidate.ok_or_else(|| ControlError::NotFound(format!("node {to} is not known")))?;
    let copied = failover::Copied::on(&control.leader, from, region);
    let needs = copied.needs();
    // Whoever names a node vouches for one that names no storage, as those of older versions do: also where others name the region's.
    let named = if candidate.storage.is_empty() { "" } else { needs.storage };
    match candidate.exclusion_for(None, suitable(&candidates, Some(from.id), named), needs) {
        Some(why) => Err(refused(format!("node {to} may not take it: {why}"))),
        None => Ok(to),
    }
}

fn refused(why: String) -> ControlError {
    ControlError::Refused(why)
}

impl Procedures {
    /// All that are at work, in the order in which they began.
    pub fn list(&self) -> Vec<ProcedureView> {
        let migrations = self.migrations.values().map(of_migration);
        let drains = self.drains.values().map(of_drain);
        let mut views: Vec<ProcedureView> = migrations.chain(drains).collect();
        views.sort_unstable_by_key(|view| view.id);
        views
    }
}

fn of_migration(moving: &Moving) -> ProcedureView {
    let Migration { id, region, from, to, state, reason, .. } = moving.stored();
    let (started_at_ms, drain) = moving.origin();
    ProcedureView {
        id: id.0,
        kind: "migration".to_owned(),
        cluster_id: moving.from().cluster.0,
        region_id: region.0,
        from_node: from.0,
        to_node: to.0,
        state: state_name(state).to_owned(),
        started_at_ms,
        reason: reason.clone(),
        drain_id: drain.map_or(0, |drain| drain.0),
        last_error: moving.last_error.clone().unwrap_or_default(),
        ..ProcedureView::default()
    }
}

fn of_drain(emptying: &Emptying) -> ProcedureView {
    let stored = emptying.stored();
    let progress = &emptying.progress;
    let blocked = emptying
        .blocked
        .iter()
        .map(|blocked| StuckRegion { region_id: blocked.region.0, why: blocked.why.clone() });
    ProcedureView {
        id: stored.drain.id.0,
        kind: "drain".to_owned(),
        cluster_id: stored.cluster.0,
        from_node: stored.drain.node.0,
        state: emptying.state().to_owned(),
        started_at_ms: stored.drain.started_ms,
        reason: stored.drain.reason.clone(),
        done: number(progress.done),
        left: number(progress.left),
        in_flight: number(progress.in_flight),
        eta_ms: progress.eta.map(millis),
        stuck: blocked.collect(),
        last_error: emptying.last_error.clone(),
        ..ProcedureView::default()
    }
}

/// In the unit of the wire, rounded up: 0 would say that it is over.
fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

fn number(count: usize) -> u64 {
    u64::try_from(count).unwrap_or(u64::MAX)
}

/// The last so many count: enough for a median, few enough to follow a change of load.
const MOST_MEASURED: usize = 32;

/// How long migrations took in this term: what a drain's end is estimated from before it has a rate of its own.
#[derive(Default)]
struct Measured {
    /// From the first record to the last, of those that were done.
    took: VecDeque<Duration>,
}

impl Measured {
    /// One more was done.
    fn done(&mut self, took: Duration) {
        if self.took.len() >= MOST_MEASURED {
            self.took.pop_front();
        }
        self.took.push_back(took);
    }

    /// The median of the last ones. `None`: none was done yet.
    fn typical(&self) -> Option<Duration> {
        let mut sorted: Vec<Duration> = self.took.iter().copied().collect();
        sorted.sort_unstable();
        sorted.get(sorted.len() / 2).copied()
    }
}

#[cfg(test)]
mod measured_tests {
    use super::*;

    #[test]
    fn the_typical_duration_is_the_median_of_the_last_ones() {
        let mut measured = Measured::default();
        assert_eq!(measured.typical(), None);
        for seconds in [1, 100, 2] {
            measured.done(Duration::from_secs(seconds));
        }
        assert_eq!(measured.typical(), Some(Duration::from_secs(2)));
        for _ in 0..MOST_MEASURED {
            measured.done(Duration::from_secs(7));
        }
        assert_eq!((measured.typical(), measured.took.len()), (Some(Duration::from_secs(7)), MOST_MEASURED));
    }
}
