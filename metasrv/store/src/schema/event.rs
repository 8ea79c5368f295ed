//! Constructors for the event log entries listed in `docs/reference/events.md`.
//!
//! The events of migrations and drains are built in the control crate, in `procedures/events.rs`.

use std::time::Duration;

use jiff::fmt::friendly::{Spacing, SpanPrinter};
use metasrv_base::actor::Actor;
use metasrv_base::event_kind::EventKind;
use metasrv_base::format::{format_count, sharding_mode_name};
use metasrv_base::redact::hide_hot_keys;
use metasrv_core::id::{ClusterId, Epoch, NodeKey, RegionId};
use metasrv_proto::admin::{EventsRecord, KeyRange, KeyspaceSettings, StoredEvent};
use metasrv_proto::key_text::format_bound;

use super::record;
use crate::store::Record;

/// A change to a route: the region moves to another node, or stays on its node under a higher epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RouteChange {
    /// Id of the region whose route changes.
    pub region: RegionId,
    /// Node that owns the region before the change.
    pub from: NodeKey,
    /// Epoch of the route before the change.
    pub from_epoch: Epoch,
    /// Node that owns the region after the change.
    pub to: NodeKey,
    /// Epoch of the route after the change. Higher than the previous epoch.
    pub epoch: Epoch,
    /// Whether the region keeps its data.
    pub data: DataOutcome,
    /// Whether the region is pinned to its new node. Ignored if the region stays on its node.
    pub pins: bool,
}

/// Whether a region keeps its data when its route changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DataOutcome {
    /// The region's new owner has access to the data.
    Kept,
    /// An operator accepted the loss of the data, and the region starts empty.
    Lost,
}

/// Returns the event for a region that failed over from a lost node to another node.
pub fn region_failed_over(change: &RouteChange, why: &str) -> StoredEvent {
    StoredEvent {
        cluster_id: change.to.cluster.0,
        region_id: change.region.0,
        node_id: change.to.id.0,
        from_node_id: change.from.id.0,
        epoch: change.epoch.0,
        ..new_event(EventKind::RegionFailedOver, why)
    }
}

/// Returns the event for a region that stays on its node under a higher epoch.
pub fn region_epoch_raised(node: &NodeKey, region: RegionId, epoch: Epoch, why: &str) -> StoredEvent {
    region_event(EventKind::RegionEpochRaised, node, region, epoch, why)
}

/// Returns the event for a region that got its former range back because a split or merge was rolled back.
pub fn take_over_undone(node: &NodeKey, region: RegionId, epoch: Epoch, why: &str) -> StoredEvent {
    region_event(EventKind::TakeOverUndone, node, region, epoch, why)
}

/// Returns the event for a restored region that adopted the range found in the storage, or was released for
/// writing.
pub fn region_recovered(node: &NodeKey, region: RegionId, epoch: Epoch, why: &str) -> StoredEvent {
    region_event(EventKind::RegionRecovered, node, region, epoch, why)
}

/// Returns the event for a restored region that waits for an operator.
pub fn region_held(node: &NodeKey, region: RegionId, epoch: Epoch, why: &str) -> StoredEvent {
    region_event(EventKind::RegionHeld, node, region, epoch, why)
}

/// Returns the event for a region that automatic balancing may move again.
pub fn region_unpinned(node: &NodeKey, region: RegionId, epoch: Epoch, why: &str) -> StoredEvent {
    region_event(EventKind::RegionUnpinned, node, region, epoch, why)
}

/// Returns the event for a region that was created on `node`.
pub fn region_created(node: &NodeKey, region: RegionId, epoch: Epoch, why: &str) -> StoredEvent {
    region_event(EventKind::RegionCreated, node, region, epoch, why)
}

/// Returns the event for a region whose route to `node` was deleted.
pub fn region_dropped(node: &NodeKey, region: RegionId, epoch: Epoch, why: &str) -> StoredEvent {
    StoredEvent {
        cluster_id: node.cluster.0,
        region_id: region.0,
        from_node_id: node.id.0,
        epoch: epoch.0,
        ..new_event(EventKind::RegionDropped, why)
    }
}

/// Returns the event for a region that starts empty because an operator accepted the loss of its data.
pub fn region_loss_accepted(change: &RouteChange, storage: &str, why: &str) -> StoredEvent {
    let storage = if storage.is_empty() { "(unknown)" } else { storage };
    StoredEvent {
        cluster_id: change.to.cluster.0,
        region_id: change.region.0,
        node_id: change.to.id.0,
        from_node_id: change.from.id.0,
        epoch: change.epoch.0,
        ..new_event(EventKind::RegionLossAccepted, &format!("the data was in storage {storage}: {why}"))
    }
}

/// Returns the event for a split of `region`. The new region `child` owns `keys`.
pub fn region_split(
    node: &NodeKey,
    (region, child): (RegionId, RegionId),
    epoch: Epoch,
    keys: &KeyRange,
    why: &str,
) -> StoredEvent {
    let at = format_bound(&keys.start, keys.hashed);
    let why = format!("at {at}; region {child} has the keys from there on{}", reason_suffix(why));
    region_event(EventKind::RegionSplit, node, region, epoch, &why)
}

/// Returns the event for a merge: `region` absorbed the region `merged`, which owned `keys`.
pub fn region_merged(
    node: &NodeKey,
    (region, merged): (RegionId, RegionId),
    epoch: Epoch,
    keys: &KeyRange,
    why: &str,
) -> StoredEvent {
    let at = format_bound(&keys.start, keys.hashed);
    let why = format!("with region {merged}, which began at {at}{}", reason_suffix(why));
    region_event(EventKind::RegionMerged, node, region, epoch, &why)
}

/// Returns the event for a region that is not split because a single key has `percent` of its load. It names
/// no key, because a key may be a secret.
pub fn region_hot_key(node: &NodeKey, region: RegionId, percent: u32) -> StoredEvent {
    let why = format!(
        "one key has {percent} % of the region's load. A split cannot spread one key: cache it, or divide it in \
         the application. To see the key, run `metactl top`"
    );
    StoredEvent { region_id: region.0, ..node_event(EventKind::RegionHotKey, node, &why) }
}

/// Returns the value of a history entry, without the hot keys that earlier releases have stored in it.
pub fn without_hot_keys(stored: &Record) -> Vec<u8> {
    let cleaned = record::decode::<EventsRecord>(stored).ok().and_then(|mut entry| {
        let mut has_changed = false;
        for event in &mut entry.events {
            let why = hide_hot_keys(&event.why).into_owned();
            has_changed |= why != event.why;
            event.why = why;
        }
        has_changed.then(|| record::encode(&entry))
    });
    // Encoding any other entry again would drop the fields of newer versions.
    cleaned.unwrap_or_else(|| stored.value.clone())
}

/// Returns `: why`, or nothing if no reason was given.
pub fn reason_suffix(why: &str) -> String {
    if why.is_empty() { String::new() } else { format!(": {why}") }
}

/// Returns the event for a keyspace that was created with `regions` regions.
pub fn keyspace_created(cluster: ClusterId, name: &str, regions: usize, why: &str) -> StoredEvent {
    StoredEvent {
        cluster_id: cluster.0,
        ..new_event(
            EventKind::KeyspaceCreated,
            &format!("{name}, {}{}", format_count(regions, "region"), reason_suffix(why)),
        )
    }
}

/// Returns the event for a change of a keyspace's settings.
pub fn keyspace_changed(name: &str, settings: &KeyspaceSettings, why: &str) -> StoredEvent {
    let KeyspaceSettings { weight, max_bytes, .. } = settings;
    let auto = sharding_mode_name(settings.auto());
    let zones = if settings.zones.is_empty() { "any".to_owned() } else { settings.zones.join(",") };
    let followers = match settings.followers {
        0 => String::new(),
        followers => format!(", followers {followers}"),
    };
    let settings = format!(
        "{name}: auto {auto}, weight {weight}, max-bytes {max_bytes}, zones {zones}{followers}{}",
        reason_suffix(why)
    );
    new_event(EventKind::KeyspaceChanged, &settings)
}

/// Returns the event for a new number of followers of a region outside any keyspace.
pub fn followers_set(cluster: ClusterId, region: RegionId, followers: u32, why: &str) -> StoredEvent {
    let why = format!("followers {followers}{}", reason_suffix(why));
    StoredEvent { cluster_id: cluster.0, region_id: region.0, ..new_event(EventKind::FollowersSet, &why) }
}

/// Returns the event for a keyspace that is dropped with all its regions.
pub fn keyspace_dropped(name: &str, why: &str) -> StoredEvent {
    new_event(EventKind::KeyspaceDropped, &format!("{name}{}", reason_suffix(why)))
}

/// Returns the event for a node that was cordoned, and so receives no new regions.
pub fn node_cordoned(node: &NodeKey, why: &str) -> StoredEvent {
    node_event(EventKind::NodeCordoned, node, why)
}

/// Returns the event for a node that was uncordoned, and so can receive regions again.
pub fn node_uncordoned(node: &NodeKey, why: &str) -> StoredEvent {
    node_event(EventKind::NodeUncordoned, node, why)
}

/// Returns the event for an announced restart. Failover of the node's regions is deferred for up to `lasts`.
pub fn restart_announced(node: &NodeKey, lasts: Duration, why: &str) -> StoredEvent {
    node_event(EventKind::RestartAnnounced, node, &reason_with_duration(lasts, why))
}

/// Returns the event for a restart announcement that an operator withdrew.
pub fn restart_withdrawn(node: &NodeKey, why: &str) -> StoredEvent {
    node_event(EventKind::RestartWithdrawn, node, why)
}

/// Returns the event for an announced restart that finished or expired. This event is only logged, and not
/// stored in the history.
pub fn restart_over(node: &NodeKey) -> StoredEvent {
    node_event(EventKind::RestartOver, node, "the datanode is back, or the announced time has expired")
}

/// Returns the event for a node that an operator decommissioned.
pub fn node_decommissioned(node: &NodeKey, why: &str) -> StoredEvent {
    node_event(EventKind::NodeDecommissioned, node, why)
}

/// Returns the event for a replica that became the leader.
pub fn leader_changed(name: &str, why: &str) -> StoredEvent {
    new_event(EventKind::LeaderChanged, &format!("{name} leads: {why}"))
}

/// Returns the event for an operator's request to transfer leadership.
pub fn transfer_requested(why: &str) -> StoredEvent {
    new_event(EventKind::TransferRequested, why)
}

/// Returns the event for an operator's request to cancel a procedure.
pub fn cancel_requested(procedure_id: u64, why: &str) -> StoredEvent {
    StoredEvent { procedure_id, ..new_event(EventKind::CancelRequested, why) }
}

/// Returns the event for a datanode that was admitted for the first time.
pub fn node_joined(node: &NodeKey, addr: &str) -> StoredEvent {
    node_event(EventKind::NodeJoined, node, &format!("started at {addr}"))
}

/// Returns the event for a datanode that exited or went silent without notice.
pub fn node_lost(node: &NodeKey, why: &str) -> StoredEvent {
    node_event(EventKind::NodeLost, node, why)
}

/// Returns the event for a datanode that came back.
pub fn node_returned(node: &NodeKey, why: &str) -> StoredEvent {
    node_event(EventKind::NodeReturned, node, why)
}

/// Returns the event for a datanode that was refused admission. The reason is cut to 512 characters.
pub fn node_refused(node: &NodeKey, why: &str) -> StoredEvent {
    node_event(EventKind::NodeRefused, node, &why.chars().take(512).collect::<String>())
}

/// Returns the event for a datanode's report that it cannot open a region, or can no longer serve it.
pub fn region_open_failed(node: &NodeKey, region: RegionId, why: &str) -> StoredEvent {
    StoredEvent { region_id: region.0, ..node_event(EventKind::RegionOpenFailed, node, why) }
}

/// Returns the event for a region that is held back on `node`.
pub fn region_quarantined(node: &NodeKey, region: RegionId, why: &str) -> StoredEvent {
    StoredEvent { region_id: region.0, ..node_event(EventKind::RegionQuarantined, node, why) }
}

/// Returns the event for an operator's retry of a quarantined region.
pub fn region_retried(node: &NodeKey, region: RegionId, why: &str) -> StoredEvent {
    StoredEvent { region_id: region.0, ..node_event(EventKind::RegionRetried, node, why) }
}

/// Returns the event for a datanode's report that it reloaded `regions`, because its storage lost commits.
pub fn storage_rewound(node: &NodeKey, regions: &[u64]) -> StoredEvent {
    const MAX_NAMED_REGIONS: usize = 16;
    let mut named: Vec<String> = regions.iter().take(MAX_NAMED_REGIONS).map(u64::to_string).collect();
    named.extend((regions.len() > named.len()).then(|| format!("and {} more", regions.len() - named.len())));
    let why = format!(
        "the storage went back to an earlier state, so recent writes may be lost. Reloaded regions: {}",
        named.join(", ")
    );
    let region_id = if let [only] = regions { *only } else { 0 };
    StoredEvent { region_id, ..node_event(EventKind::StorageRewound, node, &why) }
}

/// Returns the event for a node that the leader removed because it had no regions and was gone for good.
pub fn node_forgotten(node: &NodeKey) -> StoredEvent {
    node_event(EventKind::NodeForgotten, node, "the node has no regions, and is not expected to return")
}

/// Returns the event for a pause of all failovers, for the duration `lasts`.
pub fn failover_paused(lasts: Duration, why: &str) -> StoredEvent {
    new_event(EventKind::FailoverPaused, &reason_with_duration(lasts, why))
}

/// Returns the event for the end of a failover pause. A non-zero `lasts` also overrides the failover brake
/// for that duration.
pub fn failover_resumed(lasts: Duration, why: &str) -> StoredEvent {
    new_event(EventKind::FailoverResumed, &reason_with_duration(lasts, why))
}

/// Returns the event for the end of an operator's pause. The brake may still hold failovers afterwards.
pub fn failover_pause_lifted(brake_holds: bool, why: &str) -> StoredEvent {
    let held = || format!("the brake still holds failovers{}", reason_suffix(why));
    new_event(EventKind::FailoverResumed, &if brake_holds { held() } else { why.to_owned() })
}

/// Returns the event for entering maintenance mode, in which no region moves automatically.
pub fn maintenance_on(why: &str) -> StoredEvent {
    new_event(EventKind::MaintenanceOn, why)
}

/// Returns the event for leaving maintenance mode.
pub fn maintenance_off(why: &str) -> StoredEvent {
    new_event(EventKind::MaintenanceOff, why)
}

/// Returns the event for a storage that starts to fence.
pub fn fencing_on(why: &str) -> StoredEvent {
    new_event(EventKind::FencingOn, why)
}

/// Returns the event for a storage that returns to leases.
pub fn fencing_off(why: &str) -> StoredEvent {
    new_event(EventKind::FencingOff, why)
}

/// Returns the event for a node process that is known to have exited.
pub fn process_ended(node: &NodeKey, how: &str) -> StoredEvent {
    node_event(EventKind::ProcessEnded, node, how)
}

/// Returns the event for a process that was rejected because a running process already uses its node id.
pub fn duplicate_node_id(node: &NodeKey, why: &str) -> StoredEvent {
    node_event(EventKind::DuplicateNodeId, node, why)
}

/// Returns the event for the failover brake stopping failovers automatically.
pub fn brake_engaged(why: &str) -> StoredEvent {
    new_event(EventKind::BrakeEngaged, why)
}

/// Returns the event for the failover brake being released, or overridden by an operator.
pub fn brake_released() -> StoredEvent {
    new_event(EventKind::BrakeReleased, "")
}

fn region_event(kind: EventKind, node: &NodeKey, region: RegionId, epoch: Epoch, why: &str) -> StoredEvent {
    StoredEvent { region_id: region.0, epoch: epoch.0, ..node_event(kind, node, why) }
}

/// Returns an event of the given kind about one node.
pub fn node_event(kind: EventKind, node: &NodeKey, why: &str) -> StoredEvent {
    StoredEvent { cluster_id: node.cluster.0, node_id: node.id.0, ..new_event(kind, why) }
}

/// Returns an event of this kind, attributed to the actor of the current task.
pub fn new_event(kind: EventKind, why: &str) -> StoredEvent {
    let Actor { name, verified: actor_verified, via } = Actor::current();
    let (kind, why, actor) = (kind.as_str().to_owned(), why.to_owned(), name.to_string());
    let via = via.unwrap_or_default().to_owned();
    StoredEvent { kind, why, actor, actor_verified, via, ..StoredEvent::default() }
}

fn reason_with_duration(time: Duration, why: &str) -> String {
    // Without its spaces, the duration is one word that `--for` accepts.
    let lasts = SpanPrinter::new().spacing(Spacing::None).unsigned_duration_to_string(&time);
    if time.is_zero() { why.to_owned() } else { format!("for {lasts}{}", reason_suffix(why)) }
}

#[cfg(test)]
mod tests {
    use metasrv_core::id::NodeId;

    use super::*;

    #[test]
    fn keys_and_durations_are_printed_as_they_are_typed() {
        let node = NodeKey::datanode(ClusterId(0), NodeId(1));
        let regions = (RegionId(1), RegionId(2));
        let from = |start: &[u8], hashed| KeyRange { start: start.to_vec(), hashed, ..KeyRange::default() };
        let split = region_split(&node, regions, Epoch(2), &from(b"t\x80\x00\x01", false), "");
        assert_eq!(split.why, "at 0x74800001; region 2 has the keys from there on");
        let merged = region_merged(&node, regions, Epoch(3), &from(b"customer", true), "");
        assert_eq!(merged.why, "with region 2, which began at 0x637573746f6d6572");
        assert_eq!(failover_paused(Duration::from_secs(90), "").why, "for 1m30s");
    }
}
