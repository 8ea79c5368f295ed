//! A region's record, `regions/ID`, and the rules for changing it. This module does no I/O.
//!
//! The record is the only thing that makes a database count. `docs/reference/formats.md` describes its fields,
//! and gives the safety argument.

use datanode::{Epoch, KeyRange, RegionId, StoredRegion};
use metasrv_core::guard::Rule;
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::keys::Span;

#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The version of the bucket layout.
    pub layout: u32,
    /// A new random value in every version, so that a writer can recognize its own swap after a lost answer.
    pub nonce: u64,
    pub epoch: u64,
    /// The process that writes under `epoch`. `None` is a seal: the rightful writer of that epoch may still open the region.
    pub owner: Option<u64>,
    /// A random value that every process replaces before it opens the database. While the value is unchanged,
    /// no other process has opened the database.
    pub claim: u64,
    /// The path of the database. `None` until the first write.
    pub database: Option<String>,
    /// The ranges that recovery needs, the oldest first. The last one is current.
    pub ranges: Vec<RecordedRange>,
    /// The epoch of the last completed split or merge into this region.
    pub last_take_over: u64,
    /// Keys that left the range and are kept for their taker, or for an undo.
    pub hand_offs: Vec<HandOff>,
    /// Keys of the current range that a taker already serves. The next open does not hand them off.
    pub taken: Vec<Span>,
    /// Take-overs into this region whose sources still keep the keys.
    pub sources: Vec<Source>,
    /// Databases that were replaced after an accepted loss. The sweep keeps them.
    pub abandoned: Vec<String>,
    /// Whether the sweep has deleted the region's data.
    pub deleted: bool,
    /// The creation time of a region outside any keyspace. Earlier versions neither write nor keep it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_at_ms: Option<u64>,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct RecordedRange {
    pub epoch: u64,
    pub keyspace: u64,
    pub hashed: bool,
    pub span: Span,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct HandOff {
    pub span: Span,
    /// The last epoch under which the region had these keys. The hand-off serves only take-overs with a higher epoch.
    pub held_at: u64,
    /// The database that has all their acknowledged writes in its tables.
    pub database: Option<String>,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Source {
    pub region: u64,
    /// The epoch of the split or merge.
    pub epoch: u64,
    pub span: Span,
}

/// Keys to clone from one database.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Piece {
    pub database: String,
    pub span: Span,
}

/// The work that an open must do to adopt a range.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RangeChange {
    /// The keys stay the same.
    None,
    /// The database has all keys of the new range.
    InPlace,
    /// The region needs a new database.
    Rebuild,
}

/// Where a taker finds the keys of a source.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Availability {
    /// The keys that were handed off.
    pub pieces: Vec<Piece>,
    /// The keys that are still in the source's range. Its database must be fenced and flushed first.
    pub live: Vec<Span>,
    /// Whether the source no longer has some of the keys.
    pub is_incomplete: bool,
}

impl RecordedRange {
    pub fn new(epoch: Epoch, range: &KeyRange) -> Result<RecordedRange, Error> {
        let span =
            Span::from_range(range).ok_or_else(|| Error::Invalid("the key range is empty".to_owned()))?;
        Ok(RecordedRange { epoch: epoch.0, keyspace: range.keyspace_id, hashed: range.hashed, span })
    }
}

impl Record {
    pub fn range(&self) -> Option<&RecordedRange> {
        self.ranges.last()
    }

    pub fn is_hashed(&self) -> bool {
        self.range().is_some_and(|range| range.hashed)
    }

    /// The keys that the region serves.
    pub fn span(&self) -> Span {
        self.range().map_or_else(Span::all, |range| range.span.clone())
    }

    /// The keys that a compaction must keep. For one database this never grows, so an outdated value is safe.
    pub fn retained(&self) -> Span {
        let is_here =
            |hand_off: &&HandOff| hand_off.database == self.database && Rule::BucketKeepsHandOff.is_enabled();
        self.hand_offs.iter().filter(is_here).fold(self.span(), |all, hand_off| all.hull(&hand_off.span))
    }

    /// Returns whether `process` may write under `epoch`.
    pub fn admits(&self, epoch: Epoch, process: u64) -> bool {
        self.epoch < epoch.0 || (self.epoch == epoch.0 && self.owner.is_none_or(|owner| owner == process))
    }

    /// Refuses writers below `epoch`, without giving the region an owner.
    pub fn seal(&mut self, epoch: Epoch) {
        if self.epoch < epoch.0 {
            (self.epoch, self.owner) = (epoch.0, None);
        }
    }

    /// Classifies an open with this range and no pending take-over.
    pub fn change_to(&self, new: &Span) -> RangeChange {
        let Some(old) = self.range() else { return RangeChange::None };
        let here = self.hand_offs.iter().filter(|hand_off| hand_off.database == self.database);
        if old.span == *new {
            RangeChange::None
        } else if new.subtract(here.map(|hand_off| &hand_off.span).chain([&old.span])).is_empty() {
            RangeChange::InPlace
        } else {
            RangeChange::Rebuild
        }
    }

    /// Returns whether the region has ever had all keys of `span`, and has not released them since.
    pub fn holds(&self, span: &Span) -> bool {
        let handed_off = self.hand_offs.iter().map(|hand_off| &hand_off.span);
        span.subtract(handed_off.chain([&self.span()])).is_empty()
    }

    /// Returns the region's own data in `span`: from its range, and from hand-offs that an undo takes back.
    pub fn own_pieces(&self, span: &Span) -> Vec<Piece> {
        let current = self.range().map(|range| (&self.database, &range.span));
        let handed_off = self.hand_offs.iter().map(|hand_off| (&hand_off.database, &hand_off.span));
        let piece = |(database, held): (&Option<String>, &Span)| {
            Some(Piece { database: database.clone()?, span: held.intersect(span)? })
        };
        current.into_iter().chain(handed_off).filter_map(piece).collect()
    }

    /// Adopts a range, and hands off the keys that leave it. If keys leave, the database must be flushed.
    pub fn adopt(&mut self, new: RecordedRange) {
        let taken = std::mem::take(&mut self.taken);
        if let Some(old) = self.range().cloned() {
            for span in old.span.subtract(taken.iter().chain([&new.span])) {
                self.hand_offs.push(HandOff { span, held_at: old.epoch, database: self.database.clone() });
            }
        }
        self.remove_hand_offs(&new.span, u64::MAX);
        self.ranges.retain(|old| !new.span.covers(&old.span));
        self.ranges.push(new);
        self.prune_ranges();
    }

    /// Notes that the taker of `source` has had a lease, so that no undo can return its keys to this region.
    pub fn release(&mut self, source: &Source) {
        self.remove_hand_offs(&source.span, source.epoch);
        let is_current = self.range().is_some_and(|range| range.epoch < source.epoch);
        if is_current && !self.taken.contains(&source.span) {
            self.taken.push(source.span.clone());
        }
        self.prune_ranges();
    }

    fn remove_hand_offs(&mut self, span: &Span, held_below: u64) {
        let remainder = |old: HandOff| match old.held_at < held_below {
            true => {
                old.span.subtract([span]).into_iter().map(|span| HandOff { span, ..old.clone() }).collect()
            }
            false => vec![old],
        };
        self.hand_offs = std::mem::take(&mut self.hand_offs).into_iter().flat_map(remainder).collect();
    }

    /// Drops old ranges whose former keys are all recorded by their takers, under higher epochs.
    fn prune_ranges(&mut self) {
        let Some(current) = self.ranges.pop() else { return };
        let hand_offs = &self.hand_offs;
        self.ranges.retain(|old| hand_offs.iter().any(|hand_off| hand_off.held_at == old.epoch));
        self.ranges.push(current);
    }

    /// Locates the keys of a split or merge. Returns `None` if this region has served some of them since, so the take-over is obsolete.
    pub fn locate(&self, span: &Span, epoch: Epoch) -> Option<Availability> {
        let hand_offs: Vec<&HandOff> = self.hand_offs.iter().filter(|it| it.held_at < epoch.0).collect();
        let piece =
            |it: &&HandOff| Some(Piece { database: it.database.clone()?, span: it.span.intersect(span)? });
        let mut found = Availability {
            pieces: hand_offs.iter().filter_map(piece).collect(),
            live: Vec::new(),
            is_incomplete: false,
        };
        let current = self.range().filter(|_| !self.deleted);
        for rest in span.subtract(hand_offs.iter().map(|it| &it.span)) {
            let live = current.and_then(|range| range.span.intersect(&rest));
            if live.is_some() && current.is_some_and(|range| range.epoch >= epoch.0) {
                return None;
            }
            let live = live.map(|live| live.subtract(&self.taken)).unwrap_or_default();
            found.is_incomplete |= !rest.subtract(&live).is_empty();
            found.live.extend(live);
        }
        Some(found)
    }

    /// Gives up all data, and refuses writers below `fence`.
    pub fn delete(&mut self, fence: Epoch) {
        self.seal(fence);
        (self.deleted, self.database) = (true, None);
        self.hand_offs.clear();
        self.abandoned.clear();
    }

    /// The databases that the sweep must keep.
    pub fn databases(&self) -> impl Iterator<Item = &String> {
        let handed_off = self.hand_offs.iter().filter_map(|hand_off| hand_off.database.as_ref());
        self.database.iter().chain(handed_off).chain(&self.abandoned)
    }

    /// Describes the region for metasrv's recovery.
    pub fn describe(&self, region: RegionId) -> StoredRegion {
        let mut stored = StoredRegion::new(region, Epoch(self.epoch));
        if !self.deleted {
            let listed = |range: &RecordedRange| {
                (Epoch(range.epoch), range.span.to_range(range.keyspace, range.hashed))
            };
            stored.ranges = self.ranges.iter().map(listed).collect();
            stored.unrecorded_writes = self.ranges.is_empty() && self.database.is_some();
            stored.created_at_ms = self.created_at_ms;
        }
        stored
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(start: u8, end: u8) -> Span {
        Span::new(&[start], &[end]).unwrap()
    }

    fn record(ranges: &[(u64, Span)]) -> Record {
        let mut record = Record { database: Some("db".to_owned()), ..Record::default() };
        for (epoch, span) in ranges {
            record.adopt(RecordedRange { epoch: *epoch, keyspace: 1, hashed: false, span: span.clone() });
        }
        record
    }

    #[test]
    fn keys_are_kept_until_their_taker_releases_them() {
        let mut record = record(&[(1, span(0, 9)), (2, span(0, 5))]);
        assert_eq!((record.retained(), record.ranges.len()), (span(0, 9), 2));
        assert_eq!(record.change_to(&span(0, 9)), RangeChange::InPlace);
        assert_eq!(record.locate(&span(5, 9), Epoch(2)).unwrap().pieces.len(), 1);
        record.release(&Source { region: 1, epoch: 2, span: span(5, 9) });
        assert_eq!((record.retained(), record.ranges.len()), (span(0, 5), 1));
        assert_eq!(record.change_to(&span(0, 9)), RangeChange::Rebuild);
        assert!(record.locate(&span(5, 9), Epoch(2)).unwrap().is_incomplete);
    }

    #[test]
    fn a_release_before_the_source_reopens_leaves_no_hand_off() {
        let mut record = record(&[(1, span(0, 9))]);
        record.release(&Source { region: 1, epoch: 2, span: span(5, 9) });
        record.adopt(RecordedRange { epoch: 3, keyspace: 1, hashed: false, span: span(0, 5) });
        assert_eq!((record.hand_offs.len(), record.taken.len()), (0, 0));
    }

    #[test]
    fn a_late_release_does_not_affect_a_later_split() {
        let mut record = record(&[(1, span(0, 9)), (2, span(0, 5)), (3, span(0, 9)), (4, span(0, 5))]);
        let before = record.clone();
        record.release(&Source { region: 1, epoch: 2, span: span(5, 9) });
        assert_eq!(record, before);
    }

    #[test]
    fn a_take_over_is_obsolete_after_its_undo() {
        let record = record(&[(1, span(0, 9)), (2, span(0, 5)), (3, span(0, 9))]);
        assert_eq!(record.locate(&span(5, 9), Epoch(2)), None);
        assert_eq!(record.locate(&span(5, 9), Epoch(4)).unwrap().live, [span(5, 9)]);
    }
}
