//! The benchmarks (`make bench`), the scale run (`make scale`) and the Compose test (`make test-compose`).
//!
//! Clients and server share the machine's processors. The servers are therefore measured in turns under the same clients, and each
//! rate is reported together with the server's own CPU time.

// A benchmark fails by panicking.
#![allow(clippy::panic)]

pub mod compose;
pub mod crowd;
pub mod defaults;
pub mod echo;
pub mod etcd_load;
pub mod fleet;
pub mod in_memory;
pub mod keyspace;
pub mod lane;
pub mod lease;
pub mod limits;
pub mod object;
pub mod overload;
pub mod rate;
pub mod scale;
pub mod shard;
pub mod sidecar;
pub mod silence;
pub mod simulated;
pub mod steady;
pub mod storm;
pub mod zookeeper;

use std::path::PathBuf;
use std::time::Duration;

use metasrv_tests::figures::Figures;
use metasrv_tests::load::{millis, node, replicas, routes, wire};

/// The size and duration of a measurement.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Size {
    /// Number of datanodes, and of clients of the control servers.
    pub nodes: u64,
    /// Regions per node if the routes are stored in etcd.
    pub some: u64,
    /// Regions per node if the routes are only in memory.
    pub many: u64,
    /// Length of one round.
    pub round: Duration,
    /// Number of rounds.
    pub rounds: usize,
    /// Total length of the rounds with one heartbeat a second.
    pub paced: Duration,
}

/// The full size: ten thousand nodes, ten million regions.
pub const FULL: Size = Size {
    nodes: 10_000,
    some: 100,
    many: 1_000,
    round: Duration::from_secs(5),
    rounds: 5,
    paced: Duration::from_secs(15),
};

/// A small size, which only checks that the measurements run.
pub const QUICK: Size = Size {
    nodes: 40,
    some: 10,
    many: 50,
    round: Duration::from_millis(200),
    rounds: 1,
    paced: Duration::from_millis(1_500),
};

impl Size {
    /// Returns this size with another number of nodes.
    pub fn with_nodes(self, nodes: u64) -> Size {
        Size { nodes, ..self }
    }
}

/// The target value of a figure.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Goal {
    /// An inclusive lower bound.
    AtLeast(f64),
    /// An inclusive upper bound.
    AtMost(f64),
}

/// Records and prints a figure. A full run also prints whether the figure meets its goal.
pub fn judge(figures: &mut Figures, name: &str, value: f64, unit: &str, goal: Goal) {
    figures.add(name, value, unit);
    let (is_met, sign, bound) = match goal {
        Goal::AtLeast(bound) => (value >= bound, "at least", bound),
        Goal::AtMost(bound) => (value <= bound, "at most", bound),
    };
    if figures.of_a_quick_run {
        return;
    }
    println!("  wanted: {sign} {bound:.3}; {}", if is_met { "met" } else { "NOT MET" });
}

/// Returns the path of another program of this package.
pub fn program(name: &str) -> PathBuf {
    let own = std::env::current_exe().unwrap_or_else(|error| panic!("no own program: {error}"));
    own.with_file_name(name)
}

/// Converts a count to a figure.
pub fn count(value: u64) -> f64 {
    value as f64
}

/// Lowers the priority of a thread that runs clients. On two cores, they would otherwise starve the servers for seconds.
pub fn yield_to_servers() {
    // A failure only makes the figures those of a busier machine.
    let _ = rustix::process::nice(10);
}
