//! What a leader sees of its cluster in a round.

use std::collections::{BTreeMap, BTreeSet};

use super::advice::Still;
use super::failures::Failures;
use crate::id::{NodeId, RegionId};

/// All that a round is decided by.
#[derive(Clone, Copy, Debug)]
pub struct View<'a> {
    /// The datanodes that are heard. Regions of others are left alone.
    pub datanodes: &'a [Datanode<'a>],
    /// The keyspaces that take part.
    pub keyspaces: &'a [Keyspace],
    /// Why the leader wants nothing to be done, if it does.
    pub still: Option<Still>,
}

/// Steps that a round must not plan.
#[derive(Clone, Default, Debug)]
pub struct Constraints {
    /// For each datanode that names its keyspaces, their ids. Any other datanode serves all keyspaces.
    pub served: BTreeMap<NodeId, BTreeSet<u64>>,
    /// Steps that failed, and pause before their next attempt.
    pub failures: Failures,
}

/// A datanode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Datanode<'a> {
    /// Its id.
    pub node: NodeId,
    /// Its capacity, compared with [`crate::placement::USUAL_WEIGHT`].
    pub weight: u32,
    /// Whether it may be given regions.
    pub takes_regions: bool,
    /// Id of the storage that its regions are in: they move only to datanodes that name the same.
    pub storage: &'a str,
    /// The label of its zone.
    pub zone: &'a str,
    /// Units a second of its regions that take no part.
    pub other_load: u64,
}

/// Whether steps are taken in a keyspace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Auto {
    /// They are only named.
    Advise,
    /// They are.
    On,
}

/// A keyspace.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Keyspace {
    /// Its id.
    pub id: u64,
    /// Whether steps are taken.
    pub auto: Auto,
    /// What a unit of its load counts; 100 is usual.
    pub weight: u32,
    /// A region of more bytes is split. 0: none is.
    pub max_bytes: u64,
    /// Its regions move only to datanodes of these zones. Empty: of any.
    pub zones: Vec<String>,
    /// Its regions in the order of their ranges.
    pub regions: Vec<Region>,
}

/// A region.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Region {
    /// Its id.
    pub region: RegionId,
    /// The datanode that has it, or that it is on its way to.
    pub node: NodeId,
    /// Reads and writes, in units a second.
    pub load: u64,
    /// Its size in bytes.
    pub bytes: u64,
    /// A person set its first bound: no merge removes it.
    pub bound_is_kept: bool,
    /// A procedure or a failover is at work on it.
    pub is_at_work: bool,
}
