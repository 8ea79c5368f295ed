//! Serves one node's heartbeat stream: passes each request through the handler chain until either side
//! closes.
//!
//! A stream has no task of its own. It runs when the transport polls for the next response
//! ([`super::slow_consumer`]). A heartbeat therefore never moves between tasks, and no work is done for a
//! node that does not read.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::unfold;
use metasrv_base::authorization::Peer;
use metasrv_base::clock::{millis, wall_clock_ms};
use metasrv_base::{limits, wire};
use metasrv_control::ActiveLeader;
use metasrv_core::id::{Incarnation, NodeKey, Role, Term};
use metasrv_leader::mailbox::{PushedResponse, ResponseSender};
use metasrv_leader::{Leader, ProcessStatus};
use metasrv_proto::code;
use metasrv_proto::meta::{HeartbeatConfig, HeartbeatRequest, HeartbeatResponse};
use tokio::sync::watch;
use tonic::{Code, Status};
use tracing::Instrument as _;

use super::admission;
use super::framing::RequestReader;
use super::handlers::Context;
use super::service::ReplicaState;
use super::session::{StreamSession, assign_node_key, supported_capabilities};
use super::slow_consumer::Responses;
use super::stream_close::{self, StreamEnd};
use crate::election::observer::ElectionView;

/// Maximum number of instructions queued for one node. While the queue is full, the node is sent no further
/// instructions.
const PUSH_QUEUE_CAPACITY: usize = 32;

/// Timeout for the first request on a stream. A node sends that request as it opens the stream.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time that a heartbeat waits for its process to be recorded in the store.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);

/// Minimum interval between a node's connection attempts. Sent to nodes in the heartbeat configuration.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Starts serving a heartbeat stream, and returns its responses.
pub fn open(shared: Arc<ReplicaState>, who: Peer, requests: RequestReader) -> Responses {
    let (sender, pushed) = flume::bounded(PUSH_QUEUE_CAPACITY);
    let (queue, readers) = (shared.view.clone(), Arc::clone(&shared.slow_consumers));
    let stream = NodeStream {
        shared,
        caller: who,
        permitted_keyspace: None,
        requests,
        sender,
        pushed,
        delayed_response: None,
        session: None,
        counted: false,
        finished: false,
        view: queue,
    };
    // Box the state, so that `unfold` moves only a pointer for each response.
    readers
        .register(unfold(Box::new(stream), async |mut stream| Some((stream.next_response().await?, stream))))
}

/// State of one node's heartbeat stream. The stream ends when the node closes it, stops reading, or the term
/// ends.
struct NodeStream {
    shared: Arc<ReplicaState>,
    /// The identity in the connection's client certificate.
    caller: Peer,
    /// The only keyspace that the certificate permits, if it is that of a sidecar.
    permitted_keyspace: Option<Box<str>>,
    requests: RequestReader,
    /// Sender for messages pushed to the node. A clone is registered as the node's pusher.
    sender: ResponseSender,
    pushed: flume::Receiver<PushedResponse>,
    /// A delayed response, and the number of earlier pushed messages that must be sent before it.
    delayed_response: Option<(usize, Box<HeartbeatResponse>)>,
    session: Option<StreamSession>,
    /// Whether the stream counts in the `streams` gauge. Set by the first request that is not a probe.
    counted: bool,
    /// Whether the final response or status has been returned.
    finished: bool,
    /// View of the election queue, used to notify the node when the next leader changes.
    view: watch::Receiver<ElectionView>,
}

/// Records a rejected datanode in the event log. Ignores other roles, and does nothing in an overload.
fn record_refusal(leader: &Leader, node: &NodeKey, why: &str) {
    if node.role == Role::Datanode && !leader.pacing().is_shedding() {
        leader
            .writer()
            .queue_rate_limited(metasrv_store::schema::event::node_refused(node, why), leader.clock().now());
    }
}

/// The next input for a heartbeat stream to process.
enum StreamInput {
    /// A request from the node, to be answered.
    Request(Box<HeartbeatRequest>),
    /// A message pushed to the node, to be forwarded.
    Push(PushedResponse),
}

/// Unregisters the stream, also if the transport drops it in the middle of a request.
impl Drop for NodeStream {
    fn drop(&mut self) {
        self.unregister();
        if self.counted {
            self.shared.metrics.streams.dec();
        }
    }
}

impl NodeStream {
    async fn next_response(&mut self) -> Option<Result<HeartbeatResponse, Status>> {
        if self.finished {
            return None;
        }
        let end = match self.serve().await {
            Ok(response) => return Some(Ok(response)),
            Err(end) => end,
        };
        self.finished = true;
        let node = self.session.as_ref().map(|session| session.node.to_string());
        if let (StreamEnd::Refused(status), Some(session)) = (&end, &self.session)
            && status.code() != Code::Aborted
        {
            record_refusal(&session.leader, &session.node, status.message());
        }
        // Unregister before the final response, so that no more messages are pushed to this stream.
        self.unregister();
        match end {
            StreamEnd::Closed => None,
            StreamEnd::Refused(status) => {
                // An overload replaces or times out the streams of many nodes, so those refusals are only counted.
                let is_routine = matches!(status.code(), Code::Aborted | Code::DeadlineExceeded);
                if !(is_routine && self.shared.metrics.lags.is_shedding()) {
                    tracing::warn!(node, code = ?status.code(), why = status.message(), "heartbeat refused");
                }
                let reason = stream_close::metric_label(&status);
                self.shared.metrics.heartbeat_refused.with_label_values(&[reason]).inc();
                Some(Err(status))
            }
            StreamEnd::FinalResponse(response) => Some(Ok(*response)),
        }
    }

    fn unregister(&mut self) {
        let Some(session) = self.session.take() else { return };
        if let Some((id, _)) = session.pusher {
            if self.shared.group.pushers().unregister(&session.node, id) {
                session.leader.reports().on_disconnect(&session.node);
            }
            self.shared.metrics.pushers.with_label_values(&[session.node.role.name()]).dec();
            if !session.leader.pacing().is_shedding() {
                tracing::info!(term = %session.leader.leadership().term(), node = %session.node, "node disconnected");
            }
        }
    }

    /// Returns the next message for the node: a response to a request, or a pushed message.
    async fn serve(&mut self) -> Result<HeartbeatResponse, StreamEnd> {
        if let Some((pushed, answer)) = self.delayed_response.take() {
            return self.next_in_order(pushed, answer);
        }
        match self.next_input().await? {
            // Box the future. Inline, it would enlarge the state of every idle stream.
            StreamInput::Request(request) => Box::pin(self.respond(&request)).await,
            StreamInput::Push(response) => Ok(*response),
        }
    }

    async fn respond(&mut self, request: &HeartbeatRequest) -> Result<HeartbeatResponse, StreamEnd> {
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
            session.last_request_at = started;
            if session.leader.leadership().is_handing_over() {
                return Err(Box::pin(stream_close::term_ended(session, self.shared.view.clone())).await);
            }
        }
        let span = wire::heartbeat_span(request.header.as_ref(), request.sequence);
        let is_handshake = self.session.is_none();
        let mut response = self.answer(request).instrument(span).await?;
        self.introduce(is_handshake, &mut response);
        let ends = response.header.as_ref().is_some_and(|header| header.error.is_some());
        match &self.session {
            Some(session) if ends => {
                let labels = [session.node.role.name(), "error"];
                self.shared.metrics.heartbeats.with_label_values(&labels).inc();
            }
            Some(session) => {
                session.answered.inc();
                session.leader.reports().count_heartbeat();
            }
            None => {}
        }
        let took = self.shared.clock.now().since(started);
        self.shared.metrics.heartbeat_duration.observe(took.as_secs_f64());
        if ends {
            return Err(match &self.session {
                // The leader has begun a handover in the meantime. Wait briefly, to name the successor in the
                // response.
                Some(session) if session.leader.leadership().is_handing_over() => {
                    Box::pin(stream_close::term_ended(session, self.shared.view.clone())).await
                }
                _ => StreamEnd::FinalResponse(Box::new(response)),
            });
        }
        // A node reads the leader's capabilities from the first message, so no push may precede that response.
        match self.pushed.len() {
            pushed if pushed == 0 || is_handshake => Ok(response),
            pushed => self.next_in_order(pushed, Box::new(response)),
        }
    }

    /// Returns the next of `pushed` earlier messages, or `answer` if none is left. The response may depend on
    /// those messages, so they are sent first.
    fn next_in_order(
        &mut self,
        pushed: usize,
        answer: Box<HeartbeatResponse>,
    ) -> Result<HeartbeatResponse, StreamEnd> {
        let Some(left) = pushed.checked_sub(1) else { return Ok(*answer) };
        self.delayed_response = Some((left, answer));
        self.pushed.try_recv().map(|response| *response).map_err(|_| StreamEnd::Closed)
    }

    /// Waits for the next request or pushed message. Fails if the term ends, another stream replaces this
    /// one, or the connection closes.
    async fn next_input(&mut self) -> Result<StreamInput, StreamEnd> {
        let NodeStream { requests, pushed, session, shared, .. } = self;
        let received = match session {
            None => match Box::pin(tokio::time::timeout(FIRST_REQUEST_TIMEOUT, requests.message())).await {
                Ok(received) => received,
                Err(_) => {
                    let why = format!(
                        "the node sent no request within {FIRST_REQUEST_TIMEOUT:?} of opening the stream"
                    );
                    return Err(StreamEnd::Refused(Status::deadline_exceeded(why)));
                }
            },
            Some(session) => {
                let StreamSession { pusher, term_ended, .. } = session;
                let replaced = async {
                    match pusher {
                        Some((_, replaced)) => replaced.await.ok(),
                        None => std::future::pending().await,
                    }
                };
                // Poll requests before the end of the term, because polling the latter takes a lock that all
                // streams share. Leadership is checked again before a request is answered.
                tokio::select! {
                    biased;
                    by = replaced => return Err(stream_close::replaced(session, by)),
                    // The push channel never closes, because this stream holds a sender.
                    Ok(response) = pushed.recv_async() => return Ok(StreamInput::Push(response)),
                    received = requests.message() => received,
                    () = term_ended => {
                        let since = shared.clock.now().since(session.last_request_at);
                        let turn = stream_close::close_delay(since, session.leader.nodes().heartbeat_interval());
                        // Stagger the close, but stop waiting as soon as the node sends a request.
                        drop(Box::pin(tokio::time::timeout(turn, requests.message())).await);
                        return Err(Box::pin(stream_close::term_ended(session, shared.view.clone())).await);
                    }
                }
            }
        };
        received.map_err(StreamEnd::Refused)?.map(StreamInput::Request).ok_or(StreamEnd::Closed)
    }

    /// Adds the replica's identity to the first response, and to the next one after each change.
    fn introduce(&mut self, is_handshake: bool, response: &mut HeartbeatResponse) {
        let changes = self.shared.installations.stored().changes();
        let session = self.session.as_mut();
        let has_changed =
            session.is_some_and(|it| std::mem::replace(&mut it.identity_changes, changes) != changes);
        if let Some(header) = response.header.as_mut().filter(|_| is_handshake || has_changed) {
            let leader =
                self.session.as_ref().map(|it| Arc::clone(&it.leader)).or_else(|| self.shared.leading());
            let (identity, term_age_ms) = self.shared.introduce(leader.as_deref());
            (header.installation, header.lineage) = (identity.installation, identity.lineage);
            header.term_age_ms = term_age_ms;
        }
    }

    async fn answer(&mut self, request: &HeartbeatRequest) -> Result<HeartbeatResponse, StreamEnd> {
        let (header, sent) = limits::check_header(request.header.as_ref()).map_err(StreamEnd::Refused)?;
        let first = self.session.is_none();
        if first {
            let permitted = self.shared.admission.require_node_or_sidecar(&self.caller, &sent);
            self.permitted_keyspace = permitted.map_err(StreamEnd::Refused)?.map(Box::from);
        }
        if let Some(keyspace) = &self.permitted_keyspace {
            admission::check_keyspace(keyspace, request, first).map_err(StreamEnd::Refused)?;
        }
        if first {
            let leading = Box::pin(self.shared.leading_for(request)).await;
            let Some(leader) = leading else { return self.not_leader(request, sent) };
            if let Some((why, refusal)) =
                stream_close::refuse_other_cluster(&self.shared, &leader, &sent, header)
            {
                record_refusal(&leader, &sent, why);
                return Ok(refusal);
            }
            Box::pin(self.shared.lag.admit()).await;
            let node = assign_node_key(&leader, sent, request)?;
            let answered = self.shared.metrics.heartbeats.with_label_values(&[node.role.name(), "ok"]);
            let now = self.shared.clock.now();
            self.session = Some(StreamSession::new(leader, node, sent, answered, now));
        }
        let Some(session) = &mut self.session else { return Err(StreamEnd::Closed) };
        limits::check_term(header, session.leader.leadership().term()).map_err(StreamEnd::Refused)?;
        let node = session.node;
        // A frontend's request does not yet carry the id that this leader has just assigned.
        let in_request =
            if sent.role == Role::Frontend && sent.id.0 == 0 { session.identity.sent } else { sent };
        limits::check_body(request, &if sent.id.0 == 0 { sent } else { node }).map_err(StreamEnd::Refused)?;
        limits::check_node_epoch(request, || session.newest_epoch()).map_err(StreamEnd::Refused)?;
        session.identity.check_message(request, &in_request, &node).map_err(StreamEnd::Refused)?;

        if let Some(stamp) = request.stamp.as_deref().filter(|_| node.role == Role::Datanode) {
            session
                .leader
                .leases()
                .judge_stamp(format_args!("datanode {}", node.id), &wire::decode_stamp(stamp));
        }
        let was_current = session.was_current;
        if let (Some(process), Some(peer)) = (session.identity.process, &request.peer) {
            if session.lock.is_none() {
                session.lock.clone_from(&request.directory_lock);
            }
            session.wait_for_predecessor(process, &peer.addr).await?;
            session.note_abilities(request);
            let admitted = session.leader.registrar().admit_kind(&node, process, session.handshake()).await;
            admitted.map_err(|why| StreamEnd::Refused(admission::refusal(why)))?;
            match session
                .leader
                .registrar()
                .identify(&node, process, &peer.addr, session.handshake(), RECORD_TIMEOUT)
                .await
            {
                ProcessStatus::Current => session.was_current = true,
                ProcessStatus::Waiting => {}
                ProcessStatus::Stale(known) => return Ok(stream_close::stale_response(session, known)),
            }
        }
        if session.was_current && header.installation == session.leader.leadership().installation() {
            session.leader.writer().observe_term(Term(header.term));
        }
        session.check_addresses(&request.dead_addresses);
        self.register();

        let Some(session) = &self.session else { return Err(StreamEnd::Closed) };
        let context = self.context(session.node, session.identity.process, Some(&session.leader));
        let mut response = self.handle(request, &context)?;
        let Some(session) = &mut self.session else { return Err(StreamEnd::Closed) };
        session.settle_kind(was_current).await?;
        if first {
            response.capabilities = supported_capabilities(&request.capabilities);
            response.lane = super::udp_renewal::offer_session(&self.shared, session, request);
        }
        session.sent_lease_ms =
            response.region_lease.as_ref().map_or(session.sent_lease_ms, |it| it.lease_ms);
        if node.role == Role::Datanode {
            response.stamp =
                session.leader.leases().refresh_stamp(&mut session.sent_stamp, self.shared.clock.now());
        }
        response.lane_interval_ms = super::udp_renewal::refresh_pace(session);
        response.stats_interval_ms = session.refresh_stats_interval();
        if self.refresh_config() {
            response.heartbeat_config = self.session.as_ref().map(|session| HeartbeatConfig {
                heartbeat_interval_ms: millis(session.sent_interval),
                retry_interval_ms: millis(RETRY_INTERVAL),
                standby: session.standby.as_deref().map(wire::peer),
                response_deadline_ms: session.sent_deadline_ms,
            });
        }
        Ok(response)
    }

    /// Updates the session's heartbeat interval, response deadline and standby address. Returns whether any changed, in which
    /// case the response must carry the new values.
    fn refresh_config(&mut self) -> bool {
        let Some(session) = &mut self.session else { return false };
        let interval = session.heartbeat_interval();
        let mut news = std::mem::replace(&mut session.sent_interval, interval) != interval;
        let deadline_ms =
            session.leader.pacing().response_deadline().as_millis().try_into().unwrap_or(u32::MAX);
        news |= std::mem::replace(&mut session.sent_deadline_ms, deadline_ms) != deadline_ms;
        if session.standby.is_none() || self.view.has_changed().unwrap_or_default() {
            let queue = self.view.borrow_and_update();
            if queue.standby() != session.standby.as_deref() {
                session.standby = queue.standby().map(str::to_owned);
                news = true;
            }
        }
        news
    }

    /// Answers a probe without creating a session. Runs the normal handler chain, and reports a stalled
    /// election loop as an error.
    fn probe(&self, request: &HeartbeatRequest) -> Result<HeartbeatResponse, StreamEnd> {
        self.shared.admission.require_replica(&self.caller).map_err(StreamEnd::Refused)?;
        let (_, sent) = limits::check_header(request.header.as_ref()).map_err(StreamEnd::Refused)?;
        let leader = self.shared.leading();
        let context = self.context(NodeKey { role: Role::Frontend, ..sent }, None, leader.as_ref());
        let mut response = self.handle(request, &context)?;
        let disruption = *self.shared.disruption.lock();
        response.disrupted_ms = millis(disruption.age(self.shared.clock.now()));
        response.verdict = disruption.leaders_verdict().name().to_owned();
        let lag = self.shared.metrics.lags.get().own.peak();
        response.lag_ms = millis(lag);
        response.stamp =
            leader.as_ref().map(|it| wire::encode_stamp(&it.writer().stamp(self.shared.clock.now())));
        if let Some(leadership) = leader.as_ref().map(|leader| leader.leadership()) {
            let lease = leadership.lease_lengths().granted();
            response.long_lease_ms = if lease > leadership.timing().region_lease { millis(lease) } else { 0 };
            let left = self.shared.metrics.lags.get().own.recovery_left(self.shared.clock.now());
            response.recovery_left_ms = millis(left).try_into().ok();
        }
        let stands_still =
            self.shared.election.as_ref().and_then(|election| election.check_responsive(lag).err());
        if let (Some(why), Some(header)) = (stands_still, &mut response.header) {
            header.error = Some(wire::error(code::STANDS_STILL, why));
        }
        Ok(response)
    }

    fn handle(&self, request: &HeartbeatRequest, context: &Context) -> Result<HeartbeatResponse, StreamEnd> {
        let handled = self.shared.group.handle(request, context);
        handled.map_err(|error| StreamEnd::Refused(Status::internal(error.to_string())))
    }

    /// Registers the stream's pusher, once per stream, on the first accepted message. For a datanode, that is
    /// the first message that identifies its process.
    fn register(&mut self) {
        let Some(session) = self.session.as_mut().filter(|session| session.pusher.is_none()) else { return };
        if session.node.role == Role::Datanode && session.identity.process.is_none() {
            return;
        }
        let process = session.identity.process.unwrap_or_default();
        session.pusher =
            Some(self.shared.group.pushers().register(session.node, process, self.sender.clone()));
        session.leader.reports().on_connect(&session.node);
        self.shared.metrics.pushers.with_label_values(&[session.node.role.name()]).inc();
        if !session.leader.pacing().is_shedding() {
            tracing::info!(term = %session.leader.leadership().term(), node = %session.node, node_epoch = process.epoch, "node connected");
        }
    }

    /// Runs the handler chain without a leader, to build the `NOT_LEADER` response with a leader hint.
    fn not_leader(&self, request: &HeartbeatRequest, sent: NodeKey) -> Result<HeartbeatResponse, StreamEnd> {
        let context = self.context(sent, None, None);
        self.shared.metrics.heartbeats.with_label_values(&[sent.role.name(), "not_leader"]).inc();
        self.handle(request, &context)
    }

    fn context<'a>(
        &'a self,
        node: NodeKey,
        process: Option<Incarnation>,
        leader: Option<&'a Arc<ActiveLeader>>,
    ) -> Context<'a> {
        Context {
            node,
            process,
            leader,
            leader_hint: self.shared.as_ref(),
            clock: self.shared.clock.as_ref(),
            now: self.shared.clock.now(),
            wall_ms: wall_clock_ms(),
            metrics: &self.shared.metrics,
        }
    }
}
