//! The read path: read the in-memory state, then confirm with the store that this node still owns the region.
//! A read with an age may use a follower's copy instead.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::copy::RegionCopy;
use super::error::record_outcome;
use super::metrics::Operation;
use super::node::{ADMIT_WAIT, Node, REOPEN_POLL, Shared};
use super::region::Region;
use super::{Error, Result, Shard, Store as _};
use crate::{NotConfirmed, NotFollowing, ReadGuard, RegionId, RequestKind};

impl<S: Shard> Node<S> {
    /// Calls `view` on the state of the key's region, and returns its result. The state includes every write
    /// that was acknowledged before this call. A read costs one query to the store, which concurrent reads
    /// share.
    ///
    /// `view` must use only the data of `key`, and should be quick: the region applies no change meanwhile.
    ///
    /// # Errors
    /// [`Error::Retry`] or [`Error::Fenced`] if another node owns the key, or the store does not respond.
    pub async fn read<T>(&self, key: impl AsRef<[u8]>, view: impl FnOnce(&S) -> T) -> Result<T> {
        let began = Instant::now();
        let read = self.shared.read(key.as_ref(), None, began, view).await;
        self.shared.server.metrics.observe(Operation::Read, began, read.as_ref().err());
        read
    }

    /// Like [`Node::read`], but may miss writes that another node acknowledged within the last `age`. It
    /// queries the store at most once per `age` and region.
    ///
    /// A node that follows the key's region serves the read from its copy. If the copy lags by more than `age`,
    /// the read waits up to a second for it to catch up.
    ///
    /// # Errors
    /// As for [`Node::read`]. A follower that cannot meet `age` returns [`Error::Retry`]; forward the request
    /// to the owner then.
    pub async fn read_within<T>(
        &self,
        key: impl AsRef<[u8]>,
        age: Duration,
        view: impl FnOnce(&S) -> T,
    ) -> Result<T> {
        let (shared, key, began) = (&self.shared, key.as_ref(), Instant::now());
        let read = match shared.follower_of(key) {
            Some((region, copy)) => Box::pin(shared.read_copy(region, &copy, key, age, view)).await,
            None => shared.read(key, Some(age), began, view).await,
        };
        shared.server.metrics.observe(Operation::Read, began, read.as_ref().err());
        read
    }

    /// Returns whether this node has a loaded follower of the key's region, which may serve
    /// [`Node::read_within`].
    pub fn follows(&self, key: impl AsRef<[u8]>) -> bool {
        self.shared.follower_of(key.as_ref()).is_some()
    }
}

impl<S: Shard> Shared<S> {
    /// Returns the follower that has `key`. A follower that has missed a split or merge may still have a key
    /// that this node owns, so an owned region takes precedence.
    fn follower_of(&self, key: &[u8]) -> Option<(RegionId, Arc<RegionCopy<S>>)> {
        self.server.log()?;
        let follower = self.server.copies.find(key).filter(|(_, copy)| copy.has_state())?;
        (!matches!(self.locate(key), Ok((_, Some(_))))).then_some(follower)
    }

    async fn read_copy<T>(
        &self,
        region: RegionId,
        copy: &RegionCopy<S>,
        key: &[u8],
        age: Duration,
        view: impl FnOnce(&S) -> T,
    ) -> Result<T> {
        let refused = |refusal| match refusal {
            // The reason may have the store's text.
            NotFollowing::TooStale { why, .. } => {
                tracing::debug!(%region, why, "a follower is too far behind for a read");
                Error::Retry(format!("the follower of region {region} is too far behind"))
            }
            refusal => Error::Retry(refusal.to_string()),
        };
        let guard = self.keeper.follower_guard(region, Some(key), age).await.map_err(refused)?;
        let output = copy.view(guard.epoch(), key, view);
        guard.check().map_err(refused)?;
        output.ok_or_else(|| Error::Retry(format!("the follower of region {region} is being loaded")))
    }

    async fn read<T>(
        self: &Arc<Self>,
        key: &[u8],
        age: Option<Duration>,
        began: Instant,
        view: impl FnOnce(&S) -> T,
    ) -> Result<T> {
        let limit = self.server.options.request_timeout;
        let read = async {
            let (region, guard, (generation, output)) =
                self.read_state(key, began + ADMIT_WAIT, view).await?;
            region.reads.fetch_add(1, Ordering::Relaxed);
            let request = self.keeper.track_request(region.claim.region, RequestKind::Read);
            let confirmed = match age {
                Some(age) => guard.confirm_within(age).await,
                None if self.server.store.merges_epoch_queries() => guard.confirm_at_once().await,
                None => guard.confirm().await,
            };
            let error = match confirmed {
                // The store may have confirmed the serial of a later state than the one that was read.
                Ok(()) if self.server.store.serials().is_some() && region.generation() != generation => {
                    request.refused();
                    return Err(Error::Retry(format!(
                        "region {} was reloaded or moved during the read",
                        region.claim.region
                    )));
                }
                Ok(()) => {
                    request.succeeded();
                    return Ok(output);
                }
                Err(NotConfirmed::Replaced { newest, .. }) => Error::Fenced { newest },
                Err(NotConfirmed::Unknown { region, error }) => {
                    Error::Retry(format!("cannot check whether region {region} has a newer writer: {error}"))
                }
            };
            record_outcome(request, Some(&error));
            self.give_up_if_fenced(&region, &error);
            Err(self.conceal(region.claim.region, &error))
        };
        tokio::select! {
            biased;
            read = read => read,
            // The block creates the timer only if the read has to wait.
            () = async { sleep(limit).await } => Err(Error::Retry(format!("the read did not finish within {limit:?}"))),
        }
    }

    /// Calls `view` on the in-memory state of the key's region. Returns the region, a read guard for that
    /// state's epoch, its generation, and the result. The result may be stale until the caller confirms the guard.
    async fn read_state<T>(
        self: &Arc<Self>,
        key: &[u8],
        wait_until: Instant,
        mut view: impl FnOnce(&S) -> T,
    ) -> Result<(Arc<Region<S>>, ReadGuard, (u64, T))> {
        loop {
            let (id, region) = self.locate(key)?;
            let guard = self
                .keeper
                .open_regions()
                .get(id)
                .and_then(|open| open.admit_read(key, self.keeper.is_fenced()));
            let is_current = |(region, guard): &(Arc<Region<S>>, ReadGuard)| {
                guard.epoch() == region.claim.epoch && region.range.has_key(key)
            };
            let Some((region, guard)) = region.zip(guard).filter(is_current) else {
                drop(self.admit(id, key, wait_until).await?);
                sleep(REOPEN_POLL).await;
                continue;
            };
            let viewed = region.with_state(|state| match state {
                Some(state) => Ok((region.generation(), view(state))),
                None => Err(view),
            });
            match viewed {
                Ok(output) => return Ok((region, guard, output)),
                Err(unused) => view = unused,
            }
            drop(self.lock_region(&region).await?);
        }
    }
}
