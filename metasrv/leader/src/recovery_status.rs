//! The status of the recovery after a restore: the regions that are on hold, and the last error.

use std::collections::BTreeMap;

use metasrv_core::id::{Epoch, RegionId};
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
    /// What the stored plan of a recovery is waiting for. `None` if there is no plan.
    pub pending: Option<String>,
    /// Whether the store is known never to have been restored or recovered.
    pub is_complete: bool,
    /// Regions whose storage lacks the state that they have served, each with the datanode's error.
    pub behind: BTreeMap<RegionId, String>,
    /// Regions of keyspaces that have this higher epoch in their storage or on their datanode.
    pub ahead: BTreeMap<RegionId, Epoch>,
    /// Whether the recovery has new work, so that its next round must start now.
    pub is_round_wanted: bool,
}

/// The shared [`RecoveryStatus`] of a term.
#[derive(Default)]
pub(super) struct Recovery(pub(crate) Mutex<RecoveryStatus>);
