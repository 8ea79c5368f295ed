//! The verdict and its causes, out of what all replicas say: the same for `status`, `wait` and `doctor`.

use crate::words::listed;
use metasrv_core::verdict::Verdict;
use metasrv_proto::admin::{Assessment, Cause, GetStatusResponse};
use serde::Serialize;

use super::survey::Survey;
use super::text::{Moment, cell, unless_zero};

/// A cause. The names of its fields are a contract; what does not apply is null.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct CauseRow {
    code: String,
    /// One or two sentences.
    pub text: String,
    since: Moment,
    until: Moment,
    node_id: Option<u64>,
    member: Option<String>,
    actor: Option<String>,
    /// What to type.
    pub command: Option<String>,
}

/// As they are in JSON.
pub fn rows(causes: Vec<Cause>) -> Vec<CauseRow> {
    let some = |text: String| Some(text).filter(|text| !text.is_empty());
    let row = |cause: Cause| CauseRow {
        code: cause.code,
        text: cause.text,
        since: Moment(cause.since_ms),
        until: Moment(cause.until_ms),
        node_id: unless_zero(cause.node_id),
        member: some(cause.member),
        actor: some(cause.actor),
        command: some(cause.command),
    };
    causes.into_iter().map(row).collect()
}

/// As they are for people: the lines `CAUSE` and `DO`.
pub fn lines(causes: &[CauseRow]) -> Vec<(&'static str, String)> {
    let mut lines = Vec::new();
    for cause in causes {
        let when = match (&cause.member, cause.since, cause.until) {
            (Some(member), ..) => format!(" (seen by {})", cell(member)),
            (_, _, until @ Moment(1..)) if cause.actor.is_some() => format!(" (until {})", until.local()),
            (_, since @ Moment(1..), Moment(0)) => format!(" (since {})", since.local()),
            _ => String::new(),
        };
        lines.push((if lines.is_empty() { "CAUSE" } else { "" }, format!("{}{when}.", cell(&cause.text))));
    }
    for command in causes.iter().filter_map(|cause| cause.command.as_deref()) {
        lines.push((if lines.len() == causes.len() { "DO" } else { "" }, cell(command)));
    }
    lines
}

/// The leader's. Without one, the best of the others: a replica that still knows of leases has seen a leader later than one that does not.
pub fn of(survey: &Survey) -> Assessment {
    if let Some(leader) = survey.leader() {
        return leader.assessment.clone().unwrap_or_else(|| of_older(leader));
    }
    let said = || survey.answers().filter_map(|status| status.assessment.as_ref());
    let of_etcd = || said().flat_map(|said| &said.causes).filter(|cause| is_of_etcd(cause));
    let etcd = of_etcd().next().map(|first| {
        let same = of_etcd().filter(|cause| cause.code == first.code);
        Cause { member: listed(same.map(|cause| &cause.member)), ..first.clone() }
    });
    let best = said().min_by_key(|said| Verdict::named(&said.verdict));
    match (best, survey.named_leader()) {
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

/// What is wrong with etcd, where that is the first cause.
pub fn etcd(survey: &Survey) -> Option<Cause> {
    of(survey).causes.into_iter().next().filter(is_of_etcd)
}

/// Whether a cause lies in etcd.
pub fn is_of_etcd(cause: &Cause) -> bool {
    cause.code.starts_with("etcd_")
}

/// A leader of an older version only counts.
fn of_older(leader: &GetStatusResponse) -> Assessment {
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
