//! [`ObjectRegions`]: the public calls, and the SDK's traits. Every call runs on the engine's runtime, with a time limit.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use bytes::Bytes;
use chrono::{DateTime, Utc};
use datanode::{
    Abilities, DurableState, Epoch, FollowOutcome, Following, Halves, KeyRange, OpenOptions, OpenRequest,
    Position, Progress, Recovery, RegionAliveKeeper, RegionError, RegionId, RegionRole, RegionServer,
    RegionSizes, RegionStat, RemoteStorage, Storage, StorageOrigin, StoredRegion, TakeOverCheck,
    TakeOverProposal, WriteGuard,
};
use metasrv_core::recovery::adopts;
use tokio::runtime::{Handle, Runtime};
use tokio::sync::{Semaphore, watch};

use crate::bucket::Bucket;
use crate::clock::EngineClock;
use crate::engine::{Engines, MAX_L0_TABLES};
use crate::error::Error;
use crate::keys::Span;
use crate::location::Location;
use crate::maintenance::{self, MAX_ANCESTORS};
use crate::node::Node;
use crate::options::Options;
use crate::queue::Change;
use crate::read::{self, Page};
use crate::region::Region;
use crate::sweep::{self, LiveRegions, SweepReport};
use crate::{check, commit, diagnosis, follower, identity, listing, open, presence, records, served, sizes};

/// The time limit of an open, including its take-over.
pub(crate) const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// The time limit of an open after an accepted loss, which reads the whole database and may copy it.
const SALVAGE_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The time limit of one follow. The next one continues with the tables that are still missing.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(60);

/// The time limit of the optional flush in a close.
const CLOSE_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of requests in a row that an open sends.
const OPEN_TRIPS: u32 = 15;

/// The nice value of the engine's threads, relative to the process.
const ENGINE_NICENESS: i32 = 5;

/// The regions of one datanode, stored in a bucket. See the [crate documentation](crate).
pub struct ObjectRegions {
    pub(crate) node: Arc<Node>,
    warnings: Vec<String>,
    _runtime: Option<OwnRuntime>,
}

/// A runtime that can be dropped inside another one.
struct OwnRuntime(Option<Runtime>);

impl Drop for OwnRuntime {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

fn start_runtime() -> Result<(Handle, OwnRuntime), Error> {
    let niceness = rustix::process::getpriority_process(None).unwrap_or(0) + ENGINE_NICENESS;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name("storage")
        // On Linux this changes only the calling thread. If it fails, the thread keeps the normal priority.
        .on_thread_start(move || rustix::process::setpriority_process(None, niceness).unwrap_or_default())
        .max_blocking_threads(64)
        .build()
        .map_err(|error| Error::Invalid(format!("the storage's threads cannot be started: {error}")))?;
    Ok((runtime.handle().clone(), OwnRuntime(Some(runtime))))
}

/// Runs `work` to its end on `runtime`, also if the caller gives up.
async fn run_on<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Result<T, Error> {
    runtime
        .spawn(work)
        .await
        .unwrap_or_else(|error| Err(Error::Unavailable(format!("a task of the storage failed: {error}"))))
}

async fn start(
    location: Location,
    options: Options,
    runtime: Handle,
    may_create: bool,
) -> Result<(Arc<Node>, Vec<String>), Error> {
    let bucket = Bucket::open(&location)?;
    location
        .credential_source()
        .iter()
        .for_each(|source| tracing::info!(source, "using credentials for the bucket"));
    let mut report = match check::check_sequentially(&bucket, &location).await {
        // A sweep is the cure for a full bucket.
        Err(Error::Unavailable(why)) if !may_create && diagnosis::is_full(&why) => {
            check::CheckReport::default()
        }
        report => report?,
    };
    let identity = match check::retry(&bucket, || identity::load(&bucket)).await? {
        Some((identity, _)) => identity,
        None if !may_create => return Err(identity::unused_prefix()),
        None => {
            check::check_races(&bucket).await?;
            check::retry(&bucket, || identity::create(&bucket)).await?
        }
    };
    let id_of_copy =
        check::retry(&bucket, || identity::id_of_copy(&bucket, &location, &identity.id, may_create)).await?;
    let mut origin = StorageOrigin::new(location.to_string());
    (origin.is_bucket, origin.copy_of) = (true, id_of_copy.as_ref().map(|_| identity.id.clone()));
    if let Some(original) = &origin.copy_of {
        tracing::info!(
            original,
            "this prefix is a copy, so it is another storage until a snapshot restore or `metactl recover` adopts it"
        );
    }
    let start_time = match options.start_time {
        Some(time) => {
            report.warnings.clear();
            time.into()
        }
        None => DateTime::<Utc>::from(SystemTime::now()) + report.skew,
    };
    let queue_bytes =
        usize::try_from(options.write_buffer_bytes / 2).unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS);
    let node = Arc::new(Node {
        engines: Engines::new(bucket, Arc::new(EngineClock::new(start_time)), &options),
        options,
        runtime,
        storage_id: id_of_copy.unwrap_or_else(|| identity.id.clone()),
        stored_id: identity.id,
        origin,
        commit_due: Default::default(),
        process: rand::random(),
        queue_room: Arc::new(Semaphore::new(queue_bytes)),
        keeper: OnceLock::new(),
        installation: tokio::sync::Mutex::default(),
        replaced: watch::Sender::new(None),
        regions: Default::default(),
        fit: Default::default(),
        presence: Default::default(),
        followers: Default::default(),
        loads: Default::default(),
    });
    tokio::spawn(maintenance::run(Arc::downgrade(&node)));
    tokio::spawn(maintenance::probe(Arc::downgrade(&node)));
    tokio::spawn(presence::keep_fresh(Arc::downgrade(&node)));
    if identity.installation.is_none() {
        tokio::spawn(maintenance::watch_new_storage(Arc::downgrade(&node)));
    }
    Ok((node, report.warnings))
}

impl ObjectRegions {
    /// Connects to the bucket, and checks that it honours conditional writes. An empty prefix becomes a new storage.
    ///
    /// # Errors
    /// The options or the bucket cannot be used. The message names the cause and the cure.
    pub async fn connect(location: &Location, options: Options) -> Result<ObjectRegions, Error> {
        ObjectRegions::connect_with(location, options, true).await
    }

    /// Connects to a storage that a datanode has already created.
    ///
    /// # Errors
    /// As for [`ObjectRegions::connect`], and if the prefix is empty.
    pub async fn connect_existing(location: &Location, options: Options) -> Result<ObjectRegions, Error> {
        ObjectRegions::connect_with(location, options, false).await
    }

    async fn connect_with(
        location: &Location,
        options: Options,
        may_create: bool,
    ) -> Result<ObjectRegions, Error> {
        options.validate()?;
        let (runtime, own) = match options.runtime.clone() {
            Some(runtime) => (runtime, None),
            None => start_runtime().map(|(handle, own)| (handle, Some(own)))?,
        };
        let (node, warnings) =
            run_on(&runtime, start(location.clone(), options, runtime.clone(), may_create)).await?;
        warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        Ok(ObjectRegions { node, warnings, _runtime: own })
    }

    /// Lets the storage give up a region whose database cannot be reopened, so that metasrv moves it. The storage also learns
    /// the cluster's lineage, by which it keeps a copy of the cluster from taking over the bucket.
    pub fn attach(&self, keeper: &Arc<RegionAliveKeeper>) {
        self.node.keeper.get_or_init(|| Arc::downgrade(keeper));
    }

    /// The warnings of the check at the start. They were also logged.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Describes the current outage of the bucket, if there is one.
    pub fn outage(&self) -> Option<String> {
        self.node.bucket().health().outage()
    }

    /// Waits until the storage is found erased or replaced, as by a restore, and returns the finding. No region can open
    /// from then on, so connect again.
    pub async fn replaced(&self) -> String {
        let mut finding = self.node.replaced.subscribe();
        // The node owns the sender, so the channel stays open.
        finding.wait_for(Option::is_some).await.ok().and_then(|it| it.clone()).unwrap_or_default()
    }

    /// Returns how often this process has opened an existing database for writing, or begun to load one as a follower.
    pub fn loads(&self) -> u64 {
        self.node.loads.load(Relaxed)
    }

    /// Sets a key in the guard's region. The value is durable when this returns.
    ///
    /// # Errors
    /// As for [`ObjectRegions::write`].
    pub async fn put(&self, guard: WriteGuard, key: &[u8], value: impl Into<Bytes>) -> Result<(), Error> {
        self.write(guard, vec![Change::put(key, value)]).await
    }

    /// Removes a key from the guard's region.
    ///
    /// # Errors
    /// As for [`ObjectRegions::write`].
    pub async fn delete(&self, guard: WriteGuard, key: &[u8]) -> Result<(), Error> {
        self.write(guard, vec![Change::delete(key)]).await
    }

    /// Applies changes to the guard's region, all or none. A key may have 16 KiB, and all changes together 4 MiB.
    ///
    /// # Errors
    /// After [`Error::Unknown`] the changes may be stored. After any other error they are not, and never will be.
    pub async fn write(&self, guard: WriteGuard, changes: Vec<Change>) -> Result<(), Error> {
        commit::write(&self.node, guard.region(), guard.epoch(), Some(guard), changes).await
    }

    /// Reads a key. Take a [`ReadGuard`](datanode::ReadGuard) before, and confirm it afterwards.
    ///
    /// # Errors
    /// The region has no writer here or lacks the key, or the bucket fails.
    pub async fn get(&self, region: RegionId, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let key = Bytes::copy_from_slice(key);
        self.request("a get", move |node| async move { read::get(&node, region, &key).await }).await
    }

    /// Reads up to `limit` pairs from `start` on. A page has at most 1,000 pairs, which is also the meaning of 0, and about 1 MiB.
    ///
    /// A region of a hash keyspace returns its pairs in the order of their hashes. In either order, an empty `start` is the beginning,
    /// and the last key followed by a zero byte continues the scan. Use a [`ReadGuard`](datanode::ReadGuard) as for a get.
    ///
    /// # Errors
    /// The region has no writer here, or the bucket fails.
    pub async fn scan(&self, region: RegionId, start: &[u8], limit: usize) -> Result<Page, Error> {
        let start = Bytes::copy_from_slice(start);
        self.request("a scan", move |node| async move { read::scan(&node, region, &start, limit).await })
            .await
    }

    /// Finds the data of dropped and merged regions. With `delete`, marks it, and deletes the data that has not changed since a sweep
    /// marked it at least `keep` ago.
    ///
    /// `live` must query metasrv when it is polled, not earlier. The sweep is safe while datanodes run, and can be repeated.
    ///
    /// # Errors
    /// `live` or the bucket fails, or they belong to different installations. A damaged object is only reported.
    pub async fn sweep(
        &self,
        live: impl Future<Output = Result<LiveRegions, Error>>,
        keep: Duration,
        delete: bool,
    ) -> Result<SweepReport, Error> {
        let node = Arc::clone(&self.node);
        let survey = run_on(&self.node.runtime, async move { sweep::survey(&node).await }).await?;
        let (node, live) = (Arc::clone(&self.node), live.await?);
        run_on(&self.node.runtime, async move { sweep::sweep(&node, survey, &live, keep, delete).await })
            .await
    }

    async fn request<T: Send + 'static, F>(
        &self,
        name: &'static str,
        work: impl FnOnce(Arc<Node>) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        self.run(self.node.options.request_timeout, name, work).await
    }

    pub(crate) async fn run<T: Send + 'static, F>(
        &self,
        limit: Duration,
        name: &'static str,
        work: impl FnOnce(Arc<Node>) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let (node, work) = (Arc::clone(&self.node), Box::pin(work(Arc::clone(&self.node))));
        run_on(&self.node.runtime, async move { node.within(limit, name, work).await }).await
    }
}

impl Drop for ObjectRegions {
    fn drop(&mut self) {
        std::mem::take(&mut *self.node.regions.lock()).values().for_each(|region| region.reset());
    }
}

/// Resets a region unless its open succeeds. After a failure or a time limit, a swap may still be on its way.
struct ResetOnDrop<'a>(Option<&'a Region>);

impl Drop for ResetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.iter().for_each(|region| region.reset());
    }
}

async fn open_for_writing(node: Arc<Node>, request: OpenRequest) -> Result<(), Error> {
    node.bind_installation(request.installation, adopts(request.epoch, request.served.is_some())).await?;
    presence::admit(&node).await?;
    let region = node.region_or_insert(request.region);
    let _turn = region.take_turn().await;
    if region.state().epoch.is_some_and(|own| own > request.epoch) {
        return Err(region.fenced());
    }
    let mut reset = ResetOnDrop(Some(&region));
    open::open(&node, &region, &request).await?;
    reset.0 = None;
    Ok(())
}

async fn close(node: Arc<Node>, region: Arc<Region>) -> Result<(), Error> {
    let _turn = region.take_turn().await;
    let _reset = ResetOnDrop(Some(&region));
    let claim = Some(region.state()).filter(|state| state.is_writable).and_then(|state| state.claim.clone());
    let Some(claim) = claim else { return Ok(()) };
    // A flush shortens the next open.
    let Some(engine) = claim.engine.as_ref().filter(|it| it.has_unflushed_writes()) else { return Ok(()) };
    let flush = async {
        // A replaced writer's flush would only log errors, and one into an erased prefix would block its restore.
        let bucket = node.bucket();
        let (_, stored) =
            tokio::try_join!(identity::verify(bucket, &node.stored_id), records::load(bucket, region.id))?;
        if stored.record.claim == claim.record().claim { engine.flush().await } else { Ok(()) }
    };
    if let Err(error) = node.within(CLOSE_FLUSH_TIMEOUT, "the flush", flush).await {
        tracing::debug!(region = %region.id, %error, "closing a region without a flush");
    }
    Ok(())
}

#[async_trait]
impl RegionServer for ObjectRegions {
    async fn open(&self, id: RegionId, options: OpenOptions) -> Result<(), RegionError> {
        let prepare = move |node: Arc<Node>| async move {
            let region = node.region_or_insert(id);
            let _turn = region.take_turn().await;
            // A promotion can overtake this task if its caller has given up.
            if region.state().epoch.is_some_and(|own| own > options.epoch) {
                return Err(region.fenced());
            }
            region.reset();
            open::prepare(&node, &region).await
        };
        Ok(self.run(OPEN_TIMEOUT, "opening the region", prepare).await?)
    }

    async fn open_for_writing(&self, request: &OpenRequest) -> Result<(), RegionError> {
        // The follower's entries stay in the cache, where the writer finds them.
        self.node.followers.lock().remove(request.region);
        let limit = if request.loss_accepted { SALVAGE_TIMEOUT } else { OPEN_TIMEOUT };
        Ok(self.run(limit, "opening the region", |node| open_for_writing(node, request.clone())).await?)
    }

    async fn close(&self, id: RegionId) -> Result<(), RegionError> {
        if let Some(follower) = self.node.followers.lock().remove(id) {
            self.node.runtime.spawn(follower::evict(Arc::clone(&self.node), follower));
        }
        let Some(region) = self.node.regions.lock().remove(&id) else { return Ok(()) };
        Ok(self.run(OPEN_TIMEOUT, "closing the region", |node| close(node, region)).await?)
    }

    async fn set_role(&self, id: RegionId, epoch: Epoch, role: RegionRole) {
        if let Ok(region) = self.node.region(id) {
            let mut state = region.state();
            state.has_served |= role == RegionRole::Writer && state.epoch == Some(epoch);
        }
    }

    async fn flush(&self, id: RegionId) -> Result<(), RegionError> {
        let Some(engine) = self.node.region(id)?.engine() else { return Ok(()) };
        Ok(self.run(OPEN_TIMEOUT, "the flush", |_| async move { engine.flush().await }).await?)
    }

    async fn end_writes(&self, _: RegionId, _: Epoch) -> Result<Option<Position>, RegionError> {
        // Every acknowledged write is in the log, which the successor replays.
        Ok(None)
    }

    async fn read_up_to(
        &self,
        id: RegionId,
        position: Option<Position>,
    ) -> Result<Option<Position>, RegionError> {
        // A follower that becomes a migration's target is not opened again, so it prepares here.
        let region = self.node.region(id)?;
        if region.state().prepared_at.is_some_and(|at| at.elapsed() > open::MAX_PREPARED_AGE / 2) {
            let prepare = move |node: Arc<Node>| async move {
                let _turn = region.take_turn().await;
                let is_candidate = region.state().prepared_at.is_some();
                if is_candidate { open::prepare(&node, &region).await } else { Ok(()) }
            };
            self.run(OPEN_TIMEOUT, "preparing the open", prepare).await?;
        }
        Ok(position)
    }

    fn stats(&self) -> Vec<RegionStat> {
        let stat = |region: Arc<Region>| {
            let unflushed = region.engine().map_or(0, |engine| engine.activity().unflushed_bytes);
            RegionStat {
                region: region.id,
                rcus: region.reads.swap(0, Relaxed),
                wcus: region.writes.swap(0, Relaxed),
                approximate_bytes: i64::try_from(region.table_bytes.load(Relaxed) + unflushed)
                    .unwrap_or(i64::MAX),
                engine: "slatedb".to_owned(),
            }
        };
        self.node
            .all_regions()
            .into_iter()
            .filter(|region| region.state().prepared_at.is_none())
            .map(stat)
            .collect()
    }

    fn abilities(&self) -> Abilities<'_> {
        Abilities::default()
            .with_recovery(self)
            .with_catalog(self)
            .with_progress(self)
            .with_storage_origin(&self.node.origin)
            .with_take_over_check(self)
            .with_sizes(self)
            .with_following(self)
            .with_remote_storage(self)
            .with_storage_check(self)
    }

    fn storage(&self) -> Option<Storage> {
        Some(Storage { id: self.node.storage_id.clone(), fences: true })
    }

    fn takes_ranges(&self) -> bool {
        true
    }

    fn writes_until_refused(&self) -> bool {
        true
    }

    async fn newest_epoch(&self, id: RegionId) -> Result<Epoch, RegionError> {
        let load = move |node: Arc<Node>| async move {
            let stored = records::load(node.bucket(), id).await?;
            node.region(id).iter().for_each(|region| region.observe(&stored.record));
            Ok(Epoch(stored.record.epoch))
        };
        Ok(self.request("reading the region's record", load).await?)
    }
}

impl RemoteStorage for ObjectRegions {
    fn open_time(&self) -> Duration {
        self.node.bucket().health().latency() * OPEN_TRIPS
    }

    fn concurrent_opens(&self) -> usize {
        self.node.options.concurrent_opens
    }
}

#[async_trait]
impl Following for ObjectRegions {
    async fn follow(
        &self,
        id: RegionId,
        epoch: Epoch,
        _: Option<&KeyRange>,
    ) -> Result<FollowOutcome, RegionError> {
        if self.node.region(id)?.state().prepared_at.is_none() {
            return Err(RegionError::new(format!(
                "region {id} is open for writing on this datanode, so it cannot also be a follower here"
            )));
        }
        let copy = self.node.followers.lock().get_or_insert(id);
        // Dropping this future cancels the scope, so that the follow's requests do not compete with a promotion.
        let scope = self.node.bucket().scoped();
        let bucket = scope.0.clone();
        let follow =
            move |node: Arc<Node>| async move { follower::follow(&node, &bucket, (id, epoch), &copy).await };
        match self.run(FOLLOW_TIMEOUT, "following the region", follow).await {
            Err(Error::Unavailable(why)) => Ok(FollowOutcome::Unavailable(why)),
            outcome => Ok(outcome?),
        }
    }

    fn follow_interval(&self) -> Duration {
        self.node.options.follow_interval
    }

    fn serves_reads(&self) -> bool {
        false
    }
}

#[async_trait]
impl Recovery for ObjectRegions {
    async fn stored_regions(&self, after: RegionId, limit: usize) -> Result<Vec<StoredRegion>, RegionError> {
        let list = move |node: Arc<Node>| async move { listing::stored_regions(&node, after, limit).await };
        Ok(self.run(OPEN_TIMEOUT, "listing the regions", list).await?)
    }

    async fn stored_region(&self, id: RegionId) -> Result<Option<StoredRegion>, RegionError> {
        let load = move |node: Arc<Node>| async move { listing::stored_region(&node, id).await };
        Ok(self.run(OPEN_TIMEOUT, "reading the region's record", load).await?)
    }

    async fn check_served(&self, request: &OpenRequest) -> Result<(), RegionError> {
        let request = request.clone();
        let check = move |node: Arc<Node>| async move { served::check_candidate(&node, &request).await };
        Ok(self.run(OPEN_TIMEOUT, "reading the region's state", check).await?)
    }

    fn checks_opens(&self) -> bool {
        true
    }
}

impl Progress for ObjectRegions {
    fn served(&self) -> Vec<(RegionId, DurableState)> {
        self.node
            .all_regions()
            .iter()
            .filter_map(|region| Some((region.id, region.state().served?)))
            .collect()
    }
}

#[async_trait]
impl TakeOverCheck for ObjectRegions {
    async fn check_take_over(&self, proposal: &TakeOverProposal) -> Result<(), RegionError> {
        if let Some(outage) = self.outage() {
            return Err(RegionError::new(outage));
        }
        for id in proposal.merge_into.into_iter().chain([proposal.part.from]) {
            let Some(engine) = self.node.region(id)?.engine() else { continue };
            // A merge adds the level-0 tables of both regions, and the sum must stay below the engine's limit.
            if engine.with_manifest(|it| {
                it.l0().len() >= MAX_L0_TABLES / 2 - 1 || maintenance::ancestors(it) >= MAX_ANCESTORS
            }) {
                return Err(RegionError::new(format!(
                    "region {id} must finish a compaction first. Try again in a minute"
                )));
            }
        }
        Ok(())
    }
}

#[async_trait]
impl RegionSizes for ObjectRegions {
    async fn halves(&self, id: RegionId, range: &KeyRange) -> Option<Halves> {
        let (engine, span, range) =
            (self.node.region(id).ok()?.engine()?, Span::from_range(range)?, range.clone());
        let measure = move |node: Arc<Node>| async move {
            // The split that follows needs this flush anyway.
            engine.flush().await?;
            sizes::halves(&node.engines, &engine, &range, &span)
                .await
                .map_err(|error| Error::from_engine(id, &error))
        };
        self.request("measuring", measure)
            .await
            .inspect_err(|error| tracing::warn!(region = %id, %error, "could not find a split key"))
            .ok()
    }
}
