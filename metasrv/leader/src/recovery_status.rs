//! The status of the recovery after a restore: the regions that are on hold, and the last error.

use std::collections::BTreeMap;

use metasrv_core::id::RegionId;
use parking_lot::Mutex;

/// The result of the last comparison of the restored routes with the datanodes' storage.
#[derive(Default)]
pub struct RecoveryStatus {
    /// Regions that wait for an operator, each with the reason.
    pub held: BTreeMap<RegionId, String>,
    /// The reason why the last comparison did not finish. Empty if it finished.
    pub error: String,
    /// The warnings in the stored recovery record.
    pub warnings: Vec<String>,
}

/// The shared [`RecoveryStatus`] of a term.
#[derive(Default)]
pub(super) struct Recovery(pub(crate) Mutex<RecoveryStatus>);
