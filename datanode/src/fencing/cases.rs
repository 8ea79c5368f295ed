//! The cases of the contract test but for the last one: a few processes in a region of its own, one step after another.
//!
//! Process A leads first. Keys are small numbers; each is written once, but in the case of a late write.

use std::ops::Range;
use std::time::Duration;

use metasrv_core::id::{Epoch, RegionId};

use super::connection::{Connection, Failure, Record};
use super::pauses::Point;
use super::report::Case;
use super::side::{Held, Shown, Side, Wrong, expect, record};

/// What a case works with.
pub(super) struct Trial<C> {
    /// Process A and the others.
    pub processes: Vec<Side<C>>,
    /// The last region that was given to a case.
    pub region: RegionId,
    /// How long a write that is held may take to time out.
    pub patience: Duration,
    /// Time limit of one call.
    pub limit: Duration,
    /// What this case could not try, and why.
    pub untried: Vec<String>,
}

impl<C: Connection> Trial<C> {
    /// The processes in a region that nobody has opened yet.
    pub fn in_new_region(&mut self) -> Vec<Side<C>> {
        // Odd ids are left for `Side::in_sibling_region`.
        self.region = RegionId(self.region.0.saturating_add(2));
        self.processes.iter().map(|side| side.in_region(self.region)).collect()
    }

    /// Processes A, B and C in a new region.
    pub fn three(&mut self) -> Result<[Side<C>; 3], Wrong> {
        let sides = self.in_new_region().into_iter().take(3).collect::<Vec<_>>();
        sides.try_into().map_err(|_| Wrong {
            expected: "three processes are connected".to_owned(),
            happened: "there are fewer".to_owned(),
            advice: None,
        })
    }

    fn leave_out(&mut self, reason: impl Into<String>) {
        self.untried.push(reason.into());
    }

    /// Whether the storage can do it. What else went wrong is for the caller to judge.
    fn is_supported<T>(&mut self, ended: &Result<T, Failure>) -> bool {
        if let Err(Failure::Unsupported(reason)) = ended {
            self.leave_out(reason);
        }
        !matches!(ended, Err(Failure::Unsupported(_)))
    }
}

/// Tries any case but the last.
pub(super) async fn try_case<C: Connection>(case: Case, trial: &mut Trial<C>) -> Result<(), Wrong> {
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

/// Every one of these acknowledged records is there.
pub(super) fn has_all(shown: &Shown, keys: impl IntoIterator<Item = u64>, by: &str) -> Result<(), Wrong> {
    for key in keys {
        expect(
            shown.has(key),
            format!("{by} shows every acknowledged record"),
            format!("record {key} is missing"),
        )?;
    }
    Ok(())
}

async fn next_open<C: Connection>(trial: &mut Trial<C>) -> Result<(), Wrong> {
    let [a, b, c] = trial.three()?;
    let found = a.open(1).await?;
    expect(found.keys().next().is_none(), "a new region is empty", "it has records")?;
    a.write(1, 1).await?;
    has_all(&a.read().await?, [1], "a strict read of process A")?;
    has_all(&b.open(2).await?, [1], "the open of process B")?;
    b.write(2, 2).await?;
    has_all(&c.open(3).await?, [1, 2], "the open of process C")
}

async fn held_writer<C: Connection>(trial: &mut Trial<C>) -> Result<(), Wrong> {
    for point in [Point::BeforeSend, Point::BeforeLand, Point::BeforeConfirm] {
        if !is_overtaken(trial, (point, 0), 1).await? {
            trial.leave_out(format!("no write reached Point::{point:?}"));
        }
    }
    Ok(())
}

async fn batch<C: Connection>(trial: &mut Trial<C>) -> Result<(), Wrong> {
    const RECORDS: u64 = 8;
    if !is_overtaken(trial, (Point::BeforeLand, 0), RECORDS).await? {
        trial.leave_out("no write reached Point::BeforeLand");
    }
    // Where a batch is one request, it never comes there: half of it is never written.
    is_overtaken(trial, (Point::BeforeLand, 4), RECORDS).await?;
    for point in [Point::BeforeRaise, Point::AfterRaise] {
        if !is_written_meanwhile(trial, point, RECORDS).await? {
            trial.leave_out(format!("no open reached Point::{point:?}"));
        }
    }
    Ok(())
}

/// Process B is held while it opens the region, and A writes so many records. `false`: it could not be held.
async fn is_written_meanwhile<C: Connection>(
    trial: &mut Trial<C>,
    point: Point,
    count: u64,
) -> Result<bool, Wrong> {
    let [a, b, c] = trial.three()?;
    a.open(1).await?;
    a.write(1, 1).await?;
    let Held::At(hold, call) = b.held(point, 0, || b.begin_open(2)).await? else { return Ok(false) };
    let keys = 10..10_u64.saturating_add(count);
    let answer = a.begin_append(1, keys.clone().map(record).collect()).end().await?;
    drop(hold);
    let found = Shown::new(call.succeeds().await?);
    let last = c.open(3).await?;
    has_all(&found, [1], "the open of process B")?;
    let whose = format!("process A, which wrote while the open of process B was held at Point::{point:?},");
    is_settled_by_open(&whose, keys, &answer, &found, &[&last])?;
    Ok(true)
}

/// Process A writes so many records at once and is held on the way, B opens the region, and A goes on. `false`: it could not be held.
async fn is_overtaken<C: Connection>(
    trial: &mut Trial<C>,
    (point, pass): (Point, usize),
    count: u64,
) -> Result<bool, Wrong> {
    const KEPT: [u64; 2] = [1, 2];
    let [a, b, c] = trial.three()?;
    a.open(1).await?;
    a.write(1, 1).await?;
    let keys = 10..10_u64.saturating_add(count);
    let begin = || a.begin_append(1, keys.clone().map(record).collect());
    let (hold, call) = match a.held(point, pass, begin).await? {
        Held::At(hold, call) => (hold, call),
        Held::Never(Ok(())) => return Ok(false),
        Held::Never(Err(failure)) => {
            expect(false, "process A writes, as nobody else has opened the region", failure)?;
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

/// What became of these records of an older epoch was settled by the open of the newer one, which found this.
fn is_settled_by_open(
    whose: &str,
    keys: Range<u64>,
    answer: &Result<(), Failure>,
    found: &Shown,
    later: &[&Shown],
) -> Result<(), Wrong> {
    for key in keys {
        let before = found.has(key);
        match answer {
            Ok(()) => expect(
                before,
                "a write is acknowledged only if no newer epoch was opened, or that open has found it",
                format!("{whose} was acknowledged record {key}, which that open had not found"),
            )?,
            Err(Failure::Refused { .. }) => expect(
                !before && !later.iter().any(|shown| shown.has(key)),
                "nothing shows a write that was refused",
                format!("{whose} was refused record {key}, which is there"),
            )?,
            Err(_) => {}
        }
        expect(
            before || !later.iter().any(|shown| shown.has(key)),
            "no write of an older epoch is accepted once a newer one was opened",
            format!("{whose} wrote record {key} afterwards"),
        )?;
        expect(
            !before || later.iter().all(|shown| shown.has(key)),
            "what an open has found stays",
            format!("record {key} of process A was found by the open of process B, and is gone"),
        )?;
    }
    Ok(())
}

async fn lower_epoch<C: Connection>(trial: &mut Trial<C>) -> Result<(), Wrong> {
    let [a, b, c] = trial.three()?;
    a.open(3).await?;
    b.open(5).await?;
    b.write(5, 1).await?;
    // Also the one that it had, and a late order to the process that leads.
    for (side, epoch) in [(&a, 3), (&a, 4), (&b, 4)] {
        side.open_is_refused(epoch, 5).await?;
    }
    a.write_is_refused(3, 2, 5).await?;
    // What was refused has changed nothing.
    b.write(5, 3).await?;
    let found = c.open(6).await?;
    has_all(&found, [1, 3], "the open of process C")?;
    expect(!found.has(2), "nothing is written under a lower epoch", "record 2 was, under epoch 3")
}

async fn same_epoch<C: Connection>(trial: &mut Trial<C>) -> Result<(), Wrong> {
    let [a, b, c] = trial.three()?;
    a.open(1).await?;
    a.write(1, 1).await?;
    b.open_is_refused(1, 1).await?;
    a.write(1, 2).await?;
    has_all(&c.open(2).await?, [1, 2], "the open of process C")
}

async fn repeated_open<C: Connection>(trial: &mut Trial<C>) -> Result<(), Wrong> {
    let [a, b, c] = trial.three()?;
    a.open(1).await?;
    a.write(1, 1).await?;
    has_all(&a.open(1).await?, [1], "a repeated open")?;
    a.write(1, 2).await?;
    for (side, epoch) in [(&b, 2), (&c, 3)] {
        match side.held(Point::AfterRaise, 0, || side.begin_open(epoch)).await? {
            // First the call ends, then what is left of it goes on.
            Held::At(hold, call) => drop((call, hold)),
            Held::Never(_) => {
                trial.leave_out("no open reached Point::AfterRaise, so none was cut off there");
                return Ok(());
            }
        }
        if epoch == 2 {
            has_all(&side.open(epoch).await?, [1, 2], "an open that is repeated after it was cut off")?;
            side.write(epoch, 3).await?;
        }
    }
    has_all(&a.open(4).await?, [1, 2, 3], "the open that follows one that was cut off")
}

async fn restart<C: Connection>(trial: &mut Trial<C>) -> Result<(), Wrong> {
    let [a, b, c] = trial.three()?;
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
        "an epoch stays raised over a restart",
        "process A wrote record 2 under epoch 1 after it",
    )
}

async fn late_write<C: Connection>(trial: &mut Trial<C>) -> Result<(), Wrong> {
    const KEY: u64 = 1;
    let [a, b, c] = trial.three()?;
    let value = |value| vec![Record { key: KEY, value }];
    a.open(1).await?;
    let Held::At(hold, mut call) = a.held(Point::BeforeLand, 0, || a.begin_append(1, value(1))).await? else {
        trial.leave_out("no write reached Point::BeforeLand");
        return Ok(());
    };
    let late = if call.ends_within(trial.patience).await {
        Some(call.end().await?)
    } else {
        // The storage has no time limit of its own: the caller gives up.
        drop(call);
        None
    };
    a.settle().await;
    if hold.is_gone() {
        trial.leave_out("a write ends with its caller at Point::BeforeLand: send it from a task of its own");
        return Ok(());
    }
    let is_early = matches!(late, Some(Ok(())));
    expect(!is_early, "a write is acknowledged when it has landed", "it was acknowledged before")?;
    let mut successor = a.begin_append(1, value(2));
    // It may wait for the late one.
    successor.ends_within(trial.patience).await;
    drop(hold);
    let is_acknowledged = successor.end().await?.is_ok();
    a.settle().await;
    let is_covered = |shown: &Shown, by: &str| {
        expect(
            !is_acknowledged || shown.value(KEY) == Some(2),
            "a write that timed out does not cover the acknowledged one after it",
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
        "nothing shows a write that was refused",
        "it landed late",
    )?;
    b.begin_append(2, value(3)).succeeds().await?;
    let last = c.open(3).await?.value(KEY);
    expect(last == Some(3), "the last acknowledged value counts", format!("value {last:?} does, not 3"))
}

async fn comes_back<C: Connection>(trial: &mut Trial<C>) -> Result<(), Wrong> {
    let [a, b, _] = trial.three()?;
    a.open(1).await?;
    a.write(1, 1).await?;
    b.open(2).await?;
    b.write(2, 2).await?;
    a.write_is_refused(1, 3, 2).await?;
    has_all(&a.open(3).await?, [1, 2], "the open of process A, which gets the region back,")?;
    // A write that began long ago: the process is the right one, and its epoch is not.
    a.write_is_refused(1, 4, 3).await?;
    a.write(3, 5).await?;
    let seen = a.read().await?;
    let last = b.open(4).await?;
    for (shown, by) in [(&seen, "a strict read of process A"), (&last, "the open of process B")] {
        has_all(shown, [1, 2, 5], by)?;
        for key in [3, 4] {
            expect(
                !shown.has(key),
                "nothing is written under an epoch that is over",
                format!("{by} shows record {key} of epoch 1"),
            )?;
        }
    }
    Ok(())
}

async fn newest_epoch<C: Connection>(trial: &mut Trial<C>) -> Result<(), Wrong> {
    let sides = trial.three()?;
    for epoch in 0..=3_usize {
        if let Some(side) = epoch.checked_sub(1).and_then(|index| sides.get(index)) {
            side.open(epoch as u64).await?;
        }
        for side in &sides {
            let known = side.newest_epoch().await?;
            expect(
                known == Epoch(epoch as u64),
                format!("process {} is told epoch {epoch}, the newest", side.name),
                format!("it was told epoch {known}"),
            )?;
        }
    }
    Ok(())
}

async fn held_compaction<C: Connection>(trial: &mut Trial<C>) -> Result<(), Wrong> {
    let [a, b, c] = trial.three()?;
    a.open(1).await?;
    for key in 1..=8 {
        a.write(1, key).await?;
    }
    let (hold, call) = match a.held(Point::BeforeDelete, 0, || a.begin_compact(1)).await? {
        Held::At(hold, call) => (hold, call),
        Held::Never(ended) => {
            if trial.is_supported(&ended) {
                trial.leave_out("no compaction reached Point::BeforeDelete");
            }
            return Ok(());
        }
    };
    has_all(&b.open(2).await?, 1..=8, "the open of process B")?;
    b.write(2, 9).await?;
    drop(hold);
    // Whether it was refused is its own matter.
    let _ = call.end().await?;
    a.settle().await;
    has_all(&b.read().await?, 1..=9, "a strict read of process B")?;
    has_all(&c.open(3).await?, 1..=9, "the open of process C")
}

async fn other_installation<C: Connection>(trial: &mut Trial<C>) -> Result<(), Wrong> {
    let [a, b, c] = trial.three()?;
    a.open(1).await?;
    a.write(1, 1).await?;
    let opened = b.open_for_another_installation(2).await?;
    if !trial.is_supported(&opened) {
        return Ok(());
    }
    expect(
        matches!(opened, Err(Failure::Refused { .. })),
        "another installation is refused",
        format!("its open ended so: {opened:?}"),
    )?;
    a.write(1, 2).await?;
    has_all(&c.open(2).await?, [1, 2], "the open of process C")
}
