//! The cluster overview of `metactl status`. The overview also works without a leader.

mod findings;
mod screen;

use metasrv_core::health_verdict::{Verdict, Writer};
use metasrv_proto::admin::{Assessment, GetFailoverResponse, GetStatusResponse, Region};
use serde::Serialize;

use super::cure::Cure;
use super::failover::hold_reason;
use super::fencing::FencingRow;
use super::leader::LeaderRow;
use super::replica::ReplicaRow;
use super::survey::{Survey, describe_condition};
use super::text::{HexId, Timestamp, cell};
use super::verdict::{self, CauseRow};
use findings::Findings;

/// Maximum number of regions without a writer that the text output names.
const MAX_EXAMPLES: usize = 3;

/// A summary of the cluster's health, as `metactl status` shows it.
#[derive(Serialize)]
pub struct Overview {
    /// True if `verdict` is `healthy` or `settling`. `settling` means that some regions are briefly opening,
    /// moving or not yet confirmed by a new leader.
    pub healthy: bool,
    /// The cluster's health: `healthy`, `settling`, `planned` or `unhealthy`. The exit code of `status`
    /// follows this field. See docs/runbook.md.
    pub verdict: &'static str,
    /// Time at which `verdict` got its current value.
    verdict_since: Timestamp,
    /// One sentence that explains the verdict.
    pub summary: String,
    /// Whether the summary is a problem that a replica reports, instead of the state of the writers.
    #[serde(skip)]
    summary_is_problem: bool,
    /// The reasons why regions have no writer, with the primary reason first.
    pub causes: Vec<CauseRow>,
    /// Number of regions whose datanode has not yet sent a heartbeat to a newly elected leader. Their
    /// `writer` is `unconfirmed`.
    regions_unconfirmed: u64,
    /// Number of regions whose writer is `in_doubt`: their datanode may have stopped writing.
    regions_in_doubt: u64,
    /// Number of regions that have no writer.
    regions_without_writer: u64,
    /// Descriptions of the problems that make the cluster unhealthy.
    pub problems: Vec<String>,
    /// Descriptions of problems that do not by themselves make the cluster unhealthy. With `-o table`, a
    /// warning that repeats an entry of `causes` is omitted.
    pub warnings: Vec<String>,
    /// The warnings whose fault is not also among the causes. The console shows only these.
    #[serde(skip)]
    pub independent_warnings: Vec<String>,
    /// Advice for the problems and warnings that the replicas report, one sentence per entry. Identical
    /// advice is listed only once.
    pub remedies: Vec<String>,
    /// The current leader. If no replica reports that it leads, this is the leader that the standbys name.
    /// Null if they name no leader, or if every responding standby's information is at least 3 s old.
    leader: Option<LeaderRow>,
    /// The leader's counts. Without a leader, only node and region counts from a standby.
    #[serde(flatten)]
    counts: ClusterCounts,
    /// If a standby supplied `nodes` and `regions`, the revision of its copy of the metadata. Otherwise null.
    revision: Option<u64>,
    /// If a standby supplied `nodes` and `regions`, the age of its copy of the metadata. Null whenever
    /// `revision` is null.
    as_of_ms_ago: Option<u64>,
    /// Whether failovers proceed for the datanodes with the default cluster id, 0. The value is `proceed`,
    /// `reaped_only` or `hold`, as in the field `verdict` of `metactl failover show`. Null without a leader.
    pub failovers: Option<String>,
    /// The reason why failovers are on hold. Empty if they proceed.
    pub failovers_why: String,
    /// Time at which an operator's override of the failover brake ends. Null if there is none.
    brake_overridden_until: Timestamp,
    /// The state that each replica reports about itself.
    replicas: Vec<ReplicaRow>,
    /// The recommended fix for the current fault. Null if there is no fault.
    pub cure: Option<Cure>,
    /// The kinds of the storages. Null if there is no leader.
    pub fencing: Option<FencingRow>,
    /// Replicas that have left the leader election and have not been replaced.
    missing_replicas: Vec<MissingReplica>,
    #[serde(skip)]
    findings: Findings,
    /// The first few regions that may have no writer.
    #[serde(skip)]
    unwritable_examples: Vec<Region>,
}

/// A replica that has left the election without being replaced.
#[derive(Serialize)]
struct MissingReplica {
    /// Name of the replica.
    name: String,
    /// The replica's last address.
    addr: String,
    /// Time at which the replica left the leader election.
    since: Timestamp,
}

/// Cluster-wide counts from the leader. Without a leader, each is null or comes from a standby.
#[derive(Serialize, Default)]
struct ClusterCounts {
    /// The random id of the installation, which is this deployment of metasrv. Null without a leader.
    installation: Option<HexId>,
    /// Number of known nodes. If there is no leader, the number comes from a standby's copy of the metadata.
    nodes: Option<u64>,
    /// Number of nodes that have a heartbeat stream to the leader. Null without a leader.
    nodes_connected: Option<u64>,
    /// Number of regions. If there is no leader, the number comes from a standby's copy of the metadata.
    regions: Option<u64>,
    /// Number of regions that accept writes. A region counts only if its datanode has a valid lease and still
    /// sends heartbeats. Null without a leader.
    regions_writable: Option<u64>,
    /// Number of heartbeats that the leader has processed since its election. Null without a leader.
    heartbeats: Option<u64>,
    /// The heartbeat interval that the leader tells nodes to use. The leader lengthens the interval beyond
    /// `configured_interval_ms` if the number of datanodes exceeds the `full-rate-nodes` setting, or in an overload.
    heartbeat_interval_ms: Option<u64>,
    /// The leader's setting `heartbeat-interval`.
    configured_interval_ms: Option<u64>,
    /// The length of the region leases that the leader grants. It exceeds `configured_lease_ms` in an overload, or if
    /// the fleet needs a longer heartbeat interval. Null without a leader.
    region_lease_ms: Option<u64>,
    /// The leader's setting `region-lease`.
    configured_lease_ms: Option<u64>,
    /// Number of datanodes that renew their leases over UDP. Null if the leader does not accept UDP renewals.
    nodes_on_lane: Option<u64>,
    /// Time between two UDP renewals of a datanode, in milliseconds. 0 while they are paused, because the fleet is
    /// too large or the leader is overloaded. Null if the leader does not accept UDP renewals.
    lane_interval_ms: Option<u64>,
    /// Number of followers (read-only copies of regions) that all regions together should have. Null without
    /// a leader.
    followers_wanted: Option<u64>,
    /// Number of followers that are warm, meaning loaded and up to date. Null without a leader.
    followers_warm: Option<u64>,
}

impl From<&GetStatusResponse> for ClusterCounts {
    fn from(leader: &GetStatusResponse) -> ClusterCounts {
        ClusterCounts {
            installation: Some(HexId(leader.installation)),
            nodes: Some(leader.nodes),
            nodes_connected: Some(leader.nodes_connected),
            regions: Some(leader.regions),
            regions_writable: leader.assessment.as_ref().map(|it| {
                it.regions_confirmed
                    .saturating_add(it.regions_unconfirmed)
                    .saturating_add(it.regions_in_doubt)
            }),
            heartbeats: Some(leader.heartbeats),
            heartbeat_interval_ms: Some(leader.heartbeat_interval_ms).filter(|ms| *ms != 0),
            region_lease_ms: Some(leader.region_lease_ms).filter(|ms| *ms != 0),
            configured_lease_ms: Some(leader.configured_lease_ms).filter(|ms| *ms != 0),
            nodes_on_lane: leader.nodes_on_lane,
            lane_interval_ms: leader.lane_interval_ms,
            followers_wanted: Some(leader.followers_wanted),
            followers_warm: Some(leader.followers_warm),
            configured_interval_ms: Some(leader.configured_interval_ms).filter(|ms| *ms != 0),
        }
    }
}

impl Overview {
    /// Builds the overview from the statuses of all replicas.
    pub fn from_survey(survey: &Survey) -> Overview {
        Overview::from_assessment(survey, verdict::assess_cluster(survey))
    }

    /// Adds the leader's failover state to the overview.
    pub fn add_failovers(&mut self, failovers: &GetFailoverResponse) {
        self.failovers_why = hold_reason(failovers);
        self.brake_overridden_until = Timestamp(failovers.resumed_until_ms);
        self.failovers = Some(failovers.verdict.clone());
    }

    /// Returns the number of regions that have no writer, or may have none.
    pub fn unwritable_regions(&self) -> u64 {
        self.regions_without_writer.saturating_add(self.regions_in_doubt)
    }

    /// Keeps the first few of `regions` that may have no writer, so that the text output can name their keys.
    pub fn add_regions(&mut self, mut regions: Vec<Region>) {
        regions.retain(|region| [Writer::None, Writer::InDoubt].iter().any(|it| it.name() == region.writer));
        let position = |it: &Region| {
            (it.range.is_none(), it.range.as_ref().map(|it| (it.keyspace_id, it.start.clone())))
        };
        regions.sort_by_cached_key(position);
        regions.truncate(MAX_EXAMPLES);
        self.unwritable_examples = regions;
    }

    /// Like [`Overview::from_survey`], but uses the caller's own assessment of the regions' writers.
    pub fn from_assessment(survey: &Survey, mut assessed: Assessment) -> Overview {
        let leading = survey.leader();
        let leader = LeaderRow::from_survey(survey);
        let mut problems = Vec::from_iter(survey.differing_prefixes());
        let (mut warnings, mut independent_warnings, mut remedies) = (Vec::new(), Vec::new(), Vec::new());
        for (replica, condition) in survey.conditions() {
            let line = describe_condition(replica, condition);
            let is_warning = condition.severity == "warning";
            if is_warning && verdict::explanation(condition, &assessed.causes).is_none() {
                independent_warnings.push(line.clone());
            }
            (if is_warning { &mut warnings } else { &mut problems }).push(line);
            if !remedies.contains(&condition.remedy) {
                remedies.push(condition.remedy.clone());
            }
        }
        let furthest = match leading {
            Some(_) => None,
            None => survey.most_current_standby(),
        };
        let counts = leading.map(ClusterCounts::from).or(furthest.map(|(status, _)| ClusterCounts {
            nodes: Some(status.nodes),
            regions: Some(status.regions),
            ..ClusterCounts::default()
        }));
        let of_writers = Verdict::named(&assessed.verdict);
        let verdict = of_writers.with_conditions(!problems.is_empty());
        let findings = Findings::collect(survey, &assessed.causes);
        let causes = verdict::cause_rows(assessed.causes);
        let cure = findings.choose_cure(survey, &causes, of_writers);
        let mut summary_is_problem = false;
        if verdict == of_writers && matches!(verdict, Verdict::Planned | Verdict::Unhealthy) {
            problems.insert(0, assessed.summary.clone());
        } else if let Some(first) = problems.first() {
            (assessed.summary, assessed.since_ms, summary_is_problem) = (first.clone(), 0, true);
        }
        let missing_replicas = survey.missing_replicas().into_iter().map(|member| MissingReplica {
            name: member.name.clone(),
            addr: member.addr.clone(),
            since: Timestamp(member.since_ms),
        });
        Overview {
            healthy: problems.is_empty(),
            verdict: verdict.name(),
            verdict_since: Timestamp(assessed.since_ms),
            summary: assessed.summary,
            summary_is_problem,
            causes,
            regions_unconfirmed: assessed.regions_unconfirmed,
            regions_in_doubt: assessed.regions_in_doubt,
            regions_without_writer: assessed.regions_without_writer,
            problems,
            warnings,
            independent_warnings,
            remedies,
            leader,
            counts: counts.unwrap_or_default(),
            revision: furthest.map(|(_, view)| view.revision),
            as_of_ms_ago: furthest.map(|(_, view)| view.as_of_ms_ago),
            failovers: None,
            failovers_why: String::new(),
            brake_overridden_until: Timestamp(0),
            replicas: survey
                .replicas
                .iter()
                .map(|replica| ReplicaRow::from(replica).named_by(survey))
                .collect(),
            cure,
            fencing: leading.and_then(|leader| leader.fencing.as_ref()).map(FencingRow::from),
            missing_replicas: missing_replicas.collect(),
            findings,
            unwritable_examples: Vec::new(),
        }
    }

    /// Returns the reasons why the cluster is not healthy, primary cause first, or `None` if it is healthy.
    pub fn why_not_healthy(&self) -> Option<String> {
        let causes = self.causes.iter().map(|cause| &cause.text);
        let all = causes.chain([&self.summary]).chain(self.problems.iter().skip(1));
        (self.verdict != Verdict::Healthy.name())
            .then(|| all.map(|text| cell(text)).collect::<Vec<_>>().join("; "))
    }
}
