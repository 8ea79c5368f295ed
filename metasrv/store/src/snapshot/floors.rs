//! Computes the floors: the values to which a restore raises the term, the epochs and the region id counter.
//!
//! Since the snapshot was taken, nodes may have seen higher terms and epochs, and new regions may have
//! written data to the storage. None of these numbers may be reused. A node rejects a leader with a lower
//! term, the storage mistakes a reused epoch for the previous writer, and a new region with a reused id would
//! find the old region's data.
//!
//! A restore therefore raises each number above the highest value in the snapshot and in the replaced store,
//! if that is still readable. A margin covers values that neither contains:
//!
//! | number | margin | too small only if the store was lost and, since the snapshot, |
//! | --- | --- | --- |
//! | term counter | 10,000 | the leader changed once a minute for a week. A node then reports the higher term, and the leader raises its own above it |
//! | epoch of *every* region | 1,000,000 | one region moved every second for twelve days. Its node then reports the higher epoch, and the route is raised above it. The storage rejects the lower epoch meanwhile |
//! | last region id | 1,000,000 | a million regions were created, ten times the largest installation that was measured |
//!
//! Terms have the smallest margin, because they form the upper half of procedure and event ids, of which JSON
//! parsers keep only 53 bits. Terms also have the best fallback: every heartbeat reports the highest term
//! that its node has seen.
//!
//! All regions get the same epoch. Per-region floors would add no safety, because epochs of different regions
//! are never compared.

use metasrv_core::procedure::ProcedureId;
use metasrv_proto::admin::{CounterRecord, RecoveryRecord, RestoreFloors};

use super::{decode, decode_route};
use crate::schema::keys::Keys;

/// Margins by which a restore raises the term counter, the epochs and the region id counter. The module
/// documentation explains the values.
const TERM_MARGIN: u64 = metasrv_core::recovery::RESTORE_TERM_MARGIN;
const EPOCH_MARGIN: u64 = metasrv_core::recovery::RESTORE_EPOCH_MARGIN;
const REGION_ID_MARGIN: u64 = 1_000_000;

/// Highest term that a restore may set. A term forms the upper half of 64-bit ids.
const MAX_TERM: u64 = 1 << 31;
/// Highest epoch that a restore may set. It leaves room for further increments, and normal operation never
/// reaches it.
const MAX_EPOCH: u64 = 1 << 62;
/// Highest region id that a restore may set. Parsers that use floating-point numbers are exact up to this
/// value.
const MAX_REGION_ID: u64 = 1 << 53;

/// Returns the highest region id that may have been allocated, if `last` is the highest known one. The result
/// is never below `last`.
pub fn region_id_floor(last: u64) -> u64 {
    last.max(last.saturating_add(REGION_ID_MARGIN).min(MAX_REGION_ID))
}

/// Returns whether a counter can have issued this region id.
pub fn is_possible_region_id(id: u64) -> bool {
    id < MAX_REGION_ID
}

/// Returns the recovery record for a store that `proof` shows to be rolled back. The ids up to `saved` were issued before
/// the lost history began, and `last` is the highest known one.
pub fn after_rollback(
    earlier: Option<&RecoveryRecord>,
    saved: u64,
    last: u64,
    proof: &str,
) -> RecoveryRecord {
    RecoveryRecord {
        // A storage that was absent so far may still have regions that the earlier restore or rollback has lost.
        saved_region_id: earlier.map_or(saved, |earlier| earlier.saved_region_id.min(saved)),
        floor_region_id: region_id_floor(last),
        compared_storages: Vec::new(),
        rollback_proof: proof.to_owned(),
        ..earlier.cloned().unwrap_or_default()
    }
}

/// Returns an epoch above any that a region may have had, if `highest` is the highest known one.
pub fn epoch_floor(highest: u64) -> u64 {
    highest.max(highest.saturating_add(EPOCH_MARGIN).min(MAX_EPOCH)).saturating_add(1)
}

/// The highest term, epoch and region id in a set of records. A field is 0 if the records contain no such
/// value.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct HighWaterMarks {
    /// The highest term that was led or reserved.
    pub term: u64,
    /// The highest epoch of any region.
    pub epoch: u64,
    /// The highest allocated region id.
    pub region: u64,
}

/// Error for a counter that is too high for a restore to raise by its margin.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "{what} is {seen}, and cannot be raised by {margin} without exceeding its maximum. Normal operation \
     never reaches such a value, so the record is corrupt"
)]
pub struct CounterOverflow {
    what: &'static str,
    seen: u64,
    margin: u64,
}

impl HighWaterMarks {
    /// Scans records whose keys omit the prefix. For an undecodable record, only the numbers in its key
    /// count.
    pub fn from_records<'a>(records: impl Iterator<Item = (&'a str, &'a [u8])>) -> HighWaterMarks {
        // Any prefix works, because the key layout below it is always the same.
        let keys = Keys::new("");
        let counter = |key, value| decode::<CounterRecord>(key, value).map_or(0, |counter| counter.value);
        let mut seen = HighWaterMarks::default();
        for (name, value) in records {
            let key = format!("{}{name}", keys.all());
            let (mut term, mut epoch, mut region) = (0, 0, 0);
            if key == keys.term_current() {
                term = counter(name, value);
            } else if key == keys.region_sequence() {
                region = counter(name, value);
            } else if let Some(recorded) = keys.parse_term_record(&key).or(keys.parse_term_spare(&key)) {
                term = recorded.0;
            } else if let Some(id) = keys.parse_region(&key) {
                region = id.0;
                epoch = decode_route(name, value).map_or(0, |route| route.epoch);
            } else if let Some(ProcedureId(id)) = keys.parse_procedure(&key) {
                term = id >> u32::BITS;
            } else if let Some(id) = keys.parse_timeline_entry(&key) {
                term = id >> u32::BITS;
            }
            seen = seen.merge(HighWaterMarks { term, epoch, region });
        }
        seen
    }

    /// Returns the field-wise maximum of `self` and `other`.
    pub fn merge(self, other: HighWaterMarks) -> HighWaterMarks {
        HighWaterMarks {
            term: self.term.max(other.term),
            epoch: self.epoch.max(other.epoch),
            region: self.region.max(other.region),
        }
    }

    /// Adds the safety margins, and returns the values to which a restore raises the counters.
    ///
    /// # Errors
    /// [`CounterOverflow`] names the counter that would exceed its maximum.
    pub fn floors(self) -> Result<RestoreFloors, CounterOverflow> {
        Ok(RestoreFloors {
            term: add_margin("the highest term", self.term, TERM_MARGIN, MAX_TERM)?,
            epoch: add_margin("the highest epoch of a region", self.epoch, EPOCH_MARGIN, MAX_EPOCH)?,
            region_id: add_margin("the last region id", self.region, REGION_ID_MARGIN, MAX_REGION_ID)?,
        })
    }
}

fn add_margin(what: &'static str, seen: u64, margin: u64, most: u64) -> Result<u64, CounterOverflow> {
    let raised = seen.checked_add(margin).filter(|raised| *raised <= most);
    raised.ok_or(CounterOverflow { what, seen, margin })
}

#[cfg(test)]
mod tests {
    use metasrv_proto::admin::RouteRecord;

    use super::*;
    use crate::schema::record::encode;

    #[test]
    fn the_highest_of_everything_is_found_wherever_it_stands() {
        let number = |number: u64| format!("{number:020}");
        let route = encode(&RouteRecord { epoch: 7, ..RouteRecord::default() });
        let counter = encode(&CounterRecord { value: 12 });
        let records = [
            ("term/current".to_owned(), counter.clone()),
            ("sequence/region".to_owned(), counter),
            (format!("region/{}", number(40)), route),
            (format!("region/{}", number(41)), b"garbage".to_vec()),
            (format!("term/record/{}", number(13)), Vec::new()),
            (format!("timeline/{}", number((14 << 32) | 5)), Vec::new()),
            ("somebody/elses".to_owned(), vec![1]),
        ];
        let seen = |most: usize| {
            HighWaterMarks::from_records(
                records.iter().take(most).map(|(key, value)| (key.as_str(), value.as_slice())),
            )
        };
        assert_eq!(seen(2), HighWaterMarks { term: 12, epoch: 0, region: 12 });
        assert_eq!(seen(5), HighWaterMarks { term: 13, epoch: 7, region: 41 });
        assert_eq!(seen(7), HighWaterMarks { term: 14, epoch: 7, region: 41 });
        assert_eq!(
            seen(7).merge(HighWaterMarks { term: 1, epoch: 9, region: 50 }),
            HighWaterMarks { term: 14, epoch: 9, region: 50 }
        );
    }

    #[test]
    fn the_last_region_id_is_raised_and_never_lowered() {
        assert_eq!(region_id_floor(7), 7 + REGION_ID_MARGIN);
        assert_eq!(region_id_floor(MAX_REGION_ID - 1), MAX_REGION_ID);
        assert_eq!(region_id_floor(u64::MAX), u64::MAX);
    }

    #[test]
    fn floors_are_above_what_was_seen_and_damage_is_named() {
        let seen = HighWaterMarks { term: 3, epoch: 5, region: 7 };
        let floors = seen.floors().expect("all are small");
        assert!(floors.term > 3 && floors.epoch > 5 && floors.region_id > 7);
        for (damaged, named) in [
            (HighWaterMarks { term: u64::MAX, ..seen }, "term"),
            (HighWaterMarks { epoch: MAX_EPOCH, ..seen }, "epoch"),
            (HighWaterMarks { region: MAX_REGION_ID, ..seen }, "region id"),
        ] {
            let error = damaged.floors().expect_err(named).to_string();
            assert!(error.contains(named), "{error}");
        }
    }
}
