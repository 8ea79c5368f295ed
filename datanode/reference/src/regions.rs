//! All open regions of this process, as the SDK's [`RegionServer`].

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, Weak};
use std::time::Duration;

use async_trait::async_trait;
use datanode::{
    Abilities, BootTime, Clock as _, Epoch, Halves, KeyRange, NotWritable, OpenAs, OpenOptions, OpenRequest,
    Position, Recovery, RegionError, RegionId, RegionRole, RegionServer, RegionSizes, RegionStat, Storage,
    StoredRegion, SystemClock, TakeOverCheck, TakeOverProposal, WriteGuard,
};
use tokio::sync::{Mutex as AsyncMutex, Semaphore};

use super::error::{KeyValueError, storage};
use super::kept_rights::KeptRights;
use super::listing;
use super::record::Owner;
use super::region::RegionStore;
use super::storage::StorageDirectory;
use super::write_intervals::WriteIntervals;

/// Calls that block a thread at the same time: puts wait for the disk. Each thread keeps some memory of its own, and a crowd of
/// them that comes at once keeps the others from theirs, for as long as a tenth of a second.
pub const AT_WORK: usize = 16;

/// The same for regions that are opened. Files that hang keep their threads, and none of those that puts need.
pub const OPENING: usize = 16;

/// Name of the engine, as the heartbeat reports it.
const ENGINE: &str = "kv";

/// Says which installation this node belongs to; 0: it was not told yet.
pub type Installation = Box<dyn Fn() -> u64 + Send + Sync>;

/// One open region.
#[derive(Debug)]
struct Region {
    store: Arc<RegionStore>,
    /// Puts are written one after another. Those that wait need no thread for it.
    turn: Arc<AsyncMutex<()>>,
    /// What was written before this instant was read, where another node leads it.
    followed_at: AsyncMutex<Option<BootTime>>,
    reads: AtomicI64,
    writes: AtomicI64,
}

/// See the module.
pub struct Regions {
    files: Arc<Files>,
    open: RwLock<BTreeMap<RegionId, Arc<Region>>>,
    at_work: Arc<Semaphore>,
    opening: Arc<Semaphore>,
    intervals: Option<Arc<WriteIntervals>>,
    /// Those of a node that is faulty on purpose.
    kept_rights: Option<KeptRights>,
}

/// The regions' stores. There is one for each region: a request may still use it when its region was closed meanwhile.
struct Files {
    storage: StorageDirectory,
    /// The installation that this node belongs to; 0 where it was not told yet.
    installation: Installation,
    /// The storage is that installation's.
    is_ours: OnceLock<()>,
    owner: Owner,
    in_use: Mutex<HashMap<RegionId, Weak<RegionStore>>>,
    /// Regions that may begin with what is left of them, under this epoch.
    accepted: Mutex<HashMap<RegionId, Epoch>>,
}

impl Regions {
    /// No region is open; they are in this storage, and written in the name of this owner. What is acknowledged is
    /// noted in `intervals`. A faulty node writes without a right.
    pub fn new(
        storage: StorageDirectory,
        owner: Owner,
        installation: Installation,
        intervals: Option<WriteIntervals>,
        faulty: bool,
    ) -> Regions {
        let files = Arc::new(Files {
            storage,
            installation,
            is_ours: OnceLock::new(),
            owner,
            in_use: Mutex::default(),
            accepted: Mutex::default(),
        });
        let intervals = intervals.map(Arc::new);
        let kept_rights = faulty.then(KeptRights::default);
        let places = |count| Arc::new(Semaphore::new(count));
        let (at_work, opening) = (places(AT_WORK), places(OPENING));
        Regions { files, open: RwLock::default(), at_work, opening, intervals, kept_rights }
    }

    /// Writes one pair, or deletes the key if there is no value. `give_up` is told why, where the region will take no put under this epoch any more.
    ///
    /// # Errors
    /// [`KeyValueError`].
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
        let faulty = self.kept_rights.as_ref().inspect(|kept| kept.keep(&guard)).is_some();
        let turn = Arc::clone(&region.turn).lock_owned().await;
        // The guard and the turn end with the write, also where nobody waits for the answer any more.
        self.on_store(&region, move |store| {
            let _turn = turn;
            let written = match value {
                None => store.delete(&guard, &key),
                Some(value) if faulty => store.put_without_right(&key, &value),
                Some(value) => store.put(&guard, &key, &value),
            };
            if written.is_err()
                && let Some(why) = store.hopeless(epoch)
            {
                give_up(why);
            }
            let confirmed = written?;
            let Some(intervals) = intervals else { return Ok(()) };
            // The right was there when the storage confirmed it, and never later than its end.
            let until = if faulty { confirmed } else { confirmed.min(guard.until()) };
            let noted = intervals.note(id, epoch, from, until);
            noted.map_err(|error| KeyValueError::Storage(format!("--write-intervals: {error}")))
        })
        .await
    }

    /// A right to a region that has ended, on a node that is faulty on purpose.
    pub fn kept_right(&self, region: RegionId) -> Option<WriteGuard> {
        self.kept_rights.as_ref()?.of(region)
    }

    /// Reads from what this node has in memory. A [`datanode::ReadGuard`] that was taken before proves that it is up to date.
    ///
    /// # Errors
    /// [`NotWritable::NotOpen`].
    pub fn read<T>(
        &self,
        region: RegionId,
        look: impl FnOnce(&RegionStore) -> T,
    ) -> Result<T, KeyValueError> {
        let region = self.region(region)?;
        region.reads.fetch_add(1, Ordering::Relaxed);
        Ok(look(&region.store))
    }

    /// Reads, beside the region's leader, what was written since the last time, unless that was within `age`.
    ///
    /// # Errors
    /// [`KeyValueError`].
    pub async fn follow(&self, region: RegionId, age: Duration) -> Result<(), KeyValueError> {
        let region = self.region(region)?;
        let mut followed_at = region.followed_at.lock().await;
        let now = SystemClock.now();
        if followed_at.is_none_or(|at| now.since(at) > age) {
            let (_, is_whole) = self.on_store(&region, RegionStore::refresh).await?;
            if !is_whole {
                return Err(KeyValueError::BetweenLeaders);
            }
            *followed_at = Some(now);
        }
        Ok(())
    }

    fn region(&self, region: RegionId) -> Result<Arc<Region>, KeyValueError> {
        let open = self.open.read().unwrap_or_else(PoisonError::into_inner);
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

    /// Runs blocking work off the runtime's threads.
    async fn on_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, KeyValueError> + Send + 'static,
    ) -> Result<T, KeyValueError> {
        blocking(&self.at_work, work).await
    }

    /// Opens the region, or leads it under a higher epoch.
    async fn open_on(
        &self,
        threads: &Arc<Semaphore>,
        region: RegionId,
        options: OpenOptions,
    ) -> Result<(), RegionError> {
        let files = Arc::clone(&self.files);
        let store = blocking(threads, move || files.open(region, options)).await.map_err(refused)?;
        let mut open = self.open.write().unwrap_or_else(PoisonError::into_inner);
        open.entry(region).or_insert_with(|| {
            let turn = Arc::default();
            let followed_at = AsyncMutex::default();
            Arc::new(Region { store, turn, followed_at, reads: AtomicI64::new(0), writes: AtomicI64::new(0) })
        });
        Ok(())
    }
}

/// Runs blocking work on one of so many threads. It keeps its place until it has ended, also where nobody waits for it any more.
async fn blocking<T: Send + 'static>(
    threads: &Arc<Semaphore>,
    work: impl FnOnce() -> Result<T, KeyValueError> + Send + 'static,
) -> Result<T, KeyValueError> {
    let failed = |error: &dyn std::fmt::Display| KeyValueError::Storage(error.to_string());
    let place = Arc::clone(threads).acquire_owned().await.map_err(|error| failed(&error))?;
    let work = move || {
        let _place = place;
        work()
    };
    super::interception::spawn_blocking(work).await.map_err(|error| failed(&error))?
}

impl Files {
    /// The region's store, opened as it is asked for.
    fn open(&self, region: RegionId, options: OpenOptions) -> Result<Arc<RegionStore>, KeyValueError> {
        self.storage.is_there().map_err(storage)?;
        if options.kind == OpenAs::Leader {
            self.bind_installation()?;
        }
        let store = self.store(region);
        match options.kind {
            OpenAs::Leader if self.accepted().get(&region) == Some(&options.epoch) => {
                store.lead_what_is_left(options.epoch)?;
                self.accepted().remove(&region);
            }
            OpenAs::Leader => store.lead(options.epoch)?,
            OpenAs::Candidate => {
                store.rest();
                store.follow()?;
            }
        }
        Ok(store)
    }

    /// Fails if the storage has the regions of another installation.
    fn bind_installation(&self) -> Result<(), KeyValueError> {
        if let (None, installation @ 1..) = (self.is_ours.get(), (self.installation)()) {
            self.storage.belong_to(installation).map_err(storage)?;
            self.is_ours.get_or_init(|| ());
        }
        Ok(())
    }

    /// Fails if the storage was exchanged, or belongs to another installation.
    fn verify(&self) -> Result<(), KeyValueError> {
        self.storage.is_there().map_err(storage)?;
        self.bind_installation()
    }

    fn accepted(&self) -> MutexGuard<'_, HashMap<RegionId, Epoch>> {
        self.accepted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn store(&self, region: RegionId) -> Arc<RegionStore> {
        let mut in_use = self.in_use.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(store) = in_use.get(&region).and_then(Weak::upgrade) {
            return store;
        }
        in_use.retain(|_, store| store.strong_count() > 0);
        let store = Arc::new(RegionStore::new(self.storage.path(), region, self.owner));
        in_use.insert(region, Arc::downgrade(&store));
        store
    }
}

fn refused(error: KeyValueError) -> RegionError {
    let storage_epoch = match &error {
        KeyValueError::Fenced { stored, .. } => Some(*stored),
        _ => None,
    };
    RegionError { message: error.to_string(), storage_epoch }
}

#[async_trait]
impl RegionServer for Regions {
    async fn open(&self, region: RegionId, options: OpenOptions) -> Result<(), RegionError> {
        self.open_on(&self.opening, region, options).await
    }

    async fn upgrade(&self, region: RegionId, epoch: Epoch) -> Result<(), RegionError> {
        // Nobody can write meanwhile: it does not wait for files that hang.
        self.open_on(&self.at_work, region, OpenOptions::leader(epoch)).await
    }

    async fn accept_loss(&self, region: RegionId, epoch: Epoch) -> Result<(), RegionError> {
        self.files.accepted().insert(region, epoch);
        Ok(())
    }

    async fn close(&self, region: RegionId) -> Result<(), RegionError> {
        let closed = self.open.write().unwrap_or_else(PoisonError::into_inner).remove(&region);
        if let Some(closed) = closed {
            self.on_store(&closed, |store| Ok(store.rest())).await.map_err(refused)?;
        }
        Ok(())
    }

    async fn set_role(&self, _: RegionId, _: Epoch, _: RegionRole) {
        // Whether a put is accepted is decided by its guard, and there is no work in the background.
    }

    async fn flush(&self, region: RegionId) -> Result<(), RegionError> {
        // Every put is durable before it is acknowledged.
        self.region(region).map(drop).map_err(refused)
    }

    async fn end_writes(&self, region: RegionId, _: Epoch) -> Result<Option<Position>, RegionError> {
        let region = self.region(region).map_err(refused)?;
        self.on_store(&region, |store| Ok(store.rest())).await.map(Position::new).map_err(refused)
    }

    async fn read_up_to(
        &self,
        region: RegionId,
        _: Option<Position>,
    ) -> Result<Option<Position>, RegionError> {
        // What was acknowledged is on the shared directory: the end is never before the position.
        let region = self.region(region).map_err(refused)?;
        self.on_store(&region, RegionStore::follow).await.map(Position::new).map_err(refused)
    }

    fn takes_ranges(&self) -> bool {
        true
    }

    async fn open_for_writing(&self, request: &OpenRequest) -> Result<(), RegionError> {
        let (id, epoch) = (request.region, request.epoch);
        // A migrating region has no writer meanwhile, so it does not queue behind opens whose files hang.
        let threads = if request.is_upgrade { &self.at_work } else { &self.opening };
        let source = request.take_over.as_ref().map(|part| self.files.store(part.from));
        if request.loss_accepted {
            if let Some(source) = source.clone() {
                let (files, request) = (Arc::clone(&self.files), request.clone());
                let record = move || {
                    files.verify()?;
                    files.store(id).record_older_take_over(&request, &source)
                };
                blocking(threads, record).await.map_err(refused)?;
            }
            self.accept_loss(id, epoch).await?;
        }
        self.open_on(threads, id, OpenOptions::leader(epoch)).await?;
        if request.range.is_none() {
            return Ok(());
        }
        let (store, request) = (self.files.store(id), request.clone());
        blocking(threads, move || store.finish_open(&request, source.as_deref())).await.map_err(refused)
    }

    fn abilities(&self) -> Abilities<'_> {
        Abilities::default()
            .with_recovery(self)
            .with_take_over_check(self)
            .with_sizes(self)
            .with_storage_instance(self.files.storage.instance())
    }

    fn stats(&self) -> Vec<RegionStat> {
        let open = self.open.read().unwrap_or_else(PoisonError::into_inner);
        open.iter()
            .map(|(id, region)| RegionStat {
                region: *id,
                rcus: region.reads.swap(0, Ordering::Relaxed),
                wcus: region.writes.swap(0, Ordering::Relaxed),
                approximate_bytes: i64::try_from(region.store.bytes()).unwrap_or(i64::MAX),
                engine: ENGINE.to_owned(),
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
        self.on_thread(move || store.newest()).await.map_err(refused)
    }
}

#[async_trait]
impl Recovery for Regions {
    async fn stored_regions(&self, after: RegionId, limit: usize) -> Result<Vec<StoredRegion>, RegionError> {
        let files = Arc::clone(&self.files);
        let list = move || {
            files.verify()?;
            listing::stored_regions(files.storage.path(), after, limit).map_err(storage)
        };
        blocking(&self.opening, list).await.map_err(refused)
    }
}

#[async_trait]
impl TakeOverCheck for Regions {
    async fn check_take_over(&self, proposal: &TakeOverProposal) -> Result<(), RegionError> {
        let (source, range) =
            (self.region(proposal.part.from).map_err(refused)?, proposal.part.range.clone());
        self.on_store(&source, move |store| store.check_copy(&range)).await.map_err(refused)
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
mod tests {
    use super::*;
    use datanode::DataDirectory;

    fn regions(place: &std::path::Path, node: u64) -> Regions {
        let data = DataDirectory::open(place.join(format!("data-{node}"))).unwrap();
        let storage = StorageDirectory::open(&place.join("shared"), &data).unwrap();
        Regions::new(storage, Owner { node, directory: node }, Box::new(|| 0), None, false)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_region_is_opened_closed_and_opened_again_also_while_its_file_is_in_use() {
        let place = tempfile::tempdir().unwrap();
        let regions = regions(place.path(), 1);
        let region = RegionId(1);
        regions.open(region, OpenOptions::leader(Epoch(1))).await.unwrap();
        regions.open(region, OpenOptions::leader(Epoch(2))).await.expect("a higher epoch of an open region");
        assert!(regions.open(region, OpenOptions::leader(Epoch(1))).await.is_err(), "a lower one");
        let in_use = regions.region(region).unwrap();
        regions.close(region).await.unwrap();
        regions.close(region).await.expect("closing twice is a success");
        assert!(regions.read(region, |_| ()).is_err());
        regions.open(region, OpenOptions::leader(Epoch(3))).await.expect("a request still holds the file");
        drop(in_use);
        assert_eq!(regions.read(region, |store| store.get(b"k")).unwrap(), None);
        assert_eq!(regions.stats().len(), 1);
        assert_eq!(regions.stats()[0].engine, ENGINE);
    }

    /// Goal: a split is checked, carried out and listed through the traits of the SDK. Method: the calls that the SDK makes, with the child
    /// on another node; then the child loses its folder.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_split_is_checked_carried_out_and_listed() {
        let place = tempfile::tempdir().unwrap();
        let (first, second) = (regions(place.path(), 1), regions(place.path(), 2));
        let (parent, child) = (RegionId(1), RegionId(2));
        let keys = |start: &str| KeyRange { keyspace_id: 1, start: start.into(), ..KeyRange::default() };
        first.open_for_writing(&OpenRequest::new(parent, Epoch(1)).with_range(keys(""))).await.unwrap();
        first.read(parent, |store| store.put_without_lease(Epoch(1), b"z", b"1")).unwrap().unwrap();
        let part = datanode::RegionPart { from: parent, epoch: Epoch(2), range: keys("m") };
        let check = first.abilities().take_over_check.unwrap();
        check.check_take_over(&TakeOverProposal::split(part.clone())).await.unwrap();

        let mut request = OpenRequest::new(child, Epoch(2)).with_range(keys("m")).with_take_over(part);
        second.open_for_writing(&request).await.unwrap();
        assert_eq!(second.read(child, |store| store.get(b"z")).unwrap().unwrap(), b"1");
        let listed = first.abilities().recovery.unwrap().stored_regions(parent, 10).await.unwrap();
        assert_eq!(listed[0].ranges, [(Epoch(2), keys("m"))]);

        std::fs::remove_dir_all(place.path().join("shared/2")).unwrap();
        request.epoch = Epoch(3);
        assert!(first.open_for_writing(&request).await.unwrap_err().message.contains("accept-loss 2"));
        request.loss_accepted = true;
        first.open_for_writing(&request).await.unwrap();
        assert_eq!(first.read(child, |store| store.get(b"z")).unwrap(), None);
    }

    /// Goal: a region moves between two nodes on one shared directory, in the order of a migration. Method: the calls that
    /// the SDK makes, and puts without a lease, which only the storage judges.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_region_moves_from_one_node_to_another() {
        let place = tempfile::tempdir().unwrap();
        let (from, to) = (regions(place.path(), 1), regions(place.path(), 2));
        let region = RegionId(1);
        from.open(region, OpenOptions::leader(Epoch(5))).await.unwrap();
        to.open(region, OpenOptions::candidate(Epoch(5))).await.unwrap();
        let position = from.end_writes(region, Epoch(5)).await.unwrap();
        assert_eq!(to.read_up_to(region, position).await.unwrap(), position);
        to.upgrade(region, Epoch(6)).await.unwrap();
        let refused = from.open(region, OpenOptions::leader(Epoch(5))).await.unwrap_err();
        assert_eq!(refused.storage_epoch, Some(Epoch(6)), "{refused}");
        assert_eq!(from.newest_epoch(region).await.unwrap(), Epoch(6));
        assert_eq!(from.newest_epoch(RegionId(2)).await.unwrap(), Epoch(0));
        assert_eq!(from.storage(), to.storage());
        from.close(region).await.unwrap();
        assert_eq!((from.stats().len(), to.stats().len()), (0, 1));
    }
}
