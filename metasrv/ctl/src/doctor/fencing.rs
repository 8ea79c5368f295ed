//! The `doctor` checks that show how fast a failover is: the kinds of the storages, and the probes of the datanodes' ports.

use std::collections::BTreeMap;

use metasrv_proto::admin::Node;
use metasrv_report::fencing::FencingRow;
use metasrv_report::node::describe_port_probe;

use super::CheckOutcome;
use super::evidence::Evidence;
use super::fleet::name_datanodes;

/// Reports the kinds of the storages. Returns `None` without a leader.
pub fn check_fencing(evidence: &Evidence) -> Option<CheckOutcome> {
    let summary = evidence.survey.leader()?.fencing.as_ref()?;
    Some(CheckOutcome::ok("fencing", FencingRow::from(summary).text))
}

/// Reports the state of the live datanodes' port probes, and warns of ports behind a proxy. Returns `None` if
/// the leader reports no state.
pub fn check_port_probes(evidence: &Evidence) -> Option<CheckOutcome> {
    let mut by_state: BTreeMap<&str, Vec<&Node>> = BTreeMap::new();
    for node in evidence.nodes.as_ref().ok()?.nodes.iter().filter(|node| node.health != "lost") {
        by_state.entry(&node.port_probe).or_default().push(node);
    }
    let mut states = Vec::new();
    for (state, nodes) in by_state {
        let Some(probe) = describe_port_probe(state, false) else { continue };
        let what = format!("{}: {}", name_datanodes(&nodes), probe.meaning);
        // The condition `port_unreachable` already warns of an unreachable port.
        if let Some(advice) = probe.advice.filter(|_| probe.slows_failover && state != "unreachable") {
            return Some(CheckOutcome::warning("port_probe", what, advice));
        }
        states.push(what);
    }
    (!states.is_empty()).then(|| CheckOutcome::ok("port_probe", states.join(" ")))
}
