//! Measures a region from the indexes of its tables.
//!
//! After a split both regions refer to the same tables, so the engine's own estimate would give each the whole size. These functions
//! count only the blocks within a region's range. Overwritten values count until they are compacted.

use std::sync::Arc;

use datanode::{Halves, KeyRange};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use slatedb::manifest::SsTableView;
use slatedb::{SstFile, SstReader, VersionedManifest};

use crate::engine::{Engine, Engines};
use crate::keys::{self, Span};

/// Indexes that are read at the same time.
const CONCURRENT_READS: usize = 16;

/// The number of samples from which a split key is chosen.
const SAMPLES: u64 = 4_096;

/// A region up to this size is measured by its keys. Its indexes have too few entries.
const SCAN_BYTES: u64 = 1 << 20;

/// Returns the keys from the table's first to its last.
pub(crate) fn extent(table: &SsTableView) -> Span {
    let (info, all) = (&table.sst.info, Span::all());
    let start = info.first_entry.as_ref().map_or(all.start, |key| key.to_vec());
    Span { start, end: info.last_entry.as_ref().map_or(all.end, |key| [key.as_ref(), &[0]].concat()) }
}

/// Returns the keys of `span` that this view of a table shows.
pub(crate) fn visible(table: &SsTableView, span: &Span) -> Option<Span> {
    use std::ops::{Bound, RangeBounds as _};
    let mut span = extent(table).intersect(span)?;
    if let Some(range) = table.visible_range() {
        if let Bound::Included(start) | Bound::Excluded(start) = range.start_bound() {
            span.start = span.start.max(start.to_vec());
        }
        if let Bound::Included(end) | Bound::Excluded(end) = range.end_bound() {
            span.end = span.end.min(end.to_vec());
        }
    }
    Span::new(&span.start, &span.end)
}

/// Estimates the bytes within `span` without any request. A table that crosses a bound counts half.
pub(crate) fn estimate(manifest: &VersionedManifest, span: &Span) -> u64 {
    let bytes = |table: &SsTableView| {
        Some(table.estimate_size() / if visible(table, span)? == extent(table) { 1 } else { 2 })
    };
    manifest.all_sst_views().filter_map(bytes).sum()
}

/// Returns the path of the ancestor that stores a table, or `None` if the database itself does.
pub(crate) fn table_path<'a>(manifest: &'a VersionedManifest, table: &SsTableView) -> Option<&'a str> {
    let owner = manifest.external_dbs().iter().find(|parent| parent.sst_ids.contains(&table.sst.id));
    owner.map(|parent| parent.path.as_ref())
}

fn open_table(
    engines: &Engines,
    engine: &Engine,
    manifest: &VersionedManifest,
    table: &SsTableView,
) -> Result<SstFile, slatedb::Error> {
    let path = table_path(manifest, table).unwrap_or(&engine.path);
    SstReader::new(path, engine.bucket().as_store(), Some(Arc::clone(&engines.cache)), None)
        .open_with_handle(table.sst.clone())
}

/// Returns the first key and the size of the table's blocks within `span`, in groups of at least `step` bytes.
pub(crate) async fn blocks(
    file: SstFile,
    span: Span,
    step: u64,
) -> Result<Vec<(Vec<u8>, u64)>, slatedb::Error> {
    let index = file.index().await?;
    let info = file.info();
    let data_end =
        if info.filter_len > 0 { info.filter_offset.min(info.index_offset) } else { info.index_offset };
    let mut groups: Vec<(Vec<u8>, u64)> = Vec::new();
    for (number, (offset, key)) in index.iter().enumerate() {
        // The first block's entry may be empty.
        let key = if number == 0 { info.first_entry.as_deref().unwrap_or(key) } else { key };
        let bytes = index.get(number + 1).map_or(data_end, |(next, _)| next).saturating_sub(offset);
        match groups.last_mut() {
            _ if !span.has(key) => {}
            Some((_, group)) if *group < step => *group += bytes,
            _ => groups.push((key.to_vec(), bytes)),
        }
    }
    Ok(groups)
}

/// Returns the bytes within `span`. Reads the indexes of the tables that cross a bound.
pub(crate) async fn measure(
    engines: &Engines,
    engine: &Engine,
    manifest: &VersionedManifest,
    span: &Span,
) -> Result<u64, slatedb::Error> {
    let (mut bytes, mut reads) = (0, Vec::new());
    for table in manifest.all_sst_views() {
        match visible(table, span) {
            Some(part) if part == extent(table) => bytes += table.estimate_size(),
            Some(part) => reads.push(blocks(open_table(engines, engine, manifest, table)?, part, u64::MAX)),
            None => {}
        }
    }
    let parts: Vec<_> = stream::iter(reads).buffer_unordered(CONCURRENT_READS).try_concat().await?;
    Ok(bytes + parts.iter().map(|(_, bytes)| bytes).sum::<u64>())
}

/// Returns whether at least a sixth of the rows are tombstones. A compaction then frees at least a fifth of the values.
pub(crate) async fn has_many_tombstones(
    engines: &Engines,
    engine: &Engine,
    manifest: &VersionedManifest,
) -> Result<bool, slatedb::Error> {
    let (mut rows, mut tombstones) = (0, 0);
    for table in manifest.all_sst_views().cloned().collect::<Vec<_>>() {
        if let Some(stats) = open_table(engines, engine, manifest, &table)?.stats().await? {
            rows += stats.num_rows();
            tombstones += stats.num_deletes;
        }
    }
    Ok(tombstones > 0 && tombstones * 6 >= rows)
}

/// Divides the data within `range` into two parts of equal size. The memtable must be flushed.
pub(crate) async fn halves(
    engines: &Engines,
    engine: &Engine,
    range: &KeyRange,
    span: &Span,
) -> Result<Halves, slatedb::Error> {
    let manifest = engine.db.manifest();
    let bytes = estimate(&manifest, span);
    let mut samples = Vec::new();
    if bytes <= SCAN_BYTES {
        let options = slatedb::config::ScanOptions::new().with_read_ahead_bytes(SCAN_BYTES as usize);
        let mut pairs = engine.db.scan_with_options(span.start.clone()..span.end.clone(), &options).await?;
        while let Some(pair) = pairs.next().await? {
            samples.push((pair.key.to_vec(), (pair.key.len() + pair.value.len()) as u64));
        }
    } else {
        let mut reads = Vec::new();
        for table in manifest.all_sst_views() {
            if let Some(part) = visible(table, span) {
                reads.push(blocks(open_table(engines, engine, &manifest, table)?, part, bytes / SAMPLES));
            }
        }
        samples = stream::iter(reads).buffer_unordered(CONCURRENT_READS).try_concat().await?;
    }
    let places: Vec<(Vec<u8>, u64)> =
        samples.iter().map(|(key, bytes)| (keys::place(key, range.hashed), *bytes)).collect();
    // These are already hashes in a hash keyspace, and must not be hashed again.
    let by_place = KeyRange { hashed: false, ..range.clone() };
    Ok(Halves::from_sizes(&by_place, places.iter().map(|(place, bytes)| (place.as_slice(), *bytes))))
}
