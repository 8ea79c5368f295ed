//! Decides whether a refused connection means that a datanode's process has ended, or that a firewall rejects
//! this replica.
//!
//! | the port refuses, and | result |
//! | --- | --- |
//! | heartbeats keep arriving | the port is unknown, and `port_unreachable` is raised |
//! | the stream has ended, and this leader has reached the port before | the process has ended |
//! | there is no stream, and only an earlier leader has reached the port | the process has ended, once this leader has reached some other port |
//!
//! A firewall may reject only some ports. If several refuse, the last rule therefore waits until all
//! datanodes have had time to connect.

use std::collections::BTreeMap;

use metasrv_base::conditions::Kind;
use metasrv_core::id::{Incarnation, NodeKey};
use metasrv_core::time::BootTime;

use super::ProbeOutcome;
use metasrv_leader::{Leader, Node, ProbeState};

/// Number of heartbeats after a failed probe that prove the process alive. The first may have been sent just
/// before the process died.
const HEARTBEATS_AS_PROOF: u64 = 2;

/// Heartbeat intervals from the start of a term within which a live datanode connects.
const INTERVALS_TO_CONNECT: u32 = 2;

/// The probes of this term that have failed.
#[derive(Default)]
pub(super) struct RefusalTracker {
    /// This leader has connected to at least one datanode's port.
    has_reached_a_port: bool,
    failing: BTreeMap<NodeKey, FailedProbe>,
}

/// A port whose last probe failed.
struct FailedProbe {
    process: Option<Incarnation>,
    /// The node's heartbeat count at the first failure.
    heartbeat_count: u64,
    /// Heartbeats have continued after the failure, so the process is alive but its port is unreachable.
    is_unreachable: bool,
}

impl RefusalTracker {
    /// Records the outcome of a probe. Returns the node's port, changed if a failure is decided.
    pub(super) fn record_outcome(
        &mut self,
        leader: &Leader,
        key: &NodeKey,
        node: &Node,
        outcome: ProbeOutcome,
        now: BootTime,
    ) -> ProbeState {
        let was_reached = matches!(node.liveness.port(), ProbeState::Accepting | ProbeState::Responsive);
        match outcome {
            ProbeOutcome::Accepted | ProbeOutcome::Responded => {
                self.has_reached_a_port = true;
                self.failing.remove(key);
                leader.metrics().found.clear(Kind::PortUnreachable, &key.to_string());
                node.liveness.port()
            }
            ProbeOutcome::NoConnection if was_reached || !node.liveness.has_stream() => {
                self.failing.remove(key);
                node.liveness.port()
            }
            ProbeOutcome::Refused | ProbeOutcome::NoConnection if node.liveness.has_stream() => {
                self.failed_with_stream(leader, key, node, now)
            }
            ProbeOutcome::Refused if was_reached => ProbeState::Refusing(now),
            ProbeOutcome::Refused if node.liveness.port() == ProbeState::Inherited => {
                // The first refusal only counts towards the others, whose probes run at the same time.
                let is_repeated = self.failing.contains_key(key);
                self.failure_entry(key, node);
                let grace = leader.nodes().heartbeat_interval().saturating_mul(INTERVALS_TO_CONNECT);
                let may_be_firewall =
                    self.failing.len() > 1 && leader.nodes().silence_clock().elapsed(now) < grace;
                if is_repeated && self.has_reached_a_port && !may_be_firewall {
                    ProbeState::Refusing(now)
                } else {
                    node.liveness.port()
                }
            }
            ProbeOutcome::Refused | ProbeOutcome::NoConnection => {
                self.failing.remove(key);
                node.liveness.port()
            }
        }
    }

    fn failed_with_stream(
        &mut self,
        leader: &Leader,
        key: &NodeKey,
        node: &Node,
        now: BootTime,
    ) -> ProbeState {
        let failing = self.failure_entry(key, node);
        failing.is_unreachable =
            node.liveness.heartbeat_count() >= failing.heartbeat_count.saturating_add(HEARTBEATS_AS_PROOF);
        if failing.is_unreachable {
            let addr = node.labels.addr();
            let what = format!("the datanode sends heartbeats, but the leader cannot connect to {addr}");
            leader.metrics().found.raise(Kind::PortUnreachable, &key.to_string(), &what, now);
        }
        // The port of a dying process closes just before its stream, so a port that was reached stays known
        // until there is proof.
        if failing.is_unreachable || node.liveness.port() == ProbeState::Inherited {
            ProbeState::Unknown
        } else {
            node.liveness.port()
        }
    }

    fn failure_entry(&mut self, key: &NodeKey, node: &Node) -> &mut FailedProbe {
        let first = FailedProbe {
            process: node.process.current(),
            heartbeat_count: node.liveness.heartbeat_count(),
            is_unreachable: false,
        };
        self.failing.entry(*key).or_insert(first)
    }

    /// Returns whether a failure of this node's port is not explained yet.
    pub(super) fn is_undecided(&self, key: &NodeKey) -> bool {
        self.failing.get(key).is_some_and(|failing| !failing.is_unreachable)
    }

    /// Returns whether a failure cannot be judged until this leader has reached some port.
    pub(super) fn needs_reachable_port(&self) -> bool {
        !self.has_reached_a_port && !self.failing.is_empty()
    }

    /// Returns whether the port is probed even if the node is healthy or has no regions.
    pub(super) fn needs_probe(&self, key: &NodeKey, node: &Node) -> bool {
        node.liveness.has_stream() && (self.needs_reachable_port() || self.failing.contains_key(key))
    }

    /// Forgets the failures of processes that were replaced or have ended.
    pub(super) fn retain_current(&mut self, leader: &Leader) {
        self.failing.retain(|key, failing| {
            leader.nodes().get(key).is_some_and(|it| it.process.current() == failing.process && !it.is_dead())
        });
    }
}
