//! The counter from which the leader allocates region ids.

use metasrv_proto::admin::CounterRecord;
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record;
use metasrv_store::store::Change;
use metasrv_store::store::fenced::Write;

/// The stored counter of region ids.
#[derive(Clone, Copy, Debug)]
pub struct RegionIdCounter {
    /// The last allocated region id.
    pub last: u64,
    /// Mod revision of the counter. 0 if it does not exist yet.
    pub revision: i64,
}

impl RegionIdCounter {
    /// Returns the write that raises the stored counter to `last`, unless another write has changed it.
    pub(super) fn raise_to(&self, keys: &Keys, last: u64) -> Write {
        let value = record::encode(&CounterRecord { value: last });
        Write {
            change: Change::Put { key: keys.region_sequence(), value },
            expected_mod_revision: self.revision,
        }
    }
}
