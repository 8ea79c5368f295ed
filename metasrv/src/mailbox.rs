//! Instructions to nodes, and their replies. Both travel on the heartbeat streams.
//!
//! The way back to each connected node: one pusher per node, the sending half of its stream's responses.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dashmap::DashMap;
use metasrv_core::id::{Incarnation, NodeKey, Role};
use metasrv_proto::meta::{HeartbeatResponse, MailboxMessage, ResponseHeader, mailbox_message};
use tokio::sync::oneshot;

use crate::clock::wall_clock_ms;

/// Subject of the order to open regions whose reply nobody waits for: what a node could not open is heard by the leader.
pub const OPEN_REGIONS: &str = "open regions";

/// Why an instruction has no reply.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MailboxError {
    /// It was not sent.
    #[error("{node}: {why}")]
    NotSent {
        /// To whom.
        node: NodeKey,
        /// Why not.
        why: PushError,
    },
    /// It was sent; whether it was carried out is unknown.
    #[error("{node} did not reply within {waited:?}; whether it carried the instruction out is unknown")]
    TimedOut {
        /// To whom.
        node: NodeKey,
        /// How long the reply was waited for.
        waited: Duration,
    },
}

struct Pending {
    node: NodeKey,
    reply: oneshot::Sender<MailboxMessage>,
}

/// Sends messages to nodes and resolves each with its reply.
pub struct HeartbeatMailbox {
    pushers: Arc<Pushers>,
    pending: DashMap<u64, Pending>,
    next_id: AtomicU64,
}

impl HeartbeatMailbox {
    /// A mailbox over these pushers. Ids begin at a random number, so that a late reply to another leader's
    /// message is not taken for a reply to one of ours.
    pub fn new(pushers: Arc<Pushers>) -> HeartbeatMailbox {
        let first = u64::from(rand::random::<u32>()) << 24;
        HeartbeatMailbox { pushers, pending: DashMap::new(), next_id: AtomicU64::new(first) }
    }

    /// A message of ours, with an id of its own.
    pub fn message(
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

    /// Pushes a message to one node and waits for its reply.
    ///
    /// # Errors
    /// [`MailboxError::NotSent`] where the node is not connected or does not read, [`MailboxError::TimedOut`]
    /// where no reply came in time: a reply that comes later changes nothing.
    pub async fn send(
        &self,
        node: &NodeKey,
        header: ResponseHeader,
        message: MailboxMessage,
        timeout: Duration,
    ) -> Result<MailboxMessage, MailboxError> {
        let id = message.id;
        let (reply, replied) = oneshot::channel();
        self.pending.insert(id, Pending { node: *node, reply });
        let _forget = Forget { mailbox: self, id };
        self.push(node, header, message)?;
        match tokio::time::timeout(timeout, replied).await {
            Ok(Ok(message)) => Ok(message),
            Ok(Err(_)) | Err(_) => Err(MailboxError::TimedOut { node: *node, waited: timeout }),
        }
    }

    /// Pushes a message to one node and waits for nothing: what it caused shows in the node's reports.
    ///
    /// # Errors
    /// [`MailboxError::NotSent`] where the node is not connected or does not read.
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

    /// The way to each connected node.
    pub fn pushers(&self) -> &Arc<Pushers> {
        &self.pushers
    }

    /// Pushes a message to every connected node of a role; `header` makes each one's header. Says to how many.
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
                self.push(node, header(node), self.message(node, subject, payload.clone())).is_ok()
            })
            .count()
    }

    /// Takes a reply. `false` where nobody waits for it, or where it comes from another node than it was sent to.
    pub fn reply(&self, node: &NodeKey, message: MailboxMessage) -> bool {
        let Some((_, pending)) = self.pending.remove_if(&message.id, |_, pending| pending.node == *node)
        else {
            return false;
        };
        pending.reply.send(message).is_ok()
    }

    /// How many replies are waited for.
    pub fn waiting(&self) -> usize {
        self.pending.len()
    }
}

/// Forgets a message when its sender stops waiting, also when it is cancelled.
struct Forget<'a> {
    mailbox: &'a HeartbeatMailbox,
    id: u64,
}

impl Drop for Forget<'_> {
    fn drop(&mut self) {
        self.mailbox.pending.remove(&self.id);
    }
}

/// What is pushed to a node. Boxed, because a channel keeps the room that it once needed.
pub type PushedResponse = Box<HeartbeatResponse>;

/// The way to a node's stream.
pub type ResponseSender = flume::Sender<PushedResponse>;

/// The identity of one registration: the end of an old stream never unregisters a newer stream of the same node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PusherId(u64);

/// Tells a stream which process of its node has registered another stream since.
pub type Replaced = oneshot::Receiver<Incarnation>;

/// Why a response was not handed to a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PushError {
    /// The node has no stream to this replica.
    #[error("not connected")]
    NotConnected,
    /// Its stream is full: the node does not read.
    #[error("busy: the node does not read its responses")]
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
        // A pusher that is unregistered by its own stream has nobody left to tell.
        self.replaced.take();
    }
}

/// Every connected node's pusher. No lock is held while sending, and sending never waits.
#[derive(Default)]
pub struct Pushers {
    by_node: DashMap<NodeKey, Pusher>,
    next: AtomicU64,
}

impl Pushers {
    /// Makes this stream the one that reaches the node, in the place of any before it, which is told.
    pub fn register(
        &self,
        node: NodeKey,
        process: Incarnation,
        sender: ResponseSender,
    ) -> (PusherId, Replaced) {
        let id = PusherId(self.next.fetch_add(1, Ordering::Relaxed));
        let (replaced, told) = oneshot::channel();
        let pusher = Pusher { id, sender, process, replaced: Some(replaced) };
        if let Some(mut before) = self.by_node.insert(node, pusher)
            && let Some(replaced) = before.replaced.take()
        {
            // The stream may have ended meanwhile; then nobody listens.
            let _ = replaced.send(process);
        }
        (id, told)
    }

    /// Removes this registration, if it still is the node's; says whether it was.
    pub fn unregister(&self, node: &NodeKey, id: PusherId) -> bool {
        self.by_node.remove_if(node, |_, pusher| pusher.id == id).is_some()
    }

    /// Hands a response to the node's stream.
    ///
    /// # Errors
    /// [`PushError::NotConnected`] without a stream, [`PushError::Busy`] where it is full.
    pub fn push(&self, node: &NodeKey, response: HeartbeatResponse) -> Result<(), PushError> {
        let sender =
            self.by_node.get(node).map(|pusher| pusher.sender.clone()).ok_or(PushError::NotConnected)?;
        sender.try_send(Box::new(response)).map_err(|refused| match refused {
            flume::TrySendError::Full(_) => PushError::Busy,
            flume::TrySendError::Disconnected(_) => PushError::NotConnected,
        })
    }

    /// The process that is connected as this node.
    pub fn process(&self, node: &NodeKey) -> Option<Incarnation> {
        self.by_node.get(node).map(|pusher| pusher.process)
    }

    /// Names the stream of this process to this replica. `None`: it has none.
    pub fn stream(&self, node: &NodeKey, process: Incarnation) -> Option<u64> {
        self.by_node.get(node).filter(|pusher| pusher.process == process).map(|pusher| pusher.id.0)
    }

    /// Whether the node has a stream to this replica.
    pub fn is_connected(&self, node: &NodeKey) -> bool {
        self.by_node.contains_key(node)
    }

    /// The connected nodes of a role.
    pub fn nodes(&self, role: Role) -> Vec<NodeKey> {
        self.by_node.iter().map(|entry| *entry.key()).filter(|node| node.role == role).collect()
    }

    /// How many nodes are connected.
    pub fn len(&self) -> usize {
        self.by_node.len()
    }

    /// Whether no node is connected.
    pub fn is_empty(&self) -> bool {
        self.by_node.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metasrv_core::id::{ClusterId, Incarnation, NodeId};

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
        let message = mailbox.message(&node(1), "test", json("ping"));
        let sending = {
            let mailbox = Arc::clone(&mailbox);
            tokio::spawn(async move {
                mailbox.send(&node(1), ResponseHeader::default(), message, Duration::from_secs(5)).await
            })
        };
        let Ok(pushed) = stream.recv_async().await else { panic!("nothing was pushed") };
        let id = pushed.mailbox_message.map(|message| message.id).unwrap_or_default();
        let reply = MailboxMessage { id, payload: Some(json("pong")), ..MailboxMessage::default() };
        assert!(!mailbox.reply(&node(2), reply.clone()), "another node's reply counts for nothing");
        assert!(mailbox.reply(&node(1), reply.clone()));
        assert_eq!(sending.await.unwrap(), Ok(reply.clone()));
        assert!(!mailbox.reply(&node(1), reply), "a repeated reply changes nothing");
        assert_eq!(mailbox.waiting(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_message_without_reply_times_out_and_is_forgotten() {
        let (pushers, mailbox) = mailbox();
        let (sender, _stream) = flume::bounded(4);
        let _registered = pushers.register(node(1), Incarnation::default(), sender);
        let message = mailbox.message(&node(1), "test", json("ping"));
        let id = message.id;
        let result = mailbox.send(&node(1), ResponseHeader::default(), message, Duration::from_secs(5)).await;
        assert!(matches!(result, Err(MailboxError::TimedOut { .. })));
        assert!(!mailbox.reply(&node(1), MailboxMessage { id, ..MailboxMessage::default() }), "too late");
        assert_eq!(mailbox.waiting(), 0);
    }

    #[tokio::test]
    async fn a_node_without_stream_is_not_connected() {
        let (_, mailbox) = mailbox();
        let message = mailbox.message(&node(1), "test", json("ping"));
        let result = mailbox.send(&node(1), ResponseHeader::default(), message, Duration::from_secs(5)).await;
        assert_eq!(result, Err(MailboxError::NotSent { node: node(1), why: PushError::NotConnected }));
        assert_eq!(mailbox.waiting(), 0);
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
}

#[cfg(test)]
mod pusher_tests {
    use super::*;
    use metasrv_core::id::{ClusterId, NodeId};

    fn node(id: u64) -> NodeKey {
        NodeKey::datanode(ClusterId(0), NodeId(id))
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
