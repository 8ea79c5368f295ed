//! Hands leadership over if the leader stays far behind its input, and a standby is likely to do better.

use std::sync::Arc;
use std::time::Duration;

use metasrv_control::ActiveLeader;
use metasrv_core::election::Leave;
use metasrv_core::overload::Relief;
use metasrv_leader::Candidate;
use tokio::sync::watch;

use super::handle::ElectionHandle;
use super::observer::ElectionView;
use super::standby::query_lag;

/// Interval between observations of the leader's lag.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Tracks the lag of each leader, and applies [`Relief`] while this replica leads. Never returns.
pub async fn watch(
    candidate: Candidate,
    election: ElectionHandle,
    leader: watch::Receiver<Option<Arc<ActiveLeader>>>,
    view: watch::Receiver<ElectionView>,
) {
    let (mut relief, Candidate { clock, metrics, peers, .. }) = (Relief::default(), candidate);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let (now, own_term) = (clock.now(), leader.borrow().as_ref().map(|leader| leader.term()));
        if own_term.is_some() {
            metrics.lags.update(|lags| lags.leader = lags.own.peak());
        }
        let Some(term) = own_term.or_else(|| Some(view.borrow().leader.as_ref()?.term)) else { continue };
        let lag = metrics.lags.get().leader;
        relief.observe(term, lag, now);
        let standby = view.borrow().standby().map(str::to_owned);
        if let Some(standby) = standby.filter(|_| own_term.is_some() && relief.is_wanted(now))
            && let Some(standby_lag) = query_lag(&peers, &standby, term).await
            && relief.should_hand_over(standby_lag, now)
        {
            tracing::warn!(%term, ?lag, standby, "handing over, because this leader is overloaded and the standby is not");
            election.leave(Leave::Transfer).await;
        }
    }
}
