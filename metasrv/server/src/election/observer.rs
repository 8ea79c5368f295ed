//! Tracks the current leader by reading the election queue in etcd, oldest candidate first.
//!
//! A watch triggers a read on each change, and a periodic read covers a stalled watch. The result is only a
//! hint for nodes and operators, and grants no authority.
//!
//! A leader publishes its term in its election key. A leader that started while the store was out of space
//! could not do so. Its term is the one that it had reserved, once the spare key of that term is deleted.

use std::sync::Arc;
use std::time::Duration;

use metasrv_base::clock::wall_clock_ms;
use metasrv_base::format::format_duration;
use metasrv_core::election::LeaseId;
use metasrv_core::id::Term;
use metasrv_core::time::{BootTime, Clock};
use metasrv_proto::admin::{CandidateRecord, MissingMember};
use metasrv_store::etcd::election::{EtcdElection, QueueWatch};
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::{record, terms};
use metasrv_store::store::{Record, Store};
use tokio::sync::watch;

use super::missing::MissingReplicas;

/// Interval between reads of the election queue while the watch reports no change.
const READ_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum age of the last successful read for the store to count as healthy.
const MAX_READ_AGE: Duration = Duration::from_secs(3);

/// The current leader, as published in the election queue.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KnownLeader {
    /// `host:port` of the leader's gRPC service.
    pub addr: String,
    /// Name of the leading replica.
    pub name: String,
    /// The leader's term.
    pub term: Term,
}

/// A candidate's position in the election queue.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct QueuePosition {
    /// The candidate's election key in etcd.
    pub key: String,
    /// The revision at which the election key was created.
    pub create_revision: i64,
    /// Number of candidates ahead in the queue.
    pub index: usize,
}

/// A snapshot of the election queue.
#[derive(Clone, Default, Debug)]
pub struct ElectionView {
    /// The current leader. `None` until the first candidate has raised its term.
    pub leader: Option<KnownLeader>,
    /// The latest leader that this replica has seen, and when it first saw that leader's term.
    pub first_seen: Option<(KnownLeader, BootTime)>,
    /// The etcd lease of the leader's election key.
    pub leader_lease: Option<LeaseId>,
    /// This replica's advertised address.
    pub own_addr: Option<String>,
    /// Position of this replica's newest election key in the queue.
    pub own: Option<QueuePosition>,
    /// All candidates whose records could be decoded, oldest first.
    pub members: Vec<CandidateRecord>,
    /// Whether etcd has answered the last read from an outdated state, as old releases can. `members` may then be incomplete.
    pub is_outdated: bool,
    /// The replicas that have left the election without being replaced, oldest first.
    pub missing: Vec<MissingMember>,
    /// Whether a member or a missing replica is of release 0.1.4.
    pub has_older: bool,
    /// Start time of the last successful read of the election queue.
    pub read_at: Option<BootTime>,
    /// Duration of the last successful read of the election queue.
    pub read_latency: Duration,
    /// Error message of the last read of the election queue, if it failed.
    pub failure: Option<String>,
}

impl ElectionView {
    /// Returns the addresses of the other candidates, each once. A replica can briefly have two election keys, under an
    /// old lease and a new one.
    pub(super) fn other_addrs(&self) -> Vec<String> {
        let mut addrs: Vec<String> = self.members.iter().map(|member| member.addr.clone()).collect();
        addrs.retain(|addr| Some(addr) != self.own_addr.as_ref());
        addrs.sort_unstable();
        addrs.dedup();
        addrs
    }

    /// Returns whether a replica other than `own` may be queued, or `None` before the first read.
    pub(super) fn has_rivals(&self, own: &CandidateRecord) -> Option<bool> {
        let is_rival = |member: &CandidateRecord| member.name != own.name || member.addr != own.addr;
        self.read_at.map(|_| self.is_outdated || self.members.iter().any(is_rival))
    }

    /// Checks that the election queue was read recently.
    ///
    /// # Errors
    /// Returns a message with the age of the view and the last read error, if no recent read succeeded.
    pub fn check_fresh(&self, now: BootTime) -> Result<(), String> {
        let problem = match self.stale_age(now) {
            Some(age) => format!("no successful read from etcd for {}", format_duration(age)),
            None if self.read_at.is_none() => "no successful read from etcd yet".to_owned(),
            None => return Ok(()),
        };
        Err(self.failure.as_ref().map_or_else(|| problem.clone(), |error| format!("{problem}: {error}")))
    }

    /// Returns the time since the last successful read, if the view is too old to describe the present.
    pub fn stale_age(&self, now: BootTime) -> Option<Duration> {
        self.read_at.map(|read_at| now.since(read_at)).filter(|age| *age >= MAX_READ_AGE)
    }

    /// Returns the time for which this replica has known `term`. Zero if the view has another term.
    pub fn term_age(&self, term: Term, now: BootTime) -> Duration {
        let seen = self.first_seen.as_ref().filter(|(leader, _)| leader.term == term);
        seen.map_or(Duration::ZERO, |(_, at)| now.since(*at))
    }

    /// Returns the address of the next leader: the first replica in the queue other than the current leader.
    pub fn standby(&self) -> Option<&str> {
        let leader = &self.leader.as_ref()?.addr;
        self.members.iter().map(|member| &member.addr).find(|addr| *addr != leader).map(String::as_str)
    }

    /// Returns the current leader if its term is later than `term`.
    pub fn leader_after(&self, term: Term) -> Option<&KnownLeader> {
        self.leader.as_ref().filter(|leader| leader.term > term)
    }

    /// Returns an empty view for the replica that advertises `addr`.
    pub fn for_replica(addr: &str) -> ElectionView {
        ElectionView { own_addr: Some(addr.to_owned()), ..ElectionView::default() }
    }

    /// Returns the view updated with a new read of the queue. `first` is the lease of the first member's key.
    fn with_members(
        self,
        members: Vec<CandidateRecord>,
        first: Option<LeaseId>,
        read_at: BootTime,
    ) -> ElectionView {
        let leader = members.first().filter(|first| first.term > 0).map(|first| KnownLeader {
            addr: first.addr.clone(),
            name: first.name.clone(),
            term: Term(first.term),
        });
        let leader_lease = first.filter(|_| leader.is_some());
        let earlier = self.first_seen.filter(|(seen, _)| leader.as_ref().is_none_or(|leader| leader == seen));
        let first_seen = earlier.or_else(|| Some((leader.clone()?, read_at)));
        ElectionView {
            leader,
            first_seen,
            leader_lease,
            members,
            read_at: Some(read_at),
            failure: None,
            ..self
        }
    }
}

/// Returns the fixed view for embedded mode, in which the only replica leads.
pub fn embedded_view(member: CandidateRecord, now: BootTime) -> ElectionView {
    ElectionView::for_replica(&member.addr).with_members(vec![member], None, now)
}

/// Keeps `view` in sync with the election queue in etcd. Never returns.
pub async fn observe(
    election: Arc<EtcdElection>,
    store: Arc<dyn Store>,
    keys: Keys,
    clock: Arc<dyn Clock>,
    own: CandidateRecord,
    view: watch::Sender<ElectionView>,
) {
    // Two misconfigured replicas may share a name and an address, but hardly a start time as well.
    let is_own = |member: &CandidateRecord| {
        (&member.name, &member.addr, member.started_at_ms) == (&own.name, &own.addr, own.started_at_ms)
    };
    let election_name = keys.election();
    let mut changes = None;
    let mut unpublished = None;
    let mut missing = MissingReplicas::default();
    loop {
        let (asked_at, watched) = (clock.now(), changes.as_ref().map_or(0, QueueWatch::revision));
        match election.candidates(&election_name).await {
            Ok(page) => {
                let (mut queue, mut members) = decode_candidates(&page.records);
                if let (Some(key), Some(member)) = (queue.first(), members.first_mut()) {
                    fill_reserved_term(store.as_ref(), &keys, key, member, &mut unpublished).await;
                }
                let first = queue.first().and_then(|first| parse_lease_id(&first.key));
                missing.update(&members, &own, asked_at, wall_clock_ms());
                view.send_modify(|view| {
                    let before = view.leader.take();
                    let own = members.iter().rposition(is_own);
                    *view = std::mem::take(view).with_members(members, first, asked_at);
                    view.is_outdated = page.revision < watched;
                    view.missing = missing.list();
                    view.has_older = missing.has_older();
                    view.read_latency = clock.now().since(asked_at);
                    view.own = own.map(|place| {
                        let Record { key, create_revision, .. } = queue.swap_remove(place);
                        QueuePosition { key, create_revision, index: place }
                    });
                    if view.leader != before {
                        log_leader(view.leader.as_ref());
                    }
                });
            }
            Err(error) => view.send_modify(|before| before.failure = Some(error.to_string())),
        }
        if changes.is_none() {
            changes = election.watch_candidates(&election_name).await.ok();
        }
        let changed = async {
            match &mut changes {
                Some(changes) => changes.recv().await.is_some(),
                None => std::future::pending().await,
            }
        };
        if let Ok(false) = tokio::time::timeout(READ_INTERVAL, changed).await {
            changes = None;
        }
    }
}

/// Decodes the election queue, skipping unreadable records. Returns the keys and their candidate records.
fn decode_candidates(queue: &[Record]) -> (Vec<Record>, Vec<CandidateRecord>) {
    let decoded = queue.iter().filter_map(|stored| match record::decode::<CandidateRecord>(stored) {
        Ok(member) => Some((stored.clone(), member)),
        Err(error) => {
            tracing::warn!(%error, "cannot decode an election key; ignoring it");
            None
        }
    });
    decoded.unzip()
}

/// Fills in the first candidate's term if it leads a reserved term that it could not publish. `unpublished`
/// caches the key and revision for which this was already confirmed.
async fn fill_reserved_term(
    store: &dyn Store,
    keys: &Keys,
    key: &Record,
    member: &mut CandidateRecord,
    unpublished: &mut Option<(String, i64)>,
) {
    if member.term > 0 || member.reserved_term == 0 {
        return;
    }
    let now = (key.key.clone(), key.mod_revision);
    if unpublished.as_ref() != Some(&now) {
        match terms::is_led_by_reservation(store, keys, Term(member.reserved_term)).await {
            Ok(true) => *unpublished = Some(now),
            Ok(false) => return,
            Err(error) => return tracing::debug!(%error, "cannot check whether a reserved term has begun"),
        }
    }
    member.term = member.reserved_term;
}

/// Parses the lease id from an election key. The id is the last path segment, in hexadecimal.
fn parse_lease_id(key: &str) -> Option<LeaseId> {
    let (_, lease) = key.rsplit_once('/')?;
    i64::from_str_radix(lease, 16).ok().filter(|lease| *lease > 0).map(LeaseId)
}

fn log_leader(leader: Option<&KnownLeader>) {
    match leader {
        Some(leader) => {
            tracing::info!(term = %leader.term, leader = leader.name, addr = leader.addr, "observed a new leader")
        }
        None => tracing::info!("the election has no leader"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that `standby` returns the next leader for queues of several lengths, including one in which
    /// the leader has a second key.
    #[test]
    fn the_next_to_lead_is_the_first_other_replica_in_the_queue() {
        let member = |addr: &str, term| CandidateRecord { addr: addr.to_owned(), term, ..Default::default() };
        let seen = |members| ElectionView::default().with_members(members, None, BootTime::ZERO);
        assert_eq!(ElectionView::default().standby(), None);
        assert_eq!(seen(vec![member("a", 3)]).standby(), None, "it is alone");
        assert_eq!(seen(vec![member("a", 3), member("b", 0), member("c", 0)]).standby(), Some("b"));
        assert_eq!(seen(vec![member("a", 3), member("a", 0), member("c", 0)]).standby(), Some("c"));
        assert_eq!(seen(vec![member("a", 0), member("b", 0)]).standby(), None, "nobody leads");
    }
}
