//! Chooses the bound at which a region is split.
//!
//! | split by | evidence, in order of preference |
//! | --- | --- |
//! | load | sampled keys of reads and writes; if they cover too little of the load, as by size |
//! | size | [`RegionSizes::halves`](crate::RegionSizes::halves); [`RegionServer::middle`]; in a hash keyspace, the midpoint of the region's hashes |
//!
//! Every bound returned here is one that metasrv accepts: a hash in a hash keyspace, otherwise at most 256 bytes of a key.
//!
//! metasrv decides to split by the `rcus` and `wcus` that the embedder reports. Reads and writes are therefore sampled separately, and
//! weighted by those units. The number of calls into the SDK would be the wrong weight: a read checks its key twice, once or never.

use std::borrow::Cow;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use metasrv_core::id::RegionId;
use metasrv_core::keyspace::{BOUND_BYTES, HASH_BYTES};
use metasrv_proto::admin::{KeyRange, RegionOutcome};

use crate::alive_keeper::RegionAliveKeeper;
use crate::open_regions::OpenRegions;
use crate::region_server::{RegionServer, RegionStat};

/// No split helps if one key has a larger share of a region's load or size, in percent.
const MAX_KEY_PERCENT: u32 = 90;

/// How a region's data divides into two parts of equal size. Returned by [`RegionSizes::halves`](crate::RegionSizes::halves).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Halves {
    /// The best bound, and the percentage that lies below it. `None` if no bound separates any two keys.
    bound: Option<(Vec<u8>, u32)>,
    /// The percentage of the heaviest key.
    heaviest_key: u32,
    /// The percentage of the heaviest run of keys that no bound can separate, because they share their first [`BOUND_BYTES`] bytes.
    heaviest_run: u32,
}

impl Halves {
    /// Finds the best bound from a region's keys, each with the bytes that it takes. The keys may come in any order, and may be a
    /// sample. Keys outside `range` are ignored.
    pub fn of<'a>(range: &KeyRange, sizes: impl IntoIterator<Item = (&'a [u8], u64)>) -> Halves {
        let places = sizes.into_iter().map(|(key, bytes)| (range.place(key), bytes));
        Halves::of_places(places.filter(|(place, _)| range.has(place)).collect(), 0)
    }

    /// Returns the best bound, and the percentage of the data below it. `None` if no bound separates any two keys.
    pub fn bound(&self) -> Option<(&[u8], u32)> {
        self.bound.as_ref().map(|(bound, percent)| (bound.as_slice(), *percent))
    }

    /// Divides weighted places. `unplaced` is weight with unknown keys: it lowers each key's share, and does not move the bound.
    fn of_places(mut places: Vec<(Cow<'_, [u8]>, u64)>, unplaced: u64) -> Halves {
        places.sort_unstable();
        let weigh =
            |run: &[(Cow<'_, [u8]>, u64)]| run.iter().map(|(_, weight)| u128::from(*weight)).sum::<u128>();
        let placed = weigh(&places);
        let total = placed + u128::from(unplaced);
        let heaviest_key = places.chunk_by(|a, b| a.0 == b.0).map(weigh).max().unwrap_or(0);
        let (mut below, mut heaviest_run) = (0_u128, 0_u128);
        let mut best: Option<(&[u8], u128)> = None;
        let imbalance = |below: u128| (below * 2).abs_diff(placed);
        for run in places.chunk_by(|a, b| truncate(&a.0) == truncate(&b.0)) {
            if below > 0 && best.is_none_or(|(_, known)| imbalance(below) < imbalance(known)) {
                best = run.first().map(|(place, _)| (truncate(place), below));
            }
            heaviest_run = heaviest_run.max(weigh(run));
            below += weigh(run);
        }
        Halves {
            bound: best.map(|(bound, below)| (bound.to_vec(), percent(below, placed))),
            heaviest_key: percent(heaviest_key, total),
            heaviest_run: percent(heaviest_run, total),
        }
    }

    /// Explains why no bound divides the region's `measure`, its load or its bytes. Returns `None` if one does.
    fn obstacle(&self, region: RegionId, measure: &str) -> Option<String> {
        if self.heaviest_key > MAX_KEY_PERCENT {
            let percent = self.heaviest_key;
            return Some(format!(
                "one key has {percent} % of the {measure} of region {region}, so no split helps"
            ));
        }
        (self.heaviest_run > MAX_KEY_PERCENT).then(|| {
            format!(
                "keys with {} % of the {measure} of region {region} share their first {BOUND_BYTES} bytes, so no bound separates them; use a hash keyspace",
                self.heaviest_run
            )
        })
    }
}

fn percent(part: u128, whole: u128) -> u32 {
    (part * 100).checked_div(whole).and_then(|percent| u32::try_from(percent).ok()).unwrap_or(0)
}

/// Shortens a place to the longest bound. The result sorts at or before the place.
fn truncate(place: &[u8]) -> &[u8] {
    place.get(..BOUND_BYTES).unwrap_or(place)
}

/// Answers metasrv's `FindBound` instruction for a region, by its size or by its load.
pub(crate) async fn find_bound(
    server: &dyn RegionServer,
    keeper: &RegionAliveKeeper,
    region: RegionId,
    by_bytes: bool,
) -> RegionOutcome {
    let outcome = RegionOutcome { region_id: region.0, ..RegionOutcome::default() };
    let Some((open, range)) = keeper.region(region).and_then(|open| Some((open.clone(), open.range()?)))
    else {
        return RegionOutcome { error: format!("region {region} is not open here with keys"), ..outcome };
    };
    // Recent requests are no evidence of where the bytes are.
    if !by_bytes && let Some(load) = open.samples().halves(&range) {
        if load.heaviest_key > MAX_KEY_PERCENT {
            return RegionOutcome { percent: load.heaviest_key, ..outcome };
        }
        if let Some(error) = load.obstacle(region, "load") {
            return RegionOutcome { error, ..outcome };
        }
        if let Some((bound, percent)) = load.bound {
            return RegionOutcome { bound, percent, ..outcome };
        }
    }
    match bound_of_data(server, region, &range, by_bytes).await {
        Ok((bound, percent)) => RegionOutcome { bound, percent, ..outcome },
        Err(error) => RegionOutcome { error, ..outcome },
    }
}

/// Returns the bound that halves the stored data, with the percentage below it. With `must_help`, fails if one part would keep nearly
/// all bytes.
async fn bound_of_data(
    server: &dyn RegionServer,
    region: RegionId,
    range: &KeyRange,
    must_help: bool,
) -> Result<(Vec<u8>, u32), String> {
    let halves = match server.abilities().sizes {
        Some(sizes) => sizes.halves(region, range).await,
        None => None,
    };
    let found = match halves {
        Some(halves) => match halves.obstacle(region, "bytes").filter(|_| must_help) {
            Some(obstacle) => return Err(obstacle),
            None => halves.bound,
        },
        None => {
            server.middle(region).await.and_then(|middle| bound_near(range, &middle)).map(|bound| (bound, 50))
        }
    };
    found
        .filter(|(bound, _)| range.has(bound) && *bound != range.start)
        .or_else(|| Some((range.middle_of_hashes()?, 50)))
        .ok_or_else(|| {
            format!(
                "too little was written to region {region} to tell where it should be split, or its keys differ only after \
                 {BOUND_BYTES} bytes; `metactl keyspace split --at KEY` sets a bound"
            )
        })
}

/// Converts the result of [`RegionServer::middle`] to a bound.
///
/// In a hash keyspace, embedders return either a hash or a key. The median key has an arbitrary hash, so a key yields `None`: the
/// midpoint of the hashes is the better estimate. Eight bytes can be either. They count as a hash if the region cannot have them as a
/// key, or if they lie in the central half of its hashes, where they are a good bound in both cases.
fn bound_near(range: &KeyRange, middle: &[u8]) -> Option<Vec<u8>> {
    if !range.hashed {
        return Some(truncate(middle).to_vec());
    }
    let is_central = || {
        let midpoint = range.middle_of_hashes()?;
        let start = KeyRange { end: midpoint.clone(), ..range.clone() }.middle_of_hashes()?;
        let end = KeyRange { start: midpoint, ..range.clone() }.middle_of_hashes()?;
        Some(KeyRange { start, end, ..range.clone() }.has(middle))
    };
    (middle.len() == HASH_BYTES && (!range.has_key(middle) || is_central() == Some(true)))
        .then(|| middle.to_vec())
}

/// One request in each block of this size is sampled.
const BLOCK: u32 = 64;

/// Number of samples kept per region, for reads and for writes each.
const CAPACITY: usize = 64;

/// Fewer samples than this do not show where the load is.
const MIN_SAMPLES: usize = 16;

/// Reported units lose half of their weight in this time.
const HALF_LIFE_MS: u64 = 10_000;

/// The sampled keys of one region.
#[derive(Default, Debug)]
pub(crate) struct KeySamples {
    reads: Sampler,
    writes: Sampler,
    units: Mutex<Units>,
}

/// Recent read and write units. Only their ratio is used.
#[derive(Clone, Copy, Default, Debug)]
struct Units {
    reads: u64,
    writes: u64,
    /// The number of half-lives since the keeper started, at the last update.
    period: u64,
}

#[derive(Default, Debug)]
struct Sampler {
    requests: AtomicU32,
    /// A ring of places, as the range compares them. `None` is a request without a single key.
    ring: Mutex<Vec<Option<Vec<u8>>>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Sampler {
    fn record(&self, range: &KeyRange, key: Option<&[u8]>) {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        let block = number / BLOCK;
        // The offset varies from block to block. A fixed one would always hit the same key of a client that cycles through its keys.
        if number % BLOCK != block.wrapping_mul(0x9E37_79B9) >> (u32::BITS - BLOCK.ilog2()) {
            return;
        }
        let place = key.map(|key| range.place(key).into_owned());
        let mut ring = lock(&self.ring);
        match ring.get_mut(usize::try_from(block).unwrap_or_default() % CAPACITY) {
            Some(oldest) => *oldest = place,
            None => ring.push(place),
        }
    }

    /// Returns the samples, except for keys that a split has since given to another region.
    fn within(&self, range: &KeyRange) -> Vec<Option<Vec<u8>>> {
        let ring = lock(&self.ring);
        ring.iter().filter(|place| place.as_ref().is_none_or(|place| range.has(place))).cloned().collect()
    }
}

impl KeySamples {
    /// Records a write.
    pub(crate) fn admitted(&self, range: &KeyRange, key: &[u8]) {
        self.writes.record(range, Some(key));
    }

    /// Records a read. A scan has no key.
    pub(crate) fn read(&self, range: &KeyRange, key: Option<&[u8]>) {
        self.reads.record(range, key);
    }

    /// Adds the units of one heartbeat, at `now_ms` after the keeper started.
    fn add_units(&self, reads: i64, writes: i64, now_ms: u64) {
        let mut units = lock(&self.units);
        let period = now_ms / HALF_LIFE_MS;
        let halvings = u32::try_from(period.saturating_sub(units.period)).unwrap_or(u32::MAX);
        let add = |old: u64, new: i64| {
            old.checked_shr(halvings).unwrap_or(0).saturating_add(u64::try_from(new).unwrap_or(0))
        };
        *units = Units { reads: add(units.reads, reads), writes: add(units.writes, writes), period };
    }

    /// Divides the sampled load. Returns `None` if the keys of most of the load are unknown.
    fn halves(&self, range: &KeyRange) -> Option<Halves> {
        let weights = match *lock(&self.units) {
            // The embedder has reported no units, so each call counts as one.
            Units { reads: 0, writes: 0, .. } => {
                [&self.reads, &self.writes].map(|sampler| u64::from(sampler.requests.load(Ordering::Relaxed)))
            }
            Units { reads, writes, .. } => [reads, writes],
        };
        let (mut places, mut placed, mut unplaced) = (Vec::new(), 0_u64, 0_u64);
        for (sampler, weight) in [&self.reads, &self.writes].into_iter().zip(weights) {
            // Scaled up, so that the division among the samples keeps its precision.
            let weight = weight.saturating_mul(1 << 16);
            let samples = sampler.within(range);
            if samples.len() < MIN_SAMPLES {
                unplaced = unplaced.saturating_add(weight);
                continue;
            }
            let each = weight / u64::try_from(samples.len()).unwrap_or(u64::MAX);
            for sample in samples.into_iter().filter(|_| each > 0) {
                let sum = if sample.is_some() { &mut placed } else { &mut unplaced };
                *sum = sum.saturating_add(each);
                places.extend(sample.map(|place| (Cow::Owned(place), each)));
            }
        }
        (placed > unplaced).then(|| Halves::of_places(places, unplaced))
    }
}

/// Records the units that the embedder reports for a heartbeat, at `now_ms` after the keeper started.
pub(crate) fn record_units(open: &OpenRegions, stats: &[RegionStat], now_ms: u64) {
    for stat in stats.iter().filter(|stat| stat.rcus > 0 || stat.wcus > 0) {
        if let Some(region) = open.get(stat.region) {
            region.samples().add_units(stat.rcus, stat.wcus, now_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use async_trait::async_trait;
    use metasrv_core::id::Epoch;
    use metasrv_core::keyspace::check_bound;

    use super::*;
    use crate::abilities::{Abilities, RegionSizes};
    use crate::clock::ManualClock;
    use crate::region_server::{OpenOptions, RegionError, RegionRole, RegionServerEvent};

    const REGION: RegionId = RegionId(1);

    #[derive(Default)]
    struct Embedder {
        middle: Option<Vec<u8>>,
        /// Keys with their sizes. `None`: the embedder does not implement `halves`.
        sizes: Option<Vec<(Vec<u8>, u64)>>,
        stats: Mutex<Vec<RegionStat>>,
    }

    #[async_trait]
    impl RegionServer for Embedder {
        async fn open(&self, _: RegionId, _: OpenOptions) -> Result<(), RegionError> {
            Ok(())
        }
        async fn close(&self, _: RegionId) -> Result<(), RegionError> {
            Ok(())
        }
        async fn set_role(&self, _: RegionId, _: Epoch, _: RegionRole) {}
        async fn flush(&self, _: RegionId) -> Result<(), RegionError> {
            Ok(())
        }
        fn stats(&self) -> Vec<RegionStat> {
            std::mem::take(&mut self.stats.lock().unwrap())
        }
        async fn middle(&self, _: RegionId) -> Option<Vec<u8>> {
            self.middle.clone()
        }
        fn abilities(&self) -> Abilities<'_> {
            Abilities::default().with_sizes(self)
        }
    }

    #[async_trait]
    impl RegionSizes for Embedder {
        async fn halves(&self, _: RegionId, range: &KeyRange) -> Option<Halves> {
            Some(Halves::of(range, self.sizes.as_ref()?.iter().map(|(key, bytes)| (key.as_slice(), *bytes))))
        }
    }

    struct Datanode {
        embedder: Arc<Embedder>,
        keeper: RegionAliveKeeper,
        clock: Arc<ManualClock>,
        range: KeyRange,
    }

    impl Datanode {
        fn new(range: KeyRange, embedder: Embedder) -> Datanode {
            let (embedder, clock) = (Arc::new(embedder), Arc::new(ManualClock::default()));
            let keeper = RegionAliveKeeper::new(embedder.clone(), clock.clone(), Duration::from_secs(60));
            keeper.take_with(RegionServerEvent::Registered(REGION, Epoch(1)), Some(range.clone()));
            Datanode { embedder, keeper, clock, range }
        }

        fn write(&self, key: &[u8]) {
            self.keeper.region(REGION).unwrap().samples().admitted(&self.range, key);
        }

        fn read(&self, key: &[u8]) {
            self.keeper.covers(REGION, key).unwrap();
            self.keeper.covers(REGION, key).unwrap();
        }

        fn heartbeat(&self, rcus: i64, wcus: i64) {
            let stat = RegionStat { region: REGION, rcus, wcus, ..RegionStat::default() };
            *self.embedder.stats.lock().unwrap() = vec![stat];
            self.keeper.report(false, true);
        }

        async fn find(&self, by_bytes: bool) -> RegionOutcome {
            let outcome = find_bound(&*self.embedder, &self.keeper, REGION, by_bytes).await;
            if !outcome.bound.is_empty() {
                assert_eq!(check_bound(&outcome.bound, self.range.hashed), Ok(()));
            }
            outcome
        }
    }

    fn whole(hashed: bool) -> KeyRange {
        KeyRange { keyspace_id: 1, hashed, ..KeyRange::default() }
    }

    fn with_middle(middle: &[u8]) -> Embedder {
        Embedder { middle: Some(middle.to_vec()), ..Embedder::default() }
    }

    fn with_sizes(sizes: impl IntoIterator<Item = (Vec<u8>, u64)>) -> Embedder {
        Embedder { sizes: Some(sizes.into_iter().collect()), ..Embedder::default() }
    }

    fn key(number: usize) -> Vec<u8> {
        format!("key-{number:03}").into_bytes()
    }

    fn padded(mut key: Vec<u8>) -> Vec<u8> {
        key.resize(400, b'x');
        key
    }

    #[tokio::test]
    async fn any_result_of_middle_becomes_a_valid_bound() {
        let midpoint = (1_u64 << 63).to_be_bytes();
        let central = 0x7000_0000_0000_0000_u64.to_be_bytes();
        for (middle, bound) in
            [(&b"customer-150"[..], midpoint), (&150_u64.to_be_bytes(), midpoint), (&central, central)]
        {
            assert_eq!(Datanode::new(whole(true), with_middle(middle)).find(true).await.bound, bound);
        }
        let long = padded(key(150));
        assert_eq!(Datanode::new(whole(false), with_middle(&long)).find(true).await.bound, long[..256]);
        let from_prefix = KeyRange { start: long[..256].to_vec(), ..whole(false) };
        let outcome = Datanode::new(from_prefix, with_middle(&long)).find(true).await;
        assert!(outcome.error.contains("256 bytes"), "{outcome:?}");
    }

    #[tokio::test]
    async fn sizes_are_halved_in_the_order_of_the_range() {
        for hashed in [false, true] {
            let keys: Vec<Vec<u8>> = (0..300).map(|number| padded(key(number))).collect();
            let datanode = Datanode::new(whole(hashed), with_sizes(keys.iter().map(|key| (key.clone(), 10))));
            let outcome = datanode.find(true).await;
            let left = KeyRange { end: outcome.bound, ..whole(hashed) };
            assert_eq!((keys.iter().filter(|key| left.has_key(key)).count(), outcome.percent), (150, 50));
        }
    }

    #[tokio::test]
    async fn a_split_by_size_that_cannot_help_is_refused() {
        let one_value = || with_sizes([(key(1), 1 << 20), (key(2), 10)]);
        for hashed in [false, true] {
            let datanode = Datanode::new(whole(hashed), one_value());
            assert!(datanode.find(true).await.error.contains("one key has 99 % of the bytes"));
            assert_eq!(datanode.find(false).await.error, "", "an operator can still split the region");
        }
        let same_prefix = (0..10).map(|number| ([vec![b'p'; 256], key(number)].concat(), 10));
        let outcome = Datanode::new(whole(false), with_sizes(same_prefix)).find(true).await;
        assert!(outcome.error.contains("share their first 256 bytes"), "{outcome:?}");
    }

    #[tokio::test]
    async fn a_bound_halves_the_writes() {
        let datanode = Datanode::new(whole(false), Embedder::default());
        (0..500).for_each(|_| datanode.write(b"c"));
        assert!(datanode.find(false).await.error.contains("too little"));
        (0..1_500).for_each(|_| datanode.write(b"c"));
        let outcome = datanode.find(false).await;
        assert_eq!((outcome.bound, outcome.percent), (Vec::new(), 100));
        // A client that cycles through as many keys as a block has requests.
        (0..4_200).for_each(|number| datanode.write(&padded(key(number % 64))));
        let outcome = datanode.find(false).await;
        assert!(
            (key(24)..key(40)).contains(&outcome.bound) && (40..=60).contains(&outcome.percent),
            "{outcome:?}"
        );
        let samples = datanode.keeper.region(REGION).unwrap();
        let after_split = KeyRange { start: b"z".to_vec(), ..whole(false) };
        assert_eq!(samples.samples().halves(&after_split), None);
    }

    #[tokio::test]
    async fn reads_count_by_their_share_of_the_load() {
        let datanode = Datanode::new(whole(false), Embedder::default());
        (0..2_000).for_each(|_| datanode.write(b"counter"));
        (0..98_000).for_each(|number| datanode.read(&key(number % 300)));
        datanode.heartbeat(98_000, 2_000);
        let outcome = datanode.find(false).await;
        assert!((key(100)..key(200)).contains(&outcome.bound), "{outcome:?}");

        datanode.clock.set(120_000);
        datanode.heartbeat(0, 2_000);
        let outcome = datanode.find(false).await;
        assert!(outcome.bound.is_empty() && outcome.percent > 95, "the reads have stopped: {outcome:?}");
    }

    #[tokio::test]
    async fn reads_without_keys_are_not_attributed_to_a_sampled_key() {
        for scans in [0, 50_000] {
            let datanode = Datanode::new(whole(false), with_middle(b"m"));
            (0..2_000).for_each(|_| datanode.write(b"counter"));
            (0..scans / 50).for_each(|_| datanode.read(b"counter"));
            (0..scans).for_each(|_| drop(datanode.keeper.range(REGION)));
            datanode.heartbeat(50_000, 2_000);
            assert_eq!(datanode.find(false).await.bound, b"m");
        }
    }
}
