//! The kinds of events in the history. Their names are stored and sent as strings, and `docs/reference/events.md` is generated
//! from the list below.

macro_rules! event_kinds {
    ($($(#[doc = $doc:literal])+ $kind:ident = $name:literal;)*) => {
        /// The kind of an event in the history.
        #[derive(Clone, PartialEq, Eq, Debug)]
        pub enum EventKind {
            $($(#[doc = $doc])+ $kind,)*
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

            /// Returns the doc comment of this kind, from which `docs/reference/events.md` is generated.
            pub fn description(&self) -> &'static str {
                match self {
                    $(EventKind::$kind => concat!($($doc),+).trim_ascii_start(),)*
                    EventKind::Other(_) => "This version does not know the kind.",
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
    /// A region was created. A split also creates a region, and so does undoing a merge.
    RegionCreated = "region_created";
    /// A region was removed. A merge also removes a region, and so does undoing a split.
    RegionDropped = "region_dropped";
    /// A region was split in two.
    RegionSplit = "region_split";
    /// A region took over the keys of its neighbour in a merge.
    RegionMerged = "region_merged";
    /// A split or merge was rolled back, so a region got its former key range back.
    TakeOverUndone = "take_over_undone";
    /// The leader recovered a region after a restore from a snapshot. The leader either corrected the
    /// region's key range to match the datanodes' storage, or let the region accept writes again.
    RegionRecovered = "region_recovered";
    /// After a restore from a snapshot, the leader keeps a region from accepting writes until an operator
    /// intervenes. The condition `restore_held` describes the fix.
    RegionHeld = "region_held";
    /// One key causes over 90% of the load of a busy region. The event repeats at most every 30 minutes. It
    /// does not name the key, which `metactl top` shows while the load lasts.
    RegionHotKey = "region_hot_key";
    /// A region failed over to another datanode. Its previous datanode was considered dead, could not serve
    /// the region, or was impaired (see `node_impaired`).
    RegionFailedOver = "region_failed_over";
    /// All regions that failed over from one datanode accept writes again.
    RegionsWritable = "regions_writable";
    /// A region stays on its datanode, but with a higher epoch. The epoch is raised after a restart of the
    /// datanode, a restore of a snapshot, or a migration that was rolled back.
    RegionEpochRaised = "region_epoch_raised";
    /// A datanode could not open a region, or stopped serving it.
    RegionOpenFailed = "region_open_failed";
    /// The leader holds a region or one of its copies back, because processes died while they opened it, or because
    /// it failed on several datanodes.
    RegionQuarantined = "region_quarantined";
    /// An operator retried a quarantined region with `metactl region retry`.
    RegionRetried = "region_retried";
    /// An operator accepted the loss of a region's data with `metactl region accept-loss`, so that the region
    /// can be opened again.
    RegionLossAccepted = "region_loss_accepted";
    /// A keyspace was created.
    KeyspaceCreated = "keyspace_created";
    /// The settings of a keyspace changed.
    KeyspaceChanged = "keyspace_changed";
    /// A keyspace was dropped.
    KeyspaceDropped = "keyspace_dropped";
    /// A migration began. A migration moves a region between two live datanodes.
    MigrationBegun = "migration_begun";
    /// A migration assigned a region to the target datanode.
    RegionMigrated = "region_migrated";
    /// A migration finished, and the region was closed on the source datanode.
    MigrationDone = "migration_done";
    /// A migration was rolled back, so the region stays on the source datanode.
    MigrationUndone = "migration_undone";
    /// A drain began, which moves all regions off a datanode. Either an operator requested the drain, or the
    /// datanode did because it is shutting down.
    DrainBegun = "drain_begun";
    /// A drain finished, and the datanode has no regions left.
    DrainDone = "drain_done";
    /// A drain ended before its datanode was empty.
    DrainCancelled = "drain_cancelled";
    /// A datanode connected for the first time.
    NodeJoined = "node_joined";
    /// The leader considers a datanode dead, because the datanode exited or stopped sending heartbeats. No
    /// restart or shutdown had been announced.
    NodeLost = "node_lost";
    /// A datanode that the leader considered dead connected again.
    NodeReturned = "node_returned";
    /// A datanode failed five test writes to its storage in a row, or the leader failed five times in a row
    /// to connect to the datanode's port, or requests fail in most of its regions. The datanode is now impaired, and
    /// gets no new regions.
    NodeImpaired = "node_impaired";
    /// A datanode is no longer impaired (see `node_impaired`), and can get regions again. The datanode must
    /// first work without a fault, normally for 60 s.
    NodeRecovered = "node_recovered";
    /// A datanode reported that a region has writes in flight, but that no write has finished for five
    /// seconds.
    WritesStuck = "writes_stuck";
    /// The leader cannot connect to the advertised port of a datanode that sends heartbeats.
    PortUnreachable = "port_unreachable";
    /// A storage seems to be down, so the leader does not move its regions. At least half of the datanodes
    /// that use the storage either fail their test writes or cannot be reached at their ports.
    StorageDown = "storage_down";
    /// A storage that was down works again: for 30 s, most of its datanodes have completed their test writes
    /// and accepted the leader's connections.
    StorageRecovered = "storage_recovered";
    /// A datanode found that its storage has lost commits, as after a restore or a failover to a lagging
    /// replica. The datanode has reloaded the affected regions, and serves what the storage still has.
    StorageRewound = "storage_rewound";
    /// An operator set the mode of automatic balancing.
    BalanceChanged = "balance_changed";
    /// An operator set the number of followers (read-only copies) for regions that belong to no keyspace.
    FollowersSet = "followers_set";
    /// An operator allowed automatic balancing to move a region that was pinned to its datanode.
    RegionUnpinned = "region_unpinned";
    /// The leader rejected a datanode that tried to connect. The event's `why` gives the reason.
    NodeRefused = "node_refused";
    /// The leader refused a process, because another running process has the same node id.
    DuplicateNodeId = "duplicate_node_id";
    /// The leader has proof that a datanode's process exited. For example, the datanode's supervisor reported
    /// the exit, or a new process holds the lock on the data directory.
    ProcessEnded = "process_ended";
    /// A datanode was cordoned, so it gets no new regions.
    NodeCordoned = "node_cordoned";
    /// A datanode was uncordoned, so it can get new regions again.
    NodeUncordoned = "node_uncordoned";
    /// An operator removed a datanode from the cluster.
    NodeDecommissioned = "node_decommissioned";
    /// The leader removed a datanode without regions: one with an automatic id that had exited or was lost, or any
    /// other that was not cordoned and had been silent for a day.
    NodeForgotten = "node_forgotten";
    /// A datanode's restart was announced, so its regions wait for it instead of failing over.
    RestartAnnounced = "restart_announced";
    /// An operator withdrew the announcement of a datanode's restart, so the datanode's regions can fail over
    /// again.
    RestartWithdrawn = "restart_withdrawn";
    /// A datanode finished its announced restart, or the time allowed for that restart ran out. This kind
    /// appears only in the leader's log, not in `metactl events`.
    RestartOver = "restart_over";
    /// A replica became the leader.
    LeaderChanged = "leader_changed";
    /// An operator asked the leader to hand leadership to another replica.
    TransferRequested = "transfer_requested";
    /// An operator asked to cancel a migration or a drain.
    CancelRequested = "cancel_requested";
    /// An operator paused failovers.
    FailoverPaused = "failover_paused";
    /// An operator resumed failovers. If too many datanodes are silent at once, the failover brake still
    /// blocks failovers.
    FailoverResumed = "failover_resumed";
    /// Maintenance mode was switched on, so no region moves automatically.
    MaintenanceOn = "maintenance_on";
    /// Maintenance mode was switched off, so regions can move automatically again.
    MaintenanceOff = "maintenance_off";
    /// A storage that has regions started to fence.
    FencingOn = "fencing_on";
    /// A storage returned to leases.
    FencingOff = "fencing_off";
    /// The leader engaged the failover brake, which suspends failovers. Too many datanodes stopped sending
    /// heartbeats at the same time, which suggests a network fault.
    BrakeEngaged = "brake_engaged";
    /// The failover brake, which blocks failovers while many datanodes are silent at once, was released.
    /// Either enough of those datanodes returned, or an operator overrode the brake.
    BrakeReleased = "brake_released";
    /// The metadata was restored from a snapshot. The event's `actor` is the `USER@HOST` that ran `metactl
    /// snapshot restore`.
    StoreRestored = "store_restored";
    /// An operator ran `metactl recover`, or the leader found newer ranges in a storage than in its routes. The
    /// leader now changes the routes to match the storage.
    RecoveryStarted = "recovery_started";
    /// The routes match the storage again, after the event `recovery_started`.
    RecoveryFinished = "recovery_finished";
    /// An operator ran `metactl snapshot confirm`. The command clears the warnings about a restore from a
    /// snapshot, and unblocks any keys that the leader had blocked since the restore.
    RestoreConfirmed = "restore_confirmed";
    /// A stored event is damaged and cannot be read. The history shows `unreadable` in place of the damaged
    /// event. No event is ever stored with this kind.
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
}
