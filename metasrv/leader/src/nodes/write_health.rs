//! The evidence of whether a datanode that sends heartbeats can also serve: its storage checks, its requests and the
//! probes of its port. [`metasrv_core::impairment`] has the rules.

use std::sync::Arc;
use std::time::Duration;

use metasrv_core::id::{Incarnation, RegionId};
use metasrv_core::impairment::{Calls, PortSurvey, Run, Vitals};
use metasrv_core::node_regions::NodeRegions;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{KeyRules, KeyspaceRules, RequestFailures, StorageChecks, WriteHealth};
use metasrv_store::schema::region::Region;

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
    pub(super) unlisted: usize,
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

    /// Returns the listed regions that are still among `regions`.
    pub fn listed_on<'a>(&'a self, regions: &'a NodeRegions<Region>) -> impl Iterator<Item = RegionId> + 'a {
        self.listed.iter().copied().filter(|region| regions.contains_key(region))
    }

    pub(super) fn count_on(&self, regions: &NodeRegions<Region>) -> usize {
        self.listed_on(regions).count().saturating_add(self.unlisted).min(regions.len())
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

/// Collects the evidence of whether one datanode can serve.
#[derive(Default)]
pub struct NodeHealth {
    vitals: Vitals,
    check_error: String,
    stuck: TroubledRegions,
    failing: TroubledRegions,
    request_error: String,
    /// The reason why the latest probe rejected the port's certificate. Empty if it did not.
    certificate_error: String,
    /// Whether the port of this process has completed an HTTP/2 or TLS handshake. No other reply counts from then on.
    has_verified_port: bool,
    checks_wanted: bool,
    next_probe_at: BootTime,
    disconnected_at: BootTime,
    counted_death: Option<Incarnation>,
    crash_suspects: Option<Vec<RegionId>>,
    needs_keyspace: bool,
    standing: Option<Standing>,
    key_rules: Option<KeyRules>,
    /// The rules of the keyspace's sidecars. `None` until the control loop has compared them.
    keyspace_rules: Option<Arc<KeyspaceRules>>,
    remembered_regions: Vec<RegionId>,
}

/// The result of a routine probe of a serving datanode's port.
pub struct PortCheck {
    /// When the probe began.
    pub began: BootTime,
    /// Whether the process has responded. `None` if the port accepted no connection.
    pub has_responded: Option<bool>,
    /// Whether the port has completed a TLS handshake with a valid certificate, or answered in HTTP/2.
    pub is_verified: bool,
    /// Whether only such an answer counts, because the port has TLS.
    pub expects_tls: bool,
    /// The reason why the port's certificate is invalid.
    pub tls_error: Option<String>,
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
        key_rules: None,
        keyspace_rules: None,
        remembered_regions: Vec::new(),
    };
}

impl NodeHealth {
    readers! {
        /// The datanode's storage checks, port probes and requests.
        vitals: &Vitals,
        /// The error of the latest storage check, or of a sidecar's latest call. Empty if it passed.
        check_error: &str,
        /// The regions with stuck writes.
        stuck: &TroubledRegions,
        /// The regions whose requests fail.
        failing: &TroubledRegions,
        /// The latest error of the first of those regions.
        request_error: &str,
        /// The reason why the latest probe rejected the port's certificate. Empty if it did not.
        certificate_error: &str,
        /// Whether heartbeat responses request current storage checks.
        checks_wanted: bool,
        /// When the datanode's port is probed next.
        next_probe_at: BootTime,
        /// Whether the process cannot serve without the keyspace that it names.
        needs_keyspace: bool,
        /// The sorted regions whose return would restart a sidecar's application.
        remembered_regions: &[RegionId],
        /// The process whose loss the quarantine has counted, unless that process has returned.
        counted_death: Option<Incarnation>,
    }

    /// Returns the judgement of an application's process. `None` until the control loop has made one.
    pub fn standing(&self) -> Option<&Standing> {
        self.standing.as_ref()
    }

    /// Returns the rules by which a sidecar finds keys. `None` for any other datanode.
    pub fn key_rules(&self) -> Option<&KeyRules> {
        self.key_rules.as_ref()
    }

    /// Returns what a sidecar is told of its keyspace's rules.
    pub fn keyspace_rules(&self) -> KeyspaceRules {
        self.keyspace_rules.as_deref().cloned().unwrap_or_default()
    }

    pub(super) fn awaits_keyspace_rules(&self) -> bool {
        self.key_rules.is_some() && self.keyspace_rules.is_none()
    }

    pub(super) fn set_keyspace_rules(&mut self, rules: &Arc<KeyspaceRules>) -> bool {
        self.keyspace_rules.replace(Arc::clone(rules)).as_ref() != Some(rules)
    }

    /// Returns when the stream of a recorded process last closed while its heartbeats were on time, and the sorted
    /// regions whose calls were running when it exited, if those were reported.
    pub(crate) fn last_signs(&self) -> (BootTime, Option<&[RegionId]>) {
        (self.disconnected_at, self.crash_suspects.as_deref())
    }

    /// Records that the stream of the recorded process has closed while its heartbeats were on time.
    pub(crate) fn record_disconnect(&mut self, now: BootTime) {
        self.disconnected_at = now;
    }

    /// Records the regions whose calls were running when the process exited.
    pub(crate) fn record_suspects(&mut self, mut suspects: Vec<RegionId>) {
        suspects.sort_unstable();
        suspects.dedup();
        self.crash_suspects = Some(suspects);
    }

    /// Records that the quarantine has counted the loss of `process`.
    pub(crate) fn count_death(&mut self, process: Option<Incarnation>) {
        self.counted_death = process;
    }

    /// Takes back the counted loss, and returns its process.
    pub(crate) fn revoke_death(&mut self) -> Option<Incarnation> {
        self.counted_death.take()
    }

    /// Records that an earlier leader has reached the port.
    pub(super) fn inherit_port(&mut self) {
        self.vitals.inherit_port();
    }

    pub(super) fn record_reached_port(&mut self) {
        self.vitals.record_reached_port();
    }

    pub(super) fn schedule_probe(&mut self, at: BootTime) {
        self.next_probe_at = at;
    }

    pub(super) fn record_probe(&mut self, check: PortCheck, survey: &mut PortSurvey, now: BootTime) {
        let must_verify = check.expects_tls || self.has_verified_port;
        let failed = check.has_responded.is_none() || (must_verify && !check.is_verified);
        self.has_verified_port |= check.is_verified;
        self.certificate_error = check.tls_error.filter(|_| failed).unwrap_or_default();
        self.vitals.record_connection(check.has_responded.is_some());
        self.vitals.record_probe(failed, check.began);
        survey.add(&self.vitals, true, now);
        self.vitals.judge_port(*survey, !self.certificate_error.is_empty(), now);
    }

    pub(super) fn excuse(&mut self, since: BootTime) {
        self.vitals.excuse(since);
    }

    pub(super) fn request_checks(&mut self, is_wanted: bool) {
        self.checks_wanted = is_wanted;
    }

    pub(super) fn judge(&mut self, standing: Standing) {
        self.standing = Some(standing);
    }

    /// Forgets the evidence about the datanode's previous process.
    pub(super) fn record_restart(&mut self) {
        self.vitals.record_restart();
        *self = NodeHealth { vitals: self.vitals, ..NodeHealth::default() };
    }

    /// Returns whether the latest probes of the datanode's port have all failed.
    pub fn is_port_unreachable(&self) -> bool {
        let probes = self.vitals.probes();
        probes.failed && probes.count >= PROBES_TO_REPORT
    }

    pub(super) fn has_troubled_regions(&self) -> bool {
        !self.stuck.is_empty() || !self.failing.is_empty()
    }

    /// Records a report of a datanode that has `regions` regions.
    pub(super) fn record(&mut self, report: &WriteHealth, regions: usize, now: BootTime) {
        let ago = |ms: u64| now.before(Duration::from_millis(ms));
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
        self.key_rules.clone_from(&report.key_rules);
        self.remembered_regions = report.remembered_region_ids.iter().copied().map(RegionId).collect();
        self.remembered_regions.sort_unstable();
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
