//! When a writer's puts are due: at fixed instants, however late the last one was.
//!
//! Writers that count from their last put all go on in one moment after anything has held them up, and stay together. From then on each put
//! waits behind those of all the others, and that queue is measured.

use std::time::Duration;

use rand::RngExt as _;
use tokio::time::Instant;

/// See the module.
#[derive(Clone, Copy, Debug)]
pub struct Beat {
    began: Instant,
    /// How far it was when it began.
    ahead: Duration,
}

impl Beat {
    /// One at random. Those of many writers are spread evenly over this pace, and over shorter ones.
    pub fn any(longest: Duration) -> Beat {
        Beat { began: Instant::now(), ahead: longest.mul_f64(rand::rng().random_range(0.0..1.0)) }
    }

    /// The first beat of this pace after an instant: a whole pace later at most. Beats that were missed are not made up for.
    pub fn after(self, instant: Instant, pace: Duration) -> Instant {
        let since = instant.saturating_duration_since(self.began) + self.ahead;
        let passed = since.as_nanos().checked_rem(pace.as_nanos()).unwrap_or(0);
        instant + pace - Duration::from_nanos(u64::try_from(passed).unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_put_does_not_shift_the_next_ones() {
        let (began, ms) = (Instant::now(), Duration::from_millis);
        let beat = Beat { began, ahead: ms(493) };
        for (sent, due) in [(0, 7), (7, 27), (26, 27), (27, 47), (90, 107)] {
            assert_eq!(beat.after(began + ms(sent), ms(20)), began + ms(due), "sent at {sent}");
        }
    }
}
