//! Conditions: the faults that this replica currently observes. `metactl status` and `metactl doctor` show
//! each with a remedy, and the metric `metasrv_conditions` counts them for alerts.
//!
//! Code that detects a fault raises the condition on every occurrence. A condition expires if it is not
//! raised again within [`CONDITION_TTL`], so clearing it is optional.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use metasrv_core::time::BootTime;
use metasrv_proto::admin;
use metasrv_settings::shell;
use parking_lot::{Mutex, MutexGuard};

use crate::format::format_count;

/// Time after which a condition expires unless it is raised again. A rejected datanode retries every few
/// seconds, which keeps its condition active.
pub const CONDITION_TTL: Duration = Duration::from_secs(30);

/// Maximum number of subjects per kind of condition. One mistake on ten thousand datanodes needs only a few
/// examples.
const MAX_SUBJECTS: usize = 32;

/// Size at which a condition's subject and description are truncated, in bytes. Both can contain untrusted
/// names and addresses.
const MAX_TEXT_BYTES: usize = 1_024;

/// Remaining lifetime below which a certificate is reported. A week leaves time to replace it.
const EXPIRY_WARNING: Duration = Duration::from_secs(7 * 24 * 60 * 60);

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
    ($($(#[doc = $doc:literal])+ $kind:ident = $name:literal $severity:ident $title:literal $remedy:literal;)*) => {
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
        }
    };
}

kinds! {
    /// Datanodes that belong to another installation of metasrv (a deployment with its own metadata) are
    /// trying to connect.
    OtherInstallation = "other_installation" Bad
        "node belongs to another installation"
        "If etcd was emptied or replaced, run `metactl recover`, or `metactl snapshot restore` \
         (docs/operate/backup.md). Otherwise, point the node at its own cluster, or restart it with an empty \
         --data directory and an empty storage to join this one.";
    /// The metadata store should contain a record with the id of this installation (deployment) of metasrv,
    /// but that record is missing. Either the metadata store was emptied, or the replica is connected to the
    /// wrong metadata store.
    InstallationMissing = "installation_missing" Bad
        "installation is missing from the store"
        "If --etcd-endpoints or --prefix is wrong, correct it. To discard the old cluster, restart the replicas \
         with --new-installation. If etcd lost its data, use `metactl snapshot restore` (docs/operate/backup.md), \
         or rebuild the metadata from the storage.";
    /// Two running datanodes use the same node id.
    DuplicateNodeId = "duplicate_node_id" Bad
        "two datanodes use the same id"
        "Stop one of the two processes, or restart it with an unused --node-id and its own empty --data \
         directory.";
    /// Two replicas use the same name or address.
    DuplicateReplicaName = "duplicate_replica_name" Warning
        "two replicas use the same name or address"
        "Restart one of the two replicas with its own --name and --advertise-addr.";
    /// Fencing mode is on, but a replica is too old to support fencing mode. That replica could become the
    /// leader.
    ReplicaTooOld = "replica_too_old" Warning
        "replica is too old for fencing mode"
        "Upgrade or stop the older replica, or switch fencing mode off before that replica leads.";
    /// A replica cannot be reached at its advertised address.
    UnreachableAddress = "unreachable_address" Bad
        "replica is unreachable at its advertised address"
        "Restart the replica with an --advertise-addr at which datanodes and the other replicas can reach it.";
    /// Datanodes do not report which storage holds their regions.
    StorageNotNamed = "storage_not_named" Warning
        "datanodes do not report their storage"
        "Implement RegionServer::storage in your datanode. Without it, a region can move to a datanode that \
         lacks its data.";
    /// Some regions cannot fail over, because no live datanode uses the storage that holds their data.
    StorageMissing = "storage_missing" Bad
        "no live datanode has the storage of some regions"
        "Start a datanode that uses the regions' storage. If the storage is lost for good, `metactl region \
         accept-loss` reopens the regions without their data.";
    /// A datanode cannot open regions.
    OpeningsFail = "openings_fail" Bad
        "datanode cannot open regions"
        "Fix the error that the datanode reports, usually a full or failing disk. The regions then open \
         automatically.";
    /// The metadata store rejects writes, or is unusable.
    StoreFailed = "store_failed" Bad
        "metadata store rejects writes"
        "Free space on the disk of the embedded store, or repair the disk. Writes then resume automatically.";
    /// etcd denies this replica's requests.
    StoreRefuses = "store_refuses" Bad
        "etcd denies the replica's requests"
        "Correct the replica's etcd credentials, or give its etcd role the permission readwrite on metasrv's \
         key prefix (docs/deploy/etcd.md, Authentication).";
    /// The etcd version has known bugs that affect leader election.
    EtcdVersion = "etcd_version" Warning
        "etcd version has known bugs"
        "Upgrade etcd to 3.4.42, 3.5.28, 3.6.9 or a later patch release before production use.";
    /// A record in the metadata store is corrupt, so metasrv ignores whatever the record describes, such as a
    /// region.
    RecordUnreadable = "record_unreadable" Bad
        "stored record is corrupt"
        "Repair or delete the record in the metadata store. Then reload the records with `metactl leader \
         transfer`, or restart the replica if there is only one.";
    /// A replica cannot accept any more connections.
    ConnectionsExhausted = "connections_exhausted" Bad
        "replica cannot accept more connections"
        "Restart the replica with a higher limit of open files (ulimit -n, LimitNOFILE), or stop the client \
         that opens the connections.";
    /// The URLs in a replica's setting `etcd-endpoints` belong to different etcd clusters.
    EtcdClusterMismatch = "etcd_cluster_mismatch" Bad
        "etcd endpoints belong to different clusters"
        "List only the members of one etcd cluster in --etcd-endpoints, and restart the replica.";
    /// Two live datanodes report the same storage id, but use different file systems. One of them runs on a
    /// copy of the storage.
    StorageCopied = "storage_copied" Warning
        "datanode runs on a copy of a storage"
        "Mount the original storage on the datanode that has the copy, and restart that datanode. To give \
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
    /// Followers (read-only copies of regions) are configured, but a replica is too old to support followers.
    /// That replica could become the leader.
    FollowersUnsupported = "followers_unsupported" Warning
        "replica is too old for followers"
        "Upgrade or stop the older replica. While that replica leads, datanodes close their followers.";
    /// Fencing mode is on, but some datanodes still stop writing when their leases expire.
    LeaseBoundDatanodes = "lease_bound_datanodes" Warning
        "datanodes depend on leases although fencing mode is on"
        "Return true from RegionServer::writes_until_refused in your datanode, once its storage passes \
         fencing::test.";
    /// Automatic sharding keeps failing to split, merge or move a region.
    ShardingFails = "sharding_fails" Warning
        "automatic sharding keeps failing"
        "Fix the reported error. The leader retries the split, merge or move automatically. If one key \
         causes most of the load, spread that key's load over several keys in the application.";
    /// After a snapshot was restored, some keys are not served, because the storage does not show which
    /// region has their newest values.
    RestoreHeld = "restore_held" Bad
        "keys are held after a restore"
        "Put the missing regions' files back into the storage. If the files are lost, confirm the restore to \
         serve the keys' older values.";
    /// A snapshot was restored, and some writes that were made after the snapshot may no longer be visible.
    RestoreUnconfirmed = "restore_unconfirmed" Warning
        "restore may have hidden newer writes"
        "Check the data as docs/operate/backup.md describes, then confirm the restore.";
    /// The leader is changing the routes to match the storage, and has not finished.
    RecoveryPending = "recovery_pending" Bad
        "metadata is being rebuilt from the storage"
        "Keep a datanode of each storage running. The leader finishes automatically. To cancel a recovery that \
         waits for a lost storage, run `metactl snapshot confirm`.";
    /// A datanode came back with another storage, while regions are left on its former one. The datanode is not
    /// ready.
    StorageChanged = "storage_changed" Warning
        "datanode came back with another storage"
        "Restart the datanode with its former storage. If the change is intended, the warning ends when the new \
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
        "A region never leaves its storage. If the keyspace holds no data that you need, run `metactl keyspace drop` \
         and then `metactl keyspace create` while the application runs. Otherwise give the application another keyspace.";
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
        "Fix the quoted error in etcd, or in the proxy before it (docs/deploy/etcd.md, Settings). The leader \
         retries automatically.";
    /// etcd's history has taken a quarter of its free space without a compaction, or etcd refuses the leader's
    /// compaction. When etcd is full, no region can fail over.
    EtcdGrowing = "etcd_growing" Warning
        "etcd grows without compaction"
        "Restart etcd with --auto-compaction-retention=5m. If only metasrv uses this etcd, you can instead restart \
         the replicas with --etcd-compaction=on (docs/deploy/etcd.md, Settings).";
    /// The leader has fallen behind its heartbeats. It sheds routine work, and notices failed datanodes later.
    LeaderOverloaded = "leader_overloaded" Warning
        "leader is overloaded"
        "Give all replicas more CPU time, or restart them with a longer --heartbeat-interval and --region-lease \
         (docs/deploy/production.md, Overload).";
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
            Kind::StorageDown => Some("metactl failover resume --for 10m".to_owned()),
            Kind::InstallationMissing => Some("metactl recover".to_owned()),
            Kind::FleetUneven => Some("metactl balance on".to_owned()),
            Kind::RestoreHeld | Kind::RestoreUnconfirmed => Some("metactl snapshot confirm".to_owned()),
            _ => None,
        }
    }

    /// Returns the remedy, followed by the command if there is one. Logs and older tools show only this text.
    fn full_remedy(self, subject: &str) -> String {
        let command = self.command(subject).map(|command| command_sentence(&command));
        format!("{}{}", self.remedy(), command.unwrap_or_default())
    }
}

/// Returns a condition's remedy without its command, for output that prints the command on a separate line.
pub fn advice(condition: &admin::Condition) -> &str {
    condition.remedy.strip_suffix(&command_sentence(&condition.command)).unwrap_or(&condition.remedy)
}

fn command_sentence(command: &str) -> String {
    format!(" Run `{command}`.")
}

/// An active fault that this replica has observed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Condition {
    /// The kind of fault.
    pub kind: Kind,
    /// The affected object, such as a node or an address. Empty for the replica itself.
    pub subject: String,
    /// Description of the fault and its cause.
    pub description: String,
    /// Time at which the condition was first raised.
    pub since: BootTime,
    /// Time at which the condition was last raised.
    pub last: BootTime,
    /// Number of times that the condition was raised.
    pub count: u64,
}

/// The active conditions of one replica, keyed by kind and subject.
#[derive(Default)]
pub struct Conditions(Mutex<BTreeMap<(Kind, String), Condition>>);

impl Conditions {
    /// Raises a condition, or refreshes it if it is already active. Only the first occurrence is logged.
    pub fn raise(&self, kind: Kind, subject: &str, what: &str, now: BootTime) {
        let (subject, what) = (truncate(subject), truncate(what));
        let mut known = self.lock_unexpired(now);
        if let Some(condition) = known.get_mut(&(kind, subject.to_owned())) {
            (condition.last, condition.count) = (now, condition.count.saturating_add(1));
            if condition.description != what {
                condition.description = what.to_owned();
            }
            return;
        }
        let subjects = known.keys().filter(|(of, _)| *of == kind).count();
        if subjects >= MAX_SUBJECTS {
            return;
        }
        let (subject, what) = (subject.to_owned(), what.to_owned());
        let (condition, remedy) = (kind.name(), kind.full_remedy(&subject));
        match kind.severity() {
            Severity::Bad => tracing::error!(condition, subject, what, remedy, "{}", kind.title()),
            Severity::Warning => tracing::warn!(condition, subject, what, remedy, "{}", kind.title()),
        }
        let key = (kind, subject.clone());
        known.insert(key, Condition { kind, subject, description: what, since: now, last: now, count: 1 });
    }

    /// Raises or clears [`Kind::CertificateExpires`] for a certificate with this expiry time.
    pub fn check_expiry(&self, subject: &str, expiry: Option<SystemTime>, now: BootTime) {
        let left = expiry.map(|expiry| expiry.duration_since(SystemTime::now()).ok());
        let what = match left {
            Some(None) => "the certificate has expired".to_owned(),
            Some(Some(left)) if left < EXPIRY_WARNING => {
                format!("the certificate expires within {}", format_count(left.as_secs() / 3_600 + 1, "hour"))
            }
            _ => return self.clear(Kind::CertificateExpires, subject),
        };
        self.raise(Kind::CertificateExpires, subject, &what, now);
    }

    /// Clears a condition immediately, instead of waiting for it to expire.
    pub fn clear(&self, kind: Kind, subject: &str) {
        let over = self.lock().remove(&(kind, truncate(subject).to_owned()));
        if over.is_some() {
            tracing::info!(condition = kind.name(), subject, "condition cleared");
        }
    }

    /// Clears the conditions of this kind for all subjects.
    pub fn clear_all(&self, kind: Kind) {
        self.lock().retain(|(of, _), _| *of != kind);
    }

    /// Returns whether a condition is active.
    pub fn has(&self, kind: Kind, subject: &str, now: BootTime) -> bool {
        self.lock_unexpired(now).contains_key(&(kind, subject.to_owned()))
    }

    /// Returns all active conditions, ordered by kind.
    pub fn current(&self, now: BootTime) -> Vec<Condition> {
        self.lock_unexpired(now).values().cloned().collect()
    }

    fn lock_unexpired(&self, now: BootTime) -> MutexGuard<'_, BTreeMap<(Kind, String), Condition>> {
        let mut known = self.lock();
        known.retain(|_, condition| now.since(condition.last) < CONDITION_TTL);
        known
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(Kind, String), Condition>> {
        self.0.lock()
    }
}

impl Condition {
    /// Converts the condition to its protobuf message.
    pub fn to_wire(&self, now: BootTime) -> admin::Condition {
        admin::Condition {
            name: self.kind.name().to_owned(),
            severity: self.kind.severity().name().to_owned(),
            subject: self.subject.clone(),
            what: self.description.clone(),
            remedy: self.kind.full_remedy(&self.subject),
            for_ms: u64::try_from(now.since(self.since).as_millis()).unwrap_or(u64::MAX),
            count: self.count,
            command: self.kind.command(&self.subject).unwrap_or_default(),
        }
    }
}

fn truncate(text: &str) -> &str {
    let end = text.char_indices().map(|(at, _)| at).find(|at| *at >= MAX_TEXT_BYTES);
    end.and_then(|end| text.get(..end)).unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn at(seconds: u64) -> BootTime {
        BootTime::from_millis(seconds * 1_000)
    }

    /// Checks that a condition stays active while it is raised, and ends when it is cleared or expires.
    #[test]
    fn a_condition_is_over_when_it_is_cleared_or_not_found_any_more() {
        let found = Conditions::default();
        found.raise(Kind::OpeningsFail, "node 1", "disk full", at(0));
        found.raise(Kind::OpeningsFail, "node 2", "disk full", at(0));
        found.raise(Kind::OpeningsFail, "node 2", "disk failed", at(20));
        let seen = found.current(at(21));
        assert_eq!(seen.len(), 2);
        assert_eq!((seen[1].description.as_str(), seen[1].count, seen[1].since), ("disk failed", 2, at(0)));
        assert_eq!(found.current(at(31)).len(), 1, "nobody has found the first one for half a minute");
        found.clear(Kind::OpeningsFail, "node 2");
        assert_eq!(found.current(at(31)), []);
    }

    /// Checks that many subjects and long descriptions cannot exhaust memory.
    #[test]
    fn subjects_and_texts_are_bounded() {
        let found = Conditions::default();
        for node in 0..10_000 {
            found.raise(Kind::OtherInstallation, &format!("node {node}"), &"é".repeat(10_000), at(0));
        }
        let seen = found.current(at(0));
        assert_eq!(seen.len(), MAX_SUBJECTS);
        assert!(seen.iter().all(|condition| condition.description.len() <= MAX_TEXT_BYTES + 1));
    }

    #[test]
    fn a_command_has_real_arguments_and_is_part_of_the_remedy() {
        let found = Conditions::default();
        found.raise(Kind::OutsideZones, "keyspace orders", "2 regions are in zone b", at(0));
        found.raise(Kind::DuplicateNodeId, "datanode-1", "two processes", at(0));
        let wire: Vec<_> = found.current(at(0)).iter().map(|condition| condition.to_wire(at(0))).collect();
        assert_eq!((wire[0].command.as_str(), advice(&wire[0])), ("", Kind::DuplicateNodeId.remedy()));
        assert_eq!(wire[1].command, "metactl keyspace set orders --zones any");
        assert!(wire[1].remedy.ends_with(" Run `metactl keyspace set orders --zones any`."));
        assert_eq!(advice(&wire[1]), Kind::OutsideZones.remedy());
    }

    /// Checks that each kind has a unique name and title, and a remedy.
    #[test]
    fn each_kind_has_a_name_of_its_own_and_a_remedy() {
        let names: BTreeSet<&str> = Kind::ALL.iter().map(|kind| kind.name()).collect();
        let titles: BTreeSet<&str> = Kind::ALL.iter().map(|kind| kind.title()).collect();
        assert_eq!((names.len(), titles.len()), (Kind::ALL.len(), Kind::ALL.len()));
        for kind in Kind::ALL {
            assert!(kind.remedy().ends_with('.'), "{}", kind.name());
        }
    }
}
