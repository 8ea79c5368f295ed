//! One screen that says whether all is well, also when there is no leader to ask.

use metasrv_core::verdict::Verdict;
use metasrv_proto::admin::{Assessment, GetFailoverResponse, GetStatusResponse};
use serde::Serialize;

use super::failover::{sentence, why_held};
use super::leader::LeaderRow;
use super::replica::ReplicaRow;
use super::survey::Survey;
use super::table::{Format, facts, table};
use super::text::{Hex, Moment, ago, cell, count};
use super::verdict::{self, CauseRow};

/// The whole of it, as it is in JSON.
#[derive(Serialize)]
pub struct Overview {
    /// Every region can be written to: the verdict is healthy or settling.
    pub healthy: bool,
    /// healthy, settling, planned or unhealthy.
    pub verdict: &'static str,
    verdict_since: Moment,
    /// The verdict as a sentence.
    pub summary: String,
    /// The summary is a condition that a replica has reported.
    #[serde(skip)]
    summary_has_remedy: bool,
    /// The first cause first.
    pub causes: Vec<CauseRow>,
    regions_unconfirmed: u64,
    regions_in_doubt: u64,
    regions_without_writer: u64,
    /// What keeps it from being healthy, in words.
    pub problems: Vec<String>,
    /// What works, and will cost more than it should when something else goes wrong.
    pub warnings: Vec<String>,
    /// What to do about both, in their order. A sentence each.
    pub remedies: Vec<String>,
    /// Absent if nobody leads and nobody names a leader.
    leader: Option<LeaderRow>,
    /// What the leader knows; nodes and regions from a follower where nobody leads.
    #[serde(flatten)]
    counts: Counts,
    /// Where the follower stands from which the counts are. Null: they are the leader's, or there are none.
    revision: Option<u64>,
    as_of_ms_ago: Option<u64>,
    /// Whether failovers of cluster 0 proceed. Null: no leader says so.
    pub failovers: Option<String>,
    /// Why not, in words. Empty: they proceed.
    pub failovers_why: String,
    replicas: Vec<ReplicaRow>,
}

/// What the leader knows; without one, null or what a follower has seen.
#[derive(Serialize, Default)]
struct Counts {
    installation: Option<Hex>,
    nodes: Option<u64>,
    nodes_connected: Option<u64>,
    regions: Option<u64>,
    regions_writable: Option<u64>,
    heartbeats: Option<u64>,
    /// What nodes are told, and what is configured: less, where the fleet is larger than that is meant for.
    heartbeat_interval_ms: Option<u64>,
    configured_interval_ms: Option<u64>,
    nodes_on_lane: Option<u64>,
}

impl From<&GetStatusResponse> for Counts {
    fn from(leader: &GetStatusResponse) -> Counts {
        Counts {
            installation: Some(Hex(leader.installation)),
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
            configured_interval_ms: Some(leader.configured_interval_ms).filter(|ms| *ms != 0),
        }
    }
}

impl Overview {
    /// What the replicas say, put together.
    pub fn of(survey: &Survey) -> Overview {
        Overview::assessed(survey, verdict::of(survey))
    }

    /// Adds what the leader says of failovers.
    pub fn add_failovers(&mut self, failovers: &GetFailoverResponse) {
        self.failovers_why = why_held(failovers);
        self.failovers = Some(failovers.verdict.clone());
    }

    /// As [`Overview::of`], for a caller that has assessed the writers itself.
    pub fn assessed(survey: &Survey, mut assessed: Assessment) -> Overview {
        let leading = survey.leader();
        let leader = LeaderRow::of(survey);
        let mut problems = Vec::from_iter(survey.differing_prefixes());
        let (mut warnings, mut remedies) = (Vec::new(), Vec::new());
        for (replica, condition) in survey.conditions() {
            let list = if condition.severity == "warning" { &mut warnings } else { &mut problems };
            let subject = Some(&condition.subject).filter(|subject| !subject.is_empty());
            let subject = subject.map_or_else(String::new, |subject| format!("{subject}: "));
            list.push(format!("{}: {subject}{} (says {replica})", condition.name, condition.what));
            if !remedies.contains(&condition.remedy) {
                remedies.push(condition.remedy.clone());
            }
        }
        let furthest = match leading {
            Some(_) => None,
            None => survey.furthest_follower(),
        };
        let counts = leading.map(Counts::from).or(furthest.map(|(status, _)| Counts {
            nodes: Some(status.nodes),
            regions: Some(status.regions),
            ..Counts::default()
        }));
        let mut verdict = Verdict::named(&assessed.verdict);
        let summary_has_remedy =
            !remedies.is_empty() && (verdict != Verdict::Unhealthy || assessed.causes.is_empty());
        if verdict == Verdict::Unhealthy || (verdict == Verdict::Planned && problems.is_empty()) {
            problems.insert(0, assessed.summary.clone());
        } else if let Some(first) = problems.first() {
            (verdict, assessed.summary, assessed.since_ms) = (Verdict::Unhealthy, first.clone(), 0);
        }
        Overview {
            healthy: problems.is_empty(),
            verdict: verdict.name(),
            verdict_since: Moment(assessed.since_ms),
            summary: assessed.summary,
            summary_has_remedy,
            causes: verdict::rows(assessed.causes),
            regions_unconfirmed: assessed.regions_unconfirmed,
            regions_in_doubt: assessed.regions_in_doubt,
            regions_without_writer: assessed.regions_without_writer,
            problems,
            warnings,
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

    /// Why the verdict is not healthy, the first cause first. `None`: it is.
    pub fn why_not_healthy(&self) -> Option<String> {
        let causes = self.causes.iter().map(|cause| &cause.text);
        let all = causes.chain([&self.summary]).chain(self.problems.iter().skip(1));
        (self.verdict != Verdict::Healthy.name())
            .then(|| all.map(|text| cell(text)).collect::<Vec<_>>().join("; "))
    }

    /// For people.
    pub fn screen(&self, format: Format) -> String {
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
        if let (Some(age), Some(revision)) = (self.as_of_ms_ago, self.revision) {
            lines.push(("NODES", format!("{} known", count(counts.nodes))));
            lines.push(("REGIONS", format!("{}, who may write to them is not known", count(counts.regions))));
            lines.push(("AS OF", format!("{}, at revision {revision}: a follower says so", ago(age))));
        }
        if let Some(verdict) = &self.failovers {
            lines.push(("FAILOVERS", sentence(verdict, &self.failovers_why)));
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
        head.extend(verdict::lines(&self.causes));
        let mut screen = facts(&head) + "\n" + &facts(&lines) + "\n" + &table(&self.replicas, format, 0);
        // One that stands at the top is not said again, unless it has a remedy below.
        let problems = self.problems.get(usize::from(!self.summary_has_remedy)..).unwrap_or_default();
        for (title, found) in [("PROBLEMS", problems), ("WARNINGS", self.warnings.as_slice())] {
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
