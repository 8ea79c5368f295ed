//! A locked node, and the observations that the control loop records in it.

use std::ops::Deref;
use std::sync::Arc;

use dashmap::mapref::one::RefMut;
use metasrv_core::id::{NodeKey, RegionId};
use metasrv_core::impairment::PortSurvey;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::KeyspaceRules;

use super::node::Node;
use super::port::ProbeState;
use super::write_health::{PortCheck, Standing};

/// A node that cannot change until this is dropped. Other crates can read it, and call the operations of this type
/// and of the leader's parts.
///
/// The lock is shared with other nodes, so its holder must not look up any node.
pub struct LockedNode<'a>(pub(crate) RefMut<'a, NodeKey, Box<Node>>);

impl Deref for LockedNode<'_> {
    type Target = Node;

    fn deref(&self) -> &Node {
        &self.0
    }
}

impl LockedNode<'_> {
    /// Returns the node's key.
    pub fn key(&self) -> &NodeKey {
        self.0.key()
    }

    /// Returns the key, and the node for changes.
    pub(crate) fn open(&mut self) -> (&NodeKey, &mut Node) {
        let (key, node) = self.0.pair_mut();
        (key, node)
    }

    /// Records that the event with this id has reported the node as lost.
    pub fn record_loss(&mut self, event: u64, now: BootTime) {
        self.0.history.record_loss(now);
        self.0.liveness.record_presence(Some(event));
    }

    /// Records that a lost node sends heartbeats again.
    pub fn record_return(&mut self, now: BootTime) {
        self.0.history.record_return(now);
        self.0.liveness.record_presence(None);
    }

    /// Records that moves to the node keep failing. It then waits for balancing as after a loss.
    pub fn record_failed_moves(&mut self, now: BootTime) {
        self.0.history.record_loss(now);
        self.0.history.record_return(now);
    }

    /// Records that a new process before `until` is an announced restart, and not a loss.
    pub fn announce_restart(&mut self, until: BootTime) {
        self.0.history.announce_restart(until);
    }

    /// Records that a failover is about to move a region here. If only silence on its port has marked `from` as lost,
    /// the same evidence does not count against this node before `trusted_until`.
    pub fn expect_failover(&mut self, region: RegionId, from: NodeKey, trusted_until: Option<BootTime>) {
        self.0.regions.expect_failover(region, from);
        trusted_until.into_iter().for_each(|until| self.0.liveness.trust_until(until));
    }

    /// Records what a probe for a crash has shown about the recorded process.
    pub fn record_port_state(&mut self, port: ProbeState) {
        let process = self.process.current();
        let before = self.0.liveness.record_probe(process, port);
        if matches!(port, ProbeState::Accepting | ProbeState::Responsive) {
            self.0.health.record_reached_port();
        }
        if (before == ProbeState::Unknown) != (port == ProbeState::Unknown) {
            self.0.stored_lease.expedite();
        }
    }

    /// Records a probe after the heartbeats have stopped: `None` if the port refused it, and otherwise whether
    /// something running has answered.
    pub fn record_absence_probe(&mut self, is_open: Option<bool>) {
        let process = self.process.current();
        self.0.liveness.record_absence_probe(process, is_open);
    }

    /// Records a routine probe of a serving datanode, and adds it to the `survey` of its cluster.
    pub fn record_port_check(&mut self, check: PortCheck, survey: &mut PortSurvey, now: BootTime) {
        let process = self.process.current();
        self.0.liveness.record_serving_probe(process, check.has_responded);
        self.0.health.record_probe(check, survey, now);
    }

    /// Schedules the next routine probe.
    pub fn schedule_probe(&mut self, at: BootTime) {
        self.0.health.schedule_probe(at);
    }

    /// Ends the probation for a fault that began after `since`, which an outage of the storage explains.
    pub fn excuse(&mut self, since: BootTime) {
        self.0.health.excuse(since);
    }

    /// Starts or stops requesting current storage checks in heartbeat responses.
    pub fn request_checks(&mut self, is_wanted: bool) {
        self.0.health.request_checks(is_wanted);
    }

    /// Records the judgement of an application's process.
    pub fn judge(&mut self, standing: Standing) {
        self.0.health.judge(standing);
    }

    /// Sets what a sidecar is told of its keyspace's rules. Returns whether that has changed.
    pub fn set_keyspace_rules(&mut self, rules: &Arc<KeyspaceRules>) -> bool {
        self.0.health.set_keyspace_rules(rules)
    }

    /// Forgets the load of the regions that have moved away.
    pub fn prune_loads(&mut self) {
        let node = self.open().1;
        node.load.prune(&node.regions);
    }
}
