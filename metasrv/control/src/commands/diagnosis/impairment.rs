//! Explains why a datanode that sends heartbeats may not be writing, and why its regions have not left.

use metasrv_base::clock::{wall_clock_after, wall_clock_before};
use metasrv_base::format::{format_count, format_duration};
use metasrv_core::id::{NodeKey, RegionId};
use metasrv_core::impairment::Hold;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::Cause;

use super::causes::{cause, describe_node, failover_hold, show_command};
use crate::context::Context;
use metasrv_leader::Node;

/// Returns the fault that keeps a region from being written, and then the obstacle to its failover if there is
/// one. Returns nothing if the datanode has no such fault.
pub fn causes(cx: &Context, key: &NodeKey, node: &Node, region: RegionId, now: BootTime) -> Vec<Cause> {
    let vitals = node.write_health.vitals;
    if vitals.has_failed_check()
        && let Some(outage) = outage_cause(cx, key, node, now)
    {
        return vec![outage];
    }
    let of_node = |code: &str, what: String, since: BootTime| Cause {
        node_id: key.id.0,
        since_ms: wall_clock_before(now.since(since)),
        ..cause(code, format!("{} {what}", describe_node(key, node)), &show_command(key))
    };
    let Some(fault) = vitals.fault() else {
        let since = node.write_health.stuck_since;
        let is_stuck =
            node.is_in_doubt(region) || (node.stuck_regions() > 0 && node.failure(region).is_none());
        let what = format!(
            "has stuck writes in {}, such as region {region}: none has ended for {}. Stuck writes alone move no region",
            format_count(node.stuck_regions(), "region"),
            format_duration(now.since(since)),
        );
        return is_stuck.then(|| of_node("writes_stuck", what, since)).into_iter().collect();
    };
    let lasted = format_duration(now.since(fault.since));
    let fault = match fault.is_port {
        true => {
            let what = format!("sends heartbeats, but its port has accepted no connection for {lasted}");
            of_node("port_unreachable", what, fault.since)
        }
        false => {
            let what =
                format!("has failed its storage checks for {lasted}: {}", node.write_health.check_error);
            of_node("node_impaired", what, fault.since)
        }
    };
    std::iter::once(fault).chain(obstacle(cx, key, now)).collect()
}

fn outage_cause(cx: &Context, key: &NodeKey, node: &Node, now: BootTime) -> Option<Cause> {
    let text = cx.impairment.outages.get(&(key.cluster, node.storage.to_string()))?;
    let outage = cx.impairment.guards.get(&key.cluster)?.outage(&node.storage)?;
    let since_ms = wall_clock_before(now.since(outage.since));
    Some(Cause { since_ms, ..cause("storage_down", text.clone(), "metactl node list") })
}

/// Returns the reason why the regions of an impaired datanode stay, if they do.
fn obstacle(cx: &Context, key: &NodeKey, now: BootTime) -> Option<Cause> {
    if let Some(hold) = cx.impairment.decisions.get(key)?.hold {
        let command = match hold {
            Hold::StorageDown | Hold::Unconfirmed => "metactl failover resume --for 10m".to_owned(),
            _ => show_command(key),
        };
        let until_ms =
            if let Hold::Suspected { until } = hold { wall_clock_after(until.since(now)) } else { 0 };
        let text = format!("the regions of datanode {} stay: {}", key.id, hold.describe(now));
        return Some(Cause { node_id: key.id.0, until_ms, ..cause("evacuation_held", text, &command) });
    }
    failover_hold(cx, true, now).or_else(|| {
        let text = format!(
            "no datanode that passes its checks has room for the remaining regions of datanode {}, or may hold them",
            key.id
        );
        cx.impairment.stranded.contains(key).then(|| cause("no_target", text, "metactl node list"))
    })
}
