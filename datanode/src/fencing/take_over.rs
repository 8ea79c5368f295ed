//! Checks of splits and merges, for storages that implement [`Connection::open_range`].
//!
//! Each check uses two regions. The left one starts with all keys, and the right one takes the upper half
//! from it.

use std::ops::Range;

use super::cases::CaseContext;
use super::connection::{Connection, Failure};
use super::pauses::Point;
use super::process_handle::{CaseFailure, HoldOutcome, ProcessHandle, RecordSet, expect, record};

const ALL: Range<u64> = 0..100;
const LOWER: Range<u64> = 0..50;
const UPPER: Range<u64> = 50..100;

/// A key in the lower half. It is written once, with the value 1.
const LOW_KEY: u64 = 10;

/// A key in the upper half. Its value starts at 1, and increases with each write.
const HIGH_KEY: u64 = 60;

/// Handles of the processes A, B and C for the left and the right region.
struct Regions<C> {
    left: [ProcessHandle<C>; 3],
    right: [ProcessHandle<C>; 3],
}

impl<C: Connection> Regions<C> {
    /// Makes process A write both keys to the left region under epoch 1. Returns `None` if the storage does
    /// not support ranges.
    async fn prepare(trial: &mut CaseContext<C>) -> Result<Option<Regions<C>>, CaseFailure> {
        let left = trial.three_processes()?;
        let right = left.each_ref().map(ProcessHandle::in_sibling_region);
        let [a, ..] = &left;
        match a.begin_open_range(1, ALL, None).end().await? {
            Err(Failure::Unsupported(_)) => return Ok(None),
            opened => expect(opened.is_ok(), "process A opens a new region", format!("{opened:?}"))?,
        }
        a.put(1, LOW_KEY, 1).await?;
        a.put(1, HIGH_KEY, 1).await?;
        Ok(Some(Regions { left, right }))
    }

    /// Makes process B open the right region under epoch 2, and take over the upper half.
    async fn split(&self) -> Result<RecordSet, CaseFailure> {
        let [_, b, _] = &self.right;
        let found = b.open_range(2, UPPER, Some(self.left[0].part(2, UPPER))).await?;
        has_value(&found, HIGH_KEY, 1, "the new region of a split")?;
        Ok(found)
    }
}

fn has_value(shown: &RecordSet, key: u64, value: u64, by: &str) -> Result<(), CaseFailure> {
    let happened = match shown.value(key) {
        Some(other) => format!("the record has the value {other}"),
        None => "the record is missing".to_owned(),
    };
    let expected = format!("{by} shows the last acknowledged value of record {key}, which is {value}");
    expect(shown.value(key) == Some(value), expected, happened)
}

/// Splits a region and merges it again. Each key must keep its last acknowledged value, and the source's old
/// writer must be fenced.
pub(super) async fn take_over<C: Connection>(trial: &mut CaseContext<C>) -> Result<(), CaseFailure> {
    const ADVICE: &str = "First refuse the source's writers below part.epoch. Then read the source to its end from the storage, not from \
                          a cache. Then replace the records in the range, durably and in one step.";
    split_and_merge(trial).await.map_err(|wrong| wrong.during("in a take-over", ADVICE))?;
    for point in [Point::BeforeLand, Point::BeforeConfirm] {
        let situation = format!("in a take-over while a writer of the source is held at Point::{point:?}");
        split_past_a_writer(trial, point).await.map_err(|wrong| wrong.during(&situation, ADVICE))?;
    }
    // An open with a take-over raises two epochs, its own and the source's. Hold it at each raise in turn.
    for pass in 0..2 {
        let situation = "in a take-over that is held at Point::BeforeRaise";
        write_during_a_split(trial, pass).await.map_err(|wrong| wrong.during(situation, ADVICE))?;
    }
    Ok(())
}

async fn write_during_a_split<C: Connection>(
    trial: &mut CaseContext<C>,
    pass: usize,
) -> Result<(), CaseFailure> {
    const KEY: u64 = HIGH_KEY + 1;
    let Some(Regions { left: [a, ..], right: [_, b, _] }) = Regions::prepare(trial).await? else {
        return Ok(());
    };
    let begin = || b.begin_open_range(2, UPPER, Some(a.part(2, UPPER)));
    let HoldOutcome::At(hold, split) = b.begin_held(Point::BeforeRaise, pass, begin).await? else {
        return Ok(());
    };
    let answer = a.begin_append(1, vec![record(KEY)]).end().await?;
    drop(hold);
    is_not_lost(&answer, KEY, &RecordSet::new(split.succeeds().await?))
}

fn is_not_lost(answer: &Result<(), Failure>, key: u64, taken: &RecordSet) -> Result<(), CaseFailure> {
    expect(
        answer.is_err() || taken.has(key),
        "the source acknowledges only writes that the new region has",
        format!("record {key} was acknowledged and is missing"),
    )
}

async fn split_and_merge<C: Connection>(trial: &mut CaseContext<C>) -> Result<(), CaseFailure> {
    let Some(regions) = Regions::prepare(trial).await? else { return Ok(()) };
    let Regions { left: [left_a, left_b, left_c], right: [_, right_b, right_c] } = &regions;
    regions.split().await?;
    left_a.write_is_refused(1, HIGH_KEY + 1, 2).await?;
    has_value(&left_a.open_range(3, LOWER, None).await?, LOW_KEY, 1, "the region that was split")?;
    right_b.put(2, HIGH_KEY, 2).await?;
    has_value(&right_c.open_range(3, UPPER, None).await?, HIGH_KEY, 2, "the next open of the new region")?;
    right_c.put(3, HIGH_KEY, 3).await?;
    // Process B still has the right region open under epoch 2, with an old value. The left region has an even
    // older one.
    let merged = left_b.open_range(4, ALL, Some(right_b.part(4, UPPER))).await?;
    right_c.write_is_refused(3, HIGH_KEY + 1, 4).await?;
    let reopened = left_c.open_range(5, ALL, None).await?;
    for (shown, by) in [(&merged, "the merged region"), (&reopened, "the next open of the merged region")] {
        has_value(shown, LOW_KEY, 1, by)?;
        has_value(shown, HIGH_KEY, 3, by)?;
    }
    Ok(())
}

async fn split_past_a_writer<C: Connection>(
    trial: &mut CaseContext<C>,
    point: Point,
) -> Result<(), CaseFailure> {
    const KEY: u64 = HIGH_KEY + 1;
    let Some(regions) = Regions::prepare(trial).await? else { return Ok(()) };
    let [a, ..] = &regions.left;
    // If no write reaches this pause point, an earlier case has reported that already.
    let HoldOutcome::At(hold, write) =
        a.begin_held(point, 0, || a.begin_append(1, vec![record(KEY)])).await?
    else {
        return Ok(());
    };
    let found = regions.split().await?;
    drop(hold);
    is_not_lost(&write.end().await?, KEY, &found)
}

/// Repeats a take-over. With the same `part.epoch` nothing may change; with a later one the records must be
/// copied again.
pub(super) async fn repeated_take_over<C: Connection>(trial: &mut CaseContext<C>) -> Result<(), CaseFailure> {
    const ADVICE: &str = "Store a mark with part.from and part.epoch in the same step as the records. Skip the take-over only if the \
                          stored mark for that region has this epoch or a later one.";
    let same = "when a take-over is repeated with the same part.epoch";
    repeat_same_epoch(trial).await.map_err(|wrong| wrong.during(same, ADVICE))?;
    let later = "when a take-over is repeated with a later part.epoch";
    repeat_later_epoch(trial).await.map_err(|wrong| wrong.during(later, ADVICE))
}

async fn repeat_same_epoch<C: Connection>(trial: &mut CaseContext<C>) -> Result<(), CaseFailure> {
    let Some(regions) = Regions::prepare(trial).await? else { return Ok(()) };
    let [_, b, c] = &regions.right;
    let part = regions.left[0].part(2, UPPER);
    regions.split().await?;
    b.put(2, HIGH_KEY, 2).await?;
    has_value(&b.open_range(2, UPPER, Some(part.clone())).await?, HIGH_KEY, 2, "the same process")?;
    has_value(&c.open_range(3, UPPER, Some(part)).await?, HIGH_KEY, 2, "the next owner")
}

async fn repeat_later_epoch<C: Connection>(trial: &mut CaseContext<C>) -> Result<(), CaseFailure> {
    let Some(regions) = Regions::prepare(trial).await? else { return Ok(()) };
    let Regions { left: [left_a, _, left_c], right: [_, right_b, _] } = &regions;
    regions.split().await?;
    left_a.open_range(3, ALL, Some(right_b.part(3, UPPER))).await?;
    // A restore of the metadata undoes the merge, and the right region is written to again.
    left_a.open_range(4, LOWER, None).await?;
    right_b.open_range(4, UPPER, None).await?;
    right_b.put(4, HIGH_KEY, 2).await?;
    let merged = left_a.open_range(5, ALL, Some(right_b.part(5, UPPER))).await?;
    has_value(&merged, HIGH_KEY, 2, "the second merge")?;
    has_value(&merged, LOW_KEY, 1, "the second merge")?;
    // The stored take-over mark now has the later epoch, so a repeat must not copy again.
    left_a.put(5, HIGH_KEY, 3).await?;
    let repeated = left_c.open_range(6, ALL, Some(right_b.part(5, UPPER))).await?;
    has_value(&repeated, HIGH_KEY, 3, "a repeat of the second merge")
}
