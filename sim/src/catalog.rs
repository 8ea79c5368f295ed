//! The part of the simulated storage that lets the leader undo a take-over: recorded ranges, and take-overs that keep failing.

use std::collections::{BTreeMap, BTreeSet};

use datanode::{Epoch, KeyRange};
use rand::RngExt as _;

/// The share of take-overs that fail until they are undone or the storage heals.
const FAILING_SHARE: f64 = 0.2;

/// The step at which a take-over fails on every attempt, as on a full disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FailingStep {
    /// Before the source is fenced.
    Fence,
    /// After the pairs are copied, before the range is recorded.
    Record,
}

/// The ranges that regions have had, and the take-overs that fail.
#[derive(Default)]
pub struct Catalog {
    lists: bool,
    is_healed: bool,
    ranges: BTreeMap<u64, Vec<(Epoch, KeyRange)>>,
    /// The outcome of each take-over, by the receiving region and the epoch of the split or merge.
    take_overs: BTreeMap<(u64, u64), Option<FailingStep>>,
    /// Each region and epoch whose open failed at its take-over.
    failed_opens: BTreeSet<(u64, u64)>,
}

impl Catalog {
    /// Creates an empty catalog. Without `lists` no take-over keeps failing, because the leader could not undo it.
    pub fn new(lists: bool) -> Catalog {
        Catalog { lists, ..Catalog::default() }
    }

    /// Returns whether the storage can list its regions.
    pub fn lists(&self) -> bool {
        self.lists
    }

    /// Records that a region has a range under an epoch.
    pub fn record(&mut self, region: u64, epoch: u64, range: &KeyRange) {
        self.ranges.entry(region).or_default().push((Epoch(epoch), range.clone()));
    }

    /// Returns the recorded ranges of a region.
    pub fn ranges(&self, region: u64) -> Vec<(Epoch, KeyRange)> {
        self.ranges.get(&region).cloned().unwrap_or_default()
    }

    /// Returns the step at which a take-over fails. The first attempt decides for all attempts.
    pub fn failing_step(&mut self, region: u64, epoch: u64) -> Option<FailingStep> {
        if !self.lists || self.is_healed {
            return None;
        }
        *self.take_overs.entry((region, epoch)).or_insert_with(|| {
            let mut random = rand::rng();
            let step = if random.random_bool(0.5) { FailingStep::Fence } else { FailingStep::Record };
            random.random_bool(FAILING_SHARE).then_some(step)
        })
    }

    /// Records that a take-over kept a region from opening under an epoch.
    pub fn record_failure(&mut self, region: u64, epoch: u64) {
        self.failed_opens.insert((region, epoch));
    }

    /// Returns whether a take-over kept a region from opening under an epoch.
    pub fn has_failed(&self, region: u64, epoch: u64) -> bool {
        self.failed_opens.contains(&(region, epoch))
    }

    /// Returns whether the faults have ended.
    pub fn is_healed(&self) -> bool {
        self.is_healed
    }

    /// Lets every take-over succeed from now on.
    pub fn heal(&mut self) {
        self.is_healed = true;
    }
}
