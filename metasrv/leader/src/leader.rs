//! [`Leader`] holds the parts of one term, and has the few operations that span several of them.

use std::sync::Arc;

use dashmap::DashMap;
use metasrv_base::conditions::Kind;
use metasrv_base::metrics::Metrics;
use metasrv_core::follower::MAX_FOLLOWERS;
use metasrv_core::id::{NodeKey, RegionId};
use metasrv_core::time::{BootTime, Clock};
use metasrv_store::mirror::region_index::RegionIndex;
use metasrv_store::schema::region::Region;
use metasrv_store::schema::storage_kinds::StorageKinds;

use crate::channels::LoopHandle;
use crate::crash_loops::CrashLoops;
use crate::fencing::Fencing;
use crate::followers::{Followers, PlacementTable};
use crate::keyspaces::{KeyspaceRecords, Keyspaces};
use crate::leases::Leases;
use crate::nodes::{Node, NodeTable, PortAfterExit, ProbeState};
use crate::openings::Opener;
use crate::pacing::Pacing;
use crate::quarantine::Quarantine;
use crate::recovery::Recovery;
use crate::registrar::Registrar;
use crate::reports::Reports;
use crate::routes::{RegionIdCounter, Routes};
use crate::term::{Leadership, TermHandles, TermWriter};

/// A stored record that was skipped at takeover because it could not be decoded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnreadableRecord {
    /// Store key of the record.
    pub key: String,
    /// Mod revision of the record.
    pub revision: i64,
    /// The reason why the record could not be decoded.
    pub why: String,
}

/// The stored state with which the parts begin a term.
pub(crate) struct Inheritance {
    pub nodes: DashMap<NodeKey, Box<Node>>,
    pub region_index: RegionIndex,
    pub fencing: StorageKinds,
    pub placements: PlacementTable,
    pub counter: RegionIdCounter,
    pub unnamed_storage: Option<String>,
    pub keyspaces: KeyspaceRecords,
    pub unreadable_records: Vec<UnreadableRecord>,
}

/// The state of the leader for one term. The replica drops it when it loses leadership.
pub struct Leader {
    term: TermHandles,
    nodes: Arc<NodeTable>,
    fencing: Arc<Fencing>,
    followers: Arc<Followers>,
    recovery: Arc<Recovery>,
    pacing: Arc<Pacing>,
    quarantine: Arc<Quarantine>,
    routes: Arc<Routes>,
    keyspaces: Arc<Keyspaces>,
    leases: Leases,
    opener: Arc<Opener>,
    registrar: Registrar,
    reports: Reports,
    crash_loops: CrashLoops,
    /// Stored records that could not be decoded at takeover and are ignored in this term.
    unreadable_records: Vec<UnreadableRecord>,
}

impl Leader {
    /// Builds the parts from the bottom up, from the state that earlier terms stored.
    pub(crate) fn new(term: TermHandles, stored: Inheritance, adaptive_lease: bool) -> Leader {
        let (nodes, lease_key) =
            NodeTable::new(&term, stored.nodes, stored.region_index, stored.unnamed_storage);
        let nodes = Arc::new(nodes);
        let recovery = Arc::new(Recovery::new(&term, &nodes, stored.counter.last));
        let fencing = Arc::new(Fencing::new(&term, &nodes, &recovery, stored.fencing));
        let followers = Arc::new(Followers::new(&term, &nodes, stored.placements));
        let pacing = Arc::new(Pacing::new(&term, &nodes, &fencing, adaptive_lease));
        let quarantine = Arc::new(Quarantine::new(&term, &nodes, &followers));
        let routes = Arc::new(Routes::new(&term, &nodes, &fencing, &followers, &recovery, stored.counter));
        let keyspaces = Arc::new(Keyspaces::new(&term, &nodes, &followers, &routes, stored.keyspaces));
        let opener = Arc::new(Opener::new(&term, &nodes, &fencing, &recovery, &quarantine));
        Leader {
            leases: Leases::new(&term, lease_key, &nodes, &fencing, &recovery, &opener),
            registrar: Registrar::new(&term, &nodes, &fencing, &quarantine, &routes),
            reports: Reports::new(&term, &nodes, &fencing, &recovery, &pacing, &keyspaces),
            crash_loops: CrashLoops::new(&term.metrics),
            nodes,
            fencing,
            followers,
            recovery,
            pacing,
            quarantine,
            routes,
            keyspaces,
            opener,
            term,
            unreadable_records: stored.unreadable_records,
        }
    }

    /// Returns the term and the deadline of the leadership.
    pub fn leadership(&self) -> &Leadership {
        &self.term.leadership
    }

    /// Returns the writer for all store writes of this term.
    pub fn writer(&self) -> &TermWriter {
        &self.term.writer
    }

    readers! {
        /// The table of all known nodes, connected or not.
        nodes: &NodeTable,
        /// The recent exits of sidecars' applications.
        crash_loops: &CrashLoops,
        /// The kinds of the storages.
        fencing: &Fencing,
        /// The followers of the regions.
        followers: &Followers,
        /// The state of the recovery after a restore.
        recovery: &Recovery,
        /// The pace of heartbeats and UDP renewals.
        pacing: &Pacing,
        /// The regions that are suspected of killing their datanodes.
        quarantine: &Quarantine,
        /// The part that creates, changes and drops routes.
        routes: &Routes,
        /// The keyspaces.
        keyspaces: &Keyspaces,
        /// The part that grants region leases.
        leases: &Leases,
        /// The part that has datanodes open their regions.
        opener: &Opener,
        /// The part that admits and removes datanodes.
        registrar: &Registrar,
        /// The part that records what heartbeats report.
        reports: &Reports,
    }

    /// Returns the clock that leases are measured with.
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.term.clock
    }

    /// Returns the replica's metrics.
    pub fn metrics(&self) -> &Metrics {
        &self.term.metrics
    }

    /// Returns a handle to the control loop, which moves regions.
    pub fn control_loop(&self) -> &LoopHandle {
        &self.term.control
    }

    /// Waits until all leases of earlier terms have expired, and then removes what those terms have left behind.
    pub async fn settle_earlier_terms(&self, read_back: BootTime) {
        if self.term.writer.wait_for_old_leases(read_back).await {
            // By now, every frontend of an earlier leader has had time to reconnect.
            self.reports.remove_lost_frontends();
            self.term.writer.settle_earlier_terms().await;
        }
    }

    /// Ends the term permanently and notifies all heartbeat streams.
    pub fn end(&self) {
        // The lease shows that no other replica has led until now.
        let (now, lags) = (self.term.now(), &self.term.metrics.lags);
        let own =
            (self.term.writer.stamp(now), Some(now).filter(|now| self.term.leadership.holds_lease(*now)));
        lags.update(|lags| lags.stamp = lags.stamp.filter(|known| known.0.term > own.0.term).or(Some(own)));
        self.term.leadership.end(|| self.term.writer.write_behind().close());
        self.term.metrics.leader.set(0);
    }

    /// Returns whether any region has followers, or should have.
    pub fn wants_followers(&self) -> bool {
        !self.followers.placements().is_empty()
            || self.keyspaces.ready_keyspaces().values().any(|it| it.settings.followers > 0)
    }

    /// Returns the number of followers that a region should have.
    pub fn wanted_followers(&self, id: RegionId, route: &Region) -> u32 {
        let wanted = match route.range() {
            Some(range) => {
                self.keyspaces.ready_keyspaces().get(&range.keyspace_id()).map(|it| it.settings.followers)
            }
            None => self.followers.placements().get(id).map(|placement| placement.followers),
        };
        wanted.unwrap_or(0).min(MAX_FOLLOWERS)
    }

    /// Returns the value of `Node.port_probe` for a datanode. docs/design/failover.md lists the values.
    pub fn port_probe_name(&self, node: &Node) -> &'static str {
        let evidence = node.liveness.port_evidence();
        let responds =
            if node.liveness.port() == ProbeState::Responsive { Some(true) } else { evidence.responds };
        match (responds, evidence.after_exit()) {
            _ if node.health.is_port_unreachable() => "unreachable",
            (_, Some(PortAfterExit::Open)) => "proxied",
            _ if !self.fencing.is_storage_fenced(node) => "fencing_off",
            (None, _) => "unknown",
            (Some(false), _) => "silent",
            (Some(true), Some(PortAfterExit::Closed)) => "verified",
            (Some(true), None) => "responding",
        }
    }

    /// Returns the id up to which a region without a route was certainly dropped or merged.
    pub fn complete_region_id(&self) -> u64 {
        let last = self.routes.try_last_region_id().unwrap_or(0);
        if self.recovery.status().is_complete { last } else { 0 }
    }

    /// Returns the unreadable record of this region's route, if the route could not be decoded.
    pub fn unreadable_route(&self, region: RegionId) -> Option<&UnreadableRecord> {
        let key = self.term.keys().region(region);
        self.unreadable_records.iter().find(|left_out| left_out.key == key)
    }

    /// Returns the replica's current health conditions.
    #[cfg(any(test, feature = "testing"))]
    pub fn conditions(&self) -> Vec<metasrv_base::conditions::Condition> {
        self.term.found().current(self.term.now())
    }

    /// Raises a health condition for each unreadable record.
    pub fn report_unreadable_records(&self, now: BootTime) {
        for UnreadableRecord { key, why, .. } in &self.unreadable_records {
            self.term.found().raise(Kind::RecordUnreadable, key, why, now);
        }
    }
}
