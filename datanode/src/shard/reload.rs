//! Keeps an owner's state equal to the store: detects that it is not, and loads it again. A region whose
//! commits the store has lost is given up instead, and its next open holds it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::OwnedMutexGuard;
use tokio::time::sleep;

use super::metrics::ReloadCause;
use super::node::Shared;
use super::region::Region;
use super::{Error, Result, Shard, Store as _};
use crate::lease::write_health::DECISIVE_CHECKS;

impl<S: Shard> Shared<S> {
    /// Takes the region's write lock, and reloads the state if it was discarded. The load continues if the
    /// caller is dropped.
    pub async fn lock_region(self: &Arc<Self>, region: &Arc<Region<S>>) -> Result<OwnedMutexGuard<()>> {
        let turn = Arc::clone(&region.write_lock).lock_owned().await;
        if region.has_state() {
            return Ok(turn);
        }
        let (shared, region) = (Arc::clone(self), Arc::clone(region));
        let reload = tokio::spawn(async move { shared.reload(&region).await.map(|()| turn) });
        reload.await.map_err(|error| Error::Retry(error.to_string()))?
    }

    /// Reloads a discarded state, or gives up the region if that fails. During an outage of a store with a
    /// check, a later call retries instead. A rewind or repair during the load also leaves the state to a later
    /// call, and is no error. The caller must hold the write lock, and no write guard.
    pub async fn reload(&self, region: &Region<S>) -> Result<()> {
        let id = region.claim.region;
        let gone = || Error::Retry(format!("region {id} is no longer on this datanode"));
        if region.is_given_up() {
            return Err(gone());
        }
        region.begin_stall(|| self.keeper.stall_writes(id));
        let loaded = tokio::select! {
            biased;
            () = region.closed() => return Err(gone()),
            loaded = Box::pin(self.load_again(region)) => loaded,
        };
        let Err(error) = loaded else { return Ok(()) };
        let why = format!("region {id} could not be reloaded: {error}");
        if matches!(error, Error::Fenced { .. }) {
            self.give_up_if_fenced(region, &error);
        } else if !matches!(error, Error::Retry(_)) || !self.is_store_down().await {
            self.give_up(region, &why);
        }
        Err(self.conceal(id, &Error::Retry(why)))
    }

    async fn load_again(&self, region: &Region<S>) -> Result<()> {
        let (server, claim, range) = (&self.server, region.claim, &region.range);
        let mut serial = 0;
        if server.store.serials().is_some() {
            let (limit, required) = (server.options.commit_timeout, [(claim.region, region.served())]);
            if !server.adopts_rewinds()
                && let Some(finding) = server.find_rewind(&required, limit).await?
            {
                return Err(Error::Failed(format!(
                    "{finding}. Put the newer one back, or run `metactl recover`"
                )));
            }
            // A rewind may have taken back the epoch, the range or the log. Claiming them again is idempotent.
            server.acquire(claim, Some(range), None, limit).await?;
            let previous;
            (serial, previous) = server.renew_serial(claim, range, &required, limit).await?;
            if previous.number < region.replace_serial(serial) {
                region.set_reload_cause(ReloadCause::Rewind);
            }
        }
        match region.take_reload_cause() {
            // Without that option, the newer store has come back before this reload.
            Some(cause @ ReloadCause::Rewind) if server.adopts_rewinds() => {
                server.note_adoption(claim.region);
                server.metrics.count_reload(cause);
            }
            Some(cause) => server.metrics.count_reload(cause),
            None => {}
        }
        if let Some(state) = server.load(claim, range, serial).await? {
            region.set_state(state);
        }
        Ok(())
    }

    /// Returns whether the store has a check, and is unavailable or was so a moment ago.
    async fn is_store_down(&self) -> bool {
        // The probe covers an outage that began after the latest check.
        self.server.has_check()
            && (self.keeper.write_health().passed_checks < DECISIVE_CHECKS
                || self.server.probe().await.is_err())
    }
}

/// Periodically compares each region's serial with the store, and starts the reloads that are due. A region
/// without requests would otherwise keep its state, and leave its followers without a log.
pub(super) async fn verify_regions<S: Shard>(shared: Weak<Shared<S>>, interval: Duration) {
    loop {
        sleep(interval).await;
        let Some(shared) = shared.upgrade() else { return };
        let Some(serials) = shared.server.store.serials() else { return };
        let mut regions = shared.server.regions();
        regions.retain(|region| !region.is_given_up());
        let loaded = regions.iter().filter(|region| region.has_state());
        let confirmed = join_all(loaded.map(|region| shared.server.confirm(serials, region)));
        let _ = tokio::time::timeout(shared.server.options.request_timeout, confirmed).await;
        for region in regions.into_iter().filter(|region| !region.has_state()) {
            // The holder of the lock reloads the region itself, or leaves that to the next round.
            let Ok(turn) = Arc::clone(&region.write_lock).try_lock_owned() else { continue };
            let shared = Arc::clone(&shared);
            tokio::spawn(async move {
                if !region.has_state() {
                    let _ = shared.reload(&region).await;
                }
                drop(turn);
            });
        }
    }
}
