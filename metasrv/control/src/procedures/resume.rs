//! The list of stored procedures: turns the records of earlier terms into running procedures.

use std::collections::BTreeMap;

use metasrv_core::procedure::ProcedureId;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::ProcedureRecord;
use metasrv_store::schema::procedure_record::StoredProcedure;
use metasrv_store::schema::record::Versioned;

use super::drain::DrainRun;
use super::migration::MigrationRun;
use super::runner::Resumed;
use crate::context::Context;

/// Resumes the given procedures with fresh timeouts, which count from `term_start`.
pub fn resume_all(
    cx: &Context,
    records: Vec<Versioned<ProcedureRecord>>,
    term_start: BootTime,
) -> Vec<Resumed> {
    let decode = |Versioned { value, revision }: Versioned<ProcedureRecord>| {
        match StoredProcedure::from_record(&value) {
            Ok(stored) => Some((stored, revision)),
            // The takeover has left such records out already.
            Err(error) => {
                tracing::error!(procedure = value.id, %error, "the record of a procedure cannot be decoded");
                None
            }
        }
    };
    let decoded: Vec<(StoredProcedure, i64)> = records.into_iter().filter_map(decode).collect();
    let mut drain_sizes: BTreeMap<ProcedureId, usize> = BTreeMap::new();
    for (stored, _) in &decoded {
        if let StoredProcedure::Drain(stored) = stored {
            drain_sizes.insert(stored.drain.id, stored.drain.total);
        }
    }
    if !decoded.is_empty() {
        let (migrations, drains) = (decoded.len().saturating_sub(drain_sizes.len()), drain_sizes.len());
        tracing::info!(term = %cx.leader.leadership().term(), migrations, drains, "resuming the procedures of earlier terms");
    }
    let resume = |(stored, revision)| match stored {
        StoredProcedure::Migration(stored) => {
            let parent = stored.drain;
            let drain_size = parent.and_then(|drain| drain_sizes.get(&drain).copied()).unwrap_or(1);
            let procedure = Box::new(MigrationRun::resume(&cx.leader, stored, drain_size, term_start));
            Resumed { procedure, revision, parent }
        }
        StoredProcedure::Drain(stored) => {
            Resumed { procedure: Box::new(DrainRun::resume(stored)), revision, parent: None }
        }
    };
    decoded.into_iter().map(resume).collect()
}
