//! The kinds of events in the history. Their names are stored and sent as strings, and `docs/events.md` lists them.

macro_rules! event_kinds {
    ($($(#[$meta:meta])* $kind:ident = $name:literal;)*) => {
        /// The kind of an event in the history.
        #[derive(Clone, PartialEq, Eq, Debug)]
        pub enum EventKind {
            $($(#[$meta])* $kind,)*
            /// A kind that this version does not know, written by another version.
            Other(String),
        }

        impl EventKind {
            /// All kinds that this version knows.
            pub const KNOWN: &[EventKind] = &[$(EventKind::$kind),*];

            /// Returns the stable name that is stored and shown to users.
            pub fn as_str(&self) -> &str {
                match self {
                    $(EventKind::$kind => $name,)*
                    EventKind::Other(name) => name,
                }
            }
        }

        impl From<&str> for EventKind {
            fn from(name: &str) -> EventKind {
                match name {
                    $($name => EventKind::$kind,)*
                    other => EventKind::Other(other.to_owned()),
                }
            }
        }
    };
}

event_kinds! {
    /// A region's route was added.
    RegionCreated = "region_created";
    /// A region's route was removed.
    RegionDropped = "region_dropped";
    /// A region was split in two.
    RegionSplit = "region_split";
    /// A region took over the keys of its neighbour.
    RegionMerged = "region_merged";
    /// A split or merge could not finish, and the region has its former range again.
    TakeOverUndone = "take_over_undone";
    /// After a restore, a region got the range that the storage has, or was released for writing.
    RegionRecovered = "region_recovered";
    /// After a restore, a region waits for an operator.
    RegionHeld = "region_held";
    /// One key has nearly all the load of a region.
    RegionHotKey = "region_hot_key";
    /// A region left a datanode that is lost, is impaired, or cannot serve it.
    RegionFailedOver = "region_failed_over";
    /// All regions that were failed over from a datanode are writable again.
    RegionsWritable = "regions_writable";
    /// A region stays on its datanode under a higher epoch.
    RegionEpochRaised = "region_epoch_raised";
    /// A datanode cannot open a region, or gave it up.
    RegionOpenFailed = "region_open_failed";
    /// An operator gave up the data of a region.
    RegionLossAccepted = "region_loss_accepted";
    /// A keyspace was created.
    KeyspaceCreated = "keyspace_created";
    /// The settings of a keyspace changed.
    KeyspaceChanged = "keyspace_changed";
    /// A keyspace was dropped.
    KeyspaceDropped = "keyspace_dropped";
    /// A migration began.
    MigrationBegun = "migration_begun";
    /// A migration changed the route.
    RegionMigrated = "region_migrated";
    /// A migration finished.
    MigrationDone = "migration_done";
    /// A migration was rolled back.
    MigrationUndone = "migration_undone";
    /// A drain began.
    DrainBegun = "drain_begun";
    /// A drain emptied its datanode.
    DrainDone = "drain_done";
    /// A drain ended before its datanode was empty.
    DrainCancelled = "drain_cancelled";
    /// A datanode connected for the first time.
    NodeJoined = "node_joined";
    /// A datanode exited or went silent without notice.
    NodeLost = "node_lost";
    /// A datanode came back.
    NodeReturned = "node_returned";
    /// A datanode failed five storage checks or port probes in a row, and gets no regions.
    NodeImpaired = "node_impaired";
    /// An impaired datanode has passed its probation, and gets regions again.
    NodeRecovered = "node_recovered";
    /// A datanode reported regions whose writes do not end.
    WritesStuck = "writes_stuck";
    /// The leader cannot connect to the advertised port of a datanode that sends heartbeats.
    PortUnreachable = "port_unreachable";
    /// At least half of a storage's datanodes fail their checks, so no region leaves them.
    StorageDown = "storage_down";
    /// Most datanodes of a storage that was down have passed their checks for 30 s.
    StorageRecovered = "storage_recovered";
    /// An operator set the mode of automatic balancing.
    BalanceChanged = "balance_changed";
    /// An operator set the number of followers of regions outside any keyspace.
    FollowersSet = "followers_set";
    /// An operator let automatic balancing move a region that was placed by name.
    RegionUnpinned = "region_unpinned";
    /// A datanode was not admitted.
    NodeRefused = "node_refused";
    /// A process was refused because another one serves under its node id.
    DuplicateNodeId = "duplicate_node_id";
    /// A datanode's process has certainly exited.
    ProcessEnded = "process_ended";
    /// A datanode was cordoned, and gets no new regions.
    NodeCordoned = "node_cordoned";
    /// A datanode was uncordoned, and can get new regions again.
    NodeUncordoned = "node_uncordoned";
    /// An operator removed a datanode.
    NodeDecommissioned = "node_decommissioned";
    /// The leader removed an empty datanode that was silent for a day.
    NodeForgotten = "node_forgotten";
    /// The regions of a datanode wait for its restart.
    RestartAnnounced = "restart_announced";
    /// An operator withdrew an announced restart.
    RestartWithdrawn = "restart_withdrawn";
    /// An announced restart finished or expired. This kind is only logged.
    RestartOver = "restart_over";
    /// A replica began to lead.
    LeaderChanged = "leader_changed";
    /// An operator requested a handover of leadership.
    TransferRequested = "transfer_requested";
    /// An operator requested that a procedure be cancelled.
    CancelRequested = "cancel_requested";
    /// An operator paused failovers.
    FailoverPaused = "failover_paused";
    /// An operator resumed failovers.
    FailoverResumed = "failover_resumed";
    /// Maintenance mode was switched on.
    MaintenanceOn = "maintenance_on";
    /// Maintenance mode was switched off.
    MaintenanceOff = "maintenance_off";
    /// Fencing was switched on.
    FencingOn = "fencing_on";
    /// Fencing was switched off.
    FencingOff = "fencing_off";
    /// Failovers stopped because too many datanodes are silent.
    BrakeEngaged = "brake_engaged";
    /// The failover brake was released or overridden.
    BrakeReleased = "brake_released";
    /// A snapshot was restored.
    StoreRestored = "store_restored";
    /// An operator released held keys and cleared the warnings of a restore.
    RestoreConfirmed = "restore_confirmed";
    /// Placeholder for a damaged record of the history. This kind is never stored.
    Unreadable = "unreadable";
}

impl EventKind {
    /// Parses a kind that a user typed.
    ///
    /// # Errors
    /// This version does not know the kind. The message lists the known kinds.
    pub fn parse(name: &str) -> Result<EventKind, String> {
        match EventKind::from(name) {
            EventKind::Other(_) => Err(crate::format::unknown_name(
                "event kind",
                name,
                EventKind::KNOWN.iter().map(EventKind::as_str),
            )),
            kind => Ok(kind),
        }
    }

    /// Returns whether an event of this kind is the first one of a procedure.
    pub fn begins_procedure(&self) -> bool {
        matches!(self, EventKind::MigrationBegun | EventKind::DrainBegun)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn known_and_unknown_names_survive_a_round_trip() {
        for kind in EventKind::KNOWN {
            assert_eq!(EventKind::from(kind.as_str()), *kind);
        }
        let unknown = EventKind::from("follower_added");
        assert_eq!(unknown, EventKind::Other("follower_added".to_owned()));
        assert_eq!(unknown.as_str(), "follower_added");
    }

    #[test]
    fn a_misspelled_kind_gets_a_suggestion_and_all_kinds() {
        assert_eq!(EventKind::parse("node_lost"), Ok(EventKind::NodeLost));
        let why = EventKind::parse("Node-Lost").unwrap_err();
        assert!(why.contains("Did you mean node_lost?"), "{why}");
        assert!(EventKind::KNOWN.iter().all(|kind| why.contains(kind.as_str())), "{why}");
    }

    #[test]
    fn exactly_the_begun_kinds_begin_a_procedure() {
        for kind in EventKind::KNOWN {
            assert_eq!(kind.begins_procedure(), kind.as_str().ends_with("_begun"), "{kind:?}");
        }
    }

    #[test]
    fn the_documentation_lists_exactly_the_known_kinds() {
        let rows = include_str!("../../../docs/events.md").lines().filter(|line| line.starts_with("| `"));
        let first_cells = rows.filter_map(|row| row.split('|').nth(1));
        let documented: BTreeSet<&str> =
            first_cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect();
        let known: BTreeSet<&str> = EventKind::KNOWN.iter().map(EventKind::as_str).collect();
        assert_eq!(documented, known);
    }
}
