//! Implements the SDK's [`RegionServer`] for regions that are stored in a directory.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use async_trait::async_trait;
use datanode::{
    Abilities, BootTime, Catalog, Clock as _, DurableState, Epoch, FitCheck, FollowOutcome, Following,
    Halves, KeyRange, NotWritable, OpenOptions, OpenRequest, Position, Progress, RegionError, RegionId,
    RegionRole, RegionServer, RegionSizes, RegionStat, Storage, StorageCheck, SystemClock, TakeOverCheck,
    TakeOverProposal, WriteGuard,
};
use metasrv_core::catalog::UNBOUND;
use metasrv_core::recovery::adopts;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Mutex as AsyncMutex, OwnedSemaphorePermit, Semaphore};

use super::error::{KeyValueError, storage_error};
use super::record::Owner;
use super::region::RegionStore;
use super::stale_guards::StaleGuards;
use super::storage::StorageDirectory;
use super::write_intervals::WriteIntervals;
use super::{check_file, io_hooks};

mod records;

/// Maximum number of concurrent blocking calls, such as puts that wait for the disk. Each thread keeps memory
/// of its own, and a burst of new threads can stall the others' allocations for up to 100 ms.
pub const MAX_IO_THREADS: usize = 16;

/// Maximum number of concurrent opens. The limit is separate, so that opens stuck on hanging files take no
/// threads from puts.
pub const MAX_OPEN_THREADS: usize = 16;

/// Maximum number of followers that read their files at once. The limit is separate, so that followers take no
/// threads from puts or opens.
pub const MAX_FOLLOW_THREADS: usize = 8;

/// Default interval between two reads of a follower.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);

/// Storage engine name that heartbeats report.
const ENGINE: &str = "kv";

/// Returns the id of this node's metasrv installation, or 0 until metasrv has sent it.
pub type InstallationSource = Box<dyn Fn() -> u64 + Send + Sync>;

/// The store and request counters of one open region.
#[derive(Debug)]
struct Region {
    store: Arc<RegionStore>,
    /// Serializes the region's puts and follows. The lock is async, so a waiting call occupies no thread.
    write_lock: Arc<AsyncMutex<()>>,
    /// On a candidate, the epoch and the start time of the last refresh. All writes acknowledged before it are
    /// in memory. A candidate of another epoch may have more keys, so it must refresh again.
    followed_at: AsyncMutex<Option<(Epoch, BootTime)>>,
    /// Whether the last open was that of a candidate or follower.
    is_copy: AtomicBool,
    reads: AtomicI64,
    writes: AtomicI64,
}

/// The open regions of this process, stored in a directory.
pub struct Regions {
    files: Arc<RegionStores>,
    open: RwLock<BTreeMap<RegionId, Arc<Region>>>,
    fit: FitCheck,
    io_permits: Arc<Semaphore>,
    open_permits: Arc<Semaphore>,
    follow_permits: Arc<Semaphore>,
    follow_interval: Duration,
    /// Number of written regions at which the process has no file descriptor for another.
    max_writers: usize,
    /// The one permit of the storage check, so that a hung disk holds only one thread for checks.
    check_permit: Arc<Semaphore>,
    intervals: Option<Arc<WriteIntervals>>,
    /// Expired write guards. Set only with `--write-without-right`.
    stale_guards: Option<StaleGuards>,
}

/// Creates and shares the regions' stores. A region has at most one, because a request may still use the
/// store after the region is closed and reopened.
struct RegionStores {
    storage: StorageDirectory,
    installation: InstallationSource,
    /// Set once the storage is known to belong to this node's installation.
    is_ours: OnceLock<()>,
    owner: Owner,
    in_use: Mutex<HashMap<RegionId, Weak<RegionStore>>>,
    loads: Arc<AtomicU64>,
}

impl Regions {
    /// Creates a server without open regions, which writes to `storage` as `owner`. Acknowledged writes are
    /// logged to `intervals`. If `faulty` is set, the server writes without a valid lease.
    pub fn new(
        storage: StorageDirectory,
        owner: Owner,
        installation: InstallationSource,
        intervals: Option<WriteIntervals>,
        faulty: bool,
    ) -> Regions {
        let files = Arc::new(RegionStores {
            storage,
            installation,
            is_ours: OnceLock::new(),
            owner,
            in_use: Mutex::default(),
            loads: Arc::default(),
        });
        let intervals = intervals.map(Arc::new);
        let kept_rights = faulty.then(StaleGuards::default);
        let places = |count| Arc::new(Semaphore::new(count));
        let (at_work, opening) = (places(MAX_IO_THREADS), places(MAX_OPEN_THREADS));
        Regions {
            files,
            open: RwLock::default(),
            fit: FitCheck::default(),
            io_permits: at_work,
            open_permits: opening,
            follow_permits: places(MAX_FOLLOW_THREADS),
            follow_interval: FOLLOW_INTERVAL,
            max_writers: usize::MAX,
            check_permit: places(1),
            intervals,
            stale_guards: kept_rights,
        }
    }

    /// Sets the interval between two reads of a follower. `None` keeps the default.
    pub fn with_follow_interval(self, interval: Option<Duration>) -> Regions {
        Regions { follow_interval: interval.unwrap_or(self.follow_interval), ..self }
    }

    /// Refuses to write more than `max_writers` regions.
    pub fn with_max_writers(self, max_writers: usize) -> Regions {
        Regions { max_writers, ..self }
    }

    /// Fails if writing `region` would take a file descriptor that the open regions need.
    fn check_room(&self, region: RegionId) -> Result<(), RegionError> {
        let (open, limit) = (self.open.read(), self.max_writers);
        let others =
            open.iter().filter(|(id, other)| **id != region && !other.is_copy.load(Ordering::Relaxed));
        if open.len() < limit || others.count() < limit {
            return Ok(());
        }
        Err(RegionError::new(format!(
            "the limit of open files allows only {limit} regions. Raise it with `ulimit -Hn` or LimitNOFILE"
        )))
    }

    /// Returns how often this process has read a region from the beginning of its files.
    pub fn loads(&self) -> u64 {
        self.files.loads.load(Ordering::Relaxed)
    }

    /// Writes one pair, or deletes the key if `value` is `None`. Calls `give_up` with the reason if the
    /// region can take no more puts under this epoch.
    ///
    /// # Errors
    /// The region is not open, or the write fails as in [`RegionStore::put`].
    pub async fn put(
        &self,
        guard: WriteGuard,
        key: Vec<u8>,
        value: Option<Vec<u8>>,
        give_up: impl FnOnce(String) + Send + 'static,
    ) -> Result<(), KeyValueError> {
        let (id, epoch, from) = (guard.region(), guard.epoch(), SystemClock.now());
        let region = self.region(id)?;
        region.writes.fetch_add(1, Ordering::Relaxed);
        let intervals = self.intervals.clone();
        let faulty = self.stale_guards.as_ref().inspect(|kept| kept.keep(&guard)).is_some();
        let turn = Arc::clone(&region.write_lock).lock_owned().await;
        // The closure owns the guard and the write lock, so both last until the write ends, even if the
        // caller is cancelled.
        self.on_store(&region, move |store| {
            let _turn = turn;
            let written = match value {
                None => store.delete(&guard, &key),
                Some(value) if faulty => store.put_without_right(&key, &value),
                Some(value) => store.put(&guard, &key, &value),
            };
            if written.is_err()
                && let Some(why) = store.give_up_reason(epoch)
            {
                give_up(why);
            }
            let confirmed = written?;
            let Some(intervals) = intervals else { return Ok(()) };
            // The write interval ends when the storage confirmed the put, or when the lease ends if that is
            // earlier.
            let until = if faulty { confirmed } else { confirmed.min(guard.until()) };
            let noted = intervals.record(id, epoch, from, until);
            noted.map_err(|error| KeyValueError::Storage(format!("--write-intervals: {error}")))
        })
        .await
    }

    /// Returns the last write guard of `region`, even if expired. Always `None` without
    /// `--write-without-right`.
    pub fn stale_guard(&self, region: RegionId) -> Option<WriteGuard> {
        self.stale_guards.as_ref()?.get(region)
    }

    /// Calls `read` on the region's in-memory store. To rule out a stale result, take a
    /// [`datanode::ReadGuard`] first and confirm it afterwards.
    ///
    /// # Errors
    /// [`NotWritable::NotOpen`] if the region is not open.
    pub fn read<T>(
        &self,
        region: RegionId,
        read: impl FnOnce(&RegionStore) -> T,
    ) -> Result<T, KeyValueError> {
        let region = self.region(region)?;
        region.reads.fetch_add(1, Ordering::Relaxed);
        Ok(read(&region.store))
    }

    /// Reads the writer's new writes into a candidate region, unless the last refresh under `epoch` was within
    /// `age`.
    ///
    /// # Errors
    /// The region is not open, its files cannot be read, or its writer is changing.
    pub async fn refresh(&self, region: RegionId, epoch: Epoch, age: Duration) -> Result<(), KeyValueError> {
        let region = self.region(region)?;
        let mut followed_at = region.followed_at.lock().await;
        let now = SystemClock.now();
        if followed_at.is_none_or(|(under, at)| under != epoch || now.since(at) > age) {
            let (_, is_whole) = self.on_store(&region, RegionStore::refresh).await?;
            if !is_whole {
                return Err(KeyValueError::BetweenLeaders);
            }
            *followed_at = Some((epoch, now));
        }
        Ok(())
    }

    fn region(&self, region: RegionId) -> Result<Arc<Region>, KeyValueError> {
        let open = self.open.read();
        open.get(&region).cloned().ok_or(KeyValueError::NotWritable(NotWritable::NotOpen(region)))
    }

    async fn on_store<T: Send + 'static>(
        &self,
        region: &Region,
        work: impl FnOnce(&RegionStore) -> Result<T, KeyValueError> + Send + 'static,
    ) -> Result<T, KeyValueError> {
        let store = Arc::clone(&region.store);
        self.on_thread(move || work(&store)).await
    }

    /// Runs blocking work on the thread pool that puts use.
    async fn on_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, KeyValueError> + Send + 'static,
    ) -> Result<T, KeyValueError> {
        run_blocking(&self.io_permits, work).await
    }

    /// Opens the region, or reopens it under a higher epoch, by running `open` on its store. That takes a permit from `threads`.
    async fn open_on(
        &self,
        threads: &Arc<Semaphore>,
        region: RegionId,
        is_copy: bool,
        open: impl FnOnce(&RegionStores, &RegionStore) -> Result<(), KeyValueError> + Send + 'static,
    ) -> Result<(), RegionError> {
        let files = Arc::clone(&self.files);
        // A batch of opens waits here, so that each is checked against those that have finished.
        let permit = acquire(threads).await.map_err(to_region_error)?;
        if !is_copy {
            self.check_room(region)?;
        }
        let open = move || {
            files.storage.verify_identity().map_err(storage_error)?;
            let store = files.store(region);
            open(&files, &store).map(|()| store)
        };
        let store = run_with(permit, open).await.map_err(to_region_error)?;
        let create = || Region {
            store,
            write_lock: Arc::default(),
            followed_at: AsyncMutex::default(),
            is_copy: AtomicBool::new(is_copy),
            reads: AtomicI64::new(0),
            writes: AtomicI64::new(0),
        };
        let mut open = self.open.write();
        open.entry(region).or_insert_with(|| Arc::new(create())).is_copy.store(is_copy, Ordering::Relaxed);
        Ok(())
    }
}

async fn acquire(threads: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, KeyValueError> {
    Arc::clone(threads).acquire_owned().await.map_err(|error| KeyValueError::Storage(error.to_string()))
}

/// Runs blocking work under a permit from `threads`.
async fn run_blocking<T: Send + 'static>(
    threads: &Arc<Semaphore>,
    work: impl FnOnce() -> Result<T, KeyValueError> + Send + 'static,
) -> Result<T, KeyValueError> {
    run_with(acquire(threads).await?, work).await
}

/// Runs blocking work. The permit is held until the work ends, even if the caller is cancelled.
async fn run_with<T: Send + 'static>(
    permit: OwnedSemaphorePermit,
    work: impl FnOnce() -> Result<T, KeyValueError> + Send + 'static,
) -> Result<T, KeyValueError> {
    let work = move || {
        let _permit = permit;
        work()
    };
    io_hooks::spawn_blocking(work).await.map_err(|error| KeyValueError::Storage(error.to_string()))?
}

impl RegionStores {
    /// Returns whether the storage has regions, but no record of their installation.
    fn is_unbound(&self) -> Result<bool, KeyValueError> {
        Ok(self.is_ours.get().is_none() && self.storage.is_unbound().map_err(storage_error)?)
    }

    /// Fails if the storage has the regions of another installation. Only a caller that `adopts` the regions of an
    /// unbound storage can bind it.
    fn bind_installation(&self, adopts: bool) -> Result<(), KeyValueError> {
        if let (None, installation @ 1..) = (self.is_ours.get(), (self.installation)()) {
            if !adopts && self.is_unbound()? {
                return Err(storage_error(std::io::Error::other(format!(
                    "{} has regions, but its file `installation` was lost, so they may belong to another \
                     installation. Run `metactl recover` to adopt them, or use another directory",
                    self.storage.path().display()
                ))));
            }
            self.storage.bind_installation(installation).map_err(storage_error)?;
            self.is_ours.get_or_init(|| ());
        }
        Ok(())
    }

    /// Fails if the storage directory was replaced, or belongs to another installation.
    fn verify(&self) -> Result<(), KeyValueError> {
        self.storage.verify_identity().map_err(storage_error)?;
        if self.is_unbound()? { Ok(()) } else { self.bind_installation(false) }
    }

    fn store(&self, region: RegionId) -> Arc<RegionStore> {
        let mut in_use = self.in_use.lock();
        if let Some(store) = in_use.get(&region).and_then(Weak::upgrade) {
            return store;
        }
        in_use.retain(|_, store| store.strong_count() > 0);
        let store = RegionStore::new(self.storage.path(), region, self.owner);
        let store = Arc::new(store.with_load_counter(Arc::clone(&self.loads)));
        in_use.insert(region, Arc::downgrade(&store));
        store
    }
}

fn to_region_error(error: KeyValueError) -> RegionError {
    let storage_epoch = match &error {
        KeyValueError::Fenced { stored, .. } => Some(*stored),
        KeyValueError::Behind(finding) => return RegionError::behind(finding),
        _ => None,
    };
    RegionError::new(error.to_string()).with_storage_epoch(storage_epoch)
}

#[async_trait]
impl RegionServer for Regions {
    async fn open(&self, region: RegionId, options: OpenOptions) -> Result<(), RegionError> {
        let open = move |_: &_, store: &RegionStore| store.open_read_only(options.epoch);
        self.open_on(&self.open_permits, region, true, open).await
    }

    async fn close(&self, region: RegionId) -> Result<(), RegionError> {
        let closed = self.open.write().remove(&region);
        if let Some(closed) = closed {
            // The closure owns the region, so that its pairs are freed on a blocking thread.
            self.on_thread(move || Ok(closed.store.stop_writing())).await.map_err(to_region_error)?;
        }
        Ok(())
    }

    async fn set_role(&self, _: RegionId, _: Epoch, _: RegionRole) {
        // The write guard alone decides whether a put is accepted, and there are no background tasks to stop.
    }

    async fn flush(&self, region: RegionId) -> Result<(), RegionError> {
        // Every put is durable before it is acknowledged.
        self.region(region).map(drop).map_err(to_region_error)
    }

    async fn end_writes(&self, region: RegionId, _: Epoch) -> Result<Option<Position>, RegionError> {
        let region = self.region(region).map_err(to_region_error)?;
        self.on_store(&region, |store| Ok(store.stop_writing()))
            .await
            .map(Position::new)
            .map_err(to_region_error)
    }

    async fn read_up_to(
        &self,
        region: RegionId,
        _: Option<Position>,
    ) -> Result<Option<Position>, RegionError> {
        // Every acknowledged put is in the shared directory, so reading to the end always reaches the
        // requested position.
        let region = self.region(region).map_err(to_region_error)?;
        self.on_store(&region, RegionStore::follow).await.map(Position::new).map_err(to_region_error)
    }

    fn takes_ranges(&self) -> bool {
        true
    }

    async fn open_for_writing(&self, request: &OpenRequest) -> Result<(), RegionError> {
        let (id, epoch) = (request.region, request.epoch);
        // A migrating region has no writer meanwhile, so it does not queue behind opens whose files hang.
        let threads = if request.is_upgrade { &self.io_permits } else { &self.open_permits };
        let source = request.take_over.as_ref().map(|part| self.files.store(part.from));
        let only_fences = request.range.is_none() && request.created_at_ms.is_none();
        let recorded = if only_fences { None } else { self.check_fit(request, threads).await?.created_at_ms };
        let (loss_accepted, served) = (request.loss_accepted, request.served);
        if loss_accepted && let Some(source) = source.clone() {
            let (files, request) = (Arc::clone(&self.files), request.clone());
            let record = move || {
                files.verify()?;
                files.store(id).record_older_take_over(&request, &source)
            };
            run_blocking(threads, record).await.map_err(to_region_error)?;
        }
        let open = move |files: &RegionStores, store: &RegionStore| {
            files.bind_installation(adopts(epoch, served.is_some()))?;
            if loss_accepted { store.open_accepting_loss(epoch) } else { store.open_as_writer(epoch, served) }
        };
        self.open_on(threads, id, false, open).await?;
        if request.range.is_none() && request.created_at_ms == recorded {
            return Ok(());
        }
        let (store, request) = (self.files.store(id), request.clone());
        run_blocking(threads, move || store.finish_open(&request, source.as_deref()))
            .await
            .map_err(to_region_error)
    }

    fn abilities(&self) -> Abilities<'_> {
        let abilities = Abilities::default()
            .with_recovery(self)
            .with_catalog(self)
            .with_progress(self)
            .with_storage_origin(self.files.storage.origin())
            .with_take_over_check(self)
            .with_sizes(self)
            .with_following(self)
            .with_storage_instance(self.files.storage.instance());
        // An interceptor counts the file operations of a change, and periodic checks are no part of one.
        if io_hooks::is_installed() { abilities } else { abilities.with_storage_check(self) }
    }

    fn stats(&self) -> Vec<RegionStat> {
        let open = self.open.read();
        open.iter()
            .filter_map(|(id, region)| {
                // A copy's reads are reset too, or they would count as a burst after its promotion.
                let rcus = region.reads.swap(0, Ordering::Relaxed);
                (!region.is_copy.load(Ordering::Relaxed)).then(|| RegionStat {
                    region: *id,
                    rcus,
                    wcus: region.writes.swap(0, Ordering::Relaxed),
                    approximate_bytes: i64::try_from(region.store.bytes()).unwrap_or(i64::MAX),
                    engine: ENGINE.to_owned(),
                })
            })
            .collect()
    }

    fn writes_until_refused(&self) -> bool {
        self.files.storage.describe().fences
    }

    fn storage(&self) -> Option<Storage> {
        Some(self.files.storage.describe())
    }

    async fn newest_epoch(&self, region: RegionId) -> Result<Epoch, RegionError> {
        let store = self.files.store(region);
        self.on_thread(move || store.newest_epoch()).await.map_err(to_region_error)
    }
}

#[async_trait]
impl Following for Regions {
    async fn follow(
        &self,
        region: RegionId,
        epoch: Epoch,
        range: Option<&KeyRange>,
    ) -> Result<FollowOutcome, RegionError> {
        let region = self.region(region).map_err(to_region_error)?;
        let (store, files, range) = (Arc::clone(&region.store), Arc::clone(&self.files), range.cloned());
        // The closure owns the lock, so the abandoned follows of a hung region occupy only one thread.
        let turn = Arc::clone(&region.write_lock).lock_owned().await;
        let tail = move || {
            let _turn = turn;
            // Files that are missing from an unmounted storage are not lost, so the copy is worth keeping.
            store.tail(epoch, range.as_ref()).or_else(|error| {
                match (files.storage.verify_identity(), error) {
                    (Err(unmounted), _) => Ok(FollowOutcome::Unavailable(unmounted.to_string())),
                    (Ok(()), error @ KeyValueError::Storage(_)) => {
                        Ok(FollowOutcome::Unavailable(error.to_string()))
                    }
                    (Ok(()), error) => Err(error),
                }
            })
        };
        run_blocking(&self.follow_permits, tail).await.map_err(to_region_error)
    }

    fn follow_interval(&self) -> Duration {
        self.follow_interval
    }
}

#[async_trait]
impl Catalog for Regions {
    async fn installation(&self) -> Result<u64, RegionError> {
        let files = Arc::clone(&self.files);
        self.on_thread(move || files.storage.installation().map_err(storage_error))
            .await
            .map_err(to_region_error)
    }

    async fn entries(&self) -> Result<Vec<String>, RegionError> {
        let files = Arc::clone(&self.files);
        let list = move || {
            files.verify()?;
            let mut entries = files.storage.catalog().map_err(storage_error)?;
            entries.extend(files.is_unbound()?.then(|| UNBOUND.to_owned()));
            Ok(entries)
        };
        run_blocking(&self.open_permits, list).await.map_err(to_region_error)
    }

    async fn add_entry(&self, _: u64, entry: &str) -> Result<(), RegionError> {
        let (files, entry) = (Arc::clone(&self.files), entry.to_owned());
        let add = move || {
            files.storage.check_identity().map_err(storage_error)?;
            files.bind_installation(false)?;
            files.storage.add_to_catalog(&entry).map_err(storage_error)
        };
        self.on_thread(add).await.map_err(to_region_error)
    }
}

impl Progress for Regions {
    fn served(&self) -> Vec<(RegionId, DurableState)> {
        let open = self.open.read();
        let led = open.iter().filter(|(_, region)| !region.is_copy.load(Ordering::Relaxed));
        led.filter_map(|(id, region)| Some((*id, region.store.served()?))).collect()
    }
}

#[async_trait]
impl TakeOverCheck for Regions {
    async fn check_take_over(&self, proposal: &TakeOverProposal) -> Result<(), RegionError> {
        let (source, range) =
            (self.region(proposal.part.from).map_err(to_region_error)?, proposal.part.range.clone());
        self.on_store(&source, move |store| store.check_copy(&range)).await.map_err(to_region_error)
    }
}

#[async_trait]
impl StorageCheck for Regions {
    async fn check_storage(&self) -> Result<(), RegionError> {
        let files = Arc::clone(&self.files);
        let check = move || {
            // After an unmount, the write would succeed on the file system below the mount point.
            files.storage.verify_identity().map_err(storage_error)?;
            check_file::write(files.storage.path(), files.owner.node).map_err(storage_error)
        };
        run_blocking(&self.check_permit, check).await.map_err(to_region_error)
    }
}

#[async_trait]
impl RegionSizes for Regions {
    async fn halves(&self, region: RegionId, range: &KeyRange) -> Option<Halves> {
        let (region, range) = (self.region(region).ok()?, range.clone());
        self.on_store(&region, move |store| Ok(store.halves(&range))).await.ok()
    }
}

#[cfg(test)]
mod tests;
