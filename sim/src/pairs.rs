//! What the storage has of the keyspace: pairs by key, of each region its own, as most storages have them.
//!
//! A value is a number that rises with each put of its key, and of two the higher one counts: a put that comes late covers none that came after it.
//! So what was acknowledged can be told from what is there. This is a witness as well: it notes what must not happen to a key.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use datanode::RegionPart;
use metasrv_proto::admin::KeyRange;

/// Keys that are written to, from `a` on.
pub const KEYS: [u8; 12] = *b"abcdefghijkl";

/// The highest `max_age` of any read. Acknowledgements are remembered for twice as long.
pub const MAX_AGE: Duration = Duration::from_secs(2);

/// Whoever writes to a key: under which epoch, to which region, and which process.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Writer {
    /// The epoch.
    pub epoch: u64,
    /// The region.
    pub region: u64,
    /// The process.
    pub process: u64,
}

/// See the module.
#[derive(Default)]
pub struct Pairs {
    regions: BTreeMap<u64, Content>,
    keys: BTreeMap<u8, Known>,
    /// Keys that two have written to.
    pub shared: Vec<String>,
    /// Puts that were acknowledged and are not there.
    pub lost: Vec<String>,
}

/// What a region has. It forgets nothing: another region may take it over later.
#[derive(Default)]
struct Content {
    pairs: BTreeMap<u8, u64>,
    /// The epoch of the last take-over from each source.
    taken: BTreeMap<u64, u64>,
}

/// What is known of a key, whichever region has it.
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

    /// The value of the next put of a key.
    pub fn draw(&mut self, key: u8) -> u64 {
        let known = self.known(key);
        known.drawn += 1;
        known.drawn
    }

    /// The last put of a key that was acknowledged.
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

    /// What a region has of a key.
    pub fn value(&self, region: u64, key: u8) -> u64 {
        self.regions.get(&region).and_then(|content| content.pairs.get(&key)).copied().unwrap_or(0)
    }

    /// What was read of a region is shown to a client. `before`: what was acknowledged before the read began.
    pub fn show(&mut self, region: u64, key: u8, value: u64, before: u64) {
        if value < before {
            self.lost.push(format!(
                "a read of key {} in region {region} shows put {value}, and {before} was acknowledged before it",
                char::from(key)
            ));
        }
    }

    /// A put was accepted.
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

    /// What a region has in a range.
    pub fn part(&self, region: u64, range: &KeyRange) -> BTreeMap<u8, u64> {
        self.all(region).into_iter().filter(|(key, _)| range.has_key(&[*key])).collect()
    }

    /// A region has these pairs in a range from now on, and no others there, unless it has completed this take-over or a later one.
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
