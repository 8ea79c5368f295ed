//! `make bench` works: each part runs once with `--quick`, which fails where an answer is not what it has to be. What it measures is
//! measured without a test beside it.

use std::path::Path;
use std::time::Duration;

use metasrv_bench::zookeeper;
use metasrv_tests::process::Process;
use serde_json::Value;

/// Runs these parts, and checks that each figure is printed and in the file.
async fn figures_of(parts: &str, names: impl IntoIterator<Item = &str>) -> Value {
    let directory = tempfile::tempdir().unwrap();
    // Asking for a program builds what is missing, so that the command does not.
    metasrv_tests::binaries::binary("metasrv");
    let file = format!("bench-{parts}");
    let arguments = ["--quick", "--only", parts, "--name", &file];
    let mut process =
        Process::start("bench", Path::new(env!("CARGO_BIN_EXE_bench")), arguments, directory.path());
    let status = process.ended(Duration::from_secs(if parts == "object" { 220 } else { 110 })).await;
    let printed = process.log();
    assert!(status.success(), "{printed}");
    let file = metasrv_tests::binaries::target_directory().join(format!("figures/{file}.json"));
    let figures: Value = serde_json::from_str(&std::fs::read_to_string(&file).unwrap()).unwrap();
    std::fs::remove_file(file).unwrap();
    for name in names {
        assert!(printed.contains(&format!("figure {name} ")), "{name} is not printed:\n{printed}");
        assert!(figures[name].is_number(), "{name} is not in the file: {figures}");
    }
    figures
}

/// Goal: nodes of the load generator are leased all of their regions by each answer. ZooKeeper takes part where it is installed.
#[tokio::test(flavor = "multi_thread")]
async fn heartbeats_are_measured_beside_an_echo_etcd_and_zookeeper() {
    let names = [
        "rate_vs_echo_100",
        "rate_vs_echo_1000",
        "region_renewals_per_s",
        "cpu_vs_etcd_keepalive",
        "request_bytes",
        "response_bytes",
        "kib_per_node",
        "kib_per_node_beside_echo",
        "bytes_per_region",
        "churn_rate_vs_steady",
        "etcd_txns_per_s",
        "lane_single_cpu_us",
        "lane_single_vs_udp_echo",
        "lane_single_cpu_vs_etcd_keepalive",
    ];
    let zookeeper = zookeeper::is_installed().map(|()| "cpu_vs_zookeeper_ping").ok();
    figures_of("steady", names.into_iter().chain(zookeeper)).await;
}

/// Goal: simulated datanodes and those on the SDK are measured in both modes, and the loss of the leader moves no region.
#[tokio::test(flavor = "multi_thread")]
async fn the_default_settings_are_measured() {
    let names = [
        "default_node_cpu_vs_etcd_keepalive",
        "fenced_node_cpu_vs_etcd_keepalive",
        "default_cpu_growth_at_10x",
        "default_expired_leases",
        "etcd_bytes_per_busy_node_s",
        "etcd_bytes_per_idle_node_s",
    ];
    assert_eq!(figures_of("defaults", names).await["default_false_failovers"], 0);
}

/// Goal: starved replicas move only the regions of the killed datanode. The benchmark fails if a count misses its bound.
#[tokio::test(flavor = "multi_thread")]
async fn an_overload_is_measured() {
    figures_of("overload", ["overload_false_failovers", "overload_leader_changes", "overload_recovery_s"])
        .await;
}

/// Goal: a silent node is suspected, and bad datagrams move nothing.
#[tokio::test(flavor = "multi_thread")]
async fn silence_and_a_bad_network_are_measured() {
    let figures = figures_of("silence,lossy", ["silence_noticed_ms", "lossy_missed_leases"]).await;
    assert_eq!(figures["lossy_moved_regions"], 0);
}

/// Goal: a leader that is killed is followed by one that knows every route.
#[tokio::test(flavor = "multi_thread")]
async fn the_loss_of_a_leader_is_measured() {
    let names = [
        "storm_all_leased_ms",
        "storm_read_only_regions",
        "takeover_1m_routes_ms",
        "cold_start_1m_routes_ms",
    ];
    figures_of("storm", names).await;
}

/// Goal: a replica loads its routes with and without a keyspace.
#[tokio::test(flavor = "multi_thread")]
async fn keyspaces_are_measured() {
    figures_of("keyspace", ["keyspace_start_ratio", "keyspace_memory_ratio", "load_peak_vs_rest"]).await;
}

/// Goal: one leader holds all streams without a missed lease.
#[tokio::test(flavor = "multi_thread")]
async fn held_streams_and_changes_of_leader_are_measured() {
    let names = ["held_streams", "missed_leases", "leader_kill_takeover_ms", "leader_term_gap_ms"];
    let figures = figures_of("streams,leaders", names).await;
    assert_eq!(figures["held_streams"], 40);
    assert_eq!(figures["missed_leases"], 0);
}

/// Goal: every figure of regions on a bucket is measured, and no acknowledged put is lost meanwhile.
#[tokio::test(flavor = "multi_thread")]
async fn regions_on_a_bucket_are_measured() {
    if metasrv_tests::object::s3::is_missing() {
        return;
    }
    let names = [
        "object_puts_vs_bare_engine",
        "object_lone_put_vs_one_request",
        "object_puts_during_backup_vs_idle",
        "object_second_backup_bytes_vs_first",
        "object_failover_1gib_vs_empty",
        "object_split_1gib_vs_empty",
        "object_resident_mib_at_4gib",
        "object_stored_over_live",
        "object_idle_requests_per_region_hour",
    ];
    figures_of("object", names).await;
}

/// Goal: the shard layer is measured against plain SQL, and loses no deposit meanwhile.
#[tokio::test(flavor = "multi_thread")]
async fn the_shard_layer_is_measured() {
    let names = [
        "shard_writes_vs_plain_sql",
        "shard_strict_reads_vs_plain_sql",
        "shard_bounded_reads_vs_plain_sql",
        "shard_writes_vs_one_statement",
        "shard_goodput_at_5x_overload",
    ];
    figures_of("shard", names).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sidecar_is_measured() {
    figures_of(
        "sidecar",
        ["sidecar_hop_cpu_vs_nginx", "sidecar_message_cpu_vs_nginx", "sidecar_app_kill_vs_lease"],
    )
    .await;
}

/// Goal: datanodes that share connections keep their leases through the loss of the leader, and open the regions of dead ones.
#[tokio::test(flavor = "multi_thread")]
async fn a_large_fleet_is_measured() {
    let figures = figures_of("fleet", ["fleet_leader_cores", "fleet_status_s", "fleet_failover_s"]).await;
    assert_eq!((&figures["fleet_datanodes"], &figures["fleet_false_failovers"]), (&60.into(), &0.into()));
}
