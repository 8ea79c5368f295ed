//! Builds the history events of migrations and drains.
//!
//! | kind | committed with | contents |
//! | --- | --- | --- |
//! | `migration_begun` | the first record | region, both datanodes, current epoch, reason |
//! | `region_migrated` | the route change | region, both datanodes, new epoch |
//! | `region_epoch_raised` | the route change of a rollback | region, its datanode, new epoch, reason |
//! | `migration_done` | the record's deletion | region, both datanodes, and a reason if the target does not own the region |
//! | `migration_undone` | the record's deletion | region, both datanodes, reason |
//! | `drain_begun` | the first record | datanode, reason |
//! | `drain_done`, `drain_cancelled` | the record's deletion | datanode, reason |

use metasrv_base::event_kind::EventKind;
use metasrv_core::id::Epoch;
use metasrv_core::procedure::drain;
use metasrv_core::procedure::migrate::{End, State};
use metasrv_proto::admin::StoredEvent;
use metasrv_store::schema::event::{RouteChange, new_event};
use metasrv_store::schema::procedure_record::{StoredDrain, StoredMigration};

/// Returns the event for the start of a migration.
pub fn migration_begun(stored: &StoredMigration) -> StoredEvent {
    let epoch = stored.migration.epoch;
    let cause_id = stored.drain.map_or(0, |drain| drain.0);
    StoredEvent {
        cause_id,
        ..migration_event(EventKind::MigrationBegun, stored, epoch, stored.migration.reason.clone())
    }
}

/// Returns the event for a migration's route change: the region has moved, or stays on its datanode under a
/// higher epoch.
pub fn route_changed(stored: &StoredMigration, change: &RouteChange) -> StoredEvent {
    if change.from != change.to {
        return migration_event(
            EventKind::RegionMigrated,
            stored,
            change.epoch,
            stored.migration.reason.clone(),
        );
    }
    let why = match &stored.migration.state {
        State::Undoing { why, .. } => format!("a migration was rolled back: {why}"),
        _ => "a migration was rolled back".to_owned(),
    };
    StoredEvent {
        node_id: change.to.id.0,
        ..migration_event(EventKind::RegionEpochRaised, stored, change.epoch, why)
    }
}

/// Returns the event for the end of a migration. `why` is empty if the migration succeeded.
pub fn migration_ended(stored: &StoredMigration, end: &End, why: String) -> StoredEvent {
    match end {
        End::Done => migration_event(EventKind::MigrationDone, stored, stored.migration.epoch.next(), why),
        End::Undone(_) => migration_event(EventKind::MigrationUndone, stored, Epoch::default(), why),
    }
}

/// Returns the event for the start of a drain.
pub fn drain_begun(stored: &StoredDrain) -> StoredEvent {
    StoredEvent { cause_id: 0, ..drain_event(EventKind::DrainBegun, stored, &stored.drain.reason) }
}

/// Returns the event for the end of a drain. `why` is the operator's reason for a cancellation.
pub fn drain_ended(stored: &StoredDrain, end: drain::End, why: &str) -> StoredEvent {
    match end {
        drain::End::Empty => drain_event(EventKind::DrainDone, stored, "the datanode has no regions left"),
        drain::End::Cancelled => drain_event(EventKind::DrainCancelled, stored, why),
        drain::End::Left => drain_event(EventKind::DrainCancelled, stored, "the datanode exited"),
    }
}

fn migration_event(kind: EventKind, stored: &StoredMigration, epoch: Epoch, why: String) -> StoredEvent {
    StoredEvent {
        cluster_id: stored.cluster.0,
        region_id: stored.migration.region.0,
        node_id: stored.migration.to.0,
        from_node_id: stored.migration.from.0,
        epoch: epoch.0,
        procedure_id: stored.migration.id.0,
        cause_id: stored.migration.id.0,
        why,
        ..new_event(kind, "")
    }
}

fn drain_event(kind: EventKind, stored: &StoredDrain, why: &str) -> StoredEvent {
    StoredEvent {
        cluster_id: stored.cluster.0,
        node_id: stored.drain.node.0,
        procedure_id: stored.drain.id.0,
        cause_id: stored.drain.id.0,
        ..new_event(kind, why)
    }
}
