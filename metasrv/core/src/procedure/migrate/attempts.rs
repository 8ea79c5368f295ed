//! Distinguishes a node that fails to open or stop a region from one that is only slow.
//!
//! An instruction is repeated while the target works on it, and all repetitions get the same error. A failure
//! therefore counts only if its instruction was sent after the previous failure arrived.

use std::time::Duration;

use crate::time::BootTime;

/// Number of failed attempts to open the region on the target after which the migration is rolled back.
const MAX_FAILURES: u32 = 3;

/// Time without any reply after which the migration is rolled back. Datanodes without the SDK may reply only once the open
/// has ended, and a large region may take a minute.
const SILENCE_LIMIT: Duration = Duration::from_secs(60);

/// The result of one instruction to open, upgrade or downgrade a region.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Attempt {
    /// The node replied that it is still working, or the target succeeded.
    Progressing,
    /// The target returned an error.
    Failed,
    /// No reply arrived in time.
    Unanswered,
}

/// Tracks a node's failures and replies within one state of a migration.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct Attempts {
    failures: u32,
    failed_at: BootTime,
    replied_at: Option<BootTime>,
    /// When the oldest unanswered instruction since the last reply was sent.
    unanswered_since: Option<BootTime>,
}

impl Attempts {
    pub(super) fn record(&mut self, attempt: Attempt, sent_at: BootTime, now: BootTime) {
        if attempt == Attempt::Unanswered {
            self.unanswered_since.get_or_insert(sent_at.max(self.replied_at.unwrap_or_default()));
            return;
        }
        (self.replied_at, self.unanswered_since) = (Some(now), None);
        if attempt == Attempt::Failed && sent_at >= self.failed_at {
            (self.failures, self.failed_at) = (self.failures.saturating_add(1), now);
        }
    }

    pub(super) fn replied_at(&self) -> Option<BootTime> {
        self.replied_at
    }

    pub(super) fn any_failed(&self) -> bool {
        self.failures > 0
    }

    pub(super) fn are_exhausted(&self) -> bool {
        self.failures >= MAX_FAILURES
    }

    /// Returns the time at which a target that does not reply is given up.
    pub(super) fn silence_deadline(&self) -> BootTime {
        self.unanswered_since.map_or(BootTime::MAX, |since| since + SILENCE_LIMIT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> BootTime {
        BootTime::from_millis(seconds * 1_000)
    }

    #[test]
    fn one_failure_that_answers_several_instructions_counts_once() {
        let mut attempts = Attempts::default();
        for sent in [2, 4, 6] {
            attempts.record(Attempt::Failed, at(sent), at(7));
        }
        assert!(attempts.any_failed() && !attempts.are_exhausted());
        attempts.record(Attempt::Failed, at(8), at(9));
        attempts.record(Attempt::Failed, at(10), at(11));
        assert!(attempts.are_exhausted());
    }

    #[test]
    fn a_reply_restarts_the_silence() {
        let mut attempts = Attempts::default();
        attempts.record(Attempt::Unanswered, at(1), at(8));
        attempts.record(Attempt::Unanswered, at(3), at(10));
        assert_eq!(attempts.silence_deadline(), at(61));
        attempts.record(Attempt::Progressing, at(7), at(11));
        assert_eq!(attempts.silence_deadline(), BootTime::MAX);
        attempts.record(Attempt::Unanswered, at(5), at(12));
        assert_eq!(attempts.silence_deadline(), at(71));
    }
}
