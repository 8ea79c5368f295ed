//! Samples the last seconds of a region's requests, to name its hottest key.
//!
//! A sample is only the hash of a key. The key itself is kept for the most frequent hash alone, so the memory
//! does not depend on the length of the keys: at most 2.3 KiB for reads, and as much for writes.
//!
//! Requests do not read the clock. Each heartbeat dates the samples since the previous one, and adjusts the
//! sampling rate.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering};

use metasrv_core::keyspace::BOUND_BYTES;
use metasrv_proto::admin::{KeyRange, SampledKey};
use metasrv_proto::key::place;
use parking_lot::Mutex;

use super::KeyDigest;
use crate::halves::truncate_to_bound;

/// Number of samples kept. A share is then accurate to about four percentage points.
const MAX_SAMPLES: usize = 128;

/// Age in milliseconds at which a sample expires.
const MAX_AGE_MS: u64 = 10_000;

/// Number of samples per second that the sampling rate aims at.
const SAMPLES_PER_SECOND: u64 = 16;

/// Number of samples between two heartbeats after which the extra sampling stops. It limits the cost of a
/// sudden burst.
const MAX_UNDATED_SAMPLES: usize = 64;

/// Half-life of the units by which reads are weighed against writes, in milliseconds.
const HALF_LIFE_MS: f64 = 2_000.0;

/// Minimum number of samples with one key for it to count as hot. Fewer occur by chance.
const MIN_HITS: usize = 6;

/// Minimum share of a region's load for a key to count as hot, in percent.
const MIN_PERCENT: u32 = 10;

/// The recent reads, or the recent writes, of one region.
#[derive(Default, Debug)]
pub(super) struct RecentRequests {
    /// The fraction of requests that need no extra sample, scaled to `u32::MAX`.
    skipped: AtomicU32,
    state: Mutex<RecentState>,
}

#[derive(Default, Debug)]
struct RecentState {
    /// The samples, oldest first.
    samples: VecDeque<Sample>,
    /// Number of samples since the last heartbeat. They are the last ones in `samples`.
    undated: usize,
    most_frequent: Option<Candidate>,
    /// The region server's recent units, with exponential decay.
    units: f64,
    /// The time of the last heartbeat with units, and the number of requests until then.
    reported: (u64, u32),
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    /// The hash of the key. [`NO_KEY`] for a scan.
    hash: [u8; 8],
    at_ms: u64,
}

/// The hash that stands for a request without a single key.
const NO_KEY: [u8; 8] = [0; 8];

#[derive(Clone, Debug)]
struct Candidate {
    hash: [u8; 8],
    /// The first [`BOUND_BYTES`] bytes of the key, which decide its range.
    key: Box<[u8]>,
    is_truncated: bool,
    /// The text that is reported in place of a secret key.
    digest: Option<Box<str>>,
}

impl RecentState {
    fn hits(&self, hash: [u8; 8]) -> usize {
        self.samples.iter().filter(|sample| sample.hash == hash).count()
    }
}

impl RecentRequests {
    /// Returns whether the request with this number needs an extra sample.
    pub(super) fn wants(&self, number: u32) -> bool {
        // Fibonacci hashing spreads the samples over the keys of a client that cycles through them.
        number.wrapping_mul(0x9E37_79B9) >= self.skipped.load(Ordering::Relaxed)
    }

    /// Records a sampled request. A scan has no key.
    pub(super) fn record(&self, key: Option<&[u8]>, digest: Option<KeyDigest>) {
        let hash = key.and_then(|key| <[u8; 8]>::try_from(&*place(key, true)).ok()).unwrap_or(NO_KEY);
        let mut state = self.state.lock();
        if state.samples.len() == MAX_SAMPLES {
            state.samples.pop_front();
        }
        state.samples.push_back(Sample { hash, at_ms: 0 });
        state.undated = state.samples.len().min(state.undated + 1);
        if state.undated == MAX_UNDATED_SAMPLES {
            self.skipped.store(u32::MAX, Ordering::Relaxed);
        }
        let known = state.most_frequent.as_ref().map(|known| known.hash);
        if let Some(key) = key
            && known.is_none_or(|known| known != hash && state.hits(hash) > state.hits(known))
        {
            let (is_truncated, key) = (key.len() > BOUND_BYTES, truncate_to_bound(key).into());
            state.most_frequent = Some(Candidate { hash, key, is_truncated, digest: None });
        }
        if let Some((key, digest)) = key.zip(digest)
            && let Some(known) = state.most_frequent.as_mut().filter(|known| known.hash == hash)
        {
            known.digest.get_or_insert_with(|| digest(key).into());
        }
    }

    /// Records a heartbeat's `units`. `requests` is the wrapping count of all requests so far.
    pub(super) fn record_heartbeat(&self, units: i64, requests: u32, now_ms: u64) {
        let mut state = self.state.lock();
        let (reported_ms, counted) = std::mem::replace(&mut state.reported, (now_ms, requests));
        let elapsed_ms = now_ms.saturating_sub(reported_ms);
        state.units = state.units * 0.5_f64.powf(elapsed_ms as f64 / HALF_LIFE_MS) + units.max(0) as f64;
        let undated = std::mem::take(&mut state.undated);
        state.samples.iter_mut().rev().take(undated).for_each(|sample| sample.at_ms = now_ms);
        state.samples.retain(|sample| now_ms.saturating_sub(sample.at_ms) < MAX_AGE_MS);
        let wanted = SAMPLES_PER_SECOND.saturating_mul(elapsed_ms) as f64 / 1e3;
        let fraction = wanted / f64::from(requests.wrapping_sub(counted)).max(wanted).max(f64::MIN_POSITIVE);
        // A busy region gets enough samples from those for its split key.
        let extra = (fraction - 1.0 / f64::from(super::REQUESTS_PER_SAMPLE)).max(0.0);
        self.skipped.store(((1.0 - extra) * f64::from(u32::MAX)) as u32, Ordering::Relaxed);
    }
}

/// Returns the key with the largest share of the reads and writes, if one stands out. With `now_ms`, returns
/// `None` for a region whose last reported request has expired.
pub(super) fn hottest_key(
    sides: [&RecentRequests; 2],
    range: &KeyRange,
    now_ms: Option<u64>,
) -> Option<SampledKey> {
    let sides = sides.map(|side| side.state.lock());
    let reported_ms = sides.iter().map(|side| side.reported.0).max()?;
    if now_ms.is_some_and(|now_ms| now_ms.saturating_sub(reported_ms) >= MAX_AGE_MS) {
        return None;
    }
    // If the region server has reported no units, each sample counts as one.
    let has_units = sides.iter().any(|side| side.units > 0.0);
    let weight = |side: &RecentState| if has_units { side.units } else { side.samples.len() as f64 };
    let total: f64 = sides.iter().map(|side| weight(side)).sum();
    let percent = |hash| {
        let part =
            |side: &RecentState| weight(side) * side.hits(hash) as f64 / side.samples.len().max(1) as f64;
        (100.0 * sides.iter().map(|side| part(side)).sum::<f64>() / total).round() as u32
    };
    let candidates = sides.iter().filter_map(|side| side.most_frequent.as_ref());
    let (percent, hottest) = candidates
        .clone()
        // A split may have given the key to another region.
        .filter(|it| range.has(if range.hashed { &it.hash[..] } else { &it.key[..] }))
        .filter(|it| sides.iter().map(|side| side.hits(it.hash)).sum::<usize>() >= MIN_HITS)
        .map(|it| (percent(it.hash), it))
        .max_by_key(|(percent, _)| *percent)?;
    let digest = candidates.filter(|it| it.hash == hottest.hash).find_map(|it| it.digest.as_deref());
    (percent >= MIN_PERCENT).then(|| SampledKey {
        key: digest.map_or(&*hottest.key, str::as_bytes).to_vec(),
        percent,
        truncated: hottest.is_truncated && digest.is_none(),
    })
}

#[cfg(test)]
mod tests {
    use super::super::{KeySamples, Sampling};
    use super::*;
    use crate::RequestKind::{Read, Write};

    fn whole(hashed: bool) -> KeyRange {
        KeyRange { keyspace_id: 1, hashed, ..KeyRange::default() }
    }

    /// Reads `rate` keys in each of these seconds, and sends a heartbeat at its end.
    fn read(samples: &KeySamples, seconds: std::ops::Range<u64>, rate: u32, key: impl Fn(u32) -> Vec<u8>) {
        for second in seconds {
            let first = u32::try_from(second).unwrap() * rate;
            (first..first + rate).for_each(|number| samples.record_read(&whole(true), Some(&key(number))));
            samples.add_units(rate.into(), 0, (second + 1) * 1_000);
        }
    }

    fn every_second_is_hot(number: u32) -> Vec<u8> {
        if number.is_multiple_of(2) { b"hot".to_vec() } else { number.to_string().into_bytes() }
    }

    #[test]
    fn a_key_that_is_only_read_is_found_within_two_seconds_at_any_rate() {
        for rate in [10, 50, 1_000, 100_000] {
            let samples = KeySamples::default();
            read(&samples, 0..2, rate, every_second_is_hot);
            let found = samples.hottest_key(&whole(true), Some(2_000)).unwrap();
            assert!(found.key == b"hot" && (35..=65).contains(&found.percent), "{rate}: {found:?}");
        }
    }

    #[test]
    fn an_even_load_has_no_hot_key() {
        let samples = KeySamples::default();
        for second in 0..20 {
            read(&samples, second..second + 1, 300, |number| (number % 100).to_string().into_bytes());
            assert_eq!(samples.hottest_key(&whole(true), None), None);
        }
    }

    #[test]
    fn a_key_is_not_hot_after_its_requests_have_stopped() {
        let samples = KeySamples::default();
        read(&samples, 0..5, 100, |_| b"old".to_vec());
        assert_eq!(samples.hottest_key(&whole(true), Some(15_000)), None);
        read(&samples, 60..61, 20, |_| b"new".to_vec());
        read(&samples, 61..62, 20, |_| b"new".to_vec());
        let found = samples.hottest_key(&whole(true), Some(62_000)).unwrap();
        assert_eq!((found.key, found.percent), (b"new".to_vec(), 100));
    }

    #[test]
    fn reads_and_writes_count_by_their_units() {
        let samples = KeySamples::default();
        (0..50).for_each(|_| samples.record_read(&whole(false), Some(b"read")));
        (0..50).for_each(|_| samples.record(Write.into(), &whole(false), b"written"));
        samples.add_units(50, 150, 1_000);
        let found = samples.hottest_key(&whole(false), Some(1_000)).unwrap();
        assert_eq!((found.key, found.percent), (b"written".to_vec(), 75));
        let after_split = KeyRange { end: b"s".to_vec(), ..whole(false) };
        assert_eq!(samples.hottest_key(&after_split, Some(1_000)).unwrap().key, b"read");
    }

    #[test]
    fn a_long_key_is_truncated_and_not_confused_with_its_neighbours() {
        let long = |number: u32| [vec![b'k'; 5_000], every_second_is_hot(number)].concat();
        let samples = KeySamples::default();
        read(&samples, 0..1, 40, long);
        let expected = SampledKey { key: vec![b'k'; BOUND_BYTES], percent: 50, truncated: true };
        assert_eq!(samples.hottest_key(&whole(true), Some(1_000)), Some(expected));
    }

    #[test]
    fn a_key_that_any_request_has_as_a_secret_is_named_by_the_digest_of_all_its_bytes() {
        let digest: KeyDigest = |key| format!("{} bytes", key.len());
        let ways = [Read, Write]
            .into_iter()
            .flat_map(|kind| [None, Some(digest)].map(|digest| Sampling { kind, digest }));
        for (first, second) in ways.clone().flat_map(|first| ways.clone().map(move |second| (first, second)))
        {
            for (key, hashed) in [(vec![b's'; 9], true), (vec![b's'; 9], false), (vec![b's'; 900], false)] {
                let (samples, range) = (KeySamples::default(), whole(hashed));
                samples.record(Sampling { kind: first.kind, digest: Some(digest) }, &range, b"another key");
                [first, second]
                    .iter()
                    .for_each(|way| (0..20).for_each(|_| samples.record(*way, &range, &key)));
                let found = samples.hottest_key(&range, None).unwrap();
                let expected = match first.digest.or(second.digest) {
                    Some(_) => (digest(&key).into_bytes(), false),
                    None => (truncate_to_bound(&key).to_vec(), key.len() > BOUND_BYTES),
                };
                assert_eq!((found.key, found.truncated), expected, "{first:?} {second:?}");
            }
        }
    }

    #[test]
    fn a_busy_region_takes_no_extra_samples() {
        let samples = KeySamples::default();
        read(&samples, 0..1, 10_000, every_second_is_hot);
        assert!(!(0..100_000).any(|number| samples.reads.recent.wants(number)));
    }
}
