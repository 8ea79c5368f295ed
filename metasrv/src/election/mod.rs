//! Executes what `metasrv_core::election` decides: calls to etcd go out as tasks, their answers come back as events.
//!
//! How this replica's leadership and its attempts end: what is told to the store, and in which order.

pub mod advertised;
mod handle;
pub mod observer;
pub mod older_replicas;
pub mod out_of_space;
pub mod probe;
pub mod standby;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use handle::Loop;
use metasrv_core::election::{Attempt, Effect, Election, Event, KeySeen, LeaseId, LeaseSeen, Leave, Vitals};
use metasrv_core::guard::{Rule, carried};
use metasrv_core::id::Fence;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::CandidateRecord;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{AbortHandle, JoinError, JoinSet};

use crate::control;
use crate::etcd::election::{EtcdElection, KeptAlive, Revoked};
use crate::faults::Faults;
use crate::leader::{
    Candidate, Leader, NextTerm, Prepared, Resignation, TakeoverSnapshot, resign, take_over,
};
use crate::schema::record;
use crate::store::StoreError;
use advertised::Advertised;
use observer::View;
use probe::Answer;

pub use handle::ElectionHandle;

/// Answers on their way to the loop. At most a handful of calls are under way at once: one keep-alive and one read
/// per fifth of a TTL, each bounded by its own deadline.
const EVENT_QUEUE: usize = 64;

/// The loop turns at least so often, also where nothing is due: whoever asks whether it stands still need not wait long
/// to know.
const PULSE: Duration = Duration::from_millis(50);

enum Message {
    Event(Event),
    /// The term is raised and the state loaded.
    Prepared(Attempt, Box<Prepared>),
}

/// What the elector knows of its own replica's work, and of the others.
pub struct VitalSigns {
    /// The last probe heartbeat that came back through this replica's own listener.
    pub answers: watch::Receiver<Option<Answer>>,
    /// Whether others reach this replica where it says that they do.
    pub advertised: Arc<Advertised>,
    /// The queue.
    pub view: watch::Receiver<View>,
    /// Faults that somebody asked for; none in a replica that was not started for that.
    pub faults: Faults,
}

/// Runs elections until told to shut down; publishes what this replica has as leader.
pub struct Elector {
    election: Election,
    api: Arc<EtcdElection>,
    candidate: Candidate,
    seen: watch::Sender<Option<Arc<Leader>>>,
    kept: Loop,
    vitals: VitalSigns,
    sender: mpsc::Sender<Message>,
    messages: mpsc::Receiver<Message>,
    calls: JoinSet<()>,
    /// Of each attempt that is not given up: its campaign, and who looks whether its term was begun for it.
    campaigns: HashMap<Attempt, Vec<AbortHandle>>,
    prepared: Option<(Attempt, Box<Prepared>)>,
    leading: Option<(Arc<Leader>, JoinSet<()>)>,
    fence: Option<Fence>,
    /// What a term is begun on, read since the campaign of this attempt was won.
    ground: Option<oneshot::Receiver<TakeoverSnapshot>>,
    attempt: Attempt,
    /// Resolves when the resignation under way, if any, has its answer.
    resigned: Option<oneshot::Receiver<()>>,
}

impl Elector {
    /// A candidate that publishes its leadership in `seen`.
    pub fn new(
        api: Arc<EtcdElection>,
        candidate: Candidate,
        seen: watch::Sender<Option<Arc<Leader>>>,
        vitals: VitalSigns,
    ) -> (Elector, ElectionHandle) {
        let (handle, kept) = ElectionHandle::new(&candidate);
        let (sender, messages) = mpsc::channel(EVENT_QUEUE);
        let election = Election::new(candidate.timing, rand::random(), candidate.clock.now());
        let elector = Elector {
            election,
            api,
            candidate,
            seen,
            kept,
            vitals,
            sender,
            messages,
            calls: JoinSet::new(),
            campaigns: HashMap::new(),
            prepared: None,
            leading: None,
            fence: None,
            ground: None,
            attempt: Attempt(0),
            resigned: None,
        };
        (elector, handle)
    }

    /// Runs until this replica has left for good.
    pub async fn run(mut self) {
        loop {
            self.vitals.faults.block_here().await;
            let now = self.candidate.clock.now();
            self.kept.turned.send_replace(now);
            let wake = tokio::time::sleep(self.election.wakes_at().since(now).min(PULSE));
            let event = tokio::select! {
                biased;
                Some(leave) = self.kept.inbox.recv() => Event::Leave(leave),
                Some(message) = self.messages.recv() => match message {
                    Message::Event(event) => event,
                    Message::Prepared(attempt, prepared) => {
                        let term = prepared.term();
                        self.prepared = Some((attempt, prepared));
                        Event::TermRaised(attempt, term)
                    }
                },
                Some(ended) = self.calls.join_next() => match death(ended, self.attempt) {
                    Some(event) => event,
                    None => continue,
                },
                event = trouble(&mut self.leading, self.attempt) => event,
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

    /// What is known at this instant. A leader that is not told that it leads has proved nothing.
    fn vitals(&self) -> Vitals {
        let leading = self.leading.as_ref().map(|(leader, _)| leader.term());
        let answer = *self.vitals.answers.borrow();
        let proof = answer.filter(|answer| leading.is_none() || answer.term == leading);
        // Where no node reaches it, its work is none.
        let proof = proof.filter(|_| self.vitals.advertised.is_fit());
        let view = self.vitals.view.borrow();
        let own = &self.candidate.record;
        let rivals = view.members.iter().any(|member| member.name != own.name || member.addr != own.addr);
        Vitals { proved_at: proof.map(|proof| proof.came_at), rivals: view.read_at.map(|_| rivals) }
    }

    /// Lets the last releases end.
    async fn finish(mut self) {
        let released = async { while self.calls.join_next().await.is_some() {} };
        if tokio::time::timeout(DRAIN, released).await.is_err() {
            tracing::warn!("the election lease could not be released in time; it will expire");
        }
    }

    fn execute(&mut self, effect: Effect) {
        let api = Arc::clone(&self.api);
        let clock = Arc::clone(&self.candidate.clock);
        match effect {
            Effect::Grant(attempt) => {
                self.attempt = attempt;
                self.ground = None;
                let ttl = self.candidate.timing.election_ttl;
                let is_full = self.candidate.metrics.store_out_of_space.clone();
                self.call(async move {
                    match api.grant(ttl).await {
                        Ok((lease, ttl)) => {
                            is_full.set(0);
                            return Some(Event::Granted(attempt, LeaseId(lease), ttl));
                        }
                        // That etcd is silent is said once, by whoever watches it.
                        Err(error @ (StoreError::Unknown { .. } | StoreError::Unavailable { .. })) => {
                            tracing::debug!(%error, "no election lease");
                        }
                        Err(error) => {
                            if matches!(error, StoreError::OutOfSpace) {
                                is_full.set(1);
                            }
                            tracing::warn!(%error, "no election lease");
                        }
                    }
                    Some(Event::GrantFailed(attempt))
                });
            }
            Effect::KeepAlive(attempt, lease) => {
                let timeout = self.candidate.timing.keep_alive_timeout();
                self.call(async move {
                    let sent_at = clock.now();
                    match api.keep_alive_once(lease.0, timeout).await {
                        Ok(KeptAlive::Yes) => Some(Event::KeptAlive(attempt, sent_at, LeaseSeen::Alive)),
                        Ok(KeptAlive::Gone) => Some(Event::KeptAlive(attempt, sent_at, LeaseSeen::Gone)),
                        Err(error) => {
                            tracing::debug!(%error, "a keep-alive was not confirmed");
                            None
                        }
                    }
                });
            }
            Effect::SkipKeepAlive(_) => {
                self.candidate.metrics.renewals_withheld.inc();
                tracing::warn!(
                    "no probe heartbeat came back through the own listener: the lease is not renewed"
                );
            }
            Effect::ReadQueue(attempt, lease) => {
                let (name, key) = (self.candidate.keys.election(), self.candidate.keys.candidate(lease));
                self.call(async move {
                    let queue = api.candidates(&name).await.ok()?;
                    let first = queue.records.into_iter().next()?;
                    let ours = first.key == key;
                    ours.then_some(Event::Campaigned(
                        attempt,
                        Fence { key: first.key, create_revision: first.create_revision },
                    ))
                });
            }
            Effect::Read(attempt, fence) => self.read(attempt, fence),
            Effect::Campaign(attempt, lease) => self.campaign(attempt, lease),
            Effect::RaiseTerm(attempt, fence, leadership) => {
                self.fence = Some(fence.clone());
                let (candidate, sender) = (self.candidate.clone(), self.sender.clone());
                let ground = self.ground.take();
                self.calls.spawn(async move {
                    let ground = match ground {
                        Some(ground) => ground.await.ok(),
                        None => None,
                    };
                    let message = match take_over(candidate, fence, leadership, ground).await {
                        Ok(prepared) => Message::Prepared(attempt, Box::new(prepared)),
                        Err(error) => {
                            tracing::error!(%error, "cannot take over");
                            Message::Event(Event::TermNotRaised(attempt))
                        }
                    };
                    // The loop outlives its calls.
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
                self.kept.taking_over.send_replace(false);
                self.release(attempt, lease);
            }
            Effect::Stopped => {}
        }
    }

    fn call(&mut self, call: impl Future<Output = Option<Event>> + Send + 'static) {
        let sender = self.sender.clone();
        self.calls.spawn(async move {
            if let Some(event) = call.await {
                // The loop outlives its calls.
                let _ = sender.send(Message::Event(event)).await;
            }
        });
    }

    /// Reads the own key; the first time in a term, everything else with it that the term will be begun on: a trip
    /// less without a leader.
    fn read(&mut self, attempt: Attempt, fence: Fence) {
        let first = self.fence.is_none() && self.ground.is_none();
        let wanted = first.then(|| {
            self.kept.taking_over.send_replace(true);
            let (answer, ground) = oneshot::channel();
            self.ground = Some(ground);
            answer
        });
        let (api, candidate) = (Arc::clone(&self.api), self.candidate.clone());
        self.call(async move {
            if let Some(answer) = wanted {
                let sent_at = candidate.clock.now();
                match TakeoverSnapshot::read(&candidate, &fence).await {
                    Ok(ground) => {
                        let seen = ground.key_seen(&fence);
                        // Nobody takes it where the win was none.
                        drop(answer.send(ground));
                        return Some(Event::Read(attempt, sent_at, seen));
                    }
                    Err(error) => tracing::debug!(%error, "what a term is begun on is read again"),
                }
            }
            let sent_at = candidate.clock.now();
            match api.read_key(&fence.key).await {
                Ok(found) => {
                    let seen = KeySeen::of(&fence, found.map(|key| key.create_revision));
                    Some(Event::Read(attempt, sent_at, seen))
                }
                Err(error) => {
                    tracing::debug!(%error, "the election key could not be read");
                    None
                }
            }
        });
    }

    fn campaign(&mut self, attempt: Attempt, lease: LeaseId) {
        let (api, sender) = (Arc::clone(&self.api), self.sender.clone());
        let name = self.candidate.keys.election();
        // What it has belonged to: a leader of another installation, created since, learns of it.
        let installation = self.candidate.installations.known();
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
                    tracing::warn!(%error, "the campaign failed; it may have been won all the same");
                    Event::CampaignFailed(attempt)
                }
            };
            let _ = sender.send(Message::Event(event)).await;
        });
        let mut campaigns = vec![campaign];
        campaigns.extend(self.await_begun_term(attempt, lease));
        self.campaigns.insert(attempt, campaigns);
    }

    /// The campaign ends with the predecessor's key, and says so after two trips; a term in the own key says it at once.
    fn await_begun_term(&mut self, attempt: Attempt, lease: LeaseId) -> Option<AbortHandle> {
        let (mirror, sender) = (self.candidate.mirror.clone()?, self.sender.clone());
        let key = self.candidate.keys.candidate(lease);
        Some(self.calls.spawn(async move {
            let fence = mirror.has_term(&key).await;
            let _ = sender.send(Message::Event(Event::Campaigned(attempt, fence))).await;
        }))
    }

    fn lead(&mut self, attempt: Attempt, term: u64, read_back: BootTime) {
        let Some((_, prepared)) = self.prepared.take().filter(|(prepared, _)| *prepared == attempt) else {
            return tracing::error!(term, "the state of this term was not loaded");
        };
        let (leader, tasks) = control::lead(*prepared, read_back);
        self.candidate.metrics.elections.with_label_values(&["won"]).inc();
        self.seen.send_replace(Some(Arc::clone(&leader)));
        self.kept.taking_over.send_replace(false);
        self.leading = Some((leader, tasks));
    }
}

/// What the leader has to tell its owner; nothing where this replica does not lead, or all is well.
async fn trouble(leading: &mut Option<(Arc<Leader>, JoinSet<()>)>, attempt: Attempt) -> Event {
    let Some((leader, tasks)) = leading else { return std::future::pending().await };
    loop {
        tokio::select! {
            biased;
            () = leader.writer().fence_lost() => return Event::FenceLost(attempt),
            () = leader.writer().outranked() => return Event::Leave(Leave::Transfer),
            Some(ended) = tasks.join_next() => {
                if let Some(event) = death(ended, attempt) {
                    return event;
                }
            }
        }
    }
}

/// A task that ended as it should is none of our business; after one that died nothing can be relied upon.
fn death(ended: Result<(), JoinError>, attempt: Attempt) -> Option<Event> {
    let error = ended.err().filter(JoinError::is_panic)?;
    tracing::error!(%error, "a task of the election or of the leader died");
    Some(Event::TaskDied(attempt))
}

/// The last drain before a resignation may take so long: it keeps leases and stats of nodes for the next leader.
const DRAIN: Duration = Duration::from_secs(2);

/// The streams of a leader that handed over wait so long for the next one to show itself, before they are told.
const SUCCESSOR: Duration = Duration::from_millis(300);

/// The next term begins with the resignation, and its leader some milliseconds later: so long the streams wait beyond that.
const BEGINNING: Duration = Duration::from_millis(30);

/// A release waits so long for the resignation before it: a little more than a call to the store takes.
const RESIGN: Duration = Duration::from_millis(2_500);

/// A leader that hands over reads for so long whose turn is next.
const PREPARE: Duration = Duration::from_millis(500);

/// Time between two attempts to release a lease: an etcd without a quorum would be asked all the time.
const RELEASE_RETRY: Duration = Duration::from_millis(500);

impl Elector {
    /// Ends what only a leader has, at once; then tells the store, whose fence has the last word.
    fn step_down(&mut self, why: &'static str) {
        self.prepared = None;
        let fence = self.fence.take();
        let leading = self.leading.take();
        match &leading {
            Some((leader, _)) => {
                leader.end();
                self.seen.send_replace(None);
                tracing::warn!(term = %leader.term(), why, "stepping down");
            }
            None => self.candidate.metrics.elections.with_label_values(&["lost"]).inc(),
        }
        let Some(fence) = fence else { return };
        let candidate = self.candidate.clone();
        let (answered, resigned) = oneshot::channel();
        self.resigned = Some(resigned);
        self.calls.spawn(async move {
            // Dropped with this task, whatever becomes of it: the release goes on then.
            let answered = answered;
            let (own, tasks) = match leading {
                Some((leader, tasks)) => {
                    let (_, own) = leader.resignation_record().await;
                    (own, tasks)
                }
                None => (None, JoinSet::new()),
            };
            log_resignation(&candidate, &fence, own, None).await;
            drop(answered);
            finish_tasks(tasks).await;
        });
    }

    /// Gives leadership up on request: what is queued is written, nothing is granted any more, the key goes, and then the
    /// streams are told who is next.
    fn hand_over(&mut self, attempt: Attempt) {
        self.fence = None;
        let Some((leader, tasks)) = self.leading.take() else { return };
        let (candidate, sender, seen) = (self.candidate.clone(), self.sender.clone(), self.seen.clone());
        let mut view = self.vitals.view.clone();
        self.calls.spawn(async move {
            let term = leader.term();
            tracing::info!(%term, "handing leadership over");
            // What is queued is written while it still grants, and nothing more is queued: so that nobody waits for the
            // store between the last grant of this leader and the resignation.
            leader.writer().last_drain(DRAIN).await;
            let next = prepare(&candidate, &leader).await;
            if carried(Rule::StopsGrantingFirst, true, || false) {
                leader.leadership().stop_granting();
            }
            let (fence, own) = leader.resignation_record().await;
            log_resignation(&candidate, &fence, own, next).await;
            candidate.metrics.step_downs.with_label_values(&["handed_over"]).inc();
            let _ = sender.send(Message::Event(Event::HandedOver(attempt))).await;
            // A thousand streams that end now would take from the successor the time that it needs to begin. Whoever has
            // something to say meanwhile is told that this replica does not lead.
            let next = view.wait_for(|view| view.leader_after(term).is_some());
            let next = tokio::time::timeout(SUCCESSOR, next).await.is_ok();
            tokio::time::sleep(BEGINNING).await;
            tracing::debug!(%term, next, "the streams are told");
            leader.end();
            // A later term may have begun meanwhile: only this one's leader is taken away.
            seen.send_if_modified(|seen| seen.take_if(|seen| Arc::ptr_eq(seen, &leader)).is_some());
            finish_tasks(tasks).await;
        });
    }

    /// Ends the campaign and revokes the lease until etcd says that it is gone, so that no key is left in the queue.
    fn release(&mut self, attempt: Attempt, lease: LeaseId) {
        for campaign in self.campaigns.remove(&attempt).unwrap_or_default() {
            campaign.abort();
        }
        let api = Arc::clone(&self.api);
        // A key that is revoked before it was resigned costs the successor a longer wait.
        let resigned = self.resigned.take();
        self.calls.spawn(async move {
            if let Some(resigned) = resigned {
                // Resolves also when the resignation failed; what it does not end, the revocation does.
                let _ = tokio::time::timeout(RESIGN, resigned).await;
            }
            loop {
                match api.revoke(lease.0).await {
                    Ok(Revoked::Done | Revoked::NotFound) => break,
                    Err(error) => tracing::debug!(%error, "an election lease could not be revoked yet"),
                }
                tokio::time::sleep(RELEASE_RETRY).await;
            }
        });
    }
}

/// What the resignation of this leader adds for its successor, if that can be told soon. It still grants meanwhile.
async fn prepare(candidate: &Candidate, leader: &Leader) -> Option<NextTerm> {
    let preparing =
        NextTerm::prepare(candidate.store.as_ref(), &candidate.keys, &leader.leadership().fence().key);
    let why = match tokio::time::timeout(PREPARE, preparing).await {
        Ok(Ok(next)) => return Some(next),
        Ok(Err(why)) => why.to_string(),
        Err(_) => format!("the store has not answered within {PREPARE:?}"),
    };
    tracing::info!(term = %leader.term(), why, "whoever leads next begins its term itself");
    None
}

async fn finish_tasks(mut tasks: JoinSet<()>) {
    while tasks.join_next().await.is_some() {}
}

async fn log_resignation(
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
            "fenced write refused: the key is gone, this term is over"
        ),
        Resignation::Conflict => {
            tracing::warn!(term, "the record of this term was changed; it ends without one")
        }
        Resignation::Unknown(error) => {
            tracing::warn!(term, %error, "whether this term is recorded as resigned is unknown");
        }
    }
}
