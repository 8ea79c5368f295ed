//! Gives each cause of the verdict to its check, and marks the findings that follow from another one: no consequence counts as a fault.

use metasrv_core::verdict::Verdict as Whole;
use metasrv_proto::admin::Cause;

use super::{Judgement, Verdict};
use crate::survey::Survey;
use crate::verdict;

/// A check, and those that it explains. The first that applies counts.
const EXPLAINS: [(&str, &str); 4] = [
    ("etcd", "leader standby ready mirrors backlog regions nodes failovers waiting procedures stored"),
    ("leader", "ready regions nodes failovers waiting procedures"),
    ("failovers", "regions waiting"),
    ("nodes", "regions waiting conditions"),
];

/// See the module.
pub fn explain(judgements: &mut Vec<Judgement>, survey: &Survey) {
    let assessed = verdict::of(survey);
    let whole = Whole::named(&assessed.verdict);
    judgements.insert(0, Judgement::ok("etcd", "it is not found silent"));
    for judgement in judgements.iter_mut() {
        let is_own = |cause: &&Cause| check_of(cause) == judgement.check;
        let causes = verdict::rows(assessed.causes.iter().filter(is_own).cloned().collect());
        if let Some(first) = causes.first() {
            judgement.verdict = Verdict::Bad;
            judgement.what = causes.iter().map(|cause| cause.text.as_str()).collect::<Vec<_>>().join("; ");
            judgement.command.clone_from(&first.command);
            judgement.remedy = judgement.remedy.take().or(first.command.as_ref().map(|it| format!("`{it}`")));
            judgement.causes = causes;
        }
        if whole == Whole::Planned
            && ["nodes", "waiting"].contains(&judgement.check)
            && judgement.verdict == Verdict::Bad
        {
            judgement.verdict = Verdict::Warning;
        }
    }
    for (check, explained) in EXPLAINS {
        let is_cause = |it: &&Judgement| {
            let has_cause = !it.causes.is_empty() || (check == "leader" && survey.leader().is_none());
            it.check == check && it.because_of.is_none() && has_cause
        };
        let Some(cause) = judgements.iter().find(is_cause).map(|it| it.verdict) else { continue };
        for it in judgements.iter_mut().filter(|it| explained.split(' ').any(|name| name == it.check)) {
            let follows = match it.check {
                "conditions" => it.what.starts_with("openings_fail"),
                "ready" => check == "etcd" || it.what.contains(": leader: "),
                _ => it.causes.is_empty(),
            };
            if follows && [Verdict::Warning, cause].contains(&it.verdict) {
                it.because_of.get_or_insert(check);
            }
        }
    }
}

fn check_of(cause: &Cause) -> &'static str {
    match cause.code.as_str() {
        "etcd_silent" => "etcd",
        "etcd_full" => "space",
        "failover_paused" | "maintenance" | "too_many_silent" => "failovers",
        "no_target" => "waiting",
        _ => "nodes",
    }
}
