//! Per-stream state, created from a node's first heartbeat and kept until the stream ends.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_base::limits::{self, StreamIdentity};
use metasrv_control::ActiveLeader;
use metasrv_core::id::{Incarnation, NodeId, NodeKey, Role};
use metasrv_core::time::BootTime;
use metasrv_leader::mailbox::{PusherId, ReplacementReceiver};
use metasrv_leader::{Abilities, Handshake, Leader};
use metasrv_proto::admin::{Capability, DirectoryLock};
use metasrv_proto::meta::HeartbeatRequest;
use prometheus::IntCounter;
use tonic::Status;

use super::stream_close::StreamEnd;
use super::udp_renewal::LaneSession;

/// A future that a stream polls alongside its requests. Created once per stream, because registering a waiter
/// takes a lock.
type BoxedSignal = Pin<Box<dyn Future<Output = ()> + Send + Sync>>;

/// The state of one node's heartbeat stream under one leader.
pub struct StreamSession {
    /// The leader that accepted the stream. The session ends with its term.
    pub leader: Arc<ActiveLeader>,
    /// The node's key, including any id that the leader assigned.
    pub node: NodeKey,
    /// The count of changes of the replica's identity at the last response.
    pub identity_changes: u64,
    /// Identity fields that later messages on the stream must repeat.
    pub identity: StreamIdentity,
    /// Whether the process has been accepted on this stream as its node's current process.
    pub was_current: bool,
    /// Address of the next leader, as last sent to the node.
    pub standby: Option<String>,
    /// Arrival time of the node's last request.
    pub last_request_at: BootTime,
    /// The heartbeat interval last sent to the node. Zero if none has been sent.
    pub sent_interval: Duration,
    /// The length of the lease last sent to the node, in milliseconds. Zero if none has been sent.
    pub sent_lease_ms: u64,
    /// The revision in the stamp last sent to the node.
    pub sent_stamp: Option<u64>,
    /// Whether the node has last reported that its configured addresses lead to no replica.
    pub has_dead_addresses: bool,
    /// The response deadline last sent to the node, in milliseconds.
    pub sent_deadline_ms: u32,
    /// The interval between lists of changed statistics that was last sent to the node.
    pub sent_stats_interval_ms: u32,
    /// The directory lock that the process reported in its handshake.
    pub lock: Option<Box<DirectoryLock>>,
    /// Id of the storage that holds the node's regions, from the handshake. Empty if not reported.
    pub storage: Box<str>,
    /// Boot id and device of the node's storage, if that is a local file system.
    pub instance: Box<str>,
    /// The storage's URL or path.
    pub location: Box<str>,
    /// Id of the storage that the node's storage was copied from.
    pub copy_of: Box<str>,
    /// The process's display name if it is a sidecar.
    sidecar_name: Option<Box<str>>,
    /// Whether the node's storage is a bucket.
    pub is_bucket: bool,
    /// Whether the node can use the catalog of its storage.
    pub has_catalog: bool,
    /// Whether the process can keep writing after its leases expire. `None` if its handshake does not say.
    pub writes_until_refused: Option<bool>,
    /// The abilities that the process has declared.
    pub abilities: Abilities,
    /// Whether the node can report a region's hottest key.
    pub reports_hot_keys: bool,
    /// The UDP renewal session, if the handshake response offered one.
    pub lane: Option<LaneSession>,
    /// The stream's pusher id, and a receiver that fires when another stream replaces this one.
    pub pusher: Option<(PusherId, ReplacementReceiver)>,
    /// Resolves when the leader's term ends. Must not be polled after that.
    pub term_ended: BoxedSignal,
    /// Counter of successfully answered heartbeats.
    pub answered: IntCounter,
}

impl StreamSession {
    /// Returns the heartbeat interval for this node.
    pub fn heartbeat_interval(&self) -> Duration {
        if self.node.role != Role::Datanode {
            return self.leader.nodes().heartbeat_interval();
        }
        let lease =
            Duration::from_millis(self.sent_lease_ms).max(self.leader.leadership().timing().region_lease);
        self.leader.pacing().heartbeat_interval_for(lease)
    }

    /// Raises or clears the warning of a node whose configured addresses lead to no replica.
    pub fn check_addresses(&mut self, dead_addresses: &str) {
        let had_dead = std::mem::replace(&mut self.has_dead_addresses, !dead_addresses.is_empty());
        let found = &self.leader.metrics().found;
        if self.has_dead_addresses {
            let what = format!(
                "no replica is at {dead_addresses:?}, so the datanode would not find metasrv after a restart"
            );
            found.raise(Kind::StaleAddresses, &self.node.to_string(), &what, self.last_request_at);
        } else if had_dead || self.pusher.is_none() {
            found.clear(Kind::StaleAddresses, &self.node.to_string());
        }
    }

    /// Creates the session for a stream's first request. `sent` is the node key as it appears in that
    /// request.
    pub fn new(
        leader: Arc<ActiveLeader>,
        node: NodeKey,
        sent: NodeKey,
        answered: IntCounter,
        now: BootTime,
    ) -> StreamSession {
        StreamSession {
            term_ended: Box::pin(leader.leadership().ended()),
            leader,
            node,
            identity: StreamIdentity { sent, process: None, begun: false, last_duration_ms: 0 },
            was_current: false,
            standby: None,
            last_request_at: now,
            sent_interval: Duration::ZERO,
            sent_lease_ms: 0,
            sent_stamp: None,
            has_dead_addresses: false,
            sent_deadline_ms: 0,
            sent_stats_interval_ms: 0,
            identity_changes: 0,
            lock: None,
            storage: Box::default(),
            instance: Box::default(),
            location: Box::default(),
            copy_of: Box::default(),
            sidecar_name: None,
            is_bucket: false,
            has_catalog: false,
            writes_until_refused: None,
            abilities: Abilities::default(),
            reports_hot_keys: false,
            lane: None,
            pusher: None,
            answered,
        }
    }

    /// Waits until a new process may replace the node's previous process. Fails if the previous one is still
    /// serving.
    pub async fn wait_for_predecessor(&self, process: Incarnation, addr: &str) -> Result<(), StreamEnd> {
        if self.was_current {
            return Ok(());
        }
        let way = Box::pin(self.leader.registrar().wait_for_predecessor(
            &self.node,
            process,
            addr,
            self.lock.as_deref(),
        ))
        .await;
        way.map_err(|in_use| StreamEnd::Refused(Status::aborted(in_use.to_string())))
    }

    /// Checks the process against the kind of its storage, which a process that has just become current may change. Call this
    /// after the handlers, and before the response: a change of the kind then either sees the stream, or is seen here.
    pub async fn settle_kind(&self, was_current: bool) -> Result<(), StreamEnd> {
        if self.was_current && !was_current && self.node.role == Role::Datanode {
            Box::pin(self.leader.fencing().note_connected(&self.node)).await;
        }
        let checked = self.leader.registrar().check_kind(&self.node, self.handshake());
        checked.map_err(|why| StreamEnd::Refused(super::admission::refusal(why)))
    }

    /// Returns the interval between lists of changed statistics, if the node must be told a new one.
    pub fn refresh_stats_interval(&mut self) -> Option<u32> {
        let ms = self.leader.pacing().stats_interval().as_millis().try_into().unwrap_or(u32::MAX);
        let is_new = std::mem::replace(&mut self.sent_stats_interval_ms, ms) != ms;
        (is_new && self.node.role == Role::Datanode).then_some(ms)
    }

    /// Returns the epoch of the node's newest known process.
    pub fn newest_epoch(&self) -> Option<u64> {
        let known = self.leader.nodes().get(&self.node)?;
        known.process.holder().newest().map(|process| process.epoch)
    }
}

/// The id used for a GreptimeDB node with id 0. GreptimeDB numbers nodes from 0, which means "none" in
/// metasrv's API and records. A node that really has this id would be treated as another process of the same
/// node.
const ZERO_ID_ALIAS: NodeId = NodeId(u32::MAX as u64);

/// Returns the node key for a stream. A node keeps its own id, and a frontend without an id gets one from
/// this leader.
pub fn assign_node_key(
    leader: &Leader,
    sent: NodeKey,
    first: &HeartbeatRequest,
) -> Result<NodeKey, StreamEnd> {
    // A peer with no nonce and no capabilities implements only the public GreptimeDB protocol.
    let is_public = first.incarnation_nonce == 0 && first.capabilities.is_empty();
    match sent.role {
        Role::Datanode | Role::Flownode if sent.id.0 == 0 && is_public => {
            Ok(NodeKey { id: ZERO_ID_ALIAS, ..sent })
        }
        Role::Datanode | Role::Flownode => {
            limits::check_member_id(&sent).map(|()| sent).map_err(StreamEnd::Refused)
        }
        Role::Frontend if sent.id.0 == 0 => {
            Ok(NodeKey { id: leader.reports().allocate_frontend_id(), ..sent })
        }
        Role::Frontend if leader.reports().is_issued_frontend_id(sent.id) => Ok(sent),
        Role::Frontend => Err(StreamEnd::Refused(limits::foreign_frontend_id(&sent))),
    }
}

impl StreamSession {
    /// Notes the capabilities and the storage that a handshake reports.
    pub fn note_abilities(&mut self, request: &HeartbeatRequest) {
        let has = |capability: Capability| request.capabilities.contains(&i32::from(capability));
        self.abilities.supports_ranges |= has(Capability::KeyRanges);
        self.abilities.checks_take_overs |= has(Capability::ChecksTakeOvers);
        self.abilities.lists_stored_regions |= has(Capability::ListsStoredRegions);
        self.abilities.takes_followers |= has(Capability::Followers);
        self.reports_hot_keys |= has(Capability::HotKeys);
        self.has_catalog |= has(Capability::Catalog);
        if let Some(storage) = &request.storage {
            self.storage = storage.id.as_str().into();
            self.instance = storage.instance.as_str().into();
            self.location = storage.location.as_str().into();
            self.copy_of = storage.copy_of.as_str().into();
            self.writes_until_refused = storage.writes_until_refused;
            self.abilities.fences = storage.fences && !storage.id.is_empty();
            self.is_bucket = storage.is_bucket;
        }
        if let Some((info, peer)) = request.info.as_ref().zip(request.peer.as_ref()) {
            let hosts = [&*info.host, &*info.hostname, &*peer.addr];
            self.sidecar_name =
                metasrv_base::format::sidecar_name(&info.keyspaces, &self.storage, hosts).map(Into::into);
        }
    }

    /// Returns what the process has reported on this stream.
    pub fn handshake(&self) -> Handshake<'_> {
        Handshake {
            lock: self.lock.as_deref(),
            storage: &self.storage,
            instance: &self.instance,
            writes_until_refused: self.writes_until_refused,
            abilities: self.abilities,
            reports_hot_keys: self.reports_hot_keys,
            location: &self.location,
            copy_of: &self.copy_of,
            is_bucket: self.is_bucket,
            has_catalog: self.has_catalog,
            sidecar_name: self.sidecar_name.as_deref(),
        }
    }
}

/// Returns the capabilities in `named` that this server confirms in its handshake response.
pub fn supported_capabilities(named: &[i32]) -> Vec<i32> {
    [
        Capability::RegionSets,
        Capability::Followers,
        Capability::HotKeys,
        Capability::LanePace,
        Capability::DigestHandshake,
    ]
    .map(i32::from)
    .into_iter()
    .filter(|it| named.contains(it))
    .collect()
}
