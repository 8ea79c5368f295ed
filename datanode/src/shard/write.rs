//! The write path: take the region's write lock, run the user's work in a fenced transaction, commit, and
//! apply the change.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::sync::{OwnedMutexGuard, OwnedSemaphorePermit, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::error::{catch_panic, not_admitted};
use super::forward::note_commit;
use super::node::{ADMIT_WAIT, Node, REOPEN_POLL, Shared};
use super::region::Region;
use super::{Error, Result, Shard, Store};
use crate::WriteGuard;

/// Interval at which a running write checks that its region still admits writes. A migration waits 200 ms for
/// running writes.
const STOP_POLL: Duration = Duration::from_millis(100);

type Tx<S> = <<S as Shard>::Store as Store>::Tx;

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
    /// [`Error::Retry`] if another node owns the key; see [`Node::forward`]. Only [`Error::Unknown`] may have
    /// written something.
    ///
    /// # Panics
    /// Under `TestMetasrv::node`, if the change disagrees with the store.
    pub async fn write<T>(
        &self,
        key: impl AsRef<[u8]>,
        work: impl AsyncFnOnce(Turn<'_, S>) -> Result<(Option<S::Change>, T)>,
    ) -> Result<T> {
        let (shared, key) = (&self.shared, key.as_ref());
        let limit = shared.server.options.request_timeout;
        let prepare = async {
            let permit = shared.permit(key).await?;
            let prepared = tokio::select! {
                biased;
                prepared = Box::pin(shared.prepare(&permit.region, key, work)) => prepared?,
                error = shared.stopped(&permit.guard) => return Err(error),
            };
            Ok((permit, prepared))
        };
        let timed_out = |_| Error::Retry(format!("the write did not reach its commit within {limit:?}"));
        let (permit, (tx, change, output)) = timeout(limit, prepare).await.map_err(timed_out)??;

        note_commit();
        let (reply, committed) = oneshot::channel();
        tokio::spawn(Arc::clone(shared).commit(permit, tx, change, reply));
        let committed = committed.await.map_err(|_| Error::Unknown("the commit was interrupted".to_owned()));
        shared.panic_on_mismatch();
        committed?.map(|()| output)
    }
}

impl<S: Shard> Shared<S> {
    /// Acquires a queue slot, the write lock and a write guard for the key's region. The guard comes last, so
    /// that a migration waits for one write and not for the whole queue.
    async fn permit(self: &Arc<Self>, key: &[u8]) -> Result<Permit<S>> {
        let wait_until = Instant::now() + ADMIT_WAIT;
        loop {
            match self.locate(key)? {
                (id, Some(region)) => {
                    let slot = Arc::clone(&region.queue).try_acquire_owned().map_err(|_| {
                        let limit = self.server.options.max_queued_writes;
                        Error::Retry(format!(
                            "{limit} writes are already queued for region {id}; retry later"
                        ))
                    })?;
                    let turn = self.lock_region(&region).await?;
                    let guard = self.admit(id, key, wait_until).await?;
                    if let Some(guard) = guard.filter(|guard| guard.epoch() == region.claim.epoch) {
                        return Ok(Permit { region, write_lock: turn, guard, _slot: slot });
                    }
                }
                (id, None) => drop(self.admit(id, key, wait_until).await?),
            }
            sleep(REOPEN_POLL).await;
        }
    }

    async fn prepare<T>(
        &self,
        region: &Arc<Region<S>>,
        key: &[u8],
        work: impl AsyncFnOnce(Turn<'_, S>) -> Result<(Option<S::Change>, T)>,
    ) -> Result<(Tx<S>, Option<S::Change>, T)> {
        region.writes.fetch_add(1, Ordering::Relaxed);
        let state = region.state().ok_or_else(|| Error::Retry("the region is being loaded".to_owned()))?;
        let log = self.server.log();
        let begun = match log {
            Some(log) => log.begin_logged(region.claim).await,
            None => self.server.store.begin(region.claim).await.map(|tx| (tx, false)),
        };
        let (mut tx, is_tailed) = begun.inspect_err(|error| self.give_up_if_fenced(region, error))?;
        let place = region.range.place(key);
        let turn = Turn { state: &*state, tx: &tx, place: &place };
        let (change, output) = catch_panic("the write", async { work(turn).await }).await?;
        if let Some((log, change)) = log.filter(|_| is_tailed).zip(change.as_ref()) {
            let encoded = S::CODEC.encode(change).inspect_err(|error| {
                tracing::warn!(
                    region = %region.claim.region,
                    %error,
                    "could not log a change, so followers will reload the region"
                );
            });
            log.append(&mut tx, encoded.ok());
        }
        Ok((tx, change.map(|change| self.round_trip(change)), output))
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
        Permit { region, write_lock: turn, guard, _slot }: Permit<S>,
        tx: Tx<S>,
        change: Option<S::Change>,
        reply: oneshot::Sender<Result<()>>,
    ) {
        let limit = self.server.options.commit_timeout;
        let commit = catch_panic("Store::commit", Box::pin(self.server.store.commit(tx).map(Ok)));
        let committed = match timeout(limit, commit).await {
            Ok(Ok(committed)) => committed,
            Ok(Err(panic)) => Err(Error::Unknown(panic.to_string())),
            Err(_) => Err(Error::Unknown(format!("the store did not confirm the commit within {limit:?}"))),
        };
        match (&committed, change) {
            (Ok(()), Some(change)) => region.apply(change),
            (Ok(()), None) => {}
            (Err(Error::Unknown(_)), _) => region.set_state(None),
            (Err(error), _) => self.give_up_if_fenced(&region, error),
        }
        drop(guard);
        self.verify(&region).await;
        let _ = reply.send(committed);
        if region.with_state(|state| state.is_none()) {
            // The next request repeats a failed reload, or reports that the region was given up.
            let _ = self.reload(&region).await;
        }
        drop(turn);
    }

    /// In tests, loads the region again and compares the result with the state in memory.
    async fn verify(&self, region: &Region<S>) {
        let Some(compare) = self.compare else { return };
        let Some(state) = region.state() else { return };
        let Ok(loaded) = self.server.load(region.claim, &region.range).await else { return };
        if let Some(difference) = compare(&state, &loaded) {
            let _ = self.mismatch.set(format!(
                "after a write, the state of region {} differs from the store. The Change must describe what the \
                 transaction did, also after Shard::CODEC has encoded and decoded it, and `load` must read only its own range.\n{difference}",
                region.claim.region
            ));
        }
    }
}
