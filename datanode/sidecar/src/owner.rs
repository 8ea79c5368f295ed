//! `--while-owner`: runs the application exactly while the sidecar owns a region. Its life counts as one work call.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use datanode::RegionLeaseHandle;
use futures_util::future::OptionFuture;
use tokio::time::timeout;

use crate::Rule;
use crate::region::Region;
use crate::regions::Host;
use crate::work::LEASE_POLL;

/// Time for which requests in progress may finish before the application gets SIGTERM.
const REQUEST_GRACE: Duration = Duration::from_secs(1);

/// The end of an application that ran while its sidecar owned a region.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// The sidecar stopped the application with SIGTERM, to hand its region over.
    HandedOver,
    /// The application exited by itself, was killed, or could not be started.
    Died,
}

/// Starts the application at the region's first lease, and holds a guard until all its processes are gone.
pub(crate) async fn run(host: Arc<Host>, region: Arc<Region>) {
    let (mut is_closed, mut polls) = (region.is_closed.subscribe(), LEASE_POLL.start());
    let (lease, mut guard, call) = loop {
        let begin = || {
            let lease = host.keeper().filter(|_| !*host.is_ending.borrow())?.region(region.id)?;
            let guard = lease
                .write_guard()
                .ok()
                .filter(|it| it.epoch() == region.epoch && host.has_time_for_work(it))?;
            let call = region.enter(Some(&guard), 0)?;
            Some((lease, guard, call))
        };
        if let Some(begun) = begin() {
            break begun;
        }
        if timeout(polls.next_wait(), is_closed.wait_for(|is_closed| *is_closed)).await.is_ok() {
            return;
        }
    };
    let variables =
        [("METASRV_REGION", region.id.0.to_string()), ("METASRV_EPOCH", region.epoch.0.to_string())];
    if !host.config.has(Rule::ChildHoldsGuard) {
        drop((guard, call));
        host.end.send_replace(Some(live(&host, &region, None, &variables).await));
        return;
    }
    // `supervise` sets the watchdog's deadline before the application starts.
    let life = pin!(live(&host, &region, Some(&lease), &variables));
    let end = host.supervise(life, Some(&mut guard), host.kill_margin(), Duration::MAX).await.unwrap_or_else(
        |_| {
            host.child.kill(format!("the lease of region {} was about to expire", region.id));
            End::Died
        },
    );
    if host.child.kill_all().await.is_none() {
        // The region must wait for its lease.
        std::mem::forget((guard, call));
    }
    host.end.send_replace(Some(end));
}

/// Runs the application until it exits, or until the region stops under `lease`.
async fn live(
    host: &Host,
    region: &Region,
    lease: Option<&RegionLeaseHandle>,
    variables: &[(&str, String)],
) -> End {
    if let Err(why) = host.start_app(variables) {
        tracing::error!("{why}");
        return End::Died;
    }
    let responds = async {
        if !host.config.routes_requests() && host.config.ping_path.is_none() {
            // The program need not serve HTTP.
            host.is_awaited.notified().await;
            while host.first_response().await.is_err() {
                host.is_awaited.notified().await;
            }
        } else if let Err(why) = host.first_response().await {
            host.child.kill(format!("it {why}"));
        }
        std::future::pending().await
    };
    tokio::select! {
        biased;
        _ = host.child.exited() => return End::Died,
        Some(()) = OptionFuture::from(lease.map(|lease| region.stopped(lease))) => {}
        () = responds => {}
    }
    let _ = timeout(REQUEST_GRACE, region.drained(1)).await;
    tracing::info!(region = %region.id, "stopping the application, because its region is leaving");
    host.is_ending.send_replace(true);
    host.child.terminate(host.config.shutdown_timeout).await;
    End::HandedOver
}
