//! Follows each split and merge until its take-over has finished, and undoes one that cannot finish.
//!
//! A route names its take-over until the region is granted a lease. The leader then removes it, so that
//! nothing later depends on the source.

use std::sync::Arc;
use std::time::Duration;

use metasrv_core::time::BootTime;
use metasrv_store::schema::region::SharedAttributes;

use crate::context::take_overs::PendingTakeOver;
use crate::context::tasks::Tasks;
use crate::context::{Context, view};
use crate::procedures::Receipt;
use crate::procedures::runner::{Origin, ProcedureRunner};
use crate::procedures::undo::UndoSpec;
use metasrv_leader::{ControlError, RouteEdit};

/// Time for which a take-over may fail before it is undone. A failover to another datanode fits into this
/// time.
const UNDO_AFTER: Duration = Duration::from_secs(15);

/// Interval between checks of the pending take-overs.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Interval between scans of all routes for take-overs that earlier terms or a restore have left.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);

/// The schedule of checks of the pending take-overs.
#[derive(Default)]
pub struct TakeOverMonitor {
    check_at: BootTime,
    scan_at: BootTime,
    /// A transaction that removes finished take-overs from their routes is in flight.
    is_clearing: bool,
    tasks: Tasks<()>,
}

impl TakeOverMonitor {
    /// Removes finished take-overs from their routes, and starts to undo those that keep failing.
    pub fn tick(&mut self, cx: &mut Context, procedures: &mut ProcedureRunner, now: BootTime) {
        let (leader, state) = (Arc::clone(&cx.leader), &mut cx.take_overs);
        self.is_clearing &= self.tasks.take_results().is_empty();
        if now < self.check_at {
            return;
        }
        self.check_at = now + CHECK_INTERVAL;
        if now >= self.scan_at && !leader.keyspaces().ready_keyspaces().is_empty() {
            self.scan_at = now + leader.nodes().walk_interval(SCAN_INTERVAL);
            for entry in leader.nodes().iter() {
                for (id, _) in
                    entry.regions.iter().filter(|(_, region)| region.attributes.takes_over.is_some())
                {
                    state.pending.entry(*id).or_default();
                }
            }
        }
        let (mut finished, mut overdue) = (Vec::new(), Vec::new());
        state.pending.retain(|id, pending| {
            if finished.len() >= leader.writer().batch_size() {
                return true;
            }
            let Some((node, region)) = leader.nodes().find_route(*id) else { return false };
            let (Some(part), Some(entry)) = (&region.attributes.takes_over, leader.nodes().get(&node)) else {
                return false;
            };
            pending.failing = pending.failing.filter(|(epoch, _)| *epoch == part.epoch);
            if !entry.regions.has_pending_take_over(*id) {
                *pending = PendingTakeOver::default();
                let about = Arc::new(
                    region.attributes.with_common(|common| SharedAttributes { takes_over: None, ..common }),
                );
                finished.push(RouteEdit {
                    node,
                    region: *id,
                    revision: region.revision,
                    route: Some(region.with_attributes(about)),
                });
            } else if let Some(failure) = entry.regions.failure(*id) {
                let (_, since) = pending.failing.get_or_insert((part.epoch, now));
                if now.since(*since) >= UNDO_AFTER {
                    *since = now;
                    overdue.push((*id, failure.why.clone()));
                }
            }
            true
        });
        finished.retain(|edit| view::unclaimed_route(cx, edit.region).is_ok());
        if !finished.is_empty() && !std::mem::replace(&mut self.is_clearing, true) {
            self.tasks.spawn(&cx.leader, async move {
                if let Err(error) = leader.routes().edit_routes(&finished, Vec::new()).await {
                    tracing::debug!(%error, "failed to clear finished take-overs from their routes; retrying at the next \
                         check");
                }
            });
        }
        if cx.settings.maintenance() {
            return;
        }
        for (region, why) in overdue {
            let log = move |result: Result<Receipt, ControlError>| {
                if let Err(error) = result {
                    tracing::warn!(%region, %error, "a take-over keeps failing and cannot be undone");
                }
            };
            let undo = UndoSpec {
                region,
                by_operator: false,
                reason: format!("the take-over keeps failing: {why}"),
            };
            // `log` receives a refusal too.
            let _ = procedures.submit(cx, Box::new(undo), Origin::Caller(Box::new(log)), now);
        }
    }
}
