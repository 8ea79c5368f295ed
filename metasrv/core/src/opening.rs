//! Decides which regions a node is instructed to open, and when the instruction is repeated.
//!
//! One instruction names a bounded number of regions, so a node with ten thousand regions receives them in
//! batches. Each heartbeat response carries the next batch, regardless of the outcome of the previous one.
//! After the last batch, regions that are still not open are sent again, but only once the node has had time
//! to open them.

use std::time::Duration;

use crate::grant::Reported;
use crate::id::RegionId;
use crate::time::BootTime;

/// Maximum number of regions in one open instruction.
const MAX_BATCH_REGIONS: usize = 1_000;

/// Maximum number of unopened regions that are resent immediately after a route change: as many as one
/// transaction changes.
const MAX_RESENT_REGIONS: usize = 128;

/// Tracks the open instructions sent to one node, to batch them and to limit repeats.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Openings {
    /// When an open instruction was last sent to the node.
    sent_at: Option<BootTime>,
    /// Whether more regions follow the last batch.
    has_more: bool,
    /// Highest region id of the last batch, if `has_more`. An `Option` would make each node's entry larger.
    sent_up_to: RegionId,
    /// Whether a region was routed to the node since its last heartbeat.
    is_rerouted: bool,
}

impl Openings {
    /// Returns the batch of regions that the node should be instructed to open now.
    ///
    /// `wanted` lists the unopened regions, sorted by id. `patience` is the time that the node gets to open a
    /// region before the instruction is repeated.
    pub fn next(&mut self, wanted: Vec<Reported>, patience: Duration, now: BootTime) -> Vec<Reported> {
        if std::mem::take(&mut self.is_rerouted) && wanted.len() <= MAX_RESENT_REGIONS {
            self.reset();
        }
        let waits = self.sent_at.is_some_and(|told| now.since(told) < patience);
        let mut part = match self.has_more {
            true => wanted.into_iter().filter(|region| region.region > self.sent_up_to).collect(),
            false if waits => return Vec::new(),
            false => wanted,
        };
        self.has_more = part.len() > MAX_BATCH_REGIONS;
        part.truncate(MAX_BATCH_REGIONS);
        self.sent_up_to = part.last().map(|last| last.region).filter(|_| self.has_more).unwrap_or_default();
        if !part.is_empty() {
            self.sent_at = Some(now);
        }
        part
    }

    /// Records that an open instruction was sent to the node outside a heartbeat response.
    pub fn announced(&mut self, now: BootTime) {
        self.sent_at = Some(now);
    }

    /// Forgets the instructions sent so far, so that all unopened regions are sent again at once. Used after
    /// epochs were raised.
    pub fn reset(&mut self) {
        *self = Openings::default();
    }

    /// Records that a region was routed to the node. The next heartbeat response names the region, unless the
    /// node has a long backlog. Resending the backlog after each transaction of a large failover would slow
    /// the node down, and so lengthen the backlog.
    pub fn rerouted(&mut self) {
        self.is_rerouted = true;
    }

    /// Returns whether an open instruction was sent to the node since the last reset.
    pub fn any_sent(&self) -> bool {
        self.sent_at.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::Epoch;

    const OPEN_TIMEOUT: Duration = Duration::from_secs(3);

    fn regions(ids: std::ops::RangeInclusive<u64>) -> Vec<Reported> {
        ids.map(|id| Reported { region: RegionId(id), epoch: Epoch(1) }).collect()
    }

    fn at(millis: u64) -> BootTime {
        BootTime::from_millis(millis)
    }

    #[test]
    fn many_regions_are_told_in_parts_one_with_each_heartbeat() {
        let mut openings = Openings::default();
        assert_eq!(openings.next(regions(1..=2_500), OPEN_TIMEOUT, at(0)), regions(1..=1_000));
        // The next batch is sent even though part of the first batch is still not open.
        assert_eq!(openings.next(regions(500..=2_500), OPEN_TIMEOUT, at(100)), regions(1_001..=2_000));
        assert_eq!(openings.next(regions(500..=2_500), OPEN_TIMEOUT, at(200)), regions(2_001..=2_500));
        assert_eq!(
            openings.next(regions(500..=2_500), OPEN_TIMEOUT, at(300)),
            [],
            "it has time to open them"
        );
        assert_eq!(
            openings.next(regions(700..=800), OPEN_TIMEOUT, at(3_200)),
            regions(700..=800),
            "what is missing still"
        );
    }

    #[test]
    fn what_was_told_is_told_again_only_when_nothing_came_of_it() {
        let mut openings = Openings::default();
        assert!(!openings.any_sent());
        openings.announced(at(0));
        assert_eq!(openings.next(regions(1..=3), OPEN_TIMEOUT, at(2_999)), []);
        assert_eq!(openings.next(regions(1..=3), OPEN_TIMEOUT, at(3_000)), regions(1..=3));
        assert_eq!(openings.next(regions(1..=3), OPEN_TIMEOUT, at(3_001)), []);
        openings.reset();
        assert_eq!(openings.next(regions(1..=3), OPEN_TIMEOUT, at(3_002)), regions(1..=3));
        assert!(openings.any_sent());
    }

    #[test]
    fn a_rerouted_region_is_named_at_once_but_a_backlog_is_not_repeated() {
        let mut openings = Openings::default();
        openings.announced(at(0));
        openings.rerouted();
        assert_eq!(openings.next(regions(1..=3), OPEN_TIMEOUT, at(1)), regions(1..=3));
        // A failover gives the node 25 regions per millisecond, and the node opens half of them.
        let named: usize = (1..=1_000)
            .map(|step| {
                openings.rerouted();
                openings.next(regions(step * 25 / 2..=step * 25), OPEN_TIMEOUT, at(step)).len()
            })
            .sum();
        assert!(named < 1_000, "{named}");
        assert_eq!(openings.next(regions(1..=500), OPEN_TIMEOUT, at(4_000)), regions(1..=500));
    }

    #[test]
    fn nothing_wanted_is_nothing_told() {
        let mut openings = Openings::default();
        assert_eq!(openings.next(Vec::new(), OPEN_TIMEOUT, at(0)), []);
        assert!(!openings.any_sent());
        openings.next(regions(1..=1_001), OPEN_TIMEOUT, at(1));
        assert_eq!(
            openings.next(Vec::new(), OPEN_TIMEOUT, at(2)),
            [],
            "all of the next part was opened by itself"
        );
        assert_eq!(openings.next(regions(1..=1), OPEN_TIMEOUT, at(3_001)), regions(1..=1));
    }
}
