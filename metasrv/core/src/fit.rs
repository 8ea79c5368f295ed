//! Decides whether a route fits what the storage has recorded, before a region opens.
//!
//! After a rollback of the metadata store, a route may lack a split or merge, and a region id may be issued again. The
//! route's epoch does not show this, because every restart raises it. So a route also names its *range epoch*, from which
//! it has had its range. A current route knows every change of its keys, so nothing contradicts it from that epoch on.
//!
//! | the storage has | result |
//! | --- | --- |
//! | another keyspace, first key or creation time of the region | [`Misfit::OtherRegion`] |
//! | another range of the region, from the range epoch on | [`Misfit::OutdatedRange`] |
//! | keys of the region in another region, from the range epoch on | [`Misfit::OutdatedRange`] |
//! | a source of the take-over that does not have the newest values of its keys | [`Misfit::OutdatedRange`] |
//!
//! A take-over fences its source before it records anything. [`check`] therefore asks for the records of other regions only
//! if a region's epoch is above that of its newest range. A storage that is *older* than the route is left to
//! [`served`](crate::served).

use std::fmt;

use crate::guard::Rule;
use crate::id::{Epoch, RegionId};
use crate::recovery::{Span, is_recovered};

/// A span of keys in a keyspace.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Keys {
    /// Id of the keyspace.
    pub keyspace: u64,
    /// Whether the bounds apply to key hashes.
    pub hashed: bool,
    /// The bounds.
    pub span: Span,
}

impl Keys {
    fn has_keyspace_of(&self, other: &Keys) -> bool {
        (self.keyspace, self.hashed) == (other.keyspace, other.hashed)
    }

    fn overlaps(&self, other: &Keys) -> bool {
        self.has_keyspace_of(other)
            && (self.span.contains(&other.span.start) || other.span.contains(&self.span.start))
    }
}

/// The open that a route asks for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RequestedOpen {
    /// Id of the region.
    pub region: RegionId,
    /// The route's epoch.
    pub epoch: Epoch,
    /// The region's keys. `None` outside keyspaces, and for an open that only fences.
    pub keys: Option<Keys>,
    /// The epoch from which the route has had `keys`. `epoch` if that is unknown.
    pub range_epoch: Epoch,
    /// The creation time of a region outside keyspaces. `None` for an open that only fences, and if it is unknown.
    pub created_at_ms: Option<u64>,
    /// The take-over that the route names. It may be complete.
    pub take_over: Option<TakeOver>,
}

/// The keys that a split or merge moves.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TakeOver {
    /// The region that had the keys.
    pub source: RegionId,
    /// The epoch of the split or merge.
    pub epoch: Epoch,
    /// The keys that move.
    pub keys: Keys,
    /// The newest epoch that the source is known to have served, or 0.
    pub source_served: Epoch,
}

/// The storage's record of one region. The default is that of an unknown region.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Recorded {
    /// The highest epoch under which the region was opened or fenced.
    pub epoch: Epoch,
    /// The ranges of the region, in any order. Any but the newest may be missing.
    pub ranges: Vec<(Epoch, Keys)>,
    /// Whether a version that recorded no ranges has written since the newest range.
    pub has_unrecorded_writes: bool,
    /// The creation time of the region, if it was opened outside keyspaces.
    pub created_at_ms: Option<u64>,
}

impl Recorded {
    fn newest(&self) -> Option<&(Epoch, Keys)> {
        self.ranges.iter().max_by_key(|(epoch, _)| *epoch)
    }

    fn newest_epoch(&self) -> Epoch {
        self.newest().map_or(Epoch(0), |(epoch, _)| *epoch)
    }
}

/// The reason why a region must not open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Misfit {
    /// The data under this region's id belongs to another region.
    OtherRegion(RegionId),
    /// The route lacks the split or merge that gave this region its range of this epoch.
    OutdatedRange(RegionId, Epoch),
}

impl fmt::Display for Misfit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Misfit::OtherRegion(region) => write!(f, "the id of region {region} was issued twice"),
            Misfit::OutdatedRange(region, epoch) => {
                write!(f, "the route contradicts the range that region {region} had under epoch {epoch}")
            }
        }
    }
}

/// Keys whose values are the newest only if no third region has had them from an epoch on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Suspicion {
    /// The region that has the values.
    holder: RegionId,
    keys: Keys,
    from: Epoch,
}

impl Suspicion {
    /// Compares the keys with the record of one region.
    ///
    /// # Errors
    /// That region has taken the keys over.
    pub fn check(&self, region: RegionId, recorded: &Recorded) -> Result<(), Misfit> {
        let is_newer = |(epoch, keys): &&(Epoch, Keys)| *epoch >= self.from && keys.overlaps(&self.keys);
        match recorded.ranges.iter().find(is_newer) {
            Some((epoch, _)) if region != self.holder && Rule::OpenChecksTakers.is_enabled() => {
                Err(Misfit::OutdatedRange(region, *epoch))
            }
            _ => Ok(()),
        }
    }
}

/// Returns the region whose record [`check`] needs too: the source of a take-over that is not complete.
pub fn pending_source(wanted: &RequestedOpen, own: &Recorded) -> Option<RegionId> {
    wanted.take_over.as_ref().filter(|part| own.newest_epoch() < part.epoch).map(|part| part.source)
}

/// Checks that the stored data belongs to the region, whatever its range is.
///
/// # Errors
/// [`Misfit::OtherRegion`].
pub fn check_owner(wanted: &RequestedOpen, own: &Recorded) -> Result<(), Misfit> {
    let is_other = match (&wanted.keys, own.newest()) {
        // A region's first key never changes.
        (Some(keys), Some((_, had))) => !had.has_keyspace_of(keys) || had.span.start != keys.span.start,
        (Some(_), None) => own.created_at_ms.is_some(),
        (None, Some(_)) => wanted.created_at_ms.is_some(),
        // A recovery brings a region back with a new creation time.
        (None, None) => {
            !is_recovered(wanted.epoch)
                && wanted.created_at_ms.zip(own.created_at_ms).is_some_and(|(routed, had)| routed != had)
        }
    };
    match is_other && Rule::OpenChecksOwner.is_enabled() {
        true => Err(Misfit::OtherRegion(wanted.region)),
        false => Ok(()),
    }
}

/// Checks an open against the region's own record, and that of its [`pending_source`]. The region may open if each of the
/// returned suspicions also passes for all stored regions. There are usually none.
///
/// # Errors
/// The route does not fit the records.
pub fn check(wanted: &RequestedOpen, own: &Recorded, source: &Recorded) -> Result<Vec<Suspicion>, Misfit> {
    check_owner(wanted, own)?;
    let mut suspicions = Vec::new();
    let Some(keys) = &wanted.keys else { return Ok(suspicions) };
    if let Some((epoch, had)) = own.newest() {
        if had != keys && *epoch >= wanted.range_epoch && Rule::OpenChecksRange.is_enabled() {
            return Err(Misfit::OutdatedRange(wanted.region, *epoch));
        }
        // The route's own split fences the region under the range epoch.
        let from = wanted.range_epoch.max(epoch.next());
        if own.epoch > from || (own.epoch == from && had == keys) {
            let kept =
                if had.span.contains(&keys.span.end) && !keys.span.end.is_empty() { keys } else { had };
            suspicions.push(Suspicion { holder: wanted.region, keys: kept.clone(), from });
        }
    }
    if let Some(part) = wanted.take_over.as_ref().filter(|_| pending_source(wanted, own).is_some()) {
        suspicions.extend(check_source(wanted, part, source)?);
    }
    Ok(suspicions)
}

fn check_source(
    wanted: &RequestedOpen,
    part: &TakeOver,
    source: &Recorded,
) -> Result<Option<Suspicion>, Misfit> {
    let Some((epoch, had)) = source.newest() else { return Ok(None) };
    if !had.has_keyspace_of(&part.keys) && Rule::OpenChecksOwner.is_enabled() {
        return Err(Misfit::OtherRegion(part.source));
    }
    // A higher range epoch means that a recovery or an operator has confirmed the take-over since.
    let is_confirmed = wanted.range_epoch > part.epoch;
    if is_confirmed || source.has_unrecorded_writes || *epoch < part.source_served {
        return Ok(None);
    }
    let has_changed = *epoch >= part.epoch;
    let held = source.ranges.iter().filter(|(_, keys)| keys.overlaps(&part.keys)).map(|(at, _)| *at).max();
    let fits = match has_changed {
        true => held.is_none_or(|held| held < part.epoch),
        false => had.span.contains(&part.keys.span.start) && had.span.end == part.keys.span.end,
    };
    if !fits && Rule::OpenChecksRange.is_enabled() {
        return Err(Misfit::OutdatedRange(part.source, *epoch));
    }
    // Above the take-over's epoch, the source may have got the keys back and given them to another region.
    let is_explained = source.epoch <= part.epoch && (!has_changed || had.span.end == part.keys.span.start);
    let from = held.map_or(part.epoch, Epoch::next);
    Ok((!is_explained).then(|| Suspicion { holder: part.source, keys: part.keys.clone(), from }))
}

#[cfg(test)]
mod tests;
