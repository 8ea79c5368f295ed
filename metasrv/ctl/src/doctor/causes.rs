//! Links `doctor` findings to their root causes, so that a consequence does not count as a separate fault.

use metasrv_core::health_verdict::Verdict as ClusterVerdict;
use metasrv_proto::admin::Cause;
use metasrv_report::{cure, verdict};

use super::{CheckOutcome, CheckSeverity};
use crate::survey::Survey;

/// A finding that can explain others. All names are topics: see [`CheckOutcome::topic`].
struct RootCause {
    topic: &'static str,
    /// The findings that follow from this one.
    explains: &'static [&'static str],
    /// Whether this finding also explains [`WITHOUT_LEADER`] while no replica leads.
    prevents_leader: bool,
}

/// The findings that appear whenever no replica leads.
const WITHOUT_LEADER: &[&str] =
    &["leader", "standby", "ready/leader", "regions", "nodes", "failovers", "waiting", "procedures"];

/// The findings that appear when replicas cannot read the store.
const WITHOUT_STORE: &[&str] =
    &["ready/store", "ready/mirror", "standby", "mirrors", "backlog", "stored", "snapshot", "etcd_members"];

/// The findings that appear when the store has lost its content.
const WITHOUT_INSTALLATION: &[&str] =
    &["other_installation", "ready/installation", "ready/mirror", "standby", "mirrors", "stored", "snapshot"];

/// The root causes, most fundamental first. The first one that explains a finding takes it.
const ROOT_CAUSES: &[RootCause] = &[
    RootCause { topic: "etcd", explains: WITHOUT_STORE, prevents_leader: true },
    RootCause { topic: "etcd_cluster_mismatch", explains: WITHOUT_STORE, prevents_leader: true },
    RootCause { topic: "store_refuses", explains: WITHOUT_STORE, prevents_leader: true },
    RootCause {
        topic: "store_failed",
        explains: &["ready/store", "space", "backlog", "stored"],
        prevents_leader: true,
    },
    RootCause { topic: "prefix", explains: &["configuration", "standby"], prevents_leader: true },
    RootCause { topic: "installation_missing", explains: WITHOUT_INSTALLATION, prevents_leader: true },
    RootCause { topic: "space", explains: &["standby", "backlog"], prevents_leader: true },
    RootCause { topic: "unreachable_address", explains: &["standby"], prevents_leader: true },
    RootCause { topic: "leader", explains: &[], prevents_leader: true },
    RootCause { topic: "record_unreadable", explains: &["stored"], prevents_leader: false },
    RootCause {
        topic: "nodes",
        explains: &["regions", "waiting", "openings_fail", "restore_held", "room"],
        prevents_leader: false,
    },
    RootCause { topic: "failovers", explains: &["regions", "waiting"], prevents_leader: false },
    RootCause {
        topic: "waiting",
        explains: &["regions", "storage_missing", "no_successor"],
        prevents_leader: false,
    },
    RootCause { topic: "replicas", explains: &["standby"], prevents_leader: false },
];

/// The checks that explain other findings only if they have a cause of the health verdict.
const NEED_A_CAUSE: [&str; 3] = ["failovers", "nodes", "waiting"];

/// Assigns each cause of the health verdict to its check, and marks the findings that follow from another
/// one.
pub fn link_causes(outcomes: &mut Vec<CheckOutcome>, survey: &Survey) {
    outcomes.insert(0, CheckOutcome::ok("etcd", "no replica reports an outage of etcd"));
    assign_causes(outcomes, survey);
    for root in ROOT_CAUSES {
        let is_root = |it: &&CheckOutcome| {
            let has_cause = !it.causes.is_empty() || !NEED_A_CAUSE.contains(&root.topic);
            let is_fault = it.verdict == CheckSeverity::Bad || !it.causes.is_empty();
            it.topic == root.topic && it.because_of.is_none() && has_cause && is_fault
        };
        let Some(found) = outcomes.iter().find(is_root).cloned() else { continue };
        let explains_leader = root.prevents_leader && (survey.leader().is_none() || root.topic == "etcd");
        for it in outcomes.iter_mut().filter(|it| it.topic != root.topic && it.because_of.is_none()) {
            let topic = it.topic.as_str();
            let follows =
                root.explains.contains(&topic) || (explains_leader && WITHOUT_LEADER.contains(&topic));
            if follows
                && it.causes.is_empty()
                && [CheckSeverity::Warning, found.verdict].contains(&it.verdict)
            {
                it.follow_from(found.check, root.topic);
            }
        }
    }
}

/// Returns a sort key that puts more fundamental findings first.
pub fn depth(outcome: &CheckOutcome) -> usize {
    let is_active = |root: &RootCause| {
        root.topic == outcome.topic && (root.prevents_leader || !outcome.causes.is_empty())
    };
    ROOT_CAUSES.iter().position(is_active).unwrap_or(ROOT_CAUSES.len())
}

fn assign_causes(outcomes: &mut [CheckOutcome], survey: &Survey) {
    let assessed = verdict::assess_cluster(survey);
    let is_planned = ClusterVerdict::named(&assessed.verdict) == ClusterVerdict::Planned;
    for outcome in outcomes {
        let is_own = |cause: &&Cause| check_for_cause(cause) == outcome.check;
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

fn check_for_cause(cause: &Cause) -> &'static str {
    match cause.code.as_str() {
        "etcd_silent" => "etcd",
        "etcd_full" => "space",
        "failover_paused" | "maintenance" | "too_many_silent" => "failovers",
        "no_target" | "evacuation_held" => "waiting",
        "not_recovered" | "leader_overloaded" => "regions",
        _ => "nodes",
    }
}
