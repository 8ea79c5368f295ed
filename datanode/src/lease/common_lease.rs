//! One deadline shared by all regions, so that renewing 10,000 leases costs as little as renewing ten.
//!
//! A heartbeat carries a digest of the set of open regions. metasrv responds that it renews the whole set,
//! with a list of exceptions. These rules keep that safe:
//!
//! - The lease counts from the send time of the request, which is recorded here with the set's version and
//!   digest. A response that matches no recorded request is rejected.
//! - A region is covered only if it has not changed since the renewed version ([`CommonLease::covers`]).
//! - A region listed as an exception is *leased individually*. It keeps the time granted so far, and gets no
//!   more from the common lease until a response includes it again.
//! - The deadline and the version only advance, and do so together. A response that would move either back is
//!   applied to each region individually. That happens if it is late, or a new leader grants shorter leases.
//! - Within one stream, a response renews nothing if its routes revision is lower than that of an applied
//!   response.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use metasrv_core::digest::Digest;
use metasrv_core::guard::{Rule, holds};
use metasrv_core::id::RegionId;
use metasrv_core::time::BootTime;
use metasrv_core::timing;
use metasrv_proto::admin::RenewedSet;

use crate::lease::open_regions::OpenRegions;
use crate::lease::region_lease::GrantEffect;

/// Time for which a sent request is kept, in milliseconds. A busy leader may respond late, and the response
/// is useful until the lease that it grants expires, which takes seconds.
const REQUEST_RETENTION_MS: u64 = 60_000;

/// Maximum number of sent requests kept, at 40 bytes each. This covers a minute of change reports, one per 20
/// ms, plus as many heartbeats that follow replies.
const MAX_SENT_REQUESTS: usize = 2 * 60_000 / 20;

/// The deadline shared by all regions. Each region reads it whenever its lease is checked.
#[derive(Default, Debug)]
pub(crate) struct CommonLease {
    until: AtomicU64,
    version: AtomicU64,
    /// Whether metasrv relies on the storage's fencing. If so, a region that was granted a lease once stays
    /// writable until the storage rejects a write.
    until_refused: AtomicBool,
}

impl CommonLease {
    /// Returns the deadline of all covered regions, or [`BootTime::ZERO`] before the first grant.
    pub(crate) fn until(&self) -> BootTime {
        BootTime::from_nanos(self.until.load(Ordering::Acquire))
    }

    /// Returns whether regions may write past their leases, until the storage rejects a write.
    pub(crate) fn is_until_refused(&self) -> bool {
        self.until_refused.load(Ordering::Acquire)
    }

    /// Enables or disables writing past leases. Returns whether the setting changed.
    pub(crate) fn set_until_refused(&self, until_refused: bool) -> bool {
        self.until_refused.swap(until_refused, Ordering::AcqRel) != until_refused
    }

    /// Returns whether the common lease covers a region that last changed in `since_version` of the region
    /// set.
    pub(crate) fn covers(&self, since_version: u64) -> bool {
        holds(Rule::SetCoversWhatItKnew, since_version <= self.version.load(Ordering::Acquire))
    }

    fn covers_no_more_than(&self, version: u64) -> bool {
        self.version.load(Ordering::Acquire) <= version
    }

    fn advance(&self, version: u64, until: BootTime) {
        // Store the version first. A concurrent reader then sees the new version with the old deadline, which
        // is safe because this response has already granted at least that much.
        self.version.store(version, Ordering::Release);
        self.until.store(until.as_nanos(), Ordering::Release);
    }
}

/// The timestamp of a sent request, with the version and digest of the region set that it reported.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SentRegionSet {
    pub(crate) duration_ms: u64,
    pub(crate) version: u64,
    pub(crate) digest: Digest,
}

/// Validates renewals of the region set and applies them to the [`CommonLease`]. The keeper's mutex
/// serializes them.
#[derive(Default)]
pub(crate) struct CommonGrants {
    /// Recent requests, ordered by send time.
    sent: VecDeque<SentRegionSet>,
    /// The term and routes revision of the last applied response.
    latest: (u64, u64),
    /// Regions that the last renewal excluded.
    leased_individually: BTreeSet<RegionId>,
    /// Regions that no renewal has covered since their last change, with the set's version at that change.
    uncovered: BTreeMap<RegionId, u64>,
}

/// A response from metasrv that renews the region set.
pub(crate) struct RegionSetRenewal<'a> {
    pub(crate) term: u64,
    /// The request's timestamp as echoed in the response, in milliseconds since the keeper's creation.
    pub(crate) duration_ms: u64,
    /// The request's send time on the local clock.
    pub(crate) sent_at: BootTime,
    pub(crate) length: Duration,
    pub(crate) renewed: &'a RenewedSet,
}

impl CommonGrants {
    /// Resets the routes revision for a new stream. Revisions are comparable only within a stream, and
    /// responses from the old stream are no longer delivered.
    pub(crate) fn new_stream(&mut self) {
        self.latest.1 = 0;
    }

    /// Records a request that is about to be sent, and evicts old ones.
    pub(crate) fn record_request(&mut self, sent: SentRegionSet) {
        let since = sent.duration_ms.saturating_sub(REQUEST_RETENTION_MS);
        while self.sent.len() >= MAX_SENT_REQUESTS
            || self.sent.front().is_some_and(|first| first.duration_ms < since)
        {
            self.sent.pop_front();
        }
        self.sent.push_back(sent);
    }

    fn was_sent(&self, named: SentRegionSet) -> bool {
        let first = self.sent.partition_point(|sent| sent.duration_ms < named.duration_ms);
        let same_millisecond =
            self.sent.range(first..).take_while(|sent| sent.duration_ms == named.duration_ms);
        same_millisecond.into_iter().any(|sent| *sent == named)
    }

    /// Records that a region was opened, or its epoch raised, in `version` of the set.
    pub(crate) fn region_changed(&mut self, region: RegionId, version: u64) {
        self.uncovered.insert(region, version);
    }

    /// Forgets a region that was closed.
    pub(crate) fn region_closed(&mut self, region: RegionId) {
        self.uncovered.remove(&region);
        self.leased_individually.remove(&region);
    }

    /// Applies a renewal. Adds to `revived` the regions that may have become writable or now have their own
    /// deadline.
    ///
    /// # Errors
    /// Fails if the renewal matches no recorded request.
    pub(crate) fn apply_renewal(
        &mut self,
        answer: &RegionSetRenewal<'_>,
        lease: &CommonLease,
        open: &OpenRegions,
        now: BootTime,
        revived: &mut BTreeSet<RegionId>,
    ) -> Result<(), String> {
        let RegionSetRenewal { term, duration_ms, sent_at, length, renewed } = *answer;
        let RenewedSet { version, revision, .. } = *renewed;
        let digest = Digest { sum: renewed.digest, count: renewed.count };
        let named = SentRegionSet { duration_ms, version, digest };
        if !holds(Rule::AnswerNamesItsSet, self.was_sent(named)) {
            return Err(format!(
                "the renewal refers to region set version {version} at {duration_ms} ms, which matches no \
                 recent request"
            ));
        }
        if !holds(Rule::RevisionsOnlyRise, (term, revision) >= self.latest) {
            tracing::debug!(term, revision, "ignoring a renewal that is older than the last one applied");
            return Ok(());
        }
        self.latest = (term, revision);
        let except: BTreeSet<RegionId> = renewed.except_region_ids.iter().copied().map(RegionId).collect();
        let until = sent_at + timing::usable_lease(length);
        if until < lease.until() || !lease.covers_no_more_than(version) {
            grant_individually(open, &except, version, until, revived);
            return Ok(());
        }
        let was_valid = lease.until() > now;
        for (region, handle) in except.iter().filter_map(|region| Some((region, open.get(*region)?))) {
            handle.lease_individually();
            revived.insert(*region);
        }
        lease.advance(version, until);
        for region in self.leased_individually.difference(&except) {
            if let Some(handle) = open.get(*region) {
                handle.lease_in_common();
            }
            revived.insert(*region);
        }
        self.leased_individually = except;
        self.uncovered.retain(|region, since| {
            let covered = *since <= version;
            if covered {
                revived.insert(*region);
            }
            !covered
        });
        if !was_valid && until > now {
            revived.extend(open.iter().map(|(region, _)| *region));
        }
        Ok(())
    }
}

/// Applies a renewal to each region's own lease, as if the response had listed the regions.
fn grant_individually(
    open: &OpenRegions,
    except: &BTreeSet<RegionId>,
    version: u64,
    until: BootTime,
    revived: &mut BTreeSet<RegionId>,
) {
    for (region, handle) in open.iter().filter(|(region, _)| !except.contains(region)) {
        if handle.grant_by_set(version, until) == GrantEffect::Revived {
            revived.insert(*region);
        }
    }
}

#[cfg(test)]
mod tests;
