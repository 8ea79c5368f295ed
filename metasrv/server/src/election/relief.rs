//! Decides who leads in an overload. A leader that is behind its input reports its progress to the standbys, so that they
//! keep it. It hands over if it stays far behind, and a standby is likely to do better.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use metasrv_control::ActiveLeader;
use metasrv_core::election::Leave;
use metasrv_core::guard::Rule;
use metasrv_core::overload::{BEHIND, Relief};
use metasrv_leader::Candidate;
use tokio::sync::watch;

use super::handle::ElectionHandle;
use super::observer::ElectionView;
use super::probe::PROBE_INTERVAL;
use super::standby::{query_lag, report_progress};

/// Interval between observations of the leader's lag, and between reports of progress.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

type Leading = watch::Receiver<Option<Arc<ActiveLeader>>>;

/// Reports progress and hands over, whenever this replica leads. Never returns.
pub async fn watch(
    candidate: Candidate,
    election: ElectionHandle,
    leader: Leading,
    view: watch::Receiver<ElectionView>,
) {
    tokio::join!(
        report(&candidate, &election, &leader, &view),
        relieve(&candidate, &election, &leader, &view)
    );
}

/// Tells the standbys of progress through a backlog. Their probes wait behind that backlog, so a sudden overload would
/// look like a hang before any reply could carry the lag.
async fn report(
    candidate: &Candidate,
    election: &ElectionHandle,
    leader: &Leading,
    view: &watch::Receiver<ElectionView>,
) {
    let mut reported = None;
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        let lags = candidate.metrics.lags.get();
        let lag = lags.own.latest().max(lags.own.peak());
        let has_progressed = std::mem::replace(&mut reported, lags.progress_at) < lags.progress_at;
        let is_due = lag >= BEHIND && has_progressed && Rule::SlowLeaderGetsTime.is_enabled();
        let Some(term) = leader.borrow().as_ref().map(|leader| leader.leadership().term()) else { continue };
        if is_due && election.check_responsive(lag).is_ok() {
            let standbys = view.borrow().other_addrs();
            let reports = standbys.iter().map(|addr| report_progress(&candidate.peers, addr, term, lag));
            tokio::join!(join_all(reports), tokio::time::sleep(POLL_INTERVAL));
        }
    }
}

/// Tracks the lag of each leader, and applies [`Relief`] while this replica leads.
async fn relieve(
    candidate: &Candidate,
    election: &ElectionHandle,
    leader: &Leading,
    view: &watch::Receiver<ElectionView>,
) {
    let (mut relief, Candidate { clock, metrics, peers, .. }) = (Relief::default(), candidate);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let (now, own_term) =
            (clock.now(), leader.borrow().as_ref().map(|leader| leader.leadership().term()));
        if own_term.is_some() {
            metrics.lags.update(|lags| lags.leader = lags.own.peak());
        }
        let Some(term) = own_term.or_else(|| Some(view.borrow().leader.as_ref()?.term)) else { continue };
        let lag = metrics.lags.get().leader;
        relief.observe(term, lag, now);
        let standby = view.borrow().standby().map(str::to_owned);
        if let Some(standby) = standby.filter(|_| own_term.is_some() && relief.is_wanted(now))
            && let Some(standby_lag) = query_lag(peers, &standby, term).await
            && relief.should_hand_over(standby_lag, now)
        {
            tracing::warn!(%term, ?lag, standby, "handing over, because this leader is overloaded and the standby is not");
            election.leave(Leave::Transfer).await;
        }
    }
}
