//! Reads the storage's records for the comparison with a route, which [`metasrv_core::fit`] decides.

use std::sync::Arc;
use std::time::Duration;

use metasrv_core::fit::{self, Keys, Misfit, Recorded, RequestedOpen, TakeOver};
use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::recovery::Span;
use metasrv_proto::admin::KeyRange;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::abilities::{Recovery, StoredRegion};
use crate::open_request::OpenRequest;
use crate::region_server::RegionError;

/// Number of regions that one call lists.
const PAGE_REGIONS: usize = 1_000;

/// Time for which a listing also serves opens that began after it.
const MAX_LISTING_AGE: Duration = Duration::from_secs(1);

type Listing = Arc<Vec<(RegionId, Recorded)>>;

/// Refuses an open whose route contradicts the storage, as after a rollback of metasrv's metadata.
///
/// The SDK runs this check for every server with [`Recovery`]. A storage that reads the region's record during an open
/// anyway can run it instead, and declare that with [`Recovery::checks_opens`]. Keep one value for all opens.
#[derive(Default, Debug)]
pub struct FitCheck {
    /// The last listing of all regions, with its start time. Concurrent opens share it.
    listing: Mutex<Option<(Instant, Listing)>>,
}

impl FitCheck {
    /// Compares an open for writing with `stored`, the region's record. Call this before the open changes anything.
    ///
    /// # Errors
    /// The data belongs to another region, the route lacks a split or merge, or `storage` cannot be read. Return the error
    /// unchanged, because metasrv then repairs its routes.
    pub async fn check(
        &self,
        request: &OpenRequest,
        stored: &StoredRegion,
        storage: &dyn Recovery,
    ) -> Result<(), RegionError> {
        // The storage refuses a lower epoch by itself.
        if stored.epoch > request.epoch {
            return check_owner(request, stored);
        }
        self.check_ranges(request, stored, storage).await
    }

    /// Like [`FitCheck::check`], but at any epoch, because no storage fences a reader.
    pub(crate) async fn check_ranges(
        &self,
        request: &OpenRequest,
        stored: &StoredRegion,
        storage: &dyn Recovery,
    ) -> Result<(), RegionError> {
        let (wanted, own) = (wanted(request), recorded(stored));
        let refuse = |misfit| refusal(request, own.epoch, misfit);
        let source = match fit::pending_source(&wanted, &own) {
            Some(source) => storage.stored_region(source).await?.as_ref().map(recorded),
            None => None,
        };
        let suspicions = fit::check(&wanted, &own, &source.unwrap_or_default()).map_err(refuse)?;
        if suspicions.is_empty() {
            return Ok(());
        }
        for (region, other) in self.list(storage).await?.iter() {
            suspicions.iter().try_for_each(|it| it.check(*region, other)).map_err(refuse)?;
        }
        Ok(())
    }

    async fn list(&self, storage: &dyn Recovery) -> Result<Listing, RegionError> {
        let asked = Instant::now();
        let mut last = self.listing.lock().await;
        if let Some((_, listing)) = last.as_ref().filter(|(began, _)| *began + MAX_LISTING_AGE > asked) {
            return Ok(Arc::clone(listing));
        }
        let (began, mut all, mut after) = (Instant::now(), Vec::new(), RegionId(0));
        loop {
            let page = storage.stored_regions(after, PAGE_REGIONS).await?;
            let Some(end) = page.last().map(|it| it.region).filter(|end| *end > after) else { break };
            all.extend(page.iter().filter(|it| !it.ranges.is_empty()).map(|it| (it.region, recorded(it))));
            after = end;
        }
        Ok(Arc::clone(&last.insert((began, Arc::new(all))).1))
    }
}

/// Fails if the stored data belongs to another keyspace or region.
pub(crate) fn check_owner(request: &OpenRequest, stored: &StoredRegion) -> Result<(), RegionError> {
    fit::check_owner(&wanted(request), &recorded(stored)).map_err(RegionError::other_region)
}

fn refusal(request: &OpenRequest, stored: Epoch, misfit: Misfit) -> RegionError {
    let Misfit::OutdatedRange(_, changed) = misfit else { return RegionError::other_region(misfit) };
    let storage_epoch = match stored.max(changed) {
        // Only metasrv can tell whether its route is outdated, or only this instruction.
        newest if newest > request.epoch => Some(newest),
        // A leader that names no range epoch compares ranges only with a storage that is ahead.
        _ => request.range_epoch.is_none().then(|| request.epoch.next()),
    };
    RegionError::outdated_range(misfit).with_storage_epoch(storage_epoch)
}

fn keys(range: &KeyRange) -> Keys {
    Keys { keyspace: range.keyspace_id, hashed: range.hashed, span: Span::new(&range.start, &range.end) }
}

fn wanted(request: &OpenRequest) -> RequestedOpen {
    RequestedOpen {
        region: request.region,
        epoch: request.epoch,
        keys: request.range.as_ref().map(keys),
        range_epoch: request.range_epoch.unwrap_or(request.epoch),
        created_at_ms: request.created_at_ms,
        take_over: request.take_over.as_ref().map(|part| TakeOver {
            source: part.from,
            epoch: part.epoch,
            keys: keys(&part.range),
            source_served: request.source_served.unwrap_or_default().epoch,
        }),
    }
}

fn recorded(stored: &StoredRegion) -> Recorded {
    Recorded {
        epoch: stored.epoch,
        ranges: stored.ranges.iter().map(|(epoch, range)| (*epoch, keys(range))).collect(),
        has_unrecorded_writes: stored.unrecorded_writes,
        created_at_ms: stored.created_at_ms,
    }
}
