//! Groups the conditions that replicas report, and weighs them against the causes to choose the cure of `status`.

use metasrv_base::fault_table::{CauseEntry, Effects, PREFIX_REMEDY};
use metasrv_base::format::format_list;
use metasrv_core::health_verdict::Verdict;
use metasrv_proto::admin::Cause;

use crate::cure::{self, Cure};
use crate::survey::{MAX_ELECTION_TIME, Survey, describe_condition, describe_subject};
use crate::verdict::{self, CauseRow};

/// The conditions that no cause reports already, one entry for each kind.
#[derive(Default)]
pub struct Findings {
    pub problems: Vec<Finding>,
    pub warnings: Vec<Finding>,
}

/// All conditions of one kind.
pub struct Finding {
    name: String,
    /// The description of the first condition.
    text: String,
    /// The subjects of the other conditions.
    other_subjects: Vec<String>,
    /// Whether the leader cannot store anything, so that no other cure can work.
    blocks_store: bool,
    /// The cure of the first condition.
    pub cure: Cure,
}

impl Finding {
    /// Returns the first condition and the subjects of the others, as a sentence.
    pub fn describe(&self) -> String {
        match self.other_subjects.is_empty() {
            true => format!("{}.", self.text),
            false => format!("{}. Also affected: {}.", self.text, format_list(&self.other_subjects)),
        }
    }
}

impl Findings {
    /// Collects the conditions of all replicas, except those that one of `causes` reports.
    pub fn collect(survey: &Survey, causes: &[Cause]) -> Findings {
        let mut findings = Findings::default();
        findings.problems.extend(survey.differing_prefixes().map(|text| Finding {
            name: String::new(),
            text,
            other_subjects: Vec::new(),
            blocks_store: true,
            cure: Cure::manual(PREFIX_REMEDY),
        }));
        for (replica, condition) in survey.conditions() {
            if verdict::explanation(condition, causes).is_some() {
                continue;
            }
            let list =
                if condition.severity == "warning" { &mut findings.warnings } else { &mut findings.problems };
            match list.iter_mut().find(|known| known.name == condition.name) {
                Some(known) => known.other_subjects.push(describe_subject(&condition.subject)),
                None => list.push(Finding {
                    name: condition.name.clone(),
                    text: describe_condition(replica, condition),
                    other_subjects: Vec::new(),
                    blocks_store: Effects::of_finding(&condition.name).blocks_store,
                    cure: condition.into(),
                }),
            }
        }
        findings
    }

    /// Returns the one cure that `status` offers. `of_writers` is the verdict without the conditions.
    pub fn choose_cure(&self, survey: &Survey, causes: &[CauseRow], of_writers: Verdict) -> Option<Cure> {
        let has_etcd_cause = causes.iter().any(|it| CauseEntry::named(&it.code).effects.blocks_store);
        let blocker = self.problems.iter().find(|problem| problem.blocks_store);
        let comes_first = |_: &&Finding| causes.is_empty() || of_writers != Verdict::Unhealthy;
        match blocker.or(self.problems.first().filter(comes_first)) {
            Some(problem) if !has_etcd_cause => Some(problem.cure.clone()),
            _ => {
                cure::choose(causes).or_else(|| (of_writers == Verdict::Unhealthy).then(|| fallback(survey)))
            }
        }
    }
}

/// Returns the cure for an unhealthy cluster in which no replica reports a cause or a problem.
fn fallback(survey: &Survey) -> Cure {
    let silent = survey.replicas.iter().filter(|replica| replica.status.is_err());
    let silent: Vec<&str> = silent.map(|replica| replica.addr.as_str()).collect();
    let election = format!("An election takes up to {} s.", MAX_ELECTION_TIME.as_secs());
    Cure::manual(match survey.leader() {
        Some(_) => "The leader reports no cause. Run `metactl doctor` to find it.".to_owned(),
        None if silent.is_empty() => format!("{election} If no replica leads by then, run `metactl doctor`."),
        None => format!(
            "{election} If no replica leads by then, restart metasrv at {}, or restore the network to it.",
            format_list(silent)
        ),
    })
}
