//! Moves a region from a live datanode to another one.
//!
//! The core ([`metasrv_core::procedure::migrate`]) decides each step from the stored record and the
//! datanodes' reports. This module turns those decisions into steps for the runner, and suspends the
//! heartbeat actions that would interfere with them:
//!
//! | held back | from | until |
//! | --- | --- | --- |
//! | grants to the source | the transaction that stops it is *sent*; after the commit would be too late, because no successor waits for such a grant | the transaction has certainly failed, or the route has changed |
//! | closing the target's copy as a stray | the first record is sent | the migration is rolled back, or the route names the target |
//! | closing the source's copy | the route is sent | the target leads; for a source that becomes a follower, the migration ends |
//! | instructing the target to lead | the route is sent while the source still writes | the source has paused |

mod spec;
mod targets;

pub use spec::MigrationSpec;
pub use targets::TargetChooser;

use metasrv_core::id::{NodeId, NodeKey, RegionId};
use metasrv_core::procedure::instruction::{
    HeldAs, NodeView, OpenRegion, Presence, RegionWriter, Reply as InstructionAnswer,
};
use metasrv_core::procedure::migrate::{
    Attempt, CannotCancel, End, Migrating, Migration, MigrationTimeouts, Next, Observed, RollbackReason,
    State,
};
use metasrv_core::procedure::{Gap, Procedure as _, ProcedureId};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{ProcedureRecord, ProcedureView};
use metasrv_store::schema::event::{DataOutcome, RouteChange};
use metasrv_store::schema::procedure_record::{StoredMigration, StoredProcedure, state_name};

use super::instructions::{Delivery, OutgoingInstruction};
use super::transaction::Transaction;
use super::{Event, Procedure, Receipt, Step, events};
use crate::context::Context;
use crate::context::claims::{Claim, Transfer};
use metasrv_leader::mailbox::Pushers;
use metasrv_leader::{ControlError, Leader};

/// Number of distinct replies that a migration keeps. Each instruction has one, and is repeated a few times.
const MAX_REPLIES: usize = 64;

/// A running migration.
pub struct MigrationRun {
    /// The record when this leader started or resumed the migration. `work` has the current state.
    initial: StoredMigration,
    work: Migrating,
    /// Number of regions of the drain that started the migration, or 1.
    drain_size: usize,
    is_stored: bool,
    /// The transaction in flight.
    pending: Option<PendingWrite>,
    /// The outcome of the migration, set once its record is deleted.
    end: Option<End>,
    replies: Vec<InstructionAnswer>,
    /// The error of the last instruction that failed.
    last_error: Option<String>,
    /// The route is committed, but the migration ends before the target owns the region.
    upgrade_failed: bool,
    /// Grants to the source are withheld.
    withheld: bool,
    /// Whether heartbeats keep the region open on the source, and on the target.
    kept_open: [bool; 2],
    /// Whether the instruction that makes the target lead is held back.
    deferred: bool,
    /// When this leader started or resumed the migration.
    started_at: BootTime,
    /// When this leader stored that the source stops writing.
    stopped_at: Option<BootTime>,
    /// When this leader sent the route while the source still wrote, if it did.
    route_sent_first: Option<BootTime>,
}

/// The change of a migration's record that a transaction makes.
enum PendingWrite {
    Create,
    Update(Migration),
    Delete(End),
}

impl PendingWrite {
    fn next_record(&self) -> Option<&Migration> {
        match self {
            PendingWrite::Update(next) => Some(next),
            PendingWrite::Create | PendingWrite::Delete(_) => None,
        }
    }
}

impl Procedure for MigrationRun {
    fn id(&self) -> ProcedureId {
        self.stored().id
    }

    fn claims(&self) -> Vec<Claim> {
        let stored = self.stored();
        // A source counts as stopped as soon as the transaction that stops it is in flight.
        let stops = |next: &&Migration| matches!(next.state, State::Downgrading | State::Pausing);
        let work = self
            .pending
            .as_ref()
            .and_then(PendingWrite::next_record)
            .filter(stops)
            .unwrap_or(stored)
            .in_flight();
        let is_settled = matches!(
            stored.state,
            State::Pausing | State::Upgrading | State::Closing | State::Undoing { .. }
        );
        let transfer = Transfer { region: stored.region, from: Some(stored.from), to: stored.to };
        vec![Claim { cluster: self.initial.cluster, work, transfer: (!is_settled).then_some(transfer) }]
    }

    fn step(&mut self, cx: &mut Context, now: BootTime) -> Step {
        if !self.is_stored {
            return self.transaction(&cx.leader, PendingWrite::Create, None).into();
        }
        let Migration { from, to, region, epoch, .. } = *self.stored();
        let next_gap = cx.claims.next_gap(self.initial.cluster, &[from, to]);
        let seen = self.observe(&cx.leader, cx.mailbox.pushers(), next_gap.is_some_and(|at| at <= now), now);
        match self.work.step(&seen, now) {
            Next::Stay { tell, look_at } => {
                let due = look_at.min(next_gap.filter(|at| now < *at).unwrap_or(BootTime::MAX));
                let Some(command) = tell else { return Step::Wait(due) };
                self.work
                    .record_sent(if command.node == from { seen.from.stream } else { seen.to.stream }, now);
                Step::Send(
                    OutgoingInstruction {
                        node: self.key(command.node),
                        command,
                        timeouts: MigrationTimeouts::default(),
                    },
                    due,
                )
            }
            Next::GoOn(next) => {
                self.advance(cx, next, &seen, now);
                Step::Continue
            }
            Next::Persist(next) => self.transaction(&cx.leader, PendingWrite::Update(next), None).into(),
            Next::CommitRoute { route, then } => {
                let (from, to) = (self.from(), self.key(route.node));
                let change = RouteChange {
                    region,
                    from,
                    from_epoch: epoch,
                    to,
                    epoch: route.epoch,
                    data: DataOutcome::Kept,
                    pins: self.initial.pins,
                };
                self.transaction(&cx.leader, PendingWrite::Update(then), Some(change)).into()
            }
            Next::Finish(end) => self.transaction(&cx.leader, PendingWrite::Delete(end), None).into(),
        }
    }

    fn on_event(&mut self, cx: &mut Context, event: Event<'_>, now: BootTime) {
        match event {
            Event::Committed(_) => match self.pending.take() {
                Some(PendingWrite::Create) => {
                    self.is_stored = true;
                    // The timeouts count from the commit, not from the request.
                    self.work =
                        Migrating::on_leader_change(self.stored().clone(), MigrationTimeouts::default(), now);
                    self.watch_reports(&cx.leader);
                    self.log_state(&cx.leader);
                }
                Some(PendingWrite::Update(next)) => self.adopt_stored(&cx.leader, next, now),
                Some(PendingWrite::Delete(end)) => self.end = Some(end),
                None => {}
            },
            Event::Failed => {
                self.pending = None;
                self.update_holds(&cx.leader);
            }
            Event::RecordChanged(record) => {
                self.pending = None;
                self.adopt_foreign(&cx.leader, record, now);
            }
            Event::Replied { sent_at, delivery } => {
                if let Some(open_time) = delivery.open_time {
                    cx.claims.record_open_time(
                        self.initial.cluster,
                        &[self.stored().from, self.stored().to],
                        open_time,
                    );
                }
                self.record_reply(delivery, sent_at, now);
            }
            Event::ChildRefused { .. } | Event::ChildEnded(_) | Event::Completed(_) => {}
        }
    }

    fn describe(&self) -> Option<ProcedureView> {
        let Migration { id, region, from, to, state, reason, .. } = self.stored();
        Some(ProcedureView {
            id: id.0,
            kind: "migration".to_owned(),
            cluster_id: self.initial.cluster.0,
            region_id: region.0,
            from_node: from.0,
            to_node: to.0,
            state: state_name(state).to_owned(),
            started_at_ms: self.initial.started_ms,
            reason: reason.clone(),
            drain_id: self.initial.drain.map_or(0, |drain| drain.0),
            last_error: self.last_error.clone().unwrap_or_default(),
            ..ProcedureView::default()
        })
    }

    fn receipt(&self) -> Receipt {
        let Migration { id, region, from, to, .. } = *self.stored();
        Receipt { id, region, from, to, ..Receipt::default() }
    }

    fn cancel(&mut self, cx: &Context, reason: &str) -> Result<Transaction, ControlError> {
        let Migration { id, region, from, .. } = self.stored();
        let undoing = self.stored().cancel(reason).map_err(|why| {
            let cure = match why {
                CannotCancel::Committed => {
                    format!(". To move it back, run `metactl region migrate {region} --to {from}`")
                }
                CannotCancel::Undoing => String::new(),
            };
            ControlError::Refused(format!("procedure {id} cannot be cancelled: {why}{cure}"))
        })?;
        Ok(self.transaction(&cx.leader, PendingWrite::Update(undoing), None))
    }

    fn is_cancelled(&self) -> bool {
        matches!(self.stored().state, State::Undoing { why: RollbackReason::Cancelled(_), .. })
    }

    fn refresh_holds(&mut self, cx: &Context) {
        self.update_holds(&cx.leader);
    }

    fn finish(&mut self, cx: &mut Context, now: BootTime) -> Result<(), String> {
        let (term, id, region, from, to) =
            (cx.leader.leadership().term(), self.id(), self.region(), self.from(), self.to());
        let result = match &self.end {
            Some(End::Done) => {
                let took = now.since(self.started_at);
                tracing::info!(%term, procedure = %id, %region, %from, %to, ?took, "migration done");
                cx.migration_durations.record(took);
                cx.leader.metrics().count_migration("done");
                cx.leader.quarantine().record_migration(region);
                Ok(())
            }
            Some(end @ End::Undone(_)) => {
                let why = self.explain(&cx.leader, end);
                tracing::warn!(%term, procedure = %id, %region, %from, %to, %why, "migration undone");
                cx.leader.metrics().count_migration("undone");
                Err(why)
            }
            None => Err("the migration was aborted".to_owned()),
        };
        self.release_holds(&cx.leader);
        result
    }
}

impl MigrationRun {
    fn new(initial: StoredMigration, drain_size: usize, now: BootTime) -> MigrationRun {
        MigrationRun {
            work: Migrating::on_leader_change(initial.migration.clone(), MigrationTimeouts::default(), now),
            initial,
            drain_size,
            is_stored: false,
            pending: None,
            end: None,
            replies: Vec::new(),
            last_error: None,
            upgrade_failed: false,
            withheld: false,
            kept_open: [false; 2],
            deferred: false,
            started_at: now,
            stopped_at: None,
            route_sent_first: None,
        }
    }

    /// Continues a migration that an earlier term has stored.
    pub fn resume(
        leader: &Leader,
        stored: StoredMigration,
        drain_size: usize,
        now: BootTime,
    ) -> MigrationRun {
        // The takeover has set these holds before the first grant. `hold` lifts the ones that are not needed
        // any more.
        let mut run = MigrationRun {
            is_stored: true,
            withheld: true,
            kept_open: [true; 2],
            ..MigrationRun::new(stored, drain_size, now)
        };
        run.watch_reports(leader);
        run.update_holds(leader);
        run
    }

    /// Builds the transaction for a change of the record, and sets the holds that must precede it.
    fn transaction(
        &mut self,
        leader: &Leader,
        write: PendingWrite,
        route: Option<RouteChange>,
    ) -> Transaction {
        let encode = |stored: StoredMigration| {
            Some(StoredProcedure::Migration(stored).to_record(leader.leadership().term().0))
        };
        let (record, events) = match &write {
            PendingWrite::Create => {
                (encode(self.initial.clone()), vec![events::migration_begun(&self.initial)])
            }
            PendingWrite::Update(next) => {
                let next = self.with_state(next.clone());
                let events = route.iter().map(|change| events::route_changed(&next, change)).collect();
                (encode(next), events)
            }
            PendingWrite::Delete(end) => (
                None,
                vec![events::migration_ended(
                    &self.with_state(self.stored().clone()),
                    end,
                    self.explain(leader, end),
                )],
            ),
        };
        if write.next_record().is_some_and(|next| next.state == State::Pausing) {
            self.route_sent_first = Some(leader.clock().now());
        }
        let can_defer = self.initial.drain.is_some()
            && matches!(write, PendingWrite::Create | PendingWrite::Delete(End::Done));
        self.pending = Some(write);
        // Grants stop before the transaction is sent. No successor would wait for a grant that follows the
        // commit.
        self.update_holds(leader);
        Transaction { record, route, events, can_defer, writes: Vec::new() }
    }

    /// Enters a state that needs no transaction.
    fn advance(&mut self, cx: &mut Context, next: Migration, seen: &Observed, now: BootTime) {
        if let Some(stopped) = self.stopped_at.filter(|_| self.stored().is_in_gap() && !next.is_in_gap()) {
            let with_route = self.route_sent_first.map(|sent| now.since(sent));
            let gap = Gap { took: now.since(stopped), with_route, one_of: self.drain_size };
            cx.claims.end_gap(self.initial.cluster, &[next.from, next.to], gap, now);
        }
        if self.stored().state == State::Upgrading {
            let leads = OpenRegion { role: HeldAs::Writer, epoch: next.epoch.next() };
            self.upgrade_failed = seen.to.report.and_then(|report| report.held) != Some(leads);
        }
        self.work.advance(next, now);
        self.log_state(&cx.leader);
    }

    /// Enters the state that the store now has.
    fn adopt_stored(&mut self, leader: &Leader, stored: Migration, now: BootTime) {
        match (&stored.state, self.stopped_at) {
            (State::Downgrading | State::Pausing, _) => self.stopped_at = Some(now),
            (State::Upgrading, Some(stopped)) => leader.metrics().observe_write_pause(now.since(stopped)),
            _ => {}
        }
        self.work.persisted(stored, now);
        self.update_holds(leader);
        self.log_state(leader);
    }

    /// Continues from the stored record after another writer has changed it.
    fn adopt_foreign(&mut self, leader: &Leader, record: &ProcedureRecord, now: BootTime) {
        match StoredProcedure::from_record(record) {
            Ok(StoredProcedure::Migration(found)) if found.migration.id == self.id() => {
                self.adopt_stored(leader, found.migration, now)
            }
            found => {
                tracing::error!(procedure = %self.id(), ?found, "the record of a migration is invalid, and will be overwritten")
            }
        }
    }

    fn log_state(&self, leader: &Leader) {
        let (region, from, to) = (self.region(), self.from(), self.to());
        let Migration { id, state, epoch, .. } = self.stored();
        tracing::info!(term = %leader.leadership().term(), procedure = %id, %region, %from, %to, %epoch, state = state_name(state), "migration");
    }

    /// Returns the current state of the migration.
    fn stored(&self) -> &Migration {
        self.work.stored()
    }

    fn from(&self) -> NodeKey {
        self.key(self.stored().from)
    }

    fn to(&self) -> NodeKey {
        self.key(self.stored().to)
    }

    fn region(&self) -> RegionId {
        self.stored().region
    }

    fn key(&self, node: NodeId) -> NodeKey {
        NodeKey::datanode(self.initial.cluster, node)
    }

    fn with_state(&self, migration: Migration) -> StoredMigration {
        StoredMigration { migration, ..self.initial.clone() }
    }

    /// Returns the region's route. Checks the source and the target first, to avoid a search of all
    /// datanodes.
    fn route(&self, leader: &Leader) -> Option<RegionWriter> {
        let region = self.region();
        let route_on = |node: NodeKey| {
            let entry = leader.nodes().get(&node)?;
            entry.regions.get(&region).map(|found| RegionWriter { node: node.id, epoch: found.epoch })
        };
        let elsewhere =
            || leader.nodes().route_of(region).map(|(node, epoch)| RegionWriter { node: node.id, epoch });
        route_on(self.from()).or_else(|| route_on(self.to())).or_else(elsewhere)
    }

    /// Collects the input for the core's next step. `has_room_for_gap` is whether the limits allow one more
    /// region to be without a writer.
    fn observe(&self, leader: &Leader, pushers: &Pushers, has_room_for_gap: bool, now: BootTime) -> Observed {
        let this = self.stored();
        let (from, to) = (self.from(), self.to());
        // The release time is valid only once no more leases can be granted, so compute it only in this
        // state.
        let free_at = match this.state {
            State::Downgrading => {
                // A reachable source is instructed to stop even if the storage would fence it, so that its
                // in-flight writes succeed.
                let is_lost = leader.nodes().node_view(&from, this.region, now).is_lost();
                leader.leases().earliest_release(&from, this.region, this.epoch, is_lost, now)
            }
            _ => BootTime::MAX,
        };
        let view = |node: &NodeKey| {
            let known = leader.nodes().node_view(node, this.region, now);
            // Send nothing to a process that is being replaced. Its successor will get its regions under the
            // same epoch.
            let process = known.process.filter(|_| !leader.nodes().is_recording(node));
            let stream = process.and_then(|process| pushers.stream_id(node, process));
            NodeView { stream, ..known }
        };
        let mut target = view(&to);
        // The target may have been chosen before the region's first write, or by a leader with other settings.
        if leader.nodes().is_out_of_reach(this.region, &from, &to) {
            target.presence = Presence::Lost;
        }
        Observed {
            route: self.route(leader),
            from: view(&from),
            to: target,
            replies: self.replies.clone(),
            free_at,
            has_room_for_gap,
            storage_refuses: leader.leases().can_move_by_fencing(&from, &to, this.region),
        }
    }

    /// Sets the holds on heartbeat grants and closes that the current and the pending state need, and lifts
    /// the others.
    fn update_holds(&mut self, leader: &Leader) {
        let route = self.route(leader);
        let then = self.pending.as_ref().and_then(PendingWrite::next_record);
        let both = || std::iter::once(self.stored()).chain(then);
        let withheld = route.is_some() && both().any(|migration| migration.withholds() == route);
        let (from, to, region) = (self.from(), self.to(), self.region());
        let mut kept_open = [from, to].map(|node| both().any(|migration| migration.keeps_open(node.id)));
        kept_open[0] |=
            self.stored().state == State::Closing && leader.followers().placements().lists(region, &from);
        let deferred = both().any(|migration| migration.state == State::Pausing);
        if withheld != self.withheld {
            match withheld {
                true => leader.leases().withhold(&from, region),
                false => leader.leases().resume(&from, region),
            }
            self.withheld = withheld;
        }
        self.set_open_holds(leader, kept_open, deferred);
    }

    fn set_open_holds(&mut self, leader: &Leader, kept_open: [bool; 2], deferred: bool) {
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

    /// Makes the leader record the reports of both datanodes for the region.
    fn watch_reports(&self, leader: &Leader) {
        leader.nodes().watch_region(&self.from(), self.region());
        leader.nodes().watch_region(&self.to(), self.region());
    }

    fn release_holds(&mut self, leader: &Leader) {
        let (from, to, region) = (self.from(), self.to(), self.region());
        leader.nodes().unwatch_region(&from, region);
        leader.nodes().unwatch_region(&to, region);
        if std::mem::take(&mut self.withheld) {
            leader.leases().resume(&from, region);
        }
        self.set_open_holds(leader, [false; 2], false);
    }

    /// Returns why the region is not writable on the target, with the datanodes' errors. Empty: the migration
    /// succeeded.
    fn explain(&self, leader: &Leader, end: &End) -> String {
        let why = match end {
            End::Done if self.upgrade_failed => {
                "the region was routed to the target, but the target has not opened it for writing".to_owned()
            }
            End::Done => return String::new(),
            End::Undone(why) => self.stored().describe(why),
        };
        let first_error = |node: &NodeKey| {
            let entry = leader.nodes().get(node)?;
            Some(format!(
                "; datanode {} reported: {:?}",
                node.id,
                entry.regions.move_errors().get(&self.region())?
            ))
        };
        let errors: String = [self.to(), self.from()].iter().filter_map(first_error).collect();
        match &self.last_error {
            Some(error) if errors.is_empty() => format!("{why}; {error}"),
            _ => format!("{why}{errors}"),
        }
    }

    /// Records the result of an instruction.
    fn record_reply(&mut self, delivery: Delivery, sent_at: BootTime, now: BootTime) {
        let Delivery { reply, attempt, error, .. } = delivery;
        if let Some(attempt) = attempt {
            self.work.attempted(attempt, sent_at, now);
        }
        // A repeated open can time out after an earlier one has succeeded.
        if attempt != Some(Attempt::Unanswered) || self.stored().state == State::Preparing {
            self.last_error = error.or(self.last_error.take());
        }
        if let Some(reply) = reply.filter(|reply| !self.replies.contains(reply))
            && self.replies.len() < MAX_REPLIES
        {
            self.replies.push(reply);
        }
    }
}
