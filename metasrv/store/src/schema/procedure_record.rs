//! Converts between stored procedure records and the migration and drain types of `metasrv_core`.
//!
//! The conversion is lossless in both directions. An invalid record is an error that names the field. A
//! leader ignores such a record and leaves it in place, and `metactl fsck` reports it.
//!
//! | check | reason |
//! | --- | --- |
//! | the id matches the key | otherwise two records of one procedure would both run |
//! | source and target differ, and no id is 0 | 0 means "none" |
//! | the region's epoch can still be raised | the target needs a higher epoch |
//! | the target's process is known from `Flushing` on | only replies of that process count |
//! | the state and the rollback reason have known names | an older version must not guess what a newer one meant |

use metasrv_core::id::{ClusterId, Epoch, Incarnation, NodeId, RegionId};
use metasrv_core::procedure::ProcedureId;
use metasrv_core::procedure::drain::Drain;
use metasrv_core::procedure::migrate::{Migration, RollbackReason, State};
use metasrv_proto::admin::procedure_record::Kind;
use metasrv_proto::admin::{DrainRecord, MigrationRecord, ProcedureRecord};

use crate::schema::keys::Keys;
use crate::schema::record::{RecordError, Versioned};

/// A decoded procedure record: the state machine's data, plus fields that only the server needs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StoredProcedure {
    /// Moves a region to another node.
    Migration(StoredMigration),
    /// Moves all regions off a node.
    Drain(StoredDrain),
}

/// A decoded migration record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoredMigration {
    /// Cluster of the source and target nodes.
    pub cluster: ClusterId,
    /// Start time in Unix milliseconds. Used only for display.
    pub started_ms: u64,
    /// Id of the drain that started this migration, if any.
    pub drain: Option<ProcedureId>,
    /// Whether the new route pins the region.
    pub pins: bool,
    /// The migration's state machine.
    pub migration: Migration,
}

/// A decoded drain record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoredDrain {
    /// Cluster of the drained node.
    pub cluster: ClusterId,
    /// Nonce of the node process that is shutting down. The drain ends when that process exits. 0 if an
    /// operator requested the drain.
    pub leaving_nonce: u64,
    /// The drain's state machine.
    pub drain: Drain,
}

/// Error for an invalid field in a procedure record.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{field}: {why}")]
pub struct InvalidField {
    /// Name of the invalid field.
    pub field: &'static str,
    /// The reason why the value is invalid.
    pub why: String,
}

impl StoredProcedure {
    /// Returns the procedure's record, stamped with the leader term that writes it.
    pub fn to_record(&self, term: u64) -> ProcedureRecord {
        match self {
            StoredProcedure::Migration(stored) => stored.to_record(term),
            StoredProcedure::Drain(stored) => stored.to_record(term),
        }
    }

    /// Validates and converts a procedure record.
    ///
    /// # Errors
    /// [`InvalidField`] names the first invalid field.
    pub fn from_record(record: &ProcedureRecord) -> Result<StoredProcedure, InvalidField> {
        let id = ProcedureId(require_nonzero("id", record.id)?);
        let cluster = ClusterId(record.cluster_id);
        match &record.kind {
            Some(Kind::Migration(of)) => Ok(StoredProcedure::Migration(StoredMigration {
                cluster,
                started_ms: record.started_at_ms,
                drain: (of.drain_id != 0).then_some(ProcedureId(of.drain_id)),
                pins: of.pins,
                migration: parse_migration(id, of)?,
            })),
            Some(Kind::Drain(of)) => Ok(StoredProcedure::Drain(StoredDrain {
                cluster,
                leaving_nonce: of.leaving_nonce,
                drain: Drain {
                    id,
                    node: NodeId(require_nonzero("node_id", of.node_id)?),
                    started_ms: record.started_at_ms,
                    reason: of.reason.clone(),
                    total: usize::try_from(of.total)
                        .map_err(|error| invalid_field("total", error.to_string()))?,
                },
            })),
            None => Err(invalid_field("kind", "unknown to this version")),
        }
    }
}

impl StoredMigration {
    /// Returns the migration's record, stamped with the leader term that writes it.
    pub fn to_record(&self, term: u64) -> ProcedureRecord {
        let of = &self.migration;
        let candidate = of.candidate.unwrap_or_default();
        let mut record = MigrationRecord {
            region_id: of.region.0,
            from_node: of.from.0,
            from_epoch: of.leader.epoch,
            from_nonce: of.leader.nonce,
            to_node: of.to.0,
            to_epoch: candidate.epoch,
            to_nonce: candidate.nonce,
            region_epoch: of.epoch.0,
            state: state_name(&of.state).to_owned(),
            reason: of.reason.clone(),
            drain_id: self.drain.map_or(0, |drain| drain.0),
            pins: self.pins,
            ..MigrationRecord::default()
        };
        match &of.state {
            State::CatchingUp { position } => record.position = *position,
            State::Undoing { why, owes_epoch } => {
                rollback_reason_name(why).clone_into(&mut record.why);
                record.owes_epoch = *owes_epoch;
                if let RollbackReason::Cancelled(words) = why {
                    record.why_words.clone_from(words);
                }
            }
            State::Preparing
            | State::Flushing
            | State::Following
            | State::Pausing
            | State::Downgrading
            | State::Upgrading
            | State::Closing => {}
        }
        ProcedureRecord {
            id: of.id.0,
            cluster_id: self.cluster.0,
            term,
            started_at_ms: self.started_ms,
            kind: Some(Kind::Migration(record)),
        }
    }
}

impl StoredDrain {
    /// Returns the drain's record, stamped with the leader term that writes it.
    pub fn to_record(&self, term: u64) -> ProcedureRecord {
        let of = &self.drain;
        ProcedureRecord {
            id: of.id.0,
            cluster_id: self.cluster.0,
            term,
            started_at_ms: of.started_ms,
            kind: Some(Kind::Drain(DrainRecord {
                node_id: of.node.0,
                total: u64::try_from(of.total).unwrap_or(u64::MAX),
                reason: of.reason.clone(),
                leaving_nonce: self.leaving_nonce,
            })),
        }
    }
}

/// Validates and converts a procedure record left by an earlier leader.
///
/// # Errors
/// [`RecordError`] with the record's key if a field is invalid.
pub fn decode_procedure(
    keys: &Keys,
    held: &Versioned<ProcedureRecord>,
) -> Result<StoredProcedure, RecordError> {
    StoredProcedure::from_record(&held.value).map_err(|error| RecordError {
        key: keys.procedure(ProcedureId(held.value.id)),
        why: error.to_string(),
        is_newer: false,
    })
}

/// Returns the name of a migration state, for records and display.
///
/// `Following` and `Pausing` use the names of the states in which a later leader resumes, because every
/// version knows those.
pub fn state_name(state: &State) -> &'static str {
    match state {
        State::Preparing => "preparing",
        State::Flushing | State::Following => "flushing",
        State::Downgrading => "downgrading",
        State::CatchingUp { .. } => "catching_up",
        State::Pausing | State::Upgrading => "upgrading",
        State::Closing => "closing",
        State::Undoing { .. } => "undoing",
    }
}

/// Returns the stored name of a rollback reason. The text of a cancellation is stored in a separate field.
fn rollback_reason_name(why: &RollbackReason) -> &'static str {
    match why {
        RollbackReason::Cancelled(_) => "cancelled",
        RollbackReason::RegionDropped => "region_dropped",
        RollbackReason::RouteChanged => "route_changed",
        RollbackReason::SourceLost => "source_lost",
        RollbackReason::SourceRestarted => "source_restarted",
        RollbackReason::SourceSlow => "source_slow",
        RollbackReason::SourceSilent => "source_silent",
        RollbackReason::TargetLost => "target_lost",
        RollbackReason::TargetRestarted => "target_restarted",
        RollbackReason::TargetLeft => "target_left",
        RollbackReason::TargetSlow => "target_slow",
        RollbackReason::TargetBehind => "target_behind",
        RollbackReason::TargetFailed => "target_failed",
    }
}

fn parse_migration(id: ProcedureId, of: &MigrationRecord) -> Result<Migration, InvalidField> {
    let state = parse_state(of)?;
    let candidate = Incarnation { epoch: of.to_epoch, nonce: of.to_nonce };
    let candidate = (candidate != Incarnation::default()).then_some(candidate);
    match (&state, candidate) {
        (State::Preparing, Some(_)) => {
            return Err(invalid_field("to_nonce", "must be empty before the target has opened the region"));
        }
        (State::Preparing | State::Undoing { .. }, _) | (_, Some(_)) => {}
        (_, None) => return Err(invalid_field("to_nonce", format!("missing in the state {}", of.state))),
    }
    let epoch = Epoch(require_nonzero("region_epoch", of.region_epoch)?);
    if epoch.next() <= epoch {
        return Err(invalid_field("region_epoch", "has reached the maximum"));
    }
    let from = NodeId(require_nonzero("from_node", of.from_node)?);
    let to = NodeId(require_nonzero("to_node", of.to_node)?);
    if from == to {
        return Err(invalid_field("to_node", "must differ from the source"));
    }
    Ok(Migration {
        id,
        region: RegionId(require_nonzero("region_id", of.region_id)?),
        from,
        leader: Incarnation { epoch: of.from_epoch, nonce: of.from_nonce },
        to,
        candidate,
        epoch,
        state,
        reason: of.reason.clone(),
    })
}

fn parse_state(of: &MigrationRecord) -> Result<State, InvalidField> {
    let state = match of.state.as_str() {
        "preparing" => State::Preparing,
        "flushing" => State::Flushing,
        "downgrading" => State::Downgrading,
        "catching_up" => State::CatchingUp { position: of.position },
        "upgrading" => State::Upgrading,
        "closing" => State::Closing,
        "undoing" => State::Undoing { why: parse_rollback_reason(of)?, owes_epoch: of.owes_epoch },
        unknown => {
            return Err(invalid_field("state", format!("{unknown:?} is unknown to this version")));
        }
    };
    let is_undone = matches!(state, State::Undoing { .. });
    if of.position.is_some() && !matches!(state, State::CatchingUp { .. }) {
        return Err(invalid_field("position", format!("must be empty in the state {}", of.state)));
    }
    if !is_undone && (!of.why.is_empty() || !of.why_words.is_empty() || of.owes_epoch) {
        return Err(invalid_field("why", format!("must be empty in the state {}", of.state)));
    }
    Ok(state)
}

fn parse_rollback_reason(of: &MigrationRecord) -> Result<RollbackReason, InvalidField> {
    let why = match of.why.as_str() {
        "cancelled" => return Ok(RollbackReason::Cancelled(of.why_words.clone())),
        "region_dropped" => RollbackReason::RegionDropped,
        "route_changed" => RollbackReason::RouteChanged,
        "source_lost" => RollbackReason::SourceLost,
        "source_restarted" => RollbackReason::SourceRestarted,
        "source_slow" => RollbackReason::SourceSlow,
        "source_silent" => RollbackReason::SourceSilent,
        "target_lost" => RollbackReason::TargetLost,
        "target_restarted" => RollbackReason::TargetRestarted,
        "target_left" => RollbackReason::TargetLeft,
        "target_slow" => RollbackReason::TargetSlow,
        "target_behind" => RollbackReason::TargetBehind,
        "target_failed" => RollbackReason::TargetFailed,
        unknown => return Err(invalid_field("why", format!("{unknown:?} is unknown to this version"))),
    };
    if of.why_words.is_empty() {
        Ok(why)
    } else {
        Err(invalid_field("why_words", "must be empty unless the migration was cancelled"))
    }
}

fn require_nonzero(field: &'static str, value: u64) -> Result<u64, InvalidField> {
    if value == 0 { Err(invalid_field(field, "must not be 0")) } else { Ok(value) }
}

fn invalid_field(field: &'static str, why: impl Into<String>) -> InvalidField {
    InvalidField { field, why: why.into() }
}

#[cfg(test)]
mod tests;
