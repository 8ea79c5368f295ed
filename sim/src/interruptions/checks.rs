//! Reads and writes every key on every running datanode. `history.rs` judges the answers.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use super::cluster::{Cluster, NODES, Step};
use super::node::host_name;
use super::operator::Operator;

/// Every key. Each range that a scenario creates has at least one of [`REWRITTEN`].
const KEYS: [&str; 6] = ["ada", "bob", "joe", "pat", "uma", "zoe"];

/// The keys that are written at every check. The others keep their first value, which every take-over must carry along.
const REWRITTEN: [&str; 4] = ["bob", "joe", "pat", "uma"];

/// Interval between the operator's checks for keys that have no writer until a restore is confirmed.
const HELD_CHECK_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
enum Call {
    Get,
    Put,
}

/// Makes one call for each key on each running datanode. Returns whether every key had a successful call.
fn call_everywhere(cluster: &mut Cluster, call: Call, keys: &'static [&'static str]) -> Step<bool> {
    let mut served = BTreeSet::<&str>::new();
    for id in NODES {
        let Some(node) = cluster.running(id).map(Rc::clone) else { continue };
        let regions: Vec<u64> = cluster.known_regions.iter().copied().collect();
        served.extend(cluster.call(&host_name(id), async move {
            let mut served = Vec::<&str>::new();
            for key in keys {
                let succeeded = match call {
                    Call::Get => node.get(&regions, key).await,
                    Call::Put => node.put(&regions, key).await,
                };
                served.extend(succeeded.then_some(*key));
            }
            served
        })?);
    }
    Ok(served.len() == keys.len())
}

/// Gives every key its first value.
pub(super) fn fill(cluster: &mut Cluster, operator: &Operator) -> Step {
    await_writers(cluster, operator)?;
    cluster.retry("no writer: a key cannot be written", |cluster| {
        Ok(call_everywhere(cluster, Call::Get, &KEYS)? && call_everywhere(cluster, Call::Put, &KEYS)?)
    })
}

/// Reads and then writes wherever a datanode allows it. Calls may fail, but no answer may be wrong.
///
/// Returns whether all keys were read and written.
pub(super) fn probe(cluster: &mut Cluster) -> Step<bool> {
    Ok(call_everywhere(cluster, Call::Get, &KEYS)? & call_everywhere(cluster, Call::Put, &REWRITTEN)?)
}

/// Requires that every key has its last acknowledged value and a writer.
pub(super) fn verify(cluster: &mut Cluster, operator: &Operator) -> Step {
    cluster.retry("no writer: a key cannot be read or written", |cluster| {
        await_writers(cluster, operator)?;
        probe(cluster)
    })
}

/// Requires that the last puts can be read, that no region is left open without a route, and that the store is consistent.
pub(super) fn finish(cluster: &mut Cluster, operator: &Operator) -> Step {
    cluster.retry("no writer: a key cannot be read", |cluster| call_everywhere(cluster, Call::Get, &KEYS))?;
    await_closed(cluster)?;
    operator.check_store(cluster)
}

/// Waits until each running datanode has only its own regions open.
pub(super) fn await_closed(cluster: &mut Cluster) -> Step {
    cluster.wait("region left open: a datanode does not close a region that is routed elsewhere", |cluster| {
        NODES.into_iter().all(|id| {
            let is_routed_here =
                |region: &u64| cluster.routes.get(region).is_some_and(|route| route.node_id == id);
            cluster.running(id).is_none_or(|node| node.open_regions().iter().all(is_routed_here))
        })
    })
}

/// Whether every region has a writer.
pub(super) fn all_writable(cluster: &Cluster) -> bool {
    !cluster.routes.is_empty() && cluster.routes.keys().all(|region| cluster.has_writer(*region))
}

/// Waits until every region has a writer.
pub(super) fn await_writers(cluster: &mut Cluster, operator: &Operator) -> Step {
    let mut next_check = cluster.now() + HELD_CHECK_INTERVAL;
    cluster.retry("no writer: a region does not become writable", |cluster| {
        if cluster.now() >= next_check {
            operator.confirm_restore_if_held(cluster)?;
            next_check = cluster.now() + HELD_CHECK_INTERVAL;
        }
        Ok(all_writable(cluster))
    })
}
