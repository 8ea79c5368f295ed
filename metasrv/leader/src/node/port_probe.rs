//! Classifies a datanode's port for operators: can its probe make a failover faster than the lease?

use crate::leader::Leader;
use crate::node_state::{Node, PortAfterExit, ProbeState};

impl Leader {
    /// Returns the value of `Node.port_probe` for a datanode. docs/design/failover.md lists the values.
    pub fn port_probe_name(&self, node: &Node) -> &'static str {
        let evidence = &node.port_evidence;
        let responds = if node.port == ProbeState::Responsive { Some(true) } else { evidence.responds };
        match (responds, evidence.after_exit()) {
            _ if node.write_health.is_port_unreachable() => "unreachable",
            (_, Some(PortAfterExit::Open)) => "proxied",
            _ if !self.leadership.fencing.is_relied_on_for(&node.storage) => "fencing_off",
            (None, _) => "unknown",
            (Some(false), _) => "silent",
            (Some(true), Some(PortAfterExit::Closed)) => "verified",
            (Some(true), None) => "responding",
        }
    }
}
