//! [`Calls`]: judges a sidecar by the results of its application's hooks.

use std::time::Duration;

use super::{DECISIVE_RUN, FRESHNESS_MARGIN, Run};
use crate::guard::Rule;

/// Time for which a sidecar must go on failing after another has begun to succeed. After an outage of their database,
/// sidecars recover up to one retry interval apart.
const RECOVERY_MARGIN: Duration = Duration::from_secs(4);

/// The results of one sidecar's calls.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct Calls {
    /// The latest run of equal results. It fails while the last call of every region has failed.
    pub run: Run,
    /// Whether the process asks for one region, to show that its calls succeed.
    pub wants_trial: bool,
    /// Whether any call of the process has succeeded.
    has_succeeded: bool,
}

impl Calls {
    /// Creates the description of one report.
    pub fn new(run: Run, wants_trial: bool, has_succeeded: bool) -> Calls {
        Calls { run, wants_trial: wants_trial && Rule::NewWorkerIsTried.is_enabled(), has_succeeded }
    }

    /// Returns whether the last call of some region has succeeded.
    pub fn succeed(&self) -> bool {
        self.run.count > 0 && !self.run.failed
    }

    /// Returns whether the failures make the sidecar impaired.
    pub fn keep_failing(&self) -> bool {
        self.run.failures() >= DECISIVE_RUN
    }

    /// Returns whether these calls keep failing for a cause that `other` does not share.
    pub fn fail_unlike(&self, other: &Calls) -> bool {
        // Calls can be hours apart. For a process that has never worked, an earlier success of the other is enough.
        let is_fresh = other.run.latest >= self.run.since + FRESHNESS_MARGIN || !self.has_succeeded;
        let overlap = is_fresh && other.run.since + RECOVERY_MARGIN <= self.run.latest;
        self.keep_failing()
            && other.succeed()
            && (overlap || !Rule::CallsMustOverlap.is_enabled())
            && Rule::FailingWorkerIsRelieved.is_enabled()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::BootTime;

    fn calls(failed: bool, since: u64, latest: u64) -> Calls {
        let at = |seconds| BootTime::from_millis(seconds * 1_000);
        Calls::new(Run::new(failed, (latest - since + 1) as u32, at(since), at(latest)), false, true)
    }

    #[test]
    fn only_successes_during_the_failures_show_that_they_are_not_shared() {
        let failing = calls(true, 100, 160);
        assert!(failing.fail_unlike(&calls(false, 1, 160)) && failing.fail_unlike(&calls(false, 150, 150)));
        assert!(!failing.fail_unlike(&calls(false, 1, 100)), "the other has not noticed the outage");
        assert!(!failing.fail_unlike(&calls(false, 159, 161)), "the other has recovered first");
        assert!(!failing.fail_unlike(&calls(true, 1, 160)) && !failing.fail_unlike(&Calls::default()));
        assert!(!calls(true, 100, 102).fail_unlike(&calls(false, 1, 102)), "the failure is short");
        assert!(Calls { has_succeeded: false, ..failing }.fail_unlike(&calls(false, 1, 50)));
    }
}
