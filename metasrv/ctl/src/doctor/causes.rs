//! Links `doctor` findings to their root causes, so that a consequence does not count as a separate fault.

use metasrv_core::health_verdict::Verdict as ClusterVerdict;
use metasrv_proto::admin::Cause;
use metasrv_report::verdict;

use super::{CheckOutcome, CheckSeverity, Symptom};
use crate::survey::Survey;

/// Each root-cause check, with the checks whose findings it explains. The first matching entry wins.
const ROOT_CAUSES: [(&str, &str); 4] = [
    ("etcd", "leader standby ready mirrors backlog regions nodes failovers waiting procedures stored"),
    ("leader", "ready regions nodes failovers waiting procedures"),
    ("failovers", "regions waiting"),
    ("nodes", "regions waiting conditions"),
];

/// Assigns each cause of the health verdict to its check, and marks the findings that follow from another
/// one.
pub fn link_causes(judgements: &mut Vec<CheckOutcome>, survey: &Survey) {
    let assessed = verdict::assess_cluster(survey);
    let cluster_verdict = ClusterVerdict::named(&assessed.verdict);
    judgements.insert(0, CheckOutcome::ok("etcd", "it is not found silent"));
    for judgement in judgements.iter_mut() {
        let is_own = |cause: &&Cause| check_for_cause(cause) == judgement.check;
        let causes = verdict::cause_rows(assessed.causes.iter().filter(is_own).cloned().collect());
        if let Some(first) = causes.first() {
            judgement.verdict = CheckSeverity::Bad;
            judgement.what = causes.iter().map(|cause| cause.text.as_str()).collect::<Vec<_>>().join("; ");
            judgement.command.clone_from(&first.command);
            judgement.remedy = judgement.remedy.take().or(first.command.as_ref().map(|it| format!("`{it}`")));
            judgement.causes = causes;
        }
        if cluster_verdict == ClusterVerdict::Planned
            && ["nodes", "waiting"].contains(&judgement.check)
            && judgement.verdict == CheckSeverity::Bad
        {
            judgement.verdict = CheckSeverity::Warning;
        }
    }
    for (check, explained) in ROOT_CAUSES {
        let is_cause = |it: &&CheckOutcome| {
            let has_cause = !it.causes.is_empty() || (check == "leader" && survey.leader().is_none());
            it.check == check && it.because_of.is_none() && has_cause
        };
        let Some(cause) = judgements.iter().find(is_cause).map(|it| it.verdict) else { continue };
        for it in judgements.iter_mut().filter(|it| explained.split(' ').any(|name| name == it.check)) {
            let follows = match it.check {
                "conditions" => matches!(it.symptom, Some(Symptom::OpeningsFail | Symptom::CannotWrite)),
                "ready" => check == "etcd" || it.symptom == Some(Symptom::NoLeader),
                _ => it.causes.is_empty(),
            };
            if follows && [CheckSeverity::Warning, cause].contains(&it.verdict) {
                it.because_of.get_or_insert(check);
            }
        }
    }
}

fn check_for_cause(cause: &Cause) -> &'static str {
    match cause.code.as_str() {
        "etcd_silent" => "etcd",
        "etcd_full" => "space",
        "failover_paused" | "maintenance" | "too_many_silent" => "failovers",
        "no_target" | "evacuation_held" => "waiting",
        _ => "nodes",
    }
}
