//! The scenarios of restarts. They check that an intact store costs no long wait, and that a region stays with its data.

use std::collections::BTreeSet;
use std::time::Duration;

use super::clients::Command;
use super::disk::Kind;
use super::laws::RESUMES;
use super::steps::{NODES, SLACK};
use super::world::World;
use super::{KEYSPACE, Site, Step};
use crate::run::broken;
use crate::world::nanos;

/// Restarts all replicas under running datanodes, and then all processes.
pub(super) fn of_everything(world: &mut World) -> Step {
    world.install_main()?;
    let (timing, two_heartbeats) = (world.timing, 2 * world.timing.heartbeat_interval);
    restart(world, &world.replicas(Site::Main))?;
    world.sleep(two_heartbeats)?;
    // A lease from before the restart must not hide that the leader renews nothing.
    let end = world.now + nanos(timing.region_lease);
    while world.now < end {
        if let Some(what) = world.unheld_key(Site::Main) {
            return Err(broken(RESUMES, format!("two heartbeats after a restart of the replicas, {what}")));
        }
        world.pause(50..100)?;
    }
    let all = [world.replicas(Site::Main), world.datanodes(Site::Main)].concat();
    restart(world, &all)?;
    let wait = match world.kind {
        Kind::Fencing => Duration::ZERO,
        _ => world.longest_wait(timing.region_lease),
    };
    world.require(wait + SLACK, |world| {
        world.unheld_key(Site::Main).map(|what| format!("since a restart of everything, {what}"))
    })?;
    world.recover(Site::Main, &BTreeSet::new(), Duration::ZERO)
}

/// Stops the processes, and sometimes etcd. Starts them again, and waits for the start of a new term.
fn restart(world: &mut World, hosts: &[String]) -> Step {
    let (before, is_orderly) = (world.leader(Site::Main), world.chance(0.5));
    for host in hosts {
        if is_orderly && world.is_replica(host) { world.shut_down(host) } else { world.kill(host) }
    }
    world.pause(500..1_000)?;
    hosts.iter().for_each(|host| world.kill(host));
    let before = world.leader(Site::Main).into_iter().chain(before).map(|(_, term)| term).max();
    let stops_etcd = world.chance(0.5);
    if stops_etcd {
        world.kill("etcd");
    }
    world.pause(0..10_000)?;
    if stops_etcd {
        world.restart("etcd");
        world.sites[&Site::Main].etcd.change_leader(Duration::from_millis(100));
    }
    hosts.iter().for_each(|host| world.restart(host));
    world.require(2 * world.timing.election_ttl + SLACK, |world| {
        (world.leader(Site::Main).map(|(_, term)| term) <= before).then(|| "no replica leads".to_owned())
    })
}

/// Gives the leader every reason to move a region to a datanode that lacks its data.
pub(super) fn of_private_disks(world: &mut World) -> Step {
    world.install_main()?;
    let (region, _) = world.pick(&world.routes(Site::Main));
    let bound = world.pick(b"hp");
    world.order(Site::Main, NODES.map(|to| Command::Migrate { region, to }));
    world.order(Site::Main, [Command::Merge(KEYSPACE, bound), Command::Split(KEYSPACE, b'k')]);
    world.pause(1_000..3_000)?;
    let host = world.pick(&world.datanodes(Site::Main));
    world.kill(&host);
    if let Some((leader, _)) = world.leader(Site::Main).filter(|_| world.chance(0.5)) {
        world.restart(&leader);
    }
    world.sleep(world.timing.takeover_wait() + SLACK)?;
    world.restart(&host);
    world.recover(Site::Main, &BTreeSet::new(), world.timing.takeover_wait())
}
