//! The key-value pairs of the keyspace in the simulated storage. Each region has its own pairs, as in most
//! real storages.
//!
//! A value is a number that increases with each put of its key. A region keeps the higher of two values, so a
//! delayed put never overwrites a later one. A stored value below the highest acknowledged one therefore
//! shows a lost put. This module also records the violations of I16 and I19 that puts and reads reveal.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use datanode::RegionPart;
use metasrv_proto::admin::KeyRange;

/// The keys that are written in a run. Each key is one byte.
pub const KEYS: [u8; 12] = *b"abcdefghijkl";

/// The highest `max_age` of any read. Acknowledgements are remembered for twice as long.
pub const MAX_AGE: Duration = Duration::from_secs(2);

/// Identifies the writer of a key.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Writer {
    /// The epoch of the write.
    pub epoch: u64,
    /// Id of the region that is written to.
    pub region: u64,
    /// Serial number of the writing process.
    pub process: u64,
}

/// The pairs of all regions of the keyspace, and the state of each key that the invariants need.
#[derive(Default)]
pub struct Pairs {
    regions: BTreeMap<u64, Content>,
    keys: BTreeMap<u8, Known>,
    /// Violations of I16: puts under an outdated epoch, or from a second writer under the same epoch.
    pub shared: Vec<String>,
    /// Violations of I19: acknowledged puts that a region or a read lacked.
    pub lost: Vec<String>,
}

/// The data of one region. It is kept after a split or merge, because another region may still have to take
/// it over.
#[derive(Default)]
struct Content {
    pairs: BTreeMap<u8, u64>,
    /// The epoch of the last take-over from each source.
    taken: BTreeMap<u64, u64>,
}

/// The last issued value, the highest acknowledged value and the last writer of a key, across all regions.
#[derive(Default)]
struct Known {
    drawn: u64,
    acknowledged: u64,
    writer: Writer,
    /// The recent values of `acknowledged`, each with the true time from which it held.
    history: VecDeque<(Duration, u64)>,
}

impl Pairs {
    fn known(&mut self, key: u8) -> &mut Known {
        self.keys.entry(key).or_default()
    }

    /// Issues the value for the next put of a key.
    pub fn draw(&mut self, key: u8) -> u64 {
        let known = self.known(key);
        known.drawn += 1;
        known.drawn
    }

    /// Returns the highest acknowledged value of a key, or 0 if there is none.
    pub fn acknowledged(&self, key: u8) -> u64 {
        self.keys.get(&key).map_or(0, |known| known.acknowledged)
    }

    /// Returns the last put of a key that was acknowledged before the true time `at`, which must be recent.
    pub fn acknowledged_before(&self, key: u8, at: Duration) -> u64 {
        let history = self.keys.get(&key).into_iter().flat_map(|known| &known.history);
        history.take_while(|(since, _)| *since < at).last().map_or(0, |(_, value)| *value)
    }

    /// Records that a put is acknowledged at the true time `now`.
    pub fn acknowledge(&mut self, key: u8, value: u64, now: Duration) {
        let known = self.known(key);
        known.acknowledged = known.acknowledged.max(value);
        known.history.push_back((now, known.acknowledged));
        while known.history.get(1).is_some_and(|(since, _)| *since + 2 * MAX_AGE < now) {
            known.history.pop_front();
        }
    }

    /// Returns all pairs of a region.
    pub fn all(&self, region: u64) -> BTreeMap<u8, u64> {
        self.regions.get(&region).map(|content| content.pairs.clone()).unwrap_or_default()
    }

    /// Returns a key's value in a region, or 0 if the region lacks the key.
    pub fn value(&self, region: u64, key: u8) -> u64 {
        self.regions.get(&region).and_then(|content| content.pairs.get(&key)).copied().unwrap_or(0)
    }

    /// Checks the result of a strict read. Records a loss if `value` is below `before`, the highest value
    /// that was acknowledged before the read began.
    pub fn show(&mut self, region: u64, key: u8, value: u64, before: u64) {
        if value < before {
            self.lost.push(format!(
                "a read of key {} in region {region} shows put {value}, and {before} was acknowledged before it",
                char::from(key)
            ));
        }
    }

    /// Applies a put that the storage has accepted, and records any violation of I16 or I19.
    pub fn put(&mut self, writer: Writer, key: u8, value: u64) {
        let (found, known) = (self.value(writer.region, key), self.known(key));
        let (before, acknowledged) = (std::mem::replace(&mut known.writer, writer), known.acknowledged);
        let name = char::from(key);
        if writer.epoch < before.epoch || (writer.epoch == before.epoch && writer != before) {
            self.shared.push(format!("key {name} is written to by {writer:?} after {before:?}"));
        }
        if found < acknowledged {
            self.lost.push(format!(
                "key {name} is written to by {writer:?}, whose region has put {found}, and {acknowledged} was acknowledged"
            ));
        }
        let pairs = &mut self.regions.entry(writer.region).or_default().pairs;
        pairs.insert(key, found.max(value));
    }

    /// Returns a region's pairs within `range`.
    pub fn part(&self, region: u64, range: &KeyRange) -> BTreeMap<u8, u64> {
        self.all(region).into_iter().filter(|(key, _)| range.has_key(&[*key])).collect()
    }

    /// Replaces a region's pairs in the range of `part` with `pairs`. Does nothing if the region has already
    /// completed this take-over, or a later one from the same source. `marks` is false only for a planted
    /// bug, which skips that test.
    pub fn take(&mut self, region: u64, part: &RegionPart, pairs: BTreeMap<u8, u64>, marks: bool) {
        let content = self.regions.entry(region).or_default();
        let mark = content.taken.entry(part.from.0).or_default();
        if *mark < part.epoch.0 || !marks {
            *mark = part.epoch.0;
            content.pairs.retain(|key, _| !part.range.has_key(&[*key]));
            content.pairs.extend(pairs);
        }
    }
}
