//! Opens regions, and closes them again if the open fails.
//!
//! A region that fails to open may be left half open in the embedder: with a raised epoch, and without its take-over. The keeper does
//! not report such a region, so metasrv would never order it closed.

use std::sync::Arc;
use std::time::Duration;

use metasrv_core::guard::{self, Rule};
use metasrv_core::id::{Epoch, RegionId};
use metasrv_proto::admin::RegionTarget;

use super::InstructionExecutor;
use crate::action::{Action, What};
use crate::open_request::OpenRequest;
use crate::region_server::{OpenOptions, RegionError, RegionServerEvent};
use crate::region_work::catch_panic;

/// Attempts to close a region that metasrv does not know to be open.
const CLOSE_ATTEMPTS: u32 = 3;

/// Pause between those attempts.
const CLOSE_RETRY: Duration = Duration::from_millis(100);

impl InstructionExecutor {
    pub(super) async fn open_candidate(
        &self,
        held: Option<OpenOptions>,
        target: &RegionTarget,
    ) -> Result<(), RegionError> {
        let (region, epoch) = (RegionId(target.region_id), Epoch(target.epoch));
        let options = OpenOptions::candidate(epoch);
        if is_open_as(held, options)? {
            return Ok(());
        }
        if let Err(error) = catch_panic(async { self.server.open(region, options).await }).await {
            self.discard(region).await;
            return Err(error);
        }
        self.keeper.take_with(RegionServerEvent::RegisteredCandidate(region, epoch), target.range.clone());
        Ok(())
    }

    pub(super) async fn open_for_writing(
        self: &Arc<Self>,
        held: Option<OpenOptions>,
        target: &RegionTarget,
        is_upgrade: bool,
    ) -> Result<(), RegionError> {
        let mut request = OpenRequest::from_target(target, self.client.installation(), is_upgrade);
        let (region, epoch) = (request.region, request.epoch);
        self.not_stopped(region, epoch)?;
        if is_open_as(held, OpenOptions::leader(epoch))? {
            if request.range.is_none() || request.range == self.keeper.range(region) {
                return Ok(());
            }
            // An open without a range only fenced the region. The keeper changes a range only together with the epoch.
            self.close(region).await?;
            request.is_upgrade = false;
        } else if held.is_some() && request.range.is_some() {
            // Lets running writes finish, because the storage refuses them once the epoch is raised.
            self.end_writes_below(region, epoch).await?;
        }
        if let Some(part) = &request.take_over {
            self.end_writes_below(part.from, part.epoch).await?;
        }
        if request.loss_accepted {
            tracing::warn!(%region, %epoch, "an operator has accepted that data of this region is lost");
        }
        let opened = catch_panic(async { self.server.open_for_writing(&request).await }).await;
        if let Some(part) = &request.take_over {
            self.close_source(part.from, What::CloseSource(region, epoch));
        }
        if let Err(error) = opened {
            self.discard(region).await;
            return Err(error);
        }
        if request.take_over.is_some() {
            self.keeper.register_taker(region, epoch, request.range);
        } else {
            self.keeper.take_with(RegionServerEvent::Registered(region, epoch), request.range);
        }
        if target.until_refused {
            self.keeper.write_until_refused(region, epoch);
        }
        Ok(())
    }

    /// Closes a region after a failed open. Its former epoch ends too, because the embedder's state is unknown.
    async fn discard(&self, region: RegionId) {
        if guard::enabled(Rule::FailedOpenCloses) {
            self.keeper.take(RegionServerEvent::Deregistered(region));
            self.close_unreported(region).await;
        }
    }

    /// Closes the source of a take-over, which the embedder may have opened to fence it, unless this datanode holds that region. The
    /// work queues behind the source's own, so it cannot close a region that is being opened.
    fn close_source(self: &Arc<Self>, source: RegionId, what: What) {
        let this = Arc::clone(self);
        let work = || async move {
            if this.keeper.region(source).is_none() {
                this.close_unreported(source).await;
            }
            Ok(0)
        };
        if let Err(error) = self.works.ask(source, what, self.lanes.of(Action::Close), work) {
            tracing::warn!(region = %source, %error, "the source of a take-over may still be open");
        }
    }

    async fn close_unreported(&self, region: RegionId) {
        for attempt in 1..=CLOSE_ATTEMPTS {
            match catch_panic(async { self.server.close(region).await }).await {
                Ok(()) => return,
                Err(_) if attempt < CLOSE_ATTEMPTS => tokio::time::sleep(CLOSE_RETRY).await,
                Err(error) => {
                    tracing::error!(%region, %error, "a region that is not served could not be closed")
                }
            }
        }
    }

    /// Stops writes to a region below `epoch`, and waits for those that are running.
    async fn end_writes_below(&self, region: RegionId, epoch: Epoch) -> Result<(), RegionError> {
        let is_above = || self.keeper.region(region).is_some_and(|open| open.epoch() >= epoch);
        if is_above() {
            return Ok(());
        }
        self.keeper.stop(region, Epoch(epoch.0.saturating_sub(1)));
        let limit = self.writes_end();
        if let Some(writes) = self.keeper.writes(region)
            && tokio::time::timeout(limit, writes.ended()).await.is_err()
            // The running writes may already belong to the next epoch.
            && !is_above()
            && !self.keeper.is_fenced()
        {
            return Err(RegionError::new(format!(
                "writes to region {region} have not ended within {limit:?}"
            )));
        }
        Ok(())
    }

    fn not_stopped(&self, region: RegionId, epoch: Epoch) -> Result<(), RegionError> {
        let stopped = self.keeper.stopped(region);
        if epoch <= stopped {
            return Err(RegionError::new(format!("this process has stopped writing under epoch {stopped}")));
        }
        Ok(())
    }
}

/// Returns whether the region is already held as `wanted`. Fails if it is held under the same epoch in the other role.
fn is_open_as(held: Option<OpenOptions>, wanted: OpenOptions) -> Result<bool, RegionError> {
    match held {
        Some(held) if held == wanted => Ok(true),
        Some(OpenOptions { epoch, kind }) if epoch == wanted.epoch => {
            Err(RegionError::new(format!("it is open as a {kind:?} under the same epoch")))
        }
        _ => Ok(false),
    }
}
