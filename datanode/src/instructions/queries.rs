//! Answers the instructions that change no region: `FindBound`, `CheckTakeOver`, `ListStoredRegions` and `UseCatalog`.

use std::cmp::Reverse;
use std::time::Duration;

use metasrv_core::catalog::{Entry, UNBOUND};
use metasrv_core::id::{Epoch, RegionId};
use metasrv_proto::admin::instruction::Action;
use metasrv_proto::admin::{CheckTakeOver, KeyRange, RegionOutcome, StoredRange};

use crate::abilities::{Catalog, StoredRegion, TakeOverProposal};
use crate::instructions::region_work::catch_panic;
use crate::instructions::split_key::{find_bound, find_hot_key};
use crate::lease::alive_keeper::RegionAliveKeeper;
use crate::region_server::{RegionError, RegionPart, RegionServer};

/// Time limit of a take-over check. An operator's command waits for it.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Time limit for one page of a listing.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of regions in one page of a listing.
const MAX_PAGE_REGIONS: usize = 1_000;

/// Encoded size at which a page of a listing ends. It is small because heartbeats wait behind the reply on
/// the same stream.
const MAX_PAGE_BYTES: usize = 256 << 10;

/// Maximum encoded size of one region's ranges, which cannot span pages. It fits 14,000 ranges with the
/// longest bounds, and is half of the 16 MiB message limit.
const MAX_REGION_BYTES: usize = 8 << 20;

/// Maximum number of entries in a catalog, which cannot span pages. Each has about 30 bytes.
const MAX_CATALOG_ENTRIES: usize = 100_000;

/// Upper bound of the encoded size of a region or a range, without the range's keys.
const ENTRY_BYTES: usize = 48;

/// Returns the reply to a query, or `None` if the instruction is not a query.
pub(crate) async fn answer_query(
    server: &dyn RegionServer,
    keeper: &RegionAliveKeeper,
    installation: u64,
    action: &Action,
) -> Option<Vec<RegionOutcome>> {
    let (region_id, outcomes) = match action {
        Action::FindBound(query) if query.hot_key_only => {
            (query.region_id, Ok(vec![find_hot_key(keeper, RegionId(query.region_id))]))
        }
        Action::FindBound(query) => {
            let region = RegionId(query.region_id);
            let find = async { Ok(vec![find_bound(server, keeper, region, query.by_bytes).await]) };
            (query.region_id, catch_panic(find).await)
        }
        Action::CheckTakeOver(query) => {
            let checked =
                run_with_timeout(CHECK_TIMEOUT, "the take-over check", run_take_over_check(server, query))
                    .await;
            let accepted = RegionOutcome { region_id: query.region_id, ..RegionOutcome::default() };
            (query.region_id, checked.map(|()| vec![accepted]))
        }
        Action::ListStoredRegions(query) => {
            (0, list_stored_regions(server, RegionId(query.after_region_id)).await)
        }
        Action::UseCatalog(query) if query.add.is_empty() => {
            let outcome = |catalog| vec![RegionOutcome { catalog, ..RegionOutcome::default() }];
            (0, list_catalog_for(server, installation).await.map(outcome))
        }
        Action::UseCatalog(query) => {
            let add = run_with_timeout(
                LIST_TIMEOUT,
                "the catalog's write",
                add_entries(server, installation, &query.add),
            );
            (0, add.await.map(|()| vec![RegionOutcome::default()]))
        }
        _ => return None,
    };
    Some(outcomes.unwrap_or_else(|error| {
        vec![RegionOutcome { region_id, error: error.into_message(), ..RegionOutcome::default() }]
    }))
}

async fn run_with_timeout<T>(
    limit: Duration,
    name: &str,
    work: impl Future<Output = Result<T, RegionError>>,
) -> Result<T, RegionError> {
    let done = tokio::time::timeout(limit, catch_panic(work)).await;
    done.map_err(|_| RegionError::new(format!("{name} did not finish within {limit:?}")))?
}

async fn run_take_over_check(server: &dyn RegionServer, query: &CheckTakeOver) -> Result<(), RegionError> {
    let Some(check) = server.abilities().take_over_check else { return Ok(()) };
    let part = query.part.as_ref().and_then(RegionPart::from_wire);
    let part = part.ok_or_else(|| RegionError::new("the take-over check names no range"))?;
    let merge_into = query.merge.then_some(RegionId(query.region_id));
    check.check_take_over(&TakeOverProposal { merge_into, part }).await
}

/// Returns one page of the stored regions above `after`.
pub(crate) async fn list_stored_regions(
    server: &dyn RegionServer,
    after: RegionId,
) -> Result<Vec<RegionOutcome>, RegionError> {
    let recovery = server.abilities().recovery;
    let recovery = recovery.ok_or_else(|| RegionError::new("this datanode cannot list its storage"))?;
    let list = recovery.stored_regions(after, MAX_PAGE_REGIONS);
    build_page(run_with_timeout(LIST_TIMEOUT, "the listing of stored regions", list).await?, after)
}

fn catalog(server: &dyn RegionServer) -> Result<&dyn Catalog, RegionError> {
    server.abilities().catalog.ok_or_else(|| RegionError::new("this datanode's storage has no catalog"))
}

/// Returns the entries of the storage's catalog that this version knows.
pub(crate) async fn list_catalog(server: &dyn RegionServer) -> Result<Vec<String>, RegionError> {
    let mut entries =
        run_with_timeout(LIST_TIMEOUT, "the listing of the catalog", catalog(server)?.entries()).await?;
    entries.retain(|entry| entry == UNBOUND || Entry::parse(entry).is_some());
    if entries.len() > MAX_CATALOG_ENTRIES {
        let count = entries.len();
        return Err(RegionError::new(format!(
            "the catalog has {count} entries, more than one reply can hold"
        )));
    }
    Ok(entries)
}

/// Like [`list_catalog`], for a leader of `installation`. The list shows a storage of another installation as unbound, so
/// that the leader does not take its regions for its own.
async fn list_catalog_for(server: &dyn RegionServer, installation: u64) -> Result<Vec<String>, RegionError> {
    let mut entries = list_catalog(server).await?;
    let read = catalog(server)?.installation();
    let bound = run_with_timeout(LIST_TIMEOUT, "the read of the storage's installation", read).await?;
    if bound != 0 && installation != 0 && bound != installation {
        entries.push(UNBOUND.to_owned());
    }
    Ok(entries)
}

async fn add_entries(
    server: &dyn RegionServer,
    installation: u64,
    entries: &[String],
) -> Result<(), RegionError> {
    let catalog = catalog(server)?;
    // Parsing keeps an entry from naming a path.
    for entry in entries.iter().take(MAX_PAGE_REGIONS).filter_map(|entry| Entry::parse(entry)) {
        catalog.add_entry(installation, &entry.to_string()).await?;
    }
    Ok(())
}

/// Converts the first regions to outcomes, within the limits of a page.
fn build_page(regions: Vec<StoredRegion>, after: RegionId) -> Result<Vec<RegionOutcome>, RegionError> {
    // The next page begins after the last id, so another order would skip regions or never end.
    let ids = std::iter::once(after).chain(regions.iter().map(|stored| stored.region));
    if !ids.is_sorted_by(|a, b| a < b) {
        let why = format!("Recovery::stored_regions must return ascending ids above {after}");
        return Err(RegionError::new(why));
    }
    let (mut outcomes, mut page_bytes) = (Vec::new(), 0);
    for StoredRegion { region, epoch, ranges, unrecorded_writes, .. } in
        regions.into_iter().take(MAX_PAGE_REGIONS)
    {
        let ranges = without_superseded(ranges);
        let bytes: usize = ranges.iter().map(|(_, it)| ENTRY_BYTES + it.start.len() + it.end.len()).sum();
        if bytes > MAX_REGION_BYTES {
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
        if page_bytes >= MAX_PAGE_BYTES {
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

    fn range_at(epoch: u64, end: &str) -> (Epoch, KeyRange) {
        (Epoch(epoch), KeyRange { keyspace_id: 1, start: b"a".to_vec(), end: end.into(), hashed: false })
    }

    #[test]
    fn only_ranges_within_a_newer_one_are_dropped() {
        let history = vec![
            range_at(1, ""),
            range_at(2, ""),
            range_at(3, "m"),
            range_at(4, "f"),
            range_at(5, "m"),
            range_at(6, "c"),
        ];
        assert_eq!(without_superseded(history), [range_at(6, "c"), range_at(5, "m"), range_at(2, "")]);
    }

    #[test]
    fn a_page_is_limited_by_count_and_size_and_must_be_ordered() {
        let regions = |count: u64, end: &str| -> Vec<StoredRegion> {
            let stored = |id| StoredRegion {
                ranges: vec![range_at(1, end)],
                ..StoredRegion::new(RegionId(id), Epoch(1))
            };
            (1..=count).map(stored).collect()
        };
        assert_eq!(build_page(regions(1_500, "m"), RegionId(0)).unwrap().len(), MAX_PAGE_REGIONS);
        let long = build_page(regions(1_000, &"m".repeat(256)), RegionId(0)).unwrap();
        assert_eq!(long.len(), MAX_PAGE_BYTES.div_ceil(2 * ENTRY_BYTES + 257));
        assert!(build_page(regions(3, "m"), RegionId(1)).is_err());
        assert!(build_page(regions(3, "m").into_iter().rev().collect(), RegionId(0)).is_err());
    }
}
