//! Checks of followers, for storages that implement [`Connection::open_follower`].

use super::cases::{CaseContext, has_all};
use super::connection::{Connection, Failure};
use super::process_handle::{CaseFailure, ProcessHandle, RecordSet, expect};

/// A key that a former writer tries to write after it was fenced.
const REFUSED_KEY: u64 = 9;

/// Takes one region through tailing, a compaction, a failover to a third process, a promotion and a demotion.
pub(super) async fn follow<C: Connection>(trial: &mut CaseContext<C>) -> Result<(), CaseFailure> {
    let [a, b, c] = trial.three_processes()?;
    a.open(1).await?;
    a.write(1, 1).await?;
    match b.begin_open_follower(1).end().await? {
        Err(Failure::Unsupported(_)) => return Ok(()),
        opened => expect(opened.is_ok(), "process B opens a follower", format!("{opened:?}"))?,
    }
    tail(&a, &b).await.map_err(|failure| {
        let advice =
            "Open a follower without changing the storage, and read to the end of the log in each `follow`.";
        failure.during("while process B follows", advice)
    })?;
    other_epoch(&b, &c).await.map_err(|failure| {
        let advice =
            "Query the epoch after reading, and make nothing visible unless it is the requested one.";
        failure.during("after a failover from process A to C", advice)
    })?;
    promotion(&b, &c).await.map_err(|failure| {
        failure.during("when a follower is promoted", "Raise the epoch, and then read to the end of the log.")
    })?;
    demotion(&b, &c).await.map_err(|failure| {
        let advice =
            "When a writer is reopened as a follower, drop all writes that the storage has not confirmed.";
        failure.during("when a former writer becomes a follower", advice)
    })
}

/// Returns the records that a follower shows, or `None` if it serves no reads.
async fn shown<C: Connection>(follower: &ProcessHandle<C>) -> Result<Option<RecordSet>, CaseFailure> {
    match follower.begin_read_follower().end().await? {
        Ok(records) => Ok(Some(RecordSet::new(records))),
        Err(Failure::Unsupported(_)) => Ok(None),
        Err(failure) => {
            expect(false, format!("process {} reads its copy", follower.name), failure).map(|()| None)
        }
    }
}

/// Checks that a `follow` succeeds, and that the copy then has exactly the records from 1 to `last`.
async fn follows_to<C: Connection>(
    follower: &ProcessHandle<C>,
    epoch: u64,
    last: u64,
) -> Result<(), CaseFailure> {
    follower.begin_follow(epoch).succeeds().await?;
    let Some(shown) = shown(follower).await? else { return Ok(()) };
    has_all(&shown, 1..=last, &format!("the copy of process {}", follower.name))?;
    expect(
        !shown.has(REFUSED_KEY),
        "the copy shows no refused write",
        format!("the copy has record {REFUSED_KEY}"),
    )
}

async fn tail<C: Connection>(a: &ProcessHandle<C>, b: &ProcessHandle<C>) -> Result<(), CaseFailure> {
    a.write(1, 2).await?;
    follows_to(b, 1, 2).await?;
    a.write(1, 3).await?;
    // `Case::HeldCompaction` judges the compaction itself.
    let _ = a.begin_compact(1).end().await?;
    if b.begin_follow(1).end().await?.is_err() {
        // A copy may fall behind a compaction. The SDK then loads it again.
        b.begin_close_follower().succeeds().await?;
        b.begin_open_follower(1).succeeds().await?;
    }
    follows_to(b, 1, 3).await
}

async fn other_epoch<C: Connection>(b: &ProcessHandle<C>, c: &ProcessHandle<C>) -> Result<(), CaseFailure> {
    let before = shown(b).await?;
    c.open(2).await?;
    c.write(2, 4).await?;
    let followed = b.begin_follow(1).end().await?;
    if before.is_some() {
        let is_refused = matches!(followed, Err(Failure::Refused { newest }) if newest.0 == 2);
        expect(
            is_refused,
            "a `follow` under epoch 1 reports epoch 2",
            format!("the call returned {followed:?}"),
        )?;
        expect(
            shown(b).await? == before,
            "a `follow` under epoch 1 changes nothing",
            "the copy has changed",
        )?;
    }
    follows_to(b, 2, 4).await
}

async fn promotion<C: Connection>(b: &ProcessHandle<C>, c: &ProcessHandle<C>) -> Result<(), CaseFailure> {
    c.write(2, 5).await?;
    let found = RecordSet::new(b.begin_promote(3).succeeds().await?);
    has_all(&found, 1..=5, "the promoted copy of process B")?;
    b.write(3, 6).await?;
    c.write_is_refused(2, REFUSED_KEY, 3).await
}

async fn demotion<C: Connection>(b: &ProcessHandle<C>, c: &ProcessHandle<C>) -> Result<(), CaseFailure> {
    c.begin_open_follower(3).succeeds().await?;
    follows_to(c, 3, 6).await?;
    b.write(3, 7).await?;
    follows_to(c, 3, 7).await
}
