//! One open SlateDB database, with the settings that this storage relies on.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use datanode::{Epoch, RegionId};
use futures_util::TryStreamExt as _;
use metasrv_core::guard::Rule;
use object_store::{ObjectMeta, ObjectStore as _};
use parking_lot::Mutex;
use slatedb::admin::Admin;
use slatedb::config::{CloseOptions, EpochClaim, FlushOptions, FlushType, Settings, SstBlockSize};
use slatedb::db_cache::DbCache;
use slatedb::db_cache::moka::{MokaCache, MokaCacheOptions};
use slatedb::manifest::SsTableId;
use slatedb::{CloseReason, Db, DbStatus, ErrorKind, VersionedManifest};
use slatedb_common::clock::SystemClock;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use crate::bucket::{Bucket, CancelOnDrop, number};
use crate::clock::DatabaseClock;
use crate::error::Error;
use crate::options::Options;
use crate::records::MAX_CONFLICTS;
use crate::{cut_logs, keys, names};

/// The folder of all databases.
pub(crate) const FOLDER: &str = "db";

/// A larger block makes the indexes smaller, and a bucket returns it just as fast.
pub(crate) const BLOCK_SIZE: SstBlockSize = SstBlockSize::Block16Kib;

/// The memtable is flushed at this size, or after this many log objects. A successor has to replay about that much.
const FLUSH_BYTES: u64 = 16 << 20;
const FLUSH_LOG_OBJECTS: u64 = 64;

/// Each open flushes the log up to its own fence. This many of those fences are told apart from flushed writes.
const FLUSHED_FENCES: u64 = 16;

/// At this number of level-0 tables, flushes wait for a compaction.
pub(crate) const MAX_L0_TABLES: usize = 64;

/// The bucket, clock, cache and settings that all databases of one process share.
pub(crate) struct Engines {
    pub bucket: Bucket,
    pub clock: Arc<dyn SystemClock>,
    /// Tables have unique ids, so all databases use one scope, and a clone finds its parent's blocks.
    pub cache: Arc<dyn DbCache>,
    settings: Settings,
    /// The bytes in all memtables.
    unflushed: Arc<AtomicU64>,
}

/// An open database. Dropping it closes the database without a flush: every acknowledged write is in the log.
pub(crate) struct Engine {
    pub db: Db,
    pub path: String,
    /// The ids of replaced tables that the engine's collector skips.
    pub replaced_tables: Mutex<BTreeSet<SsTableId>>,
    region: RegionId,
    scope: CancelOnDrop,
    status: watch::Receiver<DbStatus>,
    /// Whether the region's record has named this database after the database was opened.
    pub is_confirmed: AtomicBool,
    /// The sequence number of the last write that was in the database when it was opened.
    replayed_seq: u64,
    activity: Mutex<Activity>,
    all_unflushed: Arc<AtomicU64>,
    is_flushing: AtomicBool,
    runtime: Handle,
}

/// The newest manifest of a database, and the log objects that follow it.
pub(crate) struct Tail {
    pub manifest: VersionedManifest,
    /// In ascending order, and without a gap.
    pub logs: Vec<ObjectMeta>,
    /// As [`Head::last_log`].
    last_log: u64,
}

/// What an opener reads from a database before it claims the region.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Head {
    /// The engine's own writer epoch.
    pub writer_epoch: u64,
    /// No log object with writes has a higher number.
    pub last_log: u64,
}

/// The writes through one engine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Activity {
    pub unflushed_bytes: u64,
    pub unflushed_log_objects: u64,
    pub unflushed_deletes: u64,
    pub has_deleted: bool,
    pub last_write: Instant,
    /// The last time that a memtable was flushed because of its size.
    pub last_large_flush: Option<Instant>,
}

/// Returns an unused path for a database that is created under `epoch`.
pub(crate) fn fresh_path(region: RegionId, epoch: Epoch) -> String {
    format!("{FOLDER}/{region}/{epoch}-{:016x}", rand::random::<u64>())
}

/// The inverse of [`fresh_path`].
pub(crate) fn parse_path(path: &str) -> Option<(RegionId, Epoch)> {
    let (region, name) = path.strip_prefix(FOLDER)?.strip_prefix('/')?.split_once('/')?;
    let (epoch, _) = name.split_once('-').filter(|(_, random)| names::is_hex(random, 16))?;
    Some((RegionId(names::plain_number(region)?), Epoch(names::plain_number(epoch)?)))
}

/// Returns the paths of a region's databases.
pub(crate) async fn list_databases(bucket: &Bucket, region: RegionId) -> Result<Vec<String>, Error> {
    let folders =
        bucket.list_with_delimiter(Some(&format!("{FOLDER}/{region}").into())).await?.common_prefixes;
    Ok(folders.into_iter().map(String::from).filter(|path| parse_path(path).is_some()).collect())
}

impl Engines {
    pub fn new(bucket: Bucket, clock: Arc<dyn SystemClock>, options: &Options) -> Engines {
        let cache = MokaCache::new_with_opts(MokaCacheOptions {
            max_capacity: options.cache_capacity(),
            ..MokaCacheOptions::default()
        });
        let settings = Settings {
            // `commit.rs` flushes the log, and `compaction.rs` compacts and collects.
            flush_interval: None,
            compactor_options: None,
            garbage_collector_options: None,
            // A writer must see a new manifest well before the tables of the old one are deleted.
            manifest_poll_interval: options.gc_delay / 3,
            l0_sst_size_bytes: 4 * FLUSH_BYTES as usize,
            max_unflushed_bytes: 8 * FLUSH_BYTES as usize,
            l0_max_ssts: MAX_L0_TABLES,
            l0_max_ssts_per_key: MAX_L0_TABLES,
            min_filter_keys: 16,
            ..Settings::default()
        };
        Engines { bucket, clock, cache: Arc::new(cache), settings, unflushed: Arc::default() }
    }

    pub fn unflushed_bytes(&self) -> u64 {
        self.unflushed.load(Relaxed)
    }

    pub fn admin(&self, path: &str) -> Admin {
        self.admin_through(&self.bucket, path)
    }

    pub fn admin_through(&self, bucket: &Bucket, path: &str) -> Admin {
        Admin::builder(path, bucket.as_store())
            .with_system_clock(Arc::clone(&self.clock))
            .with_seed(rand::random())
            .build()
    }

    /// Reads the latest manifest of a database.
    pub async fn manifest(&self, region: RegionId, path: &str) -> Result<Option<VersionedManifest>, Error> {
        self.admin(path).read_manifest(None).await.map_err(|error| Error::from_engine(region, &error))
    }

    /// Reads the head of a database. Fails as [`Engines::tail`] does.
    pub async fn head(&self, region: RegionId, path: &str) -> Result<Head, Error> {
        let Tail { manifest, last_log, .. } = self.tail(region, path).await?;
        Ok(Head { writer_epoch: manifest.writer_epoch(), last_log })
    }

    /// Reads the end of a database. Fails if the database is gone, or its log has a gap or a cut object.
    ///
    /// The engine would put its fence into a gap, and silently drop the writes behind it. It takes an emptied object for a fence.
    pub async fn tail(&self, region: RegionId, path: &str) -> Result<Tail, Error> {
        let missing = |why: String| Error::Missing { region, why };
        let mut listed = None;
        // The database's owner may delete old objects meanwhile, so a finding counts only if the manifest has stayed the same.
        for _ in 0..MAX_CONFLICTS {
            let manifests = self.list_numbered(path, "manifest", 0).await?;
            let newest =
                *manifests.keys().next_back().ok_or_else(|| missing(format!("{path} has no manifest")))?;
            let manifest = self
                .admin(path)
                .read_manifest(Some(newest))
                .await
                .map_err(|error| Error::from_engine(region, &error))?;
            let Some(manifest) = manifest else { continue };
            let flushed = manifest.replay_after_wal_id();
            let mut older = self.list_numbered(path, "wal", flushed.saturating_sub(FLUSHED_FENCES)).await?;
            let logs = older.split_off(&(flushed + 1));
            let finding = match (flushed + 1..).zip(logs.keys()).find(|(expected, found)| expected != *found)
            {
                Some((gap, _)) => {
                    let all = logs.keys().next_back().map_or(0, |last| last - flushed);
                    Some((
                        gap,
                        format!(
                            "is missing. The log lacks {} of its {all} objects, and only their writes are lost",
                            all - logs.len() as u64
                        ),
                    ))
                }
                None => {
                    let cut =
                        cut_logs::find(&self.bucket, region, path, &logs, manifest.last_l0_seq()).await?;
                    cut.map(|number| {
                        (
                            number,
                            "is cut, or an empty object just before it is. Only their writes are lost"
                                .to_owned(),
                        )
                    })
                }
            };
            let Some((number, what)) = finding else {
                // The empty objects are fences, which are never collected.
                let is_fence =
                    |number: &u64| logs.get(number).or(older.get(number)).is_some_and(|log| log.size == 0);
                let last_log =
                    (0..=flushed + logs.len() as u64).rfind(|number| !is_fence(number)).unwrap_or(0);
                return Ok(Tail { manifest, logs: logs.into_values().collect(), last_log });
            };
            if listed.replace((newest, number)) == Some((newest, number)) {
                return Err(missing(format!("{path}/wal/{number:020}.sst {what}")));
            }
        }
        Err(Error::Unavailable(format!("another process keeps changing {path}")))
    }

    /// Returns the objects in one folder of a database whose numbers are above `after`.
    pub async fn list_numbered(
        &self,
        path: &str,
        folder: &str,
        after: u64,
    ) -> Result<BTreeMap<u64, ObjectMeta>, Error> {
        let (prefix, offset) =
            (format!("{path}/{folder}").into(), format!("{path}/{folder}/{after:020}").into());
        let objects: Vec<_> = self.bucket.list_with_offset(Some(&prefix), &offset).try_collect().await?;
        let numbered = objects.into_iter().filter_map(|object| Some((number(&object.location)?, object)));
        Ok(numbered.filter(|(number, _)| *number > after).collect())
    }

    /// Opens a database that no other process knows yet, and creates it if necessary.
    pub async fn open_fresh(&self, region: RegionId, path: &str) -> Result<Arc<Engine>, Error> {
        let opened = self.open(region, path, None).await?;
        opened.ok_or_else(|| Error::Unavailable(format!("another process has opened {path}")))
    }

    /// Opens a database, fences its last writer and replays its log. Returns `None` if its writer epoch is no longer `expected`.
    ///
    /// Without `expected`, the path must be fresh.
    pub async fn open(
        &self,
        region: RegionId,
        path: &str,
        expected: Option<u64>,
    ) -> Result<Option<Arc<Engine>>, Error> {
        let scope = self.bucket.scoped();
        scope.0.set_private_path(expected.is_none().then_some(path));
        let clock = Arc::new(DatabaseClock::new(Arc::clone(&self.clock)));
        let mut builder = Db::builder(path.to_owned(), scope.0.as_store())
            .with_settings(self.settings.clone())
            .with_db_cache(Arc::clone(&self.cache), 0)
            .with_system_clock(clock.clone())
            .with_sst_block_size(BLOCK_SIZE)
            .with_seed(rand::random());
        if let Some(expected) = expected.filter(|_| Rule::BucketOpenExpectsEpoch.is_enabled()) {
            builder = builder.with_epoch_claim(EpochClaim::ExpectCurrent(expected));
        }
        // A half-built database has tasks that only `close` ends. So the build runs to its end, which the dropped scope hastens.
        let (sender, built) = oneshot::channel();
        tokio::spawn(async move {
            if let Err(Ok(db)) = sender.send(builder.build().await) {
                close(db).await;
            }
        });
        let db = match built
            .await
            .map_err(|_| Error::Unavailable(format!("the engine panicked while it opened {path}")))?
        {
            Ok(db) => db,
            Err(error) if error.kind() == ErrorKind::Closed(CloseReason::Fenced) => return Ok(None),
            Err(error) => return Err(Error::from_engine(region, &error)),
        };
        scope.0.set_private_path(None);
        let activity = Activity {
            unflushed_bytes: 0,
            unflushed_log_objects: 0,
            unflushed_deletes: 0,
            has_deleted: false,
            last_write: Instant::now(),
            last_large_flush: None,
        };
        let engine = Arc::new(Engine {
            is_confirmed: AtomicBool::new(expected.is_none()),
            status: db.subscribe(),
            replayed_seq: db.status().durable_seq,
            db,
            path: path.to_owned(),
            replaced_tables: Mutex::default(),
            region,
            scope,
            activity: Mutex::new(activity),
            all_unflushed: Arc::clone(&self.unflushed),
            is_flushing: AtomicBool::new(false),
            runtime: Handle::current(),
        });
        clock.raise_to(engine.last_tick().await.map_err(|error| Error::from_engine(region, &error))?);
        Ok(Some(engine))
    }
}

impl Engine {
    pub fn bucket(&self) -> &Bucket {
        &self.scope.0
    }

    /// Returns the time of the last write before the open. A write that was replayed is in memory, so this sends no request.
    async fn last_tick(&self) -> Result<i64, slatedb::Error> {
        if self.has_replayed() {
            let mut rows = self.db.scan_prefix_by_recency([keys::PREFIX]).await?;
            while let Some(row) = rows.next_entry().await? {
                if row.seq >= self.replayed_seq {
                    return Ok(row.create_ts.unwrap_or(0));
                }
            }
        }
        Ok(self.with_manifest(VersionedManifest::last_l0_clock_tick))
    }

    pub fn is_open(&self) -> bool {
        !self.bucket().is_cancelled() && self.status.borrow().close_reason.is_none()
    }

    pub fn activity(&self) -> Activity {
        *self.activity.lock()
    }

    /// Passes the current manifest to a closure, without copying it.
    pub fn with_manifest<T>(&self, look: impl FnOnce(&VersionedManifest) -> T) -> T {
        look(&self.status.borrow().current_manifest)
    }

    /// Whether the memtable has writes, including those that were replayed.
    pub fn has_unflushed_writes(&self) -> bool {
        let status = self.status.borrow();
        status.durable_seq > status.current_manifest.last_l0_seq()
    }

    /// Whether the memtable still has writes that were replayed from the log.
    fn has_replayed(&self) -> bool {
        self.replayed_seq > self.status.borrow().current_manifest.last_l0_seq()
    }

    /// Counts one log object, and starts a flush if one is due.
    pub fn note_write(self: &Arc<Self>, bytes: u64, deletes: u64) {
        let mut activity = self.activity.lock();
        self.all_unflushed.fetch_add(bytes, Relaxed);
        activity.unflushed_bytes += bytes;
        activity.unflushed_log_objects += 1;
        activity.unflushed_deletes += deletes;
        activity.has_deleted |= deletes > 0;
        activity.last_write = Instant::now();
        if activity.unflushed_bytes >= FLUSH_BYTES {
            activity.last_large_flush = Some(activity.last_write);
        }
        if activity.unflushed_bytes >= FLUSH_BYTES || activity.unflushed_log_objects >= FLUSH_LOG_OBJECTS {
            self.start_flush();
        }
    }

    pub fn is_flushing(&self) -> bool {
        self.is_flushing.load(Relaxed)
    }

    /// Flushes in the background, unless such a flush is running. A failure closes the engine, and the region then reopens it.
    pub fn start_flush(self: &Arc<Self>) {
        if !self.is_flushing.swap(true, Relaxed) {
            let this = Arc::clone(self);
            self.runtime.spawn(async move {
                if let Err(error) = this.flush().await {
                    tracing::debug!(region = %this.region, %error, "a background flush failed");
                }
                this.is_flushing.store(false, Relaxed);
            });
        }
    }

    /// Moves all writes from the log into tables.
    pub async fn flush(&self) -> Result<(), Error> {
        let before = self.activity();
        let flushed = tokio::select! {
            biased;
            flushed = self.db.flush_with_options(FlushOptions { flush_type: FlushType::MemTable }) => flushed,
            // A flush that waits for a compaction sends no request that could fail.
            () = self.bucket().cancelled() => return Err(Error::Unavailable(format!("region {} was closed", self.region))),
        };
        flushed.map_err(|error| Error::from_engine(self.region, &error))?;
        let mut activity = self.activity.lock();
        let bytes = before.unflushed_bytes.min(activity.unflushed_bytes);
        self.all_unflushed.fetch_sub(bytes, Relaxed);
        activity.unflushed_bytes -= bytes;
        activity.unflushed_log_objects =
            activity.unflushed_log_objects.saturating_sub(before.unflushed_log_objects);
        activity.unflushed_deletes = activity.unflushed_deletes.saturating_sub(before.unflushed_deletes);
        Ok(())
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.all_unflushed.fetch_sub(self.activity.lock().unflushed_bytes, Relaxed);
        self.runtime.spawn(close(self.db.clone()));
    }
}

async fn close(db: Db) {
    // Nothing is flushed, so an error loses nothing.
    let _ = db.close_with_options(CloseOptions::default().with_flush_type(None)).await;
}
