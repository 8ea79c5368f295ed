//! A state of the model: the routes, what the storage has of each region, and what each process holds and does.

use super::{Bounds, Ranges};
use crate::slip::Slip;

/// Regions that there ever are at most, and processes: states have one size.
pub const REGIONS: usize = 3;
const PROCESSES: usize = 3;

/// Keys, a bit each.
pub type Keys = u8;
/// The key on the left of the bound, as the first region has it always.
pub const LEFT: Keys = 1;
/// The key on the right of it.
pub const RIGHT: Keys = 2;
/// The right key, as a place among both.
pub const SECOND: usize = 1;

/// Both keys, in what is counted for each.
pub type Puts = [u8; 2];

/// A state. Regions, processes and keys are places in arrays.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct World {
    /// What is committed.
    pub routes: [Option<Route>; REGIONS],
    /// Regions that there were so far.
    pub regions: u8,
    /// How often a region has moved.
    pub moves: u8,
    /// Processes are alike: those that may be given a region next.
    pub known: u8,
    /// A change of routes lowered the epoch of a key.
    pub fell: bool,
    /// The epochs that a merge goes by, where it does not compare both revisions.
    pub seen: Option<[u8; 2]>,
    /// What the storage has of each region.
    pub stored: [Stored; REGIONS],
    /// The processes.
    pub processes: [Process; PROCESSES],
    /// The last put of each key that a storage accepted, wherever.
    pub written: Puts,
    /// The last one that was acknowledged.
    pub acknowledged: Puts,
}

/// The route of a region.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Route {
    /// The process that leads it, or shall.
    pub process: u8,
    /// Under this epoch.
    pub epoch: u8,
    /// Its keys.
    pub keys: Keys,
    /// What it has to take over before it is written to.
    pub part: Option<Part>,
    /// It was granted under this route, as far as the leader knows.
    pub is_granted: bool,
}

/// The right key, as another region had it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Part {
    /// That region.
    pub from: u8,
    /// Nobody may write to it under lower epochs when it is read.
    pub epoch: u8,
}

/// What the storage has of a region.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub struct Stored {
    /// The newest epoch that was raised here, and by which process. It stays as it is where older writers are not refused.
    pub raised: (u8, u8),
    /// The last put of each key.
    pub puts: Puts,
    /// The last take-over that was done, by the epoch of its part.
    pub mark: u8,
}

/// A process.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub struct Process {
    /// How it holds each region.
    pub held: [Held; REGIONS],
    /// A put under way.
    pub put: Option<Put>,
    /// The last step of a take-over, which timed out: it may still reach the storage.
    pub late: Option<Late>,
}

/// How a process holds a region.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub struct Held {
    /// Under this epoch; 0: it was never told to.
    pub epoch: u8,
    /// The keys that the region has under this epoch.
    pub keys: Keys,
    /// As in its route.
    pub part: Option<Part>,
    /// How far it is.
    pub at: At,
    /// The epoch that it was granted last, while that lasts; 0: nothing.
    pub lease: u8,
}

/// How far a process is with a region. Numbers are what it has read of the right key.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub enum At {
    /// It gives no right to write under its epoch, for good.
    #[default]
    Stopped,
    /// It was told to open it.
    Told,
    /// It is open, and has to take over the right key.
    Opened,
    /// Nobody writes to the region that had it under lower epochs any more.
    Ended,
    /// It has read it there.
    Read(u8),
    /// It has, and nothing was ended before.
    ReadFirst(u8),
    /// It has marked the take-over as done, and not written yet.
    Marked(u8),
    /// It leads.
    Leads,
}

/// A put under way.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Put {
    /// To this region.
    pub region: u8,
    /// Of this key.
    pub key: u8,
    /// Under this epoch; 0: only its key was compared.
    pub epoch: u8,
    /// Its number, once the storage has accepted it; 0: it has not.
    pub number: u8,
}

/// The last step of a take-over, on its way.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Late {
    /// Into this region.
    pub region: u8,
    /// Under this epoch.
    pub epoch: u8,
    /// What is taken over.
    pub part: Part,
    /// What was read of it.
    pub put: u8,
}

/// A number as a place.
pub fn at(number: u8) -> usize {
    usize::from(number)
}

/// Whether a key is among these.
pub fn has(keys: Keys, key: u8) -> bool {
    keys >> key & 1 == 1
}

impl World {
    /// The first process leads what there is. The right region's epoch is the higher one: it has moved before.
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

    /// How a process holds a region.
    pub fn held(&mut self, process: u8, region: u8) -> &mut Held {
        &mut self.processes[at(process)].held[at(region)]
    }

    /// Whether this process may write to this region under this epoch now: its storage accepts that, or its lease lasts.
    pub fn may_write(&self, model: &Ranges, process: u8, region: u8, epoch: u8) -> bool {
        let is_raised = || self.stored[at(region)].raised == (epoch, process);
        let is_leased = || self.processes[at(process)].held[at(region)].lease == epoch;
        epoch > 0 && if model.bounds.fences { is_raised() } else { is_leased() }
    }

    /// What each process holds: its number, that of the region, and how.
    pub fn holdings(&self) -> impl Iterator<Item = (u8, u8, Held)> + '_ {
        (0..)
            .zip(&self.processes)
            .flat_map(|(process, it)| (0..).zip(it.held).map(move |(region, held)| (process, region, held)))
    }
}

impl Held {
    /// It gives rights to write.
    pub fn leads(&self, model: &Ranges) -> bool {
        let opens = || matches!(self.at, At::Opened | At::Ended | At::Read(_));
        self.at == At::Leads || model.makes(Slip::WritesBeforeTakeOver) && opens()
    }

    /// It gives none any more under its epoch.
    pub fn stop(&mut self, model: &Ranges) {
        if !model.makes(Slip::ReadsOnByLease) {
            (self.keys, self.part) = (0, None);
        }
        self.at = At::Stopped;
    }
}
