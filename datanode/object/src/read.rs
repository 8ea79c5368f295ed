//! Gets and scans. They show only durable writes, and leave it to a [`ReadGuard`](datanode::ReadGuard) to prove that they are current.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use datanode::{NotWritable, RegionId};
use slatedb::config::{DurabilityLevel, ReadOptions, ScanOptions};
use tokio::time::Instant;

use crate::error::Error;
use crate::keys::{self, Span};
use crate::node::Node;
use crate::region::Claim;

/// The limits of one page. The last pair may exceed the bytes.
const PAGE_PAIRS: usize = 1_000;
const PAGE_BYTES: usize = 1 << 20;

/// The result of a scan.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Page {
    /// Keys with their values.
    pub pairs: Vec<(Bytes, Bytes)>,
    /// Whether the region has more pairs after these.
    pub more: bool,
}

fn begin(node: &Node, id: RegionId) -> Result<Arc<Claim>, Error> {
    let region = node.region(id)?;
    region.reads.fetch_add(1, Relaxed);
    region.claim().ok_or(Error::NotWritable(NotWritable::NotOpen(id)))
}

/// A read that was cut off by a split, a merge or a close is refused, so that a router repeats it.
fn failure(node: &Node, id: RegionId, claim: &Claim, error: &slatedb::Error) -> Error {
    let error = if claim.is_open() { Error::from_engine(id, error) } else { NotWritable::NotOpen(id).into() };
    if let (Error::Missing { .. }, Ok(region)) = (&error, node.region(id)) {
        region.schedule.lock().verify_at.get_or_insert_with(Instant::now);
    }
    error
}

pub(crate) async fn get(node: &Node, id: RegionId, key: &[u8]) -> Result<Option<Bytes>, Error> {
    let claim = begin(node, id)?;
    let key = keys::encode(key, claim.record().is_hashed());
    if !claim.record().span().has(&key) {
        return Err(Error::OutOfRange(id));
    }
    let Some(engine) = &claim.engine else { return Ok(None) };
    let options = ReadOptions::new().with_durability_filter(DurabilityLevel::Remote);
    engine.db.get_with_options(key, &options).await.map_err(|error| failure(node, id, &claim, &error))
}

pub(crate) async fn scan(node: &Node, id: RegionId, start: &[u8], limit: usize) -> Result<Page, Error> {
    let claim = begin(node, id)?;
    let (span, hashed) = (claim.record().span(), claim.record().is_hashed());
    let rest = Span::new(keys::scan_start(start, hashed).as_ref().max(span.start.as_slice()), &span.end);
    let Some((engine, rest)) = claim.engine.as_ref().zip(rest) else { return Ok(Page::default()) };
    let limit = if limit == 0 { PAGE_PAIRS } else { limit.min(PAGE_PAIRS) };
    let options = ScanOptions::new()
        .with_durability_filter(DurabilityLevel::Remote)
        .with_read_ahead_bytes((limit << 10).min(PAGE_BYTES / 4));
    let read = async {
        let mut pairs =
            engine.db.scan_with_options(rest.start..rest.end, &options.with_cache_blocks(true)).await?;
        let (mut page, mut bytes) = (Page::default(), 0);
        while let Some(pair) = pairs.next().await? {
            if page.pairs.len() == limit || bytes >= PAGE_BYTES {
                page.more = true;
                break;
            }
            bytes += pair.key.len() + pair.value.len();
            page.pairs.push((keys::decode(&pair.key, hashed), pair.value));
        }
        Ok(page)
    };
    read.await.map_err(|error| failure(node, id, &claim, &error))
}
