//! A node's session with metasrv: keeps a heartbeat stream to the leader open, and reconnects whenever it
//! ends. Datanodes and frontends share this loop, and differ only in what they send.

use std::ops::ControlFlow;
use std::pin::pin;
use std::time::Duration;

use metasrv_proto::meta::{HeartbeatRequest, HeartbeatResponse};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::back_off::BackOffWaits;
use crate::client::MetaClient;
use crate::error::ClientError;
use crate::heartbeat::{HeartbeatSender, HeartbeatStream};
use crate::heartbeat_schedule::HeartbeatSchedule;
use crate::silent_leader::Suspicion;

/// The role-specific part of a [`NodeSession`], which builds requests and handles responses.
pub trait SessionNode: Send {
    /// The reason for which the node can end its session.
    type End;

    /// Builds the first request of a new stream.
    fn handshake(&mut self) -> HeartbeatRequest;

    /// Builds the heartbeat that is due now.
    fn heartbeat(&mut self) -> HeartbeatRequest;

    /// Waits for a request that must be sent before the next scheduled heartbeat. The future must be cancel
    /// safe.
    fn unscheduled(&mut self) -> impl Future<Output = HeartbeatRequest> + Send {
        std::future::pending()
    }

    /// Called when the leader has accepted a stream. Returns the handler for all responses, including the
    /// first. The handler runs in its own task, so that sending never delays a lease renewal.
    fn opened(&mut self, stream: &HeartbeatStream) -> impl FnMut(HeartbeatResponse) + Send + 'static;

    /// Called when a stream ends or cannot be opened. `next_after` is the delay before reconnecting, or
    /// `None` if the stream never opened. Return `Break` to end the session.
    fn lost(&mut self, error: &ClientError, next_after: Option<Duration>) -> ControlFlow<Self::End>;

    /// Returns a predicate for whether the node must reconnect at once, instead of when its next heartbeat is
    /// due.
    fn is_urgent(&self) -> impl Fn() -> bool + Send + Sync + 'static {
        || false
    }
}

/// Keeps a node connected to the leader, by opening a new heartbeat stream whenever one ends.
pub struct NodeSession<N> {
    client: MetaClient,
    node: N,
    interval: watch::Receiver<Duration>,
    schedule: HeartbeatSchedule,
    waits: BackOffWaits,
}

/// Both halves of a stream to a leader that is deposed or silent. They stay open until a leader has accepted the next stream.
/// A leader that is only slow answers the queued heartbeats long before it answers a new handshake.
struct AbandonedStream {
    _sender: HeartbeatSender,
    receiving: ReceiveTask,
}

impl<N: SessionNode> NodeSession<N> {
    /// Creates a session for `node` that sends a heartbeat every `interval`. The interval may change at any
    /// time.
    pub fn new(client: MetaClient, node: N, interval: watch::Receiver<Duration>) -> NodeSession<N> {
        let waits = client.config().back_off.start();
        let schedule = HeartbeatSchedule::new(*interval.borrow());
        NodeSession { client, node, interval, schedule, waits }
    }

    /// Keeps a stream to the leader open. Returns only when the node ends the session, with the node's
    /// reason.
    pub async fn run(&mut self) -> N::End {
        let mut hinted = false;
        let mut left: Option<AbandonedStream> = None;
        loop {
            let began = Instant::now();
            let handshake = self.node.handshake();
            let (error, wait) = match self.client.heartbeat(handshake).await {
                Ok((sender, stream)) => {
                    if let Some(AbandonedStream { receiving, .. }) = left.take() {
                        receiving.stop().await;
                    }
                    hinted = false;
                    self.waits.reset();
                    let suspicion = stream.suspicion();
                    let (is_urgent, schedule) = (self.node.is_urgent(), self.schedule);
                    stream.rest(move |accepted| reconnect_delay(is_urgent(), schedule, accepted));
                    let (error, halves) = self.run_stream(sender, stream).await;
                    left = matches!(error, ClientError::LeaderChanged { .. } | ClientError::Transport { .. })
                        .then_some(halves);
                    // Reconnect at once if the error identifies the new leader.
                    let wait = match error.names_leader() {
                        true => Duration::ZERO,
                        false => {
                            reconnect_delay(self.node.is_urgent()(), self.schedule, suspicion.accepted())
                        }
                    };
                    (error, Some(wait))
                }
                Err(error) => (error, None),
            };
            if let ControlFlow::Break(end) = self.node.lost(&error, wait) {
                return end;
            }
            if let Some(wait) = wait {
                tokio::time::sleep(wait).await;
                continue;
            }
            // Follow a redirect at once, but back off on a second one in a row. Two replicas may redirect to
            // each other.
            hinted = error.names_leader() && !hinted;
            if !hinted {
                self.waits.wait_since(began).await;
            }
        }
    }

    /// Sends heartbeats and receives responses until the stream fails. Returns the error and both halves of
    /// the stream.
    async fn run_stream(
        &mut self,
        mut sender: HeartbeatSender,
        stream: HeartbeatStream,
    ) -> (ClientError, AbandonedStream) {
        let leader = stream.leader().addr.clone();
        let suspicion = stream.suspicion();
        let (ended_sender, ended) = oneshot::channel();
        let take = self.node.opened(&stream);
        // Dropping the handle aborts the task, so responses on an abandoned stream are not processed.
        let receiving = ReceiveTask(tokio::spawn(receive_responses(stream, take, ended_sender)));
        let error = tokio::select! {
            biased;
            ended = ended => ended.unwrap_or(ClientError::Ended { addr: leader }),
            error = self.send_requests(&mut sender, &suspicion) => error,
        };
        (error, AbandonedStream { _sender: sender, receiving })
    }

    /// Sends requests until sending fails or the leader stops responding, and returns the error.
    async fn send_requests(&mut self, sender: &mut HeartbeatSender, suspicion: &Suspicion) -> ClientError {
        // The interval may have changed while there was no stream.
        let period = *self.interval.borrow_and_update();
        if period != self.schedule.interval() {
            self.schedule.change(period);
        }
        // The handshake counts as a heartbeat.
        self.schedule.beat();
        let mut leave = pin!(suspicion.confirmed(period));
        loop {
            let request = tokio::select! {
                biased;
                error = &mut leave => return error,
                request = self.node.unscheduled() => request,
                Ok(()) = self.interval.changed() => {
                    let period = *self.interval.borrow_and_update();
                    tracing::info!(interval = ?period, "metasrv changed the heartbeat interval");
                    self.schedule.change(period);
                    leave.set(suspicion.confirmed(period));
                    continue;
                }
                () = self.schedule.due() => {
                    self.schedule.beat();
                    self.node.heartbeat()
                }
            };
            if let Err(error) = sender.send(request).await {
                return error;
            }
        }
    }
}

/// Returns the delay before the next stream is opened. `accepted` is the send time of the latest answered
/// request.
fn reconnect_delay(is_urgent: bool, schedule: HeartbeatSchedule, accepted: Option<Instant>) -> Duration {
    if is_urgent { Duration::ZERO } else { schedule.reconnect_after(accepted) }
}

/// Handle of the task that receives a stream's responses. Aborts the task on drop.
struct ReceiveTask(JoinHandle<()>);

impl ReceiveTask {
    /// Aborts the task and waits for its end, so that none of its responses is handled after those of the next stream.
    async fn stop(mut self) {
        self.0.abort();
        let _ = (&mut self.0).await;
    }
}

impl Drop for ReceiveTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Passes each response to the handler until the stream ends, then sends the reason to `ended`.
async fn receive_responses(
    mut stream: HeartbeatStream,
    mut take: impl FnMut(HeartbeatResponse) + Send,
    ended: oneshot::Sender<ClientError>,
) {
    let error = loop {
        match stream.next().await {
            Ok(response) => take(response),
            Err(error) => break error,
        }
    };
    // Sending fails only if the session has already abandoned the stream.
    let _ = ended.send(error);
}
