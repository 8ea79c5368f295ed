//! Moves all regions off a datanode by starting migrations, as [`metasrv_core::procedure::drain`] decides.
//!
//! A drain plans when a claim is released or a limit is raised, and once a second otherwise. It starts
//! nothing while its datanode is lost: failover moves the remaining regions, and the drain ends when they are
//! gone.
//!
//! An operator's drain also waits until the datanode's followers have warm replacements, or can get none. A
//! datanode that is only shutting down keeps its followers.

use std::collections::BTreeSet;
use std::time::Duration;

use metasrv_base::clock::wall_clock_ms;
use metasrv_core::id::{Incarnation, NodeId, NodeKey, RegionId};
use metasrv_core::placement::Candidate;
use metasrv_core::procedure::drain::{
    self as rules, BackOff, Blocked, Drain, Draining, End, Next, Observed, Progress,
};
use metasrv_core::procedure::{InFlight, Kind, Procedure as _, ProcedureId, Running};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{DrainNodeResponse, PlannedMove, ProcedureView, StoredEvent, StuckRegion};
use metasrv_store::schema::procedure_record::{StoredDrain, StoredProcedure};
use metasrv_store::store::fenced::Write;

use super::migration::{MigrationSpec, TargetChooser};
use super::transaction::Transaction;
use super::{Action, Event, Outcome, Procedure, Step, events};
use crate::context::claims::Claim;
use crate::context::settings::SettingChange;
use crate::context::{Context, view};
use metasrv_leader::{ControlError, Leader, Node};

/// Interval between plans while nothing is known to have changed. Each plan walks the remaining regions.
const REPLAN_INTERVAL: Duration = Duration::from_secs(1);

/// A request to drain a datanode.
pub struct DrainSpec {
    pub node: NodeKey,
    pub reason: String,
    /// The process that is shutting down. The drain ends with that process.
    pub leaving: Option<Incarnation>,
    pub cordon: Option<Cordon>,
}

/// A cordon that is stored in the same transaction as the drain. Between two transactions the datanode could
/// get new regions.
pub struct Cordon {
    pub write: Write,
    pub change: SettingChange,
    pub event: StoredEvent,
}

impl Action for DrainSpec {
    fn prepare(self: Box<Self>, cx: &Context, _: BootTime) -> Result<Box<dyn Procedure>, ControlError> {
        let DrainSpec { node, reason, leaving, cordon } = *self;
        let total = {
            let entry = cx.leader.nodes().get(&node).filter(|entry| entry.process.current().is_some());
            entry
                .ok_or_else(|| ControlError::NotFound(cx.leader.nodes().datanode_not_found(&node)))?
                .regions
                .len()
        };
        if node.id == NodeId(0) {
            return Err(ControlError::Refused(format!(
                "{node:#} cannot be drained, because it does not support instructions"
            )));
        }
        let id = ProcedureId(cx.leader.writer().new_id());
        let drain = Drain { id, node: node.id, started_ms: wall_clock_ms(), reason, total };
        let stored = StoredDrain {
            cluster: node.cluster,
            leaving_nonce: leaving.map_or(0, |process| process.nonce),
            drain,
        };
        Ok(Box::new(DrainRun { is_stored: false, cordon, ..DrainRun::resume(stored) }))
    }
}

/// A running drain.
pub struct DrainRun {
    stored: StoredDrain,
    work: Draining,
    is_stored: bool,
    /// The cordon, until the first transaction is committed.
    cordon: Option<Cordon>,
    /// The reason for the transaction in flight that deletes the record.
    ending: Option<End>,
    plan_at: BootTime,
    /// The claims' capacity version at the last plan.
    planned_version: u64,
    /// The regions of the last [`Step::Start`], in its order.
    starting: Vec<RegionId>,
    progress: Progress,
    blocked: Vec<Blocked>,
    /// The error of the last migration that failed, or empty.
    last_error: String,
    /// The targets of failed migrations. Other datanodes are preferred to these.
    failed_targets: BTreeSet<NodeId>,
    /// The datanode is lost and still has regions.
    is_node_lost: bool,
    /// The datanode owns no region, and its followers are being replaced.
    is_replacing_followers: bool,
}

impl Procedure for DrainRun {
    fn id(&self) -> ProcedureId {
        self.stored.drain.id
    }

    fn claims(&self) -> Vec<Claim> {
        let work = InFlight {
            kind: Kind::Drain,
            claim: self.work.claim(),
            nodes: vec![self.stored.drain.node],
            in_gap: false,
        };
        vec![Claim { cluster: self.stored.cluster, work, transfer: None }]
    }

    fn step(&mut self, cx: &mut Context, now: BootTime) -> Step {
        if !self.is_stored {
            return self.create(cx).into();
        }
        if now < self.plan_at && self.planned_version == cx.claims.capacity_version() {
            return Step::Wait(self.plan_at);
        }
        if self.has_process_ended(&cx.leader) {
            return self.delete(End::Left, "").into();
        }
        let moves = match self.plan(cx, now) {
            Some(Next::Finish(_)) if self.followers_left(cx) > 0 => {
                self.progress = Progress { done: self.stored.drain.total, ..Progress::default() };
                (self.is_replacing_followers, self.is_node_lost) = (true, false);
                self.blocked.clear();
                Vec::new()
            }
            Some(Next::Finish(end)) => return self.delete(end, "").into(),
            Some(Next::Continue { begin, progress, blocked, full: _ }) => {
                (self.progress, self.blocked, self.is_node_lost) = (progress, blocked, false);
                begin
            }
            None => Vec::new(),
        };
        (self.plan_at, self.planned_version) = (now + REPLAN_INTERVAL, cx.claims.capacity_version());
        self.starting = moves.iter().map(|planned| planned.region).collect();
        let (reason, drain) = (format!("drain {}", self.id()), Some((self.id(), self.stored.drain.total)));
        let migrate = |planned: &rules::Move| -> Box<dyn Action> {
            Box::new(MigrationSpec {
                region: planned.region,
                to: Some(planned.to),
                reason: reason.clone(),
                drain,
                pins: false,
            })
        };
        Step::Start(moves.iter().map(migrate).collect(), self.plan_at)
    }

    fn on_event(&mut self, cx: &mut Context, event: Event<'_>, now: BootTime) {
        let (term, id, node) = (cx.leader.leadership().term(), self.id(), self.node());
        match event {
            Event::Committed(revision) => {
                if let Some(cordon) = self.cordon.take() {
                    cx.settings.on_committed(cordon.change, revision);
                }
                match self.ending {
                    Some(end) => tracing::info!(%term, procedure = %id, %node, ?end, "drain ended"),
                    None => {
                        tracing::info!(%term, procedure = %id, %node, regions = self.stored.drain.total, "drain started")
                    }
                }
                self.is_stored = true;
            }
            Event::ChildRefused { index, error } => {
                if let Some(region) = self.starting.get(index) {
                    self.work.failed(*region, error.to_string(), now);
                }
            }
            Event::ChildEnded(Outcome { receipt, result: Err(why) }) => {
                self.failed_targets.insert(receipt.to);
                self.last_error = format!("region {}: {why}", receipt.region);
                self.work.failed(receipt.region, why.clone(), now);
            }
            Event::Failed | Event::RecordChanged(_) => self.ending = None,
            Event::ChildEnded(_) | Event::Replied { .. } | Event::Completed(_) => {}
        }
    }

    fn describe(&self) -> Option<ProcedureView> {
        let (drain, progress) = (&self.stored.drain, &self.progress);
        let stuck = self
            .blocked
            .iter()
            .map(|blocked| StuckRegion { region_id: blocked.region.0, why: blocked.why.clone() });
        let number = |count: usize| u64::try_from(count).unwrap_or(u64::MAX);
        Some(ProcedureView {
            id: drain.id.0,
            kind: "drain".to_owned(),
            cluster_id: self.stored.cluster.0,
            from_node: drain.node.0,
            state: match (self.is_node_lost, self.is_replacing_followers) {
                (true, _) => "node_lost",
                (false, true) => "replacing_followers",
                (false, false) => "draining",
            }
            .to_owned(),
            started_at_ms: drain.started_ms,
            reason: drain.reason.clone(),
            done: number(progress.done),
            left: number(progress.left),
            in_flight: number(progress.in_flight),
            eta_ms: progress.eta.map(millis_rounded_up),
            stuck: stuck.collect(),
            last_error: self.last_error.clone(),
            ..ProcedureView::default()
        })
    }

    fn cancel(&mut self, _: &Context, reason: &str) -> Result<Transaction, ControlError> {
        Ok(self.delete(End::Cancelled, reason))
    }
}

impl DrainRun {
    /// Continues a drain that an earlier term has stored.
    pub fn resume(stored: StoredDrain) -> DrainRun {
        DrainRun {
            work: Draining::on_leader_change(stored.drain.clone(), BackOff::default(), BootTime::ZERO),
            progress: Progress { left: stored.drain.total, ..Progress::default() },
            stored,
            is_stored: true,
            cordon: None,
            ending: None,
            plan_at: BootTime::ZERO,
            planned_version: 0,
            starting: Vec::new(),
            blocked: Vec::new(),
            last_error: String::new(),
            failed_targets: BTreeSet::new(),
            is_node_lost: false,
            is_replacing_followers: false,
        }
    }

    fn node(&self) -> NodeKey {
        NodeKey::datanode(self.stored.cluster, self.stored.drain.node)
    }

    fn create(&self, cx: &Context) -> Transaction {
        let record =
            Some(StoredProcedure::Drain(self.stored.clone()).to_record(cx.leader.leadership().term().0));
        let mut transaction =
            Transaction { record, events: vec![events::drain_begun(&self.stored)], ..Transaction::default() };
        if let Some(cordon) = &self.cordon {
            transaction.writes.push(cordon.write.clone());
            transaction.events.push(cordon.event.clone());
        }
        transaction
    }

    fn delete(&mut self, end: End, reason: &str) -> Transaction {
        self.ending = Some(end);
        Transaction { events: vec![events::drain_ended(&self.stored, end, reason)], ..Transaction::default() }
    }

    /// Returns the number of the datanode's followers that the drain still waits for.
    fn followers_left(&self, cx: &Context) -> usize {
        if self.stored.leaving_nonce != 0 || !view::is_drained_by_operator(cx, &self.node()) {
            return 0;
        }
        let stranded = cx.followers.stranded.get(&self.node()).copied().unwrap_or(0);
        cx.leader.followers().placements().regions_on(&self.node()).len().saturating_sub(stranded)
    }

    /// Returns whether the drain is for a process that was shutting down, and that process has ended.
    fn has_process_ended(&self, leader: &Leader) -> bool {
        let nonce = self.stored.leaving_nonce;
        let runs = |node: &Node| {
            !node.is_dead() && node.process.current().is_some_and(|process| process.nonce == nonce)
        };
        nonce != 0 && !leader.nodes().get(&self.node()).is_some_and(|entry| runs(&entry))
    }

    /// Returns the core's next step, or `None` while the datanode is lost and still has regions.
    fn plan(&mut self, cx: &Context, now: BootTime) -> Option<Next> {
        let node = self.node();
        let candidates = view::candidates(cx, node.cluster, now);
        let regions = regions_on(cx, &node);
        if cx.leader.nodes().node_view(&node, RegionId(0), now).is_lost() && !regions.is_empty() {
            let done = self.stored.drain.total.saturating_sub(regions.len());
            self.progress = Progress { done, left: regions.len(), ..Progress::default() };
            self.blocked.clear();
            self.is_node_lost = true;
            return None;
        }
        let failed = &self.failed_targets;
        let has_not_failed = |candidate: &&Candidate| !failed.is_empty() && !failed.contains(&candidate.node);
        let spare: Vec<Candidate> = candidates.iter().filter(has_not_failed).cloned().collect();
        let (mut targets, mut spare_targets) =
            (TargetChooser::new(cx, node, &candidates), TargetChooser::new(cx, node, &spare));
        let storage = |id: NodeId| candidates.iter().find(|it| it.node == id).map(|it| &it.storage);
        // A datanode that fails to open regions stays the emptiest, so placement alone would choose it for
        // ever.
        let choose = |region| {
            let best = targets.choose(region)?;
            let other = failed.contains(&best).then(|| spare_targets.choose(region).ok()).flatten();
            Ok(other.filter(|other| storage(*other) == storage(best)).unwrap_or(best))
        };
        let idle = Running::default();
        let running = cx.claims.running(node.cluster).unwrap_or(&idle);
        let observed = Observed { regions: &regions, running, typical: cx.migration_durations.median() };
        Some(self.work.step(&observed, cx.claims.limits(), choose, now))
    }
}

/// Returns the moves that a drain of the datanode would make now, and how long they would take.
pub fn preview(cx: &Context, node: NodeKey, now: BootTime) -> DrainNodeResponse {
    let candidates = view::candidates(cx, node.cluster, now);
    let mut targets = TargetChooser::new(cx, node, &candidates);
    let plan =
        rules::plan(&regions_on(cx, &node), cx.claims.limits(), cx.migration_durations.median(), |region| {
            targets.choose(region)
        });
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
        eta_ms: plan.eta.map(millis_rounded_up),
    }
}

fn regions_on(cx: &Context, node: &NodeKey) -> Vec<RegionId> {
    cx.leader.nodes().get(node).map(|entry| entry.regions.keys().copied().collect()).unwrap_or_default()
}

/// Rounds up, because an estimate of 0 would mean that the drain is finished.
fn millis_rounded_up(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}
