//! Splits a long key range into subranges, so that a page costs etcd little more than the keys that it
//! returns.
//!
//! To return the first 1,000 keys of a range, etcd up to 3.6 iterates over the entire rest of the range.
//! Listing a million keys in pages of 1,000 then takes 500 million steps, or minutes of CPU time. Each page
//! is therefore requested with a nearby range end.
//!
//! A subrange consists of the keys that share a prefix. Its length is that of the common prefix of the second
//! half of the previous page. metasrv's keys end in zero-padded numbers, so a subrange holds 10,000 or
//! 100,000 of them. Other keys are also read correctly, in subranges of other sizes.
//!
//! No earlier page bounds the first subrange of a list, or the one after a gap. These end early in the
//! placements and the routes, which can number millions. etcd needs longer than a request's timeout to iterate
//! over them all, and delays its writes meanwhile.

use metasrv_core::id::RegionId;

use crate::schema::keys::Keys;

/// A subrange that enters the placements or the routes ends before this region.
const FIRST_SUBRANGE_END: RegionId = RegionId(100_000);

/// A subrange that fills less than `1 / MIN_FILL_DIVISOR` of a page makes the next subrange wider.
const MIN_FILL_DIVISOR: usize = 4;

/// Chooses the range end for each page of a long etcd list, based on the keys read so far.
#[derive(Clone, Debug)]
pub struct RangeSplitter {
    /// Length of the prefix that the keys of a subrange share. 0 makes the rest of the range one subrange.
    common: usize,
    /// Number of consecutive empty subranges.
    empty: u32,
    /// Keys that no subrange crosses.
    boundaries: Vec<String>,
}

impl RangeSplitter {
    /// Creates a splitter for a list that starts at `first`.
    pub fn new(first: &str) -> RangeSplitter {
        let boundaries = Keys::containing(first)
            .map(|keys| vec![keys.placement(FIRST_SUBRANGE_END), keys.region(FIRST_SUBRANGE_END)]);
        RangeSplitter { common: 0, empty: 0, boundaries: boundaries.unwrap_or_default() }
    }

    /// Creates a splitter for a list that continues after `key`. Assumes that the following keys end in
    /// similar numbers.
    pub fn after(key: &str, page: usize) -> RangeSplitter {
        let digits = page.max(1).ilog10().saturating_add(1);
        let tail = usize::try_from(digits).unwrap_or(usize::MAX);
        RangeSplitter { common: key.len().saturating_sub(tail), ..RangeSplitter::new(key) }
    }

    /// Returns the end of the subrange that starts at `from`. The result is at most `end`, where `[0]` means
    /// unbounded.
    pub fn end(&self, from: &[u8], end: &[u8]) -> Vec<u8> {
        let mut stop: Vec<u8> = from.iter().copied().take(self.common).collect();
        stop.resize(self.common, b'0');
        // Carry over nines: the prefix after `0199` is `02`, and not `019:`.
        while let Some(last) = stop.pop() {
            if last != b'9' && last != u8::MAX {
                stop.push(last.saturating_add(1));
                break;
            }
        }
        let stops = self.boundaries.iter().map(String::as_bytes).chain([stop.as_slice()]);
        stops.filter(|stop| *stop > from && (end == [0] || *stop < end)).min().unwrap_or(end).to_vec()
    }

    /// Adapts the subrange size to a page that was just read. `page` is the requested limit, and `more` is
    /// whether the subrange has further keys.
    pub fn record_page(&mut self, keys: &[&str], page: usize, more: bool) {
        if keys.is_empty() {
            // Widen exponentially, by 1, 2, 4, ... bytes, because the next key may be far away.
            self.common = self.common.saturating_sub(1_usize.checked_shl(self.empty).unwrap_or(usize::MAX));
            self.empty = self.empty.saturating_add(1);
            return;
        }
        self.empty = 0;
        if more {
            let (half, last) = (keys.get(keys.len() / 2), keys.last());
            if let (Some(half), Some(last)) = (half, last) {
                self.common = half.bytes().zip(last.bytes()).take_while(|(one, other)| one == other).count();
            }
        } else if keys.len() < page / MIN_FILL_DIVISOR {
            self.common = self.common.saturating_sub(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    const PAGE: usize = 5_000;

    /// Simulates a paged list. Returns the keys, and for each page the number of keys that etcd would iterate
    /// over.
    fn read(
        keys: &BTreeSet<String>,
        first: &str,
        end: &[u8],
        mut parts: RangeSplitter,
    ) -> (Vec<String>, Vec<usize>) {
        let (mut read, mut steps) = (Vec::new(), Vec::new());
        let stored: Vec<&String> = keys.iter().collect();
        let place = |bound: &[u8]| stored.partition_point(|key| key.as_bytes() < bound);
        let mut from = first.as_bytes().to_vec();
        loop {
            let stop = parts.end(&from, end);
            assert!(stop == [0] || stop > from, "{from:?} to {stop:?} is no range");
            let last = if stop == [0] { stored.len() } else { place(&stop) };
            let part = &stored[place(&from)..last];
            steps.push(part.len());
            let page: Vec<&str> = part.iter().take(PAGE).map(|key| key.as_str()).collect();
            let more = part.len() > page.len();
            parts.record_page(&page, PAGE, more);
            read.extend(page.iter().map(|key| (*key).to_owned()));
            match page.last() {
                Some(last) if more => from = format!("{last}\0").into_bytes(),
                _ if stop == end => return (read, steps),
                _ => from = stop,
            }
        }
    }

    fn read_all(keys: &BTreeSet<String>) -> (Vec<String>, Vec<usize>) {
        read(keys, "/metasrv/v1/", b"/metasrv/v10", RangeSplitter::new("/metasrv/v1/"))
    }

    fn regions(ids: impl Iterator<Item = u64>) -> BTreeSet<String> {
        ids.map(|id| format!("/metasrv/v1/region/{id:020}")).collect()
    }

    /// Lists 200,000 routes among other keys, and checks that etcd's work is linear in the number of keys.
    #[test]
    fn a_long_list_is_read_in_pages_that_cost_what_they_hold() {
        let mut stored = regions(1..200_001);
        stored.extend((1..10_001).map(|id| format!("/metasrv/v1/lease/0/{id:020}")));
        stored.extend(["/metasrv/v1/election/1234", "/metasrv/v1/sequence/region"].map(str::to_owned));
        let (found, steps) = read_all(&stored);
        let (pages, steps) = (steps.len(), steps.iter().sum::<usize>());
        assert!(found.iter().eq(stored.iter()), "{} of {}", found.len(), stored.len());
        assert!(pages < 80, "{pages} pages");
        assert!(steps < 4 * stored.len(), "{steps} steps for {} keys", stored.len());
        let naive: usize = (0..stored.len()).step_by(PAGE).map(|read| stored.len() - read).sum();
        assert!(steps * 5 < naive, "{steps} steps, {naive} without parts");
    }

    #[test]
    fn no_page_makes_etcd_iterate_over_all_routes_or_placements() {
        for nodes in [0, 3, 9_750] {
            let mut stored = regions(1..300_001);
            stored.extend((1..300_001).map(|id| format!("/metasrv/v1/placement/{id:020}")));
            for kind in ["lease", "node"] {
                stored.extend((0..nodes).map(|id| format!("/metasrv/v1/{kind}/{:020}/{id:020}", 0)));
            }
            let (found, steps) = read_all(&stored);
            assert!(found.iter().eq(stored.iter()), "{} of {}", found.len(), stored.len());
            let most = steps.iter().max().unwrap();
            assert!(*most <= 100_000 + 2 * nodes, "{most} steps for one page with {nodes} nodes");
        }
    }

    #[test]
    fn a_small_installation_is_read_in_three_pages() {
        let stored = regions(1..1_001);
        let (found, steps) = read_all(&stored);
        assert_eq!((found.len(), steps.len()), (stored.len(), 3));
    }

    #[test]
    fn what_is_far_apart_is_found_in_a_few_pages() {
        let (stored, prefix) = (regions((0..40).map(|power| 3_u64.pow(power))), "/metasrv/v1/region/");
        let (found, steps) = read(&stored, prefix, b"/metasrv/v1/region0", RangeSplitter::new(prefix));
        assert_eq!((found.len(), steps.len()), (stored.len(), 2));
        let parts = RangeSplitter::after("/metasrv/v1/region/00000000000000000001", PAGE);
        let (found, steps) = read(&stored, prefix, b"/metasrv/v1/region0", parts);
        assert_eq!(found.len(), stored.len());
        assert!(steps.len() < 40, "{} pages", steps.len());
    }

    proptest! {
        /// Checks that each key is read once and in order, for any keys, start key, boundaries and initial
        /// subrange size.
        #[test]
        fn every_key_is_read_once(
            keys in proptest::collection::btree_set("[0-9:az\u{e9}]{1,5}", 0..200),
            first in "[0-9a]{1,3}",
            common in 0_usize..8,
            boundaries in proptest::collection::vec("[0-9az]{1,4}", 0..3),
        ) {
            let parts = RangeSplitter { common, empty: 0, boundaries };
            let (found, ..) = read(&keys, &first, &[0], parts);
            let expected: Vec<String> = keys.range(first..).cloned().collect();
            prop_assert_eq!(found, expected);
        }
    }
}
