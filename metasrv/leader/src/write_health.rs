//! Records whether a datanode that sends heartbeats can also write: its storage checks, its stuck writes and the
//! probes of its port. [`metasrv_core::impairment`] has the rules.

use std::sync::atomic::Ordering;
use std::time::Duration;

use metasrv_base::format::format_count;
use metasrv_core::id::{Incarnation, NodeKey, RegionId};
use metasrv_core::impairment::{Run, Vitals};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::WriteHealth;

use super::leader::Leader;
use super::node_state::Node;
use super::node_table::NodeTable;
use super::sparse::Empty;

/// Maximum number of regions with stuck writes whose ids are kept for one datanode.
const MAX_STUCK_IDS: usize = 64;

/// Maximum stored length of a storage check's error, in characters.
const MAX_ERROR_CHARS: usize = 512;

/// Number of failed probes in a row after which a port is reported as unreachable.
const PROBES_TO_REPORT: u32 = 3;

/// The evidence of whether one datanode can write.
#[derive(Default)]
pub struct NodeHealth {
    /// The datanode's storage checks and port probes.
    pub vitals: Vitals,
    /// The error of the latest storage check. Empty if it passed.
    pub check_error: String,
    /// When the oldest stuck write stopped making progress. Meaningless without stuck writes.
    pub stuck_since: BootTime,
    /// The listed regions with stuck writes, sorted. Some may have moved away since.
    stuck: Vec<RegionId>,
    /// Number of further regions with stuck writes.
    unlisted_stuck: usize,
    /// Whether heartbeat responses request current storage checks.
    pub checks_wanted: bool,
    /// When the datanode's port is probed next.
    pub next_probe_at: BootTime,
}

impl Empty for NodeHealth {
    const EMPTY: &'static NodeHealth = &NodeHealth {
        vitals: Vitals::UNKNOWN,
        check_error: String::new(),
        stuck_since: BootTime::ZERO,
        stuck: Vec::new(),
        unlisted_stuck: 0,
        checks_wanted: false,
        next_probe_at: BootTime::ZERO,
    };
}

impl NodeHealth {
    /// Forgets the evidence about the datanode's previous process.
    pub(crate) fn record_restart(&mut self) {
        self.vitals.record_restart();
        *self = NodeHealth { vitals: self.vitals, ..NodeHealth::default() };
    }

    /// Returns whether the latest probes of the datanode's port have all failed.
    pub fn is_port_unreachable(&self) -> bool {
        let probes = self.vitals.probes();
        probes.failed && probes.count >= PROBES_TO_REPORT
    }

    fn has_stuck_writes(&self) -> bool {
        !self.stuck.is_empty() || self.unlisted_stuck > 0
    }

    fn record(&mut self, report: &WriteHealth, now: BootTime) {
        let ago = |ms: u64| {
            BootTime::from_nanos(
                now.as_nanos()
                    .saturating_sub(u64::try_from(Duration::from_millis(ms).as_nanos()).unwrap_or(u64::MAX)),
            )
        };
        let checks = report.storage_checks.as_ref();
        self.vitals.record_checks(
            checks.map(|it| Run::new(it.failed, it.count, ago(it.for_ms), ago(it.latest_ms_ago))),
            now,
        );
        self.check_error =
            checks.map(|it| it.error.chars().take(MAX_ERROR_CHARS).collect()).unwrap_or_default();
        self.stuck = report.stuck_region_ids.iter().take(MAX_STUCK_IDS).copied().map(RegionId).collect();
        self.stuck.sort_unstable();
        self.stuck.dedup();
        self.unlisted_stuck =
            usize::try_from(report.stuck_regions).unwrap_or(usize::MAX).saturating_sub(self.stuck.len());
        self.stuck_since = ago(report.stuck_ms);
    }
}

impl Node {
    /// Returns the listed regions of this datanode whose writes are stuck.
    pub fn listed_stuck_regions(&self) -> impl Iterator<Item = RegionId> + '_ {
        self.write_health.stuck.iter().copied().filter(|region| self.regions.contains_key(region))
    }

    /// Returns the number of this datanode's regions whose writes are stuck.
    pub fn stuck_regions(&self) -> usize {
        self.listed_stuck_regions()
            .count()
            .saturating_add(self.write_health.unlisted_stuck)
            .min(self.regions.len())
    }

    /// Returns the number of regions that may not be writable although the datanode sends heartbeats.
    pub fn regions_in_doubt(&self) -> usize {
        if self.write_health.vitals.fault().is_some() { self.regions.len() } else { self.stuck_regions() }
    }

    /// Returns whether this region is known to be among [`Node::regions_in_doubt`].
    pub fn is_in_doubt(&self, region: RegionId) -> bool {
        self.write_health.vitals.fault().is_some() || self.write_health.stuck.binary_search(&region).is_ok()
    }

    /// Describes the datanode's failed storage checks, stuck writes and unreachable port. Empty if it has none.
    pub fn describe_problems(&self) -> String {
        let health = &self.write_health;
        let checks = health.vitals.checks().filter(|run| run.failed);
        let stuck = Some(self.stuck_regions()).filter(|stuck| *stuck > 0);
        let problems = [
            checks.map(|_| format!("storage checks fail: {}", health.check_error)),
            stuck.map(|stuck| format!("writes to {} are stuck", format_count(stuck, "region"))),
            health.is_port_unreachable().then(|| format!("the leader cannot connect to {}", self.addr)),
        ];
        problems.into_iter().flatten().collect::<Vec<_>>().join("; ")
    }
}

impl NodeTable {
    /// Makes the control loop examine the write health of all datanodes.
    pub fn request_health_review(&self) {
        self.health_review.store(true, Ordering::Relaxed);
    }

    /// Returns whether a review was requested since the last call.
    pub fn take_health_review(&self) -> bool {
        self.health_review.swap(false, Ordering::Relaxed)
    }
}

impl Leader {
    /// Records the write health in a heartbeat. Returns whether the response should request current storage
    /// checks.
    pub fn record_write_health(
        &self,
        node: &NodeKey,
        process: Incarnation,
        report: Option<&WriteHealth>,
        now: BootTime,
    ) -> bool {
        let Some(mut entry) = self.nodes.get_mut(node) else { return false };
        let has_state = entry.write_health.vitals.checks().is_some() || entry.write_health.has_stuck_writes();
        if entry.holder.current() != Some(process) || (report.is_none() && !has_state) {
            return false;
        }
        let health = &mut *entry.write_health;
        health.record(report.unwrap_or(&WriteHealth::default()), now);
        if health.vitals.is_failing() || health.has_stuck_writes() {
            self.nodes.request_health_review();
        }
        health.checks_wanted
    }
}
