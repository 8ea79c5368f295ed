//! [`Halves`]: the bound that divides a region's keys into two parts of equal weight.

use std::borrow::Cow;

use metasrv_core::id::RegionId;
use metasrv_core::keyspace::BOUND_BYTES;
use metasrv_proto::admin::KeyRange;

/// Largest share of a region's load or size that one key may have for a split to help, in percent.
pub(crate) const MAX_KEY_PERCENT: u32 = 90;

/// The split key (bound) that divides a region's data into two parts of about equal size. Returned by
/// [`RegionSizes::halves`](crate::RegionSizes::halves).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Halves {
    /// The best split key, and the percentage of the weight below it. `None` if no split key separates any
    /// two keys.
    pub(crate) bound: Option<(Vec<u8>, u32)>,
    /// The heaviest key's share of the total weight, in percent.
    pub(crate) heaviest_key_percent: u32,
    /// The share, in percent, of the heaviest group of keys that no split can separate because their first
    /// [`BOUND_BYTES`] bytes are equal.
    heaviest_prefix_percent: u32,
}

impl Halves {
    /// Finds the best split key from a region's keys and their sizes in bytes.
    ///
    /// The keys may come in any order, and may be a sample. Keys outside `range` are ignored.
    pub fn from_sizes<'a>(range: &KeyRange, sizes: impl IntoIterator<Item = (&'a [u8], u64)>) -> Halves {
        let places = sizes.into_iter().map(|(key, bytes)| (range.place(key), bytes));
        let separate = |_: &[u8], upper: &[u8]| Some(truncate_to_bound(upper).to_vec());
        Halves::from_places(places.filter(|(place, _)| range.has(place)).collect(), 0, separate)
    }

    /// Returns the best split key, and the percentage of the data below it. Returns `None` if no split key
    /// separates any two keys.
    pub fn bound(&self) -> Option<(&[u8], u32)> {
        self.bound.as_ref().map(|(bound, percent)| (bound.as_slice(), *percent))
    }

    /// Finds the best split key among weighted places, which are keys or, in a hash keyspace, their hashes.
    /// `unplaced` is weight with unknown keys: it lowers each key's share, but does not move the split key.
    /// `separate` returns the split key between two neighbours, if they may be separated.
    pub(crate) fn from_places(
        mut places: Vec<(Cow<'_, [u8]>, u64)>,
        unplaced: u64,
        separate: impl Fn(&[u8], &[u8]) -> Option<Vec<u8>>,
    ) -> Halves {
        places.sort_unstable();
        let weigh =
            |run: &[(Cow<'_, [u8]>, u64)]| run.iter().map(|(_, weight)| u128::from(*weight)).sum::<u128>();
        let placed = weigh(&places);
        let total = placed + u128::from(unplaced);
        let heaviest_key = places.chunk_by(|a, b| a.0 == b.0).map(weigh).max().unwrap_or(0);
        let (mut below, mut heaviest_run) = (0_u128, 0_u128);
        let (mut best, mut previous) = (None::<(Vec<u8>, u128)>, None::<&(Cow<'_, [u8]>, u64)>);
        let imbalance = |below: u128| (below * 2).abs_diff(placed);
        for run in places.chunk_by(|a, b| truncate_to_bound(&a.0) == truncate_to_bound(&b.0)) {
            if below > 0
                && best.as_ref().is_none_or(|(_, known)| imbalance(below) < imbalance(*known))
                && let Some(((lower, _), (upper, _))) = previous.zip(run.first())
                && let Some(bound) = separate(lower, upper)
            {
                best = Some((bound, below));
            }
            previous = run.last();
            heaviest_run = heaviest_run.max(weigh(run));
            below += weigh(run);
        }
        Halves {
            bound: best.map(|(bound, below)| (bound, percent(below, placed))),
            heaviest_key_percent: percent(heaviest_key, total),
            heaviest_prefix_percent: percent(heaviest_run, total),
        }
    }

    /// Returns the reason why no split can divide the region's `measure` ("load" or "bytes"), or `None` if a
    /// split can.
    pub(crate) fn unsplittable_reason(&self, region: RegionId, measure: &str) -> Option<String> {
        if self.heaviest_key_percent > MAX_KEY_PERCENT {
            let percent = self.heaviest_key_percent;
            return Some(format!(
                "one key has {percent} % of the {measure} of region {region}, so no split helps"
            ));
        }
        (self.heaviest_prefix_percent > MAX_KEY_PERCENT).then(|| {
            format!(
                "keys with {} % of the {measure} of region {region} share their first {BOUND_BYTES} bytes, so no bound separates them; use a hash keyspace",
                self.heaviest_prefix_percent
            )
        })
    }
}

fn percent(part: u128, whole: u128) -> u32 {
    (part * 100).checked_div(whole).and_then(|percent| u32::try_from(percent).ok()).unwrap_or(0)
}

/// Truncates a key or hash to the maximum length of a range bound. The result sorts at or before the input.
pub(crate) fn truncate_to_bound(place: &[u8]) -> &[u8] {
    place.get(..BOUND_BYTES).unwrap_or(place)
}
