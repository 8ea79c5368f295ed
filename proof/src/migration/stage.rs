//! A migration's progress in a compact form for model states, with conversions to and from the core's record.

use metasrv_core_proof::id::{Epoch, Incarnation, NodeId, RegionId};
use metasrv_core_proof::procedure::ProcedureId;
use metasrv_core_proof::procedure::migrate::{Migration, RollbackReason, State};

/// The id of the model's only region.
pub const REGION: RegionId = RegionId(1);

/// The record of a migration.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Stage {
    /// The source: the datanode that was the region's writer when the migration began.
    pub from: u8,
    /// The source's epoch.
    pub epoch: u8,
    /// Whether the target has opened the region, so that the record names the target's process.
    candidate: bool,
    /// The migration's state.
    pub at: At,
}

/// The states of the core's migration, without the details that do not affect safety.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[allow(missing_docs)] // The tables in `metasrv/core/src/procedure/migrate.rs` describe them.
pub enum At {
    Preparing,
    Flushing,
    Downgrading,
    CatchingUp,
    Following,
    Pausing,
    Upgrading,
    Closing,
    Undoing { owes_epoch: bool },
}

/// Returns the core's id of the only process of `node`.
pub fn process(node: u8) -> Incarnation {
    let epoch = u64::from(node).saturating_add(1);
    Incarnation { epoch, nonce: epoch }
}

/// Returns the core's id of `node`.
pub fn node_id(node: u8) -> NodeId {
    NodeId(u64::from(node))
}

impl Stage {
    /// Returns the record of a migration that has just begun.
    pub fn first(from: u8, epoch: u8) -> Stage {
        Stage { from, epoch, candidate: false, at: At::Preparing }
    }

    /// Returns the stage as etcd stores it: `Pausing` is stored as `Upgrading`.
    pub fn recorded(self) -> Stage {
        if self.at == At::Pausing { Stage { at: At::Upgrading, ..self } } else { self }
    }

    /// Returns the target datanode.
    pub fn to(&self) -> u8 {
        1_u8.saturating_sub(self.from)
    }

    /// Converts the stage to the core's record.
    pub fn migration(&self) -> Migration {
        Migration {
            id: ProcedureId(1),
            region: REGION,
            from: node_id(self.from),
            leader: process(self.from),
            to: node_id(self.to()),
            candidate: self.candidate.then(|| process(self.to())),
            epoch: Epoch(self.epoch.into()),
            state: match self.at {
                At::Preparing => State::Preparing,
                At::Flushing => State::Flushing,
                At::Downgrading => State::Downgrading,
                At::CatchingUp => State::CatchingUp { position: None },
                At::Following => State::Following,
                At::Pausing => State::Pausing,
                At::Upgrading => State::Upgrading,
                At::Closing => State::Closing,
                At::Undoing { owes_epoch } => {
                    State::Undoing { why: RollbackReason::SourceSilent, owes_epoch }
                }
            },
            reason: String::new(),
        }
    }

    /// Returns this stage, updated from the core's record `migration`.
    pub fn of(&self, migration: &Migration) -> Stage {
        let at = match migration.state {
            State::Preparing => At::Preparing,
            State::Flushing => At::Flushing,
            State::Downgrading => At::Downgrading,
            State::CatchingUp { .. } => At::CatchingUp,
            State::Following => At::Following,
            State::Pausing => At::Pausing,
            State::Upgrading => At::Upgrading,
            State::Closing => At::Closing,
            State::Undoing { owes_epoch, .. } => At::Undoing { owes_epoch },
        };
        Stage { candidate: migration.candidate.is_some(), at, ..*self }
    }
}
