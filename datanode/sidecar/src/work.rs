//! Calls the hook `work` for one region, one call at a time, for as long as the region is open under one epoch.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use datanode::RequestKind;
use datanode::internal::Operation;
use datanode::shard::Error;
use metasrv_client::BackOff;
use tokio::time::{Instant, timeout};

use crate::Rule;
use crate::hooks::{Hook, Worked};
use crate::region::Region;
use crate::regions::Host;

/// Delays between checks for a lease. The first lease arrives a few milliseconds after the open.
pub(crate) const LEASE_POLL: BackOff =
    BackOff { first: Duration::from_millis(2), most: Duration::from_millis(100) };

/// Delays after failed calls.
const FAILURE_BACKOFF: BackOff = BackOff { first: Duration::from_millis(100), most: Duration::from_secs(2) };

pub(crate) async fn run(host: Arc<Host>, region: Arc<Region>) {
    let mut is_closed = region.is_closed.subscribe();
    let (mut polls, mut backoff, mut failures) = (LEASE_POLL.start(), FAILURE_BACKOFF.start(), 0_u64);
    loop {
        let pause = match work(&host, &region).await {
            None => polls.next_wait(),
            Some(Ok(Worked::Refused)) => return,
            Some(Ok(Worked::Done { again, load })) => {
                region.writes.fetch_add(load, Ordering::Relaxed);
                (polls, backoff, failures) = (LEASE_POLL.start(), FAILURE_BACKOFF.start(), 0);
                again
            }
            Some(Err(why)) => {
                failures += 1;
                if failures.is_power_of_two() {
                    tracing::warn!(region = %region.id, failures, "{why}");
                }
                backoff.next_wait()
            }
        };
        if timeout(pause, is_closed.wait_for(|is_closed| *is_closed)).await.is_ok() {
            return;
        }
    }
}

/// Makes one call. Returns `None` if the region may not be worked on now.
async fn work(host: &Host, region: &Arc<Region>) -> Option<Result<Worked, String>> {
    let _slot = host.work_slots.acquire().await.ok()?;
    let keeper = host.keeper()?;
    let guard = keeper.write_guard(region.id).ok();
    let mut guard = guard.filter(|guard| guard.epoch() == region.epoch && host.has_time_for_work(guard));
    if guard.is_none()
        && (host.config.has(Rule::WorkNeedsLease) || !region.has_worked.load(Ordering::Relaxed))
    {
        return None;
    }
    let mut call = Some(region.enter(guard.as_ref(), 0)?);
    if !host.config.has(Rule::HandOverWaitsForWork) {
        drop((guard.take(), call.take()));
    }
    let (began, request) = (Instant::now(), keeper.track_request(region.id, RequestKind::Write));
    let worked = host.call(Hook::Work, region, guard.as_mut()).await.and_then(|reply| reply.worked());
    region.has_worked.store(true, Ordering::Relaxed);
    let error = match &worked {
        Ok(Worked::Done { .. }) => None,
        Ok(Worked::Refused) => {
            keeper.give_up(region.id, region.epoch, format!("{} returned status 409", Hook::Work));
            Some(Error::Fenced { newest: region.epoch })
        }
        Err(why) => Some(Error::failed(why)),
    };
    if worked != Ok(Worked::Refused) {
        keeper.record_call(region.id, began, worked.as_ref().err().map(String::as_str));
    }
    host.metrics.observe(Operation::Work, began, error.as_ref());
    datanode::internal::record_outcome(request, error.as_ref());
    Some(worked)
}
