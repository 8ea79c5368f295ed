//! Datanodes on the real SDK in a process of their own, which can be starved or killed.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::defaults::sdk::{self, Roles};
use crate::defaults::world::World;
use crate::program;
use crate::simulated::fleet_runtime;
use metasrv_tests::process::Process;

/// Interval between two checks whether the counts have changed.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// Number of datanodes that start in each of these intervals. Starting all at once would be an overload of its own.
const STARTS_PER_REPORT: usize = 10;

/// A process with datanodes. It is killed when this is dropped.
pub struct Fleet {
    pub process: Process,
}

impl Fleet {
    /// Starts the datanodes with these ids.
    pub fn start(name: &str, ids: RangeInclusive<u64>, world: &World) -> Fleet {
        let words = [
            ids.start().to_string(),
            ids.end().to_string(),
            world.addrs().join(","),
            world.is_fenced.to_string(),
        ];
        let arguments = std::iter::once("--run-as-fleet".to_owned()).chain(words);
        Fleet { process: Process::start(name, &program("bench"), arguments, world.directory.path()) }
    }

    /// Returns the last reported numbers of writable regions and of expired leases.
    pub fn counts(&self) -> (u64, u64) {
        let parse = |line: &str| {
            let (writable, expired) = line.strip_suffix(" expired")?.split_once(" writable, ")?;
            writable.parse().ok().zip(expired.parse().ok())
        };
        self.process.log().lines().rev().find_map(parse).unwrap_or_default()
    }
}

/// The main function of a fleet's process. Never returns.
///
/// Real datanodes have machines of their own. The process therefore has the priority of the servers, unlike other clients of
/// the benchmarks, and serves its datanodes in turn. Otherwise some would starve whenever the leader catches up.
pub fn run(first: &str, last: &str, replicas: &str, fences: bool) {
    fleet_runtime().build().expect("a runtime").block_on(run_datanodes(first, last, replicas, fences));
}

async fn run_datanodes(first: &str, last: &str, replicas: &str, fences: bool) {
    let id = |text: &str| text.parse().expect("a datanode's id");
    let peers: Vec<String> = replicas.split(',').map(str::to_owned).collect();
    let roles = Arc::new(Roles { needs_leases: true, fences, ..Roles::default() });
    let (mut waiting, mut datanodes) = (id(first)..=id(last), Vec::new());
    let mut reported = (0, 0);
    loop {
        tokio::time::sleep(REPORT_INTERVAL).await;
        datanodes.extend(sdk::start(waiting.by_ref().take(STARTS_PER_REPORT), &peers, &roles));
        let counts = (roles.writable.load(Ordering::Relaxed), roles.expired.load(Ordering::Relaxed));
        if std::mem::replace(&mut reported, counts) != counts {
            println!("{} writable, {} expired", counts.0, counts.1);
        }
    }
}
