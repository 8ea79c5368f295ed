//! A migration in this term. The core decides ([`metasrv_core::procedure::migrate`]); here its decisions are stored, nodes are told, and
//! heartbeats are kept from contradicting them.
//!
//! | what the core says | what is done here |
//! | --- | --- |
//! | stay, and tell a node | the instruction goes out beside the loop; its reply wakes it |
//! | go on | nothing is stored; what is next is asked at once |
//! | store this | one fenced transaction with the record alone |
//! | commit the route | the same with the route and what is told of it; from then on heartbeats know it |
//! | finish | the record goes, with what is told of it |
//!
//! | held back | from | until |
//! | --- | --- | --- |
//! | grants to the source | the transaction that lets it stop is *sent*; after its commit would be too late, because nobody waits for such a grant | it certainly did not happen, or the route is another one |
//! | the closing of the target's copy as a stray | the first record is sent | the migration is undone, or the route names the target |
//! | the closing of the source's copy | the route is sent | the target leads |
//! | a heartbeat's order that the target lead | the route is sent beside a writing source | the source has paused |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metasrv_core::id::{NodeId, NodeKey, RegionId};
use metasrv_core::placement::{Candidate, Group, Placer};
use metasrv_core::procedure::instruction::{Held, HeldAs, Led, NodeView, Reply as Said};
use metasrv_core::procedure::migrate::{
    Attempt, End, Migrating, Migration, Next, Observed, Patience, State, Why,
};
use metasrv_core::procedure::{Gap, InFlight, Procedure, ProcedureId};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{CancelProcedureResponse, MigrateRegionResponse, ProcedureRecord};

use super::commit::{Failure, Pause, Transaction};
use super::instruct::Delivery;
use super::{Done, Event, instruct, procedure_events};
use crate::control;
use crate::control::{Control, failover};
use crate::leader::{ControlError, Leader, Reply, no_candidate_reason};
use crate::mailbox::Pushers;
use crate::schema::event::{Data, RouteChange};
use crate::schema::procedure_record::{Stored, StoredMigration, state_name};
use crate::schema::record::Versioned;

/// Has the first record of a new migration stored.
pub(super) fn store(control: &mut Control, moving: Moving) {
    let id = moving.stored().id;
    control.procedures.migrations.insert(id, moving);
    send(control, id, Step::Begin, None);
}

/// Looks at one; says when to look again, if nothing happens before.
pub(super) fn step(control: &mut Control, id: ProcedureId, now: BootTime) -> BootTime {
    let Control { leader, mailbox, work, procedures, .. } = control;
    let Some(moving) = procedures.migrations.get_mut(&id) else { return BootTime::MAX };
    moving.hold(leader);
    if moving.commit.is_some() {
        return BootTime::MAX;
    }
    if now < moving.pause.until() {
        return moving.pause.until();
    }
    let Migration { from, to, .. } = *moving.stored();
    let running = procedures.running.entry(moving.begun_as.cluster).or_default();
    let next_gap = running.next_gap(&[from, to], &procedures.limits);
    let seen = moving.observed(leader, mailbox.pushers(), next_gap.is_some_and(|at| at <= now), now);
    match moving.cancelled().unwrap_or_else(|| moving.work.step(&seen, now)) {
        Next::Stay { tell, look_at } => {
            if let Some(tell) = tell {
                let stream = if tell.node == from { seen.from.stream } else { seen.to.stream };
                moving.work.told(stream, now);
                let (leader, mailbox) = (Arc::clone(leader), Arc::clone(mailbox));
                let (node, patience) = (moving.key(tell.node), procedures.patience);
                work.spawn(async move {
                    let delivery = instruct::send(&leader, &mailbox, id, &node, &tell, &patience).await;
                    control::Done::Procedure(Done(Event::Replied { id, sent_at: now, delivery }))
                });
            }
            return look_at.min(next_gap.filter(|at| now < *at).unwrap_or(BootTime::MAX));
        }
        Next::GoOn(then) => {
            if let Some(stopped) = moving.stopped.filter(|_| moving.stored().is_in_gap() && !then.is_in_gap())
            {
                let drain = moving.begun_as.drain.and_then(|drain| procedures.drains.get(&drain));
                let gap = Gap {
                    took: now.since(stopped),
                    with_route: moving.route_sent_first.map(|sent| now.since(sent)),
                    one_of: drain.map_or(1, |drain| drain.stored().drain.total),
                };
                running.gap_ended(&[from, to], gap, now);
            }
            if moving.stored().state == State::Upgrading {
                let leads = Held { role: HeldAs::Leader, epoch: then.epoch.next() };
                moving.upgrade_failed = seen.to.report.and_then(|report| report.held) != Some(leads);
            }
            moving.work.goes_on(then, now);
            entered(control, id);
            // Also those that this one kept waiting, and that were looked at before it.
            return now;
        }
        Next::Persist(then) => send(control, id, Step::Store(then), None),
        Next::CommitRoute { route, then } => {
            let (from, to) = (moving.from(), moving.key(route.node));
            let (region, at) = (moving.region(), moving.stored().epoch);
            let change = RouteChange { region, from, at, to, epoch: route.epoch, data: Data::Stays };
            send(control, id, Step::Route(then), Some(change));
        }
        Next::Finish(end) => send(control, id, Step::Finish(end), None),
    }
    BootTime::MAX
}

fn send(control: &mut Control, id: ProcedureId, step: Step, route: Option<RouteChange>) {
    let Control { leader, procedures, .. } = control;
    let Some(moving) = procedures.migrations.get_mut(&id) else { return };
    let transaction = moving.transaction(leader, &step, route);
    if step.then().is_some_and(|then| then.state == State::Pausing) {
        moving.route_sent_first = Some(leader.clock().now());
    }
    let can_wait = moving.begun_as.drain.is_some() && matches!(step, Step::Begin | Step::Finish(End::Done));
    moving.commit = Some(step);
    // Before it is sent: a grant that follows the commit would be one too many.
    moving.hold(leader);
    procedures.running.entry(moving.begun_as.cluster).or_default().insert(id, moving.in_flight());
    if can_wait {
        procedures.deferred.push(id, transaction, leader.clock().now());
    } else {
        transaction.send(control, id);
    }
}

/// A transaction has ended.
pub(super) fn committed(
    control: &mut Control,
    id: ProcedureId,
    outcome: Result<i64, Failure>,
    now: BootTime,
) {
    let Some(moving) = control.procedures.migrations.get_mut(&id) else { return };
    let Some(step) = moving.commit.take() else { return };
    match (outcome, step) {
        (Ok(revision), Step::Begin) => {
            moving.revision = revision;
            moving.pause.over();
            // Its time counts from here on, not from when the store was asked.
            moving.work =
                Migrating::on_leader_change(moving.stored().clone(), control.procedures.patience, now);
            moving.watch(&control.leader);
            say(control, id);
            begun(control, id);
        }
        (Ok(revision), Step::Store(then) | Step::Route(then)) => {
            moving.pause.over();
            persisted(control, id, then, revision, now);
        }
        (Ok(_), Step::Finish(end)) => ended(control, id, &end, now),
        (Err(failure), Step::Begin) => {
            let why = failure.for_people();
            tracing::warn!(procedure = %id, %why, "a migration could not begin");
            let asked = moving.asked.take();
            forget(control, id, Some(&why.to_string()), now);
            if let Some(asked) = asked {
                let _ = asked.send(Err(why));
            }
        }
        (Err(Failure::Over(_)), _) => moving.pause.for_good(),
        (Err(Failure::Found(Some(held))), _) => {
            moving.pause.failed(now);
            reread(control, id, &held, now);
        }
        (Err(Failure::Found(None)), Step::Finish(end)) => ended(control, id, &end, now),
        (Err(Failure::Found(None)), step) => {
            tracing::error!(procedure = %id, ?step, "the record of a migration was taken away by somebody else");
            forget(control, id, Some("its record was taken away"), now);
        }
        (Err(Failure::Not(error)), step) => {
            moving.pause.failed(now);
            moving.hold(&control.leader);
            let running = control.procedures.running.entry(moving.begun_as.cluster).or_default();
            running.insert(id, moving.in_flight());
            tracing::warn!(procedure = %id, ?step, %error, "a step of a migration was not stored; it is looked at again");
        }
    }
}

/// Whoever asked for it is told.
fn begun(control: &mut Control, id: ProcedureId) {
    let Some(moving) = control.procedures.migrations.get_mut(&id) else { return };
    let Some(asked) = moving.asked.take() else { return };
    let Migration { from, to, .. } = *moving.stored();
    let answer = MigrateRegionResponse { procedure_id: id.0, from_node: from.0, to_node: to.0 };
    // Nobody waits any more where the caller went away.
    let _ = asked.send(Ok(answer));
}

/// The store has this now.
fn persisted(control: &mut Control, id: ProcedureId, then: Migration, revision: i64, now: BootTime) {
    let Control { leader, procedures, .. } = control;
    let Some(moving) = procedures.migrations.get_mut(&id) else { return };
    match (&then.state, moving.stopped) {
        (State::Downgrading | State::Pausing, _) => moving.stopped = Some(now),
        (State::Upgrading, Some(stopped)) => leader.measure_stopped(now.since(stopped)),
        _ => {}
    }
    moving.work.persisted(then, now);
    moving.revision = revision;
    moving.hold(leader);
    if matches!(moving.stored().state, State::Undoing { why: Why::Cancelled(_), .. })
        && let Some((_, reply)) = moving.cancel.take()
    {
        let _ = reply.send(Ok(CancelProcedureResponse {}));
    }
    entered(control, id);
}

/// It is in another state: others see it, and the log says so.
fn entered(control: &mut Control, id: ProcedureId) {
    let procedures = &mut control.procedures;
    let Some(moving) = procedures.migrations.get(&id) else { return };
    procedures.running.entry(moving.begun_as.cluster).or_default().insert(id, moving.in_flight());
    say(control, id);
}

/// Somebody else changed the record: what is there counts.
fn reread(control: &mut Control, id: ProcedureId, held: &Versioned<ProcedureRecord>, now: BootTime) {
    match Stored::from_record(&held.value) {
        Ok(Stored::Migration(found)) if found.migration.id == id => {
            tracing::warn!(procedure = %id, "the record of a migration is another one than was known; it goes on from there");
            persisted(control, id, found.migration, held.revision, now);
        }
        found => {
            tracing::error!(procedure = %id, ?found, "the record of a migration was changed by somebody else")
        }
    }
}

fn ended(control: &mut Control, id: ProcedureId, end: &End, now: BootTime) {
    let term = control.leader.term();
    let Some(moving) = control.procedures.migrations.get(&id) else { return };
    let took = now.since(moving.began);
    let (region, from, to) = (moving.region(), moving.from(), moving.to());
    match end {
        End::Done => {
            tracing::info!(%term, procedure = %id, %region, %from, %to, ?took, "migration done");
            control.procedures.measured.done(took);
            control.leader.count_migration("done");
            forget(control, id, None, now);
        }
        End::Undone(_) => {
            let why = moving.explain(&control.leader, end);
            tracing::warn!(%term, procedure = %id, %region, %from, %to, %why, "migration undone");
            control.leader.count_migration("undone");
            forget(control, id, Some(&why), now);
        }
    }
}

/// Nothing is left of it; `failed` says why, where the region did not move.
fn forget(control: &mut Control, id: ProcedureId, failed: Option<&str>, now: BootTime) {
    let Control { leader, procedures, .. } = control;
    let Some(mut moving) = procedures.migrations.remove(&id) else { return };
    moving.let_go(leader);
    if let Some(running) = procedures.running.get_mut(&moving.begun_as.cluster) {
        running.remove(id);
    }
    if let Some((_, reply)) = moving.cancel.take() {
        let _ = reply.send(Err(ControlError::Refused("it ended before it could be cancelled".to_owned())));
    }
    for (drain, emptying) in &mut procedures.drains {
        let failed = failed.filter(|_| moving.begun_as.drain == Some(*drain));
        emptying.migration_ended(moving.region(), moving.to().id, failed, now);
    }
}

fn say(control: &Control, id: ProcedureId) {
    let Some(moving) = control.procedures.migrations.get(&id) else { return };
    let (region, from, to) = (moving.region(), moving.from(), moving.to());
    let Migration { state, epoch, .. } = moving.stored();
    tracing::info!(
        term = %control.leader.term(), procedure = %id, %region, %from, %to, %epoch, state = state_name(state), "migration"
    );
}

/// Answers that are remembered. Each instruction has one, and is repeated a few times in its state.
const MOST_REPLIES: usize = 64;

/// A migration at work.
pub(super) struct Moving {
    /// As it was first stored; the core's value is the one that counts.
    pub(super) begun_as: StoredMigration,
    pub(super) work: Migrating,
    /// Mod revision of its record; 0: it is not stored yet.
    pub(super) revision: i64,
    /// The transaction under way.
    pub(super) commit: Option<Step>,
    pub(super) pause: Pause,
    replies: Vec<Said>,
    /// The last instruction that failed, for people.
    pub(super) last_error: Option<String>,
    /// The route is committed, but the migration ends before the target leads the region.
    upgrade_failed: bool,
    /// An operator wants it to be undone.
    pub(super) cancel: Option<(String, Reply<CancelProcedureResponse>)>,
    /// Who is told when it is stored.
    pub(super) asked: Option<Reply<MigrateRegionResponse>>,
    /// What heartbeats are kept from doing.
    withheld: bool,
    /// Of the source, and of the target.
    kept_open: [bool; 2],
    deferred: bool,
    /// When this leader took it up.
    pub(super) began: BootTime,
    /// When this leader had it stored that the source stops.
    pub(super) stopped: Option<BootTime>,
    /// When it sent the route to the store while the source still wrote. `None`: it did not.
    route_sent_first: Option<BootTime>,
}

/// What a transaction does.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Begin,
    Store(Migration),
    Route(Migration),
    Finish(End),
}

impl Step {
    /// The record that shall be.
    fn then(&self) -> Option<&Migration> {
        match self {
            Step::Store(then) | Step::Route(then) => Some(then),
            Step::Begin | Step::Finish(_) => None,
        }
    }
}

impl Moving {
    /// One that is to be stored, or that an earlier term had stored at this revision.
    pub(super) fn new(stored: StoredMigration, revision: i64, patience: Patience, now: BootTime) -> Moving {
        Moving {
            work: Migrating::on_leader_change(stored.migration.clone(), patience, now),
            begun_as: stored,
            revision,
            commit: None,
            pause: Pause::default(),
            replies: Vec::new(),
            last_error: None,
            upgrade_failed: false,
            cancel: None,
            asked: None,
            withheld: false,
            kept_open: [false; 2],
            deferred: false,
            began: now,
            stopped: None,
            route_sent_first: None,
        }
    }

    /// What is stored of it.
    pub(super) fn stored(&self) -> &Migration {
        self.work.stored()
    }

    /// When it began, wall clock, for people; and the drain that began it.
    pub(super) fn origin(&self) -> (u64, Option<ProcedureId>) {
        (self.begun_as.started_ms, self.begun_as.drain)
    }

    /// What others see of it: a source that is about to be told to stop counts as stopped.
    pub(super) fn in_flight(&self) -> InFlight {
        let stops = |then: &Migration| matches!(then.state, State::Downgrading | State::Pausing);
        match self.commit.as_ref().and_then(Step::then).filter(|then| stops(then)) {
            Some(then) => then.in_flight(),
            None => self.stored().in_flight(),
        }
    }

    /// Whether the region still counts as the source's.
    pub(super) fn is_on_its_way(&self) -> bool {
        !matches!(
            self.stored().state,
            State::Pausing | State::Upgrading | State::Closing | State::Undoing { .. }
        )
    }

    pub(super) fn from(&self) -> NodeKey {
        self.key(self.stored().from)
    }

    pub(super) fn to(&self) -> NodeKey {
        self.key(self.stored().to)
    }

    pub(super) fn region(&self) -> RegionId {
        self.stored().region
    }

    pub(super) fn key(&self, node: NodeId) -> NodeKey {
        NodeKey::datanode(self.begun_as.cluster, node)
    }

    fn with(&self, migration: Migration) -> StoredMigration {
        StoredMigration { migration, ..self.begun_as.clone() }
    }

    /// The route, looked for first where it should be.
    fn route(&self, leader: &Leader) -> Option<Led> {
        let region = self.region();
        let of = |node: NodeKey| {
            let entry = leader.nodes().get(&node)?;
            entry.regions.get(&region).map(|found| Led { node: node.id, epoch: found.epoch })
        };
        let elsewhere = || leader.nodes().route_of(region).map(|(node, epoch)| Led { node: node.id, epoch });
        of(self.from()).or_else(|| of(self.to())).or_else(elsewhere)
    }

    /// What the core decides by. `has_room_for_gap`: see there.
    pub(super) fn observed(
        &self,
        leader: &Leader,
        pushers: &Pushers,
        has_room_for_gap: bool,
        now: BootTime,
    ) -> Observed {
        let this = self.stored();
        let (from, to) = (self.from(), self.to());
        // Asked only when nothing can be granted any more, or its answer would be worth nothing.
        let free_at = match this.state {
            State::Downgrading => {
                // A source that can be asked to stop is asked, also where the storage would refuse it: its writes under way end well.
                let is_lost = leader.nodes().node_view(&from, this.region, now).is_lost();
                leader.free_at(&from, this.region, this.epoch, is_lost, now)
            }
            _ => BootTime::MAX,
        };
        let view = |node: &NodeKey| {
            let known = leader.nodes().node_view(node, this.region, now);
            // Who is about to be succeeded is told nothing: what it would lead is its successor's, under the same epoch.
            let process = known.process.filter(|_| !leader.nodes().is_recording(node));
            let stream = process.and_then(|process| pushers.stream(node, process));
            NodeView { stream, ..known }
        };
        Observed {
            route: self.route(leader),
            from: view(&from),
            to: view(&to),
            replies: self.replies.clone(),
            free_at,
            has_room_for_gap,
            storage_refuses: leader.moves_by_fencing(&from, &to, this.region),
        }
    }

    /// Keeps heartbeats from granting, and from closing, what this migration needs, and only so long.
    pub(super) fn hold(&mut self, leader: &Leader) {
        let route = self.route(leader);
        let then = self.commit.as_ref().and_then(Step::then);
        let both = || std::iter::once(self.stored()).chain(then);
        let withheld = route.is_some() && both().any(|migration| migration.withholds() == route);
        let (from, to, region) = (self.from(), self.to(), self.region());
        let kept_open = [from, to].map(|node| both().any(|migration| migration.keeps_open(node.id)));
        let deferred = both().any(|migration| migration.state == State::Pausing);
        if withheld != self.withheld {
            leader.nodes().withhold(&from, region, withheld);
            self.withheld = withheld;
        }
        self.keep(leader, kept_open, deferred);
    }

    fn keep(&mut self, leader: &Leader, kept_open: [bool; 2], deferred: bool) {
        let before = std::mem::replace(&mut self.kept_open, kept_open);
        for ((node, kept), before) in [self.from(), self.to()].iter().zip(kept_open).zip(before) {
            if kept != before {
                leader.nodes().keep_open(node, self.region(), kept);
            }
        }
        if std::mem::replace(&mut self.deferred, deferred) != deferred {
            leader.nodes().defer_opening(&self.to(), self.region(), deferred);
        }
    }

    /// What `hold_back` in `leader/takeover.rs` marked may have lost its ground since: the next [`Moving::hold`] lifts it then.
    pub(super) fn held_back(&mut self) {
        (self.withheld, self.kept_open) = (true, [true, true]);
    }

    /// Wants to hear how both nodes hold the region.
    pub(super) fn watch(&self, leader: &Leader) {
        leader.nodes().watch_region(&self.from(), self.region());
        leader.nodes().watch_region(&self.to(), self.region());
    }

    pub(super) fn let_go(&mut self, leader: &Leader) {
        let (from, to, region) = (self.from(), self.to(), self.region());
        leader.nodes().unwatch_region(&from, region);
        leader.nodes().unwatch_region(&to, region);
        if std::mem::take(&mut self.withheld) {
            leader.nodes().withhold(&from, region, false);
        }
        self.keep(leader, [false; 2], false);
    }

    /// What the operator's cancel makes of it. `None`: nobody wants that, or it is too late, and they are told.
    pub(super) fn cancelled(&mut self) -> Option<Next> {
        let (reason, reply) = self.cancel.take()?;
        match self.stored().cancel(&reason) {
            Ok(undoing) => {
                self.cancel = Some((reason, reply));
                Some(Next::Persist(undoing))
            }
            Err(why) => {
                // Nobody waits any more where the caller went away.
                let _ = reply.send(Err(ControlError::Refused(why.to_string())));
                None
            }
        }
    }

    pub(super) fn transaction(
        &self,
        leader: &Leader,
        step: &Step,
        route: Option<RouteChange>,
    ) -> Transaction {
        let id = self.stored().id;
        let put = |migration: &Migration| {
            Transaction::put(leader, id, &Stored::Migration(self.with(migration.clone())), self.revision)
        };
        match step {
            Step::Begin => Transaction {
                events: vec![procedure_events::migration_begun(&self.begun_as)],
                ..put(self.stored())
            },
            Step::Store(then) => put(then),
            Step::Route(then) => {
                let tell =
                    |change: &RouteChange| procedure_events::route_changed(&self.with(then.clone()), change);
                Transaction { events: route.iter().map(tell).collect(), route, ..put(then) }
            }
            Step::Finish(end) => {
                let why = self.explain(leader, end);
                let event = procedure_events::migration_ended(&self.with(self.stored().clone()), end, why);
                Transaction { events: vec![event], ..Transaction::delete(leader, id, self.revision) }
            }
        }
    }

    /// Returns why the region is not writable on the target, with the datanodes' errors. Empty: the migration succeeded.
    fn explain(&self, leader: &Leader, end: &End) -> String {
        let why = match end {
            End::Done if self.upgrade_failed => {
                "the target has the route, but does not lead the region".to_owned()
            }
            End::Done => return String::new(),
            End::Undone(why) => self.stored().describe(why),
        };
        let first_error = |node: &NodeKey| {
            let entry = leader.nodes().get(node)?;
            Some(format!("; datanode {} says: {:?}", node.id, entry.move_errors.get(&self.region())?))
        };
        let errors: String = [self.to(), self.from()].iter().filter_map(first_error).collect();
        match &self.last_error {
            Some(error) if errors.is_empty() => format!("{why}; {error}"),
            _ => format!("{why}{errors}"),
        }
    }

    /// Records the result of an instruction.
    pub(super) fn replied(&mut self, delivery: Delivery, sent_at: BootTime, now: BootTime) {
        let Delivery { reply, attempt, error, .. } = delivery;
        if let Some(attempt) = attempt {
            self.work.attempted(attempt, sent_at, now);
        }
        // A repeated open can time out after an earlier one has succeeded.
        if attempt != Some(Attempt::Unanswered) || self.stored().state == State::Preparing {
            self.last_error = error.or(self.last_error.take());
        }
        if let Some(reply) = reply.filter(|reply| !self.replies.contains(reply))
            && self.replies.len() < MOST_REPLIES
        {
            self.replies.push(reply);
        }
    }
}

/// Chooses targets for regions of one node.
///
/// Where a region of a node goes: placement over the nodes of its cluster, with everything counted that is on its way.
///
/// Regions chosen one after another with one value count as placed, so that many of them do not all go to the node that was
/// the emptiest.
pub(super) struct Targets<'a> {
    control: &'a Control,
    from: NodeKey,
    candidates: &'a [Candidate],
    placer: Placer<'a>,
    /// Where the regions of the groups are that were asked for so far.
    groups: BTreeMap<String, Group>,
}

impl<'a> Targets<'a> {
    /// For regions of this node, over the candidates of its cluster ([`failover::candidates`]).
    pub(super) fn new(control: &'a Control, from: NodeKey, candidates: &'a [Candidate]) -> Targets<'a> {
        Targets { control, from, candidates, placer: Placer::new(candidates), groups: BTreeMap::new() }
    }

    /// The node for one region.
    ///
    /// # Errors
    /// Why there is none, for people.
    pub(super) fn choose(&mut self, region: RegionId) -> Result<NodeId, String> {
        let from = self.from;
        let copied = failover::Copied::on(&self.control.leader, &from, region);
        let needs = copied.needs();
        let chosen = match label(self.control, &from, region) {
            None => self.placer.place(Some(from.id), needs.storage),
            Some(label) => {
                let control = self.control;
                let group =
                    self.groups.entry(label).or_insert_with_key(|label| spread(control, &from, label));
                move_out(group, from.id);
                self.placer.place_in_group(group, Some(from.id), needs)
            }
        };
        chosen.ok_or_else(|| no_candidate_reason(self.candidates, from.cluster, Some(from.id), needs))
    }
}

/// The group of a region, if it has one.
fn label(control: &Control, node: &NodeKey, region: RegionId) -> Option<String> {
    let entry = control.leader.nodes().get(node)?;
    entry.regions.get(&region)?.group().map(|group| (**group).to_owned())
}

/// Where the regions of a group are, those counted as moved that are on their way.
fn spread(control: &Control, of: &NodeKey, group: &str) -> Group {
    let labels = BTreeSet::from([group]);
    let mut known = failover::groups(control, of.cluster, &labels).remove(group).unwrap_or_default();
    let moving = control.procedures.migrations.values();
    for moving in moving.filter(|moving| moving.is_on_its_way() && moving.from().cluster == of.cluster) {
        if label(control, &moving.from(), moving.region()).as_deref() == Some(group) {
            move_out(&mut known, moving.from().id);
            let held = known.entry(moving.to().id).or_default();
            *held = held.saturating_add(1);
        }
    }
    known
}

fn move_out(group: &mut Group, node: NodeId) {
    if let Some(held) = group.get_mut(&node) {
        *held = held.saturating_sub(1);
    }
}
