//! Explains why a datanode that sends heartbeats may not be writing, and why its regions have not left.

use metasrv_base::format::{format_count, format_duration};
use metasrv_core::id::{NodeKey, RegionId};
use metasrv_core::impairment::{Decision, Hold};
use metasrv_core::time::BootTime;
use metasrv_leader::{Node, Standing};

use super::faults::{Fault, FaultKind};
use super::targets::TargetSearch;
use super::wording::describe_node;
use crate::context::Context;
use crate::context::impairment::Impairment;

/// Returns the fault that keeps a region from being written, or `None` if the datanode has no such fault. `is_held`
/// means that failovers are on hold.
pub fn fault(
    cx: &Context,
    (key, node): (&NodeKey, &Node),
    region: RegionId,
    is_held: bool,
    targets: &TargetSearch,
    now: BootTime,
) -> Option<Fault> {
    let vitals = node.health.vitals();
    if vitals.has_failed_check()
        && let Some(outage) = outage(cx, key, node, targets, now)
    {
        return Some(outage);
    }
    let of_node = |kind, what: String, since: BootTime| Fault {
        lasted: Some(now.since(since)),
        ..Fault::new(kind, key, format!("{} {what}", describe_node(key, node)))
    };
    let health = &node.health;
    let failing_requests = |moves| {
        let what = format!(
            "has failed requests to {} for {}, such as region {}: {}",
            format_count(node.failing_regions(), "region"),
            format_duration(now.since(health.failing().since)),
            health.failing().listed_on(&node.regions).next().unwrap_or(region),
            health.request_error(),
        );
        of_node(FaultKind::RequestsFail { moves }, what, health.failing().since)
    };
    let Some(fault) = vitals.fault() else {
        let is_open = node.regions.failure(region).is_none();
        if health.stuck().contains(region) || (node.stuck_regions() > 0 && is_open) {
            let what = format!(
                "has stuck writes in {}, such as region {region}: none has completed for {}",
                format_count(node.stuck_regions(), "region"),
                format_duration(now.since(health.stuck().since)),
            );
            return Some(of_node(FaultKind::WritesStuck, what, health.stuck().since));
        }
        return (node.failing_regions() > 0 && is_open).then(|| failing_requests(false));
    };
    let moves = !is_held && may_leave(&cx.impairment, key) && !cx.impairment.stranded.contains(key);
    let lasted = format_duration(now.since(fault.since));
    Some(if vitals.calls().is_some_and(|calls| calls.keep_failing()) {
        let what = format!("has failed all calls of its application for {lasted}: {}", health.check_error());
        let moves = !is_held && health.standing() == Some(&Standing::FailsAlone);
        of_node(FaultKind::RequestsFail { moves }, what, fault.since)
    } else if fault.is_requests {
        failing_requests(moves)
    } else if fault.is_port && !health.certificate_error().is_empty() {
        let what =
            format!("has presented an invalid certificate for {lasted}: {}", health.certificate_error());
        of_node(FaultKind::CertificateRejected, what, fault.since)
    } else if fault.is_port {
        let what = format!("sends heartbeats, but its port has accepted no connection for {lasted}");
        of_node(FaultKind::PortUnreachable { moves }, what, fault.since)
    } else {
        let what = format!("has failed its storage checks for {lasted}: {}", node.health.check_error());
        of_node(FaultKind::ChecksFail { moves }, what, fault.since)
    })
}

/// Returns whether the datanode is impaired, and no guard holds its regions.
pub fn may_leave(impairment: &Impairment, key: &NodeKey) -> bool {
    impairment.decisions.get(key).is_some_and(|decision| decision.hold.is_none())
}

/// Returns the guard that holds the regions of an impaired datanode, if there is one.
pub fn guard(cx: &Context, key: &NodeKey, targets: &TargetSearch, now: BootTime) -> Option<Fault> {
    let decision = cx.impairment.decisions.get(key)?;
    let hold = decision.hold?;
    let (guard, left) = match hold {
        Hold::Suspected { until } => ("suspected", Some(until.since(now))),
        Hold::NoChecks => ("no_checks", None),
        Hold::NotFenced => ("not_fenced", None),
        _ => ("majority", None),
    };
    let kind = FaultKind::EvacuationHeld { guard, can_override: can_override(decision, key, targets) };
    Some(Fault { left, ..Fault::new(kind, key, hold.describe(now)) })
}

/// Returns whether only the majority guard holds the regions, and a datanode that passes its checks could take them.
fn can_override(decision: &Decision, key: &NodeKey, targets: &TargetSearch) -> bool {
    matches!(decision.hold, Some(Hold::StorageDown | Hold::Unconfirmed))
        && targets.has_eligible(key.cluster, &decision.targets)
}

fn outage(cx: &Context, key: &NodeKey, node: &Node, targets: &TargetSearch, now: BootTime) -> Option<Fault> {
    let storage = node.storage.id().to_string();
    let text = cx.impairment.outages.get(&(key.cluster, storage.clone()))?;
    let outage = cx.impairment.guards.get(&key.cluster)?.outage(&storage)?;
    let can_override = cx.impairment.decisions.get(key).is_some_and(|it| can_override(it, key, targets));
    let fault = Fault::new(FaultKind::StorageDown { storage, can_override }, key, text.clone());
    Some(Fault { lasted: Some(now.since(outage.since)), ..fault })
}
