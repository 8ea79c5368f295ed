//! Follows the steps of sharding to their end, and raises `sharding_fails` for those that failed or did not help.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::id::{ClusterId, NodeKey};
use metasrv_core::procedure::ProcedureId;
use metasrv_core::sharding::{Failures, Planned, Reason, Step};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::AutoSharding;

use super::time_of_rules;
use crate::conditions::Kind;
use crate::control::Control;
use crate::leader::KnownKeyspace;

/// Interval at which the condition is raised again, so that it does not expire between two rounds.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The steps that are under way or have failed.
#[derive(Default)]
pub struct Outcomes {
    failures: BTreeMap<ClusterId, Failures>,
    /// Migrations that sharding began.
    moves: Vec<(ProcedureId, ClusterId, Planned)>,
    /// The keyspaces at the last report.
    keyspaces: Arc<BTreeMap<u64, KnownKeyspace>>,
    /// The subjects of the conditions that are raised.
    raised: BTreeSet<String>,
    report_at: BootTime,
}

impl Outcomes {
    /// The failed steps of a cluster.
    pub fn failures(&self, cluster: ClusterId) -> Option<&Failures> {
        self.failures.get(&cluster)
    }

    /// Follows a migration until it ends.
    pub fn follow_move(&mut self, id: ProcedureId, cluster: ClusterId, planned: Planned) {
        self.moves.push((id, cluster, planned));
    }
}

/// Records the result of a step.
pub fn record(
    control: &mut Control,
    cluster: ClusterId,
    planned: Planned,
    result: Result<(), String>,
    now: BootTime,
) {
    let outcomes = &mut control.sharding.outcomes;
    let failures = outcomes.failures.entry(cluster).or_default();
    match result {
        Ok(()) => failures.succeeded(planned.step),
        Err(error) => {
            tracing::warn!(step = %planned, error, "a step of sharding failed, and is retried after a pause");
            failures.failed(planned, error, time_of_rules(control.sharding.round, now));
        }
    }
    outcomes.report_at = now;
}

/// Forgets the failed steps that the latest round no longer needs.
pub fn forget_unneeded(control: &mut Control, now: BootTime) {
    let super::Sharding { outcomes, latest, round, .. } = &mut control.sharding;
    for (cluster, failures) in &mut outcomes.failures {
        if let Some(advice) = latest.advice.get(cluster) {
            failures.forget_unneeded(advice, time_of_rules(*round, now));
        }
    }
    outcomes.report_at = now;
}

/// Records the migrations that have ended, and updates the condition when it is due.
pub fn turn(control: &mut Control, now: BootTime) {
    for (id, cluster, planned) in std::mem::take(&mut control.sharding.outcomes.moves) {
        let Step::Move { region, to } = planned.step else { continue };
        if control.procedures.busy(region) == Some(id) {
            control.sharding.outcomes.follow_move(id, cluster, planned);
            continue;
        }
        let target = NodeKey::datanode(cluster, to);
        let result = match control
            .leader
            .nodes()
            .get(&target)
            .is_some_and(|entry| entry.regions.contains_key(&region))
        {
            true => Ok(()),
            false => {
                Err(format!("migration {id} was undone, and `metactl why region {region}` shows the reason"))
            }
        };
        record(control, cluster, planned, result, now);
    }
    let keyspaces = control.leader.whole_keyspaces();
    if now >= control.sharding.outcomes.report_at
        || !Arc::ptr_eq(&keyspaces, &control.sharding.outcomes.keyspaces)
    {
        report(control, keyspaces, now);
    }
}

fn report(control: &mut Control, keyspaces: Arc<BTreeMap<u64, KnownKeyspace>>, now: BootTime) {
    let super::Sharding { outcomes, latest, round, .. } = &mut control.sharding;
    let time = time_of_rules(*round, now);
    let automatic =
        |id: u64| keyspaces.get(&id).filter(|keyspace| keyspace.settings.auto() == AutoSharding::On);
    // New settings may be the cure, so they end the pause.
    let is_unchanged =
        |id: u64| automatic(id).is_some_and(|keyspace| outcomes.keyspaces.get(&id) == Some(keyspace));
    outcomes.failures.values_mut().for_each(|failures| failures.retain_keyspaces(is_unchanged));
    let failed = outcomes
        .failures
        .values()
        .flat_map(Failures::iter)
        .map(|it| (it.planned.keyspace, it.describe(time)));
    let left_alone = latest.advice.values().flat_map(|advice| &advice.left_alone);
    let unreduced = left_alone.filter(|left| matches!(left.reason, Reason::Unreduced { .. }));
    let mut found: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (id, what) in failed.chain(unreduced.map(|left| (left.keyspace, left.describe(time)))) {
        if let Some(keyspace) = automatic(id) {
            found.entry(format!("keyspace {}", keyspace.name)).or_default().push(what);
        }
    }
    for subject in outcomes.raised.iter().filter(|subject| !found.contains_key(*subject)) {
        control.leader.metrics().found.clear(Kind::ShardingFails, subject);
    }
    for (subject, all) in &found {
        let Some((first, others)) = all.split_first() else { continue };
        let more = if others.is_empty() { String::new() } else { format!(" (and {} more)", others.len()) };
        control.leader.found(Kind::ShardingFails, subject, &format!("{first}{more}"), now);
    }
    outcomes.raised = found.into_keys().collect();
    outcomes.keyspaces = keyspaces;
    outcomes.report_at = now + REPORT_INTERVAL;
}
