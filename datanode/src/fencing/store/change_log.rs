//! The part of the contract test that checks a store's [`ChangeLog`].

use std::time::Duration;

use metasrv_core::id::{Epoch, RegionId};
use tokio::time::{sleep, timeout};

use super::TestedStore;
use crate::fencing::server::INSTALLATION;
use crate::fencing::{Case, TestOptions, Violation};
use crate::shard::{ChangeLog, Claim, Error, KeyRange, LogHead, LogPosition, Result};

/// Time of tailing that outlasts the test.
const TAIL_TIME: Duration = Duration::from_secs(600);

/// Why a check failed: the expected behavior, and the observed one.
pub(super) struct Breach(&'static str, String);

impl From<Error> for Breach {
    fn from(error: Error) -> Breach {
        Breach("each call to the store succeeds", format!("a call failed: {error}"))
    }
}

pub(super) type Checked<T = ()> = Result<T, Breach>;

pub(super) fn expect<T: PartialEq + std::fmt::Debug>(expected: &'static str, found: T, wanted: T) -> Checked {
    if found == wanted {
        Ok(())
    } else {
        Err(Breach(expected, format!("found {found:?} instead of {wanted:?}")))
    }
}

/// Checks the change log, if the store has one. `first` writes, and `second` follows and takes over.
pub(super) async fn test<St: TestedStore>(
    first: &St,
    second: &St,
    options: TestOptions,
) -> Result<(), Violation> {
    let Some((writer, follower)) = first.change_log().zip(second.change_log()) else { return Ok(()) };
    let trial = || Trial::new(first, writer, follower, options.settle);
    let checks = async {
        trial().snapshot_and_entries().await?;
        trial().write_during_tail().await?;
        trial().inheritance().await?;
        trial().unlogged_owner_and_new_range().await?;
        trial().expiry().await
    };
    report(checks, "ChangeLog", options).await
}

/// Runs the checks of the optional trait `name` within the test's time limit.
pub(super) async fn report(
    checks: impl Future<Output = Checked>,
    name: &str,
    options: TestOptions,
) -> Result<(), Violation> {
    let late = |_| Err(Breach("no call to the store hangs", format!("the checks took {:?}", options.limit)));
    timeout(options.limit, Box::pin(checks)).await.unwrap_or_else(late).map_err(
        |Breach(expected, happened)| Violation {
            case: Case::NextOpen,
            expected: expected.to_owned(),
            happened,
            advice: format!("See the documentation of `shard::{name}`."),
        },
    )
}

/// One check, on a region and a range of its own.
struct Trial<'a, St: TestedStore> {
    store: &'a St,
    writer: &'a dyn ChangeLog<St::Tx>,
    follower: &'a dyn ChangeLog<St::Tx>,
    settle: Duration,
    region: RegionId,
    range: KeyRange,
    key: String,
}

impl<'a, St: TestedStore> Trial<'a, St> {
    fn new(
        store: &'a St,
        writer: &'a dyn ChangeLog<St::Tx>,
        follower: &'a dyn ChangeLog<St::Tx>,
        settle: Duration,
    ) -> Self {
        let region = RegionId(rand::random_range(1 << 53..1 << 62));
        let key = format!("log-{region}");
        let range = KeyRange {
            keyspace_id: region.0,
            start: key.clone().into(),
            end: format!("{key}~").into(),
            hashed: false,
        };
        Trial { store, writer, follower, settle, region, range, key }
    }

    /// Each epoch belongs to another process.
    fn claim(&self, epoch: u64) -> Claim {
        Claim::new(INSTALLATION, self.region, Epoch(epoch), epoch)
    }

    async fn open(&self, epoch: u64, range: &KeyRange) -> Result<()> {
        match self.writer.raise_and_inherit(self.claim(epoch), range).await? {
            true => Ok(()),
            false => self.writer.start_log(self.claim(epoch), range).await,
        }
    }

    /// Opens the region under epoch 1, tails its log, and returns the log's end.
    async fn open_tailed(&self) -> Checked<LogPosition> {
        self.open(1, &self.range).await?;
        self.follower.tail(self.region, TAIL_TIME).await?;
        self.end().await
    }

    /// Prepares a write of `value`, whose change is that value too.
    async fn prepare(&self, epoch: u64, value: &str) -> Result<St::Tx> {
        let (mut tx, is_tailed) = self.writer.begin_logged(self.claim(epoch)).await?;
        St::put(&tx, &self.key, value).await?;
        if is_tailed {
            self.writer.append(&mut tx, Some(value.into()));
        }
        Ok(tx)
    }

    async fn write(&self, epoch: u64, value: &str) -> Result<()> {
        self.store.commit(self.prepare(epoch, value).await?).await
    }

    async fn head(&self) -> Result<Option<LogHead>> {
        Ok(self.follower.read_log(self.region, None).await?.head)
    }

    async fn end(&self) -> Checked<LogPosition> {
        let end = self.head().await?.and_then(|head| head.end);
        end.ok_or_else(|| Breach("a tailed log has an end", "the log has no end".to_owned()))
    }

    /// Returns the changes from `position` to the end, separated by spaces, or `None` if the log has a gap.
    async fn changes_since(&self, mut position: LogPosition) -> Result<Option<String>> {
        let mut changes = Vec::new();
        loop {
            let page = self.follower.read_log(self.region, Some(position.index)).await?;
            if page.entries.is_empty() {
                return Ok((page.head.and_then(|head| head.end) == Some(position)).then(|| changes.join(" ")));
            }
            for entry in page.entries {
                if entry.previous != position || entry.position.index <= position.index {
                    return Ok(None);
                }
                changes.push(String::from_utf8_lossy(&entry.change).into_owned());
                position = entry.position;
            }
        }
    }

    async fn snapshot_and_entries(&self) -> Checked {
        let start = self.open_tailed().await?;
        self.write(1, "1").await?;
        let (open, end) = (self.prepare(1, "2").await?, self.end().await?);
        let (snapshot, page) = self.follower.begin_snapshot(self.region).await?;
        self.store.commit(open).await?;
        drop(self.prepare(1, "3").await?);
        self.write(1, "4").await?;
        let wanted = (Epoch(1), Some(LogHead::new(self.range.clone(), Some(end), None)));
        expect("a snapshot has the region's epoch, range and position", (page.epoch, page.head), wanted)?;
        let rows = St::scan(&snapshot, &self.range).await?;
        expect("a snapshot sees no later commit", rows, vec![(self.key.clone(), "1".to_owned())])?;
        drop(snapshot);
        self.follower.tail(self.region, TAIL_TIME).await?;
        self.writer.start_log(self.claim(1), &self.range).await?;
        self.follower.sweep().await?;
        let changes = self.changes_since(start).await?;
        expect("the log has exactly the committed changes", changes.as_deref(), Some("1 2 4"))?;

        let (mut tx, _) = self.writer.begin_logged(self.claim(1)).await?;
        self.writer.append(&mut tx, None);
        self.store.commit(tx).await?;
        self.write(1, "5").await?;
        expect("a write without a change breaks the log", self.changes_since(start).await?, None)
    }

    /// A write begins before the log is tailed, and commits after a follower would have taken its position.
    async fn write_during_tail(&self) -> Checked {
        self.open(1, &self.range).await?;
        let open = self.prepare(1, "1").await?;
        let tailed = self.follower.tail(self.region, TAIL_TIME);
        let position =
            async { Ok::<_, Error>(tailed.await.ok().and(self.head().await?.and_then(|it| it.end))) };
        let early = timeout(self.settle, position).await;
        self.store.commit(open).await?;
        let Ok(Ok(Some(early))) = early else { return Ok(()) };
        let is_missed = self.changes_since(early).await?.is_some_and(|changes| changes.is_empty());
        expect("the log misses no write that started before tailing began", is_missed, false)
    }

    async fn inheritance(&self) -> Checked {
        let start = self.open_tailed().await?;
        self.write(1, "1").await?;
        let (held, end) = (self.prepare(1, "2").await?, self.end().await?);
        for _ in 0..2 {
            let has_log = self.follower.raise_and_inherit(self.claim(2), &self.range).await?;
            expect("the next owner inherits the log", has_log, true)?;
        }
        expect("a replaced owner cannot commit", self.store.commit(held).await.is_ok(), false)?;
        self.write(2, "3").await?;
        let inherited = self.head().await?.and_then(|head| head.inherited);
        expect("the log records where it was inherited", inherited, Some((Epoch(1), end)))?;
        expect(
            "the log continues under the next owner",
            self.changes_since(start).await?.as_deref(),
            Some("1 3"),
        )?;
        let fenced = || Some(Error::Fenced { newest: Epoch(2) });
        let stale = [
            self.writer.raise_and_inherit(self.claim(1), &self.range).await.err(),
            self.writer.start_log(self.claim(1), &self.range).await.err(),
            self.writer.begin_logged(self.claim(1)).await.err(),
        ];
        expect("a replaced owner is fenced", stale, [fenced(), fenced(), fenced()])
    }

    async fn unlogged_owner_and_new_range(&self) -> Checked {
        let start = self.open_tailed().await?;
        self.store.raise(self.claim(2)).await?;
        expect("an owner that does not log has no log", self.head().await?, None)?;
        self.open(3, &self.range).await?;
        self.follower.tail(self.region, TAIL_TIME).await?;
        expect("the log breaks after an owner that did not log", self.changes_since(start).await?, None)?;

        let start = self.end().await?;
        self.open(4, &KeyRange { end: Vec::new(), ..self.range.clone() }).await?;
        self.open(5, &self.range).await?;
        self.follower.tail(self.region, TAIL_TIME).await?;
        expect("the log breaks when the range changes", self.changes_since(start).await?, None)
    }

    async fn expiry(&self) -> Checked {
        self.open(1, &self.range).await?;
        self.follower.tail(self.region, Duration::ZERO).await?;
        let start = self.end().await?;
        sleep(self.settle).await;
        self.follower.sweep().await?;
        let (tx, is_tailed) = self.writer.begin_logged(self.claim(1)).await?;
        self.store.commit(tx).await?;
        expect("a sweep stops tailing that has expired", is_tailed, false)?;
        expect("a log that is not tailed has no end", self.changes_since(start).await?, None)?;
        self.follower.tail(self.region, TAIL_TIME).await?;
        expect("the log breaks when it is tailed again", self.changes_since(start).await?, None)
    }
}
