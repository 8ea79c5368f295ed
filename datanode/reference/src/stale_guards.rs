//! Support for `--write-without-right`, which makes a datanode write without a lease on purpose.
//!
//! A test that checks for overlapping writers uses such a node to prove that it would detect them. The node
//! keeps every write guard and uses it after it has expired, ignoring the clock and the storage's epoch.

use std::collections::HashMap;

use datanode::{RegionId, WriteGuard};
use parking_lot::{Mutex, MutexGuard};

/// The latest write guard of each region, kept past its expiry.
#[derive(Default)]
pub struct StaleGuards(Mutex<HashMap<RegionId, WriteGuard>>);

impl StaleGuards {
    fn lock(&self) -> MutexGuard<'_, HashMap<RegionId, WriteGuard>> {
        self.0.lock()
    }

    /// Stores `guard`, replacing the earlier guard of its region.
    pub fn keep(&self, guard: &WriteGuard) {
        self.lock().insert(guard.region(), guard.clone());
    }

    /// Returns the stored guard of `region`, which may have expired.
    pub fn get(&self, region: RegionId) -> Option<WriteGuard> {
        self.lock().get(&region).cloned()
    }
}
