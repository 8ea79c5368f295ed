//! One node's stream: request after request through the line of handlers, until one side ends it.
//!
//! It is no task: its work is done where its responses are taken ([`super::slow_consumer`]), so that a heartbeat passes from one to another
//! nowhere, and a node that does not read is not worked for.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::unfold;
use metasrv_core::id::{Incarnation, NodeKey, Role, Term};
use metasrv_proto::admin::Capability;
use metasrv_proto::code;
use metasrv_proto::meta::{HeartbeatConfig, HeartbeatRequest, HeartbeatResponse};
use tokio::sync::watch;
use tonic::Status;
use tracing::Instrument as _;

use super::framing::Requests;
use super::handlers::Context;
use super::service::Shared;
use super::session::{Session, assign, understood};
use super::slow_consumer::Responses;
use super::stream_close::{self, End};
use crate::authorization::Peer;
use crate::clock::{millis, wall_clock_ms};
use crate::election::observer::View;
use crate::leader::{Handshake, Identity, Leader};
use crate::mailbox::{PushedResponse, ResponseSender};
use crate::{limits, wire};

/// Instructions on their way to one node. A node that lets them pile up does not read, and is told nothing more until it does.
const PUSHED: usize = 32;

/// Whoever opens a stream and says nothing for so long is no node; the first request goes out with the stream.
const FIRST_REQUEST: Duration = Duration::from_secs(5);

/// A heartbeat waits so long for the store to record its process.
const RECORD_PATIENCE: Duration = Duration::from_secs(1);

/// Why a datanode is not admitted.
const NOT_FENCING: &str = "this cluster relies on storages that refuse older writers, and this datanode does not say that its storage does \
                           (RegionServer::storage). `metactl fencing off` admits it";

/// Least time between two attempts of a node to connect.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Begins to serve a stream; returns its responses.
pub fn open(shared: Arc<Shared>, who: Peer, requests: Requests) -> Responses {
    let (sender, pushed) = flume::bounded(PUSHED);
    let (queue, readers) = (shared.view.clone(), Arc::clone(&shared.readers));
    let stream = Stream {
        shared,
        who,
        requests,
        sender,
        pushed,
        ahead: None,
        session: None,
        counted: false,
        over: false,
        queue,
    };
    // Boxed: what is moved from one response to the next is a pointer.
    readers.read(unfold(Box::new(stream), async |mut stream| Some((stream.next_response().await?, stream))))
}

/// One node's stream. It ends with its requests, its reader, or its term.
struct Stream {
    shared: Arc<Shared>,
    /// Whom the certificate of its connection names.
    who: Peer,
    requests: Requests,
    /// What is pushed to the node comes in here.
    sender: ResponseSender,
    pushed: flume::Receiver<PushedResponse>,
    /// An answer, and how much was pushed before it was made: that is sent first.
    ahead: Option<(usize, Box<HeartbeatResponse>)>,
    session: Option<Session>,
    /// It is a node's, by its first request, and not a replica's that sends probes.
    counted: bool,
    /// The last word was said.
    over: bool,
    /// The queue of replicas, as far as this node was told of it.
    queue: watch::Receiver<View>,
}

/// The history tells of a datanode that is refused.
fn note_refusal(leader: &Leader, node: &NodeKey, why: &str) {
    if node.role == Role::Datanode {
        leader.writer().queue_seldom(crate::schema::event::node_refused(node, why), leader.clock().now());
    }
}

/// What a stream has to do next.
enum Next {
    /// To answer this.
    Answer(Box<HeartbeatRequest>),
    /// To pass this on.
    Push(PushedResponse),
}

/// Also where nobody takes responses any more, at whatever it was.
impl Drop for Stream {
    fn drop(&mut self) {
        self.unregister();
        if self.counted {
            self.shared.metrics.streams.dec();
        }
    }
}

impl Stream {
    async fn next_response(&mut self) -> Option<Result<HeartbeatResponse, Status>> {
        if self.over {
            return None;
        }
        let end = match self.serve().await {
            Ok(response) => return Some(Ok(response)),
            Err(end) => end,
        };
        self.over = true;
        let node = self.session.as_ref().map(|session| session.node.to_string());
        if let (End::Refused(status), Some(session)) = (&end, &self.session)
            && status.code() != tonic::Code::Aborted
        {
            note_refusal(&session.leader, &session.node, status.message());
        }
        // Before the last word is on its way: nothing is pushed to it any more.
        self.unregister();
        match end {
            End::Closed => None,
            End::Refused(status) => {
                tracing::warn!(node, code = ?status.code(), why = status.message(), "heartbeat refused");
                let reason = stream_close::reason(&status);
                self.shared.metrics.heartbeat_refused.with_label_values(&[reason]).inc();
                Some(Err(status))
            }
            End::Told(response) => Some(Ok(*response)),
        }
    }

    fn unregister(&mut self) {
        let Some(session) = self.session.take() else { return };
        if let Some((id, _)) = session.pusher {
            if self.shared.group.pushers().unregister(&session.node, id) {
                session.leader.left(&session.node);
            }
            self.shared.metrics.pushers.with_label_values(&[session.node.role.name()]).dec();
            tracing::info!(term = %session.leader.term(), node = %session.node, "disconnected");
        }
    }

    /// The next response, whatever it answers.
    async fn serve(&mut self) -> Result<HeartbeatResponse, End> {
        if let Some((pushed, answer)) = self.ahead.take() {
            return self.in_turn(pushed, answer);
        }
        match self.next().await? {
            // Boxed, like all that a quiet stream does not wait for: otherwise it takes room in each of them.
            Next::Answer(request) => Box::pin(self.respond(&request)).await,
            Next::Push(response) => Ok(*response),
        }
    }

    async fn respond(&mut self, request: &HeartbeatRequest) -> Result<HeartbeatResponse, End> {
        self.shared.faults.hold_here(self.shared.clock.as_ref()).await;
        if request.probe {
            return self.probe(request);
        }
        if !self.counted {
            self.counted = true;
            self.shared.metrics.streams.inc();
        }
        let started = self.shared.clock.now();
        if let Some(session) = &mut self.session {
            session.heard_at = started;
            if session.leader.leadership().hands_over() {
                return Err(Box::pin(stream_close::term_ended(session, self.shared.view.clone())).await);
            }
        }
        let span = wire::heartbeat_span(request.header.as_ref(), request.sequence);
        let response = self.answer(request).instrument(span).await?;
        let ends = response.header.as_ref().is_some_and(|header| header.error.is_some());
        match &self.session {
            Some(session) if ends => {
                let labels = [session.node.role.name(), "error"];
                self.shared.metrics.heartbeats.with_label_values(&labels).inc();
            }
            Some(session) => {
                session.answered.inc();
                session.leader.answered();
            }
            None => {}
        }
        let took = self.shared.clock.now().since(started);
        self.shared.metrics.heartbeat_duration.observe(took.as_secs_f64());
        if ends {
            return Err(match &self.session {
                // It has stopped granting since: who leads next is known in a moment.
                Some(session) if session.leader.leadership().hands_over() => {
                    Box::pin(stream_close::term_ended(session, self.shared.view.clone())).await
                }
                _ => End::Told(Box::new(response)),
            });
        }
        match self.pushed.len() {
            0 => Ok(response),
            pushed => self.in_turn(pushed, Box::new(response)),
        }
    }

    /// What was pushed before an answer was made may be what it builds upon: that is sent first.
    fn in_turn(&mut self, pushed: usize, answer: Box<HeartbeatResponse>) -> Result<HeartbeatResponse, End> {
        let Some(left) = pushed.checked_sub(1) else { return Ok(*answer) };
        self.ahead = Some((left, answer));
        self.pushed.try_recv().map(|response| *response).map_err(|_| End::Closed)
    }

    /// The next request or push, unless the term, the node's claim to its id, or the connection ends before it comes.
    async fn next(&mut self) -> Result<Next, End> {
        let Stream { requests, pushed, session, shared, .. } = self;
        let received = match session {
            None => match Box::pin(tokio::time::timeout(FIRST_REQUEST, requests.message())).await {
                Ok(received) => received,
                Err(_) => {
                    let why = format!("no request came within {FIRST_REQUEST:?}");
                    return Err(End::Refused(Status::deadline_exceeded(why)));
                }
            },
            Some(session) => {
                let Session { pusher, term_ended, .. } = session;
                let replaced = async {
                    match pusher {
                        Some((_, replaced)) => replaced.await.ok(),
                        None => std::future::pending().await,
                    }
                };
                // A request comes before the end of the term: that is looked at again before it is answered, and to look at
                // it costs a lock that all streams share.
                tokio::select! {
                    biased;
                    by = replaced => return Err(stream_close::replaced(session, by)),
                    // Its other end is in this stream: it is never closed.
                    Ok(response) = pushed.recv_async() => return Ok(Next::Push(response)),
                    received = requests.message() => received,
                    () = term_ended => {
                        let since = shared.clock.now().since(session.heard_at);
                        let turn = stream_close::turn(since, session.leader.nodes().heartbeat_interval());
                        // Nor longer than until it has something to say.
                        drop(Box::pin(tokio::time::timeout(turn, requests.message())).await);
                        return Err(Box::pin(stream_close::term_ended(session, shared.view.clone())).await);
                    }
                }
            }
        };
        received.map_err(End::Refused)?.map(Next::Answer).ok_or(End::Closed)
    }

    async fn answer(&mut self, request: &HeartbeatRequest) -> Result<HeartbeatResponse, End> {
        let (header, sent) = limits::header(request.header.as_ref()).map_err(End::Refused)?;
        let first = self.session.is_none();
        if first {
            self.shared.admission.node(&self.who, &sent).map_err(End::Refused)?;
            let leading = Box::pin(self.shared.leading_for(request)).await;
            let Some(leader) = leading else { return self.not_leader(request, sent) };
            if header.installation != 0 && header.installation != leader.installation() {
                note_refusal(&leader, &sent, "it belongs to another installation");
                return Ok(stream_close::other_installation(&sent, &leader, header.installation));
            }
            let node = assign(&leader, sent, request)?;
            let answered = self.shared.metrics.heartbeats.with_label_values(&[node.role.name(), "ok"]);
            let now = self.shared.clock.now();
            self.session = Some(Session::begin(leader, node, sent, answered, now));
        }
        let Some(session) = &mut self.session else { return Err(End::Closed) };
        limits::term(header, session.leader.term()).map_err(End::Refused)?;
        let node = session.node;
        // An id that was just given is not in the request yet.
        let in_request =
            if sent.role == Role::Frontend && sent.id.0 == 0 { session.fixed.sent } else { sent };
        limits::body(request, &if sent.id.0 == 0 { sent } else { node }).map_err(End::Refused)?;
        limits::node_epoch(request, || session.newest_epoch()).map_err(End::Refused)?;
        session.fixed.follow(request, &in_request, &node).map_err(End::Refused)?;

        if let (Some(process), Some(peer)) = (session.fixed.process, &request.peer) {
            if session.lock.is_none() {
                session.lock.clone_from(&request.directory_lock);
            }
            session.make_way(process, &peer.addr).await?;
            let has = |capability: Capability| request.capabilities.contains(&i32::from(capability));
            session.takes_ranges |= has(Capability::KeyRanges);
            session.checks_take_overs |= has(Capability::ChecksTakeOvers);
            session.lists_stored_regions |= has(Capability::ListsStoredRegions);
            if let Some(storage) = &request.storage {
                session.storage = storage.id.as_str().into();
                session.instance = storage.instance.as_str().into();
                session.writes_until_refused = storage.writes_until_refused;
                session.fences = storage.fences && !storage.id.is_empty();
            }
            if node.role == Role::Datanode
                && !session.fences
                && session.leader.leadership().fencing().is_demanded()
            {
                return Err(End::Refused(Status::failed_precondition(NOT_FENCING)));
            }
            let said = Handshake {
                lock: session.lock.as_deref(),
                storage: &session.storage,
                instance: &session.instance,
                writes_until_refused: session.writes_until_refused,
                fences: session.fences,
                takes_ranges: session.takes_ranges,
                checks_take_overs: session.checks_take_overs,
                lists_stored_regions: session.lists_stored_regions,
            };
            match session.leader.identify(&node, process, &peer.addr, said, RECORD_PATIENCE).await {
                Identity::Current => session.was_current = true,
                Identity::Waiting => {}
                Identity::Stale(known) => return Ok(stream_close::stale(session, known)),
            }
        }
        if session.was_current && header.installation == session.leader.installation() {
            session.leader.observe_term(Term(header.term));
        }
        self.register();

        let Some(session) = &self.session else { return Err(End::Closed) };
        let context = self.context(session.node, session.fixed.process, Some(&session.leader));
        let mut response = self.handle(request, &context)?;
        if first {
            response.capabilities = understood(&request.capabilities);
            response.lane = super::lane::offer(&self.shared, session, request);
        }
        if self.has_news() {
            response.heartbeat_config = self.session.as_ref().map(|session| HeartbeatConfig {
                heartbeat_interval_ms: millis(session.told_interval),
                retry_interval_ms: millis(RETRY_INTERVAL),
                standby: session.standby.as_deref().map(wire::peer),
            });
        }
        Ok(response)
    }

    /// Whether the interval, or the replica that is next to lead, is another one than the node was told; it is told with the
    /// answer to this request.
    fn has_news(&mut self) -> bool {
        let Some(session) = &mut self.session else { return false };
        let interval = session.leader.nodes().heartbeat_interval();
        let mut news = std::mem::replace(&mut session.told_interval, interval) != interval;
        if session.standby.is_none() || self.queue.has_changed().unwrap_or_default() {
            let queue = self.queue.borrow_and_update();
            if queue.standby() != session.standby.as_deref() {
                session.standby = queue.standby().map(str::to_owned);
                news = true;
            }
        }
        news
    }

    /// A probe makes no session: it is judged by itself, by the same line of handlers, and by the election's pulse.
    fn probe(&self, request: &HeartbeatRequest) -> Result<HeartbeatResponse, End> {
        self.shared.admission.replica(&self.who).map_err(End::Refused)?;
        let (_, sent) = limits::header(request.header.as_ref()).map_err(End::Refused)?;
        let leader = self.shared.leading();
        let context = self.context(NodeKey { role: Role::Frontend, ..sent }, None, leader.as_ref());
        let mut response = self.handle(request, &context)?;
        let stands_still = self.shared.election.as_ref().and_then(|election| election.keeps_pace().err());
        if let (Some(why), Some(header)) = (stands_still, &mut response.header) {
            header.error = Some(wire::error(code::STANDS_STILL, why));
        }
        Ok(response)
    }

    fn handle(&self, request: &HeartbeatRequest, context: &Context) -> Result<HeartbeatResponse, End> {
        let handled = self.shared.group.handle(request, context);
        handled.map_err(|error| End::Refused(Status::internal(error.to_string())))
    }

    /// The pusher is registered once per stream: with the first accepted message, which for a datanode is the first
    /// that names its process.
    fn register(&mut self) {
        let Some(session) = self.session.as_mut().filter(|session| session.pusher.is_none()) else { return };
        if session.node.role == Role::Datanode && session.fixed.process.is_none() {
            return;
        }
        let process = session.fixed.process.unwrap_or_default();
        session.pusher =
            Some(self.shared.group.pushers().register(session.node, process, self.sender.clone()));
        session.leader.connected(&session.node);
        self.shared.metrics.pushers.with_label_values(&[session.node.role.name()]).inc();
        tracing::info!(term = %session.leader.term(), node = %session.node, node_epoch = process.epoch, "connected");
    }

    /// Lets the line of handlers say who leads.
    fn not_leader(&self, request: &HeartbeatRequest, sent: NodeKey) -> Result<HeartbeatResponse, End> {
        let context = self.context(sent, None, None);
        self.shared.metrics.heartbeats.with_label_values(&[sent.role.name(), "not_leader"]).inc();
        self.handle(request, &context)
    }

    fn context<'a>(
        &'a self,
        node: NodeKey,
        process: Option<Incarnation>,
        leader: Option<&'a Arc<Leader>>,
    ) -> Context<'a> {
        Context {
            node,
            process,
            leader,
            others: self.shared.as_ref(),
            clock: self.shared.clock.as_ref(),
            now: self.shared.clock.now(),
            wall_ms: wall_clock_ms(),
            metrics: &self.shared.metrics,
        }
    }
}
