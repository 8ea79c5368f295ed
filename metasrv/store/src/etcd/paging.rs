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

/// A subrange that fills less than `1 / MIN_FILL_DIVISOR` of a page makes the next subrange wider.
const MIN_FILL_DIVISOR: usize = 4;

/// Chooses the range end for each page of a long etcd list, based on the keys read so far.
#[derive(Clone, Debug, Default)]
pub struct RangeSplitter {
    /// Length of the prefix that the keys of a subrange share. 0 makes the rest of the range one subrange.
    common: usize,
    /// Number of consecutive empty subranges.
    empty: u32,
}

impl RangeSplitter {
    /// Creates a splitter for a list that continues after `key`. Assumes that the following keys end in
    /// similar numbers.
    pub fn after(key: &str, page: usize) -> RangeSplitter {
        let digits = page.max(1).ilog10().saturating_add(1);
        let tail = usize::try_from(digits).unwrap_or(usize::MAX);
        RangeSplitter { common: key.len().saturating_sub(tail), empty: 0 }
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
        let is_within = end == [0] || stop.as_slice() < end;
        if !stop.is_empty() && stop.as_slice() > from && is_within { stop } else { end.to_vec() }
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

    /// Simulates a paged list. Returns the keys, the number of pages, and the number of keys that etcd would
    /// iterate over.
    fn read(
        keys: &BTreeSet<String>,
        first: &str,
        end: &[u8],
        mut parts: RangeSplitter,
    ) -> (Vec<String>, usize, usize) {
        let (mut read, mut pages, mut steps) = (Vec::new(), 0, 0);
        let stored: Vec<&String> = keys.iter().collect();
        let place = |bound: &[u8]| stored.partition_point(|key| key.as_bytes() < bound);
        let mut from = first.as_bytes().to_vec();
        loop {
            let stop = parts.end(&from, end);
            assert!(stop == [0] || stop > from, "{from:?} to {stop:?} is no range");
            let last = if stop == [0] { stored.len() } else { place(&stop) };
            let part = &stored[place(&from)..last];
            (pages, steps) = (pages + 1, steps + part.len());
            let page: Vec<&str> = part.iter().take(PAGE).map(|key| key.as_str()).collect();
            let more = part.len() > page.len();
            parts.record_page(&page, PAGE, more);
            read.extend(page.iter().map(|key| (*key).to_owned()));
            match page.last() {
                Some(last) if more => from = format!("{last}\0").into_bytes(),
                _ if stop == end => return (read, pages, steps),
                _ => from = stop,
            }
        }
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
        let (found, pages, steps) = read(&stored, "/metasrv/v1/", b"/metasrv/v10", RangeSplitter::default());
        assert!(found.iter().eq(stored.iter()), "{} of {}", found.len(), stored.len());
        assert!(pages < 80, "{pages} pages");
        assert!(steps < 4 * stored.len(), "{steps} steps for {} keys", stored.len());
        let naive: usize = (0..stored.len()).step_by(PAGE).map(|read| stored.len() - read).sum();
        assert!(steps * 5 < naive, "{steps} steps, {naive} without parts");
    }

    #[test]
    fn what_is_far_apart_is_found_in_a_few_pages() {
        let stored = regions((0..40).map(|power| 3_u64.pow(power)));
        let (found, pages, _) =
            read(&stored, "/metasrv/v1/region/", b"/metasrv/v1/region0", RangeSplitter::default());
        assert_eq!((found.len(), pages), (stored.len(), 1));
        let parts = RangeSplitter::after("/metasrv/v1/region/00000000000000000001", PAGE);
        let (found, pages, _) = read(&stored, "/metasrv/v1/region/", b"/metasrv/v1/region0", parts);
        assert_eq!(found.len(), stored.len());
        assert!(pages < 40, "{pages} pages");
    }

    proptest! {
        /// Checks that each key is read once and in order, for any keys, start key and initial subrange size.
        #[test]
        fn every_key_is_read_once(
            keys in proptest::collection::btree_set("[0-9:az\u{e9}]{1,5}", 0..200),
            first in "[0-9a]{1,3}",
            common in 0_usize..8,
        ) {
            let parts = RangeSplitter { common, empty: 0 };
            let (found, ..) = read(&keys, &first, &[0], parts);
            let expected: Vec<String> = keys.range(first..).cloned().collect();
            prop_assert_eq!(found, expected);
        }
    }
}
