//! Graceful shutdown, as on SIGTERM: the datanode keeps serving while its regions migrate away, and exits
//! afterwards.
//!
//! | step | action | effect on writes |
//! | --- | --- | --- |
//! | 1 | The datanode announces that it is leaving, and metasrv migrates its regions | They pause for about 40 ms, as in any migration |
//! | 2 | When time is almost up or no region can move, the datanode permanently stops all writes | The remaining regions have no writer |
//! | 3 | The datanode reports the stop, and metasrv reassigns the remaining regions without waiting for leases | They resume after about 100 ms, if another datanode has the data |
//! | 4 | The datanode closes its followers, which have served reads until now | None |
//!
//! If metasrv is unreachable, the leases expire instead.

use std::future::{pending, ready};
use std::time::Duration;

use futures_util::future::join;
use metasrv_core::id::RegionId;
use metasrv_proto::admin::LeaveRequest;
use tokio::time::{Instant, timeout_at};

use crate::heartbeat::task::HeartbeatTask;
use crate::lease::alive_keeper::RegionAliveKeeper;
use crate::lease::region_lease::RegionLeaseHandle;
use crate::open_mode::OpenAs;

/// Time reserved at the end of a shutdown for stopping writes and reporting that to metasrv. At most half of
/// the time limit is reserved.
const FINAL_PHASE_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout of one leave request. Without a metasrv leader no region moves, so further waiting would only
/// delay the exit.
const LEAVE_REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval between leave requests, whose responses show whether regions can still move.
const LEAVE_REQUEST_INTERVAL: Duration = Duration::from_millis(500);

/// Interval between local checks whether all regions have moved away.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Time for which the shutdown waits for the response to the report of the last writes.
const LAST_REPORT_TIMEOUT: Duration = Duration::from_millis(200);

/// Maximum time that a shutdown waits for followers to close. A follower that is loading may take minutes.
const CLOSE_FOLLOWERS_TIMEOUT: Duration = Duration::from_secs(1);

/// The error of [`HeartbeatTask::shutdown`]: some regions had not moved to another datanode when this one
/// stopped writing.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("not all regions moved to another datanode before the shutdown ({} left): {why}", .regions.len())]
pub struct NotMoved {
    /// Ids of the regions that did not move, in ascending order.
    pub regions: Vec<RegionId>,
    /// Description of why the regions did not move.
    pub why: String,
}

impl HeartbeatTask {
    /// Shuts down gracefully: has metasrv move all regions to other datanodes, stops all writes, and then
    /// stops the task. Call this on SIGTERM.
    ///
    /// Keep serving requests until this returns, because each region stays writable here until it is handed
    /// over. The call takes at most `limit`. With a zero limit, it only calls [`HeartbeatTask::stop`] and
    /// waits for the task to end.
    ///
    /// # Errors
    /// Returns [`NotMoved`] if some regions did not move. The task has ended regardless, and metasrv soon
    /// reassigns those regions whose data another datanode can read.
    pub async fn shutdown(&self, limit: Duration) -> Result<(), NotMoved> {
        self.shutdown_with(limit, pending(), ready(())).await
    }

    /// Like [`HeartbeatTask::shutdown`], but stops waiting for migrations when `hurry` resolves with a reason. `close` runs
    /// once writes are stopped, and metasrv learns of the stop only after it has ended.
    pub(crate) async fn shutdown_with(
        &self,
        limit: Duration,
        hurry: impl Future<Output = String>,
        close: impl Future<Output = ()>,
    ) -> Result<(), NotMoved> {
        let until = Instant::now() + limit;
        let result = match limit.is_zero() || self.has_ended() {
            true => Ok(()),
            false => self.leave_cluster(until, limit, hurry, close).await,
        };
        self.close_followers(until.min(Instant::now() + CLOSE_FOLLOWERS_TIMEOUT)).await;
        self.stop();
        self.ended().await;
        result
    }

    async fn close_followers(&self, until: Instant) {
        let Some(followers) = self.keeper().followers.as_ref().filter(|_| Instant::now() < until) else {
            return;
        };
        followers.begin_closing();
        while !followers.regions().is_empty() && Instant::now() < until {
            tokio::time::sleep_until(until.min(Instant::now() + POLL_INTERVAL)).await;
        }
    }

    async fn leave_cluster(
        &self,
        until: Instant,
        limit: Duration,
        hurry: impl Future<Output = String>,
        close: impl Future<Output = ()>,
    ) -> Result<(), NotMoved> {
        let keeper = self.keeper();
        let moved = tokio::select! {
            biased;
            moved = self.wait_for_migrations(until - FINAL_PHASE_TIMEOUT.min(limit / 2)) => moved,
            why = hurry => Err(why),
        };
        let regions = keeper.leader_regions();
        tracing::info!(left = regions.len(), "stopping all writes for the shutdown");
        let ended = timeout_at(until, join(keeper.end_all_writes(), close)).await;
        self.report_last_writes(until.min(Instant::now() + LAST_REPORT_TIMEOUT)).await;
        let reported = match ended {
            Ok(_) => self.send_leave_request(true, until.duration_since(Instant::now())).await,
            Err(_) => {
                Err("writes are still in flight, so the regions fail over when their leases expire"
                    .to_owned())
            }
        };
        if let Err(why) = &reported {
            tracing::warn!(why, "could not report to metasrv that this datanode has stopped writing");
        }
        match moved {
            Err(why) if !regions.is_empty() => Err(NotMoved { regions, why }),
            _ => Ok(()),
        }
    }

    /// Requests to leave, and waits until this datanode owns no region. Fails with the reason if regions
    /// cannot move before `until`.
    async fn wait_for_migrations(&self, until: Instant) -> Result<(), String> {
        while !self.keeper().leader_regions().is_empty() {
            let left = until.duration_since(Instant::now());
            if left.is_zero() {
                return Err("the shutdown timeout expired".to_owned());
            }
            self.send_leave_request(false, left.min(LEAVE_REQUEST_TIMEOUT)).await?;
            let next_request = (Instant::now() + LEAVE_REQUEST_INTERVAL).min(until);
            while Instant::now() < next_request && !self.keeper().leader_regions().is_empty() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    async fn send_leave_request(&self, writes_ended: bool, limit: Duration) -> Result<(), String> {
        let (client, nonce) = self.client_and_nonce();
        let request = LeaveRequest {
            cluster_id: client.config().cluster_id,
            node_id: client.member_id(),
            incarnation_nonce: nonce,
            installation: client.installation(),
            writes_ended,
        };
        let response = client.leave(&request, limit).await.map_err(|error| error.to_string())?;
        if response.why.is_empty() { Ok(()) } else { Err(response.why) }
    }

    /// Reports the last writes, so that the next open notices a copy of the storage that lacks them.
    async fn report_last_writes(&self, until: Instant) {
        while self.has_unreported_writes() && Instant::now() < until {
            let responses = self.responses();
            self.keeper().report_now();
            while self.responses() == responses && Instant::now() < until {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }
}

impl RegionAliveKeeper {
    /// Returns the regions that are open as leaders, including those whose writes a migration has stopped.
    fn leader_regions(&self) -> Vec<RegionId> {
        let is_led = |(region, open): (&RegionId, &RegionLeaseHandle)| {
            (open.mode().kind == OpenAs::Writer).then_some(*region)
        };
        self.open_regions().iter().filter_map(is_led).collect()
    }

    /// Permanently stops writes to all regions, including regions opened later, and waits for in-flight
    /// writes to finish.
    async fn end_all_writes(&self) {
        for region in self.stop_all() {
            if let Some(writes) = self.writes(region) {
                writes.drained().await;
            }
        }
    }
}
