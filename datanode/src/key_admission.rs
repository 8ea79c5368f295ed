//! The right to write one key, in regions that belong to a keyspace; and which keys are written.
//!
//! A region's keys change only together with its epoch. So an admission compares the key with the keys that the region has under the very
//! epoch of the guard that it gives.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use metasrv_core::guard::{Rule, holds};
use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::procedure::instruction::PAUSE;
use metasrv_proto::admin::{KeyRange, Route};
use metasrv_proto::key::refusal;
use tokio::time::Instant;
use tonic::Status;

use crate::alive_keeper::RegionAliveKeeper;
use crate::write_guard::{NotWritable, WriteGuard};

/// Between two looks whether a region can be written to again. It is split or merged in some milliseconds.
const LOOK: Duration = Duration::from_millis(1);

/// One of so many admissions is remembered.
const SAMPLED: u32 = 64;

/// So many are remembered.
const SAMPLES: usize = 64;

/// Fewer say nothing about where a region's load is.
const ENOUGH: usize = 16;

/// A key with more percent of a region's load than this is the load: no bound helps.
const ONE_KEY: u32 = 90;

/// Why a key may not be written, or read, here. Nothing was written.
#[derive(Clone, PartialEq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NotAdmitted {
    /// The region cannot be written to.
    #[error(transparent)]
    NotWritable(#[from] NotWritable),
    /// The region does not have this key, or not any more.
    #[error("region {region} does not have this key under epoch {epoch}")]
    OtherRegion {
        /// The region that was asked for.
        region: RegionId,
        /// The epoch under which it is held.
        epoch: Epoch,
        /// The region of this datanode that has the key, where there is one.
        has: Option<Box<Route>>,
    },
}

impl From<NotAdmitted> for Status {
    /// `FAILED_PRECONDITION`, as a `Router` expects it. Names the region that has the key, so that the next request goes there at once.
    fn from(error: NotAdmitted) -> Status {
        let words = error.to_string();
        match error {
            NotAdmitted::OtherRegion { has: Some(has), .. } => refusal(words, &has),
            _ => Status::failed_precondition(words),
        }
    }
}

impl RegionAliveKeeper {
    /// The right to write one key to a region. Where that belongs to a keyspace, it waits up to `wait` while the region is split, merged, or about to be
    /// led here. Any region that is migrating to this node is waited for, 200 ms at most.
    ///
    /// # Errors
    /// [`NotAdmitted`].
    pub async fn admit(
        &self,
        region: RegionId,
        key: &[u8],
        wait: Duration,
    ) -> Result<WriteGuard, NotAdmitted> {
        let began = Instant::now();
        loop {
            let open = self.region(region).ok_or(NotWritable::NotOpen(region))?;
            let error = match open.admit(key) {
                Ok(Some(guard)) => return Ok(guard),
                Ok(None) => return Err(self.elsewhere(region, key)),
                Err(error) => error,
            };
            let longest = match error {
                NotWritable::NotLeased(_) | NotWritable::Downgraded(_) if open.range().is_some() => wait,
                // The route names this node a few milliseconds before it leads. A refusal would cost the client its pause between attempts.
                NotWritable::Candidate(_) => wait.min(PAUSE),
                _ => Duration::ZERO,
            };
            if began.elapsed() + LOOK >= longest {
                return Err(error.into());
            }
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Whether a region has a key, for reads. Ask again after the read: the region may have been split meanwhile.
    ///
    /// # Errors
    /// [`NotAdmitted::OtherRegion`]; [`NotWritable::NotOpen`].
    pub fn covers(&self, region: RegionId, key: &[u8]) -> Result<(), NotAdmitted> {
        let open = self.region(region).ok_or(NotWritable::NotOpen(region))?;
        match open.range() {
            Some(range) if !range.has_key(key) => Err(self.elsewhere(region, key)),
            _ => Ok(()),
        }
    }

    /// The keys that a region has at present. `None`: it is not open, or belongs to no keyspace.
    pub fn range(&self, region: RegionId) -> Option<KeyRange> {
        self.region(region)?.range().map(|range| (*range).clone())
    }

    fn elsewhere(&self, region: RegionId, key: &[u8]) -> NotAdmitted {
        let asked = self.region(region);
        let epoch = asked.as_ref().map(|open| open.epoch()).unwrap_or_default();
        let keyspace = asked.and_then(|open| open.range()).map(|range| range.keyspace_id);
        let regions = self.open();
        let has = regions.iter().find_map(|(other, open)| {
            let range =
                open.range().filter(|range| Some(range.keyspace_id) == keyspace && range.has_key(key))?;
            let route = Route {
                region_id: other.0,
                epoch: open.epoch().0,
                range: Some((*range).clone()),
                ..Route::default()
            };
            Some(Box::new(route))
        });
        NotAdmitted::OtherRegion { region, epoch, has }
    }
}

/// Whether a key may be written to a region that has these keys.
pub(crate) fn is_admitted(range: Option<&KeyRange>, key: &[u8]) -> bool {
    holds(Rule::KeyIsCheckedAtWrite, range.is_none_or(|range| range.has_key(key)))
}

/// Which keys of a region were written lately: a few of them, as its ranges compare them.
#[derive(Default, Debug)]
pub(crate) struct KeySamples {
    admitted: AtomicU32,
    places: Mutex<Vec<Vec<u8>>>,
}

/// Where a region should be split.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Bound {
    /// Here: so many percent of the load are left of it.
    At(Vec<u8>, u32),
    /// No bound helps: one key has so many percent.
    OneKey(u32),
    /// Too little was written.
    Unknown,
}

impl KeySamples {
    /// A key was admitted.
    pub(crate) fn admitted(&self, range: &KeyRange, key: &[u8]) {
        let number = self.admitted.fetch_add(1, Ordering::Relaxed);
        if !number.is_multiple_of(SAMPLED) {
            return;
        }
        let place = range.place(key).into_owned();
        let mut places = self.places.lock().unwrap_or_else(PoisonError::into_inner);
        let at = usize::try_from(number / SAMPLED).unwrap_or_default() % SAMPLES;
        match places.get_mut(at) {
            Some(oldest) => *oldest = place,
            None => places.push(place),
        }
    }

    /// The bound that halves the load of a region with these keys, as well as any does.
    pub(crate) fn bound(&self, range: &KeyRange) -> Bound {
        let mut counts: BTreeMap<Vec<u8>, usize> = BTreeMap::new();
        for place in self.places.lock().unwrap_or_else(PoisonError::into_inner).iter() {
            if range.has(place) {
                let count = counts.entry(place.clone()).or_default();
                *count = count.saturating_add(1);
            }
        }
        let all: usize = counts.values().sum();
        if all < ENOUGH {
            return Bound::Unknown;
        }
        let percent = |part: usize| u32::try_from(part.saturating_mul(100) / all).unwrap_or(100);
        let most = percent(counts.values().copied().max().unwrap_or_default());
        if most > ONE_KEY {
            return Bound::OneKey(most);
        }
        let mut left = 0_usize;
        let mut best: Option<(usize, Vec<u8>, usize)> = None;
        for (place, count) in &counts {
            let off = (left.saturating_mul(2)).abs_diff(all);
            if left > 0 && best.as_ref().is_none_or(|(known, ..)| off < *known) {
                best = Some((off, place.clone(), left));
            }
            left = left.saturating_add(*count);
        }
        match best {
            Some((_, place, left)) => Bound::At(place, percent(left)),
            None => Bound::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys() -> KeyRange {
        KeyRange { keyspace_id: 1, start: b"b".to_vec(), end: b"y".to_vec(), hashed: false }
    }

    fn samples(keys_and_times: &[(&str, usize)]) -> KeySamples {
        let samples = KeySamples::default();
        let mut written: Vec<&str> =
            keys_and_times.iter().flat_map(|(key, times)| std::iter::repeat_n(*key, *times)).collect();
        written.sort_unstable_by_key(|key| key.len());
        for key in written {
            (0..SAMPLED).for_each(|_| samples.admitted(&keys(), key.as_bytes()));
        }
        samples
    }

    /// Goal: the bound halves what was written, lies within the region, and is not made up where none helps. Method: loads that are even, steep, and of
    /// one key.
    #[test]
    fn a_bound_halves_the_load() {
        let even: Vec<(String, usize)> = (b'c'..=b'w').map(|key| ((key as char).to_string(), 3)).collect();
        let even: Vec<(&str, usize)> = even.iter().map(|(key, times)| (key.as_str(), *times)).collect();
        let Bound::At(place, left) = samples(&even).bound(&keys()) else { panic!("there is a bound") };
        assert!(
            (b"k".to_vec()..=b"o".to_vec()).contains(&place) && (40..=60).contains(&left),
            "{place:?} {left}"
        );
        assert_eq!(samples(&[("c", 10), ("h", 30)]).bound(&keys()), Bound::At(b"h".to_vec(), 25));
        assert_eq!(samples(&[("c", 40)]).bound(&keys()), Bound::OneKey(100));
        assert_eq!(samples(&[("c", 4), ("d", 4)]).bound(&keys()), Bound::Unknown);
        assert_eq!(
            samples(&[("a", 40)]).bound(&keys()),
            Bound::Unknown,
            "it was the region's before it was split"
        );
    }
}
