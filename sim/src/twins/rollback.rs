//! The scenario in which the metadata store returns to an earlier revision, in the middle of random changes.
//!
//! A leader can notice a rollback only if some trace of the lost changes reaches it. Each case therefore leaves one of two
//! traces, which [`Evidence`] names. The longest lease setting is known to a replica that returns, or to the witness.

use std::time::Duration;

use rand::RngExt as _;

use super::clients::{self, Command};
use super::node::Node;
use super::steps::{NODES, SLACK};
use super::world::{OPERATOR, Role, World};
use super::{KEYS, NAMES, Site, Step};

/// A datanode that is never cut off.
const WITNESS: &str = "d1";

/// The replica that may get a longer lease setting.
const GENEROUS: &str = "m2";

/// The amount by which that setting exceeds the longest lease of the other replicas.
const GENEROSITY: Duration = Duration::from_secs(4);

/// The amount by which `etcdutl snapshot restore --bump-revision` raises the revision.
const BUMP: i64 = 1_000_000;

/// The trace of the lost changes that the next leader can find.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum Evidence {
    /// The witness keeps running, and has heard of the lost changes. Any other datanode may be cut off.
    #[default]
    Witness,
    /// Any process may restart. Only one datanode is cut off, and the restored store records it.
    Absentee,
}

/// The way in which the store goes back.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) enum Method {
    /// etcd's own backup, with its revisions and the id of its cluster.
    #[default]
    Backup,
    /// The same, with a revision above all earlier ones.
    BumpedBackup,
    /// etcd's own backup, in a cluster with a new id.
    BackupInNewCluster,
    /// `metactl snapshot restore`.
    Snapshot,
}

/// One rollback, and what has led to it.
struct Case {
    evidence: Evidence,
    /// The longest setting of `region-lease` so far.
    longest_lease: Duration,
    /// The datanodes that are cut off.
    absent: Vec<String>,
}

pub(super) fn run(world: &mut World) -> Step {
    world.install_main()?;
    let mut longest_lease = world.timing.region_lease;
    for _ in 0..world.pick(&[1, 1, 1, 2]) {
        let evidence = world.pick(&[Evidence::Witness, Evidence::Absentee]);
        let mut case = Case { evidence, longest_lease, absent: Vec::new() };
        case.run(world)?;
        longest_lease = case.longest_lease;
    }
    Ok(())
}

impl Case {
    fn run(&mut self, world: &mut World) -> Step {
        use Method::{Backup, BackupInNewCluster, BumpedBackup, Snapshot};
        let method = world.pick(&[Backup, Backup, BumpedBackup, BumpedBackup, BackupInNewCluster, Snapshot]);
        world.note(&format!("a rollback will follow: {method:?}, {:?}", self.evidence));
        let settled = world.sites[&Site::Main].etcd.revision();
        let snapshot = world.call(clients::save(world.etcd_members(Site::Main)))?;
        for _ in 0..world.random.random_range(1..=5) {
            self.change(world)?;
            if world.chance(0.3) { world.pause(0..100) } else { world.pause(100..3_000) }?;
        }
        if self.absent.is_empty() && world.chance(0.6) {
            self.strand_a_lease(world)?;
        }
        let (wanted, latest) = (world.keyspaces(Site::Main), world.sites[&Site::Main].etcd.revision());
        let revision = match world.random.random_range(0..10) {
            0 if self.evidence == Evidence::Witness => world.random.random_range(1..=settled),
            0..5 => settled,
            _ => world.random.random_range(settled..=latest),
        };
        let restarts_replicas = method == Snapshot || world.chance(0.6);
        let mut stopped = if restarts_replicas { world.replicas(Site::Main) } else { Vec::new() };
        stopped.extend(self.disturb_datanodes(world));
        stopped.iter().for_each(|host| world.kill(host));
        if revision < settled || world.chance(0.5) {
            world.restart(OPERATOR);
        }
        if method == Snapshot {
            world.require(world.timing.election_ttl + SLACK, |world| {
                (world.sites[&Site::Main].etcd.candidates() > 0)
                    .then(|| "a dead replica is a candidate".to_owned())
            })?;
            world.call(clients::restore(world.etcd_members(Site::Main), snapshot))?;
        } else {
            world.note(&format!("etcd goes back from revision {latest} to {revision}"));
            replace_etcd(world, method, revision)?;
        }
        self.start_again(world, &stopped)?;
        if revision < settled {
            // The store may not record the witness, so a command must not overtake it.
            world.sleep(world.timing.election_ttl + SLACK)?;
        }
        tempt(world)?;
        // The leases of the absent datanodes end during this time.
        world.sleep(self.longest_lease + world.timing.election_ttl)?;
        world.recover(Site::Main, &wanted, 2 * world.longest_wait(self.longest_lease))
    }

    /// Begins a random change, which the rollback may lose.
    fn change(&mut self, world: &mut World) -> Step {
        let names: Vec<&str> = world.keyspaces(Site::Main).into_iter().collect();
        let (name, key, (region, route)) =
            (world.pick(&names), world.pick(&KEYS[1..]), world.pick(&world.routes(Site::Main)));
        let two_heartbeats = 2 * world.timing.heartbeat_interval;
        let commands = match world.random.random_range(0..10) {
            0 | 1 => vec![Command::Migrate { region, to: route.node_id % NODES.len() as u64 + 1 }],
            2 => vec![Command::Split(name, key)],
            3 => {
                let bound = route.range.and_then(|range| range.start.first().copied());
                vec![Command::Merge(name, bound.unwrap_or(b'h'))]
            }
            4 => vec![world.creation(NAMES[1])],
            5 => vec![Command::Drop(name), world.creation(name)],
            6 => {
                let to = join(world);
                // The witness hears of the registration before the newcomer gets a lease.
                world.sleep(two_heartbeats)?;
                vec![Command::Migrate { region, to }]
            }
            7 => {
                let host = world.pick(&["d2", "d3", "m0", "m1"]);
                world.restart(host);
                return Ok(());
            }
            8 if self.absent.is_empty() => {
                self.cut_off(world, "d3");
                return world.pause(0..8_000);
            }
            _ => {
                self.longest_lease = 4 * world.timing.region_lease + GENEROSITY;
                world.start(GENEROUS, Role::Replica(Site::Main, self.longest_lease));
                world.sleep(world.timing.election_ttl + two_heartbeats)?;
                world.transfer(GENEROUS)?;
                world.sleep(two_heartbeats)?;
                vec![Command::Migrate { region, to: route.node_id % NODES.len() as u64 + 1 }]
            }
        };
        world.order(Site::Main, commands);
        Ok(())
    }

    /// Moves a region, and cuts its new holder off as soon as it has the lease. Random changes seldom end that way.
    fn strand_a_lease(&mut self, world: &mut World) -> Step {
        let (region, route) = world.pick(&world.routes(Site::Main));
        let to = if route.node_id == 2 { 3 } else { 2 };
        world.order(Site::Main, [Command::Migrate { region, to }]);
        world.wait(2 * SLACK, |world| {
            let holds = |node: &Node| node.id == to && node.leases().iter().any(|it| it.region.0 == region);
            (!world.nodes().any(holds)).then(String::new)
        })?;
        if self.evidence == Evidence::Witness || world.chance(0.5) {
            world.sleep(2 * world.timing.heartbeat_interval)?;
        }
        self.cut_off(world, &format!("d{to}"));
        Ok(())
    }

    fn cut_off(&mut self, world: &World, host: &str) {
        world.cut_off(host);
        self.absent.push(host.to_owned());
    }

    /// Cuts off some datanodes, and returns those that restart.
    fn disturb_datanodes(&mut self, world: &mut World) -> Vec<String> {
        let mut hosts = world.datanodes(Site::Main);
        match self.evidence {
            Evidence::Witness => {
                hosts.retain(|host| host != WITNESS);
                for host in &hosts {
                    if !self.absent.contains(host) && world.chance(0.5) {
                        self.cut_off(world, host);
                    }
                }
            }
            Evidence::Absentee if self.absent.is_empty() => {
                let id = world.pick(&NODES);
                self.cut_off(world, &format!("d{id}"));
            }
            Evidence::Absentee => {}
        }
        let share = world.pick(&[0.0, 0.5, 1.0]);
        hosts.retain(|host| !self.absent.contains(host) && world.chance(share));
        hosts
    }

    /// Starts the stopped processes within a second. The generous replica may lose its setting if the witness knows it.
    fn start_again(&self, world: &mut World, stopped: &[String]) -> Step {
        for host in stopped {
            if host == GENEROUS && self.evidence == Evidence::Witness && world.chance(0.5) {
                world.start(host, Role::Replica(Site::Main, world.timing.region_lease));
            } else {
                world.restart(host);
            }
            world.pause(0..1_000 / stopped.len() as u64)?;
        }
        Ok(())
    }
}

/// Stops etcd, and starts it on its state at `revision`.
pub(super) fn replace_etcd(world: &mut World, method: Method, revision: i64) -> Step {
    world.kill("etcd");
    let etcd = world.sites[&Site::Main]
        .etcd
        .restored(revision, if method == Method::BumpedBackup { BUMP } else { 0 });
    if method == Method::BackupInNewCluster {
        etcd.set_cluster_id(world.random.random());
    }
    if world.chance(0.7) { world.pause(0..300) } else { world.pause(300..6_000) }?;
    etcd.advance(world.now);
    etcd.change_leader(Duration::from_millis(10));
    world.sites.entry(Site::Main).and_modify(|main| main.etcd = etcd);
    world.restart("etcd");
    Ok(())
}

/// Starts a datanode with a new id, and returns that id.
fn join(world: &mut World) -> u64 {
    let id = world.datanodes(Site::Main).len() as u64 + 1;
    world.start(&format!("d{id}"), Role::Datanode(Site::Main, id));
    id
}

/// Asks the restored leader for new ids and new leases, as an operator might who has not noticed the rollback.
fn tempt(world: &mut World) -> Step {
    if world.chance(0.4) {
        join(world);
    }
    for _ in 0..world.random.random_range(0..=3) {
        let (name, key, (region, _)) =
            (world.pick(&NAMES), world.pick(&KEYS[1..]), world.pick(&world.routes(Site::Main)));
        let commands = match world.random.random_range(0..5) {
            0 | 1 => vec![world.creation(name)],
            2 => vec![Command::Split(name, key)],
            3 => vec![Command::Drop(name), world.creation(name)],
            _ => vec![Command::Migrate { region, to: world.pick(&NODES) }],
        };
        world.order(Site::Main, commands);
        world.pause(0..1_500)?;
    }
    Ok(())
}
