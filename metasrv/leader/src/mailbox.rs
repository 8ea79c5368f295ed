//! Sends instructions to nodes and receives their replies, both over the heartbeat streams.
//!
//! Each connected node has one pusher, which holds the sending half of the node's response stream.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dashmap::DashMap;
use metasrv_base::clock::wall_clock_ms;
use metasrv_core::id::{Incarnation, NodeKey, Role};
use metasrv_proto::meta::{HeartbeatResponse, MailboxMessage, ResponseHeader, mailbox_message};
use tokio::sync::oneshot;

/// Subject of an instruction to open regions. No caller waits for the reply: the leader itself processes the
/// failures in it.
pub const OPEN_REGIONS: &str = "open regions";

/// Subject of the instruction to follow regions.
pub const FOLLOW_REGIONS: &str = "follow_regions";

/// The reason why an instruction got no reply.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MailboxError {
    /// The instruction was not sent.
    #[error("cannot send an instruction to {node:#}: {why}")]
    NotSent {
        /// The node that the instruction was addressed to.
        node: NodeKey,
        /// The reason why the instruction could not be queued on the node's stream.
        why: PushError,
    },
    /// The instruction was sent, but no reply arrived in time. The node may or may not have executed it.
    #[error("{node:#} did not reply within {waited:?}, and may or may not have executed the instruction")]
    TimedOut {
        /// The node that the instruction was sent to.
        node: NodeKey,
        /// Time spent waiting for the reply.
        waited: Duration,
    },
}

struct PendingReply {
    node: NodeKey,
    reply: oneshot::Sender<MailboxMessage>,
}

/// Sends messages to nodes and matches replies to them by message id.
pub struct HeartbeatMailbox {
    pushers: Arc<Pushers>,
    pending: DashMap<u64, PendingReply>,
    next_id: AtomicU64,
}

impl HeartbeatMailbox {
    /// Creates a mailbox that sends through `pushers`. Message ids start at a random number, so that a late
    /// reply to another leader's message is not mistaken for a reply to this mailbox.
    pub fn new(pushers: Arc<Pushers>) -> HeartbeatMailbox {
        let first = u64::from(rand::random::<u32>()) << 24;
        HeartbeatMailbox { pushers, pending: DashMap::new(), next_id: AtomicU64::new(first) }
    }

    /// Builds a message to `node` with a new id.
    pub fn new_message(
        &self,
        node: &NodeKey,
        subject: &str,
        payload: mailbox_message::Payload,
    ) -> MailboxMessage {
        MailboxMessage {
            id: self.next_id.fetch_add(1, Ordering::Relaxed),
            subject: subject.to_owned(),
            from: "metasrv".to_owned(),
            to: node.to_string(),
            timestamp_millis: i64::try_from(wall_clock_ms()).unwrap_or(i64::MAX),
            payload: Some(payload),
            header: None,
        }
    }

    /// Sends a message to one node and waits for its reply.
    ///
    /// # Errors
    /// [`MailboxError::NotSent`] if the node is not connected or does not read its stream.
    /// [`MailboxError::TimedOut`] if no reply arrives in time. A later reply is ignored.
    pub async fn send(
        &self,
        node: &NodeKey,
        header: ResponseHeader,
        message: MailboxMessage,
        timeout: Duration,
    ) -> Result<MailboxMessage, MailboxError> {
        let id = message.id;
        let (reply, replied) = oneshot::channel();
        self.pending.insert(id, PendingReply { node: *node, reply });
        let _forget = PendingReplyGuard { mailbox: self, id };
        self.push(node, header, message)?;
        match tokio::time::timeout(timeout, replied).await {
            Ok(Ok(message)) => Ok(message),
            Ok(Err(_)) | Err(_) => Err(MailboxError::TimedOut { node: *node, waited: timeout }),
        }
    }

    /// Sends a message to one node without waiting for a reply. The effect shows in the node's later
    /// heartbeats.
    ///
    /// # Errors
    /// [`MailboxError::NotSent`] if the node is not connected or does not read its stream.
    pub fn push(
        &self,
        node: &NodeKey,
        header: ResponseHeader,
        message: MailboxMessage,
    ) -> Result<(), MailboxError> {
        let response = HeartbeatResponse {
            header: Some(header),
            mailbox_message: Some(Box::new(message)),
            ..HeartbeatResponse::default()
        };
        self.pushers.push(node, response).map_err(|why| MailboxError::NotSent { node: *node, why })
    }

    /// Returns the response streams of all connected nodes.
    pub fn pushers(&self) -> &Arc<Pushers> {
        &self.pushers
    }

    /// Sends a message to every connected node with the given role. `header` builds the response header for
    /// each node. Returns the number of nodes for which the message was queued.
    pub fn broadcast(
        &self,
        role: Role,
        header: impl Fn(&NodeKey) -> ResponseHeader,
        subject: &str,
        payload: &mailbox_message::Payload,
    ) -> usize {
        let nodes = self.pushers.nodes(role);
        nodes
            .iter()
            .filter(|node| {
                self.push(node, header(node), self.new_message(node, subject, payload.clone())).is_ok()
            })
            .count()
    }

    /// Delivers a node's reply to the waiting sender. Returns `false` if no sender is waiting, or if the
    /// message was sent to a different node.
    pub fn deliver_reply(&self, node: &NodeKey, message: MailboxMessage) -> bool {
        let Some((_, pending)) = self.pending.remove_if(&message.id, |_, pending| pending.node == *node)
        else {
            return false;
        };
        pending.reply.send(message).is_ok()
    }

    /// Returns the number of messages that are waiting for a reply.
    pub fn pending_count(&self) -> usize {
        self.pending.len()
    }
}

/// Removes a pending message when its sender stops waiting, including on cancellation.
struct PendingReplyGuard<'a> {
    mailbox: &'a HeartbeatMailbox,
    id: u64,
}

impl Drop for PendingReplyGuard<'_> {
    fn drop(&mut self) {
        self.mailbox.pending.remove(&self.id);
    }
}

/// A response queued for a node. Boxed, because a channel keeps its peak capacity allocated.
pub type PushedResponse = Box<HeartbeatResponse>;

/// The sending half of a node's heartbeat response stream.
pub type ResponseSender = flume::Sender<PushedResponse>;

/// Identifies one stream registration, so that the end of an old stream never unregisters a newer stream of
/// the same node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PusherId(u64);

/// Notifies a stream that a newer stream of the same node has replaced it. Yields the process that opened the
/// newer stream.
pub type ReplacementReceiver = oneshot::Receiver<Incarnation>;

/// The reason why a response could not be queued on a node's stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PushError {
    /// The node has no stream to this replica.
    #[error("not connected")]
    NotConnected,
    /// The node's stream is full, because the node is not reading its responses.
    #[error("the node is not reading its heartbeat responses")]
    Busy,
}

struct Pusher {
    id: PusherId,
    sender: ResponseSender,
    process: Incarnation,
    replaced: Option<oneshot::Sender<Incarnation>>,
}

impl Drop for Pusher {
    fn drop(&mut self) {
        // A pusher that its own stream unregisters was not replaced, so no notification is sent.
        self.replaced.take();
    }
}

/// The response streams of all connected nodes. Sending never blocks and holds no lock.
#[derive(Default)]
pub struct Pushers {
    by_node: DashMap<NodeKey, Pusher>,
    next: AtomicU64,
}

impl Pushers {
    /// Registers the stream for sending to `node`. An earlier stream of the node is replaced and notified.
    pub fn register(
        &self,
        node: NodeKey,
        process: Incarnation,
        sender: ResponseSender,
    ) -> (PusherId, ReplacementReceiver) {
        let id = PusherId(self.next.fetch_add(1, Ordering::Relaxed));
        let (replaced, told) = oneshot::channel();
        let pusher = Pusher { id, sender, process, replaced: Some(replaced) };
        if let Some(mut before) = self.by_node.insert(node, pusher)
            && let Some(replaced) = before.replaced.take()
        {
            // The replaced stream may have ended already.
            let _ = replaced.send(process);
        }
        (id, told)
    }

    /// Removes the registration `id` if it is still the node's current one. Returns whether it was removed.
    pub fn unregister(&self, node: &NodeKey, id: PusherId) -> bool {
        self.by_node.remove_if(node, |_, pusher| pusher.id == id).is_some()
    }

    /// Queues a response on the node's stream.
    ///
    /// # Errors
    /// [`PushError::NotConnected`] if the node has no stream. [`PushError::Busy`] if the stream is full.
    pub fn push(&self, node: &NodeKey, response: HeartbeatResponse) -> Result<(), PushError> {
        let sender =
            self.by_node.get(node).map(|pusher| pusher.sender.clone()).ok_or(PushError::NotConnected)?;
        sender.try_send(Box::new(response)).map_err(|refused| match refused {
            flume::TrySendError::Full(_) => PushError::Busy,
            flume::TrySendError::Disconnected(_) => PushError::NotConnected,
        })
    }

    /// Returns the number of messages that wait on the node's stream, or `None` if the node has no stream.
    pub fn queued(&self, node: &NodeKey) -> Option<usize> {
        self.by_node.get(node).map(|pusher| pusher.sender.len())
    }

    /// Returns the process that is connected as `node`, if any.
    pub fn process(&self, node: &NodeKey) -> Option<Incarnation> {
        self.by_node.get(node).map(|pusher| pusher.process)
    }

    /// Returns the id of the process's stream to this replica, or `None` if the process is not connected.
    pub fn stream_id(&self, node: &NodeKey, process: Incarnation) -> Option<u64> {
        self.by_node.get(node).filter(|pusher| pusher.process == process).map(|pusher| pusher.id.0)
    }

    /// Returns whether the node has a stream to this replica.
    pub fn is_connected(&self, node: &NodeKey) -> bool {
        self.by_node.contains_key(node)
    }

    /// Returns the connected nodes that have the given role.
    pub fn nodes(&self, role: Role) -> Vec<NodeKey> {
        self.by_node.iter().map(|entry| *entry.key()).filter(|node| node.role == role).collect()
    }

    /// Returns the number of connected nodes.
    pub fn len(&self) -> usize {
        self.by_node.len()
    }

    /// Returns whether no node is connected.
    pub fn is_empty(&self) -> bool {
        self.by_node.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use metasrv_core::id::{ClusterId, Incarnation, NodeId};

    use super::*;

    fn node(id: u64) -> NodeKey {
        NodeKey::datanode(ClusterId(0), NodeId(id))
    }

    fn json(text: &str) -> mailbox_message::Payload {
        mailbox_message::Payload::Json(text.to_owned())
    }

    fn mailbox() -> (Arc<Pushers>, Arc<HeartbeatMailbox>) {
        let pushers = Arc::new(Pushers::default());
        (Arc::clone(&pushers), Arc::new(HeartbeatMailbox::new(pushers)))
    }

    #[tokio::test]
    async fn a_message_resolves_with_the_reply_of_the_node_it_was_sent_to() {
        let (pushers, mailbox) = mailbox();
        let (sender, stream) = flume::bounded(4);
        let _registered = pushers.register(node(1), Incarnation::default(), sender);
        let message = mailbox.new_message(&node(1), "test", json("ping"));
        let sending = {
            let mailbox = Arc::clone(&mailbox);
            tokio::spawn(async move {
                mailbox.send(&node(1), ResponseHeader::default(), message, Duration::from_secs(5)).await
            })
        };
        let Ok(pushed) = stream.recv_async().await else { panic!("nothing was pushed") };
        let id = pushed.mailbox_message.map(|message| message.id).unwrap_or_default();
        let reply = MailboxMessage { id, payload: Some(json("pong")), ..MailboxMessage::default() };
        assert!(!mailbox.deliver_reply(&node(2), reply.clone()), "another node's reply counts for nothing");
        assert!(mailbox.deliver_reply(&node(1), reply.clone()));
        assert_eq!(sending.await.unwrap(), Ok(reply.clone()));
        assert!(!mailbox.deliver_reply(&node(1), reply), "a repeated reply changes nothing");
        assert_eq!(mailbox.pending_count(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_message_without_reply_times_out_and_is_forgotten() {
        let (pushers, mailbox) = mailbox();
        let (sender, _stream) = flume::bounded(4);
        let _registered = pushers.register(node(1), Incarnation::default(), sender);
        let message = mailbox.new_message(&node(1), "test", json("ping"));
        let id = message.id;
        let result = mailbox.send(&node(1), ResponseHeader::default(), message, Duration::from_secs(5)).await;
        assert!(matches!(result, Err(MailboxError::TimedOut { .. })));
        assert!(
            !mailbox.deliver_reply(&node(1), MailboxMessage { id, ..MailboxMessage::default() }),
            "too late"
        );
        assert_eq!(mailbox.pending_count(), 0);
    }

    #[tokio::test]
    async fn a_node_without_stream_is_not_connected() {
        let (_, mailbox) = mailbox();
        let message = mailbox.new_message(&node(1), "test", json("ping"));
        let result = mailbox.send(&node(1), ResponseHeader::default(), message, Duration::from_secs(5)).await;
        assert_eq!(result, Err(MailboxError::NotSent { node: node(1), why: PushError::NotConnected }));
        assert_eq!(mailbox.pending_count(), 0);
    }

    #[tokio::test]
    async fn a_broadcast_reaches_the_nodes_of_its_role_only() {
        let (pushers, mailbox) = mailbox();
        let (datanode, to_datanode) = flume::bounded(4);
        let (frontend, to_frontend) = flume::bounded(4);
        let frontend_key = NodeKey { role: Role::Frontend, cluster: ClusterId(0), id: NodeId(1) };
        let _first = pushers.register(node(1), Incarnation::default(), datanode);
        let _second = pushers.register(frontend_key, Incarnation::default(), frontend);
        let reached =
            mailbox.broadcast(Role::Frontend, |_| ResponseHeader::default(), "test", &json("routes"));
        assert_eq!(reached, 1);
        assert!(to_frontend.recv_async().await.is_ok());
        assert!(to_datanode.try_recv().is_err());
    }

    fn process(epoch: u64) -> Incarnation {
        Incarnation { epoch, nonce: 0 }
    }

    #[tokio::test]
    async fn the_end_of_an_old_stream_leaves_the_newer_one_registered() {
        let pushers = Pushers::default();
        let (old, _old_end) = flume::bounded(1);
        let (new, new_end) = flume::bounded(1);
        let (old_id, told) = pushers.register(node(1), process(1), old);
        let (_, _kept) = pushers.register(node(1), process(2), new);
        assert_eq!(told.await, Ok(process(2)), "the old stream learns by whom it was replaced");
        assert!(!pushers.unregister(&node(1), old_id));
        assert_eq!(pushers.push(&node(1), HeartbeatResponse::default()), Ok(()));
        assert!(new_end.recv_async().await.is_ok());
    }

    #[tokio::test]
    async fn a_node_that_does_not_read_is_busy_and_delays_nobody() {
        let pushers = Pushers::default();
        let (stalled, _never_read) = flume::bounded(1);
        let (fine, read) = flume::bounded(1);
        let _first = pushers.register(node(1), process(1), stalled);
        let _second = pushers.register(node(2), process(1), fine);
        assert_eq!(pushers.push(&node(1), HeartbeatResponse::default()), Ok(()));
        assert_eq!(pushers.push(&node(1), HeartbeatResponse::default()), Err(PushError::Busy));
        assert_eq!(pushers.push(&node(2), HeartbeatResponse::default()), Ok(()));
        assert!(read.recv_async().await.is_ok());
        assert_eq!(pushers.push(&node(3), HeartbeatResponse::default()), Err(PushError::NotConnected));
    }
}
