//! The invariants of the phase, and the checks that run outside the processes after each tick.
//!
//! - I28: a datanode acknowledges no put that followed the other site's route. `node.rs` checks each put.
//! - I29: no datanode follows the other site's leader (`node.rs`), and no command succeeds there. A new client without a
//!   pinned installation fails if replicas of both sites answer it (`clients.rs`).
//! - I30: a writable region has the last put of each of its keys, and none of another keyspace (`node.rs`). No new route has
//!   the id of another region that the storage knows.
//! - I31: at most one process holds a lease for a key of a keyspace name. A lease that the storage has fenced does not count.
//! - I32: a new installation and a restart wait no longer than they must, and the cluster recovers from each scenario.

use metasrv_proto::admin::KeyspaceRecord;

use super::ledger::Creation;
use super::node::{Lease, Node};
use super::world::World;
use super::{Site, Step};
use crate::etcd::Commit;
use crate::invariant::{RouteChange, decoded, route_changes};
use crate::replica::PREFIX;
use crate::run::broken;

pub(super) const OWN_SITE: &str = "I28 own installation";
pub(super) const CHOICE: &str = "I29 no choice by chance";
pub(super) const OWN_DATA: &str = "I30 own data";
pub(super) const ONE_HOLDER: &str = "I31 one lease holder";
pub(super) const RESUMES: &str = "I32 resumption";

/// The reason with which the operator creates a keyspace. A keyspace that a recovery brings back has another one.
pub(super) const CREATED: &str = "created by the operator";

/// Checks the invariants after a tick.
pub(super) fn check(world: &World) -> Step {
    for (site, installation) in &world.sites {
        for commit in installation.etcd.commits() {
            // A restore writes records that exist already.
            if commit.by.as_deref().is_some_and(|host| world.is_replica(host)) {
                record_creations(world, *site, &commit);
                check_new_ids(world, *site, &commit)?;
            }
        }
    }
    check_holders(world)?;
    world.ledger.entries().broken.take().map_or(Ok(()), Err)
}

fn record_creations(world: &World, site: Site, commit: &Commit) {
    let mut ledger = world.ledger.entries();
    for change in &commit.changes {
        let Some(name) = change.key.strip_prefix(PREFIX).and_then(|it| it.strip_prefix("/v1/keyspace/"))
        else {
            continue;
        };
        let before = decoded::<KeyspaceRecord>(change.before.as_ref()).map(|record| record.id);
        let after = decoded::<KeyspaceRecord>(change.value.as_ref());
        if let Some(record) = after.filter(|record| Some(record.id) != before && record.reason == CREATED) {
            let serial = ledger.next_number();
            ledger.creations.insert((site, record.id), Creation { serial, name: name.to_owned() });
        }
    }
}

fn check_new_ids(world: &World, site: Site, commit: &Commit) -> Step {
    let (ledger, disk) = (world.ledger.entries(), world.sites[&site].disk.content());
    for RouteChange { region, before, after } in route_changes(commit) {
        let Some(range) = after.and_then(|route| route.range).filter(|_| before.is_none()) else { continue };
        let Some(stored) = disk.regions.get(&region).and_then(|it| it.origin.as_ref()) else { continue };
        let creation = ledger.creations.get(&(site, range.keyspace_id));
        if creation.map(|it| (it.serial, range.start)).as_ref() != Some(stored) {
            let what =
                format!("revision {} issues region id {region}, which the storage knows", commit.revision);
            return Err(broken(OWN_DATA, what));
        }
    }
    Ok(())
}

fn check_holders(world: &World) -> Step {
    let mut holders: Vec<(&Node, Lease)> = Vec::new();
    for node in world.nodes() {
        for lease in node.leases() {
            let is_rival = |(other, held): &&(&Node, Lease)| {
                other.site == node.site && held.keyspace.name == lease.keyspace.name && overlap(held, &lease)
            };
            if let Some((other, held)) = holders.iter().find(is_rival) {
                let say = |node: &Node, it: &Lease| {
                    format!("{} (region {}, epoch {})", node.host, it.region, it.epoch)
                };
                let (name, first, second) = (&lease.keyspace.name, say(other, held), say(node, &lease));
                return Err(broken(
                    ONE_HOLDER,
                    format!("a key of {name} is held by {first} and by {second}"),
                ));
            }
            holders.push((node, lease));
        }
    }
    Ok(())
}

fn overlap(one: &Lease, other: &Lease) -> bool {
    let begins_below =
        |low: &Lease, high: &Lease| high.range.end.is_empty() || low.range.start < high.range.end;
    begins_below(one, other) && begins_below(other, one)
}
