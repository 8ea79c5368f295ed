//! Random numbers that are the same for the same seed, on every machine.

/// 2^64 by the golden ratio: multiples of it are spread evenly.
const STEP: u64 = 0x9E37_79B9_7F4A_7C15;

/// A generator: its numbers are those of a counter, mixed.
#[derive(Clone, Debug)]
pub struct Random(u64);

impl Random {
    /// From a seed.
    pub fn new(seed: u64) -> Random {
        Random(mix(seed.wrapping_add(1)))
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(STEP);
        mix(self.0)
    }

    /// At least 0, below 1.
    pub fn share(&mut self) -> f64 {
        (self.next() >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// Below `end`.
    pub fn below(&mut self, end: usize) -> usize {
        (self.share() * end as f64) as usize
    }

    /// Around 1, wrong by 10 %: what is left of a log-normal distribution without its far ends.
    pub fn noise(&mut self) -> f64 {
        let normal = (0..12).map(|_| self.share()).sum::<f64>() - 6.0;
        (0.1 * normal).exp()
    }
}

fn mix(number: u64) -> u64 {
    (0..3).fold(number, |mixed, _| (mixed ^ (mixed >> 32)).wrapping_mul(STEP))
}
