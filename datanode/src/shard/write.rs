//! The write path: take the region's write lock, run the user's work in a fenced transaction, commit, and
//! apply the change.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::sync::{OwnedMutexGuard, OwnedSemaphorePermit, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::error::{catch_panic, not_admitted, record_outcome};
use super::forward::{PossibleWrite, refuse_repeated_write};
use super::metrics::{Operation, ReloadCause};
use super::node::{ADMIT_WAIT, Node, REOPEN_POLL, Shared};
use super::region::Region;
use super::server::Tx;
use super::{Error, Result, Serial, Shard, Store};
use crate::{RequestKind, WriteGuard};

/// Interval at which a running write checks that its region still admits writes. A migration waits 200 ms for
/// running writes.
const STOP_POLL: Duration = Duration::from_millis(100);

/// The context that [`Node::write`] passes to its closure. No other write runs in the region meanwhile.
#[non_exhaustive]
pub struct Turn<'a, S: Shard> {
    /// The region's state, with every earlier write applied.
    pub state: &'a S,
    /// The fenced transaction of this write. Touch only rows that belong to the key.
    pub tx: &'a <S::Store as Store>::Tx,
    /// The key's position in the keyspace: the key itself, or its hash. Store it in each row that
    /// [`Shard::load`] reads.
    pub place: &'a [u8],
}

/// The lock, write guard and queue slot that a write holds while it runs.
struct Permit<S: Shard> {
    region: Arc<Region<S>>,
    write_lock: OwnedMutexGuard<()>,
    guard: WriteGuard,
    _slot: OwnedSemaphorePermit,
    acquired_at: Instant,
}

/// A write whose work is done.
struct Prepared<S: Shard> {
    tx: Tx<S>,
    change: Option<S::Change>,
    /// The serial that the commit sets, or 0 if the store has none.
    serial: u64,
}

impl<S: Shard> Node<S> {
    /// Runs `work` in a transaction, commits it, and applies the change that `work` returned. Returns
    /// `work`'s second value.
    ///
    /// `work` returns `None` as its change only if it changed no row that the state depends on. If `work`
    /// fails or panics, or this future is dropped before the commit, nothing is written. Once the commit has
    /// begun, it finishes without the caller.
    ///
    /// # Errors
    /// [`Error::Retry`] if another node owns the key; see [`Node::forward`]. It is also returned if the region
    /// is [overloaded](Error::is_overloaded). Only [`Error::Unknown`] may have written something. Of the errors
    /// that `work` returns, only [`Error::Rejected`] keeps its text. The text of the others is logged.
    ///
    /// # Panics
    /// Under `TestMetasrv::node`, if the change disagrees with the store.
    pub async fn write<T>(
        &self,
        key: impl AsRef<[u8]>,
        work: impl AsyncFnOnce(Turn<'_, S>) -> Result<(Option<S::Change>, T)>,
    ) -> Result<T> {
        let began = Instant::now();
        let written = self.shared.write(key.as_ref(), work).await;
        self.shared.server.metrics.observe(Operation::Write, began, written.as_ref().err());
        written
    }
}

impl<S: Shard> Shared<S> {
    /// Each step has a time limit of its own. Under one limit for all, each write of an overloaded region would get
    /// the lock just before its deadline, and none would commit.
    async fn write<T>(
        self: &Arc<Self>,
        key: &[u8],
        work: impl AsyncFnOnce(Turn<'_, S>) -> Result<(Option<S::Change>, T)>,
    ) -> Result<T> {
        refuse_repeated_write()?;
        let began = Instant::now();
        let permit = self.step("get its turn", self.permit(key)).await;
        self.server.metrics.observe(Operation::Queue, began, permit.as_ref().err());
        let permit = permit?;
        let region = permit.guard.region();
        let request = self.keeper.track_request(region, RequestKind::Write);
        let prepared = tokio::select! {
            biased;
            prepared = Box::pin(self.prepare(&permit.region, key, work)) => prepared,
            error = self.stopped(&permit.guard) => {
                request.refused();
                return Err(error);
            }
        };
        let (prepared, output) = match prepared {
            Ok(prepared) => prepared,
            Err(error) => {
                record_outcome(request, Some(&error));
                if !matches!(error, Error::Rejected(_)) {
                    return Err(self.conceal(region, &error));
                }
                permit.region.queue.record(permit.acquired_at.elapsed());
                return Err(error);
            }
        };

        let write = PossibleWrite::begin();
        let (reply, committed) = oneshot::channel();
        tokio::spawn(Arc::clone(self).commit(permit, prepared, reply));
        let committed = committed.await.map_err(|_| Error::Unknown("the commit was interrupted".to_owned()));
        self.panic_on_mismatch();
        record_outcome(request, committed.as_ref().map_or_else(Some, |result| result.as_ref().err()));
        if committed
            .as_ref()
            .is_ok_and(|result| matches!(result, Err(Error::Retry(_) | Error::Fenced { .. })))
        {
            write.had_no_effect();
        }
        committed?.map(|()| output).map_err(|error| self.conceal(region, &error))
    }

    async fn step<T>(&self, goal: &str, step: impl Future<Output = Result<T>>) -> Result<T> {
        let limit = self.server.options.request_timeout;
        timeout(limit, step)
            .await
            .map_err(|_| Error::Retry(format!("the write did not {goal} within {limit:?}")))?
    }

    /// Acquires a queue slot, the write lock and a write guard for the key's region. The guard comes last, so
    /// that a migration waits for one write and not for the whole queue.
    async fn permit(self: &Arc<Self>, key: &[u8]) -> Result<Permit<S>> {
        let wait_until = Instant::now() + ADMIT_WAIT;
        loop {
            match self.locate(key)? {
                (id, Some(region)) => {
                    let _slot = region.queue.enter(id, self.server.options.request_timeout / 2)?;
                    let write_lock = self.lock_region(&region).await?;
                    let guard = self.admit(id, key, wait_until).await?;
                    if let Some(guard) = guard.filter(|guard| guard.epoch() == region.claim.epoch) {
                        return Ok(Permit { region, write_lock, guard, _slot, acquired_at: Instant::now() });
                    }
                }
                (id, None) => drop(self.admit(id, key, wait_until).await?),
            }
            sleep(REOPEN_POLL).await;
        }
    }

    /// Begins a transaction, and checks that the store still has the state. Also returns whether the log is tailed.
    async fn begin(&self, region: &Region<S>) -> Result<(Tx<S>, bool)> {
        let begun = match self.server.log() {
            Some(log) => log.begin_logged(region.claim).await,
            None => self.server.store.begin(region.claim).await.map(|tx| (tx, false)),
        };
        match (self.server.store.serials(), &begun) {
            (Some(serials), Ok((tx, _))) => {
                region.check_serial(region.serial(), serials.serial_at_begin(tx))?
            }
            // Only a rewind lowers an epoch.
            (Some(_), Err(Error::Fenced { newest })) if *newest < region.claim.epoch => {
                region.check_serial(region.serial(), Serial::NONE)?;
            }
            _ => {}
        }
        begun.inspect_err(|error| self.give_up_if_fenced(region, error)).map_err(|error| match error {
            // The caller gets the text of a rejection.
            Error::Rejected(_) => self.conceal(region.claim.region, &error),
            error => error,
        })
    }

    async fn prepare<T>(
        &self,
        region: &Region<S>,
        key: &[u8],
        work: impl AsyncFnOnce(Turn<'_, S>) -> Result<(Option<S::Change>, T)>,
    ) -> Result<(Prepared<S>, T)> {
        region.writes.fetch_add(1, Ordering::Relaxed);
        let state = region.state().ok_or_else(|| Error::Retry("the region is being loaded".to_owned()))?;
        let (mut tx, is_tailed) = self.step("begin its transaction", self.begin(region)).await?;
        let place = region.range.place(key);
        let turn = Turn { state: &*state, tx: &tx, place: &place };
        let (change, output) =
            self.step("reach its commit", catch_panic("the write", async { work(turn).await })).await?;
        if let Some((log, change)) = self.server.log().filter(|_| is_tailed).zip(change.as_ref()) {
            let encoded = S::CODEC.encode(change).inspect_err(|error| {
                tracing::warn!(
                    region = %region.claim.region,
                    %error,
                    "could not log a change, so followers will reload the region"
                );
            });
            log.append(&mut tx, encoded.ok());
        }
        let mut serial = 0;
        if let Some(serials) = self.server.store.serials() {
            serial = self.server.next_serial();
            serials.set_serial(&mut tx, serial);
        }
        Ok((Prepared { tx, change: change.map(|change| self.round_trip(change)), serial }, output))
    }

    /// In tests, returns the change as a follower would decode it, so that [`Shared::verify`] checks the codec.
    fn round_trip(&self, change: S::Change) -> S::Change {
        if self.compare.is_none() || !S::CODEC.is_some() {
            return change;
        }
        S::CODEC.encode(&change).and_then(|bytes| S::CODEC.decode(&bytes)).unwrap_or(change)
    }

    /// Resolves once the guard's region admits no more writes under its epoch.
    async fn stopped(&self, guard: &WriteGuard) -> Error {
        loop {
            sleep(STOP_POLL).await;
            match self.keeper.write_guard(guard.region()) {
                Ok(current) if current.epoch() == guard.epoch() => {}
                Ok(current) => return Error::Fenced { newest: current.epoch() },
                Err(error) => return not_admitted(error.into()),
            }
        }
    }

    /// Commits, and brings the state up to date before it releases the write lock.
    ///
    /// A commit needs no second check of the lease: the store accepted it under the claim, so the next owner
    /// loads it.
    async fn commit(
        self: Arc<Self>,
        Permit { region, write_lock: turn, guard, _slot, acquired_at }: Permit<S>,
        Prepared { tx, change, serial }: Prepared<S>,
        reply: oneshot::Sender<Result<()>>,
    ) {
        let limit = self.server.options.commit_timeout;
        let commit = catch_panic("Store::commit", Box::pin(self.server.store.commit(tx).map(Ok)));
        let committed = match timeout(limit, commit).await {
            Ok(Ok(committed)) => committed,
            Ok(Err(panic)) => Err(Error::Unknown(panic.to_string())),
            Err(_) => Err(Error::Unknown(format!("the store did not confirm the commit within {limit:?}"))),
        };
        match &committed {
            Ok(()) => {
                region.replace_serial(serial);
                region.queue.record(acquired_at.elapsed());
                change.into_iter().for_each(|change| region.apply(change));
            }
            Err(Error::Unknown(_)) => region.discard_state(ReloadCause::UnknownOutcome),
            Err(error) => self.give_up_if_fenced(&region, error),
        }
        drop(guard);
        self.verify(&region).await;
        let _ = reply.send(committed);
        if !region.has_state() {
            // The next request repeats a failed reload, or reports that the region was given up.
            let _ = self.reload(&region).await;
        }
        drop(turn);
    }

    /// In tests, loads the region again and compares the result with the state in memory.
    async fn verify(&self, region: &Region<S>) {
        let Some(compare) = self.compare else { return };
        let Some(state) = region.state() else { return };
        let Ok(Some(loaded)) = self.server.load(region.claim, &region.range, region.serial()).await else {
            return;
        };
        if let Some(difference) = compare(&state, &loaded) {
            let _ = self.mismatch.set(format!(
                "after a write, the state of region {} differs from the store. The Change must describe what the \
                 transaction did, also after Shard::CODEC has encoded and decoded it, and `load` must read only its own range.\n{difference}",
                region.claim.region
            ));
        }
    }
}
