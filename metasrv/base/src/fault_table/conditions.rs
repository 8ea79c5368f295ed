//! The rows of the conditions: the faults that a replica detects by itself.

use metasrv_settings::shell;

use super::{Effects, OVERRIDE_COMMAND, WITHOUT_INSTALLATION, WITHOUT_STORE};

/// The severity of a condition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Severity {
    /// A function is broken, and `metactl status` reports the cluster as unhealthy.
    Bad,
    /// Needs attention, but does not by itself make `metactl status` report the cluster as unhealthy.
    /// Writes may still be failing, as with `storage_down`.
    Warning,
}

impl Severity {
    /// Returns the name of the severity in the API.
    pub fn name(self) -> &'static str {
        match self {
            Severity::Bad => "bad",
            Severity::Warning => "warning",
        }
    }
}

macro_rules! kinds {
    ($($(#[doc = $doc:literal])+ $kind:ident = $name:literal $severity:ident $title:literal $remedy:literal $(, $effects:expr)?;)*) => {
        /// The kinds of conditions. Their names are stable, and `docs/reference/conditions.md` is generated from this list.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum Kind {
            $($(#[doc = $doc])+ $kind,)*
        }

        impl Kind {
            /// Every kind of condition.
            pub const ALL: &[Kind] = &[$(Kind::$kind),*];

            /// Returns the stable name that tools, metrics and alerts use.
            pub fn name(self) -> &'static str {
                match self { $(Kind::$kind => $name),* }
            }

            /// Returns the doc comment of this kind, from which `docs/reference/conditions.md` is generated.
            pub fn description(self) -> &'static str {
                match self {
                    $(Kind::$kind => concat!($($doc),+).trim_ascii_start(),)*
                }
            }

            /// Returns the severity of this kind of condition.
            pub fn severity(self) -> Severity {
                match self { $(Kind::$kind => Severity::$severity),* }
            }

            /// Returns the message with which the condition is logged.
            pub fn title(self) -> &'static str {
                match self { $(Kind::$kind => $title),* }
            }

            /// Returns advice for the operator on how to fix the condition.
            pub fn remedy(self) -> &'static str {
                match self { $(Kind::$kind => $remedy),* }
            }

            /// Returns how the condition relates to other faults.
            pub fn effects(self) -> Effects {
                match self { $(Kind::$kind => None$(.or(Some($effects)))?),* }.unwrap_or(Effects::NONE)
            }

            /// Parses a kind's name. Returns `None` for a kind of a newer version.
            pub fn named(name: &str) -> Option<Kind> {
                Kind::ALL.iter().copied().find(|kind| kind.name() == name)
            }
        }
    };
}

kinds! {
    /// Datanodes that belong to another installation of metasrv (a deployment with its own metadata) are
    /// trying to connect.
    OtherInstallation = "other_installation" Bad
        "node belongs to another installation"
        "If etcd was emptied or replaced, run `metactl recover`, or restore a snapshot \
         (docs/operate/backup.md#restore-a-snapshot). Otherwise, point the node at its own cluster, or restart it \
         with an empty --data directory and an empty storage to join this one.";
    /// The metadata store should contain a record with the id of this installation (deployment) of metasrv,
    /// but that record is missing. Either the metadata store was emptied, or the replica is connected to the
    /// wrong metadata store.
    InstallationMissing = "installation_missing" Bad
        "installation is missing from the store"
        "If --etcd-endpoints or --prefix is wrong, correct it. If you meant to discard the cluster, start a new one \
         (docs/runbook.md#give-up-data). If etcd lost its data, stop all replicas and run `metactl snapshot restore \
         FILE` (docs/operate/backup.md#restore-a-snapshot), or rebuild the metadata from the storage.",
        Effects::root(6, WITHOUT_INSTALLATION).blocks_store().prevents_leader();
    /// Two running datanodes use the same node id.
    DuplicateNodeId = "duplicate_node_id" Bad
        "two datanodes use the same id"
        "Stop one of the two processes, or restart it with an unused --node-id and its own empty --data \
         directory.";
    /// Two replicas use the same name or address.
    DuplicateReplicaName = "duplicate_replica_name" Warning
        "two replicas use the same name or address"
        "Restart one of the two replicas with its own --name and --advertise-addr.";
    /// A replica cannot be reached at its advertised address.
    UnreachableAddress = "unreachable_address" Bad
        "replica is unreachable at its advertised address"
        "Restart the replica with an --advertise-addr at which datanodes and the other replicas can reach it.",
        Effects::root(8, &["standby"]).prevents_leader();
    /// Datanodes do not report which storage holds their regions.
    StorageNotNamed = "storage_not_named" Warning
        "datanodes do not report their storage"
        "Their regions cannot move. If they share their data, give the replicas --unnamed-storage, or name the storage \
         (docs/build/custom-datanode.md#name-the-storage).";
    /// Some regions cannot fail over, because no live datanode uses the storage that holds their data.
    StorageMissing = "storage_missing" Bad
        "no live datanode has the storage of some regions"
        "Start a datanode that uses the regions' storage. If the storage is lost, restore it \
         (docs/operate/backup.md#restore-the-bucket), or give up its data (docs/runbook.md#give-up-data).";
    /// A datanode cannot open regions.
    OpeningsFail = "openings_fail" Bad
        "datanode cannot open regions"
        "Fix the error that the datanode reports, usually a full or failing disk. The regions then open \
         automatically.";
    /// The metadata store rejects writes, or is unusable.
    StoreFailed = "store_failed" Bad
        "metadata store rejects writes"
        "Free space on the disk of the embedded store, or repair the disk. Writes then resume automatically.",
        Effects::root(4, &["ready/store", "space", "backlog", "stored"]).blocks_store().prevents_leader();
    /// etcd denies this replica's requests.
    StoreRefuses = "store_refuses" Bad
        "etcd denies the replica's requests"
        "Correct the replica's etcd credentials, or give its etcd role the permission readwrite on metasrv's \
         key prefix (docs/deploy/etcd.md#authentication).",
        Effects::root(3, WITHOUT_STORE).blocks_store().prevents_leader();
    /// The etcd version has known bugs. They can delay an election, but do not affect safety.
    EtcdVersion = "etcd_version" Warning
        "etcd version has known bugs"
        "Upgrade etcd to 3.4.42, 3.5.28, 3.6.9 or a later patch release before production use.";
    /// A record in the metadata store is corrupt, so metasrv ignores whatever the record describes, such as a
    /// region.
    RecordUnreadable = "record_unreadable" Bad
        "stored record is corrupt"
        "Repair or delete the record in the metadata store. Then reload the records with `metactl leader \
         transfer`, or restart the replica if there is only one.",
        Effects::root(16, &["stored"]);
    /// A replica cannot accept any more connections.
    ConnectionsExhausted = "connections_exhausted" Bad
        "replica cannot accept more connections"
        "Restart the replica with a higher limit of open files (ulimit -n, LimitNOFILE), or stop the client \
         that opens the connections.";
    /// The URLs in a replica's setting `etcd-endpoints` belong to different etcd clusters.
    EtcdClusterMismatch = "etcd_cluster_mismatch" Bad
        "etcd endpoints belong to different clusters"
        "List only the members of one etcd cluster in --etcd-endpoints, and restart the replica.",
        Effects::root(2, WITHOUT_STORE).blocks_store().prevents_leader();
    /// Two live datanodes report the same storage id, but use different file systems. One of them runs on a
    /// copy of the storage.
    StorageCopied = "storage_copied" Warning
        "datanode runs on a copy of a storage"
        "Give the original storage to the datanode that has the copy, and restart that datanode. To give \
         the datanode a separate storage instead, restart it with an empty directory.";
    /// The regions of one keyspace (a named set of keys) are spread over several storages, such as different
    /// directories, buckets or databases.
    KeyspaceSpansStorages = "keyspace_spans_storages" Warning
        "keyspace has regions in several storages"
        "If the datanodes run different services, start each datanode with --keyspaces, listing only the \
         keyspaces of its service. Then create the keyspace again.";
    /// Some regions have nowhere to fail over to: if their datanode fails, no other datanode can take them, or
    /// the others have too little room.
    NoSuccessor = "no_successor" Warning
        "regions have no failover target"
        "Start another datanode that uses the regions' storage, in a zone that the regions may use.";
    /// Some regions are on datanodes outside the zones that their keyspace allows.
    OutsideZones = "outside_zones" Warning
        "regions are outside their keyspace's zones"
        "Start a datanode in one of the keyspace's zones, and migrate the regions to it. Alternatively, allow \
         every zone.";
    /// The leader cannot connect to the port of a datanode that sends heartbeats.
    PortUnreachable = "port_unreachable" Warning
        "leader cannot connect to a datanode's port"
        "Correct the datanode's --advertise-addr, or open that port to clients and to every replica.";
    /// A datanode has failed five storage checks in a row. In a storage check, the datanode makes a small
    /// test write to its storage, and reads it. Failing requests in most of its regions have the same effect.
    NodeImpaired = "node_impaired" Warning
        "datanode is impaired"
        "Restore the datanode's access to its storage, or stop the datanode so that its regions fail over. \
         For a sidecar, fix the application's error, or roll its release back.";
    /// A region has writes in flight on its datanode, but no write has finished for five seconds.
    WritesStuck = "writes_stuck" Warning
        "datanode has stuck writes"
        "Repair the datanode's storage, or stop the datanode so that its regions fail over.";
    /// A storage seems to be down. At least half of the datanodes that use it either fail their test writes
    /// or cannot be reached at their ports.
    StorageDown = "storage_down" Warning
        "storage is down"
        "Repair the storage, or the network to it. Force failovers only if the other datanodes reach the \
         storage and can carry the load.";
    /// Regions are spread unevenly over the datanodes. Automatic balancing is in the mode `advise`, so it
    /// plans moves but does not carry them out.
    FleetUneven = "fleet_uneven" Warning
        "regions are spread unevenly over the datanodes"
        "Switch balancing on to move the regions, or off to keep them in place and end this warning.";
    /// Regions are spread unevenly, but every move that would help would leave a group in fewer zones or on
    /// fewer hosts. A group is the regions of one keyspace, or the regions created with the same `--group`.
    BalanceBlocked = "balance_blocked" Warning
        "zones or hosts prevent balancing"
        "Add datanodes to the zones or hosts whose datanodes hold the most regions.";
    /// Some regions have fewer warm followers than configured. A warm follower is an up-to-date, read-only
    /// copy of a region on another datanode.
    FollowersMissing = "followers_missing" Warning
        "regions have fewer warm followers than wanted"
        "Start the datanodes that are down, or add a datanode that uses the regions' storage.";
    /// Automatic sharding keeps failing to split, merge or move a region.
    ShardingFails = "sharding_fails" Warning
        "automatic sharding keeps failing"
        "Fix the reported error. The leader retries the split, merge or move automatically. If one key \
         causes most of the load, spread that key's load over several keys in the application.";
    /// After the metadata was restored or rolled back, some keys are not served, because the storage does not show which
    /// region has their newest values.
    RestoreHeld = "restore_held" Bad
        "keys are held after a restore"
        "Put missing files back, or start a datanode that can list the storage. Otherwise check the keys that \
         `metactl snapshot confirm --dry-run` lists, and confirm the restore. That hides newer writes if the keys \
         were split or merged after the snapshot (docs/runbook.md#give-up-data).";
    /// The metadata was restored or rolled back, and the storage has regions that were created later. Clients cannot reach
    /// their data.
    RestoreUnconfirmed = "restore_unconfirmed" Bad
        "stored regions have no route after a restore"
        "Run `metactl recover` to bring them back. To go on without them, confirm the restore \
         (docs/operate/backup.md#after-a-restore).";
    /// The leader is changing the routes to match the storage, and has not finished.
    RecoveryPending = "recovery_pending" Bad
        "metadata is being rebuilt from the storage"
        "Keep a datanode of each storage running. The leader finishes automatically. If it waits for a lost \
         storage, you can cancel the recovery (docs/runbook.md#give-up-data).";
    /// A datanode came back with another storage, while regions are left on its former one. The datanode is not
    /// ready.
    StorageChanged = "storage_changed" Warning
        "datanode came back with another storage"
        "Restart the datanode with its former storage. If the new one is a restored copy, restart the other \
         datanodes on it too, and run `metactl recover`. If the change is intended, the warning ends when the new \
         storage has a region.";
    /// Clients' requests to a region have failed or timed out for five seconds, or its data is damaged.
    RequestsFail = "requests_fail" Warning
        "requests fail on a datanode"
        "Fix the quoted error. If it is the datanode's own, stop the datanode so that its regions fail over.";
    /// A region or one of its copies is held back, because processes died while they opened it, or because it failed
    /// on several datanodes.
    RegionQuarantined = "region_quarantined" Warning
        "region is quarantined"
        "Fix the cause, for example with more memory for the datanodes. Then run `metactl region retry`, or wait for \
         the next automatic retry.";
    /// An application is connected, but its keyspace does not exist, so all its requests fail.
    KeyspaceMissing = "keyspace_missing" Bad
        "keyspace of an application does not exist"
        "If the application is no longer needed or has a mistyped keyspace, stop it. If a restore has lost the keyspace \
         of a service on the shard layer, use `metactl recover`. Otherwise create the keyspace, \
         without --hash if the application needs key ranges.";
    /// An application is connected, but its keyspace has regions on the storage of other datanodes. That happens if the
    /// keyspace is created before the application first starts.
    KeyspaceMisplaced = "keyspace_misplaced" Bad
        "keyspace of an application is on another storage"
        "A region never leaves its storage. Give the application another keyspace. If this one holds no data that \
         you need, you can instead replace it while the application runs (docs/runbook.md#give-up-data).";
    /// Two sidecars of a keyspace have different `--route` or `--key` flags, and neither only adds to those of the other.
    KeyRulesConflict = "key_rules_conflict" Bad
        "sidecars disagree on their keys"
        "Give all sidecars of the keyspace the same --route and --key flags, in the same order. Until then, some of them \
         refuse the disputed requests with status 503.";
    /// Some sidecars of a keyspace lack a `--route` or `--key` of the others, as in a rollout that adds or removes one.
    KeyRulesDiffer = "key_rules_differ" Warning
        "some sidecars lack a route or a key source"
        "Finish the rollout, or give all sidecars of the keyspace the same --route and --key flags. Until then, a sidecar \
         refuses the requests that only the others route, with status 503.";
    /// The application of a keyspace's sidecars has exited three times in a row, each within six minutes of the last. A
    /// sidecar that is lost without a report counts too.
    CrashLoop = "crash_loop" Bad
        "application keeps exiting"
        "Read the log of a sidecar, and fix the application or roll it back. The restarts go on meanwhile.";
    /// A member of etcd does not respond, while others do. One more failure may cost etcd its majority.
    EtcdMemberDown = "etcd_member_down" Warning
        "etcd member does not respond"
        "Start the etcd member, or restore the network to it. If it was removed, take it out of --etcd-endpoints.";
    /// The certificate of a datanode's port or of an etcd member expires within a week, or the one that a replica
    /// presents to etcd does.
    CertificateExpires = "certificate_expires" Warning
        "certificate expires within a week"
        "Replace the certificate and key files (docs/deploy/security.md). No restart is needed.";
    /// A replica's lookup of a host name took more than a second, or got no answer. Connections use the last known
    /// addresses meanwhile.
    NameLookupSlow = "name_lookup_slow" Warning
        "DNS is slow or down"
        "Repair the name servers in the replica's /etc/resolv.conf. Until then, a host that changes its address is \
         reached late, or not at all.";
    /// etcd has refused a transaction as too large, because its limits are below the defaults. The leader writes
    /// smaller batches for the next ten minutes.
    StoreLimits = "store_limits" Warning
        "etcd has lower limits than its defaults"
        "Restart etcd with --max-txn-ops of at least 128 and --max-request-bytes of at least 1572864. Repeat any \
         command that failed as too large.";
    /// The metadata store rejects the transaction of a failover, with an error that a retry does not fix.
    FailoverRejected = "failover_rejected" Bad
        "metadata store rejects failovers"
        "Fix the quoted error in etcd, or in the proxy before it (docs/deploy/etcd.md#settings). The leader \
         retries automatically.",
        Effects::root(10, &[]).blocks_store();
    /// etcd's history has taken a quarter of its free space without a compaction, or etcd refuses the leader's
    /// compaction. When etcd is full, no region can fail over.
    EtcdGrowing = "etcd_growing" Warning
        "etcd grows without compaction"
        "Restart etcd with --auto-compaction-retention=5m. If only metasrv uses this etcd, you can instead restart \
         the replicas with --etcd-compaction=on (docs/deploy/etcd.md#settings).";
    /// The leader has fallen behind its heartbeats. It sheds routine work, and notices failed datanodes later.
    LeaderOverloaded = "leader_overloaded" Warning
        "leader is overloaded"
        "Give all replicas more CPU time, or restart them with a longer --heartbeat-interval and --region-lease \
         (docs/deploy/production.md#overload).";
    /// A datanode's process exits before it sends its first heartbeat.
    StartFailed = "start_failed" Warning
        "datanode cannot start"
        "Fix the quoted error. A supervised datanode then starts by itself.";
    /// None of a datanode's configured addresses leads to a replica. It uses addresses that it has learned, and would not find
    /// metasrv after a restart.
    StaleAddresses = "stale_addresses" Warning
        "datanode has no address of a current replica"
        "Before the datanode restarts, set its --metasrv to the addresses that `metactl members` lists.";
}

impl Kind {
    /// Returns the command that fixes the condition of `subject`. Returns `None` if only a person can fix it.
    /// The kind's remedy states when the command is appropriate.
    pub fn command(self, subject: &str) -> Option<String> {
        match self {
            Kind::OutsideZones => {
                let keyspace = shell::quote(subject.strip_prefix("keyspace ")?);
                Some(format!("metactl keyspace set {keyspace} --zones any"))
            }
            Kind::KeyspaceMissing => {
                let keyspace = shell::quote(subject.strip_prefix("keyspace ")?);
                Some(format!("metactl keyspace create {keyspace} --hash"))
            }
            Kind::StorageDown => Some(OVERRIDE_COMMAND.to_owned()),
            Kind::InstallationMissing => Some("metactl recover".to_owned()),
            Kind::FleetUneven => Some("metactl balance on".to_owned()),
            _ => None,
        }
    }
}
