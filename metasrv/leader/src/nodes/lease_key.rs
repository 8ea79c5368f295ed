//! The capability to grant and withhold leases.

/// Every operation that grants, withholds or releases a lease takes this key. A node table is created with one key,
/// which cannot be copied, and `Leases` owns it.
pub(crate) struct LeaseKey(());

impl LeaseKey {
    pub(super) fn new() -> LeaseKey {
        LeaseKey(())
    }
}
