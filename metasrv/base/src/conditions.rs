//! Conditions: the faults that this replica currently observes. `metactl status` and `metactl doctor` show
//! each with a remedy, and the metric `metasrv_conditions` counts them for alerts.
//!
//! Code that detects a fault raises the condition on every occurrence. A condition expires if it is not
//! raised again within [`CONDITION_TTL`], so clearing it is optional.

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_core::time::BootTime;
use metasrv_proto::admin;
use parking_lot::{Mutex, MutexGuard};

/// Time after which a condition expires unless it is raised again. A rejected datanode retries every few
/// seconds, which keeps its condition active.
pub const CONDITION_TTL: Duration = Duration::from_secs(30);

/// Maximum number of subjects per kind of condition. One mistake on ten thousand datanodes needs only a few
/// examples.
const MAX_SUBJECTS: usize = 32;

/// Size at which a condition's subject and description are truncated, in bytes. Both can contain untrusted
/// names and addresses.
const MAX_TEXT_BYTES: usize = 1_024;

/// The severity of a condition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Severity {
    /// A function is broken, and `metactl status` reports the cluster as unhealthy.
    Bad,
    /// The cluster works, but the next failure will have more impact than it should.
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
    ($($(#[$meta:meta])* $kind:ident = $name:literal $severity:ident $remedy:literal;)*) => {
        /// The kinds of conditions. Their names are stable, and `docs/runbook.md` has a row for each.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum Kind {
            $($(#[$meta])* $kind,)*
        }

        impl Kind {
            /// Every kind of condition.
            pub const ALL: &[Kind] = &[$(Kind::$kind),*];

            /// Returns the stable name that tools, metrics and alerts use.
            pub fn name(self) -> &'static str {
                match self { $(Kind::$kind => $name),* }
            }

            /// Returns the severity of this kind of condition.
            pub fn severity(self) -> Severity {
                match self { $(Kind::$kind => Severity::$severity),* }
            }

            /// Returns advice for the operator on how to fix the condition.
            pub fn remedy(self) -> &'static str {
                match self { $(Kind::$kind => $remedy),* }
            }
        }
    };
}

kinds! {
    /// Datanodes of another installation are trying to connect.
    OtherInstallation = "other_installation" Bad
        "Is etcd empty, or another one? Bring its content back: `metactl snapshot restore FILE`, docs/backup.md. A datanode that is to begin anew here needs an empty --data directory.";
    /// The store has no installation record, although an installation is known to exist.
    InstallationMissing = "installation_missing" Bad
        "Does --etcd-endpoints name the right etcd, and --prefix the right prefix? Lost data comes back by `metactl snapshot restore FILE`. To begin anew: `metasrv serve --new-installation`.";
    /// Two live processes use one node id.
    DuplicateNodeId = "duplicate_node_id" Bad
        "Give one of the two another --node-id and an empty --data directory of its own.";
    /// Two replicas use the same name.
    DuplicateReplicaName = "duplicate_replica_name" Warning
        "Give each replica a --name of its own.";
    /// Fencing is on, but a replica of an older version that does not support it could become leader.
    ReplicaTooOld = "replica_too_old" Warning
        "Upgrade this replica, or run `metactl fencing off` before it leads.";
    /// A replica cannot be reached at its advertised address.
    UnreachableAddress = "unreachable_address" Bad
        "Correct --advertise-addr of this replica: nodes and other replicas must reach it there, and no other process.";
    /// Datanodes do not report which storage holds their regions.
    StorageNotNamed = "storage_not_named" Warning
        "Implement RegionServer::storage in the embedder: without it, a region may move to a node that does not have its data.";
    /// Regions cannot fail over, because no live datanode has their storage.
    StorageMissing = "storage_missing" Bad
        "Start a datanode that has this storage. Is the data lost for good: `metactl region accept-loss REGION --dry-run`.";
    /// A datanode cannot open regions.
    OpeningsFail = "openings_fail" Bad
        "The datanode's log says why: a full or failing disk, mostly. `metactl why region REGION` has its last error.";
    /// The store rejects writes, or is unusable.
    StoreFailed = "store_failed" Bad
        "Free space on the disk of the store, and look at its log. Writes go on by themselves when the disk does.";
    /// etcd denies this replica's requests.
    StoreRefuses = "store_refuses" Bad
        "etcd's role must allow reading and writing below the prefix: docs/etcd.md, Authentication.";
    /// The etcd version has known bugs that affect leader election.
    EtcdVersion = "etcd_version" Warning
        "Upgrade etcd: docs/etcd.md, Versions.";
    /// A stored record is corrupt, so the object that it describes is ignored.
    RecordUnreadable = "record_unreadable" Bad
        "Something else than metasrv wrote there. Put the record right or delete it, then run `metactl leader transfer`; a single replica is restarted.";
    /// No more connections can be accepted.
    ConnectionsExhausted = "connections_exhausted" Bad
        "Raise the limit of open files of this process (ulimit -n, LimitNOFILE), or find who opens so many connections.";
    /// The configured endpoints belong to different etcd clusters.
    EtcdClusterMismatch = "etcd_cluster_mismatch" Bad
        "List only the members of one etcd cluster in --etcd-endpoints, and restart the replica.";
    /// Two live datanodes report one storage id on different file systems.
    StorageCopied = "storage_copied" Warning
        "Mount the original storage on this datanode and restart it. To use the copy as a separate storage, start with an empty directory.";
    /// The regions of one keyspace are in several storages.
    KeyspaceSpansStorages = "keyspace_spans_storages" Warning
        "If the datanodes run different services, let each name its keyspaces (`datanode run --keyspaces NAME`), and create the keyspace again.";
    /// No other datanode could take these regions in a failover.
    NoSuccessor = "no_successor" Warning
        "Start another datanode with the same storage, or correct the zones: `metactl keyspace set NAME --zones ZONES`.";
    /// Regions are on datanodes outside their keyspace's zones.
    OutsideZones = "outside_zones" Warning
        "Correct the zones with `metactl keyspace set NAME --zones ZONES`, or move the regions with `metactl region migrate REGION`.";
    /// The leader cannot connect to the port of a datanode that sends heartbeats.
    PortUnreachable = "port_unreachable" Warning
        "Check that the datanode listens on its advertised address, and that clients and every replica may connect to it.";
    /// A datanode has failed five storage checks in a row.
    NodeImpaired = "node_impaired" Warning
        "Restore the datanode's access to its storage. `metactl node show NODE` has the last error.";
    /// Writes of a datanode have begun, and none of a region has ended for five seconds.
    WritesStuck = "writes_stuck" Warning
        "Check the datanode's storage and log. To move its regions, stop the datanode.";
    /// At least half of a storage's datanodes fail their storage checks.
    StorageDown = "storage_down" Warning
        "Repair the storage. If the other datanodes can carry the load, move the regions to them: `metactl failover resume --for 10m`.";
    /// The planner has moves, but only advises.
    FleetUneven = "fleet_uneven" Warning
        "Run `metactl balance on`. `metactl balance show` lists the moves, and `metactl balance off` ends this warning.";
    /// Datanodes stay uneven, because each possible move would take a group out of a zone or host.
    BalanceBlocked = "balance_blocked" Warning
        "Add datanodes to the zones or hosts that have the fullest ones. `metactl balance show` names them.";
    /// Regions have fewer warm followers than their settings ask for.
    FollowersMissing = "followers_missing" Warning
        "Start the absent datanodes, or add one with the same storage. `metactl why region REGION` shows a region's followers and their errors.";
    /// Followers are wanted, but a replica of an older version that ignores them could become leader.
    FollowersUnsupported = "followers_unsupported" Warning
        "Upgrade this replica. While it leads, datanodes close their followers.";
    /// Fencing is on, but some datanodes stop writing when their leases expire.
    LeaseBoundDatanodes = "lease_bound_datanodes" Warning
        "Return true from RegionServer::writes_until_refused in the embedder, once its storage passes fencing::test.";
    /// An automatic split, merge or move keeps failing.
    ShardingFails = "sharding_fails" Warning
        "`metactl keyspace advise` shows the error.";
    /// After a restore, keys are held because the storage does not show which region has their newest values.
    RestoreHeld = "restore_held" Bad
        "Put the missing regions back into the storage, or serve the values that are left: `metactl snapshot confirm`.";
    /// A restore may have hidden writes that are newer than the snapshot.
    RestoreUnconfirmed = "restore_unconfirmed" Warning
        "Check the data as docs/backup.md describes, then run `metactl snapshot confirm`.";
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
        match kind.severity() {
            Severity::Bad => {
                tracing::error!(
                    condition = kind.name(),
                    subject,
                    what,
                    remedy = kind.remedy(),
                    "this is wrong"
                );
            }
            Severity::Warning => {
                tracing::warn!(
                    condition = kind.name(),
                    subject,
                    what,
                    remedy = kind.remedy(),
                    "this will cost"
                );
            }
        }
        let key = (kind, subject.clone());
        known.insert(key, Condition { kind, subject, description: what, since: now, last: now, count: 1 });
    }

    /// Clears a condition immediately, instead of waiting for it to expire.
    pub fn clear(&self, kind: Kind, subject: &str) {
        let over = self.lock().remove(&(kind, truncate(subject).to_owned()));
        if over.is_some() {
            tracing::info!(condition = kind.name(), subject, "it is over");
        }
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
            remedy: self.kind.remedy().to_owned(),
            for_ms: u64::try_from(now.since(self.since).as_millis()).unwrap_or(u64::MAX),
            count: self.count,
            command: Default::default(),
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

    /// Checks that each kind has a unique name, a remedy and a row in the runbook.
    #[test]
    fn each_kind_has_a_name_of_its_own_a_remedy_and_a_line_in_the_runbook() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/runbook.md");
        let page = std::fs::read_to_string(page).unwrap();
        let names: BTreeSet<&str> = Kind::ALL.iter().map(|kind| kind.name()).collect();
        assert_eq!(names.len(), Kind::ALL.len());
        for kind in Kind::ALL {
            let row = format!("| `{}` | {} |", kind.name(), kind.severity().name());
            assert!(page.contains(&row), "docs/runbook.md has no row that begins with {row}");
            assert!(kind.remedy().ends_with('.'), "{}", kind.name());
        }
    }
}
