//! [`Leader`] holds the parts of one term, and has the few operations that span several of them.

use std::sync::Arc;

use dashmap::DashMap;
use metasrv_base::conditions::Kind;
use metasrv_base::metrics::Metrics;
use metasrv_core::follower::MAX_FOLLOWERS;
use metasrv_core::id::{NodeKey, RegionId};
use metasrv_core::time::{BootTime, Clock};
use metasrv_proto::admin::FencingRecord;
use metasrv_store::mirror::region_index::RegionIndex;
use metasrv_store::schema::record::Versioned;
use metasrv_store::schema::region::Region;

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
pub(crate) struct Inheritance<'a> {
    pub nodes: DashMap<NodeKey, Box<Node>>,
    pub region_index: RegionIndex,
    pub fencing: Option<&'a Versioned<FencingRecord>>,
    pub placements: PlacementTable,
    pub counter: RegionIdCounter,
    pub keyspaces: KeyspaceRecords,
    pub unreadable_records: Vec<UnreadableRecord>,
}

/// The state of the leader for one term. The replica drops it when it loses leadership.
pub struct Leader {
    leadership: Arc<Leadership>,
    writer: Arc<TermWriter>,
    nodes: Arc<NodeTable>,
    fencing: Arc<Fencing>,
    followers: Arc<Followers>,
    recovery: Arc<Recovery>,
    pacing: Arc<Pacing>,
    quarantine: Arc<Quarantine>,
    routes: Arc<Routes>,
    keyspaces: Arc<Keyspaces>,
    leases: Leases,
    opener: Opener,
    registrar: Registrar,
    reports: Reports,
    crash_loops: CrashLoops,
    clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
    control: LoopHandle,
    /// Stored records that could not be decoded at takeover and are ignored in this term.
    unreadable_records: Vec<UnreadableRecord>,
}

impl Leader {
    /// Builds the parts from the bottom up, from the state that earlier terms stored.
    pub(crate) fn new(term: TermHandles, stored: Inheritance<'_>, adaptive_lease: bool) -> Leader {
        let nodes = Arc::new(NodeTable::new(&term, stored.nodes, stored.region_index));
        let fencing = Arc::new(Fencing::new(&term, &nodes, stored.fencing));
        let followers = Arc::new(Followers::new(&term, &nodes, stored.placements));
        let recovery = Arc::new(Recovery::new(&term, &nodes));
        let pacing = Arc::new(Pacing::new(&term, &nodes, &fencing, adaptive_lease));
        let quarantine = Arc::new(Quarantine::new(&term, &nodes, &followers));
        let routes = Arc::new(Routes::new(&term, &nodes, &fencing, &followers, stored.counter));
        let keyspaces = Arc::new(Keyspaces::new(&term, &nodes, &followers, &routes, stored.keyspaces));
        Leader {
            leases: Leases::new(&term, &nodes, &fencing, &recovery),
            opener: Opener::new(&term, &nodes, &fencing, &recovery, &quarantine),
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
            leadership: term.leadership,
            writer: term.writer,
            clock: term.clock,
            metrics: term.metrics,
            control: term.control,
            unreadable_records: stored.unreadable_records,
        }
    }

    /// Returns the term and the deadline of the leadership.
    pub fn leadership(&self) -> &Leadership {
        &self.leadership
    }

    /// Returns the writer for all store writes of this term.
    pub fn writer(&self) -> &TermWriter {
        &self.writer
    }

    /// Returns the table of all known nodes, connected or not.
    pub fn nodes(&self) -> &NodeTable {
        &self.nodes
    }

    /// Returns the recent exits of sidecars' applications.
    pub fn crash_loops(&self) -> &CrashLoops {
        &self.crash_loops
    }

    /// Returns the state of fencing mode.
    pub fn fencing(&self) -> &Fencing {
        &self.fencing
    }

    /// Returns the followers of the regions.
    pub fn followers(&self) -> &Followers {
        &self.followers
    }

    /// Returns the state of the recovery after a restore.
    pub fn recovery(&self) -> &Recovery {
        &self.recovery
    }

    /// Returns the pace of heartbeats and UDP renewals.
    pub fn pacing(&self) -> &Pacing {
        &self.pacing
    }

    /// Returns the regions that are suspected of killing their datanodes.
    pub fn quarantine(&self) -> &Quarantine {
        &self.quarantine
    }

    /// Returns the part that creates, changes and drops routes.
    pub fn routes(&self) -> &Routes {
        &self.routes
    }

    /// Returns the keyspaces.
    pub fn keyspaces(&self) -> &Keyspaces {
        &self.keyspaces
    }

    /// Returns the part that grants region leases.
    pub fn leases(&self) -> &Leases {
        &self.leases
    }

    /// Returns the part that has datanodes open their regions.
    pub fn opener(&self) -> &Opener {
        &self.opener
    }

    /// Returns the part that admits and removes datanodes.
    pub fn registrar(&self) -> &Registrar {
        &self.registrar
    }

    /// Returns the part that records what heartbeats report.
    pub fn reports(&self) -> &Reports {
        &self.reports
    }

    /// Returns the clock that leases are measured with.
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    /// Returns the replica's metrics.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Returns a handle to the control loop, which moves regions.
    pub fn control_loop(&self) -> &LoopHandle {
        &self.control
    }

    /// Waits until all leases of earlier terms have expired, and then removes what those terms have left behind.
    pub async fn settle_earlier_terms(&self, read_back: BootTime) {
        if self.writer.wait_for_old_leases(read_back).await {
            // By now, every frontend of an earlier leader has had time to reconnect.
            self.reports.remove_lost_frontends();
            self.writer.settle_earlier_terms().await;
        }
    }

    /// Ends the term permanently and notifies all heartbeat streams.
    pub fn end(&self) {
        self.leadership.end(|| self.writer.write_behind().close());
        self.metrics.leader.set(0);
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
        let evidence = &node.port_evidence;
        let responds = if node.port == ProbeState::Responsive { Some(true) } else { evidence.responds };
        match (responds, evidence.after_exit()) {
            _ if node.write_health.is_port_unreachable() => "unreachable",
            (_, Some(PortAfterExit::Open)) => "proxied",
            _ if !self.fencing.is_relied_on_for(&node.storage) => "fencing_off",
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
        let key = self.writer.keys().region(region);
        self.unreadable_records.iter().find(|left_out| left_out.key == key)
    }

    /// Returns the replica's current health conditions.
    #[cfg(any(test, feature = "testing"))]
    pub fn conditions(&self) -> Vec<metasrv_base::conditions::Condition> {
        self.metrics.found.current(self.clock.now())
    }

    /// Raises a health condition for each unreadable record.
    pub fn report_unreadable_records(&self, now: BootTime) {
        for UnreadableRecord { key, why, .. } in &self.unreadable_records {
            self.metrics.found.raise(Kind::RecordUnreadable, key, why, now);
        }
    }
}
