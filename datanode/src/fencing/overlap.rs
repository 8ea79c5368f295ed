//! Checks of an open that overlaps other work: a slower open under a lower epoch, and many concurrent
//! writers.

use parking_lot::Mutex;
use std::time::Duration;

use futures_util::future::{try_join, try_join_all};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::cases::{CaseContext, has_all};
use super::connection::{Connection, Failure};
use super::pauses::Point;
use super::process_handle::{CaseFailure, HoldOutcome, ProcessHandle, RecordSet, expect, record};

/// Number of concurrent writers that must not starve an open.
const WRITERS: u64 = 16;

/// Number of opens that are tried under those writers. A storage that starves opens may let one through by
/// chance.
const BUSY_OPENS: usize = 3;

/// Number of writes that must overtake an open before it counts as starved. On a slow machine, time alone
/// proves nothing.
const STARVING_WRITES: usize = 1_000;

/// Delay after a write that took no time. Without it, the writers would keep a paused clock from advancing.
const INSTANT_WRITE_DELAY: Duration = Duration::from_millis(20);

/// Holds an open under epoch 2, completes one under epoch 3, and releases the first. The owner of epoch 3
/// must stay the only writer.
pub(super) async fn overtaken_open<C: Connection>(trial: &mut CaseContext<C>) -> Result<(), CaseFailure> {
    const ADVICE: &str = "Make every step of an open conditional on its epoch, including the steps \
         after the raise. If the engine lets the last opener win, pass it the writer that the open replaces.";
    for point in [Point::BeforeRaise, Point::AfterRaise] {
        let situation =
            format!("after an open under epoch 2 was held at Point::{point:?} while epoch 3 was opened");
        overtake_at(trial, point).await.map_err(|wrong| wrong.during(&situation, ADVICE))?;
    }
    Ok(())
}

async fn overtake_at<C: Connection>(trial: &mut CaseContext<C>, point: Point) -> Result<(), CaseFailure> {
    let [a, b, c] = trial.three_processes()?;
    a.open(1).await?;
    a.write(1, 1).await?;
    // If no open reaches this pause point, an earlier case has reported that already.
    let HoldOutcome::At(hold, lower) = b.begin_held(point, 0, || b.begin_open(2)).await? else {
        return Ok(());
    };
    has_all(&c.open(3).await?, [1], "the open of process C")?;
    c.write(3, 2).await?;
    drop(hold);
    // The lower open may succeed or fail, as long as it has no effect.
    let has_opened = lower.end().await?.is_ok();
    c.write(3, 3).await?;
    if has_opened {
        b.write_is_refused(2, 4, 3).await?;
    }
    let newest = a.newest_epoch().await?;
    expect(newest.0 == 3, "the newest epoch is still 3", format!("the newest epoch is {newest}"))?;
    has_all(&c.read().await?, [1, 2, 3], "a strict read of process C")?;
    let last = a.open(4).await?;
    has_all(&last, [1, 2, 3], "the open of process A")?;
    expect(!last.has(4), "nothing is written under the lower epoch", "record 4 was")
}

/// Opens a region while its owner writes from many tasks. The open must finish, and find every acknowledged
/// write.
pub(super) async fn open_under_writers<C: Connection>(trial: &mut CaseContext<C>) -> Result<(), CaseFailure> {
    const ADVICE: &str = "Do not let new writers pass a waiting open. In PostgreSQL, lock the region's row FOR UPDATE, not FOR SHARE. In \
                          a numbered log, store the new epoch where writers check it before competing for a number.";
    for _ in 0..BUSY_OPENS {
        let situation = format!("with {WRITERS} overlapping writers");
        open_busy_region(trial).await.map_err(|wrong| wrong.during(&situation, ADVICE))?;
    }
    Ok(())
}

async fn open_busy_region<C: Connection>(trial: &mut CaseContext<C>) -> Result<(), CaseFailure> {
    let [a, b, _] = trial.three_processes()?;
    a.open(1).await?;
    let load = Load { answers: Mutex::default(), progress: watch::Sender::default() };
    let writers = try_join_all((0..WRITERS).map(|writer| load.write(&a, writer)));
    let (found, _) = try_join(load.open(&b, trial.limit / 6), writers).await?;
    let seen = b.read().await?;
    let answers = load.answers.into_inner();
    for (key, answer) in answers {
        match answer {
            Ok(()) => {
                has_all(&found, [key], "the open of process B")?;
                has_all(&seen, [key], "a strict read of process B")?;
            }
            Err(Failure::Refused { .. }) => {
                expect(
                    !seen.has(key),
                    "a refused write is never visible",
                    format!("record {key} is visible"),
                )?;
            }
            Err(_) => {}
        }
    }
    Ok(())
}

/// The writers of one region, and their results.
struct Load {
    answers: Mutex<Vec<(u64, Result<(), Failure>)>>,
    progress: watch::Sender<Progress>,
}

#[derive(Default)]
struct Progress {
    acknowledged: usize,
    /// Number of writers that have stopped after a failure.
    stopped: u64,
    is_opened: bool,
}

impl Load {
    /// Writes new keys under epoch 1 until a write fails or the open has finished.
    async fn write<C: Connection>(&self, side: &ProcessHandle<C>, writer: u64) -> Result<(), CaseFailure> {
        let mut key = writer;
        while !self.progress.borrow().is_opened {
            let began = Instant::now();
            let answer = side.begin_append(1, vec![record(key)]).end().await?;
            let has_failed = answer.is_err();
            self.answers.lock().push((key, answer));
            if has_failed {
                self.progress.send_modify(|progress| progress.stopped += 1);
                break;
            }
            self.progress.send_modify(|progress| progress.acknowledged += 1);
            if began.elapsed().is_zero() {
                sleep(INSTANT_WRITE_DELAY).await;
            }
            key += WRITERS;
        }
        Ok(())
    }

    /// Opens the region under epoch 2 once the writers are busy. Fails if they keep overtaking the open for
    /// longer than `bound`.
    async fn open<C: Connection>(
        &self,
        side: &ProcessHandle<C>,
        bound: Duration,
    ) -> Result<RecordSet, CaseFailure> {
        let mut progress = self.progress.subscribe();
        let is_busy = |now: &Progress| now.acknowledged as u64 >= 2 * WRITERS || now.stopped == WRITERS;
        let before = progress.wait_for(is_busy).await.map_or(0, |now| now.acknowledged);
        let starved = async {
            sleep(bound).await;
            let _ = progress.wait_for(|now| now.acknowledged >= before + STARVING_WRITES).await;
        };
        let found = tokio::select! {
            biased;
            found = side.open(2) => found,
            () = starved => Err(CaseFailure {
                expected: "process B opens the region under epoch 2".to_owned(),
                happened: format!("the open waited over {bound:?} while {STARVING_WRITES} later writes were \
                     acknowledged"),
                advice: None,
            }),
        };
        self.progress.send_modify(|progress| progress.is_opened = true);
        found
    }
}
