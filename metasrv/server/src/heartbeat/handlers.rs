//! The heartbeat handler chain: an ordered list of handlers, each of which adds to the response or completes
//! it.
//!
//! | order | handler | purpose |
//! | --- | --- | --- |
//! | 1 | [`CheckLeaderHandler`] | on a standby, responds with `NOT_LEADER` and the leader's address |
//! | 2 | [`ProbeHandler`] | completes a probe, without storing any state |
//! | 3 | [`MailboxHandler`] | delivers instruction replies, and reports failures to open regions to the leader |
//! | | [`EmbeddedHandler`] | each handler that an embedder has added |
//! | 4 | [`KeepLeaseHandler`] | records the node's last activity and address |
//! | 5 | [`CollectStatsHandler`] | collects the stats of the node and its regions |
//! | 6 | [`RegionLeaseHandler`] | records the node's followers and whether it can write, and renews its region leases |
//! | 7 | [`PersistStatsHandler`] | queues stats for the store, in batches |
//!
//! An instruction reply arrives as a heartbeat request without stats. The mailbox handler runs early, and the
//! stats and lease handlers skip such a request.
//!
//! [`KeepLeaseHandler`] looks the node up and locks it, and the later handlers use that lock. They must not look up any node.
//!
//! A handler is synchronous: it does no I/O and does not wait. Store writes go to the write-behind queue.
//! Decisions that need the store go to the leader's registrar.

use std::sync::Arc;

use metasrv_base::metrics::Metrics;
use metasrv_base::wire;
use metasrv_control::ActiveLeader;
use metasrv_core::id::{ClusterId, Incarnation, NodeId, NodeKey, Role, Term};
use metasrv_core::stats::NodeStat;
use metasrv_core::time::{BootTime, Clock};
use metasrv_leader::mailbox::{HeartbeatMailbox, OPEN_REGIONS, Pushers};
use metasrv_leader::{FollowerReply, LockedNode};
use metasrv_proto::admin::KeyspaceRules;
use metasrv_proto::code;
use metasrv_proto::meta::mailbox_message::Payload;
use metasrv_proto::meta::{HeartbeatRequest, HeartbeatResponse, MailboxMessage, RegionLease, ResponseHeader};

use crate::election::observer::KnownLeader;
use crate::heartbeat::embedded::EmbeddedHandler;

pub use crate::heartbeat::collect_stats::CollectStatsHandler;
pub use crate::heartbeat::region_lease::RegionLeaseHandler;

/// The state that a handler can access besides the request. Shared values are borrowed, because cloning an
/// `Arc` for each heartbeat would cause contention between cores.
pub struct Context<'a> {
    /// The node that sent the request. Fixed by the first message of its stream.
    pub node: NodeKey,
    /// The node's process. `None` until the node identifies it, as in the bare handshake of a GreptimeDB
    /// peer.
    pub process: Option<Incarnation>,
    /// This replica's leader state. `None` on a standby.
    pub leader: Option<&'a Arc<ActiveLeader>>,
    /// Provides the leader hint for nodes that have contacted a standby.
    pub leader_hint: &'a dyn LeaderHint,
    /// The source of `now`. Each leadership check reads this clock again.
    pub clock: &'a dyn Clock,
    /// Time at which handling of the request started.
    pub now: BootTime,
    /// Wall-clock time in milliseconds since the Unix epoch, for display only.
    pub wall_ms: u64,
    /// The replica's metrics.
    pub metrics: &'a Metrics,
}

/// Provides the current leader's address, for redirecting nodes.
pub trait LeaderHint: Send + Sync {
    /// Returns the address and term of the known leader, if that is another replica.
    fn leader(&self) -> Option<KnownLeader>;
}

/// A [`LeaderHint`] that never knows a leader.
pub struct NoLeaderHint;

impl LeaderHint for NoLeaderHint {
    fn leader(&self) -> Option<KnownLeader> {
        None
    }
}

/// The results that the handlers collect for one request. Converted into the response.
#[derive(Default)]
pub struct HeartbeatAccumulator<'a> {
    /// The sender, once a heartbeat with its address has been recorded. Locked until the response is complete.
    pub node: Option<LockedNode<'a>>,
    /// Header of the response. If it carries an error, the stream closes after the response.
    pub header: ResponseHeader,
    /// The node's stats, if the request carried any.
    pub stat: Option<NodeStat>,
    /// The region leases granted in this response.
    pub region_lease: Option<RegionLease>,
    /// An instruction to send with this response.
    pub mailbox_message: Option<Box<MailboxMessage>>,
    /// Whether the response requests the node's full list of regions.
    pub list_regions: bool,
    /// The requests that follow from the node's write health.
    pub health: metasrv_leader::HealthReply,
    /// Whether the node came back with another storage.
    pub storage_changed: bool,
    /// Whether the node must report which of its leases are valid.
    pub lease_report_wanted: bool,
    /// The reason why the node's process is not ready, if it has asked.
    pub not_ready: String,
    /// The rules of a sidecar's keyspace.
    pub keyspace_rules: Option<Box<KeyspaceRules>>,
    /// The response to the node's report of its followers.
    pub followers: FollowerReply,
}

impl HeartbeatAccumulator<'_> {
    fn into_response(self, sequence: u64) -> HeartbeatResponse {
        HeartbeatResponse {
            header: Some(self.header),
            mailbox_message: self.mailbox_message,
            region_lease: self.region_lease,
            heartbeat_config: None,
            sequence,
            list_regions: self.list_regions,
            storage_checks_wanted: self.health.checks_wanted,
            readiness_withdrawn: self.health.is_readiness_withdrawn,
            storage_changed: self.storage_changed,
            lease_report_wanted: self.lease_report_wanted,
            not_ready: self.not_ready,
            keyspace_rules: self.keyspace_rules,
            list_followers: self.followers.needs_list,
            followers_ready: self.followers.is_ready,
            ..HeartbeatResponse::default()
        }
    }
}

/// Whether the handler chain continues after a handler.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HandleControl {
    /// Run the next handler.
    Continue,
    /// The response is complete: skip the remaining handlers.
    Done,
}

/// A failure of a heartbeat handler. Closes the stream with an internal error.
#[derive(Debug, thiserror::Error)]
#[error("heartbeat handler {handler}: {why}")]
pub struct HandlerError {
    /// Name of the handler that failed.
    pub handler: &'static str,
    /// Description of the failure.
    pub why: String,
}

/// One step of the heartbeat handler chain.
pub trait HeartbeatHandler: Send + Sync {
    /// Returns the handler's name. Read once, when the handler is added.
    fn name(&self) -> &'static str;

    /// Returns whether the handler runs for nodes of this role.
    fn is_acceptable(&self, role: Role) -> bool;

    /// Processes one request, and adds the results to `accumulator`.
    ///
    /// # Errors
    /// A [`HandlerError`] closes this node's stream and affects no other.
    fn handle<'a>(
        &self,
        request: &HeartbeatRequest,
        context: &Context<'a>,
        accumulator: &mut HeartbeatAccumulator<'a>,
    ) -> Result<HandleControl, HandlerError>;
}

struct NamedHandler {
    name: &'static str,
    handler: Box<dyn HeartbeatHandler>,
}

/// The ordered heartbeat handlers, with the pushers of connected nodes and the instruction mailbox.
pub struct HeartbeatHandlerGroup {
    handlers: Vec<NamedHandler>,
    pushers: Arc<Pushers>,
    mailbox: Arc<HeartbeatMailbox>,
}

impl HeartbeatHandlerGroup {
    /// Creates a group with the built-in handlers.
    pub fn standard() -> HeartbeatHandlerGroup {
        let pushers = Arc::new(Pushers::default());
        let mailbox = Arc::new(HeartbeatMailbox::new(Arc::clone(&pushers)));
        let mut group =
            HeartbeatHandlerGroup { handlers: Vec::new(), pushers, mailbox: Arc::clone(&mailbox) };
        group.push_back(Box::new(CheckLeaderHandler));
        group.push_back(Box::new(ProbeHandler));
        group.push_back(Box::new(MailboxHandler::new(Arc::clone(&mailbox))));
        group.push_back(Box::new(KeepLeaseHandler));
        group.push_back(Box::new(CollectStatsHandler));
        group.push_back(Box::new(RegionLeaseHandler::new(mailbox)));
        group.push_back(Box::new(PersistStatsHandler));
        group
    }

    fn push_back(&mut self, handler: Box<dyn HeartbeatHandler>) {
        self.handlers.push(NamedHandler { name: handler.name(), handler });
    }

    /// Adds an embedder's handlers. They run before any state of the node changes, so a datanode whose heartbeats they
    /// keep rejecting is declared lost, instead of holding leases that never reach it.
    #[must_use]
    pub fn with_embedded(mut self, handlers: &[EmbeddedHandler]) -> HeartbeatHandlerGroup {
        let at = self.position(KeepLeaseHandler.name());
        let named = handlers.iter().map(|it| NamedHandler { name: it.name(), handler: Box::new(it.clone()) });
        self.handlers.splice(at..at, named);
        self
    }

    /// Inserts a handler before the one called `name`.
    #[cfg(test)]
    pub(super) fn add_before(&mut self, name: &str, handler: Box<dyn HeartbeatHandler>) {
        self.handlers.insert(self.position(name), NamedHandler { name: handler.name(), handler });
    }

    fn position(&self, name: &str) -> usize {
        self.handlers.iter().take_while(|named| named.name != name).count()
    }

    /// Returns the names of the handlers, in execution order.
    pub fn names(&self) -> Vec<&'static str> {
        self.handlers.iter().map(|named| named.name).collect()
    }

    /// Returns the registry for pushing messages to connected nodes.
    pub fn pushers(&self) -> &Arc<Pushers> {
        &self.pushers
    }

    /// Returns the mailbox that sends instructions to nodes and matches their replies.
    pub fn mailbox(&self) -> &Arc<HeartbeatMailbox> {
        &self.mailbox
    }

    /// Runs the handler chain for one request, and returns the response.
    ///
    /// # Errors
    /// Returns the first [`HandlerError`].
    pub fn handle(
        &self,
        request: &HeartbeatRequest,
        context: &Context,
    ) -> Result<HeartbeatResponse, HandlerError> {
        let mut accumulator = HeartbeatAccumulator::default();
        if let Some(leader) = context.leader {
            accumulator.header = leader.leadership().header(&context.node);
        }
        for named in self.handlers.iter().filter(|named| named.handler.is_acceptable(context.node.role)) {
            if named.handler.handle(request, context, &mut accumulator)? == HandleControl::Done {
                break;
            }
        }
        Ok(accumulator.into_response(request.sequence))
    }
}

/// Completes the response with a `NOT_LEADER` error unless this replica currently leads. In embedded mode the
/// only replica always leads.
pub struct CheckLeaderHandler;

impl HeartbeatHandler for CheckLeaderHandler {
    fn name(&self) -> &'static str {
        "CheckLeader"
    }

    fn is_acceptable(&self, _: Role) -> bool {
        true
    }

    fn handle(
        &self,
        _: &HeartbeatRequest,
        context: &Context,
        accumulator: &mut HeartbeatAccumulator,
    ) -> Result<HandleControl, HandlerError> {
        Ok(check_leadership(context, accumulator))
    }
}

/// Returns `Continue` if this replica currently leads. Otherwise sets a `NOT_LEADER` error and the leader
/// hint in the header, and returns `Done`.
pub(super) fn check_leadership(context: &Context, accumulator: &mut HeartbeatAccumulator) -> HandleControl {
    if context.leader.is_some_and(|leader| leader.leadership().leads(context.clock.now())) {
        return HandleControl::Continue;
    }
    let known = context.leader_hint.leader();
    let known = known.as_ref();
    let installation = accumulator.header.installation;
    accumulator.header =
        wire::response_header(&context.node, known.map_or(Term(0), |known| known.term), installation);
    accumulator.header.leader = known.map(|known| wire::peer(&known.addr));
    accumulator.header.error = Some(wire::error(
        code::NOT_LEADER,
        match known {
            Some(known) => format!("this replica does not lead; {} at {} does", known.name, known.addr),
            None => "this replica does not lead, and knows of no leader".to_owned(),
        },
    ));
    HandleControl::Done
}

/// Records each node's last activity and address, and persists them so that a new leader knows every node.
///
/// The record is queued at once for a new, moved or restarted node, and otherwise at most once per region lease.
/// The write-behind queue keeps only the latest value per node, so there is never one store write per heartbeat.
pub struct KeepLeaseHandler;

impl HeartbeatHandler for KeepLeaseHandler {
    fn name(&self) -> &'static str {
        "KeepLease"
    }

    fn is_acceptable(&self, _: Role) -> bool {
        true
    }

    fn handle<'a>(
        &self,
        request: &HeartbeatRequest,
        context: &Context<'a>,
        accumulator: &mut HeartbeatAccumulator<'a>,
    ) -> Result<HandleControl, HandlerError> {
        // A bare handshake or an instruction reply carries no address. The next stats request does.
        let (Some(leader), Some(peer)) = (context.leader, &request.peer) else {
            return Ok(HandleControl::Continue);
        };
        accumulator.node = Some(leader.reports().on_heartbeat(
            &context.node,
            context.process,
            &peer.addr,
            request.info.as_deref(),
            context.now,
            context.wall_ms,
        ));
        Ok(HandleControl::Continue)
    }
}

/// Delivers instruction replies to the mailbox. The mailbox ignores a late reply that no caller awaits.
pub struct MailboxHandler {
    mailbox: Arc<HeartbeatMailbox>,
}

impl MailboxHandler {
    /// Creates a handler that delivers replies to `mailbox`.
    pub fn new(mailbox: Arc<HeartbeatMailbox>) -> MailboxHandler {
        MailboxHandler { mailbox }
    }
}

impl HeartbeatHandler for MailboxHandler {
    fn name(&self) -> &'static str {
        "Mailbox"
    }

    fn is_acceptable(&self, _: Role) -> bool {
        true
    }

    fn handle(
        &self,
        request: &HeartbeatRequest,
        context: &Context,
        _: &mut HeartbeatAccumulator,
    ) -> Result<HandleControl, HandlerError> {
        if let Some(message) = &request.mailbox_message {
            if let (OPEN_REGIONS, Some(Payload::InstructionReply(reply))) =
                (message.subject.as_str(), &message.payload)
                && let (Some(leader), Some(process)) = (context.leader, context.process)
            {
                leader.opener().record_open_outcomes(&context.node, process, &reply.outcomes);
            }
            let awaited = self.mailbox.deliver_reply(&context.node, message.as_ref().clone());
            let outcome = if awaited { "reply" } else { "reply_unawaited" };
            context.metrics.mailbox_messages.with_label_values(&[outcome]).inc();
        }
        Ok(HandleControl::Continue)
    }
}

/// Appends the request's stats to the node's cache. The cache is flushed to the write-behind queue in one
/// batch when it is full, or when a newer process of the node appears.
pub struct PersistStatsHandler;

impl HeartbeatHandler for PersistStatsHandler {
    fn name(&self) -> &'static str {
        "PersistStats"
    }

    fn is_acceptable(&self, role: Role) -> bool {
        role == Role::Datanode
    }

    fn handle(
        &self,
        _: &HeartbeatRequest,
        context: &Context,
        accumulator: &mut HeartbeatAccumulator,
    ) -> Result<HandleControl, HandlerError> {
        let (Some(leader), Some(process)) = (context.leader, context.process) else {
            return Ok(HandleControl::Continue);
        };
        if let (Some(node), Some(stat)) = (&mut accumulator.node, accumulator.stat.take()) {
            leader.reports().persist_stat(node, process, stat);
        }
        Ok(HandleControl::Continue)
    }
}

/// Completes the response to a probe. Successive probes check different shards of the leader's node map. A
/// locked shard is reported as `STANDS_STILL`, because a shard that stays locked blocks the heartbeats of its
/// nodes.
pub struct ProbeHandler;

impl HeartbeatHandler for ProbeHandler {
    fn name(&self) -> &'static str {
        "Probe"
    }

    fn is_acceptable(&self, role: Role) -> bool {
        role == Role::Frontend
    }

    fn handle(
        &self,
        request: &HeartbeatRequest,
        context: &Context,
        accumulator: &mut HeartbeatAccumulator,
    ) -> Result<HandleControl, HandlerError> {
        if !request.probe {
            return Ok(HandleControl::Continue);
        }
        let anybody = NodeKey::datanode(ClusterId(0), NodeId(request.sequence));
        if context.leader.as_ref().is_some_and(|leader| leader.nodes().is_locked(&anybody)) {
            let why = "a shard of the node table is locked".to_owned();
            accumulator.header.error = Some(wire::error(code::STANDS_STILL, why));
        }
        Ok(HandleControl::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_handlers_stand_in_their_order() {
        let group = HeartbeatHandlerGroup::standard();
        let order =
            ["CheckLeader", "Probe", "Mailbox", "KeepLease", "CollectStats", "RegionLease", "PersistStats"];
        assert_eq!(group.names(), order);
    }

    #[test]
    fn an_embedders_handlers_keep_their_order_before_the_lease_is_recorded() {
        let handlers = ["KeepLease", "Second"].map(|name| EmbeddedHandler::new(name, |_| Ok(())));
        let group = HeartbeatHandlerGroup::standard().with_embedded(&handlers);
        assert_eq!(group.names()[2..6], ["Mailbox", "KeepLease", "Second", "KeepLease"]);
    }
}
