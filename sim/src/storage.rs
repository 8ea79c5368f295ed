//! The simulated storage that all datanodes share.
//!
//! A process *claims* an epoch by opening a region for writing. A storage that fences accepts a region's
//! writes only from the process that has claimed its highest epoch. In some runs the storage accepts every
//! write, so that leases alone must keep the writers apart.
//!
//! The storage also collects evidence for the invariants. On a storage that uses leases, `Storage::write` checks a
//! write against I2 before it applies the fence, because the protocol must keep writers apart without the
//! storage's help.

use std::collections::BTreeMap;
use std::sync::Arc;

use datanode::{Epoch, KeyRange, RegionId, RegionPart, StoredRegion};
use parking_lot::Mutex;

use crate::catalog::Catalog;
use crate::copies::FollowerLog;
use crate::pairs::{Pairs, Writer};
use crate::plant::Plant;

/// A handle to the simulated storage. Clones share one state.
#[derive(Clone, Default)]
pub struct Storage {
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    shelves: BTreeMap<u64, Shelf>,
    /// Violations of I2 that have not been reported yet.
    broken: Vec<String>,
    /// The regions and epochs that were claimed since the last call of `take_claims`.
    claims: Vec<(u64, u64)>,
    contested: Vec<Contest>,
    written: u64,
    /// Whether the storage fences, that is, rejects writes under epochs below the highest claimed one.
    refuses: bool,
    plant: Option<Plant>,
    /// The data of the keyspace's regions.
    pairs: Pairs,
    catalog: Catalog,
    follower_log: FollowerLog,
    /// The number of faults that make each datanode's requests hang.
    hangs: BTreeMap<u64, u32>,
}

/// Records that two processes have claimed the same epoch of a region.
pub struct Contest {
    /// Id of the region.
    pub region: u64,
    /// The epoch that both processes claimed.
    pub epoch: u64,
    /// Serial numbers of the first process and the second.
    pub processes: [u64; 2],
}

#[derive(Default)]
struct Shelf {
    epoch: u64,
    process: u64,
    /// Whether `process` raised the epoch to fence the source of a take-over, without opening the region.
    is_raised: bool,
    /// The epoch and process of the latest write that was attempted under a valid lease. On a storage that fences,
    /// those of the latest accepted write.
    offered: (u64, u64),
}

impl Storage {
    /// Creates an empty storage. With `refuses`, it rejects writes under old epochs, unless a planted bug
    /// disables that. With `lists`, it can list its regions.
    pub fn new(refuses: bool, lists: bool, plant: Option<Plant>) -> Storage {
        let storage = Storage::default();
        storage.with(|state| {
            (state.refuses, state.catalog, state.plant) = (refuses, Catalog::new(lists), plant)
        });
        storage
    }

    /// Returns whether the storage rejects writes under old epochs.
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
        use_it(&mut self.state.lock())
    }

    /// Claims `epoch` of a region for `process`, which fences the writers of lower epochs. A process may
    /// repeat its own claim.
    ///
    /// # Errors
    /// Returns the region's epoch if that is higher, or if another process has claimed it. A storage that
    /// does not fence ignores such a claim, and returns `Ok`.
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

    /// Returns the region's highest epoch in the storage, or `None` if the storage does not fence.
    pub fn newest(&self, region: u64) -> Option<u64> {
        self.with(|state| state.refuses.then(|| state.shelves.get(&region).map_or(0, |shelf| shelf.epoch)))
    }

    /// Applies a put that the SDK has admitted, unless its writer is fenced. Returns whether the put was
    /// accepted.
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

    /// Raises the epoch of a take-over's source, as the first step of the take-over. A storage that fences
    /// then rejects the source's older writers.
    pub fn raise(&self, part: &RegionPart, process: u64) {
        self.with(|state| {
            let shelf = state.shelves.entry(part.from.0).or_default();
            if shelf.epoch < part.epoch.0 {
                (shelf.epoch, shelf.process, shelf.is_raised) = (part.epoch.0, process, true);
            }
        });
    }

    /// Writes the copied pairs and a marker, as the last step of a take-over. Changes nothing if the marker
    /// already exists. Returns whether the storage accepts this writer.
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

    /// Calls `use_it` with the data of the keyspace's regions.
    pub fn pairs<T>(&self, use_it: impl FnOnce(&mut Pairs) -> T) -> T {
        self.with(|state| use_it(&mut state.pairs))
    }

    /// Calls `use_it` with the recorded ranges and the failing take-overs.
    pub fn catalog<T>(&self, use_it: impl FnOnce(&mut Catalog) -> T) -> T {
        self.with(|state| use_it(&mut state.catalog))
    }

    /// Calls `use_it` with the record of what followers have done.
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

    /// Checks a write to a region outside the keyspace against I2, and returns whether the storage accepts
    /// it.
    ///
    /// `alone` is true on a storage that fences, where the storage alone keeps writers apart. A replaced writer may
    /// then attempt a write, so only accepted writes are checked.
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

    /// Returns the violations that writes have caused since the last call.
    pub fn take_broken(&self) -> Vec<String> {
        self.with(|state| std::mem::take(&mut state.broken))
    }

    /// Returns the regions and epochs that were claimed since the last call.
    pub fn take_claims(&self) -> Vec<(u64, u64)> {
        self.with(|state| std::mem::take(&mut state.claims))
    }

    /// Returns the epochs that a second process has claimed since the last call.
    pub fn take_contested(&self) -> Vec<Contest> {
        self.with(|state| std::mem::take(&mut state.contested))
    }

    /// Returns the number of writes that the storage has accepted.
    pub fn written(&self) -> u64 {
        self.with(|state| state.written)
    }
}

impl State {
    /// Returns whether the storage accepts this writer's writes to its region.
    fn takes(&self, Writer { epoch, region, process }: Writer) -> bool {
        let is_claimed = |shelf: &Shelf| shelf.epoch == epoch && shelf.process == process;
        !self.refuses
            || self.plant == Some(Plant::OlderAccepted)
            || self.shelves.get(&region).is_some_and(is_claimed)
    }
}
