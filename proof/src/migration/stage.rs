//! Where a migration stands: a small value for states, and the core's own record for its decisions.

use metasrv_core_proof::id::{Epoch, Incarnation, NodeId, RegionId};
use metasrv_core_proof::procedure::ProcedureId;
use metasrv_core_proof::procedure::migrate::{Migration, State, Why};

/// The region.
pub const REGION: RegionId = RegionId(1);

/// A stored migration.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Stage {
    /// The node that leads the region at the begin.
    pub from: u8,
    /// Under this epoch.
    pub epoch: u8,
    /// The target has opened it, and is known by its process.
    candidate: bool,
    /// See the table of the core's migration.
    pub at: At,
}

/// The core's states, without what is for people.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[allow(missing_docs)] // The core's table says what they mean.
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

/// The only process of a node.
pub fn process(node: u8) -> Incarnation {
    let epoch = u64::from(node).saturating_add(1);
    Incarnation { epoch, nonce: epoch }
}

/// The core's name of a node.
pub fn node_id(node: u8) -> NodeId {
    NodeId(u64::from(node))
}

impl Stage {
    /// The first one.
    pub fn first(from: u8, epoch: u8) -> Stage {
        Stage { from, epoch, candidate: false, at: At::Preparing }
    }

    /// As its record has it.
    pub fn recorded(self) -> Stage {
        if self.at == At::Pausing { Stage { at: At::Upgrading, ..self } } else { self }
    }

    /// The other node.
    pub fn to(&self) -> u8 {
        1_u8.saturating_sub(self.from)
    }

    /// As the core has it.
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
                At::Undoing { owes_epoch } => State::Undoing { why: Why::SourceSilent, owes_epoch },
            },
            reason: String::new(),
        }
    }

    /// Of the same migration, as the core leaves it.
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
