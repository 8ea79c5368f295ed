//! The storage that all datanodes share: it takes a region's writes from whoever has claimed the region's highest epoch.
//!
//! It is also a witness. What is offered to it with a valid right is noted before it is judged, because the protocol has to
//! keep two writers apart in time, without the storage's help.
//!
//! Some storages refuse nobody: there leases alone keep writers apart.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use datanode::{Epoch, KeyRange, RegionId, RegionPart, StoredRegion};

use crate::catalog::Catalog;
use crate::copies::FollowerLog;
use crate::pairs::{Pairs, Writer};
use crate::plant::Plant;

/// See the module. Clones share it.
#[derive(Clone, Default)]
pub struct Storage {
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    shelves: BTreeMap<u64, Shelf>,
    /// What must not happen and did.
    broken: Vec<String>,
    /// Regions and the epochs that were claimed for them, since this was asked last.
    claims: Vec<(u64, u64)>,
    contested: Vec<Contest>,
    written: u64,
    /// It refuses writers of lower epochs than the one that was claimed last.
    refuses: bool,
    plant: Option<Plant>,
    /// What regions of the keyspace have.
    pairs: Pairs,
    catalog: Catalog,
    follower_log: FollowerLog,
    /// The number of faults that make each datanode's requests hang.
    hangs: BTreeMap<u64, u32>,
}

/// Two processes have opened a region under one epoch.
pub struct Contest {
    /// The region.
    pub region: u64,
    /// The epoch.
    pub epoch: u64,
    /// The first process and the second.
    pub processes: [u64; 2],
}

#[derive(Default)]
struct Shelf {
    epoch: u64,
    process: u64,
    /// This process has not opened the region: it took pairs of it over.
    is_raised: bool,
    /// The highest epoch under which a write was offered with a valid right, and by whom. Where the storage is relied on: under which one was taken.
    offered: (u64, u64),
}

impl Storage {
    /// An empty one. `refuses`: it refuses older writers, unless a mistake is planted. `lists`: it can list its regions.
    pub fn new(refuses: bool, lists: bool, plant: Option<Plant>) -> Storage {
        let storage = Storage::default();
        storage.with(|state| {
            (state.refuses, state.catalog, state.plant) = (refuses, Catalog::new(lists), plant)
        });
        storage
    }

    /// Whether it refuses older writers.
    pub fn refuses(&self) -> bool {
        self.with(|state| state.refuses)
    }

    /// Begins or ends one fault that makes a datanode's requests hang.
    pub fn hang(&self, node: u64, begins: bool) {
        self.with(|state| {
            let faults = state.hangs.entry(node).or_default();
            *faults = if begins { *faults + 1 } else { faults.saturating_sub(1) };
        });
    }

    /// Ends all hangs.
    pub fn heal(&self) {
        self.with(|state| state.hangs.clear());
    }

    /// Returns whether a datanode's requests hang.
    pub fn hangs(&self, node: u64) -> bool {
        self.with(|state| state.hangs.get(&node).is_some_and(|faults| *faults > 0))
    }

    /// Waits until a datanode's requests no longer hang.
    pub async fn reach(&self, node: u64) {
        while self.hangs(node) {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    }

    fn with<T>(&self, use_it: impl FnOnce(&mut State) -> T) -> T {
        use_it(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// From now on this process writes to the region, and none of a lower epoch.
    ///
    /// # Errors
    /// The epoch that the region has, where it is not lower.
    pub fn claim(&self, region: u64, epoch: u64, process: u64) -> Result<(), u64> {
        self.with(|state| {
            let shelf = state.shelves.entry(region).or_default();
            let same = shelf.epoch == epoch && shelf.process == process;
            if shelf.epoch >= epoch && !same {
                if shelf.epoch == epoch && !shelf.is_raised {
                    state.contested.push(Contest { region, epoch, processes: [shelf.process, process] });
                }
                return if state.refuses { Err(state.shelves[&region].epoch) } else { Ok(()) };
            }
            (shelf.epoch, shelf.process, shelf.is_raised) = (epoch, process, false);
            state.claims.push((region, epoch));
            Ok(())
        })
    }

    /// The highest epoch under which a region was claimed, where the storage compares epochs.
    pub fn newest(&self, region: u64) -> Option<u64> {
        self.with(|state| state.refuses.then(|| state.shelves.get(&region).map_or(0, |shelf| shelf.epoch)))
    }

    /// A put of a key by a process that has a valid right; says whether it is taken.
    pub fn put(&self, writer: Writer, key: u8, value: u64) -> bool {
        self.with(|state| {
            let is_taken = state.takes(writer);
            if is_taken {
                state.pairs.put(writer, key, value);
                state.written += 1;
            }
            is_taken
        })
    }

    /// The first step of a take-over: writers of the other region under lower epochs are refused, where the storage refuses any.
    pub fn raise(&self, part: &RegionPart, process: u64) {
        self.with(|state| {
            let shelf = state.shelves.entry(part.from.0).or_default();
            if shelf.epoch < part.epoch.0 {
                (shelf.epoch, shelf.process, shelf.is_raised) = (part.epoch.0, process, true);
            }
        });
    }

    /// The last step: all that was read is written, with a mark, where there is none yet. Says whether it is taken.
    pub fn take_over(&self, writer: Writer, part: &RegionPart, pairs: BTreeMap<u8, u64>) -> bool {
        self.with(|state| {
            let is_taken = state.takes(writer);
            if is_taken {
                let marks = state.plant != Some(Plant::TakesOverAgain);
                state.pairs.take(writer.region, part, pairs, marks);
            }
            is_taken
        })
    }

    /// Uses what regions of the keyspace have.
    pub fn pairs<T>(&self, use_it: impl FnOnce(&mut Pairs) -> T) -> T {
        self.with(|state| use_it(&mut state.pairs))
    }

    /// Uses the recorded ranges and the failing take-overs.
    pub fn catalog<T>(&self, use_it: impl FnOnce(&mut Catalog) -> T) -> T {
        self.with(|state| use_it(&mut state.catalog))
    }

    /// Uses the record of what followers have done.
    pub fn follower_log<T>(&self, use_it: impl FnOnce(&mut FollowerLog) -> T) -> T {
        self.with(|state| use_it(&mut state.follower_log))
    }

    /// Records the range of a region, as the last step of an open. Returns whether the storage still accepts this writer.
    pub fn record(&self, writer: Writer, range: &KeyRange) -> bool {
        self.with(|state| {
            state.catalog.record(writer.region, writer.epoch, range);
            state.takes(writer)
        })
    }

    /// Lists up to `limit` regions with ids above `after`.
    pub fn list(&self, after: u64, limit: usize) -> Vec<StoredRegion> {
        self.with(|state| {
            let stored = |(region, shelf): (&u64, &Shelf)| {
                let mut stored = StoredRegion::new(RegionId(*region), Epoch(shelf.epoch));
                stored.ranges = state.catalog.ranges(*region);
                stored
            };
            state.shelves.range(after + 1..).take(limit).map(stored).collect()
        })
    }

    /// A write by a process that has a valid right; says whether it is taken. `alone`: the storage is relied on to keep writers apart, so that
    /// others may be offered.
    pub fn write(&self, region: u64, epoch: u64, process: u64, alone: bool) -> bool {
        self.with(|state| {
            let shelf = state.shelves.entry(region).or_default();
            let before = shelf.offered;
            if alone {
                let taken = state.plant == Some(Plant::OlderAccepted)
                    || (shelf.epoch == epoch && shelf.process == process);
                if taken && epoch < before.0 {
                    let why = format!(
                        "region {region}: a write of epoch {epoch} is taken after one of {}",
                        before.0
                    );
                    state.broken.push(why);
                } else if taken {
                    shelf.offered = (epoch, process);
                }
                state.written += u64::from(taken);
                return taken;
            }
            if epoch < before.0 || (epoch == before.0 && process != before.1) {
                state.broken.push(format!(
                    "region {region}: process {process} writes under epoch {epoch} after process {} under {}",
                    before.1, before.0
                ));
                return false;
            }
            shelf.offered = (epoch, process);
            let taken = !state.refuses || (shelf.epoch == epoch && shelf.process == process);
            state.written += u64::from(taken);
            taken
        })
    }

    /// What must not have happened, since this was asked last.
    pub fn take_broken(&self) -> Vec<String> {
        self.with(|state| std::mem::take(&mut state.broken))
    }

    /// Regions and the epochs that were claimed for them, since this was asked last.
    pub fn take_claims(&self) -> Vec<(u64, u64)> {
        self.with(|state| std::mem::take(&mut state.claims))
    }

    /// Returns the epochs that a second process has claimed since the last call.
    pub fn take_contested(&self) -> Vec<Contest> {
        self.with(|state| std::mem::take(&mut state.contested))
    }

    /// How many writes were taken so far.
    pub fn written(&self) -> u64 {
        self.with(|state| state.written)
    }
}

impl State {
    /// Whether this one may write to its region.
    fn takes(&self, Writer { epoch, region, process }: Writer) -> bool {
        let is_claimed = |shelf: &Shelf| shelf.epoch == epoch && shelf.process == process;
        !self.refuses
            || self.plant == Some(Plant::OlderAccepted)
            || self.shelves.get(&region).is_some_and(is_claimed)
    }
}
