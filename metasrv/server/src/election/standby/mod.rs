//! Monitors the leader from a standby, and deposes a failed leader before its etcd lease expires.
//!
//! One transaction deletes the leader's key and begins the next candidate's term (`metasrv_core::handover`).
//! The leader's lease is then revoked, which is enough by itself if the transaction fails.
//!
//! | evidence | time to detect |
//! | --- | --- |
//! | the leader's process has exited | milliseconds |
//! | a majority of the replicas gets no probe replies from the leader | one second |
//! | none: the leader's lease expires | the TTL |
//!
//! Acting on wrong evidence is safe. A deposed leader cannot write, because every write compares the fence.
//! The successor of a leader that did not resign waits for TTL + L·(1+ρ) before it reassigns a region, where
//! L is the region lease and ρ the clock drift. That wait covers every lease that the old leader may have
//! granted.

mod port;
mod vote;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::metrics::Metrics;
use metasrv_base::peer::PeerConnector;
use metasrv_core::disruption::Disruption;
use metasrv_core::election::LeaseId;
use metasrv_core::id::Term;
use metasrv_core::suspicion::{Opinion, Suspicion};
use metasrv_core::time::{BootTime, Clock};
use metasrv_leader::{Candidate, NextTerm, Resignation, hand_over, resign};
use metasrv_store::etcd::election::EtcdElection;
use metasrv_store::schema::keys::Keys;
use metasrv_store::store::Store;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::observer::{ElectionView, KnownLeader};
use super::probe::ProbeReply;
pub use vote::{query_lag, query_suspicion, report_progress};

/// Delay before monitoring resumes after an attempt to depose the leader, unless the leader changes first.
/// The delay spares an unresponsive etcd; the leader's lease expires by itself in the meantime.
const DEPOSE_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Timeout for reading the next candidate from the store.
const PREPARE_TIMEOUT: Duration = Duration::from_millis(250);

/// Interval at which the transaction that deposes the leader is prepared in advance. If the prepared
/// transaction is stale when needed, the store rejects it and it is prepared again.
const PREPARE_INTERVAL: Duration = Duration::from_secs(2);

/// Monitors the leader while this replica is a standby, and deposes it on evidence of failure.
pub struct LeaderMonitor {
    election: Arc<EtcdElection>,
    store: Arc<dyn Store>,
    keys: Keys,
    clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
    peers: PeerConnector,
    suspicion: Mutex<Suspicion>,
    /// The latest reply to this replica's probes of itself.
    self_probes: watch::Receiver<Option<ProbeReply>>,
    /// The transaction that deposes the current leader and begins the next term, prepared in advance.
    prepared_term: Mutex<Option<NextTerm>>,
    /// The cluster's disruption, which the leader's replies update.
    disruption: Arc<Mutex<Disruption>>,
}

impl LeaderMonitor {
    /// Creates a monitor. `oneself` receives the replies to this replica's probes of itself.
    pub fn new(
        election: Arc<EtcdElection>,
        candidate: Candidate,
        peers: PeerConnector,
        oneself: watch::Receiver<Option<ProbeReply>>,
        disruption: Arc<Mutex<Disruption>>,
    ) -> Arc<LeaderMonitor> {
        let Candidate { store, keys, clock, metrics, timing, .. } = candidate;
        // The most patience with a silent leader: at the TTL, etcd does the same by itself.
        let suspicion = Mutex::new(Suspicion::new(timing.election_ttl));
        let ready = Mutex::default();
        Arc::new(LeaderMonitor {
            election,
            store,
            keys,
            clock,
            metrics,
            peers,
            suspicion,
            self_probes: oneself,
            prepared_term: ready,
            disruption,
        })
    }

    /// Returns whether this replica suspects the leader of `term`, and how long that leader has been silent.
    pub fn opinion(&self, term: Term) -> Opinion {
        let now = self.clock.now();
        let oneself = self.self_probes.borrow().map(|answer| answer.received_at);
        let lags = self.metrics.lags.get();
        self.with_suspicion(|suspicion| {
            suspicion.set_lags(lags.leader, lags.own.peak());
            suspicion.opinion(term, now, oneself)
        })
    }

    /// Returns this replica's peak lag.
    pub fn lag(&self) -> Duration {
        self.metrics.lags.get().own.peak()
    }

    /// Records a report from the leader of `term`, which counts as a reply to a probe.
    pub fn record_progress(&self, term: Term, lag: Duration) {
        if self.opinion(term).term == term {
            self.record_reply(term, self.clock.now(), lag);
        }
    }

    fn record_reply(&self, term: Term, at: BootTime, lag: Duration) {
        self.metrics.lags.update(|lags| lags.leader = lag);
        self.with_suspicion(|suspicion| suspicion.heard(term, at));
    }

    fn with_suspicion<T>(&self, use_it: impl FnOnce(&mut Suspicion) -> T) -> T {
        use_it(&mut self.suspicion.lock())
    }

    /// Monitors each successive leader until the replica shuts down.
    pub async fn watch(self: Arc<Self>, view: watch::Receiver<ElectionView>) {
        let mut changes = view.clone();
        loop {
            let leader = other_leader(&changes.borrow_and_update());
            let now = self.clock.now();
            let term = leader.as_ref().map_or(Term(0), |(leader, _)| leader.term);
            self.with_suspicion(|suspicion| suspicion.listen(term, now));
            let watched = async {
                match &leader {
                    Some((leader, lease)) => (self.watch_leader(leader, *lease, &view).await, leader, *lease),
                    None => std::future::pending().await,
                }
            };
            let changed = async {
                // Ignore changes of the view that keep the same leader.
                let news = changes.wait_for(|view| other_leader(view) != leader).await;
                news.is_ok()
            };
            tokio::select! {
                biased;
                // The view's sender is dropped only at shutdown.
                news = changed => if !news { return },
                (evidence, known, lease) = watched => {
                    // Runs outside the `select!` race, so that a change of leader does not cancel the
                    // revocation.
                    self.depose(known, lease, evidence).await;
                    // Wait for the view to drop the deposed leader. If the attempt failed, this delays the
                    // retry.
                    let news = changes.wait_for(|view| other_leader(view) != leader);
                    let _ = tokio::time::timeout(DEPOSE_RETRY_INTERVAL, news).await.map(|news| news.is_ok());
                }
            }
        }
    }

    /// Waits for evidence that `leader` has failed. Returns the kind of evidence, "gone" or "silent".
    async fn watch_leader(
        &self,
        leader: &KnownLeader,
        lease: LeaseId,
        view: &watch::Receiver<ElectionView>,
    ) -> &'static str {
        tokio::select! {
            biased;
            () = port::wait_for_exit(&self.peers, &leader.addr) => "gone",
            () = vote::wait_for_majority(self, leader, view) => "silent",
            never = self.keep_term_prepared(lease) => match never {},
        }
    }

    /// Periodically prepares the next term in advance, because store reads are slowest just after a leader
    /// dies.
    async fn keep_term_prepared(&self, lease: LeaseId) -> Infallible {
        loop {
            let next = self.prepare(lease).await.ok();
            *self.prepared_term.lock() = next;
            tokio::time::sleep(PREPARE_INTERVAL).await;
        }
    }

    async fn prepare(&self, lease: LeaseId) -> Result<NextTerm, String> {
        let key = self.keys.candidate(lease);
        let preparing = NextTerm::prepare(self.store.as_ref(), &self.keys, &key);
        match tokio::time::timeout(PREPARE_TIMEOUT, preparing).await {
            Ok(next) => next.map_err(|why| why.to_string()),
            Err(_) => Err(format!("the store did not respond within {PREPARE_TIMEOUT:?}")),
        }
    }

    async fn depose(&self, leader: &KnownLeader, lease: LeaseId, evidence: &'static str) {
        tracing::warn!(
            term = %leader.term, leader = leader.name, addr = leader.addr, evidence,
            "{}; deposing it",
            match evidence {
                "gone" => "the leader's process is gone: its port refuses connections",
                _ => "the leader does not respond to a majority of the replicas",
            }
        );
        self.begin_next_term(lease).await;
        match self.election.revoke(lease.0).await {
            Ok(_) => self.metrics.depositions.with_label_values(&[evidence]).inc(),
            Err(error) => tracing::warn!(%error, "cannot revoke the deposed leader's lease; it will expire"),
        }
    }

    /// Tries to end the leadership held under `lease` and to begin the next candidate's term. The caller
    /// revokes the lease afterwards, whatever the outcome.
    async fn begin_next_term(&self, lease: LeaseId) {
        let store = self.store.as_ref();
        if let Some(next) = self.take_prepared_term(lease) {
            match hand_over(store, &self.keys, &next.ends, None, &next).await {
                Resignation::Conflict => tracing::debug!("the prepared term is stale; preparing it again"),
                outcome => return log_outcome(&outcome, &next),
            }
        }
        match self.prepare(lease).await {
            Ok(next) => log_outcome(&resign(store, &self.keys, &next.ends, None, Some(&next)).await, &next),
            Err(why) => tracing::info!(why, "cannot prepare the next term; the successor will begin it"),
        }
    }

    fn take_prepared_term(&self, lease: LeaseId) -> Option<NextTerm> {
        let ready = self.prepared_term.lock().take();
        ready.filter(|next| next.ends.key == self.keys.candidate(lease))
    }
}

fn log_outcome(outcome: &Resignation, next: &NextTerm) {
    match outcome {
        Resignation::HandedOver => {
            tracing::info!(next = next.name, term = %next.term, "deposed the leader, and began the next term");
        }
        other => tracing::info!(outcome = ?other, "did not begin the next term; the successor will begin it"),
    }
}

/// Returns the leader and the lease of its election key, unless this replica is the leader.
fn other_leader(view: &ElectionView) -> Option<(KnownLeader, LeaseId)> {
    let leader = view.leader.clone().filter(|leader| Some(&leader.addr) != view.own_addr.as_ref())?;
    Some((leader, view.leader_lease?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(leader: &str, own: &str, lease: Option<i64>) -> ElectionView {
        let known = KnownLeader { addr: leader.to_owned(), name: "x".to_owned(), term: Term(1) };
        ElectionView {
            leader: Some(known),
            own_addr: Some(own.to_owned()),
            leader_lease: lease.map(LeaseId),
            ..ElectionView::default()
        }
    }

    #[test]
    fn only_another_replica_whose_lease_is_known_is_watched() {
        assert!(other_leader(&view("a:1", "b:1", Some(7))).is_some());
        assert!(other_leader(&view("a:1", "a:1", Some(7))).is_none(), "not ourselves");
        assert!(other_leader(&view("a:1", "b:1", None)).is_none());
        assert!(other_leader(&ElectionView::default()).is_none());
    }
}
