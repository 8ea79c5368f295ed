//! Sharding by load: splits, moves and merges the regions of keyspaces, as [`metasrv_core::sharding`]
//! decides.
//!
//! A round runs every 30 s by default. A step that fails is shown as advice, raises `sharding_fails`, and is
//! retried after a pause. Nothing is stored, so a new leader measures load for two minutes before it proposes
//! anything.

mod advice;
mod failures;
mod survey;

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_core::id::ClusterId;
use metasrv_core::sharding::{self as rules, Planned, ROUND, Step, Trigger};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{Advice, AutoSharding};

use super::scheduler::{ClusterView, Plan, Proposal, ProposalOutcome, ProposalResult, Scheduler};
use crate::procedures::Action;
use crate::procedures::merge::MergeSpec;
use crate::procedures::migration::MigrationSpec;
use crate::procedures::split::{SplitPoint, SplitSpec};
use failures::FailedSteps;
use metasrv_leader::{KnownKeyspace, Leader, SplitOrigin};
use survey::ClusterSurvey;

/// The state of sharding by load in one term.
pub struct LoadScheduler {
    /// Interval between rounds.
    round: Duration,
    /// The start of the term, on the rules' clock.
    since: BootTime,
    next_run: BootTime,
    /// The rules' memory of each cluster's load.
    memory: BTreeMap<ClusterId, rules::Sharding>,
    /// The cluster of each keyspace in the last round.
    clusters: BTreeMap<u64, ClusterId>,
    /// The decisions of the last round.
    latest: BTreeMap<ClusterId, rules::Advice>,
    /// The steps whose outcome is pending, by token.
    proposed: BTreeMap<u64, (ClusterId, Planned)>,
    next_token: u64,
    failed: FailedSteps,
}

impl LoadScheduler {
    /// Creates the scheduler of a term that starts at `now`.
    pub fn new(round: Duration, now: BootTime) -> LoadScheduler {
        let round = round.max(Duration::from_millis(1));
        LoadScheduler {
            round,
            since: rules_time(round, now),
            next_run: now,
            memory: BTreeMap::new(),
            clusters: BTreeMap::new(),
            latest: BTreeMap::new(),
            proposed: BTreeMap::new(),
            next_token: 0,
            failed: FailedSteps::default(),
        }
    }

    fn propose(&mut self, cluster: ClusterId, step: &Planned, survey: &ClusterSurvey) -> Option<Proposal> {
        let reason = format!("by load: {}", step.why);
        let piece = |region| survey.range_region(cluster, region);
        let (regions, action): (_, Box<dyn Action>) = match step.step {
            Step::Split { region } => {
                let at = if matches!(step.why, Trigger::Large { .. }) {
                    SplitPoint::HalfOfBytes
                } else {
                    SplitPoint::HalfOfLoad
                };
                (
                    vec![region],
                    Box::new(SplitSpec { piece: piece(region)?, at, origin: SplitOrigin::Load, reason }),
                )
            }
            Step::Merge { left, right } => {
                (vec![left, right], Box::new(MergeSpec { left: piece(left)?, right: piece(right)?, reason }))
            }
            Step::Move { region, to } => {
                (vec![region], Box::new(MigrationSpec { region, to: Some(to), reason, drain: None }))
            }
        };
        let planned =
            regions.into_iter().filter_map(piece).map(|piece| (piece.region, piece.epoch)).collect();
        self.next_token = self.next_token.wrapping_add(1);
        self.proposed.insert(self.next_token, (cluster, *step));
        Some(Proposal { token: self.next_token, label: advice::label(step.step), cluster, planned, action })
    }
}

impl Scheduler for LoadScheduler {
    fn name(&self) -> &'static str {
        "load"
    }

    fn next_run(&self) -> BootTime {
        self.next_run
    }

    fn plan(&mut self, view: &ClusterView, now: BootTime) -> Plan {
        self.next_run = now + self.round;
        let (mut plan, mut memory) = (Plan::default(), std::mem::take(&mut self.memory));
        self.clusters.clear();
        self.latest.clear();
        if view.keyspaces.values().all(|keyspace| keyspace.settings.auto() == AutoSharding::Off) {
            return plan;
        }
        for hint in &view.split_hints {
            if let Some(memory) = memory.get_mut(&hint.cluster) {
                memory.found_bound(hint.region, hint.result, rules_time(self.round, hint.received_at));
            }
        }
        let time = rules_time(self.round, now);
        for (id, survey) in survey::survey_all(view) {
            let Some(cluster) = view.clusters.get(&id) else { continue };
            let mut rules = memory.remove(&id).unwrap_or_else(|| rules::Sharding::new(self.since));
            let failures = self.failed.in_cluster(id).cloned().unwrap_or_default();
            let decisions = survey.run_rules(&mut rules, &view.keyspaces, cluster, failures, time);
            self.clusters.extend(survey.keyspaces().map(|keyspace| (keyspace, id)));
            plan.proposals.extend(decisions.steps.iter().filter_map(|step| self.propose(id, step, &survey)));
            plan.advised.extend(decisions.advised.iter().map(|advised| advice::label(advised.step)));
            self.latest.insert(id, decisions);
            self.memory.insert(id, rules);
        }
        self.failed.forget_unneeded(&self.latest, time);
        plan
    }

    fn observe(&mut self, leader: &Leader, outcomes: &[ProposalOutcome], now: BootTime) {
        let time = rules_time(self.round, now);
        for outcome in outcomes {
            let Some((cluster, planned)) = self.proposed.remove(&outcome.token) else { continue };
            let result = match (&outcome.result, planned.step) {
                (ProposalResult::Skipped, _) => continue,
                (ProposalResult::Succeeded, _) => Ok(()),
                (ProposalResult::Failed(id, _), Step::Move { region, .. }) => Err(format!(
                    "migration {id} was undone, and `metactl why region {region}` shows the reason"
                )),
                (ProposalResult::Failed(_, why) | ProposalResult::Refused(why), _) => Err(why.clone()),
            };
            self.failed.record(cluster, planned, result, time);
        }
        self.failed.report_if_due(leader, &self.latest, time, now);
    }

    fn advise(&self, id: u64, keyspace: &KnownKeyspace, now: BootTime) -> Vec<Advice> {
        let decided = self.clusters.get(&id).and_then(|cluster| Some((*cluster, self.latest.get(cluster)?)));
        let why = match decided {
            _ if keyspace.settings.auto() == AutoSharding::Off => "auto is off".to_owned(),
            Some((cluster, decisions)) => {
                return advice::for_keyspace(
                    id,
                    &keyspace.name,
                    decisions,
                    self.failed.in_cluster(cluster),
                    rules_time(self.round, now),
                );
            }
            None => {
                format!("its loads were not looked at yet; that is done every {} s", self.round.as_secs_f64())
            }
        };
        vec![advice::paused_advice(&keyspace.name, why)]
    }
}

/// Converts a time to the rules' clock. The rules assume rounds that are [`ROUND`] apart, so their clock runs
/// faster when rounds are more frequent.
fn rules_time(round: Duration, now: BootTime) -> BootTime {
    let nanos = u128::from(now.as_nanos()).saturating_mul(ROUND.as_nanos());
    let nanos = nanos.checked_div(round.as_nanos()).and_then(|nanos| u64::try_from(nanos).ok());
    BootTime::from_nanos(nanos.unwrap_or(u64::MAX))
}
