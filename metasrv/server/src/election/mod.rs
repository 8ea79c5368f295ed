//! Drives the election state machine of `metasrv_core::election` against etcd.
//!
//! Each effect runs as a background task, whose result returns to the state machine as an event. This module
//! also defines the order of the store writes that end a leadership or an election attempt.

pub mod advertised;
mod handle;
mod missing;
pub mod observer;
pub mod out_of_space;
pub mod probe;
pub mod relief;
pub mod standby;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::faults::Faults;
use metasrv_control::ActiveLeader;
use metasrv_core::election::{Attempt, Effect, Election, Event, KeySeen, LeaseId, LeaseSeen, Leave, Vitals};
use metasrv_core::guard::{Rule, carried};
use metasrv_core::id::Fence;
use metasrv_core::time::BootTime;
use metasrv_leader::{
    Candidate, Leader, NextTerm, PreparedTerm, Resignation, TakeoverSnapshot, resign, take_over,
};
use metasrv_proto::admin::CandidateRecord;
use metasrv_store::etcd::election::{EtcdElection, KeepAliveResult, RevokeResult};
use metasrv_store::schema::record;
use metasrv_store::store::StoreError;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{AbortHandle, JoinError, JoinSet};

use advertised::AdvertisedAddress;
use handle::ElectorChannels;
use observer::ElectionView;
use probe::ProbeReply;

pub use handle::ElectionHandle;

/// Capacity of the queue of results for the election loop. Only a few calls are in flight at once: one
/// keep-alive and one read per fifth of the TTL, each with its own deadline.
const EVENT_QUEUE_CAPACITY: usize = 64;

/// Maximum interval between iterations of the election loop. The loop also runs when nothing is due, so that
/// health checks detect a stall quickly.
const MAX_TICK_INTERVAL: Duration = Duration::from_millis(50);

enum ElectorMessage {
    Event(Event),
    /// The term of this attempt has been raised and the leader's state is loaded.
    Prepared(Attempt, Box<PreparedTerm>),
}

/// Inputs from which the elector judges this replica's health and whether other candidates exist.
pub struct VitalSigns {
    /// The latest reply to a probe heartbeat that this replica sent to its own listener.
    pub probe_replies: watch::Receiver<Option<ProbeReply>>,
    /// Reports whether this replica is reachable at its advertised address.
    pub advertised: Arc<AdvertisedAddress>,
    /// The latest view of the election queue.
    pub view: watch::Receiver<ElectionView>,
    /// Injected faults. Empty unless the replica was started with fault injection.
    pub faults: Faults,
}

/// Runs elections until shutdown, and publishes the [`ActiveLeader`] while this replica leads.
pub struct Elector {
    election: Election,
    api: Arc<EtcdElection>,
    candidate: Candidate,
    leader_tx: watch::Sender<Option<Arc<ActiveLeader>>>,
    channels: ElectorChannels,
    vitals: VitalSigns,
    sender: mpsc::Sender<ElectorMessage>,
    messages: mpsc::Receiver<ElectorMessage>,
    calls: JoinSet<()>,
    /// Background tasks of each active attempt: the campaign, and the watch for a term handed over to it.
    campaigns: HashMap<Attempt, Vec<AbortHandle>>,
    prepared: Option<(Attempt, Box<PreparedTerm>)>,
    leading: Option<(Arc<ActiveLeader>, JoinSet<()>)>,
    fence: Option<Fence>,
    /// Receives the stored state that the new term starts from. The state is read after the campaign is won.
    snapshot_rx: Option<oneshot::Receiver<TakeoverSnapshot>>,
    attempt: Attempt,
    /// Resolves when the resignation in flight, if any, has finished.
    resigned: Option<oneshot::Receiver<()>>,
}

impl Elector {
    /// Creates an elector and its handle. The leader is published in `seen` while this replica leads.
    pub fn new(
        api: Arc<EtcdElection>,
        candidate: Candidate,
        seen: watch::Sender<Option<Arc<ActiveLeader>>>,
        vitals: VitalSigns,
    ) -> (Elector, ElectionHandle) {
        let (handle, kept) = ElectionHandle::new(&candidate);
        let (sender, messages) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let election = Election::new(candidate.timing, rand::random(), candidate.clock.now());
        let elector = Elector {
            election,
            api,
            candidate,
            leader_tx: seen,
            channels: kept,
            vitals,
            sender,
            messages,
            calls: JoinSet::new(),
            campaigns: HashMap::new(),
            prepared: None,
            leading: None,
            fence: None,
            snapshot_rx: None,
            attempt: Attempt(0),
            resigned: None,
        };
        (elector, handle)
    }

    /// Runs the election loop until this replica has left the election for shutdown.
    pub async fn run(mut self) {
        loop {
            self.vitals.faults.block_here().await;
            let now = self.candidate.clock.now();
            self.channels.last_tick.send_replace(now);
            let wake = tokio::time::sleep(self.election.wakes_at().since(now).min(MAX_TICK_INTERVAL));
            let event = tokio::select! {
                biased;
                Some(leave) = self.channels.inbox.recv() => Event::Leave(leave),
                Some(message) = self.messages.recv() => match message {
                    ElectorMessage::Event(event) => event,
                    ElectorMessage::Prepared(attempt, prepared) => {
                        let term = prepared.term();
                        self.prepared = Some((attempt, prepared));
                        Event::TermRaised(attempt, term)
                    }
                },
                Some(ended) = self.calls.join_next() => match event_for_panic(ended, self.attempt) {
                    Some(event) => event,
                    None => continue,
                },
                event = wait_for_leader_failure(&mut self.leading, self.attempt) => event,
                () = wake => Event::Tick,
            };
            let now = self.candidate.clock.now();
            let mut effects = self.election.step(now, Event::Vitals(self.vitals()));
            effects.extend(self.election.step(now, event));
            for effect in effects {
                if matches!(effect, Effect::Stopped) {
                    self.finish().await;
                    return;
                }
                self.execute(effect);
            }
        }
    }

    /// Returns the current health inputs for the state machine. While this replica leads, only a probe reply
    /// that carries its term counts as proof of health. Probes wait behind a backlog, so progress through one counts too.
    fn vitals(&self) -> Vitals {
        let leading = self.leading.as_ref().map(|(leader, _)| leader.leadership().term());
        let answer = *self.vitals.probe_replies.borrow();
        let proof = answer.filter(|answer| leading.is_none() || answer.term == leading);
        let progress =
            self.candidate.metrics.lags.get().progress_at.filter(|_| Rule::ProgressIsProof.is_enabled());
        let proof = proof.map(|proof| proof.received_at).max(progress);
        // A replica that nodes cannot reach does not count as healthy.
        let proof = proof.filter(|_| self.vitals.advertised.is_reachable());
        Vitals { proved_at: proof, rivals: self.vitals.view.borrow().has_rivals(&self.candidate.record) }
    }

    /// Waits up to [`DRAIN_TIMEOUT`] for the remaining background tasks, such as lease revocations.
    async fn finish(mut self) {
        let released = async { while self.calls.join_next().await.is_some() {} };
        if tokio::time::timeout(DRAIN_TIMEOUT, released).await.is_err() {
            tracing::warn!("timed out releasing the election lease; it will expire");
        }
    }

    fn execute(&mut self, effect: Effect) {
        let api = Arc::clone(&self.api);
        let clock = Arc::clone(&self.candidate.clock);
        match effect {
            Effect::Grant(attempt) => {
                self.attempt = attempt;
                self.snapshot_rx = None;
                let ttl = self.candidate.timing.election_ttl;
                let is_full = self.candidate.metrics.store_out_of_space.clone();
                self.spawn_call(async move {
                    match api.grant(ttl).await {
                        Ok((lease, ttl)) => {
                            is_full.set(0);
                            return Some(Event::Granted(attempt, LeaseId(lease), ttl));
                        }
                        // Debug level only: the assessor already logs an etcd outage.
                        Err(error) if error.is_unanswered() => {
                            tracing::debug!(%error, "cannot obtain an election lease");
                        }
                        Err(error) => {
                            if matches!(error, StoreError::OutOfSpace) {
                                is_full.set(1);
                            }
                            tracing::warn!(%error, "cannot obtain an election lease");
                        }
                    }
                    Some(Event::GrantFailed(attempt))
                });
            }
            Effect::KeepAlive(attempt, lease) => {
                let timeout = self.candidate.timing.keep_alive_timeout();
                self.spawn_call(async move {
                    let sent_at = clock.now();
                    match api.keep_alive_once(lease.0, timeout).await {
                        Ok(KeepAliveResult::Renewed) => {
                            Some(Event::KeptAlive(attempt, sent_at, LeaseSeen::Alive))
                        }
                        Ok(KeepAliveResult::Gone) => {
                            Some(Event::KeptAlive(attempt, sent_at, LeaseSeen::Gone))
                        }
                        Err(error) => {
                            tracing::debug!(%error, "keep-alive of the election lease failed");
                            None
                        }
                    }
                });
            }
            Effect::SkipKeepAlive(_) => {
                self.candidate.metrics.renewals_withheld.inc();
                tracing::warn!(
                    "not renewing the election lease: the replica did not respond to its own probes"
                );
            }
            Effect::ReadQueue(attempt, lease) => {
                let (name, key) = (self.candidate.keys.election(), self.candidate.keys.candidate(lease));
                self.spawn_call(async move {
                    let queue = api.candidates(&name).await.ok()?;
                    let first = queue.records.into_iter().next()?;
                    let ours = first.key == key;
                    ours.then_some(Event::Campaigned(
                        attempt,
                        Fence { key: first.key, create_revision: first.create_revision },
                    ))
                });
            }
            Effect::Read(attempt, fence) => self.spawn_key_read(attempt, fence),
            Effect::Campaign(attempt, lease) => self.campaign(attempt, lease),
            Effect::RaiseTerm(attempt, fence, leadership) => {
                self.fence = Some(fence.clone());
                let (candidate, sender) = (self.candidate.clone(), self.sender.clone());
                let ground = self.snapshot_rx.take();
                self.calls.spawn(async move {
                    let ground = match ground {
                        Some(ground) => ground.await.ok(),
                        None => None,
                    };
                    let message = match take_over(candidate, fence, leadership, ground).await {
                        Ok(prepared) => ElectorMessage::Prepared(attempt, Box::new(prepared)),
                        Err(error) => {
                            tracing::error!(%error, "cannot take over");
                            ElectorMessage::Event(Event::TermNotRaised(attempt))
                        }
                    };
                    // The send fails only after the election loop has exited.
                    let _ = sender.send(message).await;
                });
            }
            Effect::Lead(attempt, term, read_back) => self.lead(attempt, term.0, read_back),
            Effect::StepDown(_, why) => {
                self.candidate.metrics.step_downs.with_label_values(&[why.name()]).inc();
                self.step_down(why.name());
            }
            Effect::HandOver(attempt) => self.hand_over(attempt),
            Effect::Release(attempt, lease) => {
                self.channels.taking_over.send_replace(false);
                self.release(attempt, lease);
            }
            Effect::Stopped => {}
        }
    }

    fn spawn_call(&mut self, call: impl Future<Output = Option<Event>> + Send + 'static) {
        let sender = self.sender.clone();
        self.calls.spawn(async move {
            if let Some(event) = call.await {
                // The send fails only after the election loop has exited.
                let _ = sender.send(ElectorMessage::Event(event)).await;
            }
        });
    }

    /// Reads this replica's election key. The first read after a win also fetches the state that the term
    /// starts from, which shortens the time without a leader by one round trip.
    fn spawn_key_read(&mut self, attempt: Attempt, fence: Fence) {
        let first = self.fence.is_none() && self.snapshot_rx.is_none();
        let wanted = first.then(|| {
            self.channels.taking_over.send_replace(true);
            let (answer, ground) = oneshot::channel();
            self.snapshot_rx = Some(ground);
            answer
        });
        let (api, candidate) = (Arc::clone(&self.api), self.candidate.clone());
        self.spawn_call(async move {
            if let Some(answer) = wanted {
                let sent_at = candidate.clock.now();
                match TakeoverSnapshot::read(&candidate, &fence).await {
                    Ok(ground) => {
                        let seen = ground.election_key_state(&fence);
                        // The receiver is gone if the attempt was abandoned in the meantime.
                        drop(answer.send(ground));
                        return Some(Event::Read(attempt, sent_at, seen));
                    }
                    Err(error) => tracing::debug!(%error, "cannot read the state for the takeover; retrying"),
                }
            }
            let sent_at = candidate.clock.now();
            match api.read_key(&fence.key).await {
                Ok(found) => {
                    let seen = KeySeen::from_revision(&fence, found.map(|key| key.create_revision));
                    Some(Event::Read(attempt, sent_at, seen))
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot read the election key");
                    None
                }
            }
        });
    }

    fn campaign(&mut self, attempt: Attempt, lease: LeaseId) {
        let (api, sender) = (Arc::clone(&self.api), self.sender.clone());
        let name = self.candidate.keys.election();
        // Publish this replica's installation id, so that the leader of a newer installation detects the
        // mismatch.
        let installation = self.candidate.installations.known_id();
        let value = record::encode(&CandidateRecord { installation, ..self.candidate.record.clone() });
        tracing::info!(
            candidate = self.candidate.record.name,
            lease = format!("{:x}", lease.0),
            "campaigning"
        );
        let campaign = self.calls.spawn(async move {
            let event = match api.campaign(&name, lease.0, value).await {
                Ok(fence) => Event::Campaigned(attempt, fence),
                Err(error) => {
                    tracing::warn!(%error, "campaign request failed; its outcome is unknown");
                    Event::CampaignFailed(attempt)
                }
            };
            let _ = sender.send(ElectorMessage::Event(event)).await;
        });
        let mut campaigns = vec![campaign];
        campaigns.extend(self.spawn_handover_watch(attempt, lease));
        self.campaigns.insert(attempt, campaigns);
    }

    /// Spawns a task that reports a win as soon as the previous leader writes a term into this replica's
    /// election key. The campaign call reports the same win two round trips later.
    fn spawn_handover_watch(&mut self, attempt: Attempt, lease: LeaseId) -> Option<AbortHandle> {
        let (mirror, sender) = (self.candidate.mirror.clone()?, self.sender.clone());
        let key = self.candidate.keys.candidate(lease);
        Some(self.calls.spawn(async move {
            let fence = mirror.wait_for_term(&key).await;
            let _ = sender.send(ElectorMessage::Event(Event::Campaigned(attempt, fence))).await;
        }))
    }

    fn lead(&mut self, attempt: Attempt, term: u64, read_back: BootTime) {
        let Some((_, prepared)) = self.prepared.take().filter(|(prepared, _)| *prepared == attempt) else {
            return tracing::error!(term, "cannot lead: the state of this term was not loaded");
        };
        self.candidate.metrics.lags.update(|lags| lags.own.succeed(lags.leader, read_back));
        let (leader, tasks) = metasrv_control::lead(*prepared, read_back);
        let view = self.vitals.view.clone();
        leader.fencing().watch_older_replicas(move || view.borrow().has_older);
        self.candidate.metrics.elections.with_label_values(&["won"]).inc();
        self.leader_tx.send_replace(Some(Arc::clone(&leader)));
        self.channels.taking_over.send_replace(false);
        self.leading = Some((leader, tasks));
    }
}

/// Waits for an event that must end the leadership: a lost fence, a higher term, or a panicked task. Never
/// resolves on a standby.
async fn wait_for_leader_failure(
    leading: &mut Option<(Arc<ActiveLeader>, JoinSet<()>)>,
    attempt: Attempt,
) -> Event {
    let Some((leader, tasks)) = leading else { return std::future::pending().await };
    loop {
        tokio::select! {
            biased;
            () = leader.writer().fence_lost() => return Event::FenceLost(attempt),
            () = leader.writer().superseded() => return Event::Leave(Leave::Transfer),
            Some(ended) = tasks.join_next() => {
                if let Some(event) = event_for_panic(ended, attempt) {
                    return event;
                }
            }
        }
    }
}

/// Returns `TaskDied` if a background task panicked, because the replica's state is then unreliable. Returns
/// `None` if the task finished or was cancelled.
fn event_for_panic(ended: Result<(), JoinError>, attempt: Attempt) -> Option<Event> {
    let error = ended.err().filter(JoinError::is_panic)?;
    tracing::error!(%error, "election or leader task panicked");
    Some(Event::TaskDied(attempt))
}

/// Timeout for flushing queued writes before a resignation. The flush preserves node leases and stats for the
/// next leader. Also bounds the wait for background tasks at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum time that a leader waits for its successor to appear after a handover, before it closes the
/// heartbeat streams.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_millis(300);

/// Extra delay before heartbeat streams are closed after a handover. The next term begins with the
/// resignation, but its leader starts serving some milliseconds later.
const SUCCESSOR_STARTUP_DELAY: Duration = Duration::from_millis(30);

/// Maximum time that a lease revocation waits for the preceding resignation. Slightly longer than the
/// deadline of a store call.
const RESIGN_TIMEOUT: Duration = Duration::from_millis(2_500);

/// Maximum time that a handover waits for running commands. A drop needs a transaction and two instructions.
const COMMANDS_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for reading the next candidate from the store during a handover.
const PREPARE_TIMEOUT: Duration = Duration::from_millis(500);

/// Interval between attempts to revoke the election lease. Avoids a busy loop while etcd has no quorum.
const REVOKE_RETRY_INTERVAL: Duration = Duration::from_millis(500);

impl Elector {
    /// Ends the leadership locally at once, then records the resignation in the store. The fence decides
    /// whether that write is accepted.
    fn step_down(&mut self, why: &'static str) {
        self.prepared = None;
        let fence = self.fence.take();
        let leading = self.leading.take();
        match &leading {
            Some((leader, _)) => {
                leader.end();
                self.leader_tx.send_replace(None);
                tracing::warn!(term = %leader.leadership().term(), why, "stepping down");
            }
            None => self.candidate.metrics.elections.with_label_values(&["lost"]).inc(),
        }
        let Some(fence) = fence else { return };
        let candidate = self.candidate.clone();
        let (answered, resigned) = oneshot::channel();
        self.resigned = Some(resigned);
        self.calls.spawn(async move {
            // Dropping the sender unblocks the lease revocation, even if this task panics or is aborted.
            let answered = answered;
            let (own, tasks) = match leading {
                Some((leader, tasks)) => {
                    let (_, own) = leader.writer().resignation_record().await;
                    (own, tasks)
                }
                None => (None, JoinSet::new()),
            };
            resign_and_log(&candidate, &fence, own, None).await;
            drop(answered);
            finish_tasks(tasks).await;
        });
    }

    /// Hands leadership over on request. In order: flushes queued writes, stops granting leases, deletes the
    /// election key, and closes the heartbeat streams with the successor's address.
    fn hand_over(&mut self, attempt: Attempt) {
        self.fence = None;
        let Some((leader, tasks)) = self.leading.take() else { return };
        let (candidate, sender, seen) = (self.candidate.clone(), self.sender.clone(), self.leader_tx.clone());
        let mut view = self.vitals.view.clone();
        self.calls.spawn(async move {
            let term = leader.leadership().term();
            tracing::info!(%term, "handing leadership over");
            // Flush and close the write queue while still granting leases. This keeps the flush out of the
            // gap between the last grant and the resignation.
            leader.writer().close_and_drain(DRAIN_TIMEOUT).await;
            let next = prepare_next_term(&candidate, &leader).await;
            // The end of the term would leave the outcome of a running command unknown.
            let _ = tokio::time::timeout(COMMANDS_TIMEOUT, leader.control().idle()).await;
            if carried(Rule::StopsGrantingFirst, true, || false) {
                leader.leadership().stop_granting();
            }
            let (fence, own) = leader.writer().resignation_record().await;
            resign_and_log(&candidate, &fence, own, next).await;
            candidate.metrics.step_downs.with_label_values(&["handed_over"]).inc();
            let _ = sender.send(ElectorMessage::Event(Event::HandedOver(attempt))).await;
            // Delay closing the streams: a thousand reconnects now would slow the successor's start. A node
            // that sends a heartbeat in the meantime gets `NOT_LEADER`.
            let next = view.wait_for(|view| view.leader_after(term).is_some());
            let next = tokio::time::timeout(SUCCESSOR_TIMEOUT, next).await.is_ok();
            tokio::time::sleep(SUCCESSOR_STARTUP_DELAY).await;
            tracing::debug!(%term, next, "closing heartbeat streams after the handover");
            leader.end();
            // Clear the published leader only if it belongs to this term. A later term may have begun.
            seen.send_if_modified(|seen| seen.take_if(|seen| Arc::ptr_eq(seen, &leader)).is_some());
            finish_tasks(tasks).await;
        });
    }

    /// Aborts the campaign and retries revoking the lease until etcd confirms, so that no key is left in the
    /// election queue.
    fn release(&mut self, attempt: Attempt, lease: LeaseId) {
        for campaign in self.campaigns.remove(&attempt).unwrap_or_default() {
            campaign.abort();
        }
        let api = Arc::clone(&self.api);
        // Resign before revoking the lease. Otherwise the successor has to wait longer.
        let resigned = self.resigned.take();
        self.calls.spawn(async move {
            if let Some(resigned) = resigned {
                // The wait also ends if the resignation failed. Revoking the lease then removes the election
                // key.
                let _ = tokio::time::timeout(RESIGN_TIMEOUT, resigned).await;
            }
            loop {
                match api.revoke(lease.0).await {
                    Ok(RevokeResult::Revoked | RevokeResult::NotFound) => break,
                    Err(error) => tracing::debug!(%error, "cannot revoke the election lease; retrying"),
                }
                tokio::time::sleep(REVOKE_RETRY_INTERVAL).await;
            }
        });
    }
}

/// Prepares the successor's term, to be written with this leader's resignation. Returns `None` on failure or
/// after [`PREPARE_TIMEOUT`]. The leader keeps granting leases during the call.
async fn prepare_next_term(candidate: &Candidate, leader: &Leader) -> Option<NextTerm> {
    let preparing =
        NextTerm::prepare(candidate.store.as_ref(), &candidate.keys, &leader.leadership().fence().key);
    let why = match tokio::time::timeout(PREPARE_TIMEOUT, preparing).await {
        Ok(Ok(next)) => return Some(next),
        Ok(Err(why)) => why.to_string(),
        Err(_) => format!("the store did not respond within {PREPARE_TIMEOUT:?}"),
    };
    tracing::info!(term = %leader.leadership().term(), why, "cannot prepare the next term; the successor will begin it");
    None
}

async fn finish_tasks(mut tasks: JoinSet<()>) {
    while tasks.join_next().await.is_some() {}
}

async fn resign_and_log(
    candidate: &Candidate,
    fence: &Fence,
    own: Option<(metasrv_proto::admin::TermRecord, i64)>,
    next: Option<NextTerm>,
) {
    let term = own.as_ref().map_or(0, |(record, _)| record.term);
    match resign(candidate.store.as_ref(), &candidate.keys, fence, own, next.as_ref()).await {
        Resignation::Done => tracing::info!(term, key = fence.key, "resigned"),
        Resignation::HandedOver => {
            let (next, begun) = next.map_or_else(Default::default, |next| (next.name, next.term.0));
            tracing::info!(term, key = fence.key, next, begun, "resigned, and began the successor's term");
        }
        Resignation::FenceGone => tracing::warn!(
            term,
            key = fence.key,
            create_revision = fence.create_revision,
            "fenced write refused: the election key is gone, so the term has ended"
        ),
        Resignation::Conflict => {
            tracing::warn!(term, "resignation not recorded: the term record was changed concurrently")
        }
        Resignation::Unknown(error) => {
            tracing::warn!(term, %error, "resignation request failed; its outcome is unknown");
        }
    }
}
