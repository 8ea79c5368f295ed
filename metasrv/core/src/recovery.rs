//! Compares the key ranges of a restored snapshot with the ranges that the storage has recorded.
//!
//! Splits and merges after a snapshot move keys to regions that the snapshot does not name. A storage records
//! each range of a region, with its epoch, before the region accepts a write in it. Epochs rise along the
//! history of a key, so the record with the highest epoch names the region that has the key's last
//! acknowledged value.
//!
//! | the newest record of a key | the key goes to |
//! | --- | --- |
//! | is older than the snapshot's route, or there is none | the snapshot's region |
//! | is the current range of its region | that region |
//! | is a range that its region has given up | no region: the region that received the key is missing, so the key is held back |
//!
//! That table holds only if the records are complete. [`doubts`] finds the regions for which they may not be.
//!
//! A region's first key never changes. Two partitions of a keyspace therefore differ only in which regions
//! exist, and [`steps`] turns one into the other without a gap or an overlap in between.

use std::collections::{BTreeMap, BTreeSet};

use crate::id::{Epoch, RegionId};

/// Amount by which a restore or a recovery raises the term.
pub const RESTORE_TERM_MARGIN: u64 = 10_000;

/// Amount by which a restore or a recovery raises the epochs.
pub const RESTORE_EPOCH_MARGIN: u64 = 1_000_000;

/// Returns whether a restore or a recovery has raised this epoch. A region that was created since begins at 1 again.
pub fn is_recovered(epoch: Epoch) -> bool {
    epoch.0 > RESTORE_EPOCH_MARGIN
}

/// Returns whether a route is known to mean the stored region with its id: it has served before, or a restore or a
/// recovery has adopted it. Only such a route may bind a storage that has lost the record of its installation.
pub fn adopts(epoch: Epoch, has_served: bool) -> bool {
    has_served || is_recovered(epoch)
}

/// The keys from `start` up to, but not including, `end`. An empty bound means unbounded.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub struct Span {
    /// The first key of the span.
    pub start: Vec<u8>,
    /// The first key after the span.
    pub end: Vec<u8>,
}

impl Span {
    /// Creates a span from its bounds.
    pub fn new(start: &[u8], end: &[u8]) -> Span {
        Span { start: start.to_vec(), end: end.to_vec() }
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.start.as_slice() <= key && (self.end.is_empty() || key < self.end.as_slice())
    }
}

/// A region with its keys under one epoch: a route of the snapshot, or a record of the storage.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub struct Claim {
    /// Id of the region that had the keys.
    pub region: RegionId,
    /// The epoch under which the region had the keys.
    pub epoch: Epoch,
    /// The region's key range under that epoch.
    pub span: Span,
}

impl Claim {
    /// Creates a claim of `region` on the keys `span` under `epoch`.
    pub fn new(region: RegionId, epoch: Epoch, span: Span) -> Claim {
        Claim { region, epoch, span }
    }
}

/// The region that owns a key range after a snapshot was compared with the storage.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Owner {
    /// The snapshot routes the keys to this region, and the storage has no newer record.
    Saved(RegionId),
    /// The storage shows that this region has the keys, and has completed any take-over.
    Stored(RegionId),
    /// This region had the keys and gave them up, and the storage has no record of their next region.
    GivenUpBy(RegionId),
}

impl Owner {
    /// Returns the region that serves the keys, or `None` if they are held back because their region is
    /// missing.
    pub fn region(self) -> Option<RegionId> {
        match self {
            Owner::Saved(region) | Owner::Stored(region) => Some(region),
            Owner::GivenUpBy(_) => None,
        }
    }

    /// Returns the region that has the newest known values of the keys.
    pub fn source(self) -> RegionId {
        let (Owner::Saved(region) | Owner::Stored(region) | Owner::GivenUpBy(region)) = self;
        region
    }
}

/// A span of keys with its owner.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Part {
    /// The key range that this part covers.
    pub span: Span,
    /// The region that owns the key range.
    pub owner: Owner,
}

/// Decides the owner of every key that `saved` covers. Returns the parts in key order.
///
/// `saved` has routes of one keyspace in key order. It may have gaps where routes were compared earlier.
/// `stored` has the storage's records for that keyspace. Takes O(n log n) for n claims.
pub fn plan(saved: &[Claim], stored: &[Claim]) -> Vec<Part> {
    let mut newest: BTreeMap<RegionId, &Claim> = BTreeMap::new();
    for claim in stored {
        let known = newest.entry(claim.region).or_insert(claim);
        if claim.epoch > known.epoch {
            *known = claim;
        }
    }
    let bounds = saved.iter().chain(stored).flat_map(|claim| [&claim.span.start, &claim.span.end]);
    let bounds: BTreeSet<&[u8]> = bounds.map(Vec::as_slice).collect();
    let ends = bounds.iter().copied().skip(1).chain([&[][..]]);

    let mut by_start: Vec<&Claim> = stored.iter().collect();
    by_start.sort_by(|one, other| one.span.start.cmp(&other.span.start));
    let mut upcoming = by_start.into_iter().enumerate().peekable();
    let mut begun: BTreeMap<(Epoch, usize), &Claim> = BTreeMap::new();
    let mut routes = saved.iter().peekable();
    let mut parts: Vec<Part> = Vec::new();

    for (start, end) in bounds.iter().copied().zip(ends) {
        while let Some((index, claim)) = upcoming.next_if(|(_, claim)| claim.span.start.as_slice() <= start) {
            begun.insert((claim.epoch, index), claim);
        }
        while begun.last_key_value().is_some_and(|(_, claim)| !claim.span.contains(start)) {
            begun.pop_last();
        }
        let has_ended = |route: &&Claim| !route.span.end.is_empty() && route.span.end.as_slice() <= start;
        while routes.next_if(has_ended).is_some() {}
        let Some(route) = routes.peek().filter(|route| route.span.contains(start)) else { continue };
        let (owner, first_key) = owner(start, route, begun.values().next_back().copied(), &newest);

        let previous = parts.last_mut().filter(|previous| previous.span.end == start);
        match previous {
            Some(previous) if owner.region().is_some() && previous.owner.region() == owner.region() => {
                previous.span.end = end.to_vec();
                if matches!(owner, Owner::Stored(_)) {
                    previous.owner = owner;
                }
            }
            previous => {
                // A region's first key never changes, so a part that starts elsewhere cannot belong to that
                // region.
                let owner = if first_key == start { owner } else { Owner::GivenUpBy(owner.source()) };
                match previous.filter(|previous| previous.owner == owner) {
                    Some(previous) => previous.span.end = end.to_vec(),
                    None => parts.push(Part { span: Span::new(start, end), owner }),
                }
            }
        }
    }
    parts
}

/// Decides the owner of every key of a keyspace from the storage's records alone. Returns the spans in key order, with
/// `None` for keys that no record has.
pub fn partition(stored: &[Claim]) -> Vec<(Span, Option<Owner>)> {
    const UNKNOWN: RegionId = RegionId(0);
    let everything = Claim::new(UNKNOWN, Epoch(0), Span::new(&[], &[]));
    let part = |Part { span, owner }| (span, Some(owner).filter(|owner| owner.source() != UNKNOWN));
    plan(&[everything], stored).into_iter().map(part).collect()
}

/// Returns the owner of `key`, and the first key of that region. `best` is the record with the highest epoch
/// that contains the key.
fn owner<'a>(
    key: &[u8],
    route: &'a Claim,
    best: Option<&'a Claim>,
    newest: &BTreeMap<RegionId, &Claim>,
) -> (Owner, &'a [u8]) {
    let claim = best.filter(|best| best.epoch >= route.epoch);
    let Claim { region, epoch, span } = claim.unwrap_or(route);
    let gave_up =
        newest.get(region).is_some_and(|newest| newest.epoch > *epoch && !newest.span.contains(key));
    let owner = match claim {
        _ if gave_up => Owner::GivenUpBy(*region),
        Some(_) => Owner::Stored(*region),
        None => Owner::Saved(*region),
    };
    (owner, &span.start)
}

/// A region that [`plan`] has chosen, with what the storage's listing has about it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Candidate {
    /// Id of the region.
    pub region: RegionId,
    /// The epoch under which the snapshot routes the region's keys.
    pub saved: Epoch,
    /// Whether the region has the first key of its keyspace.
    pub is_first: bool,
    /// Whether the storage must have the region. It may lack one that was never opened.
    pub is_expected: bool,
    /// `None` if the listing lacks the region.
    pub listed: Option<Listed>,
}

/// The entry of a region in a storage's listing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Listed {
    /// The highest epoch under which the region was opened or fenced.
    pub epoch: Epoch,
    /// The epoch of the region's newest range, if it has one.
    pub recorded: Option<Epoch>,
    /// Whether clients wrote under a higher epoch than `recorded`.
    pub has_unrecorded_writes: bool,
}

impl Candidate {
    fn is_missing(&self) -> bool {
        self.is_expected && self.listed.is_none()
    }

    /// Returns whether the region was used after the snapshot by a datanode that records no ranges.
    fn is_unrecorded(&self) -> bool {
        self.listed
            .is_some_and(|it| it.epoch > self.saved && (it.has_unrecorded_writes || it.recorded.is_none()))
    }

    /// Returns whether the region's epoch rose after the snapshot and after its newest range, as that of the source of a
    /// take-over does.
    fn is_fenced(&self) -> bool {
        self.listed.is_some_and(|it| it.epoch > self.saved && Some(it.epoch) > it.recorded)
    }
}

/// The reason why another region may have newer values of a region's keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Doubt {
    /// The listing lacks the region, so its splits and merges are unknown.
    Missing,
    /// This region of the keyspace was used after the snapshot under a range that the storage has not recorded.
    Unrecorded(RegionId),
    /// The region was fenced after the snapshot, perhaps by a take-over of a region whose range is unknown.
    Fenced,
}

/// Returns the doubt about each region of one keyspace, or `None` for a region that may be served.
///
/// `has_unknown_taker` means that a region with an unknown range may have taken keys over: the storage has a region
/// without ranges that is newer than the snapshot, or [`plan`] has found keys that were given up.
pub fn doubts(candidates: &[Candidate], has_unknown_taker: bool) -> Vec<Option<Doubt>> {
    let unrecorded = candidates.iter().find(|it| it.is_unrecorded()).map(|it| Doubt::Unrecorded(it.region));
    // No merge ends the first region. If no split explains its fence either, the whole keyspace was fenced, as by a drop.
    let is_dropped = !has_unknown_taker
        && !candidates.iter().any(Candidate::is_missing)
        && candidates.iter().any(|it| it.is_first && it.is_fenced());
    let doubt = |candidate: &Candidate| match unrecorded {
        _ if candidate.is_missing() => Some(Doubt::Missing),
        None if candidate.is_fenced() && !is_dropped => Some(Doubt::Fenced),
        _ => unrecorded,
    };
    candidates.iter().map(doubt).collect()
}

/// One change to the partition of a keyspace into regions. Each key has exactly one region before and after
/// the change.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Step {
    /// Start the region at this key. It replaces a region that starts there, or else splits the region that
    /// contains the key.
    Insert(Vec<u8>, RegionId),
    /// Remove the region that starts at this key. The preceding region receives its keys.
    Remove(Vec<u8>),
}

/// Returns the steps from one partition of a keyspace to another. Each partition maps first keys to regions.
///
/// Inserts come first. No region then ever has keys that belong to a third one, so a comparison that restarts
/// halfway has the same result.
pub fn steps(from: &BTreeMap<Vec<u8>, RegionId>, to: &BTreeMap<Vec<u8>, RegionId>) -> Vec<Step> {
    let inserts = to.iter().filter(|(start, region)| from.get(*start) != Some(region));
    let removes = from.keys().filter(|start| !to.contains_key(*start));
    let inserts = inserts.map(|(start, region)| Step::Insert(start.clone(), *region));
    inserts.chain(removes.map(|start| Step::Remove(start.clone()))).collect()
}

#[cfg(test)]
mod tests;
