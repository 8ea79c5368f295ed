//! The effect of instructions on followers.
//!
//! | the region is | `FollowRegions` | open as a candidate | open for writing | close the follower | not routed |
//! | --- | --- | --- | --- | --- | --- |
//! | closed | follower | candidate | writer | closed | closed |
//! | a follower | follower | both | writer | closed | follower |
//! | a candidate | follower | candidate | writer | candidate | closed |
//! | both | follower | both | writer | candidate | follower |
//! | a writer under a lower epoch | follower | candidate | writer | writer | closed |
//!
//! A transition between two open states keeps the region's data.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use metasrv_core::id::{Epoch, RegionId};
use metasrv_proto::admin::RegionTarget;

use super::InstructionExecutor;
use crate::instructions::action::{Action, WorkKey};
use crate::instructions::region_work::{WorkLimiter, catch_panic};
use crate::lease::followers::follower::{CopyPhase, Follower};
use crate::open_mode::{OpenAs, OpenMode};
use crate::open_request::OpenRequest;
use crate::region_server::{RegionError, RegionRole, RegionServerEvent};

/// Interval between attempts to queue the closing of all followers. One attempt suffices unless a queue is full.
const DISMISS_INTERVAL: Duration = Duration::from_secs(1);

impl InstructionExecutor {
    /// Fails if an instruction is outdated by the epoch that the region's follower has.
    pub(super) fn check_follower_epoch(
        &self,
        action: Action,
        target: &RegionTarget,
    ) -> Result<(), RegionError> {
        let Some(follower) = self.keeper.follower(RegionId(target.region_id)) else { return Ok(()) };
        let (followed, epoch, writes) = (follower.epoch(), Epoch(target.epoch), action.opens_writer(target));
        if followed < epoch || (followed == epoch && !writes) {
            return Ok(());
        }
        let error =
            RegionError::new(format!("the follower is at epoch {followed}, so epoch {epoch} is outdated"));
        // Another process has opened the region under that epoch. After a restore, metasrv does not know.
        Err(error.with_storage_epoch(writes.then_some(followed)))
    }

    /// Returns the limiter for an action. Actions that load nothing must not wait behind those that do.
    pub(super) fn limiter_for(&self, action: Action, target: &RegionTarget) -> &WorkLimiter {
        let region = RegionId(target.region_id);
        let phase = || self.keeper.follower(region).and_then(|follower| follower.phase());
        match action {
            Action::Open if phase().is_some_and(|phase| phase != CopyPhase::Closed) => {
                self.limiters.for_action(Action::Upgrade)
            }
            Action::Follow if self.is_writer(region) => self.limiters.for_action(Action::Close),
            _ => self.limiters.for_action(action),
        }
    }

    fn is_writer(&self, region: RegionId) -> bool {
        self.keeper.region(region).is_some_and(|open| open.mode().kind == OpenAs::Writer)
    }

    /// Permanently stops the writes of a writer that is told to follow. Fails unless its epoch is below `epoch`.
    pub(super) fn stop_writer(
        &self,
        held: Option<OpenMode>,
        target: &RegionTarget,
    ) -> Result<(), RegionError> {
        if self.keeper.followers.is_none() {
            return Err(RegionError::new("the region server does not offer `Following`"));
        }
        let Some(OpenMode { epoch, kind: OpenAs::Writer }) = held else { return Ok(()) };
        if epoch >= Epoch(target.epoch) {
            return Err(RegionError::new(format!(
                "this datanode is the region's writer under epoch {epoch}"
            )));
        }
        self.keeper.stop(RegionId(target.region_id), epoch);
        Ok(())
    }

    /// Makes a region a follower and nothing else. Loading is left to the follower's task.
    pub(super) async fn follow(
        self: &Arc<Self>,
        held: Option<OpenMode>,
        target: &RegionTarget,
    ) -> Result<(), RegionError> {
        let (region, epoch) = (RegionId(target.region_id), Epoch(target.epoch));
        self.stop_writer(held, target)?;
        let Some(table) = &self.keeper.followers else { return Ok(()) };
        let kind = held.map(|held| held.kind);
        if let Some(follower) = table.get(region).filter(|_| kind != Some(OpenAs::Writer)) {
            follower.raise(epoch, target.range.clone());
            self.keeper.apply_event(RegionServerEvent::Deregistered(region));
            return Ok(());
        }
        let phase = match kind {
            None => CopyPhase::Closed,
            Some(OpenAs::Candidate) => CopyPhase::Open,
            Some(OpenAs::Writer) => self.drain_former_writer(region).await?,
        };
        let follower = table.insert(region, epoch, target.range.clone(), phase)?;
        self.keeper.apply_event(RegionServerEvent::Deregistered(region));
        if phase == CopyPhase::Reopen {
            let turn = follower.interrupt().await;
            // After an error, the follower's task loads the region from the beginning.
            if self.open_copy(&follower, epoch, &turn).await.is_ok() {
                let notify = async { self.server.set_role(region, epoch, RegionRole::ReadOnly).await };
                // A panic must not leave the follower without its task. The panic hook has logged it.
                let _ = catch_panic(notify.map(Ok)).await;
            }
        }
        let mut tasks = self.follower_tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(Arc::clone(self).run_follower(follower));
        Ok(())
    }

    /// Waits for the in-flight writes of a stopped writer, and returns the phase in which its follower starts.
    /// If a write hangs, the region is closed, because that write could still change the copy.
    async fn drain_former_writer(&self, region: RegionId) -> Result<CopyPhase, RegionError> {
        self.end_follower(region).await;
        if let Some(writes) = self.keeper.writes(region)
            && tokio::time::timeout(self.write_drain_timeout(), writes.drained()).await.is_err()
        {
            return self.close(region).await.map(|()| CopyPhase::Closed);
        }
        Ok(CopyPhase::Reopen)
    }

    /// Registers a follower as a migration's candidate too, and loads it first if necessary. The follower keeps
    /// its epoch and range, because the writer of `target` may not have finished a take-over yet.
    pub(super) async fn open_follower_as_candidate(
        &self,
        follower: &Follower,
        target: &RegionTarget,
    ) -> Result<(), RegionError> {
        let (turn, epoch) = (follower.interrupt().await, Epoch(target.epoch));
        if !follower.is_loaded() {
            self.open_copy(follower, epoch, &turn).await?;
        }
        let event = RegionServerEvent::RegisteredCandidate(follower.region, epoch);
        self.keeper.apply_event_with_range(event, target.range.clone());
        Ok(())
    }

    /// Ends a region's follower before the region is opened for writing, and adjusts the request to the copy.
    pub(super) async fn promote_follower(&self, request: &mut OpenRequest) {
        let Some(is_loaded) = self.end_follower(request.region).await else { return };
        request.is_upgrade = is_loaded && !request.loss_accepted;
        if request.loss_accepted {
            // The copy may contain writes that the storage has lost.
            self.close_unreported(request.region).await;
        }
    }

    /// Opens a region for writing. The take-over may open its source as a writer, so a follower of the source
    /// serves no reads meanwhile, and is opened as a candidate again afterwards.
    pub(super) async fn open_beside_followers(&self, request: &OpenRequest) -> Result<(), RegionError> {
        let source = request.take_over.as_ref().zip(self.keeper.followers.as_ref());
        let (_reserved, follower) = source.map(|(part, table)| table.reserve_source(part.from)).unzip();
        let _turn = match follower.as_ref().and_then(Option::as_ref) {
            Some(follower) => {
                let turn = follower.interrupt().await;
                if follower.is_loaded() {
                    follower.set_phase(CopyPhase::Reopen);
                }
                Some(turn)
            }
            None => None,
        };
        catch_panic(async { self.server.open_for_writing(request).await }).await
    }

    /// Ends a region's follower and leaves the copy open. Returns whether the copy is loaded, or `None` if there
    /// was no follower. Afterwards the follower's task makes no call into the region server.
    pub(super) async fn end_follower(&self, region: RegionId) -> Option<bool> {
        let follower = self.keeper.follower(region)?;
        follower.end();
        let _turn = follower.interrupt().await;
        self.forget_follower(&follower);
        Some(follower.is_loaded())
    }

    /// Ends a region's follower, and closes the copy unless it is also a candidate.
    pub(super) async fn close_follower(&self, region: RegionId) {
        let Some(follower) = self.keeper.follower(region) else { return };
        follower.end();
        let _turn = follower.interrupt().await;
        if self.keeper.region(region).is_none() {
            self.close_unreported(region).await;
        }
        self.forget_follower(&follower);
    }

    pub(super) fn forget_follower(&self, follower: &Arc<Follower>) {
        if let Some(table) = &self.keeper.followers {
            table.remove(follower);
        }
    }

    /// Closes all followers at the end of a shutdown. Never returns.
    pub(super) async fn dismiss_followers(self: &Arc<Self>) {
        let Some(table) = &self.keeper.followers else { return std::future::pending().await };
        table.closing_begun().await;
        loop {
            for region in table.regions() {
                let this = Arc::clone(self);
                let work = || async move {
                    this.close_follower(region).await;
                    Ok(0)
                };
                let limiter = self.limiters.for_action(Action::CloseFollower);
                let _ = self.work_queues.submit(region, WorkKey::DismissFollower, limiter, work);
            }
            tokio::time::sleep(DISMISS_INTERVAL).await;
        }
    }
}
