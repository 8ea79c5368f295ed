//! Followers, which keep a region's tables in the block cache for the time after a promotion.
//!
//! A follower only reads. It takes no checkpoint, so it neither changes the writer's manifest nor delays the collection of garbage. It
//! does not read the log, and so serves no reads.
//!
//! All followers of a process share half of the cache equally. Within its share, a follower first loads the index and filter of each
//! table, and then the blocks of whole tables, newest first.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use async_trait::async_trait;
use datanode::{Epoch, FollowOutcome, RegionId};
use object_store::ObjectStoreExt as _;
use parking_lot::Mutex;
use slatedb::config::DbReaderOptions;
use slatedb::db_cache::{CacheKind, CachedEntry, CachedKey, DbCache};
use slatedb::manifest::{SsTableId, SsTableView};
use slatedb::{CacheTarget, DbCacheManagerOps as _, DbReader, DbReaderMode, SstReader, VersionedManifest};
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::bucket::Bucket;
use crate::error::Error;
use crate::keys::Span;
use crate::node::Node;
use crate::{records, sizes};

/// Bytes of blocks that one request fetches. They are in memory beside the cache until they are decoded.
const CHUNK_BYTES: u64 = 4 << 20;

/// The interval at which a reader would poll the manifest. A reader is closed long before that.
const READER_POLL_INTERVAL: Duration = Duration::from_secs(3_600);

/// The followers of one process, and their shares of the cache.
#[derive(Default)]
pub(crate) struct Followers {
    /// Each follower, with the bytes of the cache that it has reserved.
    copies: BTreeMap<RegionId, (Arc<Follower>, u64)>,
    /// The sum of all reservations.
    reserved: u64,
}

/// One follower. Its lock is held for a whole follow.
pub(crate) type Follower = tokio::sync::Mutex<Warmed>;

/// The manifest that a follower has last read, and the parts of its tables that the follower has loaded.
#[derive(Default)]
pub(crate) struct Warmed {
    seen: Option<Seen>,
    /// The cache entries that each loaded part has added.
    loaded: BTreeMap<Part, Vec<CachedKey>>,
}

struct Seen {
    path: String,
    manifest: VersionedManifest,
    /// A time at which `manifest` was still the newest.
    newest_at: Instant,
}

/// The unit of loading and eviction.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Part {
    table: SsTableId,
    /// The keys whose blocks are loaded. `None` stands for the table's index and filter.
    blocks: Option<Span>,
}

impl Followers {
    pub fn get_or_insert(&mut self, region: RegionId) -> Arc<Follower> {
        Arc::clone(&self.copies.entry(region).or_default().0)
    }

    /// Ends a follower and its reservation. Its entries stay in the cache unless the caller [evicts](evict) them.
    pub fn remove(&mut self, region: RegionId) -> Option<Arc<Follower>> {
        let (follower, bytes) = self.copies.remove(&region)?;
        self.reserved -= bytes;
        Some(follower)
    }

    /// Returns the parts that fit into the follower's share of `budget`, and reserves their bytes.
    ///
    /// Shares shrink when followers are added. A new follower gets its full share once the others have followed again.
    fn reserve(&mut self, region: RegionId, budget: u64, parts: Vec<(Part, u64)>) -> Vec<Part> {
        let count = self.copies.len() as u64;
        let Some((_, own)) = self.copies.get_mut(&region) else { return Vec::new() };
        self.reserved -= std::mem::take(own);
        let share = (budget / count).min(budget.saturating_sub(self.reserved));
        let mut chosen = Vec::new();
        for (part, bytes) in parts {
            if own.saturating_add(bytes) <= share {
                *own += bytes;
                chosen.push(part);
            }
        }
        self.reserved += *own;
        chosen
    }
}

/// Loads the tables that the region has gained, and evicts those that it has lost. All requests go through `bucket`.
///
/// No data becomes visible, so the epoch is checked first, in the request that also finds the database.
pub(crate) async fn follow(
    node: &Node,
    bucket: &Bucket,
    (region, epoch): (RegionId, Epoch),
    follower: &Follower,
) -> Result<FollowOutcome, Error> {
    let mut warmed = follower.lock().await;
    let record = records::load(bucket, region).await?.record;
    if record.epoch != epoch.0 {
        return Ok(FollowOutcome::OtherEpoch(Epoch(record.epoch)));
    }
    let Some(path) = &record.database else { return Ok(FollowOutcome::Current) };
    let (Warmed { seen, loaded }, began, mut reader) = (&mut *warmed, Instant::now(), None);
    let is_newest = match seen.as_ref().filter(|seen| seen.path == *path) {
        Some(seen) => is_newest(node, bucket, seen).await?,
        None => false,
    };
    let seen = match seen {
        Some(seen) if is_newest => seen,
        _ => {
            let manifest = reader.insert(Reader::open(node, bucket, region, path).await?).db.manifest();
            node.loads.fetch_add(u64::from(seen.is_none()), Relaxed);
            seen.insert(Seen { path: path.clone(), manifest, newest_at: began })
        }
    };
    seen.newest_at = began;
    let parts = parts_by_priority(&seen.manifest, &record.span());
    let wanted = node.followers.lock().reserve(region, node.options.cache_capacity() / 2, parts);
    let stale: Vec<_> =
        loaded.extract_if(.., |part, _| !wanted.contains(part)).flat_map(|(_, keys)| keys).collect();
    remove_entries(node, stale).await;
    for part in wanted {
        if loaded.contains_key(&part) {
            continue;
        }
        let reader = match &mut reader {
            Some(reader) => reader,
            none => none.insert(Reader::open(node, bucket, region, path).await?),
        };
        reader.load(bucket, seen, &part).await.map_err(|error| Error::from_engine(region, &error))?;
        loaded.insert(part, std::mem::take(&mut reader.cache.inserted.lock()));
    }
    Ok(FollowOutcome::Current)
}

/// Removes a closed follower's entries from the cache.
pub(crate) async fn evict(node: Arc<Node>, follower: Arc<Follower>) {
    let loaded = std::mem::take(&mut follower.lock().await.loaded);
    remove_entries(&node, loaded.into_values().flatten().collect()).await;
}

/// A full cache admits a block only if it is read more often than the one it displaces. Blocks of replaced tables would therefore keep
/// their successors out.
async fn remove_entries(node: &Node, keys: Vec<CachedKey>) {
    for key in keys {
        node.engines.cache.remove(&key).await;
    }
}

/// Returns whether the manifest is known to have no successor. One HEAD costs a twelfth of a listing.
async fn is_newest(node: &Node, bucket: &Bucket, seen: &Seen) -> Result<bool, Error> {
    // A successor that is older than `gc_delay` may be deleted already.
    if seen.newest_at.elapsed() > node.options.gc_delay / 2 {
        return Ok(false);
    }
    let next = format!("{}/manifest/{:020}.manifest", seen.path, seen.manifest.id().saturating_add(1));
    match bucket.head(&next.into()).await {
        Ok(_) => Ok(false),
        Err(object_store::Error::NotFound { .. }) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

/// Returns the parts of all tables within `span`, each with an upper bound of its size.
fn parts_by_priority(manifest: &VersionedManifest, span: &Span) -> Vec<(Part, u64)> {
    let (mut parts, mut blocks) = (Vec::new(), Vec::new());
    // The manifest lists the newest table first.
    for view in manifest.all_sst_views() {
        let Some(visible) = sizes::visible(view, span) else { continue };
        let (table, metadata) =
            (view.sst.id, view.sst.info.index_len.saturating_add(view.sst.info.filter_len));
        parts.push((Part { table, blocks: None }, metadata));
        blocks.push((Part { table, blocks: Some(visible) }, view.estimate_size().saturating_sub(metadata)));
    }
    parts.append(&mut blocks);
    parts
}

/// A read-only view of a database's tables. Dropping it ends its background task.
struct Reader {
    db: Arc<DbReader>,
    cache: Arc<RecordingCache>,
    runtime: Handle,
}

impl Reader {
    async fn open(node: &Node, bucket: &Bucket, region: RegionId, path: &str) -> Result<Reader, Error> {
        let cache =
            Arc::new(RecordingCache { shared: Arc::clone(&node.engines.cache), inserted: Mutex::default() });
        let options = DbReaderOptions {
            manifest_poll_interval: READER_POLL_INTERVAL,
            skip_wal_replay: true,
            // The next follow retries.
            object_store_max_retries: Some(0),
            ..DbReaderOptions::default()
        };
        let builder = DbReader::builder(path.to_owned(), bucket.as_store())
            // The default mode writes a checkpoint into the writer's manifest.
            .with_reader_mode(DbReaderMode::FollowLatest)
            .with_options(options)
            .with_db_cache(cache.clone(), 0)
            .with_system_clock(Arc::clone(&node.engines.clock))
            .with_seed(rand::random());
        let db = builder.build().await.map_err(|error| Error::from_engine(region, &error))?;
        Ok(Reader { db: Arc::new(db), cache, runtime: node.runtime.clone() })
    }

    async fn load(&self, bucket: &Bucket, seen: &Seen, part: &Part) -> Result<(), slatedb::Error> {
        let view = seen.manifest.all_sst_views().find(|view| view.sst.id == part.table);
        let targets = match view.zip(part.blocks.as_ref()) {
            Some((view, span)) => self.chunks(bucket, seen, view, span).await?,
            None => vec![CacheTarget::Index, CacheTarget::Filters],
        };
        self.db.warm_sst(part.table, &targets).await
    }

    /// Divides the table's blocks within `span` into key ranges of about [`CHUNK_BYTES`].
    async fn chunks(
        &self,
        bucket: &Bucket,
        seen: &Seen,
        view: &SsTableView,
        span: &Span,
    ) -> Result<Vec<CacheTarget>, slatedb::Error> {
        let path = sizes::table_path(&seen.manifest, view).unwrap_or(&seen.path);
        let file = SstReader::new(path, bucket.as_store(), Some(self.cache.clone()), None)
            .open_with_handle(view.sst.clone())?;
        let groups = sizes::blocks(file, span.clone(), CHUNK_BYTES).await?;
        let inner = groups.iter().skip(1).map(|(first, _)| first);
        let bounds: Vec<&Vec<u8>> = [&span.start].into_iter().chain(inner).chain([&span.end]).collect();
        Ok(bounds
            .iter()
            .zip(bounds.iter().skip(1))
            .map(|(start, end)| CacheTarget::data::<&Vec<u8>, _>(*start..*end))
            .collect())
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let (db, cache) = (Arc::clone(&self.db), Arc::clone(&self.cache));
        self.runtime.spawn(async move {
            // A reader has nothing to write, so an error loses nothing.
            let _ = db.close().await;
            // These entries belong to a part whose load was interrupted. No follower would ever evict them.
            let orphans = std::mem::take(&mut *cache.inserted.lock());
            for key in orphans {
                cache.shared.remove(&key).await;
            }
        });
    }
}

/// The shared cache, with a list of the entries that were added through this handle.
struct RecordingCache {
    shared: Arc<dyn DbCache>,
    inserted: Mutex<Vec<CachedKey>>,
}

#[async_trait]
impl DbCache for RecordingCache {
    async fn get(&self, kind: CacheKind, key: &CachedKey) -> Result<Option<CachedEntry>, slatedb::Error> {
        self.shared.get(kind, key).await
    }

    async fn insert(&self, key: CachedKey, value: CachedEntry) {
        self.inserted.lock().push(key.clone());
        self.shared.insert(key, value).await;
    }

    async fn remove(&self, key: &CachedKey) {
        self.shared.remove(key).await;
    }

    fn entry_count(&self) -> u64 {
        self.shared.entry_count()
    }
}
