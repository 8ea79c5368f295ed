//! A state of the model: all routes so far, the storage, and the tracked copy.

use metasrv_core_proof::follower::{FollowAttempt, FollowerClock};
use metasrv_core_proof::id::Epoch;
use metasrv_core_proof::time::BootTime;

/// Maximum number of regions. A merge ends one, and a split creates one.
pub const REGIONS: u8 = 3;
/// Number of processes.
pub const PROCESSES: u8 = 2;
/// Maximum number of routes: two initial ones, and two for each of three changes.
const ROUTES: usize = 8;

/// The number of the put whose value a key has. Puts count from 1.
pub type Value = u8;
/// The value of a key that is deleted or not loaded.
pub const MISSING: Value = 0;

/// One state of the model.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct World {
    /// Every committed route, ordered by region and epoch.
    pub routes: [Option<Route>; ROUTES],
    /// Number of splits, merges and failovers so far.
    pub changes: u8,
    /// The storage of each region.
    pub stored: [Stored; REGIONS as usize],
    /// The region that completed the last take-over of the key.
    pub key_home: u8,
    /// The last acknowledged put.
    pub acknowledged: Value,
    /// The one copy of a region that this search models in detail.
    pub copy: TrackedCopy,
}

/// One route of a region, and the progress of its writer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Route {
    pub region: u8,
    pub epoch: u8,
    pub process: u8,
    /// Whether the key is in the region's range under this epoch.
    pub has_key: bool,
    pub takes_over: Option<TakeOver>,
    pub stage: Stage,
    /// False once a later route has replaced this one, or the region was merged away.
    pub is_current: bool,
}

/// The source from which a region must take the key over.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TakeOver {
    pub source: u8,
    /// The epoch of the split or merge, to which the source is fenced.
    pub epoch: u8,
}

/// The progress of a route's writer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Stage {
    Committed,
    /// The writer has raised the storage's epoch, and must take the key over.
    Opened,
    SourceFenced,
    Leads,
    /// The leader has received the writer's report of this epoch.
    Reported,
}

/// The storage of one region.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub struct Stored {
    /// The newest epoch. Writes under older ones are refused.
    pub epoch: u8,
    pub value: Value,
    /// The epoch of the last completed take-over.
    pub taken_over: u8,
    /// Writes under lower epochs have ended although `epoch` was not raised. Only a mutation sets this.
    pub ended_below: u8,
}

/// The tracked copy: one process's copy of one region, and the only copy that a search models in detail.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct TrackedCopy {
    pub process: u8,
    pub region: u8,
    pub role: Role,
    /// The key's last confirmed value in memory.
    pub value: Value,
    /// Whether memory shows, instead of `value`, a write that the storage has not confirmed.
    pub is_dirty: bool,
    pub is_leased: bool,
    /// The highest epoch under which this process has opened the region for writing, or 0.
    pub led_under: u8,
    pub put: Option<Put>,
    pub follow: Option<Follow>,
    pub read: Option<Read>,
}

/// How a process holds a region.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Role {
    Closed,
    Follower { clock: FollowerClock, has_key: bool },
    Candidate { epoch: u8 },
    Writer { epoch: u8 },
}

/// A put in flight on the tracked copy. It changes memory before it reaches the storage.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Put {
    pub epoch: u8,
    pub is_in_memory: bool,
}

/// A running call of `follow`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Follow {
    pub attempt: FollowAttempt,
    /// The value that the call has read from the storage.
    pub value: Option<Value>,
    /// Whether the storage has answered that the attempt's epoch is its newest.
    pub is_checked: bool,
    pub is_visible: bool,
}

/// The progress of a client's read from the follower.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Read {
    /// The range was checked, and the read waits for a `follow`. Only a mutation remembers this.
    Waiting,
    /// The read is admitted. To satisfy its `max_age`, it must see the put `needs` or a later one.
    Admitted { epoch: Epoch, needs: Value },
    /// The read has its result, but the follower has yet to check that its epoch has not changed.
    Fetched { epoch: Epoch, is_stale: bool, is_dirty: bool },
}

impl World {
    /// Returns a world for each tracked copy and each layout: one region, or two of which the second has the key.
    /// Process 0 is the writer of all regions.
    pub fn all_initial() -> Vec<World> {
        let route = |region, epoch, has_key| Route {
            region,
            epoch,
            process: 0,
            has_key,
            takes_over: None,
            stage: Stage::Reported,
            is_current: true,
        };
        let layouts: [&[Route]; 2] = [&[route(0, 1, true)], &[route(0, 1, false), route(1, 2, true)]];
        let copies = (0..PROCESSES).flat_map(|process| (0..REGIONS).map(move |region| (process, region)));
        copies
            .flat_map(|(process, region)| layouts.map(|routes| World::new(routes, process, region)))
            .collect()
    }

    fn new(routes: &[Route], process: u8, region: u8) -> World {
        let copy = TrackedCopy {
            process,
            region,
            role: Role::Closed,
            value: MISSING,
            is_dirty: false,
            is_leased: false,
            led_under: 0,
            put: None,
            follow: None,
            read: None,
        };
        let mut world = World {
            routes: [None; ROUTES],
            changes: 0,
            stored: Default::default(),
            key_home: 0,
            acknowledged: 1,
            copy,
        };
        for (slot, route) in routes.iter().enumerate() {
            let value = Value::from(route.has_key);
            world.routes[slot] = Some(*route);
            *world.stored_mut(route.region) = Stored { epoch: route.epoch, value, ..Stored::default() };
            if route.has_key {
                world.key_home = route.region;
            }
            if world.is_tracked(route) {
                let role = Role::Writer { epoch: route.epoch };
                world.copy = TrackedCopy { role, value, is_leased: true, led_under: route.epoch, ..copy };
            }
        }
        world
    }

    /// Returns the present time. Each acknowledgement takes one second, and nothing else takes any: only the order of
    /// acknowledgements and other steps matters.
    pub fn now(&self) -> BootTime {
        BootTime::from_millis(u64::from(self.acknowledged) * 1_000)
    }

    /// Returns all routes, including replaced ones.
    pub fn all_routes(&self) -> impl Iterator<Item = Route> + '_ {
        self.routes.iter().flatten().copied()
    }

    /// Returns the route that a region has or had under `epoch`.
    pub fn route(&self, region: u8, epoch: u8) -> Option<Route> {
        self.all_routes().find(|route| (route.region, route.epoch) == (region, epoch))
    }

    /// Returns a region's current route.
    pub fn current(&self, region: u8) -> Option<Route> {
        self.all_routes().find(|route| route.region == region && route.is_current)
    }

    /// Returns whether `route` makes the tracked copy the writer.
    pub fn is_tracked(&self, route: &Route) -> bool {
        (route.process, route.region) == (self.copy.process, self.copy.region)
    }

    /// Returns whether the writer of `route` has finished opening, and the storage accepts its writes.
    pub fn can_write(&self, route: &Route) -> bool {
        route.stage >= Stage::Leads && self.stored(route.region).accepts(route.epoch)
    }

    /// Returns a region's storage.
    pub fn stored(&self, region: u8) -> Stored {
        self.stored[usize::from(region)]
    }

    /// Returns a region's storage for a change.
    pub fn stored_mut(&mut self, region: u8) -> &mut Stored {
        &mut self.stored[usize::from(region)]
    }
}

impl Stored {
    /// Returns whether a write under `epoch` succeeds.
    pub fn accepts(&self, epoch: u8) -> bool {
        epoch == self.epoch && epoch >= self.ended_below
    }
}

impl Role {
    /// Returns the epoch under which the region is held, or 0 if it is closed.
    pub fn epoch(&self) -> u8 {
        match *self {
            Role::Closed => 0,
            Role::Follower { clock, .. } => narrow(clock.epoch()),
            Role::Candidate { epoch } | Role::Writer { epoch } => epoch,
        }
    }

    /// Returns whether the region is held as a follower.
    pub fn is_follower(&self) -> bool {
        matches!(self, Role::Follower { .. })
    }
}

/// Converts an epoch of the core to one of the model.
pub fn narrow(epoch: Epoch) -> u8 {
    u8::try_from(epoch.0).unwrap_or(u8::MAX)
}

/// Converts an epoch of the model to one of the core.
pub fn widen(epoch: u8) -> Epoch {
    Epoch(epoch.into())
}
