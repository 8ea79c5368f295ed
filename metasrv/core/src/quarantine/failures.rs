//! Finds the regions that fail on several datanodes. The fault is then the region's own, so it counts against no
//! datanode, and the region is retried with a back-off.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::backoff::Backoff;
use crate::guard::Rule;
use crate::id::{NodeId, RegionId};
use crate::time::BootTime;

/// The delays between retries. A failed open harms nothing else, so they stay short.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(30));

/// Time without a failure after which a region is forgotten.
const FORGET_AFTER: Duration = Duration::from_secs(90);

/// Number of datanodes on which a region is tried.
const MAX_NODES: usize = 16;

/// Maximum number of regions with a record.
const MAX_RECORDS: usize = 10_000;

/// The failures of one region.
#[derive(Clone, Default, Debug)]
#[non_exhaustive]
pub struct FailureRecord {
    /// The datanodes on which the region has failed.
    pub nodes: BTreeSet<NodeId>,
    /// The end of the back-off.
    pub retry_at: BootTime,
    retries: u32,
    latest: BootTime,
}

impl FailureRecord {
    /// Returns whether the region has failed on several datanodes.
    pub fn is_quarantined(&self) -> bool {
        self.nodes.len() > 1
    }

    /// Returns whether a retry on `node` could show anything new.
    pub fn is_untried(&self, node: NodeId) -> bool {
        self.nodes.len() < MAX_NODES && !self.nodes.contains(&node)
    }
}

/// The regions that have failed recently on a datanode whose storage works.
#[derive(Clone, Default, Debug)]
#[non_exhaustive]
pub struct Failures {
    records: BTreeMap<RegionId, FailureRecord>,
}

impl Failures {
    /// Returns a region's record, if it has failed recently.
    pub fn get(&self, region: RegionId) -> Option<&FailureRecord> {
        self.records.get(&region)
    }

    /// Returns a region's record if the region is quarantined.
    pub fn quarantined(&self, region: RegionId) -> Option<&FailureRecord> {
        self.get(region).filter(|record| record.is_quarantined())
    }

    /// Returns whether the region is quarantined and its next retry is not due.
    pub fn is_backing_off(&self, region: RegionId, now: BootTime) -> bool {
        self.quarantined(region).is_some_and(|record| now < record.retry_at)
    }

    /// Records that a datanode cannot serve a region. Returns whether that has quarantined the region.
    pub fn record(&mut self, region: RegionId, node: NodeId, now: BootTime) -> bool {
        let is_full = self.records.len() >= MAX_RECORDS && !self.records.contains_key(&region);
        if is_full || !Rule::FailuresQuarantine.is_enabled() {
            return false;
        }
        let record = self.records.entry(region).or_default();
        let was_quarantined = record.is_quarantined();
        record.nodes.extend(record.is_untried(node).then_some(node));
        record.latest = now;
        if record.is_quarantined() && now >= record.retry_at {
            record.retry_at = now + BACKOFF.delay(record.retries);
            record.retries = record.retries.saturating_add(1);
        }
        record.is_quarantined() && !was_quarantined
    }

    /// Ends a region's back-off on an operator's command. Returns whether the region is quarantined.
    pub fn retry(&mut self, region: RegionId) -> bool {
        let record = self.records.get_mut(&region).filter(|record| record.is_quarantined());
        record.map(|record| record.retry_at = BootTime::ZERO).is_some()
    }

    /// Forgets the regions that have not failed for a while.
    pub fn expire(&mut self, now: BootTime) {
        self.records.retain(|_, record| now.since(record.latest) < FORGET_AFTER);
    }
}
