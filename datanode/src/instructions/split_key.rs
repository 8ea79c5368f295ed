//! Chooses the key (bound) at which a region is split.
//!
//! | split by | source of the bound, in order of preference |
//! | --- | --- |
//! | load | sampled keys of reads and writes; if they cover too little of the load, the sources for size |
//! | size | [`RegionSizes::halves`](crate::RegionSizes::halves); in a hash keyspace, the midpoint of the region's hashes |
//!
//! Every returned bound is valid for metasrv: a hash in a hash keyspace, otherwise at most 256 bytes of a
//! key.
//!
//! metasrv decides to split by the `rcus` and `wcus` that the region server reports. Reads and writes are
//! therefore sampled separately, and weighted by those units. The number of SDK calls would be the wrong
//! weight, because a read may check its key twice, once or never.

use metasrv_core::id::RegionId;
use metasrv_core::keyspace::BOUND_BYTES;
use metasrv_proto::admin::{KeyRange, RegionOutcome};

use crate::halves::MAX_KEY_PERCENT;
use crate::lease::alive_keeper::RegionAliveKeeper;
use crate::region_server::RegionServer;

/// Answers a `FindBound` instruction that requests only the hottest key. Reads nothing but the samples.
pub(crate) fn find_hot_key(keeper: &RegionAliveKeeper, region: RegionId) -> RegionOutcome {
    let now_ms = keeper.duration_since_epoch_ms();
    let hot_key =
        keeper.region(region).and_then(|open| open.samples().hottest_key(&*open.range()?, Some(now_ms)));
    RegionOutcome { hot_key, ..empty_outcome(region) }
}

fn empty_outcome(region: RegionId) -> RegionOutcome {
    RegionOutcome { region_id: region.0, hides_secret_keys: true, ..RegionOutcome::default() }
}

/// Answers metasrv's `FindBound` instruction for a region, by its size or by its load.
pub(crate) async fn find_bound(
    server: &dyn RegionServer,
    keeper: &RegionAliveKeeper,
    region: RegionId,
    by_bytes: bool,
) -> RegionOutcome {
    let outcome = empty_outcome(region);
    let Some((open, range)) = keeper.region(region).and_then(|open| Some((open.clone(), open.range()?)))
    else {
        return RegionOutcome {
            error: format!("region {region} is not open on this datanode, or has no key range"),
            ..outcome
        };
    };
    // A split by size ignores the samples, because recent requests do not show where the data is.
    if !by_bytes && let Some(load) = open.samples().halves(&range) {
        if load.heaviest_key_percent > MAX_KEY_PERCENT {
            return RegionOutcome { percent: load.heaviest_key_percent, ..outcome };
        }
        if let Some(error) = load.unsplittable_reason(region, "load") {
            return RegionOutcome { error, ..outcome };
        }
        if let Some((bound, percent)) = load.bound {
            return RegionOutcome { bound, percent, ..outcome };
        }
        if open.samples().has_secret_places(&range) {
            let error = format!(
                "each split key for region {region} would reveal most of a key from a header or a query. Choose a split \
                 key with --at, or use a hash keyspace"
            );
            return RegionOutcome { error, ..outcome };
        }
    }
    match find_size_bound(server, region, &range, by_bytes).await {
        Ok((bound, percent)) => RegionOutcome { bound, percent, ..outcome },
        Err(error) => RegionOutcome { error, ..outcome },
    }
}

/// Returns the bound that halves the stored data, with the percentage below it. With `must_help`, fails if one part would keep nearly
/// all bytes.
async fn find_size_bound(
    server: &dyn RegionServer,
    region: RegionId,
    range: &KeyRange,
    must_help: bool,
) -> Result<(Vec<u8>, u32), String> {
    let halves = match server.abilities().sizes {
        Some(sizes) => sizes.halves(region, range).await,
        None => None,
    };
    if must_help
        && let Some(obstacle) = halves.as_ref().and_then(|it| it.unsplittable_reason(region, "bytes"))
    {
        return Err(obstacle);
    }
    halves
        .and_then(|halves| halves.bound)
        .filter(|(bound, _)| range.has(bound) && *bound != range.start)
        .or_else(|| Some((range.middle_of_hashes()?, 50)))
        .ok_or_else(|| {
            format!(
                "found no split key for region {region}: the region has too little data, or its keys differ only after \
                 {BOUND_BYTES} bytes. Choose a split key with --at"
            )
        })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use async_trait::async_trait;
    use metasrv_core::id::Epoch;
    use metasrv_core::keyspace::check_bound;
    use parking_lot::Mutex;

    use super::*;
    use crate::abilities::{Abilities, RegionSizes};
    use crate::clock::ManualClock;
    use crate::halves::Halves;
    use crate::lease::key_samples::Sampling;
    use crate::lease::requests::RequestKind;
    use crate::region_server::{OpenOptions, RegionError, RegionRole, RegionServerEvent, RegionStat};

    const REGION: RegionId = RegionId(1);

    #[derive(Default)]
    struct Embedder {
        /// Keys with their sizes. `None`: the embedder does not implement `halves`.
        sizes: Option<Vec<(Vec<u8>, u64)>>,
        stats: Mutex<Vec<RegionStat>>,
    }

    #[async_trait]
    impl RegionServer for Embedder {
        async fn open_for_writing(&self, _: &crate::OpenRequest) -> Result<(), RegionError> {
            Ok(())
        }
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
            std::mem::take(&mut self.stats.lock())
        }
        fn abilities(&self) -> Abilities<'_> {
            Abilities::default().with_sizes(self)
        }
    }

    #[async_trait]
    impl RegionSizes for Embedder {
        async fn halves(&self, _: RegionId, range: &KeyRange) -> Option<Halves> {
            Some(Halves::from_sizes(
                range,
                self.sizes.as_ref()?.iter().map(|(key, bytes)| (key.as_slice(), *bytes)),
            ))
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
            keeper
                .apply_event_with_range(RegionServerEvent::Registered(REGION, Epoch(1)), Some(range.clone()));
            Datanode { embedder, keeper, clock, range }
        }

        fn write(&self, key: &[u8]) {
            self.keeper.region(REGION).unwrap().samples().record(RequestKind::Write.into(), &self.range, key);
        }

        fn read(&self, key: &[u8]) {
            self.keeper.covers(REGION, key).unwrap();
            self.keeper.covers(REGION, key).unwrap();
        }

        fn heartbeat(&self, rcus: i64, wcus: i64) {
            let stat = RegionStat { region: REGION, rcus, wcus, ..RegionStat::default() };
            *self.embedder.stats.lock() = vec![stat];
            self.keeper.report(false);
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
        assert_eq!(find_hot_key(&datanode.keeper, REGION).hot_key.unwrap().key, b"c");
        // Simulates a client that cycles through 64 keys, the size of one sampling block.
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

    /// Returns the reply for a split by load, after the same number of reads of each key.
    async fn split_between(keys: [&str; 2], hashed: bool, is_secret: bool) -> RegionOutcome {
        let datanode = Datanode::new(whole(hashed), Embedder::default());
        let sampling = Sampling { kind: RequestKind::Read, digest: is_secret.then_some(|_| String::new()) };
        let open = datanode.keeper.region(REGION).unwrap();
        for key in keys {
            (0..2_000).for_each(|_| open.samples().record(sampling, &datanode.range, key.as_bytes()));
        }
        datanode.find(false).await
    }

    #[tokio::test]
    async fn a_bound_has_no_more_of_a_key_than_it_needs_and_at_most_half_of_a_secret() {
        for (keys, bound, may_be_of_secrets) in [
            (["alpha-secret", "omega-secret"], "o", true),
            (["sk_1abcd", "sk_2abcd"], "sk_2", true),
            (["sk_1abc", "sk_2abcd"], "sk_2", false),
            (["secret", "secret-and-much-more"], "secret-", false),
            (["secret-1", "secret-2"], "secret-2", false),
        ] {
            assert_eq!(split_between(keys, false, false).await.bound, bound.as_bytes());
            let outcome = split_between(keys, false, true).await;
            assert_eq!(outcome.bound, if may_be_of_secrets { bound.as_bytes() } else { b"" }, "{keys:?}");
            assert_eq!(outcome.error.contains("--at"), !may_be_of_secrets, "{outcome:?}");

            // The whole hash of a short key would give the key away.
            let left = KeyRange { end: split_between(keys, true, true).await.bound, ..whole(true) };
            assert_eq!(keys.iter().filter(|key| left.has_key(key.as_bytes())).count(), 1, "{keys:?}");
            assert!(keys.iter().all(|key| *left.place(key.as_bytes()) != *left.end), "{keys:?}");
        }
    }

    #[test]
    fn the_start_and_the_end_of_a_small_load_are_reported_at_once() {
        let datanode = Datanode::new(whole(false), Embedder::default());
        let listed = [0, 3, 3, 0].map(|rcus| {
            *datanode.embedder.stats.lock() =
                vec![RegionStat { region: REGION, rcus, ..RegionStat::default() }];
            let (_, (stats, _)) = datanode.keeper.report(false);
            stats.first().map(|stat| stat.rcus)
        });
        assert_eq!(listed, [Some(0), Some(3), None, Some(0)]);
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
            let datanode = Datanode::new(whole(false), with_sizes([(b"a".to_vec(), 1), (b"m".to_vec(), 1)]));
            (0..2_000).for_each(|_| datanode.write(b"counter"));
            (0..scans / 50).for_each(|_| datanode.read(b"counter"));
            (0..scans).for_each(|_| drop(datanode.keeper.range(REGION)));
            datanode.heartbeat(50_000, 2_000);
            assert_eq!(datanode.find(false).await.bound, b"m");
        }
    }
}
