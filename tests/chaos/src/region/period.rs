//! A period in which the gaps between puts are measured, and what the machine did to them meanwhile.

use std::time::Duration;

use metasrv_core::time::BootTime;
use metasrv_tests::wait::now;
use metasrv_tests::workload::writer::Writers;

use super::RegionFault;
use super::stalls::Stalls;

/// One that has begun.
pub struct Period {
    /// When it did.
    pub began: BootTime,
    regions: Vec<u64>,
    stalls: Option<Stalls>,
}

/// What one period showed, or several together.
#[derive(Default, Debug)]
pub struct Observed {
    /// For each region, the longest time between two acknowledged puts.
    pub gaps: Vec<Duration>,
    /// The longest time for which a processor stood still. Absent: nobody looked.
    pub stall: Option<Duration>,
    /// How long it lasted.
    pub lasted: Duration,
}

impl Period {
    /// This fault is about to happen to these regions. Stalls are watched where one of them could miss its target.
    pub fn begin(writers: &Writers, regions: &[u64], fault: RegionFault) -> Period {
        let stalls = fault.empties_a_node().then(Stalls::watch);
        writers.begin_round(regions);
        Period { began: now(), regions: regions.to_vec(), stalls }
    }

    /// A gap that is open counts as far as it has come.
    pub fn end(self, writers: &Writers) -> Observed {
        let (gaps, lasted) = (writers.gaps(&self.regions), now().since(self.began));
        Observed { gaps, stall: self.stalls.map(Stalls::longest), lasted }
    }
}

impl Observed {
    /// Adds a later period.
    pub fn add(&mut self, later: Observed) {
        self.gaps.extend(later.gaps);
        self.stall = self.stall.max(later.stall);
        self.lasted += later.lasted;
    }
}

/// The longest gap of these regions in so long a time without a fault: what of a figure is the machine's. Their writers are at their pace already.
pub async fn control(writers: &Writers, regions: &[u64], fault: RegionFault, lasting: Duration) -> Duration {
    let period = Period::begin(writers, regions, fault);
    tokio::time::sleep(lasting).await;
    period.end(writers).gaps.into_iter().max().unwrap_or_default()
}
