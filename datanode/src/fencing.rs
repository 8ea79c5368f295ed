//! The contract of a storage that fences, and a test of it that an embedder runs against his own storage.
//!
//! A storage **fences** a region if it accepts no write of an older epoch once a newer epoch has opened the region. Then nobody waits for
//! leases: a region is moved at once, and a writer that hears nothing from metasrv goes on. What the storage has to do:
//!
//! 1. **Open.** Raise the region's epoch, durably; then read to the end; then return. Refuse an epoch below the stored one, or an equal one of
//!    another process, and name the stored one. A process is a random number that it draws when it starts. It may repeat its open.
//! 2. **Acknowledge** a write when it is durable where every process reads it, and the storage has confirmed after that that no newer epoch
//!    was raised. A database does both in one transaction.
//! 3. **Refuse** every write of an older epoch from the raise on, however late it arrives.
//! 4. **Unknown outcomes.** A request that timed out may still land. Settle it before the next write, or let each write name the version that
//!    it replaces, or take no write before the next epoch.
//! 5. **After a refusal** drop the region's cache and its unsent writes. Never send them again.
//! 6. **Background work writes too.** Delete only files that an accepted manifest no longer names.
//! 7. **Keep the epoch for good**, beside the id of the installation. Refuse every other installation.
//! 8. **An open waits for no writer.** It finishes while an older writer is paused or busy. An open that was overtaken by a higher one has no
//!    effect, at whichever step it resumes.
//! 9. **Take over** in this order: fence the source below `part.epoch`, read it to the end, and write its records together with a mark that
//!    names `part.from` and `part.epoch`. A repeat with the same `part.epoch` changes nothing; a later one copies again.
//!
//! `docs/fencing.md` says how to get that on shared file systems, object storage and databases. [`test()`] tries it, case by case ([`Case`]). A
//! storage tells it through [`Pauses`] where a request can be held.
//!
//! | file | what |
//! | --- | --- |
//! | `connection.rs` | [`Connection`], which an embedder implements for the test |
//! | `server.rs` | [`ServerConnection`], a `Connection` that drives a [`RegionServer`](crate::RegionServer) |
//! | `store.rs` | [`test_store`], for a [`Store`](crate::shard::Store) of the shard layer |
//! | `pauses.rs` | [`Pauses`] and the points at which requests are held |
//! | `report.rs` | the cases by name, [`Report`] and [`Violation`] |
//! | `side.rs` | a process in a region: calls with time limits, which can be held |
//! | `cases.rs` | the first twelve cases |
//! | `overlap.rs` | an open that is overtaken by a higher one, and an open under many writers |
//! | `take_over.rs` | splits and merges, and their repeats |
//! | `history.rs` | the last one: many opens beside writers and readers |

use std::future::Future;
use std::time::Duration;

use metasrv_core::id::RegionId;

mod cases;
mod connection;
mod history;
mod overlap;
mod pauses;
mod report;
mod server;
mod side;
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

use cases::{Trial, try_case};
use side::{Side, Wrong};

/// How the contract test is run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TestOptions {
    /// How many times regions are opened in the last case; 1,000 by default.
    pub opens: usize,
    /// How long a call may take before the storage counts as hanging; 30 s by default. An open that writers keep overtaking gets a
    /// sixth of this time.
    pub limit: Duration,
    /// How long to wait until a write that is held times out, before it is given up, and for the one behind it; 5 s by default.
    pub patience: Duration,
    /// How long a request may take to land after it was let go and nobody waits for it any more; 200 ms by default.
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

/// Tests a storage against the contract. `connect` is called for each of four processes, and connects all of them to the same storage. Regions
/// with random ids are made in it, and left there.
///
/// Look at [`Report::untried`]: what the storage gave no opportunity to try is not shown to hold.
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

/// The same with other limits.
///
/// # Errors
/// As of [`test()`].
pub async fn test_with<C: Connection, F: Future<Output = C>>(
    options: TestOptions,
    connect: impl Fn(Process) -> F,
) -> Result<Report, Violation> {
    let mut processes = Vec::new();
    for name in ['A', 'B', 'C', 'D'] {
        let side = Side::connect(name, &connect, (options.limit, options.settle)).await;
        processes.push(side.map_err(|wrong| violation(Case::NextOpen, wrong))?);
    }
    // Unlike those of other runs on the same storage, and within a signed number of 64 bits.
    let region = RegionId(u64::from(rand::random::<u32>()) << 20);
    let mut trial =
        Trial { processes, region, patience: options.patience, limit: options.limit, untried: Vec::new() };
    let mut report = Report::default();
    for case in Case::ALL {
        try_case(case, &mut trial).await.map_err(|wrong| violation(case, wrong))?;
        let untried = trial.untried.drain(..).map(|reason| Untried { case, reason });
        report.untried.extend(untried);
    }
    // These checks combine several rules, so they run after the cases that test one rule each. `Case` is exhaustive and cannot grow:
    // each check reports under the case that it extends.
    let under = |case| move |wrong| violation(case, wrong);
    overlap::overtaken_open(&mut trial).await.map_err(under(Case::RepeatedOpen))?;
    take_over::take_over(&mut trial).await.map_err(under(Case::NextOpen))?;
    take_over::repeated_take_over(&mut trial).await.map_err(under(Case::RepeatedOpen))?;
    overlap::open_under_writers(&mut trial).await.map_err(under(Case::History))?;
    history::history(&mut trial, options.opens, &mut report).await.map_err(under(Case::History))?;
    Ok(report)
}

fn violation(case: Case, Wrong { expected, happened, advice }: Wrong) -> Violation {
    let advice = advice.unwrap_or_else(|| case.advice()).to_owned();
    Violation { case, expected, happened, advice }
}
