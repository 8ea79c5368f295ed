//! What is told of a decision: a constructor for each kind that `docs/events.md` lists, but for those of procedures, which are in
//! `control/procedures/procedure_events.rs`.

use std::time::Duration;

use metasrv_core::id::{ClusterId, Epoch, NodeKey, RegionId};
use metasrv_proto::admin::{KeyspaceSettings, StoredEvent};

use super::keyspace::auto_name;
use crate::actor::Actor;

/// One route that changes: the region goes to another node, or its node leads it under a higher epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RouteChange {
    /// The region.
    pub region: RegionId,
    /// The node that the route gives it to.
    pub from: NodeKey,
    /// Under which epoch.
    pub at: Epoch,
    /// The node that the route shall give it to.
    pub to: NodeKey,
    /// Under which epoch. Higher than `at`.
    pub epoch: Epoch,
    /// What becomes of the region's data.
    pub data: Data,
}

/// What becomes of the data of a region whose route changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Data {
    /// The node that gets the region has it.
    Stays,
    /// An operator has accepted that it is lost: the region begins anew.
    IsGivenUp,
}

/// A region of a lost node was given to another one.
pub fn region_failed_over(change: &RouteChange, why: &str) -> StoredEvent {
    StoredEvent {
        cluster_id: change.to.cluster.0,
        region_id: change.region.0,
        node_id: change.to.id.0,
        from_node_id: change.from.id.0,
        epoch: change.epoch.0,
        ..told("region_failed_over", why)
    }
}

/// A region stays on its node, and is led under a higher epoch from now on.
pub fn region_epoch_raised(node: &NodeKey, region: RegionId, epoch: Epoch, why: &str) -> StoredEvent {
    of_region("region_epoch_raised", node, region, epoch, why)
}

/// A split or merge was undone, and this region has its former range again.
pub fn take_over_undone(node: &NodeKey, region: RegionId, epoch: Epoch, why: &str) -> StoredEvent {
    of_region("take_over_undone", node, region, epoch, why)
}

/// After a restore, a region got the range that the storage has, or was released for writing.
pub fn region_recovered(node: &NodeKey, region: RegionId, epoch: Epoch, why: &str) -> StoredEvent {
    of_region("region_recovered", node, region, epoch, why)
}

/// After a restore, a region waits for an operator.
pub fn region_held(node: &NodeKey, region: RegionId, epoch: Epoch, why: &str) -> StoredEvent {
    of_region("region_held", node, region, epoch, why)
}

/// A region was created on this node.
pub fn region_created(node: &NodeKey, region: RegionId, epoch: Epoch, why: &str) -> StoredEvent {
    of_region("region_created", node, region, epoch, why)
}

/// A region's route was taken away from this node.
pub fn region_dropped(node: &NodeKey, region: RegionId, epoch: Epoch, why: &str) -> StoredEvent {
    StoredEvent {
        cluster_id: node.cluster.0,
        region_id: region.0,
        from_node_id: node.id.0,
        epoch: epoch.0,
        ..told("region_dropped", why)
    }
}

/// An operator has accepted that a region's data is lost: it begins anew.
pub fn region_loss_accepted(change: &RouteChange, storage: &str, why: &str) -> StoredEvent {
    let storage = if storage.is_empty() { "that is not known" } else { storage };
    StoredEvent {
        cluster_id: change.to.cluster.0,
        region_id: change.region.0,
        node_id: change.to.id.0,
        from_node_id: change.from.id.0,
        epoch: change.epoch.0,
        ..told("region_loss_accepted", &format!("its data was in storage {storage}: {why}"))
    }
}

/// A region was split at this key: the second one is new, and has the keys from there on.
pub fn region_split(
    node: &NodeKey,
    (region, child): (RegionId, RegionId),
    epoch: Epoch,
    at: &[u8],
    why: &str,
) -> StoredEvent {
    let why = format!("at {}; region {child} has the keys from there on{}", at.escape_ascii(), because(why));
    of_region("region_split", node, region, epoch, &why)
}

/// A region has the keys of the second one as well, which began at this key and is gone.
pub fn region_merged(
    node: &NodeKey,
    (region, merged): (RegionId, RegionId),
    epoch: Epoch,
    at: &[u8],
    why: &str,
) -> StoredEvent {
    let why = format!("with region {merged}, which began at {}{}", at.escape_ascii(), because(why));
    of_region("region_merged", node, region, epoch, &why)
}

/// A region is not split, because one key has so many percent of its load.
pub fn region_hot_key(node: &NodeKey, region: RegionId, percent: u32) -> StoredEvent {
    let why = format!(
        "one key has {percent} % of its writes, so no split helps: spread that key in the application"
    );
    StoredEvent { region_id: region.0, ..of_node("region_hot_key", node, &why) }
}

/// Returns `: why`, or nothing if no reason was given.
pub(crate) fn because(why: &str) -> String {
    if why.is_empty() { String::new() } else { format!(": {why}") }
}

/// A keyspace was created, with so many regions.
pub fn keyspace_created(cluster: ClusterId, name: &str, regions: usize, why: &str) -> StoredEvent {
    StoredEvent {
        cluster_id: cluster.0,
        ..told("keyspace_created", &format!("{name}, {regions} regions{}", because(why)))
    }
}

/// A keyspace has other settings.
pub fn keyspace_changed(name: &str, settings: &KeyspaceSettings, why: &str) -> StoredEvent {
    let KeyspaceSettings { weight, max_bytes, .. } = settings;
    let auto = auto_name(settings.auto());
    let zones = if settings.zones.is_empty() { "any".to_owned() } else { settings.zones.join(",") };
    let settings =
        format!("{name}: auto {auto}, weight {weight}, max-bytes {max_bytes}, zones {zones}{}", because(why));
    told("keyspace_changed", &settings)
}

/// A keyspace is dropped, with all of its regions.
pub fn keyspace_dropped(name: &str, why: &str) -> StoredEvent {
    told("keyspace_dropped", &format!("{name}{}", because(why)))
}

/// A node gets no more regions.
pub fn node_cordoned(node: &NodeKey, why: &str) -> StoredEvent {
    of_node("node_cordoned", node, why)
}

/// A node gets regions again.
pub fn node_uncordoned(node: &NodeKey, why: &str) -> StoredEvent {
    of_node("node_uncordoned", node, why)
}

/// For so long the regions of a node wait for it.
pub fn restart_announced(node: &NodeKey, lasts: Duration, why: &str) -> StoredEvent {
    of_node("restart_announced", node, &lasting(lasts, why))
}

/// They do not wait any more: an operator says so.
pub fn restart_withdrawn(node: &NodeKey, why: &str) -> StoredEvent {
    of_node("restart_withdrawn", node, why)
}

/// The same, because the time is over. It goes to the log, and not to the history.
pub fn restart_over(node: &NodeKey) -> StoredEvent {
    of_node("restart_over", node, "the node is back, or its time is over")
}

/// A node is forgotten.
pub fn node_decommissioned(node: &NodeKey, why: &str) -> StoredEvent {
    of_node("node_decommissioned", node, why)
}

/// A replica has begun to lead.
pub fn leader_changed(name: &str, why: &str) -> StoredEvent {
    told("leader_changed", &format!("{name} leads: {why}"))
}

/// An operator wants the leader to hand over.
pub fn transfer_requested(why: &str) -> StoredEvent {
    told("transfer_requested", why)
}

/// An operator wants a procedure to end.
pub fn cancel_requested(procedure_id: u64, why: &str) -> StoredEvent {
    StoredEvent { procedure_id, ..told("cancel_requested", why) }
}

/// The first process of a datanode was admitted.
pub fn node_joined(node: &NodeKey, addr: &str) -> StoredEvent {
    of_node("node_joined", node, &format!("started at {addr}"))
}

/// A datanode has ended or is silent, and nobody said that it would.
pub fn node_lost(node: &NodeKey, why: &str) -> StoredEvent {
    of_node("node_lost", node, why)
}

/// A datanode is there again.
pub fn node_returned(node: &NodeKey, why: &str) -> StoredEvent {
    of_node("node_returned", node, why)
}

/// A datanode was not admitted.
pub fn node_refused(node: &NodeKey, why: &str) -> StoredEvent {
    of_node("node_refused", node, &why.chars().take(512).collect::<String>())
}

/// A datanode says why it cannot open a region, or lead it any longer.
pub fn region_open_failed(node: &NodeKey, region: RegionId, why: &str) -> StoredEvent {
    StoredEvent { region_id: region.0, ..of_node("region_open_failed", node, why) }
}

/// The leader has forgotten a node by itself.
pub fn node_forgotten(node: &NodeKey) -> StoredEvent {
    of_node("node_forgotten", node, "it has no regions, and was silent for a day")
}

/// For so long no failover begins.
pub fn failover_paused(lasts: Duration, why: &str) -> StoredEvent {
    told("failover_paused", &lasting(lasts, why))
}

/// A pause ends; for so long, where it is not zero, failovers go on whatever the brake sees.
pub fn failover_resumed(lasts: Duration, why: &str) -> StoredEvent {
    told("failover_resumed", &lasting(lasts, why))
}

/// Nothing moves by itself.
pub fn maintenance_on(why: &str) -> StoredEvent {
    told("maintenance_on", why)
}

/// It does again.
pub fn maintenance_off(why: &str) -> StoredEvent {
    told("maintenance_off", why)
}

/// Writes go on without metasrv from now on.
pub fn fencing_on(why: &str) -> StoredEvent {
    told("fencing_on", why)
}

/// Writes end with their leases again.
pub fn fencing_off(why: &str) -> StoredEvent {
    told("fencing_off", why)
}

/// A process of a node has certainly ended.
pub fn process_ended(node: &NodeKey, how: &str) -> StoredEvent {
    of_node("process_ended", node, how)
}

/// A second process came with the id of a node whose process serves, and was refused.
pub fn duplicate_node_id(node: &NodeKey, why: &str) -> StoredEvent {
    of_node("duplicate_node_id", node, why)
}

/// Failovers stand still, and no operator said so.
pub fn brake_engaged(why: &str) -> StoredEvent {
    told("brake_engaged", why)
}

/// Failovers go on, or an operator overrides the brake.
pub fn brake_released() -> StoredEvent {
    told("brake_released", "")
}

fn of_region(kind: &str, node: &NodeKey, region: RegionId, epoch: Epoch, why: &str) -> StoredEvent {
    StoredEvent { region_id: region.0, epoch: epoch.0, ..of_node(kind, node, why) }
}

fn of_node(kind: &str, node: &NodeKey, why: &str) -> StoredEvent {
    StoredEvent { cluster_id: node.cluster.0, node_id: node.id.0, ..told(kind, why) }
}

/// Any event, by the actor for whom this task works.
pub fn told(kind: &str, why: &str) -> StoredEvent {
    let Actor { name, verified: actor_verified, via } = Actor::current();
    let (kind, why, actor) = (kind.to_owned(), why.to_owned(), name.to_string());
    let via = via.unwrap_or_default().to_owned();
    StoredEvent { kind, why, actor, actor_verified, via, ..StoredEvent::default() }
}

fn lasting(time: Duration, why: &str) -> String {
    if time.is_zero() { why.to_owned() } else { format!("for {} s: {why}", time.as_secs_f64()) }
}
