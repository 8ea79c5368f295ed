//! I1: at any instant, at most one process may write to a region.
//!
//! After every tick, the check asks the SDK in each datanode process whether it holds a valid lease, for
//! every region that has ever had a route. All processes are asked at the same instant of true time, and each
//! answers by its own clock. Paused processes count too, because they could resume at that instant.
//!
//! The check is skipped on a storage that fences, where a replaced writer may keep trying until the storage rejects
//! it. I2 and I16 check the writes that the storage accepts in that mode.

use std::collections::BTreeMap;

use super::{Invariant, Moment, routes};

/// Checks I1: a region has at most one writer.
#[derive(Default)]
pub struct OneWriter {
    /// Every region that has had a route during the run.
    regions: BTreeMap<u64, ()>,
    looked: bool,
}

impl Invariant for OneWriter {
    fn name(&self) -> &'static str {
        "I1 one writer"
    }

    fn look(&mut self, moment: &Moment<'_>) -> Result<(), String> {
        if !self.looked || !moment.commits.is_empty() {
            self.looked = true;
            self.regions.extend(routes(moment.world).into_iter().map(|(region, _)| (region, ())));
        }
        // On a storage that fences, the storage keeps writers apart, and leases do not.
        if moment.world.settings.fencing {
            return Ok(());
        }
        for region in self.regions.keys() {
            let mut writers = moment.world.processes.iter().filter_map(|process| {
                process.writes(*region).map(|epoch| (process.host.as_str(), process.serial, epoch))
            });
            if let (Some(first), Some(second)) = (writers.next(), writers.next()) {
                return Err(format!(
                    "region {region} may be written by {} (process {}, epoch {}) and {} (process {}, epoch {})",
                    first.0, first.1, first.2, second.0, second.1, second.2
                ));
            }
        }
        Ok(())
    }
}
