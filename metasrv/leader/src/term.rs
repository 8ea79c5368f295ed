//! The term: the right to lead it, its writes to the store, and its end.

mod higher_terms;
mod hold;
mod leadership;
mod lease_length;
mod old_leases;
mod record;
mod resign;
mod sidecar_names;
mod writer;

use std::sync::Arc;

use metasrv_base::conditions::Conditions;
use metasrv_base::metrics::Metrics;
use metasrv_core::id::Term;
use metasrv_core::time::{BootTime, Clock};
use metasrv_store::schema::keys::Keys;
use tokio::sync::mpsc;

use crate::channels::{LoopHandle, RegistrarRequest};

pub use hold::Hold;
pub use leadership::Leadership;
pub(crate) use leadership::OldLeasesExpiredAt;
pub(crate) use record::MAX_BEGIN_ATTEMPTS;
pub use resign::{NextTerm, Resignation, SuccessionError, hand_over, resign};
pub(crate) use writer::OwnTermRecord;
pub use writer::{HistoryEntrySize, TermWriter};

/// The handles that all parts of the leader share.
#[derive(Clone)]
pub(crate) struct TermHandles {
    pub leadership: Arc<Leadership>,
    pub writer: Arc<TermWriter>,
    pub clock: Arc<dyn Clock>,
    pub metrics: Arc<Metrics>,
    pub control: LoopHandle,
    pub registrar: mpsc::Sender<RegistrarRequest>,
}

impl TermHandles {
    pub fn number(&self) -> Term {
        self.leadership.term()
    }

    pub fn now(&self) -> BootTime {
        self.clock.now()
    }

    pub fn keys(&self) -> &Keys {
        self.writer.keys()
    }

    pub fn found(&self) -> &Conditions {
        &self.metrics.found
    }
}
