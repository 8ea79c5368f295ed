//! The [`RegionServer`] trait that a storage engine implements, and the types that its methods use.

use async_trait::async_trait;
use metasrv_core::id::{Epoch, RegionId};
use metasrv_proto::admin::{self, KeyRange};
use tokio::sync::mpsc;

use crate::abilities::Abilities;
use crate::open_request::OpenRequest;

/// Capacity of the channel of [`RegionServerEvent`]s. It fits a burst of 1,000 regions, the size of the
/// largest instruction. The keeper drains it immediately, and senders wait while it is full.
const EVENT_QUEUE_CAPACITY: usize = 1_024;

/// The current role of a region on this datanode. Passed to [`RegionServer::set_role`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RegionRole {
    /// The region is writable. Each write still needs a [`WriteGuard`](crate::WriteGuard).
    Writer,
    /// The region has no lease yet, its lease has expired, or it is open as a candidate or a follower.
    ReadOnly,
    /// Writes to the region were stopped, for example by a migration. They never resume under the current
    /// epoch.
    Stopped,
}

impl RegionRole {
    /// Returns the role's name in lower case, as used in logs.
    pub fn name(self) -> &'static str {
        match self {
            RegionRole::Writer => "writer",
            RegionRole::ReadOnly => "read-only",
            RegionRole::Stopped => "stopped",
        }
    }
}

/// Describes a region that [`RegionServer::open`] opens read-only.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct OpenOptions {
    /// The epoch of the region's current writer.
    pub epoch: Epoch,
}

impl OpenOptions {
    /// Returns the options for a region whose current writer has `epoch`.
    pub fn new(epoch: Epoch) -> OpenOptions {
        OpenOptions { epoch }
    }
}

/// The load and size of one region. Returned by [`RegionServer::stats`] and sent to metasrv in heartbeats.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct RegionStat {
    /// Id of the region that these statistics describe.
    pub region: RegionId,
    /// Read capacity units consumed since the previous call to [`RegionServer::stats`].
    pub rcus: i64,
    /// Write capacity units consumed since the previous call to [`RegionServer::stats`].
    pub wcus: i64,
    /// Approximate size of the region's data, in bytes.
    pub approximate_bytes: i64,
    /// Name of the storage engine that hosts the region.
    pub engine: String,
}

/// A position in a region's sequence of writes, in a unit that the storage chooses, such as bytes, records or
/// log indexes. Positions start at 1 and increase with later writes.
pub type Position = std::num::NonZeroU64;

/// The error returned by [`RegionServer`] methods. The SDK logs the message and sends it to metasrv.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct RegionError {
    /// Description of the failure, shown to operators.
    pub message: String,
    /// The storage's newest epoch, if the storage rejected an open because that epoch is not below the
    /// requested one. metasrv must then choose a higher epoch. It may not know the storage's epoch after a
    /// restore from backup.
    pub storage_epoch: Option<Epoch>,
    kind: ErrorKind,
}

/// The failures that metasrv treats differently from all others.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ErrorKind {
    Behind,
    OtherRegion,
    OutdatedRange,
    Other,
}

impl RegionError {
    /// Creates an error for a failure other than fencing.
    pub fn new(message: impl Into<String>) -> RegionError {
        RegionError { message: message.into(), storage_epoch: None, kind: ErrorKind::Other }
    }

    /// Creates the error for an open that the storage rejected because another process has opened the region
    /// under `newest`.
    pub fn fenced(newest: Epoch) -> RegionError {
        let message = format!("another process has opened the region under epoch {newest}");
        RegionError::new(message).with_storage_epoch(Some(newest))
    }

    /// Sets [`RegionError::storage_epoch`].
    #[must_use]
    pub fn with_storage_epoch(self, storage_epoch: Option<Epoch>) -> RegionError {
        RegionError { storage_epoch, ..self }
    }

    /// Creates the error for an open that found the storage in an older state than
    /// [`OpenRequest::served`]. `finding` says what is missing. `metactl status` then offers `metactl recover`.
    pub fn behind(finding: impl std::fmt::Display) -> RegionError {
        let message = format!("the storage is older than metasrv's metadata: {finding}");
        RegionError { kind: ErrorKind::Behind, ..RegionError::new(message) }
    }

    /// Returns whether [`RegionError::behind`] has created this error.
    pub fn is_behind(&self) -> bool {
        self.kind == ErrorKind::Behind
    }

    pub(crate) fn other_region(finding: impl std::fmt::Display) -> RegionError {
        let message = format!(
            "the storage has the data of another region under this id: {finding}. `metactl status` names the cure"
        );
        RegionError { kind: ErrorKind::OtherRegion, ..RegionError::new(message) }
    }

    pub(crate) fn outdated_range(finding: impl std::fmt::Display) -> RegionError {
        let message = format!(
            "the storage has newer key ranges than metasrv's metadata: {finding}. `metactl status` shows the recovery"
        );
        RegionError { kind: ErrorKind::OutdatedRange, ..RegionError::new(message) }
    }

    /// Returns the way in which the route contradicts the storage, unless the storage is simply ahead.
    pub(crate) fn misfit(&self) -> admin::Misfit {
        match (self.storage_epoch, self.kind) {
            (None, ErrorKind::OtherRegion) => admin::Misfit::OtherRegion,
            (None, ErrorKind::OutdatedRange) => admin::Misfit::OutdatedRange,
            _ => admin::Misfit::Unspecified,
        }
    }

    /// Returns the text for a reply. It is never empty, because metasrv reads an empty error as success.
    pub(crate) fn into_message(self) -> String {
        if self.message.is_empty() { "the region server gave no reason".to_owned() } else { self.message }
    }
}

impl From<std::io::Error> for RegionError {
    fn from(error: std::io::Error) -> RegionError {
        RegionError::new(error.to_string())
    }
}

/// The key range that one region takes over from another in a split or merge.
#[derive(Clone, PartialEq, Debug)]
pub struct RegionPart {
    /// Id of the source region, which owned the keys before.
    pub from: RegionId,
    /// The epoch of the split or merge. The storage must reject writes to `from` under lower epochs before
    /// the data is read. Together, `from` and `epoch` identify the take-over.
    pub epoch: Epoch,
    /// The keys that move to the new owner.
    pub range: KeyRange,
}

impl RegionPart {
    pub(crate) fn from_wire(part: &admin::RegionPart) -> Option<RegionPart> {
        Some(RegionPart {
            from: RegionId(part.region_id),
            epoch: Epoch(part.epoch),
            range: part.range.clone()?,
        })
    }
}

/// Describes the storage that holds a datanode's regions. Returned by [`RegionServer::storage`].
///
/// metasrv moves a region only between datanodes that report the same storage id. On any other storage,
/// acknowledged writes would be missing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Storage {
    /// Identifies the data: datanodes must report the same id exactly if they see the same data. Use a bucket
    /// name, or a random id stored with the data ([`StorageId`](crate::StorageId)). Must be 1 to 256 bytes of
    /// printable ASCII.
    pub id: String,
    /// Whether the storage rejects all writes under older epochs once a newer epoch has opened the region.
    pub fences: bool,
}

impl Storage {
    const MAX_ID_BYTES: usize = 256;

    /// Returns an error message if the id is invalid.
    pub(crate) fn id_violation(&self) -> Option<String> {
        let rule = "the id of a storage must have 1 to 256 bytes of printable ASCII";
        let printable = |byte: &u8| byte.is_ascii_graphic() || *byte == b' ';
        match self.id.len() {
            1..=Self::MAX_ID_BYTES if self.id.as_bytes().iter().all(printable) => None,
            1..=Self::MAX_ID_BYTES => Some(format!("{rule}, not {:?}", self.id)),
            bytes => Some(format!("{rule}, not {bytes} bytes")),
        }
    }
}

/// The storage engine of a datanode. The SDK calls it to open, close and hand over regions.
///
/// The required methods are enough for an engine whose regions open quickly.
///
/// Client reads and writes do not go through this trait. Take a guard from
/// [`RegionAliveKeeper::write_guard`](crate::RegionAliveKeeper::write_guard) for each batch of writes.
///
/// # Concurrency and retries
///
/// The SDK executes the instructions for one region in order, and those for different regions concurrently.
/// `set_role` can run concurrently with any other method. metasrv repeats an instruction if the reply is
/// lost, so every method must be idempotent.
///
/// # Migration
///
/// Moving a region with epoch 5 from datanode A to datanode B makes these calls:
///
/// ```text
/// node A   open_for_writing(5)  ...writes...  flush  end_writes(5)                                 close
/// node B               open(5)                                   read_up_to  open_for_writing(6)  ...writes...
/// ```
#[async_trait]
pub trait RegionServer: Send + Sync + 'static {
    /// Opens a region read-only, as the target of a migration (a candidate) or as a follower. Do not modify the storage,
    /// because the region's writer is still active. Also called for a region that is already open, even for writing.
    ///
    /// Fail if the region had a writer before and its data is missing. Opening it empty would hide the loss.
    ///
    /// # Errors
    /// After an error, the SDK closes the region and metasrv repeats the instruction.
    async fn open(&self, region: RegionId, options: OpenOptions) -> Result<(), RegionError>;

    /// Opens a region for writing, or raises the epoch of an open region.
    ///
    /// The SDK makes a datanode the writer of a region only through this method, and admits no write under
    /// the request's epoch before it returns. Take these steps in order:
    ///
    /// 1. Durably raise the region's epoch in the storage, so that it rejects writes under lower epochs.
    /// 2. Read the region's data to the end. After step 1, this read finds every write that the previous
    ///    writer acknowledged, and the storage rejects that writer's later writes.
    /// 3. If the request has a take-over, fence its source under [`OpenRequest::source_epoch`], and move the
    ///    data as described below.
    /// 4. Adopt the request's key range. If you implement [`Recovery`](crate::Recovery), also record it. Do not serve
    ///    data outside the range, but keep it: another region may still have to take it over.
    ///
    /// Fail if the region had a writer before and its data is missing, unless
    /// [`OpenRequest::loss_accepted`] is set. Opening the region empty would hide the loss.
    ///
    /// # Take-overs
    ///
    /// After the take-over of a `part`, the region must durably hold exactly the key-value pairs of `part.from` within
    /// `part.range`, and its own pairs outside that range. No data moves if all regions share one storage whose keys do
    /// not include the region id. Otherwise:
    ///
    /// 1. Skip the rest if the region has a marker for this take-over, or for a later one from the same source.
    ///    Clients may have written to the region since then.
    /// 2. Read the fenced source to the end, from the storage. A copy in memory is stale if another process has written
    ///    to that region since.
    /// 3. Atomically replace the region's pairs in `part.range` and write a marker that names `part.from`
    ///    **and `part.epoch`**. This step must check the marker again, so that a delayed attempt changes
    ///    nothing.
    ///
    /// Ignore a marker with a lower epoch, which belongs to an earlier take-over. After a restore or an undo,
    /// a region can take over from the same source twice.
    ///
    /// The source may be open on this datanode, on another one, or nowhere. The SDK closes it afterwards, unless this
    /// datanode hosts it. Never delete the pairs of a merged region before they have been taken over.
    ///
    /// # Errors
    /// Return [`RegionError::fenced`] if another process has opened the region under this epoch or a higher
    /// one. After an error or a panic, the SDK calls [`close`](RegionServer::close), even if the region was
    /// open before. metasrv then repeats the instruction.
    async fn open_for_writing(&self, request: &OpenRequest) -> Result<(), RegionError>;

    /// Returns the optional abilities of this server. The result must be the same on every call.
    fn abilities(&self) -> Abilities<'_> {
        Abilities::default()
    }

    /// Closes a region and keeps its data. Must succeed if the region is not open.
    ///
    /// # Errors
    /// After an error, the region still counts as open and metasrv repeats the instruction.
    async fn close(&self, region: RegionId) -> Result<(), RegionError>;

    /// Called after a region's role has changed, for example to start or stop background work.
    ///
    /// The call can lag behind the change, so a role is not a permission to write. Only a
    /// [`WriteGuard`](crate::WriteGuard) is.
    async fn set_role(&self, region: RegionId, epoch: Epoch, role: RegionRole);

    /// Makes all writes to a region durable in a place where other datanodes can read them.
    ///
    /// # Errors
    /// Return an error if any write is not durable.
    async fn flush(&self, region: RegionId) -> Result<(), RegionError>;

    /// Returns the load and size of the open regions. Regions may be omitted.
    ///
    /// Called while a heartbeat is being built, so it must not block.
    fn stats(&self) -> Vec<RegionStat>;

    /// Returns the storage that holds the regions. The SDK reads it when the
    /// [`HeartbeatTask`](crate::HeartbeatTask) is created, so it must not change.
    ///
    /// With the default, `None`, this datanode's regions never move, unless the replicas' setting `unnamed-storage`
    /// declares that all such datanodes share their data.
    fn storage(&self) -> Option<Storage> {
        None
    }

    /// Returns whether this datanode can host the regions of keyspaces, which have key ranges and can split
    /// and merge.
    ///
    /// Return `true` only if each write gets its guard from
    /// [`RegionAliveKeeper::admit`](crate::RegionAliveKeeper::admit), and [`open_for_writing`](Self::open_for_writing)
    /// carries out take-overs. Called once. The default is `false`.
    fn takes_ranges(&self) -> bool {
        false
    }

    /// Returns whether regions may stay writable after their leases expire, until the storage rejects a
    /// write.
    ///
    /// This takes effect once all datanodes of the storage return `true`. An outage of metasrv then stops no
    /// writes, and a failover does not wait for leases to expire. Return `true` only if all of these hold:
    ///
    /// - The [`storage`](RegionServer::storage) fences.
    /// - A write is acknowledged only after the storage has accepted it under
    ///   [`WriteGuard::epoch`](crate::WriteGuard::epoch).
    /// - Reads that must be current are confirmed with the storage, because no lease expires when another
    ///   datanode takes over.
    ///
    /// [`fencing::test`](crate::fencing::test()) checks a storage against these rules. The result must be the
    /// same on every call. The default is `false`.
    fn writes_until_refused(&self) -> bool {
        false
    }

    /// Returns the highest epoch under which any process has opened the region for writing, or 0 if none
    /// has.
    ///
    /// Read the epoch from the storage, not from a cache. The region need not be open.
    /// [`ReadGuard`](crate::ReadGuard) uses this method to confirm reads, so a storage that fences must
    /// implement it.
    ///
    /// # Errors
    /// Return an error if the storage is unreachable or does not record epochs. The default always fails.
    async fn newest_epoch(&self, _region: RegionId) -> Result<Epoch, RegionError> {
        Err(RegionError::new("unsupported"))
    }

    /// Finishes a region's writes under this epoch, on the source of a migration. Returns the position of the
    /// last write, or `None` if the storage has no positions.
    ///
    /// When this is called, the SDK already rejects new writes and no [`WriteGuard`](crate::WriteGuard)
    /// remains. When it returns, every acknowledged write must be durable where other datanodes can read it.
    /// The region has no writer meanwhile, so return quickly; metasrv requests a flush beforehand. The
    /// default calls [`flush`](Self::flush).
    ///
    /// # Errors
    /// Return an error if any write is not durable. The region stays read-only here, and metasrv retries or
    /// rolls the migration back.
    async fn end_writes(&self, region: RegionId, _epoch: Epoch) -> Result<Option<Position>, RegionError> {
        self.flush(region).await.map(|()| None)
    }

    /// Reads a region that is open as a candidate up to `position`, or to the end for `None`. Returns the
    /// position reached.
    ///
    /// This is an optimization: [`open_for_writing`](Self::open_for_writing) must read the remainder while
    /// the region has no writer. The default reads nothing, which is correct but lengthens that pause.
    ///
    /// # Errors
    /// Return an error if the region cannot be read. metasrv rolls the migration back.
    async fn read_up_to(
        &self,
        _region: RegionId,
        position: Option<Position>,
    ) -> Result<Option<Position>, RegionError> {
        Ok(position)
    }
}

/// Notifies the SDK that this process has opened or closed a region. Send it through a [`RegionEventSender`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RegionServerEvent {
    /// The region is open for writing under this epoch. It becomes writable once metasrv grants a lease for
    /// that epoch.
    Registered(RegionId, Epoch),
    /// The region is open read-only as a candidate. The epoch is that of its current writer.
    RegisteredCandidate(RegionId, Epoch),
    /// The region was closed.
    Deregistered(RegionId),
}

/// Reports regions that the application opens or closes on its own, for example at startup.
///
/// Regions that the SDK opens or closes on an instruction from metasrv need no event.
pub type RegionEventSender = mpsc::Sender<RegionServerEvent>;

/// The receiving half of [`region_events`], consumed by a [`HeartbeatTask`](crate::HeartbeatTask).
pub type RegionEventReceiver = mpsc::Receiver<RegionServerEvent>;

/// Creates the channel for [`HeartbeatTaskOptions::events`](crate::HeartbeatTaskOptions::events).
pub fn region_events() -> (RegionEventSender, RegionEventReceiver) {
    mpsc::channel(EVENT_QUEUE_CAPACITY)
}
