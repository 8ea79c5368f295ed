//! Commits a change of an operator setting with its event, and renews settings that expire.

use std::sync::Arc;
use std::time::Duration;

use metasrv_base::clock::wall_clock_ms;
use metasrv_core::id::NodeKey;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::StoredEvent;
use metasrv_store::schema::keys::Keys;
use metasrv_store::store::fenced::{CommitError, Write};

use super::record::put_record;
use super::{NewSetting, OperatorSettings, SettingChange, SettingSubject};
use metasrv_leader::{ControlError, Leader, RelocateError};

/// The place where a change of an operator setting is reported.
#[derive(Clone, Debug)]
pub enum ReportTarget {
    /// In the history and the log, for a change that an operator made or should know about.
    History(StoredEvent),
    /// In the log only, for a setting that has expired.
    Log(StoredEvent),
    /// Nowhere, because the setting's meaning stays the same.
    Nowhere,
}

impl ReportTarget {
    fn history(&self) -> Vec<StoredEvent> {
        match self {
            ReportTarget::History(event) => vec![event.clone()],
            ReportTarget::Log(_) | ReportTarget::Nowhere => Vec::new(),
        }
    }
}

/// Commits a change. The control loop must pass the result to [`CommitResult::apply`].
pub async fn commit(
    leader: Arc<Leader>,
    (write, change): (Write, SettingChange),
    report: ReportTarget,
) -> CommitResult {
    let result = leader.routes().change_routes(&[], vec![write], report.history()).await;
    CommitResult { change, result, report }
}

/// Like [`commit`], and deletes the records of the datanode in the same transaction.
pub async fn commit_decommission(
    leader: Arc<Leader>,
    node: NodeKey,
    (write, change): (Write, SettingChange),
    report: ReportTarget,
) -> CommitResult {
    let result = leader.registrar().decommission(&node, write, report.history()).await;
    CommitResult { change, result, report }
}

/// A change of a setting whose transaction has ended.
#[must_use = "the settings in memory follow the store only through `apply`"]
pub struct CommitResult {
    change: SettingChange,
    result: Result<i64, RelocateError>,
    report: ReportTarget,
}

impl CommitResult {
    /// Updates the settings in memory to match the store, and logs the result.
    ///
    /// # Errors
    /// The change was not committed.
    pub fn apply(self, settings: &mut OperatorSettings, leader: &Leader) -> Result<(), ControlError> {
        let CommitResult { change, result, report } = self;
        let term = leader.leadership().term();
        let (kind, cluster_id, node_id, why) = match &report {
            ReportTarget::History(event) | ReportTarget::Log(event) => {
                (event.kind.as_str(), event.cluster_id, event.node_id, event.why.as_str())
            }
            ReportTarget::Nowhere => ("", 0, 0, ""),
        };
        match result {
            Ok(revision) => {
                if !kind.is_empty() {
                    tracing::info!(%term, event = kind, cluster_id, node_id, reason = why, "stored an operator setting");
                }
                settings.on_committed(change, revision);
                Ok(())
            }
            Err(error) => {
                tracing::warn!(%term, event = kind, cluster_id, node_id, %error, "failed to store an operator setting");
                let now = leader.clock().now();
                match &error {
                    RelocateError::Commit(CommitError::Conflict { found }) => {
                        // The setting's record is the first key of the transaction.
                        settings.on_conflict(
                            change,
                            found.first().and_then(Option::as_ref),
                            now,
                            wall_clock_ms(),
                        );
                    }
                    _ => settings.on_failed(change, now),
                }
                Err(error.into())
            }
        }
    }
}

/// Interval at which the remaining duration of a setting is rewritten. A leader change extends a setting by
/// at most this time. A thousand announced restarts cost a hundred small writes per second.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

impl OperatorSettings {
    /// Prepares to rewrite the remaining duration of one setting whose renewal is due. A failed write is
    /// retried only after [`RENEWAL_INTERVAL`].
    pub fn next_renewal(
        &mut self,
        keys: &Keys,
        now: BootTime,
        wall_ms: u64,
    ) -> Option<(Write, SettingChange)> {
        let is_due = |until: BootTime, told_at: Option<BootTime>| {
            now < until && told_at.is_none_or(|told_at| now.since(told_at) >= RENEWAL_INTERVAL)
        };
        let failover = &self.failover;
        if is_due(failover.paused_until.max(failover.resumed_until), failover.renewed_at)
            && !self.is_changing(SettingSubject::Failover)
        {
            self.failover.renewed_at = Some(now);
            let mut setting = self.failover.clone();
            setting.record = setting.record_at(now, wall_ms);
            let write = put_record(keys.failover_settings(), &setting.record, setting.revision);
            return Some((write, self.begin_change(NewSetting::Failover(setting))));
        }
        let due = self.nodes.iter().find(|(node, setting)| {
            is_due(setting.restarting_until, setting.renewed_at)
                && !self.is_changing(SettingSubject::Node(**node))
        });
        let node = due.map(|(node, _)| *node)?;
        let known = self.nodes.get_mut(&node)?;
        known.renewed_at = Some(now);
        let mut setting = known.clone();
        setting.record = setting.record_at(now, wall_ms);
        let write = put_record(keys.node_settings(&node), &setting.record, setting.revision);
        Some((write, self.begin_change(NewSetting::Node(node, Some(setting)))))
    }
}
