//! Answers the instructions that change no region: `FindBound`, `CheckTakeOver` and `ListStoredRegions`.

use std::cmp::Reverse;
use std::time::Duration;

use metasrv_core::id::{Epoch, RegionId};
use metasrv_proto::admin::instruction::Action;
use metasrv_proto::admin::{CheckTakeOver, KeyRange, RegionOutcome, StoredRange};

use crate::abilities::{StoredRegion, TakeOverProposal};
use crate::alive_keeper::RegionAliveKeeper;
use crate::region_server::{RegionError, RegionPart, RegionServer};
use crate::region_work::catch_panic;
use crate::split_key::find_bound;

/// Time limit of a take-over check. An operator's command waits for it.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Time limit for one page of a listing.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);

/// Regions in one page.
const PAGE_REGIONS: usize = 1_000;

/// Size at which a page ends. Heartbeats wait behind the reply on the same stream.
const PAGE_BYTES: usize = 256 << 10;

/// Largest size of one region's ranges, which a page cannot divide: 14,000 ranges with the longest bounds. A message may have 16 MiB.
const REGION_BYTES: usize = 8 << 20;

/// Upper bound of the encoded size of a region or a range, without the range's keys.
const ENTRY_BYTES: usize = 48;

/// Returns the reply to a query, or `None` if the instruction is not a query.
pub(crate) async fn answer(
    server: &dyn RegionServer,
    keeper: &RegionAliveKeeper,
    action: &Action,
) -> Option<Vec<RegionOutcome>> {
    let (region_id, outcomes) = match action {
        Action::FindBound(asked) => {
            let region = RegionId(asked.region_id);
            let find = async { Ok(vec![find_bound(server, keeper, region, asked.by_bytes).await]) };
            (asked.region_id, catch_panic(find).await)
        }
        Action::CheckTakeOver(asked) => {
            let checked = limited(CHECK_TIMEOUT, "the take-over check", check(server, asked)).await;
            let accepted = RegionOutcome { region_id: asked.region_id, ..RegionOutcome::default() };
            (asked.region_id, checked.map(|()| vec![accepted]))
        }
        Action::ListStoredRegions(asked) => {
            let page = list(server, RegionId(asked.after_region_id));
            (0, limited(LIST_TIMEOUT, "the listing of stored regions", page).await)
        }
        _ => return None,
    };
    Some(outcomes.unwrap_or_else(|error| {
        vec![RegionOutcome { region_id, error: error.into_message(), ..RegionOutcome::default() }]
    }))
}

async fn limited<T>(
    limit: Duration,
    name: &str,
    work: impl Future<Output = Result<T, RegionError>>,
) -> Result<T, RegionError> {
    let done = tokio::time::timeout(limit, catch_panic(work)).await;
    done.map_err(|_| RegionError::new(format!("{name} did not finish within {limit:?}")))?
}

async fn check(server: &dyn RegionServer, asked: &CheckTakeOver) -> Result<(), RegionError> {
    let Some(check) = server.abilities().take_over_check else { return Ok(()) };
    let part = asked.part.as_ref().and_then(RegionPart::from_wire);
    let part = part.ok_or_else(|| RegionError::new("the take-over check names no range"))?;
    let merge_into = asked.merge.then_some(RegionId(asked.region_id));
    check.check_take_over(&TakeOverProposal { merge_into, part }).await
}

async fn list(server: &dyn RegionServer, after: RegionId) -> Result<Vec<RegionOutcome>, RegionError> {
    let recovery = server.abilities().recovery;
    let recovery = recovery.ok_or_else(|| RegionError::new("this datanode cannot list its storage"))?;
    page(recovery.stored_regions(after, PAGE_REGIONS).await?, after)
}

/// Converts the first regions to outcomes, within the limits of a page.
fn page(regions: Vec<StoredRegion>, after: RegionId) -> Result<Vec<RegionOutcome>, RegionError> {
    // The next page begins after the last id, so another order would skip regions or never end.
    let ids = std::iter::once(after).chain(regions.iter().map(|stored| stored.region));
    if !ids.is_sorted_by(|a, b| a < b) {
        let why = format!("Recovery::stored_regions must return ascending ids above {after}");
        return Err(RegionError::new(why));
    }
    let (mut outcomes, mut page_bytes) = (Vec::new(), 0);
    for StoredRegion { region, epoch, ranges, unrecorded_writes } in regions.into_iter().take(PAGE_REGIONS) {
        let ranges = without_superseded(ranges);
        let bytes: usize = ranges.iter().map(|(_, it)| ENTRY_BYTES + it.start.len() + it.end.len()).sum();
        if bytes > REGION_BYTES {
            let why = format!("region {region} has {} ranges, more than one reply can hold", ranges.len());
            return Err(RegionError::new(why));
        }
        let to_wire = |(epoch, range): (Epoch, KeyRange)| StoredRange { epoch: epoch.0, range: Some(range) };
        outcomes.push(RegionOutcome {
            region_id: region.0,
            storage_epoch: epoch.0,
            stored_ranges: ranges.into_iter().map(to_wire).collect(),
            unrecorded_writes,
            ..RegionOutcome::default()
        });
        page_bytes += ENTRY_BYTES + bytes;
        if page_bytes >= PAGE_BYTES {
            break;
        }
    }
    Ok(outcomes)
}

/// Drops each range that lies within a newer one. Returns the others, the newest first.
fn without_superseded(mut ranges: Vec<(Epoch, KeyRange)>) -> Vec<(Epoch, KeyRange)> {
    ranges.sort_by_key(|(epoch, _)| Reverse(*epoch));
    let mut kept: Vec<(Epoch, KeyRange)> = Vec::new();
    for (epoch, range) in ranges {
        if !kept.iter().rev().any(|(_, newer)| contains(newer, &range)) {
            kept.push((epoch, range));
        }
    }
    kept
}

fn contains(outer: &KeyRange, inner: &KeyRange) -> bool {
    outer.keyspace_id == inner.keyspace_id
        && outer.start <= inner.start
        && (outer.end.is_empty() || (!inner.end.is_empty() && inner.end <= outer.end))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn had(epoch: u64, end: &str) -> (Epoch, KeyRange) {
        (Epoch(epoch), KeyRange { keyspace_id: 1, start: b"a".to_vec(), end: end.into(), hashed: false })
    }

    #[test]
    fn only_ranges_within_a_newer_one_are_dropped() {
        let history = vec![had(1, ""), had(2, ""), had(3, "m"), had(4, "f"), had(5, "m"), had(6, "c")];
        assert_eq!(without_superseded(history), [had(6, "c"), had(5, "m"), had(2, "")]);
    }

    #[test]
    fn a_page_is_limited_by_count_and_size_and_must_be_ordered() {
        let regions = |count: u64, end: &str| -> Vec<StoredRegion> {
            let stored =
                |id| StoredRegion { ranges: vec![had(1, end)], ..StoredRegion::new(RegionId(id), Epoch(1)) };
            (1..=count).map(stored).collect()
        };
        assert_eq!(page(regions(1_500, "m"), RegionId(0)).unwrap().len(), PAGE_REGIONS);
        let long = page(regions(1_000, &"m".repeat(256)), RegionId(0)).unwrap();
        assert_eq!(long.len(), PAGE_BYTES.div_ceil(2 * ENTRY_BYTES + 257));
        assert!(page(regions(3, "m"), RegionId(1)).is_err());
        assert!(page(regions(3, "m").into_iter().rev().collect(), RegionId(0)).is_err());
    }
}
