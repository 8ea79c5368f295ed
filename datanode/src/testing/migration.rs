//! Drives the migration state machine of `metasrv-core` for the test metasrv: sends its instructions, and
//! feeds it replies and reports.

use std::collections::BTreeMap;

use metasrv_core::id::{NodeId, RegionId};
use metasrv_core::procedure::instruction::{
    AddressedInstruction, Answer, Instruction, NodeView, Presence, Reply, Report,
};
use metasrv_core::procedure::migrate::{Migrating, Migration, MigrationTimeouts, Next, Observed, State};
use metasrv_core::procedure::{Procedure as _, ProcedureId};
use metasrv_proto::admin::instruction::Action;
use metasrv_proto::admin::{self as wire, RegionOutcome, RegionTarget};

use super::leader::Leader;

/// A running migration, with the instructions sent and the replies received.
pub(super) struct TestMigration {
    migrating: Migrating,
    /// Instructions that await a reply, by message id.
    sent: BTreeMap<u64, AddressedInstruction>,
    replies: Vec<Reply>,
}

impl TestMigration {
    pub fn stored(&self) -> &Migration {
        self.migrating.stored()
    }

    pub fn record_reply(&mut self, message: u64, outcome: &RegionOutcome) {
        let Some(AddressedInstruction { node, process, instruction }) = self.sent.remove(&message) else {
            return;
        };
        let answer = match instruction {
            Instruction::CatchUp { .. } if outcome.error.is_empty() => Answer::CaughtUp,
            Instruction::CatchUp { .. } => Answer::CannotCatchUp,
            _ if !outcome.error.is_empty() => return,
            Instruction::Flush { .. } => Answer::Flushed,
            Instruction::Pause { .. } => Answer::Paused,
            Instruction::Downgrade { .. } => {
                Answer::Stopped { position: Some(outcome.position).filter(|it| *it > 0) }
            }
            _ => return,
        };
        self.replies.push(Reply { node, process, epoch: self.stored().epoch, answer });
    }
}

impl Leader {
    pub fn migrate(&mut self, id: RegionId, to: NodeId) -> Result<(), String> {
        let region = self.regions.get(&id).ok_or(format!("region {id} does not exist"))?;
        if self.migrations.contains_key(&id) {
            return Err(format!("region {id} is already moving"));
        }
        let (from, epoch, candidates) = (region.led.node, region.led.epoch, self.candidates());
        let target =
            candidates.iter().find(|it| it.node == to).ok_or(format!("start datanode {to} first"))?;
        if let Some(why) = target.exclusion_for(Some(from), region.needs()) {
            return Err(format!("datanode {to} cannot take region {id}: {why}"));
        }
        let migration = Migration {
            id: ProcedureId(self.next_id()),
            region: id,
            from,
            leader: self.nodes.get(&from).and_then(|node| node.holder.current()).unwrap_or_default(),
            to,
            candidate: None,
            epoch,
            state: State::Preparing,
            reason: String::new(),
        };
        let migrating = Migrating::on_leader_change(migration, MigrationTimeouts::default(), self.now);
        self.migrated.remove(&id);
        self.migrations.insert(id, TestMigration { migrating, sent: BTreeMap::new(), replies: Vec::new() });
        Ok(())
    }

    pub fn advance_migrations(&mut self) {
        let running = std::mem::take(&mut self.migrations).into_iter();
        self.migrations = running.filter_map(|(id, moving)| Some((id, self.advance(id, moving)?))).collect();
    }

    /// Steps the migration until it has to wait. Returns `None` once the migration has ended.
    fn advance(&mut self, id: RegionId, mut moving: TestMigration) -> Option<TestMigration> {
        loop {
            let (stored, route) = (moving.stored(), self.regions.get(&id).map(|region| region.led));
            let source = &mut self.nodes.get_mut(&stored.from)?.regions;
            if stored.withholds() == route {
                source.withhold(id)
            } else {
                source.release(&id)
            }
            let seen = Observed {
                route,
                from: self.view(stored.from, id)?,
                to: self.view(stored.to, id)?,
                replies: moving.replies.clone(),
                free_at: self.free_at(id)?,
                has_room_for_gap: true,
                storage_refuses: self.storage_refuses(stored.from) && self.storage_refuses(stored.to),
            };
            match moving.migrating.step(&seen, self.now) {
                Next::Stay { tell, .. } => {
                    tell.and_then(|tell| self.send(&mut moving, tell));
                    return Some(moving);
                }
                Next::GoOn(then) => moving.migrating.advance(then, self.now),
                Next::Persist(then) => moving.migrating.persisted(then, self.now),
                Next::CommitRoute { route, then } => {
                    self.reroute(id, route);
                    moving.migrating.persisted(then, self.now);
                }
                Next::Finish(end) => {
                    self.migrated.insert(id, end);
                    return None;
                }
            }
        }
    }

    fn view(&self, node: NodeId, region: RegionId) -> Option<NodeView> {
        let node = self.nodes.get(&node)?;
        Some(NodeView {
            process: node.holder.current(),
            presence: if self.is_lost(node) { Presence::Lost } else { Presence::Reachable },
            report: node.reported_at.map(|at| Report { at, held: node.regions.holds(region) }),
            stream: node.stream.as_ref().map(|stream| stream.id),
        })
    }

    fn send(&mut self, moving: &mut TestMigration, tell: AddressedInstruction) -> Option<()> {
        let stream = self.nodes.get(&tell.node)?.stream.clone()?;
        let message = self.message(tell.process, self.action(tell.instruction));
        moving.migrating.record_sent(Some(stream.id), self.now);
        moving.sent.insert(message.id, tell);
        // The node gets `FollowRegions` instead, which also takes the region out of its set.
        if let Instruction::Close { region, .. } = tell.instruction
            && self.regions.get(&region).is_some_and(|region| region.followers.contains(&tell.node))
        {
            return None;
        }
        self.push(tell.node, message)
    }

    fn action(&self, instruction: Instruction) -> Action {
        use Instruction::*;
        let (OpenCandidate { region, epoch }
        | Flush { region, epoch }
        | Downgrade { region, epoch }
        | Pause { region, epoch }
        | CatchUp { region, epoch, .. }
        | Upgrade { region, epoch }
        | Close { region, epoch }) = instruction;
        let regions = vec![RegionTarget {
            candidate: matches!(instruction, OpenCandidate { .. }),
            position: if let CatchUp { position: Some(position), .. } = instruction { position } else { 0 },
            ..self.target(region, epoch)
        }];
        match instruction {
            OpenCandidate { .. } => Action::OpenRegions(wire::OpenRegions { regions }),
            Flush { .. } => Action::FlushRegions(wire::FlushRegions { regions }),
            Downgrade { .. } => Action::DowngradeRegions(wire::DowngradeRegions { regions }),
            Pause { .. } => Action::PauseRegions(wire::PauseRegions { regions }),
            CatchUp { .. } => Action::CatchUpRegions(wire::CatchUpRegions { regions }),
            Upgrade { .. } => Action::UpgradeRegions(wire::UpgradeRegions { regions }),
            Close { .. } => Action::CloseRegions(wire::CloseRegions { regions }),
        }
    }
}
