//! Random numbers that are the same for the same seed, on every machine.

/// 2^64 divided by the golden ratio. Its multiples are spread evenly over the range of `u64`.
const STEP: u64 = 0x9E37_79B9_7F4A_7C15;

/// A random number generator that hashes a counter.
#[derive(Clone, Debug)]
pub struct Random(u64);

impl Random {
    /// Creates a generator from `seed`.
    pub fn new(seed: u64) -> Random {
        Random(mix(seed.wrapping_add(1)))
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(STEP);
        mix(self.0)
    }

    /// Returns a uniform random number that is at least 0 and below 1.
    pub fn share(&mut self) -> f64 {
        (self.next() >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// Returns a uniform random integer below `end`.
    pub fn below(&mut self, end: usize) -> usize {
        (self.share() * end as f64) as usize
    }

    /// Returns a factor around 1 with about 10 % noise, from an approximately log-normal distribution with bounded
    /// tails.
    pub fn noise(&mut self) -> f64 {
        let normal = (0..12).map(|_| self.share()).sum::<f64>() - 6.0;
        (0.1 * normal).exp()
    }
}

fn mix(number: u64) -> u64 {
    (0..3).fold(number, |mixed, _| (mixed ^ (mixed >> 32)).wrapping_mul(STEP))
}
