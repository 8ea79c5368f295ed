//! The delay between failed election attempts: exponential back-off with jitter, so that replicas do not
//! retry in step.

use std::time::Duration;

use crate::backoff::Backoff;

/// Minimum and maximum delay between election attempts, which limit the load on a struggling etcd. The
/// maximum is also the longest time without a candidate after an outage.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// Counts consecutive failed election attempts and derives the retry delay.
#[derive(Clone, Copy, Debug)]
pub struct BackOff {
    failures: u32,
    random: u64,
}

impl BackOff {
    /// Creates a back-off with no failures. `seed` determines the jitter.
    pub fn new(seed: u64) -> BackOff {
        BackOff { failures: 0, random: seed }
    }

    /// Clears the failure count after a successful attempt.
    pub fn reset(&mut self) {
        self.failures = 0;
    }

    /// Records a failure and returns the delay before the next attempt. Jitter shortens the delay by up to
    /// half.
    pub fn next(&mut self) -> Duration {
        let longest = BACKOFF.delay(self.failures);
        self.failures = self.failures.saturating_add(1);
        self.random = scramble(self.random);
        let shortened = longest.saturating_mul(u32::try_from(self.random % 500).unwrap_or(0)) / 1000;
        longest.saturating_sub(shortened)
    }
}

/// Computes one step of the SplitMix64 generator (Steele, Lea and Flood, 2014).
fn scramble(state: u64) -> u64 {
    let state = state.wrapping_add(0x9E37_79B9_7F4A_7C15);
    let mixed = (state ^ (state >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that delays stay within their bounds over many consecutive failures, and restart after a
    /// success.
    #[test]
    fn rests_grow_up_to_the_most_and_begin_anew_after_a_success() {
        let mut back_off = BackOff::new(7);
        for failure in 0..200_u32 {
            let rest = back_off.next();
            let longest = Duration::from_millis(100 << failure.min(6)).min(Duration::from_secs(2));
            assert!(rest <= longest && rest >= longest / 2, "{rest:?} after {failure} failures");
        }
        back_off.reset();
        assert!(back_off.next() <= Duration::from_millis(100));
    }

    /// Compares the generator with the published SplitMix64 sequence for seed 1234567.
    #[test]
    fn the_random_bits_are_those_of_splitmix64() {
        let first = scramble(1_234_567);
        let second = scramble(1_234_567_u64.wrapping_add(0x9E37_79B9_7F4A_7C15));
        assert_eq!([first, second], [6_457_827_717_110_365_317, 3_203_168_211_198_807_973]);
    }

    /// Checks that different seeds give different delays, so replicas that fail together do not retry
    /// together.
    #[test]
    fn two_replicas_rest_differently() {
        let (mut one, mut other) = (BackOff::new(1), BackOff::new(2));
        let rests = |back_off: &mut BackOff| (0..8).map(|_| back_off.next()).collect::<Vec<_>>();
        assert_ne!(rests(&mut one), rests(&mut other));
    }
}
