//! Records whether a datanode that sends heartbeats can also serve: its storage checks, its requests and the
//! probes of its port. [`metasrv_core::impairment`] has the rules.

use std::sync::atomic::Ordering;
use std::time::Duration;

use metasrv_base::format::format_count;
use metasrv_core::id::{Incarnation, NodeKey, RegionId};
use metasrv_core::impairment::{Calls, Run, Service, Vitals};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{RequestFailures, StorageChecks, WriteHealth};

use super::leader::Leader;
use super::node_state::Node;
use super::node_table::NodeTable;
use super::sparse::Empty;

/// Maximum number of ids in a [`TroubledRegions`].
const MAX_LISTED_IDS: usize = 64;

/// Maximum stored length of an error, in characters.
const MAX_ERROR_CHARS: usize = 512;

/// Number of failed probes in a row after which a port is reported as unreachable.
const PROBES_TO_REPORT: u32 = 3;

/// The regions of one datanode that have a problem.
#[derive(Default)]
pub struct TroubledRegions {
    /// When the oldest problem began. Meaningless without regions.
    pub since: BootTime,
    /// The listed regions, sorted. Some may have moved away since.
    listed: Vec<RegionId>,
    /// Number of further regions.
    unlisted: usize,
}

impl TroubledRegions {
    const NONE: TroubledRegions = TroubledRegions { since: BootTime::ZERO, listed: Vec::new(), unlisted: 0 };

    fn new(ids: &[u64], count: u64, since: BootTime) -> TroubledRegions {
        let mut listed: Vec<RegionId> = ids.iter().take(MAX_LISTED_IDS).copied().map(RegionId).collect();
        listed.sort_unstable();
        listed.dedup();
        let unlisted = usize::try_from(count).unwrap_or(usize::MAX).saturating_sub(listed.len());
        TroubledRegions { since, listed, unlisted }
    }

    fn is_empty(&self) -> bool {
        self.listed.is_empty() && self.unlisted == 0
    }

    /// Returns whether the region is known to be among these.
    pub fn contains(&self, region: RegionId) -> bool {
        self.listed.binary_search(&region).is_ok()
    }

    /// Returns the listed regions that `node` still has.
    pub fn listed_on<'a>(&'a self, node: &'a Node) -> impl Iterator<Item = RegionId> + 'a {
        self.listed.iter().copied().filter(|region| node.regions.contains_key(region))
    }

    fn count_on(&self, node: &Node) -> usize {
        self.listed_on(node).count().saturating_add(self.unlisted).min(node.regions.len())
    }
}

/// The part of an application's readiness that depends on its keyspace, and on the rest of its pool.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Standing {
    /// Nothing speaks against the process.
    Good,
    /// The process is a worker that must first succeed with one region.
    OnTrial,
    /// The process's calls fail while those of others succeed.
    FailsAlone,
    /// The keyspace is missing or on another storage, as the text describes.
    LacksKeyspace(String),
}

/// The part of a heartbeat response that depends on the write health.
#[derive(Clone, Copy, Default, Debug)]
pub struct HealthReply {
    /// Whether the response requests current storage checks.
    pub checks_wanted: bool,
    /// Whether the process is not ready, even if it was before.
    pub is_readiness_withdrawn: bool,
}

/// The evidence of whether one datanode can serve.
#[derive(Default)]
pub struct NodeHealth {
    /// The datanode's storage checks, port probes and requests.
    pub vitals: Vitals,
    /// The error of the latest storage check, or of a sidecar's latest call. Empty if it passed.
    pub check_error: String,
    /// The regions with stuck writes.
    pub stuck: TroubledRegions,
    /// The regions whose requests fail.
    pub failing: TroubledRegions,
    /// The latest error of the first of `failing`.
    pub request_error: String,
    /// The reason why the latest probe rejected the port's certificate. Empty if it did not.
    pub certificate_error: String,
    /// Whether the port of this process has completed an HTTP/2 or TLS handshake. No other reply counts from then on.
    pub has_verified_port: bool,
    /// Whether heartbeat responses request current storage checks.
    pub checks_wanted: bool,
    /// When the datanode's port is probed next.
    pub next_probe_at: BootTime,
    /// When the stream of a recorded process last closed while its heartbeats were on time.
    pub disconnected_at: BootTime,
    /// The process whose loss the quarantine has counted. Cleared if that process returns.
    pub counted_death: Option<Incarnation>,
    /// The regions whose calls were running when the process exited, sorted. `None` if they were not reported.
    pub crash_suspects: Option<Vec<RegionId>>,
    /// Whether the process cannot serve without the keyspace that it names.
    pub needs_keyspace: bool,
    /// The judgement of an application's process. `None` until the control loop has made one.
    pub standing: Option<Standing>,
}

impl Empty for NodeHealth {
    const EMPTY: &'static NodeHealth = &NodeHealth {
        vitals: Vitals::UNKNOWN,
        check_error: String::new(),
        stuck: TroubledRegions::NONE,
        failing: TroubledRegions::NONE,
        request_error: String::new(),
        certificate_error: String::new(),
        has_verified_port: false,
        checks_wanted: false,
        next_probe_at: BootTime::ZERO,
        disconnected_at: BootTime::ZERO,
        counted_death: None,
        crash_suspects: None,
        needs_keyspace: false,
        standing: None,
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

    fn has_troubled_regions(&self) -> bool {
        !self.stuck.is_empty() || !self.failing.is_empty()
    }

    /// Records a report of a datanode that has `regions` regions.
    fn record(&mut self, report: &WriteHealth, regions: usize, now: BootTime) {
        let ago = |ms: u64| {
            BootTime::from_nanos(
                now.as_nanos()
                    .saturating_sub(u64::try_from(Duration::from_millis(ms).as_nanos()).unwrap_or(u64::MAX)),
            )
        };
        let checks = report.storage_checks.as_ref();
        let run = |it: &StorageChecks| Run::new(it.failed, it.count, ago(it.for_ms), ago(it.latest_ms_ago));
        self.vitals.record_checks(checks.map(run), now);
        let calls = report.calls.as_ref();
        let called = calls.and_then(|it| it.run.as_ref());
        self.vitals.record_calls(
            calls.map(|it| Calls::new(called.map(run).unwrap_or_default(), it.wants_trial, it.has_succeeded)),
        );
        // A judgement from before the first report lacks the calls.
        if std::mem::replace(&mut self.needs_keyspace, report.needs_keyspace) != report.needs_keyspace {
            self.standing = None;
        }
        let cut = |error: &str| error.chars().take(MAX_ERROR_CHARS).collect();
        self.check_error = checks.or(called).map(|it| cut(&it.error)).unwrap_or_default();
        self.stuck =
            TroubledRegions::new(&report.stuck_region_ids, report.stuck_regions, ago(report.stuck_ms));
        let none = RequestFailures::default();
        let failures = report.request_failures.as_ref().unwrap_or(&none);
        self.failing = TroubledRegions::new(&failures.region_ids, failures.regions, ago(failures.for_ms));
        self.request_error = cut(&failures.error);
        // The report may still have regions that have just moved away.
        let failing = usize::try_from(failures.regions_without_success).unwrap_or(usize::MAX).min(regions);
        self.vitals.record_requests(report.requests_succeed, (failing, regions), self.failing.since, now);
    }
}

impl Node {
    /// Returns the number of this datanode's regions whose writes are stuck.
    pub fn stuck_regions(&self) -> usize {
        self.write_health.stuck.count_on(self)
    }

    /// Returns the number of this datanode's regions whose requests fail.
    pub fn failing_regions(&self) -> usize {
        self.write_health.failing.count_on(self)
    }

    /// Returns the listed regions with stuck writes, and then the other listed ones whose requests fail.
    pub fn listed_troubled_regions(&self) -> impl Iterator<Item = RegionId> + '_ {
        let NodeHealth { stuck, failing, .. } = &*self.write_health;
        stuck.listed_on(self).chain(failing.listed_on(self).filter(|region| !stuck.contains(*region)))
    }

    /// Returns the number of regions that may not be writable although the datanode sends heartbeats.
    pub fn regions_in_doubt(&self) -> usize {
        let NodeHealth { vitals, stuck, failing, .. } = &*self.write_health;
        let troubled =
            self.listed_troubled_regions().count().saturating_add(stuck.unlisted.max(failing.unlisted));
        if vitals.fault().is_some() { self.regions.len() } else { troubled.min(self.regions.len()) }
    }

    /// Returns whether this region is known to be among [`Node::regions_in_doubt`].
    pub fn is_in_doubt(&self, region: RegionId) -> bool {
        let health = &self.write_health;
        health.vitals.fault().is_some() || health.stuck.contains(region) || health.failing.contains(region)
    }

    /// Describes the latest failed probe of the datanode's port.
    pub fn describe_port_failure(&self) -> String {
        match &*self.write_health.certificate_error {
            "" => format!("the leader cannot connect to {}", self.addr),
            error => format!("the leader rejects the certificate at {}: {error}", self.addr),
        }
    }

    /// Describes the datanode's failed storage checks, troubled regions and unreachable port. Empty if it has none.
    pub fn describe_problems(&self) -> String {
        let health = &self.write_health;
        let checks = health.vitals.checks().filter(|run| run.failed);
        let calls = health.vitals.calls().filter(|calls| calls.run.failed);
        let regions = |count: usize| (count > 0).then(|| format_count(count, "region"));
        let problems = [
            checks.map(|_| format!("storage checks fail: {}", health.check_error)),
            calls.map(|_| format!("the application's calls fail: {}", health.check_error)),
            regions(self.stuck_regions()).map(|regions| format!("writes to {regions} are stuck")),
            regions(self.failing_regions())
                .filter(|_| checks.is_none() && calls.is_none())
                .map(|regions| format!("requests to {regions} fail: {}", health.request_error)),
            health.is_port_unreachable().then(|| self.describe_port_failure()),
        ];
        problems.into_iter().flatten().collect::<Vec<_>>().join("; ")
    }
}

impl NodeTable {
    /// Makes the control loop examine the write health of all datanodes.
    pub fn request_health_review(&self) {
        self.health_review.store(true, Ordering::Relaxed);
    }

    /// Returns whether a heartbeat has requested a review of the applications since the last call.
    pub fn take_application_review(&self) -> bool {
        self.application_review.swap(false, Ordering::Relaxed)
    }

    /// Returns whether a review was requested since the last call.
    pub fn take_health_review(&self) -> bool {
        self.health_review.swap(false, Ordering::Relaxed)
    }
}

impl Leader {
    /// Records the write health in a heartbeat.
    pub fn record_write_health(
        &self,
        node: &NodeKey,
        process: Incarnation,
        report: Option<&WriteHealth>,
        now: BootTime,
    ) -> HealthReply {
        let Some(mut entry) = self.nodes.get_mut(node) else { return HealthReply::default() };
        let has_state =
            entry.write_health.vitals.checks().is_some() || entry.write_health.has_troubled_regions();
        if entry.holder.current() != Some(process) || (report.is_none() && !has_state) {
            return HealthReply::default();
        }
        let regions = entry.regions.len();
        let health = &mut *entry.write_health;
        health.record(report.unwrap_or(&WriteHealth::default()), regions, now);
        if health.vitals.is_failing() || health.has_troubled_regions() {
            self.nodes.request_health_review();
        }
        let is_unsettled = |calls: Calls| calls.wants_trial || calls.keep_failing();
        if (health.needs_keyspace && health.standing != Some(Standing::Good))
            || health.vitals.calls().is_some_and(is_unsettled)
        {
            self.nodes.application_review.store(true, Ordering::Relaxed);
        }
        let is_readiness_withdrawn =
            matches!(health.standing, Some(Standing::FailsAlone | Standing::LacksKeyspace(_)));
        HealthReply { checks_wanted: health.checks_wanted, is_readiness_withdrawn }
    }

    /// Returns the reason why a new process must not report itself as ready. Empty if it can serve.
    pub fn readiness_obstacle(&self, node: &NodeKey, process: Incarnation) -> String {
        let Some(entry) = self.nodes.get(node).filter(|entry| entry.holder.current() == Some(process)) else {
            return "the leader has not admitted this process yet".to_owned();
        };
        let NodeHealth { vitals, standing, needs_keyspace, .. } = &*entry.write_health;
        let calls = vitals.calls().unwrap_or_default();
        match standing {
            Some(Standing::LacksKeyspace(why)) => return why.clone(),
            _ if calls.run.failed => return entry.describe_problems(),
            None if *needs_keyspace => return "the leader has not looked for its keyspace yet".to_owned(),
            Some(Standing::OnTrial | Standing::FailsAlone) if !calls.succeed() => {
                return "it waits for a call of the application to succeed".to_owned();
            }
            _ => {}
        }
        match vitals.can_serve() {
            Service::Works => String::new(),
            Service::PortUnproven if vitals.probes().count == 0 => {
                "the leader has not probed its port yet".to_owned()
            }
            Service::PortUnproven => entry.describe_port_failure(),
            Service::Fails(_) => entry.describe_problems(),
            _ => "its latest storage check has not passed".to_owned(),
        }
    }
}
