//! Links `doctor` findings to their root causes, so that a consequence does not count as a separate fault.

use metasrv_base::fault_table::{CauseEntry, Effects};
use metasrv_core::health_verdict::Verdict as ClusterVerdict;
use metasrv_proto::admin::Cause;
use metasrv_report::{cure, verdict};

use super::{CheckOutcome, CheckSeverity};
use crate::survey::Survey;

/// Assigns each cause of the health verdict to its check, and marks the findings that follow from another
/// one.
pub fn link_causes(outcomes: &mut Vec<CheckOutcome>, survey: &Survey) {
    outcomes.insert(0, CheckOutcome::ok("etcd", "no replica reports an outage of etcd"));
    assign_causes(outcomes, survey);
    let has_leader = survey.leader().is_some();
    let mut order: Vec<(u8, usize)> = outcomes.iter().map(rank).zip(0..).collect();
    order.sort_unstable();
    for (_, index) in order {
        let is_root = |it: &&CheckOutcome| {
            it.because_of.is_none() && (it.verdict == CheckSeverity::Bad || !it.causes.is_empty())
        };
        let Some(root) = outcomes.get(index).filter(is_root).cloned() else { continue };
        for it in outcomes.iter_mut().filter(|it| it.topic != root.topic && it.because_of.is_none()) {
            if effects(&root).any(|effects| effects.leads_to(&it.topic, has_leader))
                && it.causes.is_empty()
                && [CheckSeverity::Warning, root.verdict].contains(&it.verdict)
            {
                it.follow_from(root.check, &root.topic);
            }
        }
    }
}

/// Returns a sort key that puts more fundamental findings first.
pub fn rank(outcome: &CheckOutcome) -> u8 {
    effects(outcome).map(|effects| effects.rank).min().unwrap_or(u8::MAX)
}

/// Returns the effects of a finding and of its causes.
fn effects(outcome: &CheckOutcome) -> impl Iterator<Item = Effects> {
    let of_causes = outcome.causes.iter().map(|cause| CauseEntry::named(&cause.code).effects);
    of_causes.chain([Effects::of_finding(&outcome.topic)])
}

fn assign_causes(outcomes: &mut [CheckOutcome], survey: &Survey) {
    let assessed = verdict::assess_cluster(survey);
    let is_planned = ClusterVerdict::named(&assessed.verdict) == ClusterVerdict::Planned;
    for outcome in outcomes {
        let is_own = |cause: &&Cause| CauseEntry::named(&cause.code).check == outcome.check;
        let causes = verdict::cause_rows(assessed.causes.iter().filter(is_own).cloned().collect());
        if let Some(cure) = cure::choose(&causes) {
            outcome.verdict = CheckSeverity::Bad;
            outcome.what = causes.iter().map(|cause| cause.text.as_str()).collect::<Vec<_>>().join("; ");
            outcome.set_cure(cure);
            outcome.causes = causes;
        }
        if is_planned
            && ["nodes", "waiting"].contains(&outcome.check)
            && outcome.verdict == CheckSeverity::Bad
        {
            outcome.verdict = CheckSeverity::Warning;
        }
    }
}
