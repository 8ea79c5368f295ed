//! [`Case::History`]: runs many opens concurrently with writers and strict readers, and checks their results.
//!
//! Every record is written once. A record that was acknowledged or read must appear in every open and strict
//! read that begins later. A refused record must never appear. The test switches to a new region regularly,
//! to bound the size of each region.

use parking_lot::{Mutex, MutexGuard};

use futures_util::future::{try_join, try_join_all};
use tokio::sync::watch;

use super::cases::CaseContext;
use super::connection::{Connection, Failure};
use super::process_handle::{CaseFailure, ProcessHandle, RecordSet, expect, record};
use super::report::Report;

/// Number of opens after which the test switches to a new region.
const OPENS_PER_REGION: usize = 25;

/// Number of writers, and of strict readers, in each of the four processes.
const CLIENTS_PER_PROCESS: usize = 2;

/// Maximum number of acknowledged writes to wait for between two opens. More writes arrive while the next
/// open runs.
const MAX_WRITES_BETWEEN_OPENS: u64 = 8;

/// Runs `opens` opens under concurrent load, and adds the operation counts to `report`.
pub(super) async fn history<C: Connection>(
    trial: &mut CaseContext<C>,
    opens: usize,
    report: &mut Report,
) -> Result<(), CaseFailure> {
    while report.opens < opens {
        let sides = trial.in_new_region();
        let round = Round {
            led: watch::Sender::new(vec![0; sides.len()]),
            written: watch::Sender::new((0, 0)),
            book: Mutex::default(),
            sides,
        };
        let clients = round.sides.iter().enumerate().flat_map(|client| [client; CLIENTS_PER_PROCESS]);
        let writers = clients.clone().map(|(index, side)| round.run_writer(index, side));
        let readers = clients.map(|(index, side)| round.run_reader(index, side));
        let count = OPENS_PER_REGION.min(opens.saturating_sub(report.opens));
        let ((opened, _), _) =
            try_join(try_join(round.run_opens(count), try_join_all(writers)), try_join_all(readers)).await?;
        report.opens = report.opens.saturating_add(opened);
        let book = round.book();
        report.writes = report.writes.saturating_add(book.acknowledged);
        report.reads = report.reads.saturating_add(book.reads);
    }
    expect(
        report.writes > 0,
        "some writes are acknowledged between two opens",
        format!("no write was acknowledged during {} opens", report.opens),
    )
}

/// The state shared by all tasks that use one region.
struct Round<C> {
    sides: Vec<ProcessHandle<C>>,
    /// The newest epoch that each process has opened. Cleared when the round ends.
    led: watch::Sender<Vec<u64>>,
    /// The newest epoch, and the number of writes completed under it.
    written: watch::Sender<(u64, u64)>,
    book: Mutex<RecordHistory>,
}

impl<C: Connection> Round<C> {
    fn book(&self) -> MutexGuard<'_, RecordHistory> {
        self.book.lock()
    }

    /// Opens the region about `count` times from random processes, sometimes from two at once. Returns the
    /// number of opens.
    async fn run_opens(&self, count: usize) -> Result<usize, CaseFailure> {
        let mut epoch = 0_u64;
        while usize::try_from(epoch).is_ok_and(|opened| opened < count) {
            let next = rand::random_range(0..self.sides.len());
            let beside = rand::random_range(0..4 * self.sides.len());
            // The lower of two concurrent opens may be refused or return stale data, so its records are not
            // checked.
            let lower = self.sides.get(beside).filter(|_| beside != next);
            epoch = epoch.saturating_add(if lower.is_some() { 2 } else { 1 });
            let Some(side) = self.sides.get(next) else { break };
            let known = self.book().settled.len();
            let opens_lower = async {
                let Some(lower) = lower else { return Ok(false) };
                lower.try_open(epoch.saturating_sub(1)).await.map(|opened| opened.is_ok())
            };
            let (found, has_lower) = try_join(side.open(epoch), opens_lower).await?;
            self.book().check_read(&found, known, &format!("the open under epoch {epoch}"))?;
            self.written.send_replace((epoch, 0));
            self.led.send_modify(|led| {
                led.get_mut(next).into_iter().for_each(|led| *led = epoch);
                led.get_mut(beside).filter(|_| has_lower).into_iter().for_each(|led| *led = epoch - 1);
            });
            let enough = rand::random_range(0..=MAX_WRITES_BETWEEN_OPENS);
            let _ = self.written.subscribe().wait_for(|(_, count)| *count >= enough).await;
            if usize::try_from(epoch).is_ok_and(|opened| opened >= count) {
                let known = self.book().settled.len();
                let seen = side.read().await?;
                self.book().check_read(&seen, known, "the last strict read")?;
            }
        }
        self.led.send_modify(Vec::clear);
        Ok(usize::try_from(epoch).unwrap_or(count))
    }

    /// Waits until the process at `index` has opened an epoch above `last`, and returns it. Returns `None`
    /// when the round ends.
    async fn next_epoch(&self, index: usize, last: u64) -> Option<u64> {
        let mut led = self.led.subscribe();
        let led = led.wait_for(|led| led.get(index).is_none_or(|epoch| *epoch > last)).await;
        led.ok()?.get(index).copied()
    }

    fn is_over(&self) -> bool {
        self.led.borrow().is_empty()
    }

    /// Writes new records under each epoch that the process opens, until a write fails.
    async fn run_writer(&self, index: usize, side: &ProcessHandle<C>) -> Result<(), CaseFailure> {
        let mut epoch = 0;
        while let Some(next) = self.next_epoch(index, epoch).await {
            epoch = next;
            while !self.is_over() {
                let key = self.book().begin();
                let answer = side.begin_append(epoch, vec![record(key)]).end().await?;
                self.book().record_outcome(
                    key,
                    &answer,
                    &format!("process {} under epoch {epoch}", side.name),
                )?;
                // No further write may follow a failed one, so count enough to unblock the next open.
                let counts = if answer.is_ok() { 1 } else { MAX_WRITES_BETWEEN_OPENS };
                self.written.send_if_modified(|(newest, count)| {
                    *count = count.saturating_add(if epoch == *newest { counts } else { 0 });
                    epoch == *newest
                });
                if answer.is_err() {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Runs strict reads under each epoch that the process opens, until a read fails.
    async fn run_reader(&self, index: usize, side: &ProcessHandle<C>) -> Result<(), CaseFailure> {
        let mut epoch = 0;
        while let Some(next) = self.next_epoch(index, epoch).await {
            epoch = next;
            while !self.is_over() {
                let known = self.book().settled.len();
                let Ok(shown) = side.try_read().await? else { break };
                let mut book = self.book();
                book.reads = book.reads.saturating_add(1);
                book.check_read(&shown, known, &format!("a strict read of process {}", side.name))?;
            }
        }
        Ok(())
    }
}

/// The state of one record in the history.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RecordState {
    /// The write is in flight, or its outcome is unknown.
    Open,
    /// The record was acknowledged or read, so every later read must return it.
    Settled,
    /// The write was refused, so no read may return the record.
    Refused,
}

/// The states of all records written to one region.
#[derive(Default)]
struct RecordHistory {
    /// The state of each record, indexed by its key.
    records: Vec<RecordState>,
    /// Keys that every later read must return, in the order in which they were settled.
    settled: Vec<u64>,
    acknowledged: usize,
    reads: usize,
}

impl RecordHistory {
    /// Registers a new in-flight record, and returns its key.
    fn begin(&mut self) -> u64 {
        self.records.push(RecordState::Open);
        self.records.len().saturating_sub(1) as u64
    }

    fn record(&mut self, key: u64) -> Option<&mut RecordState> {
        usize::try_from(key).ok().and_then(|key| self.records.get_mut(key))
    }

    fn settle(&mut self, key: u64) -> Result<(), CaseFailure> {
        match self.record(key) {
            Some(known @ RecordState::Open) => {
                *known = RecordState::Settled;
                self.settled.push(key);
                Ok(())
            }
            Some(RecordState::Settled) => Ok(()),
            Some(RecordState::Refused) => {
                expect(false, "a refused write is never visible", format!("record {key} is visible"))
            }
            None => expect(
                false,
                "only records that were written are visible",
                format!("record {key} is visible"),
            ),
        }
    }

    fn record_outcome(
        &mut self,
        key: u64,
        answer: &Result<(), Failure>,
        whom: &str,
    ) -> Result<(), CaseFailure> {
        match answer {
            Ok(()) => {
                self.acknowledged = self.acknowledged.saturating_add(1);
                self.settle(key)
            }
            Err(Failure::Refused { .. }) => {
                let known = self.record(key).map(|known| std::mem::replace(known, RecordState::Refused));
                expect(
                    known == Some(RecordState::Open),
                    "a refused write is never visible",
                    format!(
                        "{whom} had its write of record {key} refused, and an earlier read returned that \
                         record"
                    ),
                )
            }
            Err(_) => Ok(()),
        }
    }

    /// Checks a read that began when the first `known` records were settled, and settles the records that it
    /// returned.
    fn check_read(&mut self, shown: &RecordSet, known: usize, by: &str) -> Result<(), CaseFailure> {
        let missing = self.settled.iter().take(known).find(|key| !shown.has(**key));
        expect(
            missing.is_none(),
            format!("{by} shows every record that was acknowledged or read before it started"),
            format!("record {} is missing", missing.copied().unwrap_or_default()),
        )?;
        shown.keys().try_for_each(|key| self.settle(key))
    }
}
