//! Derives the cluster's health verdict and its causes from the replicas' statuses. Shared by `metactl
//! status`, `wait` and `doctor`.

use metasrv_base::fault_table::CauseEntry;
use metasrv_base::format::format_list;
use metasrv_core::health_verdict::Verdict;
use metasrv_proto::admin::{Assessment, Cause, Condition};
use serde::Serialize;

use super::survey::Survey;
use super::text::{Timestamp, non_empty, unless_zero};

/// One cause of a health verdict. The JSON field names are stable, and fields that do not apply are null.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct CauseRow {
    /// The stable name of the cause, such as `node_lost`. A cause is a reason why a region has no writer. See
    /// docs/runbook.md.
    pub code: String,
    /// A description of the cause, in one or two sentences.
    pub text: String,
    /// Time at which the cause began, for example when a datanode went silent. Null if unknown.
    since: Timestamp,
    /// Time at which the cause is expected to end, for example when a failover pause expires. For
    /// `node_lost`, the time at which the regions will move. Null if unknown.
    until: Timestamp,
    /// Id of the affected datanode, if any.
    node_id: Option<u64>,
    /// Name of the affected replica, if any.
    member: Option<String>,
    /// The operator who is responsible for this cause, for example the one who paused failovers. Null if no
    /// operator's command is involved.
    actor: Option<String>,
    /// A command that fixes the problem, and that you can run as printed. Null if the problem needs a manual
    /// repair, or will end by itself.
    pub command: Option<String>,
    /// Text that says when `command` is safe to run. If there is no command, the text says what to do
    /// instead.
    pub advice: Option<String>,
    /// Ids of all datanodes that have this problem, at most 1,000. `node_id` is the first of them.
    pub node_ids: Vec<u64>,
}

impl CauseRow {
    /// Returns the text as a sentence, with the reporting replicas or the relevant time.
    pub fn describe(&self) -> String {
        let when = match (&self.member, self.since, self.until) {
            (Some(member), ..) => format!(" (reported by {member})"),
            (_, _, until @ Timestamp(1..)) if self.actor.is_some() => {
                format!(" (until {})", until.format_local())
            }
            (_, since @ Timestamp(1..), Timestamp(0)) => format!(" (since {})", since.format_local()),
            _ => String::new(),
        };
        format!("{}{when}.", self.text)
    }

    /// Returns whether the cause ends at a known time without an operator.
    pub fn ends_by_itself(&self) -> bool {
        self.until != Timestamp(0)
    }
}

impl From<Cause> for CauseRow {
    fn from(cause: Cause) -> CauseRow {
        CauseRow {
            node_ids: cause.node_ids.clone(),
            code: cause.code,
            text: cause.text,
            since: Timestamp(cause.since_ms),
            until: Timestamp(cause.until_ms),
            node_id: unless_zero(cause.node_id),
            member: non_empty(cause.member),
            actor: non_empty(cause.actor),
            command: non_empty(cause.command),
            advice: non_empty(cause.advice),
        }
    }
}

/// Converts causes to their JSON form.
pub fn cause_rows(causes: Vec<Cause>) -> Vec<CauseRow> {
    causes.into_iter().map(CauseRow::from).collect()
}

/// Returns the leader's health assessment. Without a leader, uses the most favourable assessment of a
/// standby: a standby that still knows of valid leases saw a leader more recently than one that does not.
pub fn assess_cluster(survey: &Survey) -> Assessment {
    if let Some(leader) = survey.leader() {
        return leader
            .assessment
            .clone()
            .unwrap_or_else(|| unhealthy("the leader reports no assessment".to_owned()));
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
        (_, Some(named)) if survey.is_leader_overloaded() => unhealthy(format!(
            "the leader {} at {} is overloaded, and does not respond in time",
            named.name, named.addr
        )),
        (_, Some(named)) if etcd.is_none() => unhealthy(format!(
            "no replica leads. The standbys last saw {} at {} lead term {}, but that replica does not confirm it",
            named.name, named.addr, named.term
        )),
        (Some(best), named) => {
            let last =
                named.map_or_else(String::new, |named| format!(". The last leader was {}", named.name));
            let summary = format!("{}{last}", best.summary);
            let verdict = Verdict::named(&best.verdict).max(Verdict::Settling).name().to_owned();
            Assessment { verdict, summary, causes: Vec::from_iter(etcd), ..best.clone() }
        }
        (None, _) => unhealthy("no replica leads, and none knows of a leader".to_owned()),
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

/// Returns the cause that already reports the fault of `condition`, if there is one.
pub fn explanation<'a>(condition: &Condition, causes: &'a [Cause]) -> Option<&'a Cause> {
    let (name, node_id) = (condition.name.as_str(), subject_node_id(&condition.subject));
    causes.iter().find(|cause| {
        let effects = CauseEntry::named(&cause.code).effects;
        let has_same_node = || node_id.is_some_and(|id| cause.node_ids.contains(&id));
        effects.explains.contains(&name) || (effects.explains_on_node.contains(&name) && has_same_node())
    })
}

/// Returns the node id in a condition's subject, which is `datanode-3`, or `datanode-7/3` in cluster 7.
fn subject_node_id(subject: &str) -> Option<u64> {
    subject.strip_prefix("datanode-")?.rsplit('/').next()?.parse().ok()
}

fn unhealthy(summary: String) -> Assessment {
    Assessment { verdict: Verdict::Unhealthy.name().to_owned(), summary, ..Assessment::default() }
}
