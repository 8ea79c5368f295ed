//! Lists the regions for metasrv's recovery, and for the comparison of an open with the records.

use async_trait::async_trait;
use datanode::{Recovery, RegionError, RegionId, StoredRegion};

use crate::error::Error;
use crate::node::Node;
use crate::record::Record;
use crate::usage::Usage;
use crate::{catalog, identity, records};

/// The records of a bucket, for a caller that already runs on the engine's runtime with a time limit.
pub(crate) struct Records<'a>(pub &'a Node);

#[async_trait]
impl Recovery for Records<'_> {
    async fn stored_regions(&self, after: RegionId, limit: usize) -> Result<Vec<StoredRegion>, RegionError> {
        Ok(stored_regions(self.0, after, limit).await?)
    }

    async fn stored_region(&self, region: RegionId) -> Result<Option<StoredRegion>, RegionError> {
        Ok(stored_region(self.0, region).await?)
    }
}

/// Describes one region, if it has a record.
pub(crate) async fn stored_region(node: &Node, region: RegionId) -> Result<Option<StoredRegion>, Error> {
    let stored = records::load(node.bucket(), region).await?;
    Ok(stored.version.map(|_| stored.record.describe(region)))
}

/// Describes up to `limit` regions above `after`. A damaged record is listed without ranges, so only its own keys are affected.
pub(crate) async fn stored_regions(
    node: &Node,
    after: RegionId,
    limit: usize,
) -> Result<Vec<StoredRegion>, Error> {
    identity::verify(node.bucket(), &node.stored_id).await?;
    let records = records::load_all(node.bucket(), after, limit).await?;
    for why in records.values().filter_map(|record| record.as_ref().err()) {
        tracing::warn!("listing the regions without a record: {why}");
    }
    if let Some(why) = records.values().find_map(|record| record.as_ref().err())
        && let Some(source) = source_without_taker(node).await?
    {
        return Err(Error::Invalid(format!(
            "{why}. It may have the newer values of the keys of region {source}"
        )));
    }
    let describe = |(id, stored): (&RegionId, &Result<records::Versioned, String>)| {
        stored.as_ref().map_or(&Record::default(), |stored| &stored.record).describe(*id)
    };
    Ok(records.iter().map(describe).collect())
}

/// Finds a region that has given its keys to a merge which no intact record shows. Recovery would serve its outdated values.
async fn source_without_taker(node: &Node) -> Result<Option<RegionId>, Error> {
    let records = records::load_all(node.bucket(), RegionId(0), usize::MAX).await?;
    let intact = || records.iter().filter_map(|(id, stored)| Some((*id, &stored.as_ref().ok()?.record)));
    let usage = Usage::new(intact().map(|(_, record)| record), &catalog::entries(node.bucket()).await?);
    let has_given =
        |record: &Record| record.range().is_some() && (record.owner.is_none() || !record.taken.is_empty());
    let mut sources = intact().filter(|(_, record)| !record.deleted && has_given(record));
    Ok(sources
        .find(|(id, record)| !usage.is_dropped(*id, record) && !usage.is_replaced(record))
        .map(|(id, _)| id))
}
