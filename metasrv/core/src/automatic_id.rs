//! Automatic node ids, which a process draws at its start and never uses again.
//!
//! An id lies between 2⁵² and 2⁵³, so that JSON carries it exactly. Its upper 20 bits are a hash of the name of the
//! process's keyspace, and the other 32 are random. Any replica can thus check an id against a certificate.

use crate::id::NodeId;

const MARK: u64 = 1 << 52;
const HASH_BITS: u32 = 20;

/// Returns the automatic id with this random part.
pub fn new(keyspace: &str, random: u32) -> NodeId {
    // FNV-1a. Stored ids depend on this function, so it must not change.
    let hash = keyspace
        .bytes()
        .fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    let folded = (hash ^ (hash >> HASH_BITS)) & ((1 << HASH_BITS) - 1);
    NodeId(MARK | u64::from(folded) << u32::BITS | u64::from(random))
}

/// Returns whether `id` could be an automatic id of some keyspace.
pub fn has_form(id: NodeId) -> bool {
    (MARK..2 * MARK).contains(&id.0)
}

/// Returns whether `id` is an automatic id of this keyspace.
pub fn belongs_to(id: NodeId, keyspace: &str) -> bool {
    id.0 >> u32::BITS == new(keyspace, 0).0 >> u32::BITS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_belongs_to_one_keyspace_and_fits_a_double() {
        assert_eq!(new("a", 7), NodeId(0x1c_276c_0000_0007));
        for random in [0, u32::MAX] {
            let id = new("jobs", random);
            assert!(belongs_to(id, "jobs") && !belongs_to(id, "rooms") && id.0 < 1 << 53);
            assert!(!belongs_to(NodeId(id.0 | 1 << 60), "jobs") && !belongs_to(NodeId(id.0 - MARK), "jobs"));
        }
    }
}
