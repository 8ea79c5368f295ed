//! The parts of the load generator that system tests use too. The benchmarks themselves are in `tests/bench`.

pub mod lane;
pub mod node;
pub mod replicas;
pub mod routes;
pub mod wire;

use std::time::Duration;

/// Milliseconds as a figure.
pub fn millis(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 1e3).round()
}
