//! Detects a hung or partitioned leader: a majority of the replicas has had no probe reply from it for one
//! second.
//!
//! | failure | result of probes |
//! | --- | --- |
//! | the process is frozen (SIGSTOP, a frozen host) | no reply |
//! | the network drops packets in one or both directions | no reply |
//! | only the election loop is stalled | replies that report the stall |
//!
//! A standby that suspects the leader queries the other candidates. The leader is not queried but counts
//! towards the total, so with two replicas neither can depose the other. In that case, and if the standby
//! cannot reach the others, the lease TTL decides (`metasrv_core::suspicion`).

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use metasrv_base::clock::millis;
use metasrv_base::peer::PeerConnector;
use metasrv_core::id::Term;
use metasrv_core::stamp::Stamp;
use metasrv_core::suspicion::is_majority;
use metasrv_proto::admin::replica_client::ReplicaClient;
use metasrv_proto::admin::{SuspectsRequest, SuspectsResponse};
use tokio::sync::watch;

use super::LeaderMonitor;
use crate::election::observer::{ElectionView, KnownLeader};
use crate::election::probe::{self, ProbeReply};

/// Interval between checks of the leader's latest probe reply.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Timeout for querying another replica. A replica that does not respond counts as not suspecting the leader.
const QUERY_TIMEOUT: Duration = Duration::from_millis(250);

/// Timeout for a leader's report of progress.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns once a majority of the replicas suspects `leader`.
pub async fn wait_for_majority(
    standby: &LeaderMonitor,
    leader: &KnownLeader,
    view: &watch::Receiver<ElectionView>,
) {
    let (answering, answers) = watch::channel(None);
    let probing = probe::probe(standby.peers.clone(), leader.addr.clone(), standby.clock.clone(), answering);
    tokio::select! {
        // The probe task ends only when its receiver is dropped.
        () = probing => {}
        () = poll_votes(standby, leader, view, answers) => {}
    }
}

async fn poll_votes(
    standby: &LeaderMonitor,
    leader: &KnownLeader,
    view: &watch::Receiver<ElectionView>,
    mut answers: watch::Receiver<Option<ProbeReply>>,
) {
    let (mut said, mut began_at_ms) = (false, None);
    // The leader of another installation may take over the address, and have the same term.
    let mut is_twin = |stamp: Stamp| {
        stamp.term == leader.term && *began_at_ms.get_or_insert(stamp.began_at_ms) != stamp.began_at_ms
    };
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if answers.has_changed().unwrap_or_default()
            && let Some(ProbeReply {
                received_at: came_at,
                term: Some(term),
                disrupted_for,
                lag,
                verdict,
                long_lease,
                recovery_left,
                stamp,
            }) = *answers.borrow_and_update()
            && !stamp.is_some_and(&mut is_twin)
        {
            standby.record_reply(term, came_at, lag);
            standby.metrics.lags.update(|lags| {
                lags.long_lease = long_lease.or(lags.long_lease);
                lags.recovery_left = recovery_left.map(|left| (term, left));
                let stamp = stamp.filter(|stamp| stamp.term == leader.term);
                lags.stamp = stamp.map(|stamp| (stamp, Some(came_at))).or(lags.stamp);
            });
            let mut disruption = standby.disruption.lock();
            disruption.inherit(disrupted_for, came_at);
            disruption.record_leaders_verdict(verdict);
        }
        let opinion = standby.opinion(leader.term);
        if !opinion.suspects {
            said = false;
            continue;
        }
        let (others, replicas) = electorate(&view.borrow(), leader);
        let votes = count_votes(&standby.peers, leader.term, others).await.saturating_add(1);
        let decided = is_majority(votes, replicas);
        if decided || !said {
            said = true;
            tracing::warn!(
                term = %leader.term, leader = leader.name, silence = ?opinion.silence, votes, replicas, decided,
                "the leader does not respond to probes"
            );
        }
        // Check again: the leader may have replied while the votes were collected.
        if decided && standby.opinion(leader.term).suspects {
            return;
        }
    }
}

/// Returns the addresses of the replicas to query, and the total number of replicas including the leader and
/// this one.
fn electorate(view: &ElectionView, leader: &KnownLeader) -> (Vec<String>, usize) {
    let mut others = view.other_addrs();
    others.retain(|addr| *addr != leader.addr);
    let is_own_distinct = view.own_addr.as_ref().is_some_and(|own| *own != leader.addr);
    let replicas = others.len() + 1 + usize::from(is_own_distinct);
    (others, replicas)
}

/// Returns how many of `others` suspect the leader of `term`.
async fn count_votes(peers: &PeerConnector, term: Term, others: Vec<String>) -> usize {
    let asked: FuturesUnordered<_> = others
        .into_iter()
        .map(|addr| async move {
            let answer = tokio::time::timeout(QUERY_TIMEOUT, query_suspicion(peers, &addr, term)).await;
            matches!(answer, Ok(Some(true)))
        })
        .collect();
    asked.filter(|agrees| std::future::ready(*agrees)).count().await
}

/// Queries whether the replica at `addr` suspects the leader of `term`. Returns `None` if the call fails.
pub async fn query_suspicion(peers: &PeerConnector, addr: &str, term: Term) -> Option<bool> {
    Some(query(peers, addr, term, Duration::ZERO).await?.suspects)
}

/// Queries the peak lag of the replica at `addr`. Returns `None` if it responds late.
pub async fn query_lag(peers: &PeerConnector, addr: &str, term: Term) -> Option<Duration> {
    let answer =
        tokio::time::timeout(QUERY_TIMEOUT, query(peers, addr, term, Duration::ZERO)).await.ok()??;
    answer.lag_ms.map(Duration::from_millis)
}

/// Tells the standby at `addr` that the leader of `term` is working through a backlog with this lag.
pub async fn report_progress(peers: &PeerConnector, addr: &str, term: Term, lag: Duration) {
    // A lost report is replaced by the next one.
    let _ = tokio::time::timeout(REPORT_TIMEOUT, query(peers, addr, term, lag)).await;
}

async fn query(peers: &PeerConnector, addr: &str, term: Term, lag: Duration) -> Option<SuspectsResponse> {
    let mut replica = ReplicaClient::new(peers.connect(addr).await.ok()?);
    let answer = replica.suspects(SuspectsRequest { term: term.0, leader_lag_ms: millis(lag) }).await.ok()?;
    Some(answer.into_inner())
}

#[cfg(test)]
mod tests {
    use metasrv_proto::admin::CandidateRecord;

    use super::*;

    fn electorate_of(own: &str, members: &[&str]) -> (Vec<String>, usize) {
        let member = |addr: &&str| CandidateRecord { addr: (*addr).to_owned(), ..CandidateRecord::default() };
        let members = members.iter().map(member).collect();
        let view = ElectionView { own_addr: Some(own.to_owned()), members, ..ElectionView::default() };
        let leader = KnownLeader { addr: "a:1".to_owned(), name: "a".to_owned(), term: Term(1) };
        electorate(&view, &leader)
    }

    #[test]
    fn everybody_counts_once_and_the_accused_is_not_asked() {
        assert_eq!(electorate_of("b:1", &["a:1", "b:1", "c:1"]), (vec!["c:1".to_owned()], 3));
        assert_eq!(electorate_of("b:1", &["a:1", "c:1", "b:1", "c:1"]), (vec!["c:1".to_owned()], 3));
        assert_eq!(electorate_of("b:1", &["a:1", "b:1"]), (vec![], 2));
    }

    #[test]
    fn a_replica_that_is_between_two_attempts_counts_itself() {
        assert_eq!(electorate_of("b:1", &["a:1", "c:1"]), (vec!["c:1".to_owned()], 3));
    }
}
