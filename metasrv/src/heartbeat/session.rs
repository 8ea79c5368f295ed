//! What a node's first message makes of its stream, and what is kept for as long as the stream lasts.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::id::{Incarnation, NodeId, NodeKey, Role};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{Capability, DirectoryLock};
use metasrv_proto::meta::HeartbeatRequest;
use prometheus::IntCounter;
use tonic::Status;

use super::stream_close::End;
use crate::leader::Leader;
use crate::limits::{self, StreamIdentity};
use crate::mailbox::{PusherId, Replaced};

/// Something that a stream waits for beside requests. It is made once for a stream: to begin to wait takes a lock.
type Awaited = Pin<Box<dyn Future<Output = ()> + Send + Sync>>;

/// See the module.
pub struct Session {
    /// The leader of the term that it lasts for.
    pub leader: Arc<Leader>,
    /// The node, with the id it was given.
    pub node: NodeKey,
    /// What later messages must repeat.
    pub fixed: StreamIdentity,
    /// The process was the current one of its node on this stream.
    pub was_current: bool,
    /// The replica that it was told is next to lead.
    pub standby: Option<String>,
    /// When its last request came.
    pub heard_at: BootTime,
    /// The interval that its node was told last; zero: none yet.
    pub told_interval: Duration,
    /// What the process holds in the kernel, as it said when it came.
    pub lock: Option<Box<DirectoryLock>>,
    /// Id of the storage that its regions are in, as it said when it came. Empty: it does not say.
    pub storage: Box<str>,
    /// The boot id and device of that storage, if it is a local file system.
    pub instance: Box<str>,
    /// Whether the process can write past its leases. `None`: an older version.
    pub writes_until_refused: Option<bool>,
    /// That storage refuses older writers.
    pub fences: bool,
    /// It checks the key of each write.
    pub takes_ranges: bool,
    /// The node can decline a split or merge.
    pub checks_take_overs: bool,
    /// The node can list the regions in its storage.
    pub lists_stored_regions: bool,
    /// Its registration, and what tells that another stream took its place.
    pub pusher: Option<(PusherId, Replaced)>,
    /// The term is over. Not to be polled again after that.
    pub term_ended: Awaited,
    /// Counts what was answered.
    pub answered: IntCounter,
}

impl Session {
    /// Of a node that this leader has just heard of.
    pub fn begin(
        leader: Arc<Leader>,
        node: NodeKey,
        sent: NodeKey,
        answered: IntCounter,
        now: BootTime,
    ) -> Session {
        Session {
            term_ended: Box::pin(leader.ended()),
            leader,
            node,
            fixed: StreamIdentity { sent, process: None, begun: false, last_duration_ms: 0 },
            was_current: false,
            standby: None,
            heard_at: now,
            told_interval: Duration::ZERO,
            lock: None,
            storage: Box::default(),
            instance: Box::default(),
            writes_until_refused: None,
            fences: false,
            takes_ranges: false,
            checks_take_overs: false,
            lists_stored_regions: false,
            pusher: None,
            answered,
        }
    }

    /// Waits until this process may take the place of the one before it, where it is new.
    pub async fn make_way(&self, process: Incarnation, addr: &str) -> Result<(), End> {
        if self.was_current {
            return Ok(());
        }
        let way = Box::pin(self.leader.make_way(&self.node, process, addr, self.lock.as_deref())).await;
        way.map_err(|in_use| End::Refused(Status::aborted(in_use.to_string())))
    }

    /// The epoch of the newest process of its node that is known.
    pub fn newest_epoch(&self) -> Option<u64> {
        let known = self.leader.nodes().get(&self.node)?;
        known.holder.newest().map(|process| process.epoch)
    }
}

/// GreptimeDB counts its nodes from 0, which stands for "none" in our calls and records. That node goes by this id here. Were there
/// another one of it, they would be two processes of one node.
const PUBLIC_ZERO: NodeId = NodeId(u32::MAX as u64);

/// The id this stream's node goes by: its own, or for a frontend without one an id from this leader.
pub fn assign(leader: &Leader, sent: NodeKey, first: &HeartbeatRequest) -> Result<NodeKey, End> {
    // Peers that know no more than the public protocol.
    let is_public = first.incarnation_nonce == 0 && first.capabilities.is_empty();
    match sent.role {
        Role::Datanode | Role::Flownode if sent.id.0 == 0 && is_public => {
            Ok(NodeKey { id: PUBLIC_ZERO, ..sent })
        }
        Role::Datanode | Role::Flownode => limits::member_id(&sent).map(|()| sent).map_err(End::Refused),
        Role::Frontend if sent.id.0 == 0 => Ok(NodeKey { id: leader.frontend_id(), ..sent }),
        Role::Frontend if leader.gave_frontend_id(sent.id) => Ok(sent),
        Role::Frontend => Err(End::Refused(limits::foreign_frontend_id(&sent))),
    }
}

/// Those of a node's capabilities that are understood here.
pub fn understood(named: &[i32]) -> Vec<i32> {
    let sets = i32::from(Capability::RegionSets);
    if named.contains(&sets) { vec![sets] } else { Vec::new() }
}
