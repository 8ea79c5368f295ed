//! [`BufferCharge`]: the charge for the part of a body that a sidecar keeps in memory.

use axum::body::Bytes;
use datanode::internal::meter::BlockCharge;
use tokio::sync::OwnedSemaphorePermit;

use super::{Charge, Exchange, SMALL_BYTES};

/// Maximum number of bytes of a regular client's request that a sidecar keeps while its budget is low.
const REPEATABLE_BYTES: usize = 16 * SMALL_BYTES;

/// Charges the blocks of one body to its exchange.
pub struct BufferCharge {
    /// The charge for the unfinished block.
    charge: Charge,
    stays_repeatable: bool,
    /// The permits for the blocks that were added while the budget was low.
    permits: Vec<OwnedSemaphorePermit>,
}

impl BufferCharge {
    /// With `stays_repeatable`, a modest body is kept even if the budget is low, so that it can be sent again after a refusal.
    pub fn new(exchange: &Exchange, stays_repeatable: bool) -> BufferCharge {
        BufferCharge { charge: exchange.charge(), stays_repeatable, permits: Vec::new() }
    }
}

impl BlockCharge for BufferCharge {
    fn begin_block(&mut self, length: usize) -> bool {
        if self.charge.set_for_buffer(SMALL_BYTES) {
            return true;
        }
        let is_entitled = self.stays_repeatable && length < REPEATABLE_BYTES;
        let permit = is_entitled.then(|| self.charge.repeatable_block()).flatten();
        permit.map(|permit| self.permits.push(permit)).is_some()
    }

    fn finish_block(&mut self, bytes: Vec<u8>) -> Bytes {
        Bytes::from_owner(Block { bytes, _charge: self.charge.take() })
    }
}

struct Block {
    bytes: Vec<u8>,
    _charge: Charge,
}

impl AsRef<[u8]> for Block {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
