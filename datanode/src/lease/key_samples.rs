//! Checks keys against a region's range, and samples them so that a busy region can be split where its load is,
//! and its hottest key can be named.
//!
//! metasrv stores split keys, and shows hot keys to operators. A split key is therefore only as long as it must be, and a
//! secret key is named by its digest.

mod recent;

use std::borrow::Cow;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use metasrv_core::guard::{Rule, holds};
use metasrv_core::keyspace::HASH_BYTES;
use metasrv_proto::admin::{KeyRange, SampledKey};
use parking_lot::Mutex;

use crate::halves::Halves;
use crate::lease::requests::RequestKind;
use recent::RecentRequests;

/// Number of requests per sample: one request in each block of this size is sampled.
const REQUESTS_PER_SAMPLE: u32 = 64;

/// Number of samples kept per region, for reads and for writes each.
const MAX_SAMPLES: usize = 64;

/// Minimum number of samples needed to locate a region's load.
const MIN_SAMPLES: usize = 16;

/// Half-life of the weight of reported read and write units, in milliseconds.
const HALF_LIFE_MS: u64 = 10_000;

/// Returns the text that stands for a secret key.
pub type KeyDigest = fn(&[u8]) -> String;

/// The way in which a request's key is sampled.
#[derive(Clone, Copy, Debug)]
pub struct Sampling {
    /// Whether the request counts as a read or as a write.
    pub kind: RequestKind,
    /// Set if the key may be a secret.
    pub digest: Option<KeyDigest>,
}

impl From<RequestKind> for Sampling {
    fn from(kind: RequestKind) -> Sampling {
        Sampling { kind, digest: None }
    }
}

/// The sampled keys of one region.
#[derive(Default, Debug)]
pub(crate) struct KeySamples {
    reads: Sampler,
    writes: Sampler,
    units: Mutex<CapacityUnits>,
    /// Whether any request has had a secret key.
    has_secrets: AtomicBool,
}

/// Recent read and write units. Only their ratio is used.
#[derive(Clone, Copy, Default, Debug)]
struct CapacityUnits {
    reads: u64,
    writes: u64,
    /// The number of half-lives since the keeper started, at the last update.
    period: u64,
}

#[derive(Default, Debug)]
struct Sampler {
    requests: AtomicU32,
    /// A ring buffer of sampled keys, or of their hashes in a hash keyspace. `None` is a request without a
    /// single key, such as a scan.
    ring: Mutex<Vec<Option<Vec<u8>>>>,
    recent: RecentRequests,
}

impl Sampler {
    fn record(&self, range: &KeyRange, key: Option<&[u8]>, digest: Option<KeyDigest>) {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        let block = number / REQUESTS_PER_SAMPLE;
        // The offset varies from block to block. A fixed one would always hit the same key of a client that cycles through its keys.
        let is_sampled = number % REQUESTS_PER_SAMPLE
            == block.wrapping_mul(0x9E37_79B9) >> (u32::BITS - REQUESTS_PER_SAMPLE.ilog2());
        if is_sampled || self.recent.wants(number) {
            self.recent.record(key, digest);
        }
        if !is_sampled {
            return;
        }
        let place = key.map(|key| range.place(key).into_owned());
        let mut ring = self.ring.lock();
        match ring.get_mut(usize::try_from(block).unwrap_or_default() % MAX_SAMPLES) {
            Some(oldest) => *oldest = place,
            None => ring.push(place),
        }
    }

    /// Returns the samples, except for keys that a split has since given to another region.
    fn samples_within(&self, range: &KeyRange) -> Vec<Option<Vec<u8>>> {
        let ring = self.ring.lock();
        ring.iter().filter(|place| place.as_ref().is_none_or(|place| range.has(place))).cloned().collect()
    }
}

impl KeySamples {
    /// Records a request for one key.
    pub(crate) fn record(&self, Sampling { kind, digest }: Sampling, range: &KeyRange, key: &[u8]) {
        // The lock of the samples publishes the flag together with the first secret.
        if digest.is_some() {
            self.has_secrets.store(true, Ordering::Relaxed);
        }
        let sampler = match kind {
            RequestKind::Read => &self.reads,
            RequestKind::Write => &self.writes,
        };
        sampler.record(range, Some(key), digest);
    }

    /// Records a read whose key is no secret. A scan has no key.
    pub(crate) fn record_read(&self, range: &KeyRange, key: Option<&[u8]>) {
        self.reads.record(range, key, None);
    }

    /// Adds the units of one heartbeat, at `now_ms` after the keeper started.
    pub(crate) fn add_units(&self, reads: i64, writes: i64, now_ms: u64) {
        for (sampler, units) in [(&self.reads, reads), (&self.writes, writes)] {
            sampler.recent.record_heartbeat(units, sampler.requests.load(Ordering::Relaxed), now_ms);
        }
        let mut units = self.units.lock();
        let period = now_ms / HALF_LIFE_MS;
        let halvings = u32::try_from(period.saturating_sub(units.period)).unwrap_or(u32::MAX);
        let add = |old: u64, new: i64| {
            old.checked_shr(halvings).unwrap_or(0).saturating_add(u64::try_from(new).unwrap_or(0))
        };
        *units = CapacityUnits { reads: add(units.reads, reads), writes: add(units.writes, writes), period };
    }

    /// Returns the key with the largest share of the latest requests, if one stands out. With `now_ms`, an idle
    /// region has none.
    pub(crate) fn hottest_key(&self, range: &KeyRange, now_ms: Option<u64>) -> Option<SampledKey> {
        recent::hottest_key([&self.reads.recent, &self.writes.recent], range, now_ms)
    }

    /// Returns whether a split key of this range would be a part of a secret key.
    pub(crate) fn has_secret_places(&self, range: &KeyRange) -> bool {
        !range.hashed && self.has_secrets.load(Ordering::Relaxed)
    }

    /// Returns the shortest split key between two places. Returns `None` if it would reveal over half of a secret key.
    fn separate(&self, range: &KeyRange, lower: &[u8], upper: &[u8]) -> Option<Vec<u8>> {
        let length = lower.iter().zip(upper).take_while(|(a, b)| a == b).count() + 1;
        if self.has_secret_places(range) && 2 * length > lower.len().min(upper.len()) {
            return None;
        }
        let mut bound = upper.get(..length)?.to_vec();
        if range.hashed {
            bound.resize(HASH_BYTES, 0);
        }
        Some(bound)
    }

    /// Returns the split key that halves the sampled load, or `None` if most of the load has unknown keys.
    pub(crate) fn halves(&self, range: &KeyRange) -> Option<Halves> {
        let weights = match *self.units.lock() {
            // The region server has reported no units, so each request counts as one.
            CapacityUnits { reads: 0, writes: 0, .. } => {
                [&self.reads, &self.writes].map(|sampler| u64::from(sampler.requests.load(Ordering::Relaxed)))
            }
            CapacityUnits { reads, writes, .. } => [reads, writes],
        };
        let (mut places, mut placed, mut unplaced) = (Vec::new(), 0_u64, 0_u64);
        for (sampler, weight) in [&self.reads, &self.writes].into_iter().zip(weights) {
            // Scale the weight up, so that dividing it among the samples keeps its precision.
            let weight = weight.saturating_mul(1 << 16);
            let samples = sampler.samples_within(range);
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
        let separate = |lower: &[u8], upper: &[u8]| self.separate(range, lower, upper);
        (placed > unplaced).then(|| Halves::from_places(places, unplaced, separate))
    }
}

/// Returns whether `key` may be written to a region with this range. A region without a range accepts every
/// key.
pub(crate) fn is_admitted(range: Option<&KeyRange>, key: &[u8]) -> bool {
    holds(Rule::KeyIsCheckedAtWrite, range.is_none_or(|range| range.has_key(key)))
}
