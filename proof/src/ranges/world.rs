//! A state of the model: the routes, each region's data in the storage, and the processes.

use super::{Bounds, Ranges};
use crate::slip::Slip;

/// Maximum number of regions ever created. States are copied often, so their arrays have a fixed size.
pub const REGIONS: usize = 3;
const PROCESSES: usize = 3;

/// A set of keys, one bit per key.
pub type Keys = u8;
/// The key below the bound, which always belongs to region 0.
pub const LEFT: Keys = 1;
/// The key above the bound, which splits and merges move between regions.
pub const RIGHT: Keys = 2;
/// The index of the right key in arrays.
pub const SECOND: usize = 1;

/// A put number for each of the two keys. Puts count from 1.
pub type Puts = [u8; 2];

/// One state of the model. Regions, processes and keys are identified by their array indices.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct World {
    /// The committed route of each region that exists.
    pub routes: [Option<Route>; REGIONS],
    /// Number of regions created so far.
    pub regions: u8,
    /// Number of moves so far.
    pub moves: u8,
    /// A region may move only to a process below this number. Processes are interchangeable, so they are used in order.
    pub known: u8,
    /// Whether a route change lowered the epoch under which a key is written.
    pub fell: bool,
    /// The epochs from which a merge is computed, under the mutation `MergeComparesOne`.
    pub seen: Option<[u8; 2]>,
    /// Each region's state in the storage.
    pub stored: [Stored; REGIONS],
    /// The datanode processes.
    pub processes: [Process; PROCESSES],
    /// The last put of each key that the storage accepted, in any region.
    pub written: Puts,
    /// The last acknowledged put of each key.
    pub acknowledged: Puts,
}

/// The route of a region.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Route {
    /// The process assigned as the region's writer.
    pub process: u8,
    /// The epoch under which that process holds the region.
    pub epoch: u8,
    /// The keys in the region's range.
    pub keys: Keys,
    /// The take-over that the writer must complete before it accepts writes.
    pub part: Option<Part>,
    /// Whether the current leader has granted a lease under this route.
    pub is_granted: bool,
}

/// A take-over of the right key from another region.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Part {
    /// The source: the region that had the key before.
    pub from: u8,
    /// The epoch of the split or merge. Writes to the source under lower epochs must end before the key is read.
    pub epoch: u8,
}

/// A region's state in the storage.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub struct Stored {
    /// The region's highest epoch, and the process that raised it. Without fencing, this never changes.
    pub raised: (u8, u8),
    /// The last put of each key in this region.
    pub puts: Puts,
    /// The marker: the epoch of the split or merge whose take-over completed last.
    pub mark: u8,
}

/// A datanode process.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub struct Process {
    /// The process's state for each region.
    pub held: [Held; REGIONS],
    /// The put in flight.
    pub put: Option<Put>,
    /// A take-over's write that timed out, and may still reach the storage.
    pub late: Option<Late>,
}

/// A process's state for one region.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub struct Held {
    /// The epoch under which the process holds the region, or 0 if it was never told to open it.
    pub epoch: u8,
    /// The keys that the region has under this epoch.
    pub keys: Keys,
    /// The take-over named in the route of this epoch.
    pub part: Option<Part>,
    /// The progress in opening the region.
    pub at: At,
    /// The epoch of the process's valid lease on the region, or 0 if it has none.
    pub lease: u8,
}

/// A process's progress in opening a region. A variant's number is the put of the right key that was read from the
/// take-over's source.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub enum At {
    /// The process never admits another write under its current epoch.
    #[default]
    Stopped,
    /// The process was told to open the region.
    Told,
    /// The region is open, but has yet to take over the right key.
    Opened,
    /// Writes to the source under lower epochs have ended.
    Ended,
    /// The process has read the right key from the fenced source.
    Read(u8),
    /// The process has read the right key before fencing the source. Only a mutation does this.
    ReadFirst(u8),
    /// The process has written the marker, but not the key. Only a mutation does this.
    Marked(u8),
    /// The process acts as the region's writer.
    Leads,
}

/// A put in flight.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Put {
    /// The region to write to.
    pub region: u8,
    /// The index of the key.
    pub key: u8,
    /// The epoch of the put. Under a mutation, it is 0 between the check of the key and the choice of the epoch.
    pub epoch: u8,
    /// The put's number once the storage has accepted it, and 0 before.
    pub number: u8,
}

/// A take-over's write of the key and the marker, in flight to the storage.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Late {
    /// The receiving region.
    pub region: u8,
    /// The epoch under which the write was sent.
    pub epoch: u8,
    /// The take-over that the write completes.
    pub part: Part,
    /// The put of the right key that was read from the source.
    pub put: u8,
}

/// Converts the number of a region, process or key to an array index.
pub fn at(number: u8) -> usize {
    usize::from(number)
}

/// Returns whether `keys` includes the key with the index `key`.
pub fn has(keys: Keys, key: u8) -> bool {
    keys >> key & 1 == 1
}

impl World {
    /// Creates the initial state, in which process 0 is the writer of all regions. If there are two, the right one has
    /// the higher epoch, as if it had moved before.
    pub fn begin(bounds: Bounds) -> World {
        let route = |epoch, keys| Route { process: 0, epoch, keys, part: None, is_granted: true };
        let routes = match bounds.begins_with {
            1 => [Some(route(1, LEFT | RIGHT)), None, None],
            _ => [Some(route(1, LEFT)), Some(route(2, RIGHT)), None],
        };
        let held = routes.map(|route| {
            route.map_or_else(Held::default, |Route { epoch, keys, .. }| {
                let lease = if bounds.fences { 0 } else { epoch };
                Held { epoch, keys, part: None, at: At::Leads, lease }
            })
        });
        let raised = |held: Held| if bounds.fences { (held.epoch, 0) } else { (0, 0) };
        let mut processes = [Process::default(); PROCESSES];
        processes[0].held = held;
        World {
            routes,
            regions: bounds.begins_with,
            moves: 0,
            known: 2,
            fell: false,
            seen: None,
            stored: held.map(|held| Stored { raised: raised(held), ..Stored::default() }),
            processes,
            written: Puts::default(),
            acknowledged: Puts::default(),
        }
    }

    /// Returns the state of `process` for `region`.
    pub fn held(&mut self, process: u8, region: u8) -> &mut Held {
        &mut self.processes[at(process)].held[at(region)]
    }

    /// Returns whether `process` may write to `region` under `epoch` now. With fencing, the storage must accept the
    /// epoch. Without it, the lease must be valid.
    pub fn may_write(&self, model: &Ranges, process: u8, region: u8, epoch: u8) -> bool {
        let is_raised = || self.stored[at(region)].raised == (epoch, process);
        let is_leased = || self.processes[at(process)].held[at(region)].lease == epoch;
        epoch > 0 && if model.bounds.fences { is_raised() } else { is_leased() }
    }

    /// Returns every pair of a process and a region, with the process's state for that region.
    pub fn holdings(&self) -> impl Iterator<Item = (u8, u8, Held)> + '_ {
        (0..)
            .zip(&self.processes)
            .flat_map(|(process, it)| (0..).zip(it.held).map(move |(region, held)| (process, region, held)))
    }
}

impl Held {
    /// Returns whether the process admits writes to the region, subject to its lease or to fencing.
    pub fn leads(&self, model: &Ranges) -> bool {
        let opens = || matches!(self.at, At::Opened | At::Ended | At::Read(_));
        self.at == At::Leads || model.makes(Slip::WritesBeforeTakeOver) && opens()
    }

    /// Permanently stops admitting writes under the current epoch.
    pub fn stop(&mut self, model: &Ranges) {
        if !model.makes(Slip::ReadsOnByLease) {
            (self.keys, self.part) = (0, None);
        }
        self.at = At::Stopped;
    }
}
