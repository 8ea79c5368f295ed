//! Finds a log object that was emptied, which the engine takes for a fence, or that was cut to less than a footer.
//!
//! A fence is empty. Each batch has the next sequence number, so an emptied object also leaves a gap in the numbers of its
//! neighbours. The last object has no successor, so only the served state that metasrv remembers shows its loss.

use std::collections::BTreeMap;
use std::iter::once;
use std::ops::RangeInclusive;
use std::sync::Arc;

use datanode::RegionId;
use futures_util::future::{OptionFuture, try_join_all};
use object_store::memory::InMemory;
use object_store::{ObjectMeta, ObjectStoreExt as _};
use slatedb::WalReader;

use crate::bucket::Bucket;
use crate::error::Error;

/// The size of a table's footer. An object that is no larger has no rows.
const FOOTER_BYTES: u64 = 10;

/// Returns the number of a cut object among `logs`, which follow tables with the sequence numbers up to `flushed_seq`.
///
/// The result is wrong if the database's owner has flushed and deleted objects since the listing.
pub(crate) async fn find(
    bucket: &Bucket,
    region: RegionId,
    path: &str,
    logs: &BTreeMap<u64, ObjectMeta>,
    flushed_seq: u64,
) -> Result<Option<u64>, Error> {
    if let Some((number, _)) = logs.iter().find(|(_, log)| (1..=FOOTER_BYTES).contains(&log.size)) {
        return Ok(Some(*number));
    }
    let written: Vec<u64> = logs.iter().filter(|(_, log)| log.size > 0).map(|(number, _)| *number).collect();
    let read = |number: u64| sequence_numbers(bucket, region, path, number);
    let check = |(previous, number): (Option<u64>, u64)| async move {
        let (before, after) = tokio::join!(OptionFuture::from(previous.map(read)), read(number));
        let before = before.transpose()?.unwrap_or(Some(0..=0));
        let is_whole = before
            .zip(after?)
            .is_some_and(|(before, after)| *after.start() <= flushed_seq.max(*before.end()) + 1);
        Ok::<_, Error>((!is_whole).then_some(number - 1))
    };
    let mut neighbours: Vec<(Option<u64>, u64)> =
        once(None).chain(written.iter().copied().map(Some)).zip(written.iter().copied()).collect();
    neighbours.retain(|(_, number)| logs.get(&(number - 1)).is_some_and(|log| log.size == 0));
    Ok(try_join_all(neighbours.into_iter().map(check)).await?.into_iter().flatten().next())
}

/// Returns the sequence numbers in a log object, or `None` if it is gone. Reads it with one request, where the engine's
/// reader would need several.
async fn sequence_numbers(
    bucket: &Bucket,
    region: RegionId,
    path: &str,
    number: u64,
) -> Result<Option<RangeInclusive<u64>>, Error> {
    let (copy, failed) = (Arc::new(InMemory::new()), |error| Error::from_engine(region, &error));
    let location = format!("{path}/wal/{number:020}.sst").into();
    let bytes = match bucket.get(&location).await {
        Err(object_store::Error::NotFound { .. }) => return Ok(None),
        found => found?.bytes().await?,
    };
    copy.put(&location, bytes.into()).await?;
    let (mut rows, mut seqs) =
        (WalReader::new(path, copy).get(number).iterator().await.map_err(failed)?, None);
    while let Some(row) = rows.next().await.map_err(failed)? {
        let (first, last) = seqs.map_or((row.seq, row.seq), RangeInclusive::into_inner);
        seqs = Some(first.min(row.seq)..=last.max(row.seq));
    }
    Ok(seqs)
}
