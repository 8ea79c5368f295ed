//! Describes each kind of key that [`Keys`](super::keys::Keys) builds. `docs/reference/keys.md` is generated from this
//! list, and a test compares it with the keys that are built.

/// One kind of key in the metadata store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeyKind {
    /// The key below `PREFIX/v1/`. Words in capitals are placeholders.
    pub pattern: &'static str,
    /// The message of `record.proto` that the key's value holds.
    pub record: &'static str,
    /// What the record means, and how long it exists.
    pub description: &'static str,
}

/// Every kind of key.
pub const LAYOUT: &[KeyKind] = &[
    KeyKind {
        pattern: "installation",
        record: "InstallationRecord",
        description: "The random id of this deployment of metasrv, and whether automatic balancing is on by \
                      default.",
    },
    KeyKind {
        pattern: "election/LEASE",
        record: "CandidateRecord",
        description: "A replica that stands for election. etcd deletes the key when the replica's lease \
                      ends.",
    },
    KeyKind {
        pattern: "election/embedded",
        record: "CandidateRecord",
        description: "The only replica of an installation that runs without etcd.",
    },
    KeyKind {
        pattern: "term/current",
        record: "CounterRecord",
        description: "The highest term so far. The term is a number that increases with each election.",
    },
    KeyKind {
        pattern: "term/record/TERM",
        record: "TermRecord",
        description: "The lease durations that the leader of this term used. Later leaders use them to work \
                      out when the leases granted in this term expire. The key is kept until all those \
                      leases have expired.",
    },
    KeyKind {
        pattern: "term/spare/TERM",
        record: "SpareRecord",
        description: "A term that a standby has reserved in advance. If the standby wins an election, it \
                      starts the term by deleting this key. A delete succeeds even if etcd is full.",
    },
    KeyKind {
        pattern: "term/restore",
        record: "RestoreRecord",
        description: "Marks an unfinished restore of a snapshot. No replica can become the leader while the \
                      key exists.",
    },
    KeyKind {
        pattern: "backup/recovery",
        record: "RecoveryRecord",
        description: "The state of the recovery after a restore from a snapshot. The leader compares the \
                      restored routes with each storage that the datanodes use. The record lists the \
                      storages already compared, and the warnings that an operator must confirm.",
    },
    KeyKind {
        pattern: "node/ROLE/CLUSTER/ID",
        record: "NodeRecord",
        description: "Identifies the one process that may get leases under this node id.",
    },
    KeyKind {
        pattern: "lease/ROLE/CLUSTER/ID",
        record: "NodeLeaseRecord",
        description: "A node's address and the time of its last activity. The leader updates the key once \
                      per lease period (the setting `region-lease`), and less often if the record or the fleet is large.",
    },
    KeyKind {
        pattern: "stats/CLUSTER/ID",
        record: "StatsRecord",
        description: "A datanode's statistics. The leader updates the key every ten heartbeats.",
    },
    KeyKind {
        pattern: "region/REGION",
        record: "RouteRecord",
        description: "A region's route: its datanode, its epoch, its key range, and whether an operator \
                      pinned it to that datanode.",
    },
    KeyKind {
        pattern: "placement/REGION",
        record: "PlacementRecord",
        description: "The datanodes that hold a region's writer and its followers (read-only copies). For a \
                      region outside any keyspace, the record also holds the wanted number of followers. The \
                      key is deleted when the region is dropped or needs no followers.",
    },
    KeyKind {
        pattern: "keyspace/NAME",
        record: "KeyspaceRecord",
        description: "A keyspace's kind (hash or range) and settings.",
    },
    KeyKind {
        pattern: "sequence/region",
        record: "CounterRecord",
        description: "The last region id that was allocated. An id is never given to another region. A \
                      region that a merge removed comes back with its old id if the merge is undone or an \
                      earlier snapshot is restored.",
    },
    KeyKind {
        pattern: "order/node/CLUSTER/ID",
        record: "NodeOrderRecord",
        description: "Whether a datanode is cordoned, has announced a restart, or is decommissioned.",
    },
    KeyKind {
        pattern: "order/fencing",
        record: "FencingRecord",
        description: "The fencing switch of release 0.1.4, or the mark that the storages' own records have replaced it.",
    },
    KeyKind {
        pattern: "order/storage/STORAGE",
        record: "StorageRecord",
        description: "Records that a storage fences. Any other storage uses leases.",
    },
    KeyKind {
        pattern: "order/failover",
        record: "FailoverOrderRecord",
        description: "Whether failovers are paused, and whether maintenance mode is on.",
    },
    KeyKind {
        pattern: "order/balance",
        record: "BalanceOrderRecord",
        description: "The mode of automatic balancing, if an operator has set one.",
    },
    KeyKind {
        pattern: "procedure/ID",
        record: "ProcedureRecord",
        description: "A running migration or drain.",
    },
    KeyKind {
        pattern: "timeline/ID",
        record: "EventsRecord",
        description: "The events that one transaction added to the cluster's history.",
    },
];
