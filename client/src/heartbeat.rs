//! A single heartbeat stream: the handshake, and the sending and receiving halves.
//!
//! [`MetaClient::heartbeat`] awaits the first response before it returns, so that a redirect or a stale
//! process is reported as its error. A stream that fails, ends or reports a lower term is closed for good,
//! and later messages on it are ignored.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use metasrv_core::identity::Identity;
use metasrv_proto::admin::LaneOffer;
use metasrv_proto::meta::heartbeat_client::HeartbeatClient;
use metasrv_proto::meta::{HeartbeatRequest, HeartbeatResponse};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tracing::debug;

use crate::channels::PooledChannel;
use crate::client::{Leader, MetaClient};
use crate::error::{ClientError, sent_by_peer};
use crate::silent_leader::{Suspicion, UnansweredRequests};

/// Capacity of the queue of outgoing requests. A node usually sends one heartbeat per second, plus replies to
/// instructions. A full queue means that the peer has not read for seconds, and the next send then times out.
const REQUEST_QUEUE_CAPACITY: usize = 16;

impl MetaClient {
    /// Opens a heartbeat stream to the leader, discovering the leader if needed. Sends `handshake` as the
    /// first request, with its header and sequence number filled in. The returned stream yields the response
    /// to the handshake first.
    ///
    /// This is a low-level API that does not reconnect. [`FrontendTask`](crate::FrontendTask) and the
    /// datanode SDK manage their streams themselves.
    ///
    /// # Errors
    /// Fails within the `handshake` timeout, or earlier if another replica becomes leader. The timeout is longer
    /// in a large fleet, and if earlier responses were slow or missing. After a failure, the next call follows the replica's redirect,
    /// or discovers the leader again. After a timeout, it also tries a new connection to the same leader.
    pub async fn heartbeat(
        &self,
        mut handshake: HeartbeatRequest,
    ) -> Result<(HeartbeatSender, HeartbeatStream), ClientError> {
        self.choose_cluster().await?;
        let (silent, mut retry) = (self.replace_silent(None), None);
        let leader = match self.leader() {
            Some(leader) => leader,
            None => match self.guess_leader().await {
                Some((successor, failed_term)) => {
                    retry = silent.filter(|it| it.addr != successor.addr).map(|it| (it, handshake.clone()));
                    handshake.failed_term = failed_term;
                    successor
                }
                None => self.ask_leader().await?,
            },
        };
        let lent = self.channels().get(&leader.addr)?;
        let limit = self.config().timeouts.handshake + self.lag().allowance() + self.lag().leaders_deadline();
        let opened = tokio::select! {
            biased;
            opened = self.open_stream(&leader, &lent, handshake) => opened,
            Some(opened) = self.retry_silent_leader(retry) => {
                // Whatever has cut the stream may have cut the idle connection to the standby too.
                self.channels().evict(&lent);
                return Ok(opened);
            }
            () = tokio::time::sleep(limit) => {
                let why = format!("no response to the handshake within {limit:?}");
                return Err(self.abandon_stream(&leader, why));
            }
            other = self.wait_for_other_leader(&leader) => {
                self.channels().evict(&lent);
                return Err(ClientError::LeaderChanged { addr: other.addr, term: other.term });
            }
        };
        if let Err(error) = &opened {
            self.handle_stream_error(error, &leader, &lent);
        }
        opened
    }

    /// Sends the handshake to a leader whose stream fell silent, on a new connection. A firewall that has lost its state
    /// drops the packets of existing connections only.
    async fn retry_silent_leader(
        &self,
        retry: Option<(Leader, HeartbeatRequest)>,
    ) -> Option<(HeartbeatSender, HeartbeatStream)> {
        let (leader, handshake) = retry?;
        let lent = self.channels().get(&leader.addr).ok()?;
        let opened = Box::pin(self.open_stream(&leader, &lent, handshake)).await;
        opened.inspect_err(|_| self.channels().evict(&lent)).ok()
    }

    async fn open_stream(
        &self,
        leader: &Leader,
        lent: &PooledChannel,
        handshake: HeartbeatRequest,
    ) -> Result<(HeartbeatSender, HeartbeatStream), ClientError> {
        let largest = self.config().max_message_bytes;
        let mut stub = HeartbeatClient::new(lent.channel.clone())
            .max_decoding_message_size(largest)
            .max_encoding_message_size(largest);
        let (requests, queue) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
        let unanswered = UnansweredRequests::new();
        let mut sender = HeartbeatSender {
            client: self.clone(),
            requests,
            sequence: 0,
            send_timeout: self.config().timeouts.send,
            addr: leader.addr.clone(),
            unanswered: unanswered.clone(),
        };
        sender.send(handshake).await?;
        let responses = stub.heartbeat(ReceiverStream::new(queue)).await;
        let responses =
            responses.map_err(|status| ClientError::transport(&leader.addr, &status))?.into_inner();
        let mut stream = HeartbeatStream {
            client: self.clone(),
            leader: leader.clone(),
            connection: lent.clone(),
            first: None,
            identity: Identity::UNKNOWN,
            responses: Some(responses),
            disconnected: false,
            unanswered,
        };
        let first = stream.receive().await?;
        stream.identity =
            first.header.as_ref().map_or_default(|it| Identity::new(it.installation, it.lineage));
        stream.first = Some(first);
        stream.leader.term = stream.leader.term.max(self.highest_term());
        self.set_leader(stream.leader.clone());
        debug!(leader = leader.addr, term = stream.leader.term, "heartbeat stream opened");
        Ok((sender, stream))
    }

    /// Evicts the connection to the leader after a stream has timed out, and returns the stream's error. The pool may have
    /// another connection than the stream's, which is no more likely to work.
    ///
    /// If the leader has set a response deadline, the node retries that leader and polls the standbys meanwhile. Discovery
    /// would wait at standbys that may be overloaded too, and a leader that has caught up would count that time as silence.
    pub(crate) fn abandon_stream(&self, leader: &Leader, why: String) -> ClientError {
        self.lag().record_timeout();
        self.channels().evict_address(&leader.addr);
        if !self.lag().has_leaders_deadline() {
            self.forget_leader(leader);
            self.replace_silent(Some(leader.clone()));
        }
        ClientError::Transport { addr: leader.addr.clone(), why }
    }

    /// Updates the cached leader and the connection pool after a stream has failed with `error`.
    pub(crate) fn handle_stream_error(&self, error: &ClientError, leader: &Leader, lent: &PooledChannel) {
        match error {
            ClientError::NotLeader { leader: named, term, .. } => {
                self.forget_leader(leader);
                if let Some(named) = named.as_deref().filter(|named| *named != leader.addr) {
                    self.hint(named, *term);
                }
            }
            ClientError::StaleIncarnation { .. } | ClientError::Superseded { .. } => {}
            _ => {
                self.forget_leader(leader);
                self.channels().evict(lent);
            }
        }
    }
}

/// The sending half of a heartbeat stream, returned by [`MetaClient::heartbeat`].
pub struct HeartbeatSender {
    client: MetaClient,
    requests: mpsc::Sender<HeartbeatRequest>,
    sequence: u64,
    send_timeout: Duration,
    addr: String,
    unanswered: UnansweredRequests,
}

impl HeartbeatSender {
    /// Fills in the request's header and sequence number, and queues it for sending. Returns the sequence
    /// number.
    ///
    /// # Errors
    /// The stream has ended, or the `send` timeout passed because the peer is not reading. Drop the stream
    /// after any error.
    pub async fn send(&mut self, mut request: HeartbeatRequest) -> Result<u64, ClientError> {
        request.header = Some(self.client.request_header());
        request.sequence = self.sequence + 1;
        // Record the request before queueing it, so that a peer that has stopped reading is suspected too.
        self.unanswered.record_sent(request.sequence);
        match tokio::time::timeout(self.send_timeout, self.requests.send(request)).await {
            Ok(Ok(())) => {
                self.sequence += 1;
                Ok(self.sequence)
            }
            Ok(Err(_)) => Err(ClientError::Ended { addr: self.addr.clone() }),
            Err(_) => {
                let why = format!(
                    "the leader stopped reading the stream: a request was blocked for {:?}",
                    self.send_timeout
                );
                Err(ClientError::Transport { addr: self.addr.clone(), why })
            }
        }
    }

    /// Returns the sequence number of the last request that was sent.
    pub fn sequence(&self) -> u64 {
        self.sequence
    }
}

/// The receiving half of a heartbeat stream, returned by [`MetaClient::heartbeat`].
pub struct HeartbeatStream {
    client: MetaClient,
    leader: Leader,
    connection: PooledChannel,
    first: Option<HeartbeatResponse>,
    identity: Identity,
    /// The gRPC response stream, or `None` after the first error.
    responses: Option<Streaming<HeartbeatResponse>>,
    /// Whether the connection broke without a status from the server.
    disconnected: bool,
    unanswered: UnansweredRequests,
}

impl HeartbeatStream {
    /// Waits for the next response. The first one is the response to the handshake. This method is cancel
    /// safe.
    ///
    /// # Errors
    /// Any error closes the stream, and later calls return [`ClientError::Ended`]. The client then finds the
    /// leader again for the next stream.
    pub async fn next(&mut self) -> Result<HeartbeatResponse, ClientError> {
        if let Some(first) = self.first.take() {
            return Ok(first);
        }
        let received = self.receive().await;
        if let Err(error) = &received
            && self.responses.take().is_some()
        {
            self.client.handle_stream_error(error, &self.leader, &self.connection);
            if self.disconnected {
                self.client.record_disconnect(&self.leader);
            }
        }
        received
    }

    /// Returns the leader that this stream is connected to.
    pub fn leader(&self) -> &Leader {
        &self.leader
    }

    /// Returns the identity of the leader that has accepted this stream.
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// Returns the UDP renewal offer in the first response, and the leader's term. Returns `None` once
    /// [`HeartbeatStream::next`] has consumed that response.
    #[doc(hidden)]
    pub fn lane(&self) -> Option<(LaneOffer, u64)> {
        let first = self.first.as_ref()?;
        Some((first.lane?, first.header.as_ref()?.term))
    }

    /// Delays the report of a closed connection. `wait` computes the delay from the send time of the latest
    /// answered request.
    ///
    /// A node that need not reconnect yet thereby leaves CPU time to nodes that must.
    #[doc(hidden)]
    pub fn rest(&self, wait: impl Fn(Option<Instant>) -> Duration + Send + Sync + 'static) {
        let unanswered = self.unanswered.clone();
        self.connection.deferred_close.set_delay(move || wait(unanswered.accepted()));
    }

    /// Returns a monitor that detects when this stream's leader stops responding.
    pub fn suspicion(&self) -> Suspicion {
        Suspicion::new(self.client.clone(), self.leader.clone(), self.unanswered.clone())
    }

    async fn receive(&mut self) -> Result<HeartbeatResponse, ClientError> {
        let addr = &self.leader.addr;
        let ended = || ClientError::Ended { addr: addr.clone() };
        let responses = self.responses.as_mut().ok_or_else(ended)?;
        let response = match responses.message().await {
            Ok(Some(response)) => response,
            Ok(None) => return Err(ended()),
            Err(status) => {
                self.disconnected = !sent_by_peer(&status);
                return Err(ClientError::transport(addr, &status));
            }
        };
        self.client.check_header(addr, addr, response.header.as_ref())?;
        if self.unanswered.record_response(&response)
            && let Some(sent) = self.unanswered.accepted()
        {
            self.client.lag().record_response(sent.elapsed());
            let term = response.header.as_ref().map_or(0, |header| header.term);
            self.client.record_leader_contact(Leader { addr: addr.clone(), term }, sent);
        }
        if let Some(config) = &response.heartbeat_config {
            self.client.lag().set_deadline(config.response_deadline_ms);
        }
        self.client.track_standby(addr, &response);
        Ok(response)
    }
}

/// Returns the wall-clock time in milliseconds since the Unix epoch. It is used only to order the processes
/// of a node (`node_epoch`).
pub fn wall_clock_ms() -> u64 {
    let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_1970.as_millis()).unwrap_or(u64::MAX)
}
