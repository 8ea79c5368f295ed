//! Converts between the stored records of operator settings and deadlines in boot time. No other module does
//! this.
//!
//! | time in a record | used by |
//! | --- | --- |
//! | the remaining duration at the write | the next leader, whose wall clock may differ |
//! | the end by the writer's wall clock | operators, and older versions that lack the remaining duration |

use std::time::Duration;

use metasrv_base::limits::{MAX_FAILOVER_PAUSE, MAX_RESTART_DURATION};
use metasrv_core::id::Term;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{FailoverOrderRecord, NodeOrderRecord};
use metasrv_store::schema::record::{self, Versioned};
use metasrv_store::store::fenced::Write;
use metasrv_store::store::{Change, Record};
use prost::Message;

/// Time that each leader change deducts from a setting. Without the deduction, a setting would never expire
/// while leaders keep failing before they renew it.
const LEADER_CHANGE_DEDUCTION: Duration = Duration::from_secs(1);

/// Largest assumed difference between two wall clocks. A setting that ended longer ago than this predates a
/// long outage or comes from an old snapshot, and counts as expired.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(24 * 3_600);

/// The reason, term and time that are recorded with a change of an operator setting.
#[derive(Clone, Copy, Debug)]
pub struct ChangeOrigin<'a> {
    /// The reason that the operator gave.
    pub reason: &'a str,
    /// The term in which the change is made.
    pub term: Term,
    /// The current boot time.
    pub now: BootTime,
    /// The current wall-clock time, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
}

/// The operator setting of one datanode.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct NodeSetting {
    /// The stored form of the setting.
    pub record: NodeOrderRecord,
    /// Mod revision of the record, or 0 if there is no record.
    pub revision: i64,
    /// Deadline of the announced restart, or [`BootTime::ZERO`] if none is announced.
    pub restarting_until: BootTime,
    /// When this leader last tried to write the remaining duration. `None` before the first attempt.
    pub renewed_at: Option<BootTime>,
}

/// The operator setting for automatic failover.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct FailoverSetting {
    /// The stored form of the setting.
    pub record: FailoverOrderRecord,
    /// Mod revision of the record, or 0 if there is no record.
    pub revision: i64,
    /// End of the pause, or [`BootTime::ZERO`] if failovers are not paused.
    pub paused_until: BootTime,
    /// End of the brake override, or [`BootTime::ZERO`] if there is no override.
    pub resumed_until: BootTime,
    /// When this leader last tried to write the remaining duration. `None` before the first attempt.
    pub renewed_at: Option<BootTime>,
}

impl NodeSetting {
    /// Returns the datanode's record with its times updated to `now`.
    pub fn record_at(&self, now: BootTime, wall_ms: u64) -> NodeOrderRecord {
        let (restarting_until_ms, restarting_left_ms) = stored_times(self.restarting_until, now, wall_ms);
        NodeOrderRecord { restarting_until_ms, restarting_left_ms, ..self.record.clone() }
    }
}

impl FailoverSetting {
    /// Returns the failover record with its times updated to `now`.
    pub fn record_at(&self, now: BootTime, wall_ms: u64) -> FailoverOrderRecord {
        let (paused_until_ms, paused_left_ms) = stored_times(self.paused_until, now, wall_ms);
        let (resumed_until_ms, resumed_left_ms) = stored_times(self.resumed_until, now, wall_ms);
        FailoverOrderRecord {
            paused_until_ms,
            paused_left_ms,
            resumed_until_ms,
            resumed_left_ms,
            ..self.record.clone()
        }
    }
}

/// Returns a conditional write of a record. An expected revision of 0 requires that the record does not
/// exist.
pub fn put_record(key: String, message: &impl Message, expected_mod_revision: i64) -> Write {
    Write { change: Change::Put { key, value: record::encode(message) }, expected_mod_revision }
}

/// Decodes a stored setting. An unreadable record gives the default value with the stored revision, so that
/// it can be overwritten.
pub fn decode_or_default<M: Message + Default>(found: &Record) -> Versioned<M> {
    let value = record::decode(found).unwrap_or_else(|error| {
        tracing::error!(%error, "cannot decode an operator's setting; ignoring it");
        M::default()
    });
    Versioned { value, revision: found.mod_revision }
}

/// Returns the deadline of a period that starts at `now`, or [`BootTime::ZERO`] for an empty period.
pub fn deadline_after(duration: Duration, now: BootTime) -> BootTime {
    if duration.is_zero() { BootTime::ZERO } else { now + duration }
}

/// Returns the wall-clock end and the remaining duration in milliseconds. Both are 0 if the deadline is unset
/// or has passed.
fn stored_times(until: BootTime, now: BootTime, wall_ms: u64) -> (u64, u64) {
    match u64::try_from(until.since(now).as_millis()).unwrap_or(u64::MAX) {
        0 => (0, 0),
        left_ms => (wall_ms.saturating_add(left_ms), left_ms),
    }
}

/// Returns the deadline of a setting that an earlier leader stored, at most `longest` from now.
fn inherited_deadline(
    until_ms: u64,
    left_ms: u64,
    longest: Duration,
    now: BootTime,
    wall_ms: u64,
) -> BootTime {
    let left = match left_ms {
        // An older version wrote the record, and stored only the wall-clock end.
        0 => Duration::from_millis(until_ms.saturating_sub(wall_ms)),
        _ if Duration::from_millis(wall_ms.saturating_sub(until_ms)) > MAX_CLOCK_SKEW => Duration::ZERO,
        left_ms => Duration::from_millis(left_ms).saturating_sub(LEADER_CHANGE_DEDUCTION),
    };
    deadline_after(left.min(longest), now)
}

/// Builds a datanode's setting from its stored record.
pub fn load_node_setting(held: Versioned<NodeOrderRecord>, now: BootTime, wall_ms: u64) -> NodeSetting {
    let Versioned { value: record, revision } = held;
    let (until_ms, left_ms) = (record.restarting_until_ms, record.restarting_left_ms);
    let restarting_until = inherited_deadline(until_ms, left_ms, MAX_RESTART_DURATION, now, wall_ms);
    let setting = NodeSetting { record, revision, restarting_until, renewed_at: None };
    NodeSetting { record: setting.record_at(now, wall_ms), ..setting }
}

/// Builds the failover setting from its stored record.
pub fn load_failover_setting(
    held: Versioned<FailoverOrderRecord>,
    now: BootTime,
    wall_ms: u64,
) -> FailoverSetting {
    let Versioned { value: record, revision } = held;
    let ends = |until_ms, left_ms| inherited_deadline(until_ms, left_ms, MAX_FAILOVER_PAUSE, now, wall_ms);
    let setting = FailoverSetting {
        paused_until: ends(record.paused_until_ms, record.paused_left_ms),
        resumed_until: ends(record.resumed_until_ms, record.resumed_left_ms),
        record,
        revision,
        renewed_at: None,
    };
    FailoverSetting { record: setting.record_at(now, wall_ms), ..setting }
}
