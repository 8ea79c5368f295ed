//! Tracks failed sharding steps. Each is reported, and retried after a pause that doubles with every failure.

use std::collections::BTreeMap;
use std::time::Duration;

use super::advice::{Advice, Planned, SchedulingPause, Step};
use super::periods::ROUND;
use crate::backoff::Backoff;
use crate::id::RegionId;
use crate::time::BootTime;

/// The pause after a step's first failure.
const FIRST_PAUSE: Duration = Duration::from_secs(60);

/// The longest pause between two attempts of a failed step.
const MAX_PAUSE: Duration = Duration::from_secs(30 * 60);

/// Maximum number of failures that are kept. Beyond that, the failure with the earliest retry time is
/// dropped.
const MAX_FAILURES: usize = 1_000;

/// The kind of a step. A failure holds back only steps of its own kind: a region that cannot be split may still move.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Kind {
    Split,
    Move,
    Merge,
}

/// A step that failed, and has not succeeded since.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    /// The step as planned in its last attempt.
    pub planned: Planned,
    /// The error of the last attempt.
    pub error: String,
    /// Number of attempts that failed.
    pub attempts: u32,
    /// The step is not planned again before this time.
    pub retry_at: BootTime,
}

/// The failed sharding steps of one cluster.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Failures(BTreeMap<(Kind, RegionId), Failure>);

fn key(step: Step) -> (Kind, RegionId) {
    match step {
        Step::Split { region } => (Kind::Split, region),
        Step::Move { region, .. } => (Kind::Move, region),
        Step::Merge { right, .. } => (Kind::Merge, right),
    }
}

impl Failures {
    /// Records a failed attempt of a step, and schedules its retry.
    pub fn failed(&mut self, planned: Planned, error: String, now: BootTime) {
        let earlier = self.0.remove(&key(planned.step)).map_or(0, |failure| failure.attempts);
        if self.0.len() >= MAX_FAILURES
            && let Some((&first, _)) = self.0.iter().min_by_key(|(_, failure)| failure.retry_at)
        {
            self.0.remove(&first);
        }
        let pause = Backoff::new(FIRST_PAUSE, MAX_PAUSE).delay(earlier);
        let failure = Failure { planned, error, attempts: earlier.saturating_add(1), retry_at: now + pause };
        self.0.insert(key(planned.step), failure);
    }

    /// Forgets the failures of a step that has now succeeded.
    pub fn succeeded(&mut self, step: Step) {
        self.0.remove(&key(step));
    }

    /// Forgets the failures of keyspaces for which `keep` returns false.
    pub fn retain_keyspaces(&mut self, keep: impl Fn(u64) -> bool) {
        self.0.retain(|_, failure| keep(failure.planned.keyspace));
    }

    /// Forgets the steps that a round no longer needs: a split if the region is neither hot nor large, a move or merge if it was not
    /// planned again after its pause.
    pub fn forget_unneeded(&mut self, advice: &Advice, now: BootTime) {
        if advice.still.is_some_and(|still| !matches!(still, SchedulingPause::Quiet { .. })) {
            return;
        }
        self.0.retain(|(kind, region), failure| match kind {
            Kind::Split => advice.still_to_split.contains(region),
            Kind::Move | Kind::Merge => {
                now < failure.retry_at + ROUND
                    || advice.steps.iter().any(|planned| key(planned.step) == (*kind, *region))
            }
        });
    }

    /// Returns whether `step` has failed, and has not succeeded since.
    pub fn contains(&self, step: Step) -> bool {
        self.0.contains_key(&key(step))
    }

    /// Iterates over all failures, ordered by kind of step and by region.
    pub fn iter(&self) -> impl Iterator<Item = &Failure> {
        self.0.values()
    }

    /// Returns the end of the pause, if a step of this kind must not be planned for the region now.
    pub(super) fn paused_until(&self, kind: Kind, region: RegionId, now: BootTime) -> Option<BootTime> {
        self.0.get(&(kind, region)).map(|failure| failure.retry_at).filter(|retry_at| now < *retry_at)
    }
}

impl Failure {
    /// Describes the failure in one sentence.
    pub fn describe(&self, now: BootTime) -> String {
        let step = match self.planned.step {
            Step::Split { region } => format!("the split of region {region}"),
            Step::Move { region, to } => format!("the move of region {region} to datanode {to}"),
            Step::Merge { left, right } => format!("the merge of region {right} into {left}"),
        };
        let times = if self.attempts > 1 { format!(" {} times", self.attempts) } else { String::new() };
        let retry = match self.retry_at.since(now).as_secs().div_ceil(60) {
            0 => String::new(),
            minutes => format!(". Sharding retries in {minutes} min"),
        };
        format!("{step} failed{times}: {}{retry}", self.error)
    }
}
