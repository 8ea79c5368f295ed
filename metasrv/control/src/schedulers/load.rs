//! Sharding by load: splits, moves and merges the regions of keyspaces, as [`metasrv_core::sharding`]
//! decides. This is a part of the [balancing scheduler](super::balance), which sets the limits on its moves.
//!
//! A round runs every 30 s by default. A step that fails is shown as advice, raises `sharding_fails`, and is
//! retried after a pause. Nothing is stored, so a new leader measures load for two minutes before it proposes
//! anything.

mod advice;
mod failures;
mod survey;

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_core::id::{ClusterId, NodeKey};
use metasrv_core::sharding::{self as rules, Planned, ROUND, Step, Trigger};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{Advice, AutoSharding};
use metasrv_settings::shell::quote;

use super::balance::{Members, MoveTracker};
use super::scheduler::{ClusterView, Plan, Proposal, ProposalOutcome, ProposalResult};
use crate::procedures::Action;
use crate::procedures::merge::MergeSpec;
use crate::procedures::preload::PlannedMove;
use crate::procedures::split::{SplitPoint, SplitSpec};
use failures::FailedSteps;
use metasrv_leader::{KnownKeyspace, Leader, SplitOrigin};
use survey::ClusterSurvey;

/// The state of sharding by load in one term.
pub struct LoadSharding {
    /// Interval between rounds.
    round: Duration,
    /// The start of the term, on the rules' clock.
    since: BootTime,
    next_round: BootTime,
    /// The rules' memory of each cluster's load.
    memory: BTreeMap<ClusterId, rules::Sharding>,
    /// The cluster of each keyspace in the last round.
    clusters: BTreeMap<u64, ClusterId>,
    /// The decisions of the last round.
    latest: BTreeMap<ClusterId, rules::Advice>,
    /// The steps whose outcome is pending, by token.
    proposed: BTreeMap<u64, (ClusterId, Planned)>,
    failed: FailedSteps,
}

impl LoadSharding {
    /// Creates the state of a term that starts at `now`.
    pub fn new(round: Duration, now: BootTime) -> LoadSharding {
        LoadSharding {
            round,
            since: rules_time(round, now),
            next_round: now,
            memory: BTreeMap::new(),
            clusters: BTreeMap::new(),
            latest: BTreeMap::new(),
            proposed: BTreeMap::new(),
            failed: FailedSteps::default(),
        }
    }

    fn propose(
        &mut self,
        cluster: ClusterId,
        step: &Planned,
        survey: &ClusterSurvey,
        moves: &mut MoveTracker,
    ) -> Option<Proposal> {
        let token = moves.new_token();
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
                moves.track(token, region, NodeKey::datanode(cluster, to), "load");
                (vec![region], Box::new(PlannedMove { region, to, reason, is_by_load: true }))
            }
        };
        let planned =
            regions.into_iter().filter_map(piece).map(|piece| (piece.region, piece.epoch)).collect();
        self.proposed.insert(token, (cluster, *step));
        Some(Proposal { token, label: Some(advice::label(step.step)), cluster, planned, action })
    }

    /// Returns the time of the next round.
    pub fn next_round(&self) -> BootTime {
        self.next_round
    }

    /// Adds the steps of a round to `plan` if one is due. Between rounds, adds the moves that the limits on
    /// migrations have left out.
    pub fn plan(
        &mut self,
        view: &ClusterView,
        members: &BTreeMap<ClusterId, Members>,
        moves: &mut MoveTracker,
        plan: &mut Plan,
        now: BootTime,
    ) {
        for hint in &view.split_hints {
            if let Some(memory) = self.memory.get_mut(&hint.cluster) {
                memory.found_bound(hint.region, hint.result, rules_time(self.round, hint.received_at));
            }
        }
        let (is_round, time) = (now >= self.next_round, rules_time(self.round, now));
        if is_round {
            self.next_round = now + self.round;
            self.clusters.clear();
            self.latest.clear();
        } else if !self.memory.values().any(rules::Sharding::has_more_moves) {
            return;
        }
        let mut memory = std::mem::take(&mut self.memory);
        if view.keyspaces.values().all(|keyspace| keyspace.settings.auto() == AutoSharding::Off) {
            return;
        }
        for (id, survey) in survey::survey_all(view) {
            let (Some(cluster), Some(members)) = (view.clusters.get(&id), members.get(&id)) else { continue };
            let mut rules = memory.remove(&id).unwrap_or_else(|| rules::Sharding::new(self.since));
            let failures = self.failed.in_cluster(id).cloned().unwrap_or_default();
            let decisions =
                survey.with_input(&view.keyspaces, cluster, members, failures, |input, constraints| {
                    match is_round {
                        true => rules.round(input, constraints, time),
                        false => rules::Advice {
                            steps: rules.more_moves(input, constraints, time),
                            ..Default::default()
                        },
                    }
                });
            plan.proposals
                .extend(decisions.steps.iter().filter_map(|step| self.propose(id, step, &survey, moves)));
            if is_round {
                self.clusters.extend(survey.keyspaces().map(|keyspace| (keyspace, id)));
                plan.advised.extend(decisions.advised.iter().map(|advised| advice::label(advised.step)));
                self.latest.insert(id, decisions);
            } else if let Some(latest) = self.latest.get_mut(&id) {
                latest.steps.extend(decisions.steps);
            }
            self.memory.insert(id, rules);
        }
        if is_round {
            self.failed.forget_unneeded(&self.latest, time);
        }
    }

    /// Records the outcomes of the proposed steps.
    pub fn observe(&mut self, leader: &Leader, outcomes: &[ProposalOutcome], now: BootTime) {
        let time = rules_time(self.round, now);
        for outcome in outcomes {
            let Some((cluster, planned)) = self.proposed.remove(&outcome.token) else { continue };
            let result = match (&outcome.result, planned.step) {
                (ProposalResult::Skipped, _) => continue,
                (ProposalResult::Succeeded, _) => Ok(()),
                (ProposalResult::Failed(id, _), Step::Move { region, .. }) => {
                    Err(format!("migration {id} was undone (`metactl why region {region}` shows the reason)"))
                }
                (ProposalResult::Failed(_, why) | ProposalResult::Refused(why), _) => Err(why.clone()),
            };
            self.failed.record(cluster, planned, result, time);
        }
        self.failed.report_if_due(leader, &self.latest, time, now);
    }

    /// Explains what the last round did with a keyspace, and why it did no more.
    pub fn advise(&self, id: u64, keyspace: &KnownKeyspace, now: BootTime) -> Vec<Advice> {
        let decided = self.clusters.get(&id).and_then(|cluster| Some((*cluster, self.latest.get(cluster)?)));
        let why = match decided {
            _ if keyspace.settings.auto() == AutoSharding::Off => format!(
                "Sharding by load is off. For advice, run `metactl keyspace set {} --auto advise`.",
                quote(&keyspace.name)
            ),
            Some((cluster, decisions)) => {
                return advice::for_keyspace(
                    id,
                    &keyspace.name,
                    (decisions, self.memory.get(&cluster).and_then(|rules| rules.quiet(id))),
                    self.failed.in_cluster(cluster),
                    rules_time(self.round, now),
                );
            }
            None => {
                format!(
                    "The keyspace's load has not been measured yet. The leader measures it every {} s.",
                    self.round.as_secs_f64()
                )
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
