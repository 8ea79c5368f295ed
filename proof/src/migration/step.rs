//! The steps of the model. Steps are atomic, and a search may postpone any step forever.

use std::time::Duration;

use metasrv_core_proof::id::Epoch;
use metasrv_core_proof::procedure::Procedure;
use metasrv_core_proof::procedure::instruction::{
    HeldAs, NodeView, OpenRegion, Presence, RegionWriter, Reply, Report,
};
use metasrv_core_proof::procedure::migrate::{
    Attempt, Migrating, Migration, MigrationTimeouts, Next, Observed, RollbackReason, State,
};

use super::Migrations;
use super::node::{Node, Said, Told};
use super::stage::{At, Stage, node_id, process};
use super::world::{Broken, Flight, Leader, Route, World};
use crate::clock::{NOW, units};
use crate::slip::Slip;

/// A step of the model. The numbers identify replicas and datanodes.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[allow(missing_docs)] // The comments in `take` describe them.
pub enum Step {
    Tick,
    Wins(u8),
    IsConfirmed(u8),
    KeyGoes,
    Begins(u8),
    Looks { replica: u8, impatient: bool, lost: Option<u8> },
    Lands(u8),
    Learns(u8),
    IsHeard { node: u8, by: u8 },
    Receives(u8),
    Obeys(u8),
    StopsSlowly(u8),
    Replies { node: u8, to: u8 },
}

/// Appends the steps to try in `world`. Some of them may be impossible or change nothing.
pub fn possible(_: &Migrations, world: &World, steps: &mut Vec<Step>) {
    steps.extend([Step::Tick, Step::KeyGoes]);
    for (replica, of) in (0..).zip(&world.replicas) {
        let Some(leader) = &of.leader else {
            steps.push(Step::Wins(replica));
            continue;
        };
        steps.push(Step::IsConfirmed(replica));
        match &leader.flight {
            Some(flight) => {
                steps.push(if flight.fate.is_none() { Step::Lands(replica) } else { Step::Learns(replica) })
            }
            None if leader.stage.0.is_none() => steps.push(Step::Begins(replica)),
            None => {
                for impatient in [false, true] {
                    let look = |lost| Step::Looks { replica, impatient, lost };
                    steps.extend([look(None), look(Some(0)), look(Some(1))]);
                }
            }
        }
        for (node, of) in (0..).zip(&world.nodes) {
            steps.push(Step::IsHeard { node, by: replica });
            if of.reply.is_some() {
                steps.push(Step::Replies { node, to: replica });
            }
        }
    }
    for (node, of) in (0..).zip(&world.nodes) {
        if of.grant.is_some() {
            steps.push(Step::Receives(node));
        }
        if of.told.is_some() {
            steps.extend([Step::Obeys(node), Step::StopsSlowly(node)]);
        }
    }
}

/// Applies `step`. Returns `None` if the step is not possible.
pub fn take(model: &Migrations, world: &mut World, step: Step) -> Option<()> {
    match step {
        // Time advances by one tick.
        Step::Tick => world.tick(),
        // A replica finds no election key in etcd, creates its own, and begins a term.
        Step::Wins(replica) => {
            if world.store.key.is_some() || world.store.term >= model.bounds.terms {
                return None;
            }
            let leader = Leader::begin(&world.store);
            world.store.term = leader.term;
            world.store.key = Some(replica);
            world.replicas.get_mut(usize::from(replica))?.leader = Some(leader);
        }
        // etcd confirms a keep-alive, and the leader reads its election key back.
        Step::IsConfirmed(replica) => {
            (world.store.key == Some(replica)).then(|| leader_mut(world, replica).map(Leader::renew))??;
        }
        // The election key is revoked or expires, so etcd rejects its owner's transactions in flight.
        Step::KeyGoes => {
            let owner = world.store.key.take()?;
            if let Some(flight) = leader_mut(world, owner).and_then(|leader| leader.flight.as_mut()) {
                flight.fate.get_or_insert(false);
            }
        }
        // The leader starts a migration.
        Step::Begins(replica) => {
            let may = world.store.begun < model.bounds.migrations;
            let leader = leader_mut(world, replica)?;
            let first = Stage::first(leader.route.node, leader.route.epoch);
            (may && leader.leads()).then(|| send(leader, None, Some(first)))?;
        }
        // The leader asks the core for the migration's next action.
        Step::Looks { replica, impatient, lost } => look(model, world, replica, impatient, lost)?,
        // etcd receives a transaction.
        Step::Lands(replica) => land(world, replica)?,
        // The leader receives etcd's response. After a conflict, it reloads the migration's record.
        Step::Learns(replica) => {
            let (store, has_key) = (world.store.clone(), world.store.key == Some(replica));
            let leader = leader_mut(world, replica)?;
            let flight = leader.flight.filter(|flight| flight.fate.is_some())?;
            leader.flight = None;
            if flight.fate == Some(true) {
                if let Some(route) = flight.route {
                    leader.route = route;
                }
                leader.enters(flight.stage);
                leader.stage.1 = flight.before.1.saturating_add(1);
            } else if !has_key {
                leader.end();
            } else {
                leader.enters(store.record.0);
                leader.stage.1 = store.record.1;
            }
        }
        // A leader receives a heartbeat and responds.
        Step::IsHeard { node, by } => hear(model, world, node, by)?,
        // A datanode receives a lease renewal.
        Step::Receives(node) => node_mut(world, node)?.receive()?,
        // A datanode executes its last instruction.
        Step::Obeys(node) => {
            let node = node_mut(world, node)?;
            if let (Some(Slip::PauseIsForGood), Some(Told::Pause(epoch))) = (model.slip, node.told) {
                node.told = Some(Told::Downgrade(epoch));
            }
            node.obey()?;
            if let Some((true, epoch)) = node.open.filter(|_| model.bounds.fences) {
                world.raised = world.raised.max(epoch);
            }
        }
        // A datanode replies that it is still flushing, or stops taking writes and replies that it is still stopping.
        Step::StopsSlowly(node) => node_mut(world, node)?.begin_slow_stop()?,
        // A leader receives a datanode's reply to an instruction.
        Step::Replies { node, to } => {
            let said = node_mut(world, node)?.reply?;
            *leader_mut(world, to)?.replies.get_mut(usize::from(node))? = Some(said);
        }
    }
    Some(())
}

fn leader_mut(world: &mut World, replica: u8) -> Option<&mut Leader> {
    world.replicas.get_mut(usize::from(replica))?.leader.as_mut()
}

fn node_mut(world: &mut World, node: u8) -> Option<&mut Node> {
    world.nodes.get_mut(usize::from(node))
}

fn send(leader: &mut Leader, route: Option<Route>, stage: Option<Stage>) {
    leader.flight =
        Some(Flight { route, stage, before: (leader.route.revision, leader.stage.1), fate: None });
}

fn look(model: &Migrations, world: &mut World, replica: u8, impatient: bool, lost: Option<u8>) -> Option<()> {
    let leader = leader_mut(world, replica).filter(|leader| leader.leads())?;
    let stage = leader.stage.0?;
    let view = |node: u8| {
        let report = leader.reports.get(usize::from(node)).copied().flatten();
        NodeView {
            process: Some(process(node)),
            presence: if lost == Some(node) { Presence::Lost } else { Presence::Reachable },
            report: report.map(|(fresh, open)| Report {
                at: if fresh { NOW } else { NOW.before(units(1)) },
                held: open.map(|(leads, epoch)| OpenRegion {
                    role: if leads { HeldAs::Writer } else { HeldAs::Candidate },
                    epoch: Epoch(epoch.into()),
                }),
            }),
            stream: Some(0),
        }
    };
    let replies = (0..).zip(leader.replies).filter_map(|(node, said)| {
        let (epoch, answer) = said?.answer()?;
        Some(Reply { node: node_id(node), process: process(node), epoch, answer })
    });
    let seen = Observed {
        route: Some(RegionWriter {
            node: node_id(leader.route.node),
            epoch: Epoch(leader.route.epoch.into()),
        }),
        from: view(stage.from),
        to: view(stage.to()),
        replies: replies.collect(),
        // The model tracks no leases on a storage that fences, so the source may have a valid one at any time.
        free_at: if model.bounds.fences && !impatient { NOW + units(1) } else { leader.free_at(stage.from) },
        has_room_for_gap: true,
        storage_refuses: model.bounds.fences,
    };
    let said = leader.replies.get(usize::from(stage.from)).copied().flatten();
    let is_stopping = stage.at == At::Downgrading && said == Some(Said::Stopping(stage.epoch));
    // The flush has already taken its whole time, and the source has just replied.
    let is_flushing = stage.at == At::Flushing && said == Some(Said::Flushing(stage.epoch)) && !impatient;
    let (flush, began) = if is_flushing { (Some(units(1)), NOW.before(units(1))) } else { (None, NOW) };
    // Before the source's reply arrives, the overall timeout can expire too.
    let is_slow = is_stopping && lost.is_none();
    let long = if impatient { Duration::ZERO } else { Duration::from_secs(100) };
    let patience = MigrationTimeouts {
        overall: if is_slow { Duration::from_secs(100) } else { long },
        flush: flush.unwrap_or(long),
        gap: long,
        pause: long,
        cleanup: long,
        repeat: long,
        repeat_in_gap: long,
    };
    let mut migrating = Migrating::on_leader_change(stage.migration(), patience, began);
    if is_stopping || is_flushing {
        migrating.attempted(Attempt::Progressing, NOW, NOW);
    }
    match migrating.step(&seen, NOW) {
        Next::Stay { tell, .. } => {
            let tell = tell?;
            let node = u8::try_from(tell.node.0).ok()?;
            node_mut(world, node)?.told = Some(Told::by(tell.instruction));
        }
        Next::GoOn(then) | Next::Persist(then)
            if is_flushing && matches!(then.state, State::Downgrading | State::Following) =>
        {
            world.broken = Some(Broken::SlowFlushCut)
        }
        Next::GoOn(_) if is_slow && !impatient => world.broken = Some(Broken::SlowStopOvertaken),
        Next::Persist(then)
            if is_slow && matches!(then.state, State::Undoing { why: RollbackReason::SourceSilent, .. }) =>
        {
            world.broken = Some(Broken::SlowStopUndone)
        }
        Next::GoOn(then) => {
            leader.enters(Some(stage.of(&then)));
            world.target_failed |=
                model.bounds.fences && stage.at == At::Upgrading && (impatient || lost == Some(stage.to()));
        }
        Next::Persist(then) => send(leader, None, Some(stage.of(&then))),
        Next::CommitRoute { route, then } => {
            let (node, epoch) = (u8::try_from(route.node.0).ok()?, u8::try_from(route.epoch.0).ok()?);
            let revision = leader.route.revision.saturating_add(1);
            send(leader, Some(Route { node, epoch, revision }), Some(stage.of(&then)));
            if model.slip == Some(Slip::UpgradedBeforeCommit) {
                node_mut(world, node)?.told = Some(Told::Lead(epoch));
            }
        }
        Next::Finish(_) => send(leader, None, None),
    }
    Some(())
}

fn land(world: &mut World, replica: u8) -> Option<()> {
    let mut flight = leader_mut(world, replica)?.flight.filter(|flight| flight.fate.is_none())?;
    let before = world.store.route;
    // The election key needs no check here: `Step::KeyGoes` has already failed its owner's transaction.
    let done = world.store.apply(&flight);
    flight.fate = Some(done);
    if done && flight.route.is_some() {
        let now = world.store.route;
        if now.epoch <= before.epoch {
            world.broken = Some(Broken::EpochNotRaised);
        }
        let writes = |(node, of): (u8, &Node)| node != now.node && of.writes().is_some();
        if (0..).zip(&world.nodes).any(writes) {
            world.broken = Some(Broken::TakenTooSoon);
        }
    }
    leader_mut(world, replica)?.flight = Some(flight);
    Some(())
}

fn hear(model: &Migrations, world: &mut World, node: u8, by: u8) -> Option<()> {
    let of = world.nodes.get(usize::from(node))?;
    let (held, open) = (of.held(), of.open);
    let leader = leader_mut(world, by).filter(|leader| leader.leads())?;
    *leader.reports.get_mut(usize::from(node))? = Some((true, open));
    let stage = leader.stage.0.map(|stage| stage.migration());
    // Withhold the lease as soon as the transaction is sent, so that the migration need not wait for a later renewal.
    let sent = leader.flight.and_then(|flight| flight.stage).map(|stage| stage.migration());
    let route = RegionWriter { node: node_id(leader.route.node), epoch: Epoch(leader.route.epoch.into()) };
    let withholds =
        |migration: &Option<Migration>| migration.as_ref().and_then(Migration::withholds) == Some(route);
    let (is_routed, epoch) = (leader.route.node == node, leader.route.epoch);
    if !is_routed {
        let keeps = |migration: &Option<Migration>| {
            migration.as_ref().is_some_and(|migration| migration.keeps_open(node_id(node)))
        };
        let stray = open.filter(|_| !keeps(&stage) && !keeps(&sent));
        if let Some((_, epoch)) = stray {
            node_mut(world, node)?.told = Some(Told::Close(epoch));
        }
    } else if !withholds(&stage) && !withholds(&sent) {
        let renews = held == Some(OpenRegion { role: HeldAs::Writer, epoch: Epoch(epoch.into()) });
        // A new writer is told to open the region either by the migration or by this response. On a storage that fences leases
        // do not affect safety, so the model grants none.
        if renews && !model.bounds.fences {
            *leader.granted.get_mut(usize::from(node))? = Some(0);
            node_mut(world, node)?.grant = Some((0, epoch));
        } else if held.is_none_or(|held| held.epoch < Epoch(epoch.into())) {
            node_mut(world, node)?.told = Some(Told::Lead(epoch));
        }
    }
    Some(())
}
