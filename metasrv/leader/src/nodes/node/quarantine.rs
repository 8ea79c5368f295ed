//! A node's part in the quarantine: whether its death was counted, and the quarantined regions in its lease record.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use metasrv_base::format::format_count;
use metasrv_core::guard::Safeguard;
use metasrv_core::id::{Epoch, NodeKey, RegionId};
use metasrv_core::quarantine::Victim;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::QuarantinedRegion;

use super::failures::MAX_OPEN_FAILURES;
use super::{Blame, Node, RegionFailure};

/// Maximum number of quarantined regions in one lease record.
pub(crate) const MAX_SAVED_REGIONS: usize = 64;

impl Node {
    /// Returns whether [`Quarantine::record_death`](crate::Quarantine::record_death) has work to do if the recorded process is gone.
    pub fn has_uncounted_death(&self) -> bool {
        // A new leader does not know which regions a datanode had loaded before it has connected.
        self.seen_in_term && !self.is_leaving && self.write_health.counted_death != self.holder.current()
    }

    pub(crate) fn as_victim(&self, key: &NodeKey) -> Victim {
        let mut victim = Victim::new(*key);
        victim.process = self.holder.current();
        victim.pool = BuildHasherDefault::<DefaultHasher>::default().hash_one(self.pool(key));
        victim
    }

    pub(crate) fn saved_quarantined(&self) -> Vec<QuarantinedRegion> {
        let saved = |region: &RegionId| match self.failure(*region)? {
            RegionFailure { epoch, blame: Blame::Crashes { strikes, level: level @ 1.. }, .. } => {
                Some(QuarantinedRegion {
                    region_id: region.0,
                    epoch: epoch.0,
                    level: *level,
                    crashes: *strikes,
                })
            }
            _ => None,
        };
        self.failures.keys().filter_map(saved).take(MAX_SAVED_REGIONS).collect()
    }

    /// Restores the failures of a lease record. Any grant of this term makes such a failure obsolete.
    pub(crate) fn load_quarantined(&mut self, saved: &[QuarantinedRegion]) {
        for it in saved.iter().take(MAX_SAVED_REGIONS).filter(|_| Safeguard::QuarantineIsStored.is_enabled())
        {
            self.failures.insert(
                RegionId(it.region_id),
                crash_failure(Epoch(it.epoch), it.crashes, it.level, BootTime::ZERO),
            );
        }
    }

    /// Returns whether the node's failure of this region is the region's own fault.
    pub fn is_quarantined(&self, region: RegionId) -> bool {
        self.failure(region).is_some_and(|failure| failure.blame != Blame::Node)
    }

    /// Returns whether a migration's target has opened its copy of a region. `None` if the node is no such target.
    pub(crate) fn is_candidate_loaded(&self, region: RegionId) -> Option<bool> {
        Some(self.watched.get(&region)?.is_some_and(|report| report.held.is_some()))
    }
}

pub(crate) fn describe_crashes(strikes: u32) -> String {
    format!("{} died while opening it", format_count(strikes, "datanode"))
}

pub(crate) fn crash_failure(epoch: Epoch, strikes: u32, level: u32, now: BootTime) -> RegionFailure {
    let (why, blame) = (
        format!("the region is quarantined, because {}", describe_crashes(strikes)),
        Blame::Crashes { strikes, level },
    );
    RegionFailure { why, epoch, since: now, last: now, count: MAX_OPEN_FAILURES, given_up_by: None, blame }
}
