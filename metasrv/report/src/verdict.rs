//! Derives the cluster's health verdict and its causes from the replicas' statuses. Shared by `metactl
//! status`, `wait` and `doctor`.

use metasrv_base::conditions::Kind;
use metasrv_base::format::format_list;
use metasrv_core::health_verdict::Verdict;
use metasrv_proto::admin::{Assessment, Cause, Condition, GetStatusResponse};
use serde::Serialize;

use super::survey::Survey;
use super::text::{Timestamp, cell, unless_zero};

/// One cause of a health verdict. The JSON field names are stable, and fields that do not apply are null.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct CauseRow {
    code: String,
    /// A description of the cause, in one or two sentences.
    pub text: String,
    since: Timestamp,
    until: Timestamp,
    node_id: Option<u64>,
    member: Option<String>,
    actor: Option<String>,
    /// A command that helps to resolve the cause.
    pub command: Option<String>,
}

/// Converts causes to their JSON form.
pub fn cause_rows(causes: Vec<Cause>) -> Vec<CauseRow> {
    let some = |text: String| Some(text).filter(|text| !text.is_empty());
    let row = |cause: Cause| CauseRow {
        code: cause.code,
        text: cause.text,
        since: Timestamp(cause.since_ms),
        until: Timestamp(cause.until_ms),
        node_id: unless_zero(cause.node_id),
        member: some(cause.member),
        actor: some(cause.actor),
        command: some(cause.command),
    };
    causes.into_iter().map(row).collect()
}

/// Returns the `CAUSE` and `DO` lines that show causes in text output.
pub fn cause_lines(causes: &[CauseRow]) -> Vec<(&'static str, String)> {
    let mut lines = Vec::new();
    for cause in causes {
        let when = match (&cause.member, cause.since, cause.until) {
            (Some(member), ..) => format!(" (seen by {})", cell(member)),
            (_, _, until @ Timestamp(1..)) if cause.actor.is_some() => {
                format!(" (until {})", until.format_local())
            }
            (_, since @ Timestamp(1..), Timestamp(0)) => format!(" (since {})", since.format_local()),
            _ => String::new(),
        };
        lines.push((if lines.is_empty() { "CAUSE" } else { "" }, format!("{}{when}.", cell(&cause.text))));
    }
    for command in causes.iter().filter_map(|cause| cause.command.as_deref()) {
        lines.push((if lines.len() == causes.len() { "DO" } else { "" }, cell(command)));
    }
    lines
}

/// Returns the leader's health assessment. Without a leader, uses the most favourable assessment of a
/// standby: a standby that still knows of valid leases saw a leader more recently than one that does not.
pub fn assess_cluster(survey: &Survey) -> Assessment {
    if let Some(leader) = survey.leader() {
        return leader.assessment.clone().unwrap_or_else(|| assess_older_leader(leader));
    }
    let assessments = || survey.statuses().filter_map(|status| status.assessment.as_ref());
    let of_etcd =
        || assessments().flat_map(|assessment| &assessment.causes).filter(|cause| is_etcd_cause(cause));
    let etcd = of_etcd().next().map(|first| {
        let same = of_etcd().filter(|cause| cause.code == first.code);
        Cause { member: format_list(same.map(|cause| &cause.member)), ..first.clone() }
    });
    let best = assessments().min_by_key(|assessment| Verdict::named(&assessment.verdict));
    match (best, survey.reported_leader()) {
        (_, Some(named)) if etcd.is_none() => unhealthy(format!(
            "no replica leads: {} at {} is named for term {}, and does not say so itself",
            named.name, named.addr, named.term
        )),
        (Some(best), named) => {
            let last = named.map_or_else(String::new, |named| format!(". {} led last", named.name));
            let summary = format!("{}{last}", best.summary);
            let verdict = Verdict::named(&best.verdict).max(Verdict::Settling).name().to_owned();
            Assessment { verdict, summary, causes: Vec::from_iter(etcd), ..best.clone() }
        }
        (None, _) => unhealthy("no replica leads, and none names a leader".to_owned()),
    }
}

/// Returns the primary cause of the health verdict if that cause is an etcd problem.
pub fn etcd_cause(survey: &Survey) -> Option<Cause> {
    assess_cluster(survey).causes.into_iter().next().filter(is_etcd_cause)
}

/// Returns whether a cause is an etcd problem.
pub fn is_etcd_cause(cause: &Cause) -> bool {
    cause.code.starts_with("etcd_")
}

/// Returns whether one of `causes` already reports the fault that raised `condition`. The leader reports a
/// datanode that cannot write in both ways: as a condition, and as a cause while it has regions. The leader
/// raises no condition for a datanode whose storage is down, so `storage_down` explains no other kind.
pub fn is_explained_by(condition: &Condition, causes: &[Cause]) -> bool {
    let codes: &[&str] = match Kind::ALL.iter().find(|kind| kind.name() == condition.name) {
        Some(Kind::StorageDown) => &["storage_down"],
        Some(Kind::PortUnreachable) => &["port_unreachable"],
        Some(Kind::NodeImpaired) => &["port_unreachable", "node_impaired"],
        Some(Kind::WritesStuck) => &["node_impaired", "writes_stuck"],
        _ => return false,
    };
    let node_id = subject_node_id(&condition.subject);
    let has_same_subject = |cause: &Cause| cause.code == "storage_down" || Some(cause.node_id) == node_id;
    causes.iter().any(|cause| codes.contains(&cause.code.as_str()) && has_same_subject(cause))
}

/// Returns the node id in a condition's subject, which is `datanode-3`, or `datanode-7/3` in cluster 7.
fn subject_node_id(subject: &str) -> Option<u64> {
    subject.strip_prefix("datanode-")?.rsplit('/').next()?.parse().ok()
}

/// Builds an assessment for a leader of an older version, which reports only region counts.
fn assess_older_leader(leader: &GetStatusResponse) -> Assessment {
    let counted = match leader.regions.saturating_sub(leader.regions_writable) {
        0 => Assessment {
            verdict: Verdict::Healthy.name().to_owned(),
            summary: "every region has a writer".to_owned(),
            ..Assessment::default()
        },
        missing => Assessment {
            regions_without_writer: missing,
            ..unhealthy(format!("{missing} of {} regions are not writable", leader.regions))
        },
    };
    Assessment { regions_confirmed: leader.regions_writable, ..counted }
}

fn unhealthy(summary: String) -> Assessment {
    Assessment { verdict: Verdict::Unhealthy.name().to_owned(), summary, ..Assessment::default() }
}
