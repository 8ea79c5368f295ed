//! [`ChangeLog`]: the optional part of a [`Store`](super::Store) from which followers read.

use std::time::Duration;

use async_trait::async_trait;
use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::served::DurableState;

use super::{Claim, KeyRange, Result};

/// A bounded log of each region's changes, kept in the same transactions as the rows. `fencing::test_store`
/// checks an implementation.
///
/// - **A log belongs to one epoch and range.** Its owner appends every change while the log is tailed. An owner
///   that does not log uses [`Store::raise`](super::Store::raise), which leaves the log behind: a region whose
///   log has an older epoch has no log.
/// - **A log records changes only while it is tailed,** so that regions without followers pay nothing.
/// - **A break** moves the end of the log to a new position without adding an entry. Readers notice that the
///   positions do not connect, and load again. The store must break the log wherever it may lack a change.
/// - **Snapshots and entries are durable.** Followers serve them, so a store returns none that a failover of the
///   store could take back while it keeps all acknowledged commits.
#[async_trait]
pub trait ChangeLog<Tx>: Send + Sync {
    /// Does the work of [`Store::raise`](super::Store::raise). If the replaced owner had a log of the same
    /// range, the claim atomically inherits that log, and [`LogHead::inherited`] is set. Returns whether the
    /// claim has a log of this range now.
    ///
    /// # Errors
    /// As for `Store::raise`.
    async fn raise_and_inherit(&self, claim: Claim, range: &KeyRange) -> Result<bool>;

    /// Gives the claim a log of this range, unless it has one. The new log begins with a break.
    ///
    /// # Errors
    /// [`Error::Fenced`](super::Error::Fenced) if `claim` does not own the region.
    async fn start_log(&self, claim: Claim, range: &KeyRange) -> Result<()>;

    /// Does the work of [`Store::begin`](super::Store::begin), and also returns whether the log is tailed.
    ///
    /// # Errors
    /// As for `Store::begin`.
    async fn begin_logged(&self, claim: Claim) -> Result<(Tx, bool)>;

    /// Makes the commit of `tx` append `change`, or break the log for `None`. Called at most once, and only
    /// if `begin_logged` found the log tailed. The commit drops the oldest entries that exceed the store's
    /// limits.
    fn append(&self, tx: &mut Tx, change: Option<Vec<u8>>);

    /// Keeps the region's log tailed for at least `time`. Does nothing if the region has no log.
    ///
    /// If the log was not tailed, the call breaks it. A running transaction may have found the log not tailed:
    /// wait for that transaction, or make its commit break the log again. Never abort it.
    ///
    /// # Errors
    /// [`Error::Retry`](super::Error::Retry) if the store is unavailable, or that transaction does not end.
    async fn tail(&self, region: RegionId, time: Duration) -> Result<()>;

    /// Begins a read-only transaction that sees one snapshot, and returns the region's status in that
    /// snapshot, without entries. The transaction must not delay the region's owner.
    ///
    /// # Errors
    /// The store is unavailable.
    async fn begin_snapshot(&self, region: RegionId) -> Result<(Tx, LogPage)>;

    /// Returns the region's status and its first entries with an index above `after`, from one snapshot that
    /// is taken after this call began. The store limits the size of the page. `None` reads no entries.
    ///
    /// # Errors
    /// The store is unavailable.
    async fn read_log(&self, region: RegionId, after: Option<u64>) -> Result<LogPage>;

    /// Deletes the entries of logs that were left behind, or whose time of tailing has expired. The latter
    /// are no longer tailed afterwards. Every node calls this periodically.
    ///
    /// # Errors
    /// The store is unavailable.
    async fn sweep(&self) -> Result<()>;
}

/// A position in a region's log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct LogPosition {
    /// Increases with each entry and each break.
    pub index: u64,
    /// A random number that is drawn for each entry and each break. Indexes repeat after the store is restored
    /// from a backup, and stamps do not.
    pub stamp: u64,
}

impl LogPosition {
    /// Creates a position.
    pub fn new(index: u64, stamp: u64) -> LogPosition {
        LogPosition { index, stamp }
    }
}

/// One committed change.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct LogEntry {
    /// The end of the log before the change.
    pub previous: LogPosition,
    /// The end of the log after the change.
    pub position: LogPosition,
    /// The encoded change.
    pub change: Vec<u8>,
}

impl LogEntry {
    /// Creates an entry.
    pub fn new(previous: LogPosition, position: LogPosition, change: Vec<u8>) -> LogEntry {
        LogEntry { previous, position, change }
    }
}

/// The status of a region's log.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct LogHead {
    /// The keys whose changes the log records.
    pub range: KeyRange,
    /// The end of the log, or `None` while the log is not tailed.
    pub end: Option<LogPosition>,
    /// If the owner has inherited the log: the previous owner's epoch, and the end of the log at that time.
    /// The previous owner continues from there as a follower.
    pub inherited: Option<(Epoch, LogPosition)>,
    /// The number of the previous owner's last [`Serial`](super::Serial). 0 if that owner had none, or a stale
    /// one. The previous owner keeps its state only if the state has this serial.
    pub inherited_serial: u64,
}

impl LogHead {
    /// Creates a status.
    pub fn new(
        range: KeyRange,
        end: Option<LogPosition>,
        inherited: Option<(Epoch, LogPosition)>,
    ) -> LogHead {
        LogHead { range, end, inherited, inherited_serial: 0 }
    }
}

/// A region's epoch and a part of its log, from one snapshot.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct LogPage {
    /// The region's epoch, or 0 for an unknown region.
    pub epoch: Epoch,
    /// The log's status, or `None` if the owner of `epoch` has no log.
    pub head: Option<LogHead>,
    /// The requested entries, in order.
    pub entries: Vec<LogEntry>,
    /// The region's [`stored_state`](super::Serials::stored_state), or `None` if the store has no serials. A follower
    /// serves no state that is older than one that it has seen.
    pub stored_state: Option<DurableState>,
}

impl LogPage {
    /// Creates a page.
    pub fn new(epoch: Epoch, head: Option<LogHead>, entries: Vec<LogEntry>) -> LogPage {
        LogPage { epoch, head, entries, stored_state: None }
    }
}
