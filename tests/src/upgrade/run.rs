//! `make test-upgrade`, step by step: both mixtures, then a rolling upgrade under load.

use std::time::Duration;

use super::calls::Calls;
use super::load::{Load, Met, PROCESSES};
use super::user::User;
use super::{accounts, bucket, mixed, ranges, rolling, sidecars};
use crate::binaries::Programs;
use crate::cluster::Cluster;
use crate::figures::Figures;

/// Datanodes on the SDK, and datanodes that are processes.
const NODES: (u64, u64) = (20, 4);

/// Everything. Panics where a step does not come to its end, or something is disturbed.
pub async fn run(old: &Programs, new: &Programs, figures: &mut Figures) {
    let mut tally = Tally::default();
    println!("splits and merges beside the old version");
    ranges::run(old, new).await;
    println!("a sidecar beside the old version");
    sidecars::run(old, new).await;
    println!("the shard layer beside the old version");
    accounts::run(old, new).await;
    println!("a bucket beside the old version");
    bucket::run(old, new).await;
    println!("a leader of the old version, followers of the new one");
    tally.calls(&mixed::run(old, new).await);
    println!("a leader of the new version, followers of the old one");
    tally.calls(&mixed::run(new, old).await);
    let mut upgrades = Vec::new();
    for switch in ["off", "on"] {
        println!("a rolling upgrade under load, from fencing {switch}");
        let met = upgrade(old, new, switch, &mut tally).await;
        tally.met(&met);
        upgrades.push(met);
    }
    tally.figures(figures);
    upgrades.iter().for_each(Met::assert_undisturbed);
    assert!(tally.failed.is_empty(), "{:#?}", tally.failed);
}

async fn upgrade(old: &Programs, new: &Programs, switch: &str, tally: &mut Tally) -> Met {
    let builder = Cluster::builder().etcd(3).replicas(3).programs(std::slice::from_ref(old));
    let mut cluster = builder.start().await;
    for id in 1..=NODES.1 {
        cluster.start_datanode(PROCESSES + id);
    }
    cluster.connected(&Vec::from_iter(PROCESSES + 1..=PROCESSES + NODES.1)).await;
    User::new(old, &cluster.addrs()).metactl(&format!("fencing {switch}")).await;
    // With its switch on, the release refuses the datanodes on the SDK, which name no storage.
    let load = Load::start(&cluster, if switch == "on" { 0 } else { NODES.0 }).await;
    rolling::replicas(&mut cluster, new).await;
    load.settled().await;
    rolling::etcd(&mut cluster).await;
    let met = load.end(&cluster).await;
    // Regions move now, because an operator says so: the load is over.
    let mut calls = Calls::to(&cluster);
    rolling::datanodes(&mut cluster, new, &mut calls).await;
    tally.calls(&calls);
    let kinds = User::new(new, &cluster.addrs()).metactl("fencing show").await;
    assert_eq!(kinds["fencing_storages"], 1, "{kinds}");
    met
}

/// What all steps came to.
#[derive(Default)]
struct Tally {
    made: u64,
    failed: Vec<String>,
    read_only: usize,
    moved: usize,
    lost: usize,
    put_gap: Duration,
    heartbeat_gap: Duration,
}

impl Tally {
    fn calls(&mut self, calls: &Calls) {
        self.made += calls.count();
        self.failed.extend_from_slice(calls.failed());
    }

    fn met(&mut self, met: &Met) {
        self.made += met.calls;
        self.failed.extend_from_slice(&met.failed);
        self.read_only += met.read_only;
        self.moved += met.moved;
        self.lost += met.lost.len();
        self.put_gap = self.put_gap.max(met.put_gap);
        self.heartbeat_gap = self.heartbeat_gap.max(met.heartbeat_gap);
    }

    fn figures(&self, figures: &mut Figures) {
        let count = |number: usize| u32::try_from(number).map_or(f64::INFINITY, f64::from);
        let millis = |time: Duration| (time.as_secs_f64() * 1e3).round();
        figures.add("rolling_restart_readonly_regions", count(self.read_only), "regions");
        figures.add("upgrade_failed_calls", count(self.failed.len()), "calls");
        figures.add("upgrade_calls", u32::try_from(self.made).map_or(f64::INFINITY, f64::from), "calls");
        figures.add("upgrade_moved_regions", count(self.moved), "regions");
        figures.add("upgrade_lost_puts", count(self.lost), "puts");
        figures.add("upgrade_put_gap_ms", millis(self.put_gap), "ms");
        figures.add("upgrade_heartbeat_gap_ms", millis(self.heartbeat_gap), "ms");
    }
}
