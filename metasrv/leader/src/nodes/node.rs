//! The leader's state for each node: its process, its regions, and what it has reported about them.

pub(super) mod failures;
pub(super) mod followers;
pub(super) mod health;
pub(super) mod quarantine;
pub(super) mod storage;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::automatic_id;
use metasrv_core::detector::Heartbeats;
use metasrv_core::failover::ExitProof;
use metasrv_core::id::{Epoch, Incarnation, NodeKey, RegionId, Term};
use metasrv_core::incarnation::Holder;
use metasrv_core::lane;
use metasrv_core::node_regions::NodeRegions;
use metasrv_core::opening::Openings;
use metasrv_core::placement::USUAL_WEIGHT;
use metasrv_core::pool::PoolKey;
use metasrv_core::procedure::instruction::Report;
use metasrv_core::stats::EpochCache;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{DirectoryLock, NodeLeaseRecord};
use metasrv_store::schema::region::Region;

use super::balance_history::BalanceHistory;
use super::follower_reports::FollowerReports;
use super::loads::NodeLoads;
use super::loads::busiest::BusiestRegions;
use super::loads::hot_key_cache::SharedHotKeyCache;
use super::past_lease::PastLeaseTracker;
use super::sparse::{Empty, Sparse};
use super::storage_info::StorageInfo;
use super::stored_lease::StoredLease;
use super::throughput::Throughput;
use super::write_health::NodeHealth;

/// The leader's state for one node: its address, its process, and the regions routed to it.
///
/// A large fleet does not fit in the CPU cache. Fields that every renewal and every scan reads therefore come
/// first, up to `regions`, and rarely used data is boxed.
#[derive(Default)]
#[repr(C)]
pub struct Node {
    /// Heartbeat arrivals in this term. `None` if the node is not a datanode or has not sent a heartbeat yet.
    pub heartbeats: Option<Heartbeats>,
    /// Result of the last probe of the node's port.
    pub port: ProbeState,
    /// Proof that a process of this node has exited.
    pub exit_proof: Option<Box<ExitProof>>,
    /// Id of the event that reported the node as lost. Cleared when the node returns.
    pub lost_event: Option<u64>,
    /// Whether the node has sent a heartbeat in this term.
    pub seen_in_term: bool,
    /// Whether the registrar is recording a process or raising epochs for this node. No lease is granted
    /// meanwhile.
    pub(crate) recording: bool,
    /// Whether the recorded process has announced that it is shutting down.
    pub is_leaving: bool,
    /// Whether the node's process reports that it keeps writing after its leases expire.
    pub writes_past_lease: bool,
    /// Capacity relative to other nodes, as reported by the node. 0 if not reported.
    pub weight: u32,
    /// The UDP renewal session of the node's heartbeat stream.
    pub udp_session: Option<lane::Session>,
    /// Tracks which process of the node may be granted leases.
    pub holder: Holder,
    /// The regions routed to the node, with their lease state: withheld, reported as open, and last granted.
    pub regions: NodeRegions<Region>,
    /// The node's service address, as `host:port`.
    pub addr: String,
    /// The process that sent the latest heartbeat.
    pub process: Option<Incarnation>,
    /// Software version reported by the node.
    pub version: Box<str>,
    /// The commit that the node was built from. Empty if not reported.
    pub commit: Sparse<String>,
    /// Host name reported by the node.
    pub hostname: Box<str>,
    /// Zone label of the node. Empty if not reported.
    pub zone: String,
    /// Whether the node has announced that its port expects TLS.
    pub port_has_tls: bool,
    /// Machine label of the node. Empty if not reported.
    pub host: String,
    /// Wall-clock time of the last heartbeat, in milliseconds. For display only.
    pub last_activity_ms: u64,
    /// Number of heartbeats received from the node in this term.
    pub heartbeat_count: u64,
    /// The data directory lock that the recorded process holds while it runs.
    pub directory_lock: Option<Box<DirectoryLock>>,
    /// Time at which the node's lease record is next queued for writing.
    pub lease_due_at: BootTime,
    /// The content of the lease record that was last queued.
    pub(crate) stored_lease: StoredLease,
    /// Term in which the node's lease record was last queued for writing, possibly by an earlier leader.
    pub lease_record_term: Term,
    /// Mod revision of the node's [`metasrv_proto::admin::NodeRecord`]. 0 if there is no record.
    pub record_revision: i64,
    /// The last process that was rejected because another process was serving under this node id.
    pub(crate) rejected_process: Option<Box<Incarnation>>,
    /// Regions that a procedure needs to stay open on the node, although they are not routed to it.
    pub kept_open: Sparse<BTreeSet<RegionId>>,
    /// Regions that the node must not be instructed to lead yet, because their source node is about to pause
    /// writes.
    pub deferred: Sparse<BTreeSet<RegionId>>,
    /// Regions that a procedure is watching, each with the node's latest report.
    pub watched: Sparse<BTreeMap<RegionId, Option<Report>>>,
    /// Tracks the open instructions sent to the node.
    pub openings: Openings,
    /// Stats samples that are waiting to be written to the store.
    pub stats: EpochCache,
    /// Load of the node's regions, used for load-based sharding.
    pub loads: Box<NodeLoads>,
    /// The regions with the most reads and writes. For display only.
    pub(crate) busiest: Sparse<BusiestRegions>,
    /// Recent replies about hot keys. `None` if the node's process cannot report hot keys.
    pub hot_keys: Option<SharedHotKeyCache>,
    /// The observed behaviour of the port at `addr`. For display only.
    pub port_evidence: Sparse<PortEvidence>,
    /// Total read and write rates, and total size, of the node's regions.
    pub throughput: Throughput,
    /// Id of the storage that the recorded process keeps its regions in. Empty if not reported.
    pub storage: Arc<str>,
    /// The file systems on which the node's processes access their storage. `None` if not reported.
    pub instances: Option<Box<StorageInstances>>,
    /// The description of the storage, and the states of the node's regions there.
    pub storage_info: Sparse<StorageInfo>,
    /// Until this time, silence shorter than a lease does not mark the node as lost. Set when the node takes
    /// over regions from a datanode that was marked lost that way.
    pub trusted_until: BootTime,
    /// Regions whose data is in a different storage. Their leases are withheld from this node.
    pub without_data: Sparse<BTreeSet<RegionId>>,
    /// Regions created in this term that had never been granted when last checked.
    pub(crate) unwritten: Sparse<BTreeSet<RegionId>>,
    /// The node's reports of regions that it cannot open or lead.
    pub failures: Sparse<BTreeMap<RegionId, RegionFailure>>,
    /// Errors that the node returned for instructions about watched regions.
    pub move_errors: Sparse<BTreeMap<RegionId, String>>,
    /// Regions that the node received by failover and has not opened yet, each with its previous node.
    pub taken_over: Sparse<BTreeMap<RegionId, NodeKey>>,
    /// One region that is opening or moving, and when that was first observed. It stands in for all such
    /// regions of the node, because a timestamp per region would cost memory.
    pub in_transition_since: Option<(RegionId, BootTime)>,
    /// Maximum number of regions on the node. 0 means no limit.
    pub max_regions: u32,
    /// Whether the node's process reports that its storage rejects writes with an older epoch.
    pub fences: bool,
    /// Whether the node's process reports that it checks the key of each write against the region's range.
    pub supports_ranges: bool,
    /// Whether the node's process can decline a split or merge.
    pub checks_take_overs: bool,
    /// Whether the node's process can list the regions in its storage.
    pub lists_stored_regions: bool,
    /// Whether the node's process supports followers. `None` until it has connected in this term.
    pub takes_followers: Option<bool>,
    /// Tracks whether `writes_past_lease` is up to date, and whether the process supports writing past its
    /// leases.
    pub past_lease: PastLeaseTracker,
    /// Names of the keyspaces that the node serves. Empty means all keyspaces.
    pub keyspaces: Sparse<Vec<String>>,
    /// The node's storage checks, requests and port probes.
    pub write_health: Sparse<NodeHealth>,
    /// The node's starts and losses, and the regions that left it.
    pub balance_history: Sparse<BalanceHistory>,
    /// The followers that the node's newest process has reported.
    pub followers: Sparse<FollowerReports>,
}

// A larger `Node` would fall into the allocator's next size class, which is 25% larger.
const _: () = assert!(size_of::<Node>() <= 1024);

/// The result of the leader's probes of a datanode's port.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum ProbeState {
    /// No probe result is available.
    #[default]
    Unknown,
    /// An earlier leader connected to the port, but this leader has not yet.
    Inherited,
    /// The port accepts connections.
    Accepting,
    /// The port accepts connections, and the process responds on them.
    Responsive,
    /// The port has refused connections since this time, and the datanode has no heartbeat stream.
    Refusing(BootTime),
    /// The process neither responds on its port nor sends heartbeats. The datanode counts as lost since this
    /// time.
    Unresponsive(BootTime),
}

/// The results of this leader's probes of a datanode's port. Kept across restarts of the datanode.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct PortEvidence {
    /// Whether the port has ever responded to a probe. `None` if it has never accepted a connection.
    pub responds: Option<bool>,
    /// The probes since the heartbeats stopped. They prove nothing if the same process returns.
    absence: Option<AbsenceProbes>,
    /// The behaviour after the exit of an earlier process.
    earlier: Option<PortAfterExit>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct AbsenceProbes {
    process: Option<Incarnation>,
    count: u8,
    /// Number of probes that something running responded to or reset.
    open: u8,
    is_refused: bool,
}

/// The behaviour of a datanode's port after its process has exited.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PortAfterExit {
    /// The port refuses connections.
    Closed,
    /// Another program, such as a proxy, keeps accepting connections.
    Open,
}

impl Empty for PortEvidence {
    const EMPTY: &'static PortEvidence = &PortEvidence { responds: None, absence: None, earlier: None };
}

impl Empty for String {
    const EMPTY: &'static String = &String::new();
}

impl PortEvidence {
    /// Number of probes of a port after its datanode's heartbeats have stopped. One would not be enough,
    /// because it may reach a new process that has not connected yet.
    const ABSENCE_PROBES: u8 = 2;

    /// Returns the behaviour of the port after the latest exit that showed one.
    pub fn after_exit(&self) -> Option<PortAfterExit> {
        match self.absence {
            Some(probes) if probes.is_refused => Some(PortAfterExit::Closed),
            Some(probes) if probes.open >= Self::ABSENCE_PROBES => Some(PortAfterExit::Open),
            _ => self.earlier,
        }
    }

    /// Returns whether the port should be probed although `process` has stopped sending heartbeats.
    pub fn needs_absence_probe(&self, process: Option<Incarnation>) -> bool {
        let probes = self.absence.filter(|probes| probes.process == process);
        self.responds.is_some() && probes.is_none_or(|it| !it.is_refused && it.count < Self::ABSENCE_PROBES)
    }

    /// Records that the port refused a connection after `process` had stopped sending heartbeats.
    pub fn record_refusal(&mut self, process: Option<Incarnation>) {
        self.absence_of(process).is_refused = true;
    }

    /// Records any other probe after `process` had stopped sending heartbeats. `is_open` is false for a
    /// timeout, which a hung process or a dead machine causes too.
    pub fn record_absence_probe(&mut self, process: Option<Incarnation>, is_open: bool) {
        let probes = self.absence_of(process);
        probes.count = probes.count.saturating_add(1);
        probes.open = probes.open.saturating_add(is_open.into());
    }

    /// Records that `process` sends heartbeats. If it is the process that was absent, it had only lost its
    /// connection.
    pub fn record_presence(&mut self, process: Option<Incarnation>) {
        if self.absence.is_some_and(|probes| probes.process != process) {
            self.earlier = self.after_exit();
        }
        self.absence = None;
    }

    fn absence_of(&mut self, process: Option<Incarnation>) -> &mut AbsenceProbes {
        if self.absence.is_some_and(|probes| probes.process != process) {
            self.record_presence(process);
        }
        self.absence.get_or_insert(AbsenceProbes { process, count: 0, open: 0, is_refused: false })
    }
}

impl Node {
    /// Builds the lease record that is persisted for this node.
    pub fn lease_record(&self, term: Term) -> NodeLeaseRecord {
        NodeLeaseRecord {
            addr: self.addr.clone(),
            last_activity_ms: self.last_activity_ms,
            node_epoch: self.process.map_or(0, |process| process.epoch),
            term: term.0,
            version: self.version.to_string(),
            hostname: self.hostname.to_string(),
            zone: self.zone.clone(),
            host: self.host.clone(),
            weight: self.weight,
            // The record names the newest process, but the port was probed for the recorded one.
            port_answers: self.port != ProbeState::Unknown && self.process == self.holder.current(),
            keyspaces: self.keyspaces.clone(),
            max_regions: self.max_regions,
            port_has_tls: self.port_has_tls,
            served: self.saved_states(),
            port_was_reached: self.write_health.vitals.port_was_reached(),
            quarantined: self.saved_quarantined(),
        }
    }

    /// Returns whether `key` has an automatic id, so that no later process continues this node. Such a datanode
    /// reports the name of its keyspace as its storage. If only a lease record or a procedure is left of it, the form of its
    /// id decides.
    pub fn is_automatic(&self, key: &NodeKey) -> bool {
        match self.storage.is_empty() {
            true => self.holder.current().is_none() && automatic_id::has_form(key.id),
            false => automatic_id::belongs_to(key.id, &self.storage),
        }
    }

    /// Returns the keyspace of `key`, if it has an automatic id on this node's storage.
    pub fn sidecar_keyspace(&self, key: &NodeKey) -> Option<Arc<str>> {
        (self.is_automatic(key) && !self.storage.is_empty()).then(|| Arc::clone(&self.storage))
    }

    /// Returns whether the datanode is known to be a sidecar: it has an automatic id, or has reported its calls.
    pub fn is_sidecar(&self, key: &NodeKey) -> bool {
        self.write_health.vitals.calls().is_some() || self.is_automatic(key)
    }

    /// Returns this node's display name if it is a sidecar, and `None` otherwise.
    pub fn sidecar_name(&self) -> Option<String> {
        metasrv_base::format::sidecar_name(
            &self.keyspaces,
            &self.storage,
            [&self.host, &self.hostname, &self.addr],
        )
    }

    /// Returns the pool of this datanode, whose key is `key`.
    pub fn pool(&self, key: &NodeKey) -> PoolKey {
        PoolKey::new(key.cluster, &self.storage)
    }

    /// Returns whether the recorded process is proven to have exited.
    pub fn is_dead(&self) -> bool {
        self.exit_proof.as_ref().is_some_and(|certificate| Some(certificate.ended) == self.holder.current())
    }

    /// Returns whether the node has shut down gracefully: it announced the shutdown, and has handed over all
    /// regions or stopped writing.
    pub fn has_left(&self) -> bool {
        self.is_leaving && (self.regions.is_empty() || self.is_dead())
    }

    /// Returns the maximum number of regions on the node. 0 means no limit.
    pub fn region_limit(&self) -> usize {
        usize::try_from(self.max_regions).unwrap_or(usize::MAX)
    }

    /// Returns the node's capacity in the units that placement uses.
    pub fn capacity(&self) -> u32 {
        match self.weight {
            0 => USUAL_WEIGHT,
            weight => weight.saturating_mul(USUAL_WEIGHT),
        }
    }
}

/// A node's report that it cannot serve a region under the region's current epoch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RegionFailure {
    /// The node's error message.
    pub why: String,
    /// Epoch of the region at the time of the failure.
    pub epoch: Epoch,
    /// Time of the first failure report. No lease has been granted under this epoch since.
    pub since: BootTime,
    /// Time of the latest failure report.
    pub last: BootTime,
    /// Number of failure reports.
    pub count: u32,
    /// The process that gave the region up and stopped writing to it, if any.
    pub given_up_by: Option<Incarnation>,
    /// Whose fault the failure is.
    pub blame: Blame,
}

/// The likely origin of a region's failure.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Blame {
    /// The region has failed only here.
    Node,
    /// The region has failed on another datanode too.
    Region,
    /// The leader withholds the instruction to open the region, because processes have died with it.
    Crashes {
        /// Number of those processes.
        strikes: u32,
        /// The step of the back-off. 0 if the region only waits for its batch.
        level: u32,
    },
}

/// The storage instances (boot id and device) of one node's processes.
#[derive(Default)]
pub struct StorageInstances {
    /// Storage instance of the recorded process. Empty if there is none or it is unknown.
    pub recorded: String,
    /// Storage instance of the process that is waiting to be recorded.
    pub successor: String,
    /// The last process checked for a copied storage, and the time of its first check on the leader's silence
    /// clock.
    pub(crate) arrival: Option<(Incarnation, Duration)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(epoch: u64) -> Option<Incarnation> {
        Some(Incarnation { epoch, nonce: 1 })
    }

    fn after_probes(is_open: bool) -> PortEvidence {
        let mut evidence = PortEvidence { responds: Some(true), ..PortEvidence::default() };
        while evidence.needs_absence_probe(process(1)) {
            assert_eq!(evidence.after_exit(), None);
            evidence.record_absence_probe(process(1), is_open);
        }
        evidence
    }

    #[test]
    fn an_open_port_is_remembered_until_a_later_exit_closes_it() {
        let mut evidence = after_probes(true);
        evidence.record_presence(process(2));
        assert_eq!(evidence.after_exit(), Some(PortAfterExit::Open));
        evidence.record_refusal(process(2));
        assert_eq!(evidence.after_exit(), Some(PortAfterExit::Closed));
    }

    #[test]
    fn a_partition_or_a_hung_process_is_not_taken_for_a_proxy() {
        let mut partitioned = after_probes(true);
        partitioned.record_presence(process(1));
        assert_eq!((partitioned.after_exit(), after_probes(false).after_exit()), (None, None));
    }
}
