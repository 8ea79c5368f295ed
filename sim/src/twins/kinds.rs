//! The scenario in which a storage goes from leases to fencing, and back.
//!
//! Datanodes restart with another kind while the leader changes, others are cut off, and the store is rolled back. A
//! [blind](Kind::Blind) process shuts out no earlier writer, so I31 notices if it gets a region too early.

use std::collections::BTreeSet;

use metasrv_proto::admin::NodeRecord;
use metasrv_store::schema::keys::Keys;
use rand::RngExt as _;
use rand::seq::SliceRandom as _;

use super::clients::Command;
use super::disk::{Kind, STORAGE};
use super::rollback::{Method, replace_etcd};
use super::steps::{NODES, SLACK};
use super::world::{Role, World};
use super::{Site, Step};
use crate::invariant::decoded;
use crate::replica::PREFIX;

/// The datanode that fences from the start, and which may be left behind as a writer.
const WRITER: u64 = 1;

/// The datanodes that start without fencing.
const OTHERS: [u64; 2] = [2, 3];

/// The machine on which a second process of [`WRITER`] starts.
const SPARE: &str = "spare";

pub(super) fn run(world: &mut World) -> Step {
    world.kinds.extend(OTHERS.map(|id| (host(id), Kind::Blind)));
    world.install_main()?;
    if world.chance(0.6) {
        stay_on_leases(world)?;
    }
    let on_leases = world.sites[&Site::Main].etcd.revision();
    start_to_fence(world)?;
    if world.chance(0.25) { return_in_order(world) } else { return_past_a_writer(world, on_leases) }?;
    require_kind(world, false)?;
    recover(world)
}

/// Cuts the writer off, or restarts all replicas, or both. The other datanodes run, so the storage must keep its leases.
fn stay_on_leases(world: &mut World) -> Step {
    let (is_cut_off, is_cold) = world.pick(&[(true, false), (false, true), (true, true)]);
    if is_cut_off {
        world.cut_off(&host(WRITER));
    }
    if is_cold {
        world.replicas(Site::Main).iter().for_each(|replica| world.restart(replica));
    }
    outlast_leases(world)?;
    require_kind(world, false)?;
    recover(world)
}

/// Restarts the datanodes that do not fence, so that they do. One of them may be cut off while it holds leases.
fn start_to_fence(world: &mut World) -> Step {
    let mut ids = OTHERS;
    ids.shuffle(&mut world.random);
    for id in ids {
        match world.random.random_range(0..3) {
            0 => {
                world.cut_off(&host(id));
                outlast_leases(world)?;
                world.kill(&host(id));
                world.net.heal();
            }
            1 => {
                world.kill(&host(id));
                world.pause(0..1_000)?;
            }
            _ => shut_down(world, &host(id))?,
        }
        start(world, &host(id), id, Kind::Fencing);
        disturb(world)?;
    }
    require_kind(world, true)?;
    recover(world)
}

/// Stops all datanodes in order, and starts them without fencing. That must need no operator.
fn return_in_order(world: &mut World) -> Step {
    for id in NODES {
        shut_down(world, &host(id))?;
    }
    disturb(world)?;
    NODES.into_iter().for_each(|id| start(world, &host(id), id, Kind::Blind));
    Ok(())
}

/// Starts datanodes without fencing while a writer is cut off. The operator vouches only once that writer is dead.
fn return_past_a_writer(world: &mut World, on_leases: i64) -> Step {
    for id in OTHERS {
        shut_down(world, &host(id))?;
    }
    world.require(SLACK, |world| world.unheld_key(Site::Main))?;
    world.cut_off(&host(WRITER));
    if world.chance(0.4) {
        replace_writer(world)?;
    }
    disturb(world)?;
    if world.chance(0.5) {
        roll_back(world, on_leases)?;
    }
    for id in OTHERS {
        start(world, &host(id), id, Kind::Blind);
        disturb(world)?;
    }
    outlast_leases(world)?;
    world.kill(&host(WRITER));
    world.order(Site::Main, [Command::Release]);
    world.net.heal();
    world.pause(0..2_000)?;
    start(world, &host(WRITER), WRITER, Kind::Blind);
    Ok(())
}

/// Lets a second process take the writer's id and end in order. It cannot reach the storage, so it fences nothing.
fn replace_writer(world: &mut World) -> Step {
    world.sites[&Site::Main].disk.content().refuses_opens = true;
    start(world, SPARE, WRITER, Kind::Fencing);
    world.require(world.timing.takeover_wait() + SLACK, |world| {
        let records = world.sites[&Site::Main].etcd.stored(&format!("{PREFIX}/v1/node/"));
        let mut records = records.iter().filter_map(|(_, value)| decoded::<NodeRecord>(Some(value)));
        (!records.any(|it| it.addr.starts_with(SPARE))).then(|| "the writer is not replaced".to_owned())
    })?;
    world.pause(500..1_500)?;
    shut_down(world, SPARE)?;
    world.sites[&Site::Main].disk.content().refuses_opens = false;
    Ok(())
}

/// Returns the store to a revision that records the writer, and often to one at which the storage used leases.
fn roll_back(world: &mut World, on_leases: i64) -> Step {
    let latest = world.sites[&Site::Main].etcd.revision();
    let revision = if world.chance(0.5) { on_leases } else { world.random.random_range(on_leases..=latest) };
    let method = world.pick(&[Method::Backup, Method::BumpedBackup, Method::BackupInNewCluster]);
    let stopped = if world.chance(0.5) { world.replicas(Site::Main) } else { Vec::new() };
    stopped.iter().for_each(|replica| world.kill(replica));
    world.note(&format!("etcd goes back from revision {latest} to {revision}: {method:?}"));
    replace_etcd(world, method, revision)?;
    stopped.iter().for_each(|replica| world.restart(replica));
    Ok(())
}

fn host(id: u64) -> String {
    format!("d{id}")
}

fn start(world: &mut World, host: &str, id: u64, kind: Kind) {
    world.note(&format!("{host} becomes {kind:?}"));
    world.kinds.insert(host.to_owned(), kind);
    world.start(host, Role::Datanode(Site::Main, id));
}

fn shut_down(world: &mut World, host: &str) -> Step {
    let limit = 2 * world.timing.election_ttl + SLACK;
    // A process proves its end only to a leader that hears it.
    world.await_response(host, limit)?;
    world.shut_down(host);
    world.require(2 * limit, |world| world.is_up(host).then(|| format!("{host} does not exit")))
}

/// Lets a moment pass, in which the leader may change.
fn disturb(world: &mut World) -> Step {
    if world.chance(0.5) { world.pause(0..100) } else { world.pause(100..2_000) }?;
    match (world.random.random_range(0..5), world.leader(Site::Main)) {
        (0, Some((leader, _))) => world.restart(&leader),
        (1, Some(_)) => {
            let to = world.pick(&world.replicas(Site::Main));
            world.order(Site::Main, [Command::Transfer(to)]);
        }
        _ => {}
    }
    Ok(())
}

/// Waits until every leader would have moved the regions of a datanode that is cut off.
fn outlast_leases(world: &mut World) -> Step {
    world.sleep(world.longest_wait(world.timing.region_lease) + 2 * world.timing.election_ttl + SLACK)
}

fn recover(world: &mut World) -> Step {
    world.recover(Site::Main, &BTreeSet::new(), world.longest_wait(world.timing.region_lease))
}

/// Requires that the store records the storage as one that `fences`, or as one that does not.
fn require_kind(world: &mut World, fences: bool) -> Step {
    let key = Keys::new(PREFIX).storage(STORAGE);
    let limit = world.longest_wait(world.timing.region_lease) + 2 * world.timing.election_ttl + SLACK;
    world.require(limit, |world| {
        let kind = if fences { "uses leases" } else { "fences" };
        (world.sites[&Site::Main].etcd.stored(&key).is_empty() == fences)
            .then(|| format!("the storage still {kind}"))
    })
}
