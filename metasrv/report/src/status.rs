//! The cluster overview of `metactl status`. The overview also works without a leader.

use metasrv_core::health_verdict::Verdict;
use metasrv_proto::admin::{Assessment, GetFailoverResponse, GetStatusResponse};
use serde::Serialize;

use super::failover::{describe_failovers, hold_reason};
use super::leader::LeaderRow;
use super::replica::ReplicaRow;
use super::survey::Survey;
use super::table::{Format, render_pairs, render_table};
use super::text::{HexId, Timestamp, cell, format_ago, format_count};
use super::verdict::{self, CauseRow};

/// A summary of the cluster's health, as `metactl status` shows it.
#[derive(Serialize)]
pub struct Overview {
    /// Whether every region accepts writes, meaning that the verdict is `healthy` or `settling`.
    pub healthy: bool,
    /// The health verdict: `healthy`, `settling`, `planned` or `unhealthy`.
    pub verdict: &'static str,
    verdict_since: Timestamp,
    /// One sentence that explains the verdict.
    pub summary: String,
    /// Whether the summary is a problem reported by a replica, which comes with a remedy.
    #[serde(skip)]
    summary_has_remedy: bool,
    /// The causes of the verdict, primary cause first.
    pub causes: Vec<CauseRow>,
    regions_unconfirmed: u64,
    regions_in_doubt: u64,
    regions_without_writer: u64,
    /// Descriptions of the problems that make the cluster unhealthy.
    pub problems: Vec<String>,
    /// Descriptions of conditions that do no harm now, but would make another fault worse.
    pub warnings: Vec<String>,
    /// The warnings whose fault is not also among the causes. Text output and the console show only these.
    #[serde(skip)]
    pub independent_warnings: Vec<String>,
    /// One sentence of advice for each problem and warning, in the order in which they were reported.
    pub remedies: Vec<String>,
    /// The current leader. Null if no replica leads or names a leader.
    leader: Option<LeaderRow>,
    /// The leader's counts. Without a leader, only node and region counts from a standby.
    #[serde(flatten)]
    counts: ClusterCounts,
    /// Store revision of the standby that supplied the counts. Null if they come from the leader or are
    /// missing.
    revision: Option<u64>,
    as_of_ms_ago: Option<u64>,
    /// Whether failovers proceed in cluster 0. Null if no leader reported it.
    pub failovers: Option<String>,
    /// The reason why failovers are held. Empty if they proceed.
    pub failovers_why: String,
    replicas: Vec<ReplicaRow>,
}

/// Cluster-wide counts from the leader. Without a leader, each is null or comes from a standby.
#[derive(Serialize, Default)]
struct ClusterCounts {
    installation: Option<HexId>,
    nodes: Option<u64>,
    nodes_connected: Option<u64>,
    regions: Option<u64>,
    regions_writable: Option<u64>,
    heartbeats: Option<u64>,
    /// The heartbeat interval sent to nodes. Exceeds `configured_interval_ms` if the leader has slowed
    /// heartbeats for a large fleet.
    heartbeat_interval_ms: Option<u64>,
    configured_interval_ms: Option<u64>,
    nodes_on_lane: Option<u64>,
    /// Wanted number of followers, summed over all regions. `followers_warm` counts those that are warm.
    followers_wanted: Option<u64>,
    followers_warm: Option<u64>,
}

impl From<&GetStatusResponse> for ClusterCounts {
    fn from(leader: &GetStatusResponse) -> ClusterCounts {
        ClusterCounts {
            installation: Some(HexId(leader.installation)),
            nodes: Some(leader.nodes),
            nodes_connected: Some(leader.nodes_connected),
            regions: Some(leader.regions),
            regions_writable: Some(leader.assessment.as_ref().map_or(leader.regions_writable, |it| {
                it.regions_confirmed
                    .saturating_add(it.regions_unconfirmed)
                    .saturating_add(it.regions_in_doubt)
            })),
            heartbeats: Some(leader.heartbeats),
            heartbeat_interval_ms: Some(leader.heartbeat_interval_ms).filter(|ms| *ms != 0),
            nodes_on_lane: leader.nodes_on_lane,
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
        self.failovers = Some(failovers.verdict.clone());
    }

    /// Like [`Overview::from_survey`], but uses the caller's own assessment of the regions' writers.
    pub fn from_assessment(survey: &Survey, mut assessed: Assessment) -> Overview {
        let leading = survey.leader();
        let leader = LeaderRow::from_survey(survey);
        let mut problems = Vec::from_iter(survey.differing_prefixes());
        let (mut warnings, mut independent_warnings, mut remedies) = (Vec::new(), Vec::new(), Vec::new());
        for (replica, condition) in survey.conditions() {
            let subject = Some(&condition.subject).filter(|subject| !subject.is_empty());
            let subject = subject.map_or_else(String::new, |subject| format!("{subject}: "));
            let line = format!("{}: {subject}{} (says {replica})", condition.name, condition.what);
            let is_warning = condition.severity == "warning";
            if is_warning && !verdict::is_explained_by(condition, &assessed.causes) {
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
        let summary_has_remedy =
            !remedies.is_empty() && (of_writers != Verdict::Unhealthy || assessed.causes.is_empty());
        if verdict == of_writers && matches!(verdict, Verdict::Planned | Verdict::Unhealthy) {
            problems.insert(0, assessed.summary.clone());
        } else if let Some(first) = problems.first() {
            (assessed.summary, assessed.since_ms) = (first.clone(), 0);
        }
        Overview {
            healthy: problems.is_empty(),
            verdict: verdict.name(),
            verdict_since: Timestamp(assessed.since_ms),
            summary: assessed.summary,
            summary_has_remedy,
            causes: verdict::cause_rows(assessed.causes),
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
            replicas: survey.replicas.iter().map(ReplicaRow::from).collect(),
        }
    }

    /// Returns the reasons why the cluster is not healthy, primary cause first, or `None` if it is healthy.
    pub fn why_not_healthy(&self) -> Option<String> {
        let causes = self.causes.iter().map(|cause| &cause.text);
        let all = causes.chain([&self.summary]).chain(self.problems.iter().skip(1));
        (self.verdict != Verdict::Healthy.name())
            .then(|| all.map(|text| cell(text)).collect::<Vec<_>>().join("; "))
    }

    /// Renders the overview as human-readable text.
    pub fn render(&self, format: Format) -> String {
        let mut lines = vec![("LEADER", self.leader_line())];
        let counts = &self.counts;
        let pair = |whole: Option<u64>, part: Option<u64>| Some((whole?, part?));
        if let Some((nodes, connected)) = pair(counts.nodes, counts.nodes_connected) {
            lines.push(("NODES", format!("{nodes} known, {connected} connected")));
        }
        if let Some((regions, writable)) = pair(counts.regions, counts.regions_writable) {
            let doubt = Some(self.regions_in_doubt).filter(|doubt| *doubt > 0);
            let doubt = doubt.map_or_else(String::new, |doubt| format!(", {doubt} in doubt"));
            let writable = writable.saturating_sub(self.regions_in_doubt);
            lines.push(("REGIONS", format!("{regions}, {writable} writable{doubt}")));
        }
        if let Some((wanted @ 1.., warm)) = pair(counts.followers_wanted, counts.followers_warm) {
            lines.push(("FOLLOWERS", format!("{warm} of {wanted} warm")));
        }
        if let (Some(age), Some(revision)) = (self.as_of_ms_ago, self.revision) {
            lines.push(("NODES", format!("{} known", format_count(counts.nodes))));
            lines.push((
                "REGIONS",
                format!("{}, who may write to them is not known", format_count(counts.regions)),
            ));
            lines.push(("AS OF", format!("{}, at revision {revision}: a follower says so", format_ago(age))));
        }
        if let Some(verdict) = &self.failovers {
            lines.push(("FAILOVERS", describe_failovers(verdict, &self.failovers_why)));
        }
        if let Some(heartbeats) = counts.heartbeats {
            let interval = pair(counts.heartbeat_interval_ms, counts.configured_interval_ms);
            let interval = interval.map_or_else(String::new, |(told, configured)| match told > configured {
                true => {
                    format!(", every {told} ms: slowed down from {configured} ms, because the nodes are many")
                }
                false => format!(", every {told} ms"),
            });
            lines.push(("HEARTBEATS", format!("{heartbeats} answered in this term{interval}")));
        }
        lines.extend(
            counts.nodes_on_lane.map(|nodes| ("RENEWAL LANE", format!("{nodes} of the nodes renew by UDP"))),
        );
        if let Some(installation) = counts.installation {
            lines.push(("INSTALLATION", installation.to_string()));
        }
        let title = self.verdict.to_uppercase();
        let mut head = vec![(title.as_str(), format!("{}.", cell(&self.summary)))];
        head.extend(verdict::cause_lines(&self.causes));
        let mut screen = render_pairs(&head)
            + "\n"
            + &render_pairs(&lines)
            + "\n"
            + &render_table(&self.replicas, format, 0);
        // Skip the problem that is already the headline, unless a remedy for it is printed below.
        let problems = self.problems.get(usize::from(!self.summary_has_remedy)..).unwrap_or_default();
        for (title, found) in [("PROBLEMS", problems), ("WARNINGS", self.independent_warnings.as_slice())] {
            for (index, what) in found.iter().enumerate() {
                screen.push_str(&if index == 0 { format!("\n{title}\n") } else { String::new() });
                screen.push_str(&format!("{}\n", cell(what)));
            }
        }
        for (index, remedy) in self.remedies.iter().enumerate() {
            screen.push_str(if index == 0 { "\nWHAT TO DO\n" } else { "" });
            screen.push_str(&format!("{}\n", cell(remedy)));
        }
        let silent = self.replicas.iter().filter_map(|replica| replica.error.as_deref());
        for (index, error) in silent.enumerate() {
            screen.push_str(if index == 0 { "\nNO ANSWER\n" } else { "" });
            screen.push_str(&format!("{}\n", cell(error)));
        }
        screen
    }

    fn leader_line(&self) -> String {
        match &self.leader {
            Some(LeaderRow { name, addr, term, confirmed }) => {
                let (name, addr) = (cell(name), cell(addr));
                match confirmed {
                    true => format!("{name} at {addr}, term {term}"),
                    false => format!("none; others name {name} at {addr}, term {term}"),
                }
            }
            None => "none".to_owned(),
        }
    }
}
