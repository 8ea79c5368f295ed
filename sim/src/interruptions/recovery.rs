//! The steps of a case that interrupts `metactl recover`.
//!
//! 1. Split the keyspace twice and merge once, so that the storage has outdated ranges too.
//! 2. Erase etcd, start the recovery, and let the fault strike at the chosen storage operation.
//! 3. Repeat the command until every key has a writer, and merge the two regions.

use super::case::{Case, Fault};
use super::checks::{all_writable, finish, probe, verify};
use super::cluster::{Cluster, NODES, Step, TIMING};
use super::gate::{Effect, Operation};
use super::node::host_name;
use super::operator::{Command, Operator};

/// Runs a case on a filled keyspace. Returns the storage operations of the recovery, up to the interrupted one.
pub(super) fn run(cluster: &mut Cluster, operator: &Operator, case: Case) -> Step<Vec<Operation>> {
    for command in [Command::Split { at: "m" }, Command::Split { at: "t" }, Command::Merge { at: "t" }] {
        operator.execute(cluster, command)?;
        verify(cluster, operator)?;
    }
    // The background work after the merge would add operations that are no part of the recovery.
    cluster.sleep(TIMING.region_lease * 4)?;
    operator.erase(cluster)?;
    let effect = if case.fault == Fault::Error { Effect::Fail } else { Effect::Hold };
    cluster.gate.arm((case.fault != Fault::None).then_some((case.point, effect)));
    operator.execute_until(cluster, Command::Recover, |cluster| Ok(!cluster.gate.is_armed()))?;
    cluster.wait("no writer: the recovery does not complete", |cluster| {
        !cluster.gate.is_armed() || all_writable(cluster)
    })?;
    let operations = cluster.gate.disarm();
    let last = operations.last().ok_or("the recovery performs no storage operation")?;
    let victim = NODES
        .into_iter()
        .find(|node| host_name(*node) == last.host)
        .ok_or("no datanode performs the operation")?;
    match case.fault {
        Fault::Cutoff => {
            cluster.pause(victim)?;
            cluster.set_connected(victim, false);
        }
        Fault::Death => cluster.kill(victim)?,
        Fault::Restart => {
            cluster.pause(victim)?;
            cluster.stop_replica()?;
            cluster.start_replica()?;
            cluster.resume(victim)?;
        }
        _ => {}
    }
    operator.execute(cluster, Command::Recover)?;
    verify(cluster, operator)?;
    match case.fault {
        Fault::Cutoff => {
            cluster.resume(victim)?;
            probe(cluster)?;
            cluster.sleep(TIMING.heartbeat_interval)?;
            probe(cluster)?;
            cluster.set_connected(victim, true);
        }
        Fault::Death => cluster.start_node(victim)?,
        _ => {}
    }
    operator.execute(cluster, Command::Merge { at: "m" })?;
    verify(cluster, operator)?;
    finish(cluster, operator).map(|()| operations)
}
