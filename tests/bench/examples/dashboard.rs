//! `make dashboard-picture`: a cluster that something happens to, a Prometheus that scrapes it, and a picture of the dashboard.
//!
//! Everything is done that an operator may do or meet, so that panels have something to show: a transfer, a migration, a drain,
//! a leader that is killed, a datanode that is killed. tools/dashboard-picture.py draws.

use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::{Duration, SystemTime};

use clap::Parser;
use metasrv_proto::admin::MigrateRegionRequest;
use metasrv_tests::binaries::Programs;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::manifests::tools::top;
use metasrv_tests::observe::prometheus::Prometheus;
use metasrv_tests::replica::Replica;
use metasrv_tests::upgrade::calls::Calls;
use metasrv_tests::upgrade::load::{Load, PROCESSES};
use metasrv_tests::upgrade::rolling;

/// Between two happenings: what one does is seen by itself.
const APART: Duration = Duration::from_secs(20);

/// Regions of a datanode that is killed wait for its lease.
const LEASE: Duration = Duration::from_secs(10);

#[derive(Parser)]
#[command(about = "Draws a picture of the dashboard from a cluster that something happens to")]
struct Options {
    /// A Python with matplotlib
    #[arg(long)]
    python: PathBuf,
    /// Where the picture goes
    #[arg(long, default_value = "docs/dashboard.png")]
    out: PathBuf,
}

#[tokio::main]
async fn main() -> ExitCode {
    let options = Options::parse();
    let mut cluster = Cluster::builder().etcd(3).replicas(3).start().await;
    let targets: Vec<String> = cluster.replicas.iter().map(Replica::http_addr).collect();
    let prometheus = Prometheus::start(&targets, cluster.directory());
    let since = SystemTime::now();
    for id in 1..=3 {
        cluster.start_datanode(PROCESSES + id);
    }
    let load = Load::start(&cluster, 6).await;
    tokio::time::sleep(APART).await;
    happen(&mut cluster).await;
    tokio::time::sleep(LEASE).await;
    let unix = |time: SystemTime| time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
    let until = unix(SystemTime::now());
    drop(load);
    let drawn = Command::new(&options.python)
        .arg(top().join("tools/dashboard-picture.py"))
        .arg("--dashboard")
        .arg(top().join("deploy/grafana/metasrv.json"))
        .args([
            "--prometheus",
            prometheus.addr(),
            "--from",
            &unix(since).to_string(),
            "--to",
            &until.to_string(),
        ])
        .args(["--what", WHAT])
        .arg("--out")
        .arg(top().join(&options.out))
        .status();
    match drawn {
        Ok(status) if status.success() => ExitCode::SUCCESS,
        other => {
            eprintln!("error: no picture was drawn: {other:?}");
            ExitCode::FAILURE
        }
    }
}

const WHAT: &str = "3 replicas on 3 etcd, 9 datanodes of 4 regions, admin calls one after another; a leadership transfer, a migration, \
                    a drain, a leader killed, a datanode killed, a rolling restart.";

/// One thing after another.
async fn happen(cluster: &mut Cluster) {
    let mut calls = Calls::to(cluster);
    let (admin, operations) = (calls.client.admin(), calls.client.operations());
    calls.made("transfer leadership", admin.transfer_leadership("", "a picture")).await;
    tokio::time::sleep(APART).await;
    let regions = admin.list_regions(Some(PROCESSES + 1)).await.map(|list| list.regions).unwrap_or_default();
    for region in regions.iter().take(2) {
        let reason = "a picture".to_owned();
        let request =
            MigrateRegionRequest { region_id: region.region_id, to_node: Some(PROCESSES + 2), reason };
        calls.made("migrate a region", operations.migrate_region(request)).await;
    }
    tokio::time::sleep(APART).await;
    rolling::drain(cluster, &mut calls, PROCESSES + 2).await;
    rolling::cordon(&mut calls, PROCESSES + 2, false).await;
    tokio::time::sleep(APART).await;
    let leader = cluster.leader().await;
    cluster.replicas[leader.replica].kill();
    cluster.leader_after(leader.term).await;
    cluster.start_replica(leader.replica);
    tokio::time::sleep(APART).await;
    if let Some(process) = cluster.datanode(PROCESSES + 3).process.take() {
        process.kill();
    }
    tokio::time::sleep(LEASE).await;
    cluster.start_datanode(PROCESSES + 3);
    tokio::time::sleep(APART).await;
    rolling::replicas(cluster, &Programs::default()).await;
    tokio::time::sleep(APART).await;
}
