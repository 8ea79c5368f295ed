//! Remembers the steps of sharding by load that failed, and raises `sharding_fails` for them and for steps
//! that did not help.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_core::id::ClusterId;
use metasrv_core::sharding::{Advice, Failures, Planned, Reason};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::AutoSharding;

use metasrv_leader::{KnownKeyspace, Leader};

/// Interval at which the condition is raised again, so that it does not expire between two rounds.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The failed steps of all clusters. Each `time` parameter is on the rules' clock.
#[derive(Default)]
pub struct FailedSteps {
    failures: BTreeMap<ClusterId, Failures>,
    /// The keyspaces at the last report.
    keyspaces: Arc<BTreeMap<u64, KnownKeyspace>>,
    /// The subjects of the conditions that are raised.
    raised: BTreeSet<String>,
    report_at: BootTime,
}

impl FailedSteps {
    /// Returns the failed steps of a cluster.
    pub fn in_cluster(&self, cluster: ClusterId) -> Option<&Failures> {
        self.failures.get(&cluster)
    }

    /// Records the result of a step.
    pub fn record(
        &mut self,
        cluster: ClusterId,
        planned: Planned,
        result: Result<(), String>,
        time: BootTime,
    ) {
        let failures = self.failures.entry(cluster).or_default();
        match result {
            Ok(()) => failures.succeeded(planned.step),
            Err(error) => {
                tracing::warn!(step = %planned, error, "sharding step failed; retrying after a pause");
                failures.failed(planned, error, time);
            }
        }
        self.report_at = BootTime::ZERO;
    }

    /// Forgets the failed steps that the latest round no longer needs.
    pub fn forget_unneeded(&mut self, latest: &BTreeMap<ClusterId, Advice>, time: BootTime) {
        for (cluster, failures) in &mut self.failures {
            if let Some(advice) = latest.get(cluster) {
                failures.forget_unneeded(advice, time);
            }
        }
        self.report_at = BootTime::ZERO;
    }

    /// Updates the conditions if the interval has passed, or if a step or a keyspace has changed.
    pub fn report_if_due(
        &mut self,
        leader: &Leader,
        latest: &BTreeMap<ClusterId, Advice>,
        time: BootTime,
        now: BootTime,
    ) {
        let keyspaces = leader.keyspaces().ready_keyspaces();
        if now < self.report_at && Arc::ptr_eq(&keyspaces, &self.keyspaces) {
            return;
        }
        let automatic =
            |id: u64| keyspaces.get(&id).filter(|keyspace| keyspace.settings.auto() == AutoSharding::On);
        // A change of the keyspace's settings may fix the failure, so it ends the back-off.
        let is_unchanged =
            |id: u64| automatic(id).is_some_and(|keyspace| self.keyspaces.get(&id) == Some(keyspace));
        self.failures.values_mut().for_each(|failures| failures.retain_keyspaces(is_unchanged));
        let failed = self
            .failures
            .values()
            .flat_map(Failures::iter)
            .map(|it| (it.planned.keyspace, it.describe(time)));
        let left_alone = latest.values().flat_map(|advice| &advice.left_alone);
        let unreduced = left_alone.filter(|left| matches!(left.reason, Reason::Unreduced { .. }));
        let mut found: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (id, what) in failed.chain(unreduced.map(|left| (left.keyspace, left.describe(time)))) {
            if let Some(keyspace) = automatic(id) {
                found.entry(format!("keyspace {}", keyspace.name)).or_default().push(what);
            }
        }
        for subject in self.raised.iter().filter(|subject| !found.contains_key(*subject)) {
            leader.metrics().found.clear(Kind::ShardingFails, subject);
        }
        for (subject, all) in &found {
            let Some((first, others)) = all.split_first() else { continue };
            let more =
                if others.is_empty() { String::new() } else { format!(" (and {} more)", others.len()) };
            leader.metrics().found.raise(Kind::ShardingFails, subject, &format!("{first}{more}"), now);
        }
        self.raised = found.into_keys().collect();
        self.keyspaces = keyspaces;
        self.report_at = now + REPORT_INTERVAL;
    }
}
