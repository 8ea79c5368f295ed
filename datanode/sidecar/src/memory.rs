//! [`Memory`]: the keys that the application may remember from epochs that have ended, because it has not handled `close`.
//!
//! Each change of a key's owner raises the key's epoch. A key that returns under the very next epoch has therefore had no
//! other owner, and its state is still current.

use datanode::{Epoch, KeyRange, RegionId};
use metasrv_core::keyspace::MAX_SIDECAR_ENTRIES;

/// Keys that the application has served, and the last epoch under which it did.
struct Remembered {
    region: RegionId,
    epoch: Epoch,
    range: KeyRange,
}

/// The freshness of the application's in-memory state for a key range that is about to be opened.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Recall {
    /// The application has no state for these keys.
    Nothing,
    /// A state that no other process can have changed.
    Current,
    /// A state from before another process may have owned the keys.
    Outdated,
}

#[derive(Default)]
pub(crate) struct Memory(Vec<Remembered>);

/// Returns whether a key can be in both ranges. A keyspace that was created again has the keys of its predecessor.
pub(crate) fn overlaps(one: &KeyRange, other: &KeyRange) -> bool {
    let starts_before_end = |a: &KeyRange, b: &KeyRange| b.end.is_empty() || a.start < b.end;
    one.keyspace_id != other.keyspace_id || (starts_before_end(one, other) && starts_before_end(other, one))
}

impl Memory {
    /// Records that the application has not dropped the state of a closed region.
    pub fn record(&mut self, region: RegionId, epoch: Epoch, range: KeyRange) {
        self.0.push(Remembered { region, epoch, range });
    }

    /// Records that a region was this process's up to a split or merge under `epoch`, which may skip numbers.
    pub fn extend_to(&mut self, region: (RegionId, Epoch), epoch: Epoch) {
        for entry in self.0.iter_mut().filter(|it| (it.region, it.epoch) == region) {
            entry.epoch = Epoch(epoch.0.saturating_sub(1));
        }
    }

    /// Judges the memory of keys that are opened under `epoch`.
    pub fn recall(&self, range: &KeyRange, epoch: Epoch) -> Recall {
        let judge = |it: &Remembered| match it.range.keyspace_id == range.keyspace_id {
            true if epoch == it.epoch || epoch == it.epoch.next() => Recall::Current,
            _ => Recall::Outdated,
        };
        self.0.iter().filter(|it| overlaps(&it.range, range)).map(judge).max().unwrap_or(Recall::Nothing)
    }

    /// Removes the keys that an open region has taken over.
    pub fn remove(&mut self, range: &KeyRange) {
        let mut rests = Vec::new();
        for Remembered { region, epoch, range: old } in self.0.extract_if(.., |it| overlaps(&it.range, range))
        {
            let below =
                (old.start < range.start).then(|| KeyRange { end: range.start.clone(), ..old.clone() });
            let has_more = !range.end.is_empty() && (old.end.is_empty() || range.end < old.end);
            let above = has_more.then(|| KeyRange { start: range.end.clone(), ..old });
            rests.extend(below.into_iter().chain(above).map(|range| Remembered { region, epoch, range }));
        }
        self.0.extend(rests);
    }

    /// Returns the ids of the latest regions.
    pub fn region_ids(&self) -> Vec<u64> {
        self.0.iter().rev().take(MAX_SIDECAR_ENTRIES).map(|it| it.region.0).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &str, end: &str) -> KeyRange {
        KeyRange { keyspace_id: 1, start: start.into(), end: end.into(), hashed: false }
    }

    #[test]
    fn only_the_keys_that_another_process_may_have_owned_are_outdated() {
        let mut memory = Memory::default();
        memory.record(RegionId(1), Epoch(3), range("b", ""));
        let recall = |memory: &Memory, start, end, epoch| memory.recall(&range(start, end), Epoch(epoch));
        assert_eq!(recall(&memory, "", "b", 9), Recall::Nothing);
        assert_eq!(recall(&memory, "", "c", 5), Recall::Outdated);
        assert_eq!(recall(&memory, "d", "f", 4), Recall::Current);
        assert_eq!(memory.recall(&KeyRange { keyspace_id: 2, ..range("", "a") }, Epoch(4)), Recall::Outdated);

        // Only one part of a split stays.
        memory.remove(&range("d", "f"));
        assert_eq!(recall(&memory, "d", "f", 9), Recall::Nothing);
        assert_eq!([recall(&memory, "c", "e", 9), recall(&memory, "e", "g", 9)], [Recall::Outdated; 2]);
        memory.extend_to((RegionId(1), Epoch(3)), Epoch(9));
        assert_eq!(recall(&memory, "", "", 9), Recall::Current);
    }
}
