//! One process in one region, as the cases see it: calls that are bounded in time, can be held, and say what they did instead.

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

/// What a case found. The test adds which case it was.
#[derive(Debug)]
pub(super) struct Wrong {
    pub expected: String,
    pub happened: String,
    /// Instead of the case's own.
    pub advice: Option<&'static str>,
}

impl Wrong {
    /// Adds the situation in which the violation was found, and the advice for that situation.
    pub fn during(self, situation: &str, advice: &'static str) -> Wrong {
        Wrong { expected: format!("{situation}, {}", self.expected), advice: Some(advice), ..self }
    }
}

/// A violation, unless this holds.
pub(super) fn expect(
    holds: bool,
    expected: impl fmt::Display,
    happened: impl fmt::Display,
) -> Result<(), Wrong> {
    if holds {
        return Ok(());
    }
    Err(Wrong { expected: expected.to_string(), happened: happened.to_string(), advice: None })
}

/// What a region shows: the value of each key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Shown(BTreeMap<u64, u64>);

impl Shown {
    pub fn new(records: Vec<Record>) -> Shown {
        Shown(records.into_iter().map(|record| (record.key, record.value)).collect())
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

/// A process, and the region that it is asked about.
pub(super) struct Side<C> {
    pub name: char,
    region: RegionId,
    connection: Arc<C>,
    pauses: Pauses,
    limit: Duration,
    settle: Duration,
}

impl<C: Connection> Side<C> {
    /// The process with this letter connects.
    pub async fn connect<F: Future<Output = C>>(
        name: char,
        connect: impl FnOnce(Process) -> F,
        (limit, settle): (Duration, Duration),
    ) -> Result<Side<C>, Wrong> {
        // As a signed number of 64 bits, which many a database has.
        let process = Process { number: rand::random::<u64>() >> 1, pauses: Pauses::of_test() };
        let pauses = process.pauses.clone();
        let connected = timeout(limit, connect(process)).await;
        let connection = connected.map_err(|_| hangs(&format!("process {name} connects"), limit))?;
        Ok(Side { name, region: RegionId(0), connection: Arc::new(connection), pauses, limit, settle })
    }

    /// The same process in another region.
    pub fn in_region(&self, region: RegionId) -> Side<C> {
        let (connection, pauses) = (Arc::clone(&self.connection), self.pauses.clone());
        Side { region, connection, pauses, ..*self }
    }

    /// The same process in the other region of this region's keyspace.
    pub fn in_sibling_region(&self) -> Side<C> {
        self.in_region(RegionId(self.region.0 ^ 1))
    }

    /// Describes a take-over of these keys from this region.
    pub fn part(&self, epoch: u64, keys: Range<u64>) -> Part {
        Part { from: self.region, epoch: Epoch(epoch), keys }
    }

    fn begin<T: Send + 'static, F: Future<Output = Result<T, Failure>> + Send + 'static>(
        &self,
        verb: &'static str,
        epoch: u64,
        call: impl FnOnce(Arc<C>) -> F,
    ) -> Call<T> {
        // In a task of its own: one that blocks its thread must not hold up the clock.
        let task = tokio::spawn(call(Arc::clone(&self.connection)));
        Call { doing: Doing { name: self.name, verb, epoch }, limit: self.limit, task }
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

    /// An open that has to succeed.
    pub async fn open(&self, epoch: u64) -> Result<Shown, Wrong> {
        self.begin_open(epoch).succeeds().await.map(Shown::new)
    }

    /// Opens the region with these keys. The open must succeed.
    pub async fn open_range(&self, epoch: u64, keys: Range<u64>, part: Option<Part>) -> Result<Shown, Wrong> {
        self.begin_open_range(epoch, keys, part).succeeds().await.map(Shown::new)
    }

    /// Writes one value. The write must be acknowledged.
    pub async fn put(&self, epoch: u64, key: u64, value: u64) -> Result<(), Wrong> {
        self.begin_append(epoch, vec![Record { key, value }]).succeeds().await
    }

    /// An open that may be refused.
    pub async fn try_open(&self, epoch: u64) -> Result<Result<Shown, Failure>, Wrong> {
        self.begin_open(epoch).end().await.map(|opened| opened.map(Shown::new))
    }

    /// An open that has to be refused, and to name this epoch.
    pub async fn open_is_refused(&self, epoch: u64, newest: u64) -> Result<(), Wrong> {
        let call = self.begin_open(epoch);
        let expected = format!("{} is refused, and told epoch {newest}", call.doing);
        let happened = match call.end().await? {
            Err(Failure::Refused { newest: named }) if named == Epoch(newest) => return Ok(()),
            Err(failure) => format!("it ended so: {failure}"),
            Ok(_) => "it succeeded".to_owned(),
        };
        expect(false, expected, happened)
    }

    /// A write that has to be acknowledged.
    pub async fn write(&self, epoch: u64, key: u64) -> Result<(), Wrong> {
        self.begin_append(epoch, vec![record(key)]).succeeds().await
    }

    /// A write of a process that does not have the newest epoch, which is this one.
    pub async fn write_is_refused(&self, epoch: u64, key: u64, newest: u64) -> Result<(), Wrong> {
        let call = self.begin_append(epoch, vec![record(key)]);
        let expected = format!("{} and is refused, and told epoch {newest}", call.doing);
        let happened = match call.end().await? {
            // A storage that writes first and confirms afterwards may not know whether it counts.
            Err(Failure::Unknown(_)) => return Ok(()),
            Err(Failure::Refused { newest: named }) if named == Epoch(newest) => return Ok(()),
            Err(failure) => format!("it ended so: {failure}"),
            Ok(()) => "it was acknowledged".to_owned(),
        };
        expect(false, expected, happened)
    }

    /// A strict read that has to succeed, because this process has the newest epoch.
    pub async fn read(&self) -> Result<Shown, Wrong> {
        self.begin_read().succeeds().await.map(Shown::new)
    }

    /// A strict read that may be refused.
    pub async fn try_read(&self) -> Result<Result<Shown, Failure>, Wrong> {
        self.begin_read().end().await.map(|read| read.map(Shown::new))
    }

    fn begin_read(&self) -> Call<Vec<Record>> {
        let region = self.region;
        self.begin("reads", 0, async move |connection: Arc<C>| connection.read(region).await)
    }

    pub async fn newest_epoch(&self) -> Result<Epoch, Wrong> {
        let region = self.region;
        let ask = async move |connection: Arc<C>| connection.newest_epoch(region).await;
        self.begin("asks for the newest epoch", 0, ask).succeeds().await
    }

    pub async fn restart_storage(&self) -> Result<Result<(), Failure>, Wrong> {
        let restart = async move |connection: Arc<C>| connection.restart_storage().await;
        self.begin("restarts the storage", 0, restart).end().await
    }

    pub async fn open_for_another_installation(&self, epoch: u64) -> Result<Result<(), Failure>, Wrong> {
        let region = self.region;
        let open = async move |connection: Arc<C>| {
            connection.open_for_another_installation(region, Epoch(epoch)).await
        };
        self.begin("opens the region for another installation", epoch, open).end().await
    }

    /// Begins a call and holds it at this point, after so many requests that pass. Where it never comes there, it has ended.
    pub async fn held<T>(
        &self,
        point: Point,
        pass: usize,
        begin: impl FnOnce() -> Call<T>,
    ) -> Result<Held<T>, Wrong> {
        let mut hold = self.pauses.hold(point, pass);
        let mut call = begin();
        let ended = tokio::select! {
            biased;
            () = hold.reached() => None,
            ended = call.wait() => Some(ended?),
        };
        Ok(match ended {
            None => Held::At(hold, call),
            Some(ended) => Held::Never(ended),
        })
    }

    /// Waits until a request has landed that nobody waits for any more.
    pub async fn settle(&self) {
        sleep(self.settle).await;
    }
}

/// A record of which only the key matters.
pub(super) fn record(key: u64) -> Record {
    Record { key, value: key }
}

/// Whether a call could be held.
pub(super) enum Held<T> {
    At(Hold, Call<T>),
    Never(Result<T, Failure>),
}

/// A call on its way. It is cut off when this is dropped.
pub(super) struct Call<T> {
    doing: Doing,
    limit: Duration,
    task: JoinHandle<Result<T, Failure>>,
}

/// What a process does, for people.
#[derive(Clone, Copy)]
struct Doing {
    name: char,
    verb: &'static str,
    /// 0: under none.
    epoch: u64,
}

impl<T> Call<T> {
    /// How it ended, within its time.
    pub async fn end(mut self) -> Result<Result<T, Failure>, Wrong> {
        self.wait().await
    }

    /// The same; must not be called again once it has ended.
    async fn wait(&mut self) -> Result<Result<T, Failure>, Wrong> {
        match timeout(self.limit, &mut self.task).await {
            Ok(Ok(ended)) => Ok(ended),
            Ok(Err(panic)) => Err(Wrong {
                expected: self.doing.to_string(),
                happened: format!("the call ended so: {panic}"),
                advice: Some("Return a failure instead."),
            }),
            Err(_) => Err(hangs(&self.doing, self.limit)),
        }
    }

    /// Whether it ends within this time.
    pub async fn ends_within(&mut self, time: Duration) -> bool {
        let ended = async {
            while !self.task.is_finished() {
                sleep(time / 100).await;
            }
        };
        timeout(time, ended).await.is_ok()
    }

    /// What it returned, where it has to succeed.
    pub async fn succeeds(self) -> Result<T, Wrong> {
        let doing = self.doing;
        self.end().await?.map_err(|failure| Wrong {
            expected: doing.to_string(),
            happened: format!("the call ended so: {failure}"),
            advice: None,
        })
    }
}

impl<T> Drop for Call<T> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn hangs(doing: &impl fmt::Display, limit: Duration) -> Wrong {
    Wrong {
        expected: doing.to_string(),
        happened: format!("there was no answer within {limit:?}"),
        advice: Some("Give each request a time limit, and let no process wait for one that stands still."),
    }
}

impl fmt::Display for Doing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "process {} {}", self.name, self.verb)?;
        if self.epoch > 0 { write!(f, " under epoch {}", self.epoch) } else { Ok(()) }
    }
}
