//! Optional abilities of a [`RegionServer`](crate::RegionServer). Each is a small trait, offered through [`Abilities`].

use std::time::Duration;

use async_trait::async_trait;
use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::served::DurableState;
use metasrv_proto::admin::KeyRange;

use crate::halves::Halves;
use crate::instructions::region_work::catch_panic;
use crate::open_request::OpenRequest;
use crate::region_server::{RegionError, RegionPart};

/// Upper limit of a reported open time. It bounds the write pause of a migration whose target never takes
/// over.
const MAX_OPEN_TIME: Duration = Duration::from_secs(2);

/// Time limit of the listing by which the default [`Recovery::stored_region`] finds one region.
const LOOK_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// The optional abilities of a region server. Returned by [`RegionServer::abilities`](crate::RegionServer::abilities).
///
/// ```
/// # use datanode::{Abilities, Recovery, StorageId};
/// fn abilities<'a>(store: &'a impl Recovery, id: &'a StorageId) -> Abilities<'a> {
///     Abilities::default().with_recovery(store).with_storage_instance(id.instance.as_deref())
/// }
/// ```
#[derive(Clone, Copy, Default)]
#[non_exhaustive]
pub struct Abilities<'a> {
    /// Lists the stored regions, for recovery after a restore.
    pub recovery: Option<&'a dyn Recovery>,
    /// Validates splits and merges before metasrv stores them.
    pub take_over_check: Option<&'a dyn TakeOverCheck>,
    /// Finds the key at which to split a region by size.
    pub sizes: Option<&'a dyn RegionSizes>,
    /// Identifies one instance of a local file system, to distinguish it from its snapshots.
    pub storage_instance: Option<&'a str>,
    /// Reports how long opens wait for a remote storage.
    pub remote_storage: Option<&'a dyn RemoteStorage>,
    /// Tests whether the storage takes writes.
    pub storage_check: Option<&'a dyn StorageCheck>,
    /// Keeps read-only copies of regions current.
    pub following: Option<&'a dyn Following>,
    /// Keeps the names and drops of keyspaces, for `metactl recover`.
    pub catalog: Option<&'a dyn Catalog>,
    /// Reports the durable state of regions, so that an older copy of the storage is noticed.
    pub progress: Option<&'a dyn Progress>,
    /// Describes where the storage is.
    pub storage_origin: Option<&'a StorageOrigin>,
    /// Whether the server reports a slow stop: see `with_slow_stop`.
    pub(crate) stops_slowly: bool,
    /// Whether the server has no data that belongs to an installation: see `without_stored_regions`.
    pub(crate) stores_no_regions: bool,
    /// Whether the server reports its calls, and if so, whether it needs a trial: see `with_call_reports`.
    pub(crate) call_trial: Option<bool>,
}

impl<'a> Abilities<'a> {
    /// Adds [`Recovery`], so that metasrv can list the stored regions.
    #[must_use]
    pub fn with_recovery(self, recovery: &'a dyn Recovery) -> Self {
        Abilities { recovery: Some(recovery), ..self }
    }

    /// Adds [`TakeOverCheck`], so that this datanode can decline splits and merges.
    #[must_use]
    pub fn with_take_over_check(self, check: &'a dyn TakeOverCheck) -> Self {
        Abilities { take_over_check: Some(check), ..self }
    }

    /// Adds [`RegionSizes`], so that splits by size use the measured sizes of keys.
    #[must_use]
    pub fn with_sizes(self, sizes: &'a dyn RegionSizes) -> Self {
        Abilities { sizes: Some(sizes), ..self }
    }

    /// Adds [`RemoteStorage`], so that more regions open and move concurrently.
    #[must_use]
    pub fn with_remote_storage(self, storage: &'a dyn RemoteStorage) -> Self {
        Abilities { remote_storage: Some(storage), ..self }
    }

    /// Adds [`StorageCheck`], so that metasrv notices when this datanode cannot write. Offer it from the
    /// start: the heartbeat task looks for it once, when it is created.
    #[must_use]
    pub fn with_storage_check(self, check: &'a dyn StorageCheck) -> Self {
        Abilities { storage_check: Some(check), ..self }
    }

    /// Adds [`Following`], so that metasrv can place followers on this datanode. Offer it from the start: the
    /// heartbeat task looks for it once, when it is created.
    #[must_use]
    pub fn with_following(self, following: &'a dyn Following) -> Self {
        Abilities { following: Some(following), ..self }
    }

    /// Adds [`Catalog`], so that `metactl recover` can rebuild the metadata. It also needs [`Recovery`]. Offer both from
    /// the start.
    #[must_use]
    pub fn with_catalog(self, catalog: &'a dyn Catalog) -> Self {
        Abilities { catalog: Some(catalog), ..self }
    }

    /// Adds [`Progress`], so that each open gets [`OpenRequest::served`].
    #[must_use]
    pub fn with_progress(self, progress: &'a dyn Progress) -> Self {
        Abilities { progress: Some(progress), ..self }
    }

    /// Sets the storage's origin. The heartbeat task reads it once, when it is created.
    #[must_use]
    pub fn with_storage_origin(self, origin: &'a StorageOrigin) -> Self {
        Abilities { storage_origin: Some(origin), ..self }
    }

    /// Returns [`RemoteStorage::open_time`], within the limit that the SDK accepts. Zero for a local storage.
    pub(crate) fn open_time(&self) -> Duration {
        self.remote_storage.map_or(Duration::ZERO, |storage| storage.open_time().min(MAX_OPEN_TIME))
    }

    /// Sets the storage instance, usually [`StorageId::instance`](crate::StorageId::instance).
    ///
    /// If two live datanodes report the same storage id but different instances, metasrv treats their
    /// storages as copies and moves no region between them. Pass `None` for a storage that several machines
    /// share.
    #[must_use]
    pub fn with_storage_instance(self, storage_instance: Option<&'a str>) -> Self {
        Abilities { storage_instance, ..self }
    }
}

/// The abilities that the compatibility promise does not cover. Offer them from the start.
#[cfg(feature = "internal")]
#[doc(hidden)]
impl Abilities<'_> {
    /// Makes a migration wait while a region is still stopping, also beyond its lease. A slow
    /// [`flush`](crate::RegionServer::flush) delays the stop, and the lease is renewed meanwhile.
    ///
    /// The server must end its writes by itself when their guards expire. It must not depend on
    /// [`end_writes`](crate::RegionServer::end_writes) to make them durable.
    #[must_use]
    pub fn with_slow_stop(self) -> Self {
        Abilities { stops_slowly: true, ..self }
    }

    /// Declares that the server stores nothing about its regions. `metactl recover` then does not wait for its storage,
    /// and the process joins an installation that replaces its own.
    #[must_use]
    pub fn without_stored_regions(self) -> Self {
        Abilities { stores_no_regions: true, ..self }
    }

    /// Makes metasrv judge the process by [`record_call`](crate::RegionAliveKeeper::record_call). The process is ready
    /// only while its keyspace exists, and with `needs_trial` only after a call has succeeded.
    #[must_use]
    pub fn with_call_reports(self, needs_trial: bool) -> Self {
        Abilities { call_trial: Some(needs_trial), ..self }
    }
}

/// Lists the regions in a storage.
///
/// metasrv uses the list to recover splits and merges that a restored snapshot lacks, and to undo a take-over that cannot finish. For
/// each key, it takes the range with the highest epoch as the owner. The storage must follow these rules in
/// [`open_for_writing`](crate::RegionServer::open_for_writing):
///
/// 1. Record the request's epoch and range durably, after the take-over is complete.
/// 2. Fail the open if a higher epoch has opened the region by the time the record is durable.
/// 3. An open without a range records nothing and erases nothing.
/// 4. An open with a wider range and no take-over undoes a split. The region then serves its former pairs in that range again.
///
/// The SDK also [compares](crate::FitCheck) each open with these records. If the storage fences the source of a take-over,
/// list that as the source's epoch.
#[async_trait]
pub trait Recovery: Send + Sync {
    /// Returns up to `limit` regions with ids above `after`, in ascending order. An empty result ends the list. Include regions that
    /// are closed, dropped or merged away. The call must not open them.
    ///
    /// # Errors
    /// The storage cannot be read. metasrv retries.
    async fn stored_regions(&self, after: RegionId, limit: usize) -> Result<Vec<StoredRegion>, RegionError>;

    /// Returns the record of one region, or `None` if there is none. Called before each open, so override it with a
    /// point read. The default lists one region. If that fails, it logs a warning and lets the region open unchecked.
    ///
    /// # Errors
    /// The storage cannot be read. The open fails, and metasrv retries.
    async fn stored_region(&self, region: RegionId) -> Result<Option<StoredRegion>, RegionError> {
        let list = catch_panic(async { self.stored_regions(RegionId(region.0.saturating_sub(1)), 1).await });
        let listed = tokio::time::timeout(LOOK_UP_TIMEOUT, list).await;
        match listed.unwrap_or_else(|_| Err(RegionError::new("the listing timed out"))) {
            Ok(listed) => Ok(listed.into_iter().find(|stored| stored.region == region)),
            Err(error) => {
                tracing::warn!(%region, %error, "opening a region without comparing it with the storage's records");
                Ok(None)
            }
        }
    }

    /// Checks that the storage has [`OpenRequest::served`], before a migration's target opens the region as a candidate. A
    /// migration to an older copy of the storage then fails while the source still writes. The default checks nothing.
    ///
    /// # Errors
    /// [`RegionError::behind`], or the storage cannot be read.
    async fn check_served(&self, _request: &OpenRequest) -> Result<(), RegionError> {
        Ok(())
    }

    /// Returns whether [`open_for_writing`](crate::RegionServer::open_for_writing) runs a [`FitCheck`](crate::FitCheck)
    /// itself. The SDK then checks only candidates and followers. The default is `false`.
    fn checks_opens(&self) -> bool {
        false
    }
}

/// A region as recorded in the storage. Returned by [`Recovery::stored_regions`].
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct StoredRegion {
    /// Id of the stored region.
    pub region: RegionId,
    /// The highest epoch under which any process has opened the region for writing.
    pub epoch: Epoch,
    /// The ranges that the region has had, each with the highest epoch under which it had that range. Order and repetitions do not
    /// matter. A range may be omitted only if each of its keys lies in a listed range with a higher epoch.
    pub ranges: Vec<(Epoch, KeyRange)>,
    /// Whether clients wrote to the region under an epoch above that of its newest range. This is the case for a region outside any
    /// keyspace, and after writes by a version that recorded no ranges.
    pub unrecorded_writes: bool,
    /// The last [`OpenRequest::created_at_ms`] that an open has had, if the storage records it.
    pub created_at_ms: Option<u64>,
}

impl StoredRegion {
    /// Creates a record with no ranges and no unrecorded writes.
    pub fn new(region: RegionId, epoch: Epoch) -> StoredRegion {
        StoredRegion { region, epoch, ranges: Vec::new(), unrecorded_writes: false, created_at_ms: None }
    }
}

/// A set of short words in the storage, from which `metactl recover` learns the names and drops of keyspaces.
///
/// metasrv chooses the words. Each has at most 100 lowercase letters, digits and hyphens, so it can be a file name.
#[async_trait]
pub trait Catalog: Send + Sync {
    /// Returns the metasrv installation that the storage belongs to, or 0 if it belongs to none yet.
    ///
    /// # Errors
    /// The storage cannot be read.
    async fn installation(&self) -> Result<u64, RegionError>;

    /// Returns all entries, in any order.
    ///
    /// # Errors
    /// The storage cannot be read.
    async fn entries(&self) -> Result<Vec<String>, RegionError>;

    /// Adds an entry durably. The entry may exist already.
    ///
    /// # Errors
    /// The storage cannot be written, or belongs to another installation.
    async fn add_entry(&self, installation: u64, entry: &str) -> Result<(), RegionError>;
}

/// Reports how far the writes of each region have reached the storage.
///
/// metasrv keeps the newest report, and passes it to the next open as [`OpenRequest::served`].
pub trait Progress: Send + Sync {
    /// Returns the durable state of each region that is open for writing. Every later open of an intact storage must
    /// find at least this state. Called while a heartbeat is being built, so it must not block.
    fn served(&self) -> Vec<(RegionId, DurableState)>;
}

/// Describes where a storage is, and where it came from.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct StorageOrigin {
    /// The storage's URL or path, which operators see. It must not contain a secret.
    pub location: String,
    /// Id of the storage that this one was copied from. A snapshot restore or `metactl recover` can adopt such a copy.
    pub copy_of: Option<String>,
    /// Whether the storage is a bucket. Keyspaces then get fewer regions by default, because each costs money.
    pub is_bucket: bool,
}

impl StorageOrigin {
    /// Describes a storage that is neither a copy nor a bucket.
    pub fn new(location: impl Into<String>) -> StorageOrigin {
        StorageOrigin { location: location.into(), ..StorageOrigin::default() }
    }
}

/// Lets a datanode decline a split or merge before metasrv stores it.
#[async_trait]
pub trait TakeOverCheck: Send + Sync {
    /// Checks that a split or merge can finish, for example that a copy of the data fits on the disk.
    ///
    /// The check must change nothing and return within two seconds. The regions keep serving meanwhile.
    ///
    /// # Errors
    /// Return an error to decline the change. The operator sees the message, so state the cause and how to
    /// fix it.
    async fn check_take_over(&self, proposal: &TakeOverProposal) -> Result<(), RegionError>;
}

/// A split or merge that metasrv is about to store. Its regions are open on this datanode.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct TakeOverProposal {
    /// The region that receives the data in a merge. `None` for a split, whose new region has no id yet.
    pub merge_into: Option<RegionId>,
    /// The source region and the key range that would move.
    pub part: RegionPart,
}

impl TakeOverProposal {
    /// Creates a proposal for a split that moves `part` to a new region.
    pub fn split(part: RegionPart) -> TakeOverProposal {
        TakeOverProposal { merge_into: None, part }
    }

    /// Creates a proposal for a merge that moves `part` to `region`.
    pub fn merge(region: RegionId, part: RegionPart) -> TakeOverProposal {
        TakeOverProposal { merge_into: Some(region), part }
    }
}

/// Measures how a region's data is distributed over its keys, to choose where to split it.
#[async_trait]
pub trait RegionSizes: Send + Sync {
    /// Divides a region's data into two parts of equal size. Pass the region's keys and their sizes to
    /// [`Halves::from_sizes`].
    ///
    /// Called for a split by size, and for a split by load if too few requests were sampled. If this returns
    /// `None`, a hash keyspace is split at the midpoint of the region's hashes, and any other only with `--at`.
    async fn halves(&self, region: RegionId, range: &KeyRange) -> Option<Halves>;
}

/// Declares that opens mostly wait for a remote storage, so that many can run at once.
///
/// The SDK then opens more regions at a time and extends its waits by the open time, and metasrv moves more regions at a time. Do not
/// offer this if opens are slow because they load data: running more of those at once only slows each of them.
pub trait RemoteStorage: Send + Sync {
    /// Returns how long opening a region currently takes. Must not block. The SDK caps the value at two
    /// seconds.
    fn open_time(&self) -> Duration;

    /// Returns the number of regions to open, flush or close concurrently. Called once. The default is 64;
    /// without this trait, the limit is 8.
    fn concurrent_opens(&self) -> usize {
        64
    }
}

/// Tests whether the storage takes writes. A heartbeat alone proves only that the process runs.
///
/// The SDK runs a check once a second, and reports the results to metasrv. After five failures in a row the
/// datanode is impaired: it gets no regions, and if its storage fences, its own regions can fail over.
#[async_trait]
pub trait StorageCheck: Send + Sync {
    /// Makes a small durable write to the storage that holds the regions. Do not retry, and do not queue
    /// behind ordinary writes.
    ///
    /// A check that takes two seconds counts as failed. After four seconds the SDK drops the future and
    /// starts the next check. If dropping does not end the work, as with a blocking thread, make the next
    /// check wait for that work.
    ///
    /// # Errors
    /// The write failed. The operator sees the first 512 bytes of the message.
    async fn check_storage(&self) -> Result<(), RegionError>;

    /// Returns the interval between checks while nothing suggests a fault, from 1 to 60 seconds. Override it
    /// if the storage bills requests. Must not block.
    ///
    /// The SDK still checks once a second until five checks in a row have passed, while a region's writes
    /// make no progress, after a region was given up or failed to open, and when metasrv asks for it.
    fn idle_interval(&self) -> Duration {
        Duration::from_secs(1)
    }

    /// Returns the time since the latest successful durable write **began**. Must not block.
    ///
    /// A write that began less than two seconds ago replaces a check, unless checks are failing or a region's
    /// writes make no progress.
    fn last_write_age(&self) -> Option<Duration> {
        None
    }
}

/// Keeps a read-only copy of a region current, so that a failover to this datanode need not load the region.
///
/// A follower is a migration candidate that stays. It must survive its writer's compactions.
///
/// ```text
/// open(5, candidate)  follow(5) ... follow(5)  upgrade(6)  ...writes...  open(7, candidate)  follow(7) ... close
/// ```
///
/// The SDK never runs two of these calls for one region at once. It also calls `open` as a candidate for a
/// region that is already open. Keep the data then, and if this process owned the region, drop every write that
/// the storage has not confirmed.
///
/// If a write of the former writer still holds its guard after 1 s, plus the open time of a [`RemoteStorage`],
/// the SDK closes the region before that `open`. After a split or merge on this datanode has taken keys from a
/// followed region, the SDK opens that region as a candidate again, because the take-over may have opened it
/// for writing.
#[async_trait]
pub trait Following: Send + Sync {
    /// Reads a region that is open as a candidate to its end. Take these steps in order:
    ///
    /// 1. Read all writes that the copy lacks, and make none of them visible yet.
    /// 2. Ask the storage for the region's newest epoch. If it is not `epoch`, change nothing visible and return
    ///    [`FollowOutcome::OtherEpoch`].
    /// 3. Make the writes visible, and return [`FollowOutcome::Current`].
    ///
    /// One read of a consistent snapshot can replace steps 1 and 2. `epoch` and `range` change after a failover,
    /// split or merge; the copy must then hold all keys of the new range. The SDK may drop the future at any
    /// await point, to promote or close the region.
    ///
    /// # Errors
    /// After an error or a panic, the SDK closes the copy and opens it again. Return
    /// [`FollowOutcome::Unavailable`] instead if the copy is intact.
    async fn follow(
        &self,
        region: RegionId,
        epoch: Epoch,
        range: Option<&KeyRange>,
    ) -> Result<FollowOutcome, RegionError>;

    /// Returns the interval between two calls of [`follow`](Self::follow) for one region, from 10 ms to 10
    /// minutes. A copy is warm while its lag is below three intervals. Called once. The default is one second.
    fn follow_interval(&self) -> Duration {
        Duration::from_secs(1)
    }

    /// Returns whether followers may serve reads. Return `false` if `follow` only warms a cache. On a storage
    /// that does not [fence](crate::Storage::fences), followers never serve reads. Called once.
    fn serves_reads(&self) -> bool {
        true
    }
}

/// The result of [`Following::follow`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum FollowOutcome {
    /// The copy has every write that was acknowledged before the call began.
    Current,
    /// The storage's newest epoch is this one, not the requested one. The copy is unchanged, and has not failed.
    OtherEpoch(Epoch),
    /// The storage could not be read, for this reason. The copy is intact and stays open, and its lag grows.
    Unavailable(String),
}
