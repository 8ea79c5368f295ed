//! Polls the status of etcd's members. Warns about their versions and their growth, and compacts etcd if the
//! operator has asked for that.

use std::sync::Arc;
use std::time::Duration;

use etcd_client::{Client, GetOptions, ResponseHeader, StatusResponse};
use metasrv_base::conditions::{CONDITION_TTL, Kind};
use metasrv_base::format::format_duration;
use metasrv_base::metrics::Metrics;
use metasrv_core::time::{BootTime, Clock};

use super::connection::{CALL_TIMEOUT, EtcdConnection, Members, kv};
use super::growth::{CompactionSchedule, Growth, Space};
use super::{quota, version};
use crate::schema::keys::Keys;
use crate::store::StoreError;

/// Longest interval between polls. Short enough to raise a condition again before it expires.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(CONDITION_TTL.as_secs() / 3);

/// Shortest interval between polls.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Bytes of quota per second between polls. Even 4 MiB of writes a second then take only a sixteenth of the quota.
const QUOTA_PER_POLL_SECOND: u64 = 64 << 20;

/// Interval between reads of the quota, which changes only when a member restarts.
const QUOTA_INTERVAL: Duration = Duration::from_secs(60);

/// The quotas that are assumed if etcd shows none: its default, and for a larger database its recommended maximum.
const ASSUMED_QUOTAS: [u64; 2] = [2 << 30, 8 << 30];

/// Subject of the condition about growth, and of the one about a failed compaction.
const SUBJECTS: [&str; 2] = ["", "compaction"];

/// Monitors etcd until the replica shuts down. `should_compact` returns whether this replica is to compact etcd now.
pub async fn watch(
    members: Members,
    keys: Keys,
    clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
    should_compact: impl Fn() -> bool,
) {
    // Without metrics, a refusal of these optional calls raises no `store_refuses`.
    let optional = EtcdConnection::new(&Members { metrics: None, ..members.clone() });
    let (Ok(connection), Ok(optional)) = (EtcdConnection::new(&members), optional) else {
        return std::future::pending().await;
    };
    let mut monitor = SpaceMonitor {
        members,
        connection: optional,
        key: keys.installation(),
        metrics,
        quota: None,
        quota_due_at: BootTime::ZERO,
        growth: Growth::default(),
        schedule: CompactionSchedule::default(),
        compaction_error: None,
    };
    loop {
        let (statuses, now) = (connection.statuses().await, clock.now());
        version::check(&statuses, &monitor.metrics.found, now);
        let space = match statuses.iter().max_by_key(|(_, status)| status.db_size()) {
            Some((endpoint, fullest)) => Some(monitor.check_growth(endpoint, fullest, now).await),
            None => None,
        };
        if should_compact() {
            monitor.compact_if_due(space, now).await;
        } else {
            (monitor.schedule, monitor.compaction_error) = Default::default();
        }
        match &monitor.compaction_error {
            Some(what) => monitor.metrics.found.raise(Kind::EtcdGrowing, SUBJECTS[1], what, now),
            None => monitor.metrics.found.clear(Kind::EtcdGrowing, SUBJECTS[1]),
        }
        let interval = |space: Space| Duration::from_millis(space.quota / (QUOTA_PER_POLL_SECOND / 1_000));
        tokio::time::sleep(space.map_or(Duration::MAX, interval).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL))
            .await;
    }
}

struct SpaceMonitor {
    members: Members,
    connection: EtcdConnection,
    /// A key that this replica may read.
    key: String,
    metrics: Arc<Metrics>,
    /// The last quota that a member's metrics showed.
    quota: Option<u64>,
    quota_due_at: BootTime,
    growth: Growth,
    schedule: CompactionSchedule,
    /// Description of the last compaction, if that failed.
    compaction_error: Option<String>,
}

impl SpaceMonitor {
    /// Updates the gauges and the condition from the status of the fullest member.
    async fn check_growth(&mut self, endpoint: &str, status: &StatusResponse, now: BootTime) -> Space {
        let quota = self.quota(endpoint, status, now).await;
        self.metrics.etcd_size.set(status.db_size());
        self.metrics.etcd_quota.set(quota.and_then(|quota| quota.try_into().ok()).unwrap_or(0));
        let used = u64::try_from(status.raft_used_db_size()).unwrap_or(0);
        let assumed = ASSUMED_QUOTAS.into_iter().find(|quota| *quota > used).unwrap_or(used);
        let space = Space { used, quota: quota.unwrap_or(assumed) };
        let (revision, witness) =
            (status.header().map_or(0, ResponseHeader::revision), self.growth.witness());
        if revision < witness || matches!(self.read_at(witness).await, Err(StoreError::Compacted { .. })) {
            self.growth.record_compaction(revision);
        }
        // A full etcd is a cause in the verdict, and needs no warning.
        let left = self.growth.observe(space, now).filter(|_| self.metrics.store_out_of_space.get() == 0);
        self.metrics.etcd_full_in.set(left.map_or(0.0, |left| left.as_secs_f64()));
        let Some(left) = left else {
            self.metrics.found.clear(Kind::EtcdGrowing, SUBJECTS[0]);
            return space;
        };
        let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
        let what = format!(
            "etcd grows without compaction, and will be full in about {}. It uses {:.1} MiB of {} quota of {:.0} MiB",
            format_duration(left),
            mib(used),
            if quota.is_some() { "its" } else { "an assumed" },
            mib(space.quota),
        );
        self.metrics.found.raise(Kind::EtcdGrowing, SUBJECTS[0], &what, now);
        space
    }

    async fn quota(&mut self, endpoint: &str, status: &StatusResponse, now: BootTime) -> Option<u64> {
        if let Ok(quota @ 1..) = u64::try_from(status.db_size_quota()) {
            return Some(quota);
        }
        if now >= self.quota_due_at {
            self.quota_due_at = now + QUOTA_INTERVAL;
            let endpoint =
                self.members.parse_endpoints().ok()?.into_iter().find(|it| it.uri() == endpoint)?;
            self.quota = quota::read(&self.members.dialer, &endpoint).await.or(self.quota);
        }
        self.quota
    }

    /// Reads a key at `revision`, where 0 means the latest. Returns etcd's current revision.
    async fn read_at(&self, revision: i64) -> Result<i64, StoreError> {
        let options = || Some(GetOptions::new().with_count_only().with_revision(revision));
        let read = |client: Client| async move { kv(&client).get(self.key.as_str(), options()).await };
        let response = self.connection.call_with_retry("get", CALL_TIMEOUT, read).await?;
        Ok(response.header().map_or(0, ResponseHeader::revision))
    }

    /// Compacts old history. This needs no fence, because it changes no current value.
    async fn compact_if_due(&mut self, space: Option<Space>, now: BootTime) {
        let Ok(current) = self.read_at(0).await else { return };
        let Some(revision) = self.schedule.observe(current, space, now) else { return };
        let compact = |mut client: Client| async move { client.compact(revision, None).await };
        self.compaction_error = match self.connection.call_with_retry("compact", CALL_TIMEOUT, compact).await
        {
            Ok(_) | Err(StoreError::Compacted { .. }) => None,
            Err(error) if error.is_unanswered() => return,
            Err(error) => Some(format!("the leader cannot compact etcd: {error}")),
        };
        tracing::debug!(revision, error = self.compaction_error, "asked etcd to compact its history");
    }
}
