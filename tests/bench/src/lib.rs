//! The benchmarks (`make bench`), the scale run (`make scale`) and the Compose test (`make test-compose`).
//!
//! On two processors client and server share what there is. So rates are compared under the same clients, in turns, and beside
//! them stands the processor time that the kernel counts for the server alone.

// A benchmark reports what it could not do by panicking.
#![allow(clippy::panic)]

pub mod balance;
pub mod compose;
pub mod console;
pub mod crowd;
pub mod echo;
pub mod etcd_load;
pub mod in_memory;
pub mod keyspace;
pub mod lane;
pub mod lease;
pub mod limits;
pub mod object;
pub mod rate;
pub mod router;
pub mod scale;
pub mod shard;
pub mod silence;
pub mod steady;
pub mod storm;
pub mod zookeeper;

use std::path::PathBuf;
use std::time::Duration;

use metasrv_tests::figures::Figures;
use metasrv_tests::load::{millis, node, replicas, routes, wire};

/// How large, and how patiently it is measured.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Size {
    /// Datanodes, and clients of the other servers.
    pub nodes: u64,
    /// Regions of each node where the routes stand in etcd.
    pub some: u64,
    /// Regions of each node where they do not.
    pub many: u64,
    /// How long a server is measured at a time.
    pub round: Duration,
    /// How often.
    pub rounds: usize,
    /// Total length of the rounds with one heartbeat a second.
    pub paced: Duration,
}

/// What is promised: ten thousand nodes, ten million regions.
pub const FULL: Size = Size {
    nodes: 10_000,
    some: 100,
    many: 1_000,
    round: Duration::from_secs(5),
    rounds: 5,
    paced: Duration::from_secs(15),
};

/// Whether it works.
pub const QUICK: Size = Size {
    nodes: 40,
    some: 10,
    many: 50,
    round: Duration::from_millis(200),
    rounds: 1,
    paced: Duration::from_millis(1_500),
};

impl Size {
    /// The same for so many nodes.
    pub fn with_nodes(self, nodes: u64) -> Size {
        Size { nodes, ..self }
    }
}

/// What a figure has to be.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Wanted {
    /// This, or more.
    AtLeast(f64),
    /// This, or less.
    AtMost(f64),
}

/// Prints a figure and keeps it, and says whether it is what is wanted. What a quick run yields says nothing of that.
pub fn judge(figures: &mut Figures, name: &str, value: f64, unit: &str, wanted: Wanted) {
    figures.add(name, value, unit);
    let (is_met, sign, bound) = match wanted {
        Wanted::AtLeast(bound) => (value >= bound, "at least", bound),
        Wanted::AtMost(bound) => (value <= bound, "at most", bound),
    };
    if figures.of_a_quick_run {
        return;
    }
    println!("  wanted: {sign} {bound:.3}; {}", if is_met { "met" } else { "NOT MET" });
}

/// A program of this package, which stands beside the one that runs.
pub fn program(name: &str) -> PathBuf {
    let own = std::env::current_exe().unwrap_or_else(|error| panic!("no own program: {error}"));
    own.with_file_name(name)
}

/// A count as a figure.
pub fn count(value: u64) -> f64 {
    value as f64
}
