//! The test's handle to one process in one region. Its calls have time limits, can be held, and describe
//! unexpected results.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::id::{Epoch, RegionId};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::connection::{Connection, Failure, Part, Process, Record};
use super::pauses::{Hold, Pauses, Point};

/// A contract violation that is not yet attributed to a case.
#[derive(Debug)]
pub(super) struct CaseFailure {
    pub expected: String,
    pub happened: String,
    /// Advice that replaces the case's default advice.
    pub advice: Option<&'static str>,
}

impl CaseFailure {
    /// Adds the situation in which the violation was found, and the advice for that situation.
    pub fn during(self, situation: &str, advice: &'static str) -> CaseFailure {
        CaseFailure { expected: format!("{situation}, {}", self.expected), advice: Some(advice), ..self }
    }
}

/// Returns a violation with the given texts, unless `holds` is true.
pub(super) fn expect(
    holds: bool,
    expected: impl fmt::Display,
    happened: impl fmt::Display,
) -> Result<(), CaseFailure> {
    if holds {
        return Ok(());
    }
    Err(CaseFailure { expected: expected.to_string(), happened: happened.to_string(), advice: None })
}

/// The result of an open or a read: the last value of each key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct RecordSet(BTreeMap<u64, u64>);

impl RecordSet {
    pub fn new(records: Vec<Record>) -> RecordSet {
        RecordSet(records.into_iter().map(|record| (record.key, record.value)).collect())
    }

    pub fn value(&self, key: u64) -> Option<u64> {
        self.0.get(&key).copied()
    }

    pub fn has(&self, key: u64) -> bool {
        self.0.contains_key(&key)
    }

    pub fn keys(&self) -> impl Iterator<Item = u64> {
        self.0.keys().copied()
    }
}

/// A simulated process, bound to the region that its calls address.
pub(super) struct ProcessHandle<C> {
    pub name: char,
    region: RegionId,
    connection: Arc<C>,
    pauses: Pauses,
    limit: Duration,
    settle: Duration,
}

impl<C: Connection> ProcessHandle<C> {
    /// Connects a new process, which the letter `name` identifies in messages.
    pub async fn connect<F: Future<Output = C>>(
        name: char,
        connect: impl FnOnce(Process) -> F,
        (limit, settle): (Duration, Duration),
    ) -> Result<ProcessHandle<C>, CaseFailure> {
        // Keep the process number within `i64`, because many databases have no unsigned type.
        let process = Process { number: rand::random::<u64>() >> 1, pauses: Pauses::for_test() };
        let pauses = process.pauses.clone();
        let connected = timeout(limit, connect(process)).await;
        let connection =
            connected.map_err(|_| timeout_failure(&format!("process {name} connects"), limit))?;
        Ok(ProcessHandle {
            name,
            region: RegionId(0),
            connection: Arc::new(connection),
            pauses,
            limit,
            settle,
        })
    }

    /// Returns a handle to this process for another region.
    pub fn in_region(&self, region: RegionId) -> ProcessHandle<C> {
        let (connection, pauses) = (Arc::clone(&self.connection), self.pauses.clone());
        ProcessHandle { region, connection, pauses, ..*self }
    }

    /// Returns a handle to this process for the other region of the same keyspace.
    pub fn in_sibling_region(&self) -> ProcessHandle<C> {
        self.in_region(RegionId(self.region.0 ^ 1))
    }

    /// Returns a take-over of `keys` with this region as its source.
    pub fn part(&self, epoch: u64, keys: Range<u64>) -> Part {
        Part { from: self.region, epoch: Epoch(epoch), keys }
    }

    fn begin<T: Send + 'static, F: Future<Output = Result<T, Failure>> + Send + 'static>(
        &self,
        verb: &'static str,
        epoch: u64,
        call: impl FnOnce(Arc<C>) -> F,
    ) -> Call<T> {
        // Spawn the call, so that the timeout still fires if the call blocks its thread.
        let task = tokio::spawn(call(Arc::clone(&self.connection)));
        Call { label: CallLabel { name: self.name, verb, epoch }, limit: self.limit, task }
    }

    pub fn begin_open(&self, epoch: u64) -> Call<Vec<Record>> {
        let region = self.region;
        self.begin("opens the region", epoch, async move |connection: Arc<C>| {
            connection.open(region, Epoch(epoch)).await
        })
    }

    pub fn begin_open_range(&self, epoch: u64, keys: Range<u64>, part: Option<Part>) -> Call<Vec<Record>> {
        let region = self.region;
        self.begin("opens a range", epoch, async move |connection: Arc<C>| {
            connection.open_range(region, Epoch(epoch), keys, part).await
        })
    }

    pub fn begin_append(&self, epoch: u64, batch: Vec<Record>) -> Call<()> {
        let region = self.region;
        self.begin("writes", epoch, async move |connection: Arc<C>| {
            connection.append(region, Epoch(epoch), batch).await
        })
    }

    pub fn begin_compact(&self, epoch: u64) -> Call<()> {
        let region = self.region;
        self.begin("compacts the region", epoch, async move |connection: Arc<C>| {
            connection.compact(region, Epoch(epoch)).await
        })
    }

    pub fn begin_open_follower(&self, epoch: u64) -> Call<()> {
        let region = self.region;
        self.begin("opens a follower", epoch, async move |connection: Arc<C>| {
            connection.open_follower(region, Epoch(epoch)).await
        })
    }

    pub fn begin_follow(&self, epoch: u64) -> Call<()> {
        let region = self.region;
        self.begin("follows", epoch, async move |connection: Arc<C>| {
            connection.follow(region, Epoch(epoch)).await
        })
    }

    pub fn begin_read_follower(&self) -> Call<Vec<Record>> {
        let region = self.region;
        self.begin("reads its copy", 0, async move |connection: Arc<C>| {
            connection.read_follower(region).await
        })
    }

    pub fn begin_close_follower(&self) -> Call<()> {
        let region = self.region;
        self.begin("closes its copy", 0, async move |connection: Arc<C>| {
            connection.close_follower(region).await
        })
    }

    pub fn begin_promote(&self, epoch: u64) -> Call<Vec<Record>> {
        let region = self.region;
        self.begin("promotes its copy", epoch, async move |connection: Arc<C>| {
            connection.promote(region, Epoch(epoch)).await
        })
    }

    /// Opens the region under `epoch`. The open must succeed.
    pub async fn open(&self, epoch: u64) -> Result<RecordSet, CaseFailure> {
        self.begin_open(epoch).succeeds().await.map(RecordSet::new)
    }

    /// Opens the region with these keys. The open must succeed.
    pub async fn open_range(
        &self,
        epoch: u64,
        keys: Range<u64>,
        part: Option<Part>,
    ) -> Result<RecordSet, CaseFailure> {
        self.begin_open_range(epoch, keys, part).succeeds().await.map(RecordSet::new)
    }

    /// Writes one value. The write must be acknowledged.
    pub async fn put(&self, epoch: u64, key: u64, value: u64) -> Result<(), CaseFailure> {
        self.begin_append(epoch, vec![Record { key, value }]).succeeds().await
    }

    /// Opens the region under `epoch`. A failure of the open is not a violation.
    pub async fn try_open(&self, epoch: u64) -> Result<Result<RecordSet, Failure>, CaseFailure> {
        self.begin_open(epoch).end().await.map(|opened| opened.map(RecordSet::new))
    }

    /// Checks that an open under `epoch` is refused, and that the refusal reports `newest`.
    pub async fn open_is_refused(&self, epoch: u64, newest: u64) -> Result<(), CaseFailure> {
        let call = self.begin_open(epoch);
        let expected = format!("{} and is refused with epoch {newest}", call.label);
        let happened = match call.end().await? {
            Err(Failure::Refused { newest: named }) if named == Epoch(newest) => return Ok(()),
            Err(failure) => format!("the write failed differently: {failure}"),
            Ok(_) => "the open succeeded".to_owned(),
        };
        expect(false, expected, happened)
    }

    /// Writes the record `key`. The write must be acknowledged.
    pub async fn write(&self, epoch: u64, key: u64) -> Result<(), CaseFailure> {
        self.begin_append(epoch, vec![record(key)]).succeeds().await
    }

    /// Checks that a write under the stale `epoch` is not acknowledged. A refusal must report `newest`.
    pub async fn write_is_refused(&self, epoch: u64, key: u64, newest: u64) -> Result<(), CaseFailure> {
        let call = self.begin_append(epoch, vec![record(key)]);
        let expected = format!("{} and is refused with epoch {newest}", call.label);
        let happened = match call.end().await? {
            // A storage that writes first and confirms afterwards may be unable to determine the outcome.
            Err(Failure::Unknown(_)) => return Ok(()),
            Err(Failure::Refused { newest: named }) if named == Epoch(newest) => return Ok(()),
            Err(failure) => format!("the write failed differently: {failure}"),
            Ok(()) => "the write was acknowledged".to_owned(),
        };
        expect(false, expected, happened)
    }

    /// Runs a strict read, which must succeed because this process has the newest epoch.
    pub async fn read(&self) -> Result<RecordSet, CaseFailure> {
        self.begin_read().succeeds().await.map(RecordSet::new)
    }

    /// Runs a strict read. A failure of the read is not a violation.
    pub async fn try_read(&self) -> Result<Result<RecordSet, Failure>, CaseFailure> {
        self.begin_read().end().await.map(|read| read.map(RecordSet::new))
    }

    fn begin_read(&self) -> Call<Vec<Record>> {
        let region = self.region;
        self.begin("reads", 0, async move |connection: Arc<C>| connection.read(region).await)
    }

    pub async fn newest_epoch(&self) -> Result<Epoch, CaseFailure> {
        let region = self.region;
        let ask = async move |connection: Arc<C>| connection.newest_epoch(region).await;
        self.begin("queries the newest epoch", 0, ask).succeeds().await
    }

    pub async fn restart_storage(&self) -> Result<Result<(), Failure>, CaseFailure> {
        let restart = async move |connection: Arc<C>| connection.restart_storage().await;
        self.begin("restarts the storage", 0, restart).end().await
    }

    pub async fn open_for_another_installation(
        &self,
        epoch: u64,
    ) -> Result<Result<(), Failure>, CaseFailure> {
        let region = self.region;
        let open = async move |connection: Arc<C>| {
            connection.open_for_another_installation(region, Epoch(epoch)).await
        };
        self.begin("opens the region for another installation", epoch, open).end().await
    }

    /// Begins a call and holds it at `point`, after letting `pass` requests through. Returns the call's
    /// result if it ends without being held.
    pub async fn begin_held<T>(
        &self,
        point: Point,
        pass: usize,
        begin: impl FnOnce() -> Call<T>,
    ) -> Result<HoldOutcome<T>, CaseFailure> {
        let mut hold = self.pauses.hold(point, pass);
        let mut call = begin();
        let ended = tokio::select! {
            biased;
            () = hold.reached() => None,
            ended = call.wait() => Some(ended?),
        };
        Ok(match ended {
            None => HoldOutcome::At(hold, call),
            Some(ended) => HoldOutcome::Never(ended),
        })
    }

    /// Sleeps long enough for an abandoned request to reach the storage.
    pub async fn settle(&self) {
        sleep(self.settle).await;
    }
}

/// Returns a record whose value equals its key.
pub(super) fn record(key: u64) -> Record {
    Record { key, value: key }
}

/// A call that is held at a pause point, or the result of a call that never reached it.
pub(super) enum HoldOutcome<T> {
    At(Hold, Call<T>),
    Never(Result<T, Failure>),
}

/// A running call to the storage. Dropping this value cancels the call.
pub(super) struct Call<T> {
    label: CallLabel,
    limit: Duration,
    task: JoinHandle<Result<T, Failure>>,
}

/// The description of a call in violation messages.
#[derive(Clone, Copy)]
struct CallLabel {
    name: char,
    verb: &'static str,
    /// Epoch of the call, or 0 if the call has none.
    epoch: u64,
}

impl<T> Call<T> {
    /// Waits for the call's result. A panic or a timeout is a violation.
    pub async fn end(mut self) -> Result<Result<T, Failure>, CaseFailure> {
        self.wait().await
    }

    /// Like [`Call::end`], but borrows the call. Must not be called again after it has returned.
    async fn wait(&mut self) -> Result<Result<T, Failure>, CaseFailure> {
        match timeout(self.limit, &mut self.task).await {
            Ok(Ok(ended)) => Ok(ended),
            Ok(Err(panic)) => Err(CaseFailure {
                expected: self.label.to_string(),
                happened: format!("the call panicked: {panic}"),
                advice: Some("Return a Failure instead of panicking."),
            }),
            Err(_) => Err(timeout_failure(&self.label, self.limit)),
        }
    }

    /// Waits up to `time`, and returns whether the call has finished.
    pub async fn ends_within(&mut self, time: Duration) -> bool {
        let ended = async {
            while !self.task.is_finished() {
                sleep(time / 100).await;
            }
        };
        timeout(time, ended).await.is_ok()
    }

    /// Waits for the call's result. Any failure is a violation.
    pub async fn succeeds(self) -> Result<T, CaseFailure> {
        let doing = self.label;
        self.end().await?.map_err(|failure| CaseFailure {
            expected: doing.to_string(),
            happened: format!("the call failed: {failure}"),
            advice: None,
        })
    }
}

impl<T> Drop for Call<T> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn timeout_failure(doing: &impl fmt::Display, limit: Duration) -> CaseFailure {
    CaseFailure {
        expected: doing.to_string(),
        happened: format!("the call did not return within {limit:?}"),
        advice: Some(
            "Give each request a timeout, and never let a process wait for another process that is paused.",
        ),
    }
}

impl fmt::Display for CallLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "process {} {}", self.name, self.verb)?;
        if self.epoch > 0 { write!(f, " under epoch {}", self.epoch) } else { Ok(()) }
    }
}
