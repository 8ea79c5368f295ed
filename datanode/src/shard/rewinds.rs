//! Compares the store with the states that regions have served, before a claim changes anything there.
//!
//! A held region keeps its old epoch and serial in the store. So every later open makes the same finding, until the
//! newer store is back or `metactl recover` has given up the served state.

use std::sync::Weak;
use std::time::Duration;

use metasrv_core::id::RegionId;

use super::error::within;
use super::server::Server;
use super::{Result, Shard, Store as _};
use crate::{DurableState, OpenRequest, RegionError};

/// Time for which a migration waits to compare its source with the store. A source that cannot reach the store must
/// still be able to hand its regions over.
const HAND_OVER_WAIT: Duration = Duration::from_millis(100);

/// Returns the states that the store must have before `request` may open its region.
pub(super) fn required_by(request: &OpenRequest) -> Vec<(RegionId, DurableState)> {
    if request.loss_accepted || request.range.is_none() {
        return Vec::new();
    }
    let own = request.served.map(|served| (request.region, served));
    let source = request.take_over.as_ref().map(|part| part.from).zip(request.source_served);
    own.into_iter().chain(source).collect()
}

impl<S: Shard> Server<S> {
    /// Returns whether the store wants regions to continue from whatever rows it has.
    pub(super) fn adopts_rewinds(&self) -> bool {
        self.store.serials().is_some_and(|serials| serials.adopts_rewinds())
    }

    /// Describes the first of the `required` states that the store lacks.
    pub(super) async fn find_rewind(
        &self,
        required: &[(RegionId, DurableState)],
        limit: Duration,
    ) -> Result<Option<String>> {
        let Some(serials) = self.store.serials() else { return Ok(None) };
        for &(region, served) in required {
            let stored = within(limit, "reading the stored serial", serials.stored_state(region)).await?;
            if served.is_missing_from(stored) {
                let found = match stored {
                    _ if stored == DurableState::default() => "no commit of it".to_owned(),
                    DurableState { epoch, position, .. } => {
                        format!("only commit {position} of epoch {epoch}")
                    }
                };
                return Ok(Some(format!(
                    "region {region} has served commit {} of epoch {}, but the store has {found}",
                    served.position, served.epoch
                )));
            }
        }
        Ok(None)
    }

    /// Reports that a region continues without the commits that the store has lost.
    pub(super) fn note_adoption(&self, region: RegionId) {
        tracing::error!(%region, "the store has lost commits; continuing without them");
        if let Some(keeper) = self.keeper.get().and_then(Weak::upgrade) {
            keeper.health.note_rewind(region);
        }
    }

    /// Reports an owned region's last commit before the region moves, and fails if the store lacks that commit. The
    /// next owner would otherwise compare the store with the state of the last heartbeat.
    pub(super) async fn check_hand_over(&self, id: RegionId) -> Result<(), RegionError> {
        let Some(region) = self.region(id).filter(|_| self.store.serials().is_some()) else { return Ok(()) };
        if let Some(keeper) = self.keeper.get().and_then(Weak::upgrade) {
            keeper.report_now();
        }
        if self.adopts_rewinds() {
            return Ok(());
        }
        let required = [(id, region.served())];
        match self.find_rewind(&required, HAND_OVER_WAIT).await {
            Ok(Some(finding)) => Err(RegionError::behind(finding)),
            _ => Ok(()),
        }
    }
}
