//! The sequential cases of the contract test, all except [`Case::History`]. Each runs a few processes step by
//! step in a new region.
//!
//! Process A is the first writer. Keys are small numbers, and each is written once, except in
//! [`Case::LateWrite`].

use std::ops::Range;
use std::time::Duration;

use metasrv_core::id::{Epoch, RegionId};

use super::connection::{Connection, Failure, Record};
use super::pauses::Point;
use super::process_handle::{CaseFailure, HoldOutcome, ProcessHandle, RecordSet, expect, record};
use super::report::Case;

/// The processes, limits and state that all cases share.
pub(super) struct CaseContext<C> {
    /// The connected processes, starting with process A.
    pub processes: Vec<ProcessHandle<C>>,
    /// The region id that was most recently assigned to a case.
    pub region: RegionId,
    /// Time to wait for a held write to time out.
    pub write_timeout: Duration,
    /// Time limit of one call.
    pub limit: Duration,
    /// Reasons why parts of the current case were skipped.
    pub untried: Vec<String>,
}

impl<C: Connection> CaseContext<C> {
    /// Returns handles of all processes for a region that has never been opened.
    pub fn in_new_region(&mut self) -> Vec<ProcessHandle<C>> {
        // Odd ids are left for `Side::in_sibling_region`.
        self.region = RegionId(self.region.0.saturating_add(2));
        self.processes.iter().map(|side| side.in_region(self.region)).collect()
    }

    /// Returns handles of the processes A, B and C for a new region.
    pub fn three_processes(&mut self) -> Result<[ProcessHandle<C>; 3], CaseFailure> {
        let sides = self.in_new_region().into_iter().take(3).collect::<Vec<_>>();
        sides.try_into().map_err(|_| CaseFailure {
            expected: "three processes are connected".to_owned(),
            happened: "fewer processes are connected".to_owned(),
            advice: None,
        })
    }

    fn record_skip(&mut self, reason: impl Into<String>) {
        self.untried.push(reason.into());
    }

    /// Returns `false`, and records the skip, if the call returned [`Failure::Unsupported`]. The caller must
    /// handle other failures.
    fn is_supported<T>(&mut self, ended: &Result<T, Failure>) -> bool {
        if let Err(Failure::Unsupported(reason)) = ended {
            self.record_skip(reason);
        }
        !matches!(ended, Err(Failure::Unsupported(_)))
    }
}

/// Runs one case. Does nothing for [`Case::History`], which runs separately.
pub(super) async fn try_case<C: Connection>(
    case: Case,
    trial: &mut CaseContext<C>,
) -> Result<(), CaseFailure> {
    match case {
        Case::NextOpen => next_open(trial).await,
        Case::HeldWriter => held_writer(trial).await,
        Case::LowerEpoch => lower_epoch(trial).await,
        Case::SameEpoch => same_epoch(trial).await,
        Case::RepeatedOpen => repeated_open(trial).await,
        Case::Restart => restart(trial).await,
        Case::Batch => batch(trial).await,
        Case::LateWrite => late_write(trial).await,
        Case::ComesBack => comes_back(trial).await,
        Case::NewestEpoch => newest_epoch(trial).await,
        Case::HeldCompaction => held_compaction(trial).await,
        Case::OtherInstallation => other_installation(trial).await,
        Case::History => Ok(()),
    }
}

/// Checks that `shown` contains all of the acknowledged `keys`. `by` names the read in the error message.
pub(super) fn has_all(
    shown: &RecordSet,
    keys: impl IntoIterator<Item = u64>,
    by: &str,
) -> Result<(), CaseFailure> {
    for key in keys {
        expect(
            shown.has(key),
            format!("{by} shows every acknowledged record"),
            format!("record {key} is missing"),
        )?;
    }
    Ok(())
}

async fn next_open<C: Connection>(trial: &mut CaseContext<C>) -> Result<(), CaseFailure> {
    let [a, b, c] = trial.three_processes()?;
    let found = a.open(1).await?;
    expect(found.keys().next().is_none(), "a new region is empty", "the region has records")?;
    a.write(1, 1).await?;
    has_all(&a.read().await?, [1], "a strict read of process A")?;
    has_all(&b.open(2).await?, [1], "the open of process B")?;
    b.write(2, 2).await?;
    has_all(&c.open(3).await?, [1, 2], "the open of process C")
}

async fn held_writer<C: Connection>(trial: &mut CaseContext<C>) -> Result<(), CaseFailure> {
    for point in [Point::BeforeSend, Point::BeforeLand, Point::BeforeConfirm] {
        if !is_overtaken(trial, (point, 0), 1).await? {
            trial.record_skip(format!("no write reached Point::{point:?}"));
        }
    }
    Ok(())
}

async fn batch<C: Connection>(trial: &mut CaseContext<C>) -> Result<(), CaseFailure> {
    const RECORDS: u64 = 8;
    if !is_overtaken(trial, (Point::BeforeLand, 0), RECORDS).await? {
        trial.record_skip("no write reached Point::BeforeLand");
    }
    // Hold the batch halfway. A storage that sends a batch as one request never gets there, which is fine.
    is_overtaken(trial, (Point::BeforeLand, 4), RECORDS).await?;
    for point in [Point::BeforeRaise, Point::AfterRaise] {
        if !is_written_meanwhile(trial, point, RECORDS).await? {
            trial.record_skip(format!("no open reached Point::{point:?}"));
        }
    }
    Ok(())
}

/// Holds process B's open at `point` while process A writes `count` records. Returns `false` if the open
/// never reached that point.
async fn is_written_meanwhile<C: Connection>(
    trial: &mut CaseContext<C>,
    point: Point,
    count: u64,
) -> Result<bool, CaseFailure> {
    let [a, b, c] = trial.three_processes()?;
    a.open(1).await?;
    a.write(1, 1).await?;
    let HoldOutcome::At(hold, call) = b.begin_held(point, 0, || b.begin_open(2)).await? else {
        return Ok(false);
    };
    let keys = 10..10_u64.saturating_add(count);
    let answer = a.begin_append(1, keys.clone().map(record).collect()).end().await?;
    drop(hold);
    let found = RecordSet::new(call.succeeds().await?);
    let last = c.open(3).await?;
    has_all(&found, [1], "the open of process B")?;
    let whose = format!("process A, which wrote while the open of process B was held at Point::{point:?},");
    is_settled_by_open(&whose, keys, &answer, &found, &[&last])?;
    Ok(true)
}

/// Holds process A's batch of `count` records at `point`, lets process B open the region, and resumes A.
/// Returns `false` if the batch never reached that point.
async fn is_overtaken<C: Connection>(
    trial: &mut CaseContext<C>,
    (point, pass): (Point, usize),
    count: u64,
) -> Result<bool, CaseFailure> {
    const KEPT: [u64; 2] = [1, 2];
    let [a, b, c] = trial.three_processes()?;
    a.open(1).await?;
    a.write(1, 1).await?;
    let keys = 10..10_u64.saturating_add(count);
    let begin = || a.begin_append(1, keys.clone().map(record).collect());
    let (hold, call) = match a.begin_held(point, pass, begin).await? {
        HoldOutcome::At(hold, call) => (hold, call),
        HoldOutcome::Never(Ok(())) => return Ok(false),
        HoldOutcome::Never(Err(failure)) => {
            expect(false, "process A can write while no other process has opened the region", failure)?;
            return Ok(false);
        }
    };
    let found = b.open(2).await?;
    b.write(2, 2).await?;
    drop(hold);
    let answer = call.end().await?;
    if matches!(answer, Err(Failure::Unknown(_))) {
        a.settle().await;
    }
    let seen = b.read().await?;
    let last = c.open(3).await?;
    has_all(&found, [1], "the open of process B")?;
    has_all(&seen, KEPT, "a strict read of process B")?;
    has_all(&last, KEPT, "the open of process C")?;
    let whose = format!("process A, held at Point::{point:?} while process B opened the region,");
    is_settled_by_open(&whose, keys, &answer, &found, &[&seen, &last])?;
    Ok(true)
}

/// Checks that a newer epoch's open decided the fate of an older epoch's `keys`. The open's result `found`
/// must agree with the writer's `answer` and with all `later` reads.
fn is_settled_by_open(
    whose: &str,
    keys: Range<u64>,
    answer: &Result<(), Failure>,
    found: &RecordSet,
    later: &[&RecordSet],
) -> Result<(), CaseFailure> {
    for key in keys {
        let before = found.has(key);
        match answer {
            Ok(()) => expect(
                before,
                "a write is acknowledged only if no newer epoch was opened, or if the newer open found the \
                 write",
                format!("{whose} got an acknowledgement for record {key}, which that open did not find"),
            )?,
            Err(Failure::Refused { .. }) => expect(
                !before && !later.iter().any(|shown| shown.has(key)),
                "a refused write is never visible",
                format!("{whose} had its write of record {key} refused, and the record is visible"),
            )?,
            Err(_) => {}
        }
        expect(
            before || !later.iter().any(|shown| shown.has(key)),
            "no write under an older epoch is accepted after a newer epoch was opened",
            format!("{whose} wrote record {key} afterwards"),
        )?;
        expect(
            !before || later.iter().all(|shown| shown.has(key)),
            "a record that an open has found remains visible",
            format!("record {key} of process A was found by the open of process B, and later disappeared"),
        )?;
    }
    Ok(())
}

async fn lower_epoch<C: Connection>(trial: &mut CaseContext<C>) -> Result<(), CaseFailure> {
    let [a, b, c] = trial.three_processes()?;
    a.open(3).await?;
    b.open(5).await?;
    b.write(5, 1).await?;
    // The stale opens include A's own earlier epoch, and a late open on the current writer B.
    for (side, epoch) in [(&a, 3), (&a, 4), (&b, 4)] {
        side.open_is_refused(epoch, 5).await?;
    }
    a.write_is_refused(3, 2, 5).await?;
    // The refused calls must not have disturbed the writer or stored anything.
    b.write(5, 3).await?;
    let found = c.open(6).await?;
    has_all(&found, [1, 3], "the open of process C")?;
    expect(!found.has(2), "nothing is written under a lower epoch", "record 2 was written under epoch 3")
}

async fn same_epoch<C: Connection>(trial: &mut CaseContext<C>) -> Result<(), CaseFailure> {
    let [a, b, c] = trial.three_processes()?;
    a.open(1).await?;
    a.write(1, 1).await?;
    b.open_is_refused(1, 1).await?;
    a.write(1, 2).await?;
    has_all(&c.open(2).await?, [1, 2], "the open of process C")
}

async fn repeated_open<C: Connection>(trial: &mut CaseContext<C>) -> Result<(), CaseFailure> {
    let [a, b, c] = trial.three_processes()?;
    a.open(1).await?;
    a.write(1, 1).await?;
    has_all(&a.open(1).await?, [1], "a repeated open")?;
    a.write(1, 2).await?;
    for (side, epoch) in [(&b, 2), (&c, 3)] {
        match side.begin_held(Point::AfterRaise, 0, || side.begin_open(epoch)).await? {
            // Cancel the call first, and only then release any request that it left behind.
            HoldOutcome::At(hold, call) => drop((call, hold)),
            HoldOutcome::Never(_) => {
                trial.record_skip("no open reached Point::AfterRaise, so no open was interrupted there");
                return Ok(());
            }
        }
        if epoch == 2 {
            has_all(&side.open(epoch).await?, [1, 2], "an open that is repeated after an interruption")?;
            side.write(epoch, 3).await?;
        }
    }
    has_all(&a.open(4).await?, [1, 2, 3], "the open after an interrupted open")
}

async fn restart<C: Connection>(trial: &mut CaseContext<C>) -> Result<(), CaseFailure> {
    let [a, b, c] = trial.three_processes()?;
    a.open(1).await?;
    a.write(1, 1).await?;
    b.open(2).await?;
    let restarted = b.restart_storage().await?;
    if !trial.is_supported(&restarted) {
        return Ok(());
    }
    expect(restarted.is_ok(), "the storage restarts", format!("{restarted:?}"))?;
    a.write_is_refused(1, 2, 2).await?;
    a.open_is_refused(1, 2).await?;
    let found = c.open(3).await?;
    has_all(&found, [1], "the open of process C")?;
    expect(
        !found.has(2),
        "a raised epoch survives a restart",
        "process A wrote record 2 under epoch 1 after the restart",
    )
}

async fn late_write<C: Connection>(trial: &mut CaseContext<C>) -> Result<(), CaseFailure> {
    const KEY: u64 = 1;
    let [a, b, c] = trial.three_processes()?;
    let value = |value| vec![Record { key: KEY, value }];
    a.open(1).await?;
    let HoldOutcome::At(hold, mut call) =
        a.begin_held(Point::BeforeLand, 0, || a.begin_append(1, value(1))).await?
    else {
        trial.record_skip("no write reached Point::BeforeLand");
        return Ok(());
    };
    let late = if call.ends_within(trial.write_timeout).await {
        Some(call.end().await?)
    } else {
        // The storage has no timeout of its own, so the caller cancels the write.
        drop(call);
        None
    };
    a.settle().await;
    if hold.is_gone() {
        trial.record_skip(
            "a write is cancelled with its caller at Point::BeforeLand. Send the write from its own task",
        );
        return Ok(());
    }
    let is_early = matches!(late, Some(Ok(())));
    expect(
        !is_early,
        "a write is acknowledged only after it is stored",
        "the write was acknowledged earlier",
    )?;
    let mut successor = a.begin_append(1, value(2));
    // The second write may block until the held one is resolved.
    successor.ends_within(trial.write_timeout).await;
    drop(hold);
    let is_acknowledged = successor.end().await?.is_ok();
    a.settle().await;
    let is_covered = |shown: &RecordSet, by: &str| {
        expect(
            !is_acknowledged || shown.value(KEY) == Some(2),
            "a write that timed out does not overwrite a later acknowledged write",
            format!("{by} shows value {:?} instead of 2", shown.value(KEY)),
        )
    };
    if is_acknowledged {
        is_covered(&a.read().await?, "a strict read of process A")?;
    }
    let found = b.open(2).await?;
    is_covered(&found, "the open of process B")?;
    let was_refused = matches!(late, Some(Err(Failure::Refused { .. })));
    expect(
        !was_refused || found.value(KEY) != Some(1),
        "a refused write is never visible",
        "the refused write was stored later",
    )?;
    b.begin_append(2, value(3)).succeeds().await?;
    let last = c.open(3).await?.value(KEY);
    expect(
        last == Some(3),
        "the last acknowledged value is visible",
        format!("the value is {last:?} instead of 3"),
    )
}

async fn comes_back<C: Connection>(trial: &mut CaseContext<C>) -> Result<(), CaseFailure> {
    let [a, b, _] = trial.three_processes()?;
    a.open(1).await?;
    a.write(1, 1).await?;
    b.open(2).await?;
    b.write(2, 2).await?;
    a.write_is_refused(1, 3, 2).await?;
    has_all(&a.open(3).await?, [1, 2], "the open of process A, which gets the region back,")?;
    // Simulate a delayed write: it comes from the current owner, but carries an old epoch.
    a.write_is_refused(1, 4, 3).await?;
    a.write(3, 5).await?;
    let seen = a.read().await?;
    let last = b.open(4).await?;
    for (shown, by) in [(&seen, "a strict read of process A"), (&last, "the open of process B")] {
        has_all(shown, [1, 2, 5], by)?;
        for key in [3, 4] {
            expect(
                !shown.has(key),
                "nothing is written under an outdated epoch",
                format!("{by} shows record {key} of epoch 1"),
            )?;
        }
    }
    Ok(())
}

async fn newest_epoch<C: Connection>(trial: &mut CaseContext<C>) -> Result<(), CaseFailure> {
    let sides = trial.three_processes()?;
    for epoch in 0..=3_usize {
        if let Some(side) = epoch.checked_sub(1).and_then(|index| sides.get(index)) {
            side.open(epoch as u64).await?;
        }
        for side in &sides {
            let known = side.newest_epoch().await?;
            expect(
                known == Epoch(epoch as u64),
                format!("process {} reads {epoch} as the newest epoch", side.name),
                format!("the process read epoch {known}"),
            )?;
        }
    }
    Ok(())
}

async fn held_compaction<C: Connection>(trial: &mut CaseContext<C>) -> Result<(), CaseFailure> {
    let [a, b, c] = trial.three_processes()?;
    a.open(1).await?;
    for key in 1..=8 {
        a.write(1, key).await?;
    }
    let (hold, call) = match a.begin_held(Point::BeforeDelete, 0, || a.begin_compact(1)).await? {
        HoldOutcome::At(hold, call) => (hold, call),
        HoldOutcome::Never(ended) => {
            if trial.is_supported(&ended) {
                trial.record_skip("no compaction reached Point::BeforeDelete");
            }
            return Ok(());
        }
    };
    has_all(&b.open(2).await?, 1..=8, "the open of process B")?;
    b.write(2, 9).await?;
    drop(hold);
    // The compaction may succeed or be refused, as long as no record is lost.
    let _ = call.end().await?;
    a.settle().await;
    has_all(&b.read().await?, 1..=9, "a strict read of process B")?;
    has_all(&c.open(3).await?, 1..=9, "the open of process C")
}

async fn other_installation<C: Connection>(trial: &mut CaseContext<C>) -> Result<(), CaseFailure> {
    let [a, b, c] = trial.three_processes()?;
    a.open(1).await?;
    a.write(1, 1).await?;
    let opened = b.open_for_another_installation(2).await?;
    if !trial.is_supported(&opened) {
        return Ok(());
    }
    expect(
        matches!(opened, Err(Failure::Refused { .. })),
        "another installation is refused",
        format!("its open returned {opened:?}"),
    )?;
    a.write(1, 2).await?;
    has_all(&c.open(2).await?, [1, 2], "the open of process C")
}
