//! What an embedder implements, [`RegionServer`], and what it says of its open regions, [`RegionServerEvent`].

use async_trait::async_trait;
use metasrv_core::id::{Epoch, RegionId};
use metasrv_proto::admin::{self, KeyRange};
use tokio::sync::mpsc;

use crate::abilities::Abilities;
use crate::open_request::OpenRequest;

/// Openings and closings that the keeper has not taken note of yet. It takes them at once; a burst is one instruction
/// of up to a thousand regions, and its sender waits for room.
const EVENTS: usize = 1_024;

/// What a datanode may do with a region at present.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RegionRole {
    /// It may write, as long as a [`WriteGuard`](crate::WriteGuard) says so.
    Leader,
    /// It is read-only: no lease was granted yet, or the last one ran out, or it is open as a candidate.
    Follower,
    /// It was told to stop writing, and will not write under its present epoch again.
    Downgrading,
}

impl RegionRole {
    /// Its name in logs.
    pub fn name(self) -> &'static str {
        match self {
            RegionRole::Leader => "leader",
            RegionRole::Follower => "follower",
            RegionRole::Downgrading => "downgrading",
        }
    }
}

/// What a region is opened for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OpenAs {
    /// To write to it, once a lease is granted for its epoch.
    Leader,
    /// To become the successor of the leader that has its epoch and goes on writing: read-only, and never granted anything.
    Candidate,
}

/// How a region is to be opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpenOptions {
    /// As a leader: its own. As a candidate: that of the present leader.
    pub epoch: Epoch,
    /// What for.
    pub kind: OpenAs,
}

impl OpenOptions {
    /// To lead it under this epoch.
    pub fn leader(epoch: Epoch) -> OpenOptions {
        OpenOptions { epoch, kind: OpenAs::Leader }
    }

    /// Beside the leader that has this epoch.
    pub fn candidate(epoch: Epoch) -> OpenOptions {
        OpenOptions { epoch, kind: OpenAs::Candidate }
    }
}

/// What an embedder knows of one region, for the heartbeat.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct RegionStat {
    /// The region.
    pub region: RegionId,
    /// Read capacity units since the last report.
    pub rcus: i64,
    /// Write capacity units since the last report.
    pub wcus: i64,
    /// Bytes it holds, about.
    pub approximate_bytes: i64,
    /// Name of its engine.
    pub engine: String,
}

/// How far a region is written, in whatever its storage counts: bytes, records, a number of its log. A later position is a higher
/// number, and the first one is 1.
pub type Position = std::num::NonZeroU64;

/// Why an embedder did not do what was asked. The text goes to metasrv with the reply and into the log.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct RegionError {
    /// For people.
    pub message: String,
    /// The epoch of the storage, where that refused because it is not lower than the one that was offered. metasrv has to
    /// exceed it: after a restored backup it may not know of it.
    pub storage_epoch: Option<Epoch>,
}

impl RegionError {
    /// A reason that has nothing to do with epochs.
    pub fn new(message: impl Into<String>) -> RegionError {
        RegionError { message: message.into(), storage_epoch: None }
    }

    /// The storage refused to open the region, because another process has opened it under `newest`.
    pub fn fenced(newest: Epoch) -> RegionError {
        RegionError {
            message: format!("another process has opened it under epoch {newest}"),
            storage_epoch: Some(newest),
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

/// Pairs of one region that belong to another one from now on.
#[derive(Clone, PartialEq, Debug)]
pub struct RegionPart {
    /// Whose they were.
    pub from: RegionId,
    /// The epoch of the split or merge. Writers of `from` under lower epochs must be refused before the pairs are read. Together with
    /// `from`, it identifies the take-over.
    pub epoch: Epoch,
    /// Their keys.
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

/// The storage that a datanode's regions are in.
///
/// metasrv moves a region only between datanodes whose storage has the same id: on another storage, what was acknowledged
/// would be missing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Storage {
    /// The same wherever the same data is seen, and nowhere else: a random number that is kept beside the data, say, or the
    /// name of a bucket. 1 to 256 bytes of printable ASCII.
    pub id: String,
    /// It refuses every write of an older epoch once a newer epoch has opened the region.
    pub fences: bool,
}

impl Storage {
    /// Most bytes of an id.
    const ID_BYTES: usize = 256;

    /// What is wrong with its id, if anything is.
    pub(crate) fn violation(&self) -> Option<String> {
        let rule = "the id of a storage must have 1 to 256 bytes of printable ASCII";
        let printable = |byte: &u8| byte.is_ascii_graphic() || *byte == b' ';
        match self.id.len() {
            1..=Self::ID_BYTES if self.id.as_bytes().iter().all(printable) => None,
            1..=Self::ID_BYTES => Some(format!("{rule}, not {:?}", self.id)),
            bytes => Some(format!("{rule}, not {bytes} bytes")),
        }
    }
}

/// The regions of a datanode, as its process hosts them.
///
/// Whether a region may be *written* to is not asked here but of
/// [`RegionAliveKeeper::write_guard`](crate::RegionAliveKeeper::write_guard), for each batch of writes: roles tell an
/// embedder what to expect (whether background work makes sense), a guard is the right itself.
///
/// For one region the SDK calls these methods one after another, for different regions beside each other, and `set_role`
/// beside all of them. Each is repeated where a reply was lost, so each has to be idempotent.
///
/// ```text
/// node A   open(5, leader)  ...writes...  flush  downgrade(5)                          close
/// node B                    open(5, candidate)               catch_up  upgrade(6)  ...writes...
/// ```
///
/// An embedder whose regions are opened quickly implements the first five methods and leaves the others as they are.
#[async_trait]
pub trait RegionServer: Send + Sync + 'static {
    /// Opens a region, or takes note of a higher epoch of one that is open, perhaps for another purpose than before.
    ///
    /// As a **leader**, the storage must refuse writers of lower epochs from now on. The order matters: raise its epoch,
    /// durably; then read to its end; then return. What an older leader was acknowledged before is found by that reading,
    /// and what it writes afterwards is refused.
    ///
    /// As a **candidate**, nothing may be changed: the leader goes on writing.
    ///
    /// Where a region was led before and its data is missing, this should fail: an empty region would hide the loss.
    ///
    /// # Errors
    /// The SDK closes the region, and metasrv repeats the instruction.
    async fn open(&self, region: RegionId, options: OpenOptions) -> Result<(), RegionError>;

    /// Opens a region for writing, or raises the epoch of an open one. The SDK makes no other call to do so, and admits no write under
    /// the request's epoch before this returns. The steps, in order:
    ///
    /// 1. Raise the storage's epoch and read to its end, as described for [`open`](RegionServer::open).
    /// 2. If the request has a take-over, fence its source under [`OpenRequest::source_epoch`], and take the pairs over as described for
    ///    [`take_over`](RegionServer::take_over).
    /// 3. Adopt the range. With [`Recovery`](crate::Recovery), record it.
    ///
    /// The default calls `accept_loss` if a loss was accepted, then `open` or `upgrade`, `take_over` and `set_range`. An override
    /// replaces those calls; `open` still opens candidates.
    ///
    /// # Errors
    /// After an error or a panic the SDK calls [`close`](RegionServer::close), also if the region was open before, and metasrv repeats
    /// the instruction.
    async fn open_for_writing(&self, request: &OpenRequest) -> Result<(), RegionError> {
        let (region, epoch) = (request.region, request.epoch);
        if request.loss_accepted {
            self.accept_loss(region, epoch).await?;
        }
        if request.is_upgrade {
            self.upgrade(region, epoch).await?;
        } else {
            self.open(region, OpenOptions::leader(epoch)).await?;
        }
        if let Some(part) = &request.take_over {
            // The source of a merge has no route, so an operator cannot accept its loss separately.
            if request.loss_accepted && request.is_merge {
                self.accept_loss(part.from, part.epoch).await?;
            }
            self.take_over(region, epoch, part).await?;
        }
        if let Some(range) = &request.range {
            self.set_range(region, epoch, range).await;
        }
        Ok(())
    }

    /// Returns the optional abilities of this server. The result must be the same on every call.
    fn abilities(&self) -> Abilities<'_> {
        Abilities::default()
    }

    /// An operator has accepted that what was written to this region before this epoch is lost (`metactl region accept-loss`).
    /// Called before the `open` as a leader that follows. Where the region's data is missing, that `open` may begin with what is
    /// left of it; without this call it should fail. What is there must not be deleted. If the region has a merge to finish, this is
    /// also called for the merged region, before `take_over`.
    ///
    /// # Errors
    /// The region is not opened then; metasrv repeats the instruction.
    async fn accept_loss(&self, _region: RegionId, _epoch: Epoch) -> Result<(), RegionError> {
        Ok(())
    }

    /// Closes a region; its data stays. Closing one that is not open is a success.
    ///
    /// # Errors
    /// The region counts as open then; metasrv repeats the instruction.
    async fn close(&self, region: RegionId) -> Result<(), RegionError>;

    /// A region's role has changed.
    async fn set_role(&self, region: RegionId, epoch: Epoch, role: RegionRole);

    /// Makes everything that was written to a region durable, where another node can read it.
    ///
    /// # Errors
    /// Not everything is.
    async fn flush(&self, region: RegionId) -> Result<(), RegionError>;

    /// What is known of the open regions. Called for each heartbeat, so it should not wait for anything.
    fn stats(&self) -> Vec<RegionStat>;

    /// The storage that the regions are in. Asked once, when the [`HeartbeatTask`](crate::HeartbeatTask) is made. `None`: nobody
    /// can tell, and metasrv has to trust that all datanodes see the same data.
    fn storage(&self) -> Option<Storage> {
        None
    }

    /// Whether this datanode may have regions of keyspaces. Say `true` if each key is written with the right that
    /// [`RegionAliveKeeper::admit`](crate::RegionAliveKeeper::admit) gives, and `take_over` is right for the storage. Asked once.
    fn takes_ranges(&self) -> bool {
        false
    }

    /// The keys that a region has from now on, as its leader. Called when it was opened or its epoch raised, before it can be written to. Pairs outside of
    /// them count for nothing here, but may still have to be taken over by another region.
    async fn set_range(&self, _region: RegionId, _epoch: Epoch, _range: &KeyRange) {}

    /// Moves the pairs of a split or merge into a region that is open as a leader under `epoch`. Afterwards the region must durably have
    /// exactly the pairs of `part.from` within `part.range`, and its own pairs outside of it. The steps, in order:
    ///
    /// 1. If the region has a mark for this take-over, or for a later one from the same source, return: clients may have written to it since.
    /// 2. Refuse writers of `part.from` below `part.epoch`, if the storage fences.
    /// 3. Read `part.from` to its end, from the storage. A copy in memory is stale if another process has led that region since.
    /// 4. Replace the region's pairs in `part.range`, atomically and together with a mark that names `part.from` **and `part.epoch`**.
    ///    This step must check the mark again, so that a delayed attempt changes nothing.
    ///
    /// A mark with a lower epoch belongs to an earlier take-over and does not count: after a restore or an undo, a region can take
    /// over from the same source twice.
    ///
    /// The region `part.from` may be open here, on another datanode, or nowhere. Never delete pairs outside a region's range, or those of a
    /// merged region, before they were taken over.
    ///
    /// Keep the default if one storage has the pairs of all regions, under keys that do not name their region. Nothing moves then, and
    /// the default only opens `part.from` under `part.epoch` to fence it. The SDK closes `part.from` afterwards, unless this datanode holds it.
    ///
    /// # Errors
    /// The SDK closes the region, and metasrv repeats the instruction.
    async fn take_over(
        &self,
        _region: RegionId,
        _epoch: Epoch,
        part: &RegionPart,
    ) -> Result<(), RegionError> {
        if !self.storage().is_some_and(|storage| storage.fences) {
            return Ok(());
        }
        match self.open(part.from, OpenOptions::leader(part.epoch)).await {
            // Somebody leads it under this epoch, or a higher one.
            Err(RegionError { storage_epoch: Some(stored), .. }) if stored >= part.epoch => Ok(()),
            opened => opened,
        }
    }

    /// Returns a key that halves the bytes of a region, or `None` if there is none. The SDK shortens a long key to a bound. In a hash
    /// keyspace, return a hash; given a key, the SDK splits at the midpoint of the region's hashes. Prefer [`RegionSizes`](crate::RegionSizes), which
    /// also detects a region that no split makes smaller.
    async fn middle(&self, _region: RegionId) -> Option<Vec<u8>> {
        None
    }

    /// Whether regions may be written to until the storage refuses it, also past their leases, once an operator has switched that on
    /// (`metactl fencing on`). Asked once. Then an outage of metasrv stops no writer, and a region whose datanode is gone has its next leader
    /// without a wait for leases. Say `true` only if [`RegionServer::storage`] fences, a write is acknowledged only after the storage has
    /// accepted it under [`WriteGuard::epoch`](crate::WriteGuard::epoch), and reads that must be up to date ask the storage too, because no lease tells that another datanode leads.
    /// [`fencing::test`](crate::fencing::test()) tries whether a storage does all that.
    fn writes_until_refused(&self) -> bool {
        false
    }

    /// The highest epoch under which any process has opened this region as a leader, as the storage itself knows it; 0 for a
    /// region that was never led. No region has to be open for that.
    ///
    /// # Errors
    /// The storage does not answer, or cannot tell.
    async fn newest_epoch(&self, _region: RegionId) -> Result<Epoch, RegionError> {
        Err(RegionError::new("unsupported"))
    }

    /// The region is not written to any more under this epoch: the SDK refuses it, and no
    /// [`WriteGuard`](crate::WriteGuard) is left. Says the last position that was written, or 0 where positions mean
    /// nothing here. When it returns, everything that was acknowledged must be durable where another node can read it.
    /// Nobody can write meanwhile, so it should be quick: metasrv asks for a flush before.
    ///
    /// # Errors
    /// Not everything is durable. The region stays read-only here; metasrv asks again, or undoes the migration.
    async fn downgrade(&self, region: RegionId, _epoch: Epoch) -> Result<u64, RegionError> {
        self.flush(region).await.map(|()| 0)
    }

    /// Reads, as a candidate, what was written up to this position; 0: to the end. Says how far it came. What is not read
    /// here has to be read by `upgrade`, while nobody can write: leaving it undone is slow, and not wrong.
    ///
    /// # Errors
    /// The region cannot be read; the migration is undone.
    async fn catch_up(&self, _region: RegionId, position: u64) -> Result<u64, RegionError> {
        Ok(position)
    }

    /// What is said of [`downgrade`](RegionServer::downgrade) holds here; `None`: positions mean nothing for this region. The SDK calls this
    /// method: implement it, or the older one, whose position 0 means none.
    ///
    /// # Errors
    /// As there.
    async fn end_writes(&self, region: RegionId, epoch: Epoch) -> Result<Option<Position>, RegionError> {
        self.downgrade(region, epoch).await.map(Position::new)
    }

    /// What is said of [`catch_up`](RegionServer::catch_up) holds here; `None`: to the end. The SDK calls this method: implement it, or the older
    /// one, whose position 0 means none.
    ///
    /// # Errors
    /// As there.
    async fn read_up_to(
        &self,
        region: RegionId,
        position: Option<Position>,
    ) -> Result<Option<Position>, RegionError> {
        self.catch_up(region, position.map_or(0, Position::get)).await.map(Position::new)
    }

    /// Leads an open region under a higher epoch, from which it was a candidate or read-only until now. What is said of
    /// `open` as a leader holds here: raise the storage's epoch, durably; then read to its end; then return.
    ///
    /// # Errors
    /// The SDK closes the region, and metasrv repeats the instruction.
    async fn upgrade(&self, region: RegionId, epoch: Epoch) -> Result<(), RegionError> {
        self.open(region, OpenOptions::leader(epoch)).await
    }
}

/// A region was opened or closed in this process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RegionServerEvent {
    /// It is open under this epoch. It may not be written to before a lease is granted for that epoch.
    Registered(RegionId, Epoch),
    /// It is open read-only beside the leader that has this epoch.
    RegisteredCandidate(RegionId, Epoch),
    /// It is not open any more.
    Deregistered(RegionId),
}

/// The end into which an embedder tells openings and closings of its own (at its start, say). What instructions open and
/// close, the keeper knows at once.
pub type RegionEventSender = mpsc::Sender<RegionServerEvent>;

/// The end that a [`HeartbeatTask`](crate::HeartbeatTask) takes.
pub type RegionEventReceiver = mpsc::Receiver<RegionServerEvent>;

/// Both ends.
pub fn region_events() -> (RegionEventSender, RegionEventReceiver) {
    mpsc::channel(EVENTS)
}
