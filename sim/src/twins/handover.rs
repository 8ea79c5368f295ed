//! The scenarios in which an address passes from one site to the other.

use std::collections::BTreeSet;
use std::time::Duration;

use metasrv_client::Identity;
use metasrv_proto::meta;
use rand::RngExt as _;

use super::steps::{NODES, SLACK};
use super::world::{OPERATOR, Role, World};
use super::{Site, Step, clients};
use crate::replica::PORT;

/// The origin of the twin.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum Twin {
    /// A new installation with the same names and ids.
    #[default]
    Separate,
    /// A snapshot of the main site, restored by `metactl`, and a copy of the storage.
    Restored,
    /// etcd's own backup of the main site, restored in a new cluster, and a copy of the storage.
    Cloned,
}

/// Starts the twin with one replica on `host`, and waits until it serves.
fn start_twin(world: &mut World, host: &str) -> Step<Twin> {
    let twin = world.pick(&[Twin::Separate, Twin::Restored, Twin::Cloned]);
    world.note(&format!("the twin is {twin:?}"));
    if twin == Twin::Separate {
        return world.install(Site::Twin, &[host], &[host]).map(|()| twin);
    }
    let (empty, cluster_id) = (world.new_etcd(), world.random.random());
    let main = &world.sites[&Site::Main];
    let etcd = if twin == Twin::Cloned { main.etcd.restored(main.etcd.revision(), 0) } else { empty };
    let disk = main.disk.copy();
    etcd.set_cluster_id(cluster_id);
    world.ledger.entries().copy_to_twin();
    world.add_site(Site::Twin, etcd, disk, &[host]);
    if twin == Twin::Restored {
        let snapshot = world.call(clients::save(world.etcd_members(Site::Main)))?;
        world.call(clients::restore(world.etcd_members(Site::Twin), snapshot))?;
    }
    world.start_site(Site::Twin, &[host]);
    recover(world, Site::Twin).map(|()| twin)
}

fn recover(world: &mut World, site: Site) -> Step {
    world.recover(site, &BTreeSet::new(), world.longest_wait(world.timing.region_lease))
}

/// Kills one or two datanodes of a site, and moves the other site's datanodes with the same ids to their addresses.
pub(super) fn of_datanodes(world: &mut World) -> Step {
    world.install_main()?;
    start_twin(world, "tm0")?;
    let (loser, taker) = if world.chance(0.7) { (Site::Main, Site::Twin) } else { (Site::Twin, Site::Main) };
    let ids = &NODES[..world.random.random_range(1..=2)];
    // A restarted datanode waits for its earlier lease. With this head start, it serves before the other site fails over.
    ids.iter().for_each(|id| world.kill(&taker.host(format!("d{id}"))));
    world.pause(1_000..1_800)?;
    for id in ids {
        world.start(&loser.host(format!("d{id}")), Role::Datanode(taker, *id));
    }
    world.sleep(world.timing.region_lease + SLACK)?;
    for id in ids {
        world.start(&loser.host(format!("x{id}")), Role::Datanode(loser, *id));
    }
    recover(world, Site::Main)?;
    recover(world, Site::Twin)
}

/// Retires a replica, and starts the twin's replica at its address. The main site's clients have that address in their
/// settings, or have learned it. The main site's leader then fails, while new clients and datanodes start.
pub(super) fn of_a_replica(world: &mut World) -> Step {
    let (replicas, is_configured) = (["m0", "m1", "m2"], world.chance(0.5));
    world.install(Site::Main, &replicas, &replicas[..if is_configured { 3 } else { 2 }])?;
    for leader in ["m2", "m0"] {
        world.transfer(leader)?;
        world.pause(1_000..2_500)?;
    }
    if world.chance(0.5) {
        world.kill("m2")
    } else {
        world.shut_down("m2")
    }
    world.pause(500..1_000)?;
    let twin = start_twin(world, "m2")?;
    // A higher term makes the twin's leader look like the newer one.
    for _ in 0..world.pick(&[0, 5]) {
        world.shut_down("m2");
        world.pause(300..400)?;
        world.restart("m2");
        world.pause(700..800)?;
    }
    if world.chance(0.5) {
        // The id of the installation alone cannot tell a copy from its original.
        let own = world.ledger.entries().identities.get(&(Site::Main, NODES[0])).copied().unwrap_or_default();
        let pin = if twin == Twin::Separate { Identity::new(own.installation, 0) } else { own }
            .to_string()
            .parse()
            .ok();
        world.sites.entry(Site::Main).and_modify(|main| main.pin = pin);
    }
    for _ in 0..3 {
        let config = world.client_config(Site::Main, OPERATOR, meta::Role::Frontend, 0);
        world.spawn(clients::visit(
            config,
            is_configured.then(|| format!("m2:{PORT}")),
            world.ledger.clone(),
        ));
        world.pause(3_000..3_500)?;
        disturb(world, is_configured)?;
    }
    world
        .hosts(|role| matches!(role, Role::Datanode(Site::Twin, _) | Role::Frontend(Site::Twin)))
        .iter()
        .for_each(|host| world.kill(host));
    world.kill("m2");
    world.pause(500..1_000)?;
    world.start("m2", Role::Replica(Site::Main, world.timing.region_lease));
    recover(world, Site::Main)
}

/// Gives the main site's datanodes a reason to look for another leader.
fn disturb(world: &mut World, is_configured: bool) -> Step {
    let leader = world.leader(Site::Main).map_or_else(|| "m0".to_owned(), |(name, _)| name);
    // Without any replica of their own, clients cannot tell a copy at a configured address from a restored cluster.
    match world.random.random_range(0..if is_configured { 3 } else { 4 }) {
        0 => {
            world.set_paused(&leader, true);
            world.pause(500..4_000)?;
            world.set_paused(&leader, false);
        }
        1 => {
            world.kill(&leader);
            world.pause(0..3_000)?;
            world.restart(&leader);
        }
        2 => {
            let host = world.pick(&world.datanodes(Site::Main));
            world.restart(&host);
        }
        _ => {
            let replicas = world.replicas(Site::Main);
            replicas.iter().for_each(|host| world.kill(host));
            world.pause(0..8_000)?;
            replicas.iter().for_each(|host| world.restart(host));
        }
    }
    world.sleep(world.timing.election_ttl + Duration::from_secs(2))
}
