//! What is wrong at this moment, as this replica has found it. `metactl status` and `metactl doctor` show it with what to do about
//! it, and the metric `metasrv_conditions` counts it for alerts.
//!
//! Whoever finds something wrong raises a condition, again whenever it is found. A condition that nobody has raised for
//! [`LASTS`] is over, so that nobody has to remember to take it back. Whoever knows that it is over clears it at once.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use metasrv_core::time::BootTime;
use metasrv_proto::admin;

/// A condition is over when it was not raised for so long. A datanode that is refused comes back every few seconds.
pub const LASTS: Duration = Duration::from_secs(30);

/// Subjects that are kept of one kind. Ten thousand datanodes with one mistake are one mistake.
const MOST_SUBJECTS: usize = 32;

/// Bytes of what is said of one condition: names and addresses in it come from the network.
const MOST_BYTES: usize = 1_024;

/// How grave it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Severity {
    /// Something does not work: `metactl status` says unhealthy.
    Bad,
    /// It works, and what goes wrong next will cost more than it should.
    Warning,
}

impl Severity {
    /// As it is on the wire.
    pub fn name(self) -> &'static str {
        match self {
            Severity::Bad => "bad",
            Severity::Warning => "warning",
        }
    }
}

macro_rules! kinds {
    ($($(#[$meta:meta])* $kind:ident = $name:literal $severity:ident $remedy:literal;)*) => {
        /// What can be wrong. The names are stable; `docs/runbook.md` has a line for each.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum Kind {
            $($(#[$meta])* $kind,)*
        }

        impl Kind {
            /// All of them.
            pub const ALL: &[Kind] = &[$(Kind::$kind),*];

            /// As tools, metrics and alerts know it.
            pub fn name(self) -> &'static str {
                match self { $(Kind::$kind => $name),* }
            }

            /// How grave it is.
            pub fn severity(self) -> Severity {
                match self { $(Kind::$kind => Severity::$severity),* }
            }

            /// What to do about it.
            pub fn remedy(self) -> &'static str {
                match self { $(Kind::$kind => $remedy),* }
            }
        }
    };
}

kinds! {
    /// Datanodes come that belong to another installation.
    OtherInstallation = "other_installation" Bad
        "Is etcd empty, or another one? Bring its content back: `metactl snapshot restore FILE`, docs/backup.md. A datanode that is to begin anew here needs an empty --data directory.";
    /// The store has no installation, and one is known that should be there.
    InstallationMissing = "installation_missing" Bad
        "Does --etcd-endpoints name the right etcd, and --prefix the right prefix? Lost data comes back by `metactl snapshot restore FILE`. To begin anew: `metasrv serve --new-installation`.";
    /// Two live processes use one node id.
    DuplicateNodeId = "duplicate_node_id" Bad
        "Give one of the two another --node-id and an empty --data directory of its own.";
    /// Two replicas have one name.
    DuplicateReplicaName = "duplicate_replica_name" Warning
        "Give each replica a --name of its own.";
    /// A replica of an older version may lead though writes go on past leases.
    ReplicaTooOld = "replica_too_old" Warning
        "Upgrade this replica, or run `metactl fencing off` before it leads.";
    /// The advertised address of a replica does not lead to it.
    UnreachableAddress = "unreachable_address" Bad
        "Correct --advertise-addr of this replica: nodes and other replicas must reach it there, and no other process.";
    /// Datanodes do not say which storage their regions are in.
    StorageNotNamed = "storage_not_named" Warning
        "Implement RegionServer::storage in the embedder: without it, a region may move to a node that does not have its data.";
    /// Regions wait, because no live node has their storage.
    StorageMissing = "storage_missing" Bad
        "Start a datanode that has this storage. Is the data lost for good: `metactl region accept-loss REGION --dry-run`.";
    /// A datanode cannot open regions.
    OpeningsFail = "openings_fail" Bad
        "The datanode's log says why: a full or failing disk, mostly. `metactl why region REGION` has its last error.";
    /// The store does not take writes, or cannot be used.
    StoreFailed = "store_failed" Bad
        "Free space on the disk of the store, and look at its log. Writes go on by themselves when the disk does.";
    /// etcd refuses this replica's requests.
    StoreRefuses = "store_refuses" Bad
        "etcd's role must allow reading and writing below the prefix: docs/etcd.md, Authentication.";
    /// This etcd has faults that leadership suffers from.
    EtcdVersion = "etcd_version" Warning
        "Upgrade etcd: docs/etcd.md, Versions.";
    /// A stored record is garbage, and what it describes is left out.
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
        "Allow connections from every replica to the datanode's advertised address. Until then, its failure is detected only by missing heartbeats.";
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

/// One thing that is wrong.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Condition {
    /// What.
    pub kind: Kind,
    /// What it is about: a node, an address. Empty: the replica itself.
    pub subject: String,
    /// What was found, and why.
    pub what: String,
    /// When it was found first.
    pub since: BootTime,
    /// When it was found last.
    pub last: BootTime,
    /// How often it was found.
    pub count: u64,
}

/// See the module.
#[derive(Default)]
pub struct Conditions(Mutex<BTreeMap<(Kind, String), Condition>>);

impl Conditions {
    /// Something is wrong, or still is. The first time it is logged.
    pub fn raise(&self, kind: Kind, subject: &str, what: &str, now: BootTime) {
        let (subject, what) = (cut(subject), cut(what));
        let mut known = self.current_only(now);
        if let Some(condition) = known.get_mut(&(kind, subject.to_owned())) {
            (condition.last, condition.count) = (now, condition.count.saturating_add(1));
            if condition.what != what {
                condition.what = what.to_owned();
            }
            return;
        }
        let subjects = known.keys().filter(|(of, _)| *of == kind).count();
        if subjects >= MOST_SUBJECTS {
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
        known.insert(key, Condition { kind, subject, what, since: now, last: now, count: 1 });
    }

    /// It is not so any more.
    pub fn clear(&self, kind: Kind, subject: &str) {
        let over = self.known().remove(&(kind, cut(subject).to_owned()));
        if over.is_some() {
            tracing::info!(condition = kind.name(), subject, "it is over");
        }
    }

    /// All that is wrong now, in the order of kinds.
    pub fn current(&self, now: BootTime) -> Vec<Condition> {
        self.current_only(now).values().cloned().collect()
    }

    fn current_only(&self, now: BootTime) -> MutexGuard<'_, BTreeMap<(Kind, String), Condition>> {
        let mut known = self.known();
        known.retain(|_, condition| now.since(condition.last) < LASTS);
        known
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<(Kind, String), Condition>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Condition {
    /// As it is on the wire.
    pub fn to_wire(&self, now: BootTime) -> admin::Condition {
        admin::Condition {
            name: self.kind.name().to_owned(),
            severity: self.kind.severity().name().to_owned(),
            subject: self.subject.clone(),
            what: self.what.clone(),
            remedy: self.kind.remedy().to_owned(),
            for_ms: u64::try_from(now.since(self.since).as_millis()).unwrap_or(u64::MAX),
            count: self.count,
        }
    }
}

fn cut(text: &str) -> &str {
    let end = text.char_indices().map(|(at, _)| at).find(|at| *at >= MOST_BYTES);
    end.and_then(|end| text.get(..end)).unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn at(seconds: u64) -> BootTime {
        BootTime::from_millis(seconds * 1_000)
    }

    /// Goal: what is wrong is shown for as long as it is found, and not much longer. Method: one that goes on, one that is
    /// cleared, and one that nobody finds any more.
    #[test]
    fn a_condition_is_over_when_it_is_cleared_or_not_found_any_more() {
        let found = Conditions::default();
        found.raise(Kind::OpeningsFail, "node 1", "disk full", at(0));
        found.raise(Kind::OpeningsFail, "node 2", "disk full", at(0));
        found.raise(Kind::OpeningsFail, "node 2", "disk failed", at(20));
        let seen = found.current(at(21));
        assert_eq!(seen.len(), 2);
        assert_eq!((seen[1].what.as_str(), seen[1].count, seen[1].since), ("disk failed", 2, at(0)));
        assert_eq!(found.current(at(31)).len(), 1, "nobody has found the first one for half a minute");
        found.clear(Kind::OpeningsFail, "node 2");
        assert_eq!(found.current(at(31)), []);
    }

    /// Goal: who sends many names, or long ones, fills no memory.
    #[test]
    fn subjects_and_texts_are_bounded() {
        let found = Conditions::default();
        for node in 0..10_000 {
            found.raise(Kind::OtherInstallation, &format!("node {node}"), &"é".repeat(10_000), at(0));
        }
        let seen = found.current(at(0));
        assert_eq!(seen.len(), MOST_SUBJECTS);
        assert!(seen.iter().all(|condition| condition.what.len() <= MOST_BYTES + 1));
    }

    /// Goal: whoever is woken by a condition finds it in the runbook, and is told what to type.
    #[test]
    fn each_kind_has_a_name_of_its_own_a_remedy_and_a_line_in_the_runbook() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/runbook.md");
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
