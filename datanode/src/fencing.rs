//! The fencing contract for storages, and a test that checks your own storage against it.
//!
//! A storage **fences** a region if it rejects every write of an older epoch once a newer epoch has opened
//! the region. With fencing, a region moves without waiting for its lease to expire, and a writer keeps
//! writing while metasrv is unreachable. The storage must follow these rules:
//!
//! 1. **Open.** Raise the region's epoch durably, then read to the end, then return. Refuse an epoch below
//!    the stored one, or an equal epoch from another process, and report the stored epoch. A process is
//!    identified by a random number that it draws at startup, and may repeat its open.
//! 2. **Acknowledge** a write only after it is durable and visible to every process, and the storage has then
//!    confirmed that no newer epoch was raised. A database does both in one transaction.
//! 3. **Refuse** every write of an older epoch once the epoch is raised, however late the write arrives.
//! 4. **Unknown outcomes.** A request that timed out may still take effect. Resolve it before the next write,
//!    or make each write conditional on the version that it replaces, or accept no write until the next
//!    epoch.
//! 5. **After a refusal,** drop the region's cache and its unsent writes. Never resend them.
//! 6. **Fence background tasks too.** Delete only files that an accepted manifest no longer names.
//! 7. **Keep the epoch forever,** together with the id of the metasrv installation. Refuse every other
//!    installation.
//! 8. **An open waits for no writer.** It must finish while an older writer is paused or busy. An open that
//!    was overtaken by a higher epoch must have no effect, at whichever step it resumes.
//! 9. **Take over** in this order: fence the source below `part.epoch`, read it to the end, and write its
//!    records together with a mark that names `part.from` and `part.epoch`. A repeat with the same
//!    `part.epoch` changes nothing; a later epoch copies again.
//!
//! `docs/build/fencing.md` has recipes for these rules on shared file systems, object storage and
//! databases. [`test()`] checks a [`Connection`] against each [`Case`]. The storage calls [`Pauses`] at the
//! points where the test may hold a request. To test a [`RegionServer`](crate::RegionServer), use
//! [`ServerConnection`], which also checks its followers. To test a [`Store`](crate::shard::Store) of the shard layer, use [`test_store`].

use std::future::Future;
use std::time::Duration;

use metasrv_core::id::RegionId;

mod cases;
mod connection;
mod following;
mod history;
mod overlap;
mod pauses;
mod process_handle;
mod report;
mod server;
mod store;
mod take_over;

#[cfg(test)]
mod memory;
#[cfg(test)]
mod tests;

pub use connection::{Connection, Failure, Part, Process, Record};
pub use pauses::{Pauses, Point};
pub use report::{Case, Report, Untried, Violation};
pub use server::{ServerConnection, TestedServer};
pub use store::{TestedStore, test_store, test_store_with};

use cases::{CaseContext, try_case};
use process_handle::{CaseFailure, ProcessHandle};

/// Size and time limits of the contract test.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TestOptions {
    /// Number of opens in [`Case::History`]. Default: 1,000.
    pub opens: usize,
    /// Time limit of one call, after which the storage counts as hanging. An open that writers keep
    /// overtaking gets a sixth of this time. Default: 30 s.
    pub limit: Duration,
    /// Time to wait for a held write to time out before the test cancels it, and then for the next write.
    /// Default: 5 s.
    pub patience: Duration,
    /// Time that an abandoned request may need to reach the storage after the test releases it. Default: 200
    /// ms.
    pub settle: Duration,
}

impl Default for TestOptions {
    fn default() -> TestOptions {
        TestOptions {
            opens: 1_000,
            limit: Duration::from_secs(30),
            patience: Duration::from_secs(5),
            settle: Duration::from_millis(200),
        }
    }
}

/// Tests a storage against the contract. `connect` is called once for each of four processes, and must
/// connect all of them to the same storage. The test creates regions with random ids, and does not delete
/// them.
///
/// Check [`Report::untried`]: a case that was skipped may hide a violation.
///
/// ```
/// use std::collections::BTreeMap;
/// use std::sync::{Arc, Mutex};
///
/// use async_trait::async_trait;
/// use datanode::fencing::{self, Case, Connection, Failure, Pauses, Point, Process, Record};
/// use datanode::{Epoch, RegionId};
///
/// /// A database with one table: who owns each region, and what is in it.
/// type Table = Arc<Mutex<BTreeMap<RegionId, (Epoch, u64, Vec<Record>)>>>;
///
/// struct MyStore {
///     table: Table,
///     number: u64,
///     pauses: Pauses, // `Pauses::default()` outside of the test
/// }
///
/// impl MyStore {
///     fn connect(database: &Table, Process { number, pauses }: Process) -> MyStore {
///         MyStore { table: Arc::clone(database), number, pauses }
///     }
///
///     /// One transaction, which compares the epoch and the process that owns it.
///     fn transact<T>(
///         &self,
///         region: RegionId,
///         epoch: Option<Epoch>,
///         work: impl FnOnce(&mut Vec<Record>) -> T,
///     ) -> Result<T, Failure> {
///         let mut table = self.table.lock().unwrap();
///         let (newest, owner, records) = table.entry(region).or_default();
///         let is_own = *owner == self.number && epoch.is_none_or(|epoch| epoch == *newest);
///         if is_own { Ok(work(records)) } else { Err(Failure::Refused { newest: *newest }) }
///     }
/// }
///
/// #[async_trait]
/// impl Connection for MyStore {
///     async fn open(&self, region: RegionId, epoch: Epoch) -> Result<Vec<Record>, Failure> {
///         self.pauses.reach(Point::BeforeRaise).await;
///         {
///             let mut table = self.table.lock().unwrap();
///             let (newest, owner, _) = table.entry(region).or_default();
///             if epoch < *newest || (epoch == *newest && *owner != self.number) {
///                 return Err(Failure::Refused { newest: *newest });
///             }
///             (*newest, *owner) = (epoch, self.number);
///         }
///         self.pauses.reach(Point::AfterRaise).await;
///         self.transact(region, Some(epoch), |records| records.clone())
///     }
///     async fn append(&self, region: RegionId, epoch: Epoch, batch: Vec<Record>) -> Result<(), Failure> {
///         self.pauses.reach(Point::BeforeSend).await;
///         self.pauses.reach(Point::BeforeLand).await;
///         self.transact(region, Some(epoch), |records| records.extend(batch))?;
///         self.pauses.reach(Point::BeforeConfirm).await;
///         Ok(())
///     }
///     async fn read(&self, region: RegionId) -> Result<Vec<Record>, Failure> {
///         self.transact(region, None, |records| records.clone())
///     }
///     async fn newest_epoch(&self, region: RegionId) -> Result<Epoch, Failure> {
///         Ok(self.table.lock().unwrap().get(&region).map_or(Epoch(0), |(newest, _, _)| *newest))
///     }
/// }
///
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), fencing::Violation> {
/// let database = Table::default();
/// let report = fencing::test(async |process| MyStore::connect(&database, process)).await?;
/// println!("{report}");
/// let untried: Vec<Case> = report.untried.iter().map(|untried| untried.case).collect();
/// assert_eq!(untried, [Case::Restart, Case::LateWrite, Case::HeldCompaction, Case::OtherInstallation]);
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// The first [`Violation`] that was found.
pub async fn test<C: Connection, F: Future<Output = C>>(
    connect: impl Fn(Process) -> F,
) -> Result<Report, Violation> {
    test_with(TestOptions::default(), connect).await
}

/// Like [`test()`], with custom limits.
///
/// # Errors
/// The first [`Violation`] that was found.
pub async fn test_with<C: Connection, F: Future<Output = C>>(
    options: TestOptions,
    connect: impl Fn(Process) -> F,
) -> Result<Report, Violation> {
    let mut processes = Vec::new();
    for name in ['A', 'B', 'C', 'D'] {
        let side = ProcessHandle::connect(name, &connect, (options.limit, options.settle)).await;
        processes.push(side.map_err(|wrong| violation(Case::NextOpen, wrong))?);
    }
    // Pick region ids that differ from those of other runs on the same storage, and that fit in an `i64`.
    let region = RegionId(u64::from(rand::random::<u32>()) << 20);
    let mut trial = CaseContext {
        processes,
        region,
        write_timeout: options.patience,
        limit: options.limit,
        untried: Vec::new(),
    };
    let mut report = Report::default();
    for case in Case::ALL {
        try_case(case, &mut trial).await.map_err(|wrong| violation(case, wrong))?;
        let untried = trial.untried.drain(..).map(|reason| Untried { case, reason });
        report.untried.extend(untried);
    }
    // These checks combine several rules, so they run after the cases that test one rule each. `Case` is
    // exhaustive and cannot grow: each check reports under the case that it extends.
    let under = |case| move |wrong| violation(case, wrong);
    overlap::overtaken_open(&mut trial).await.map_err(under(Case::RepeatedOpen))?;
    take_over::take_over(&mut trial).await.map_err(under(Case::NextOpen))?;
    take_over::repeated_take_over(&mut trial).await.map_err(under(Case::RepeatedOpen))?;
    following::follow(&mut trial).await.map_err(under(Case::NextOpen))?;
    overlap::open_under_writers(&mut trial).await.map_err(under(Case::History))?;
    history::history(&mut trial, options.opens, &mut report).await.map_err(under(Case::History))?;
    Ok(report)
}

fn violation(case: Case, CaseFailure { expected, happened, advice }: CaseFailure) -> Violation {
    let advice = advice.unwrap_or_else(|| case.advice()).to_owned();
    Violation { case, expected, happened, advice }
}
