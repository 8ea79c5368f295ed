//! Snapshots: the steps of docs/operate/backup.md, and what is refused.
//!
//! Method throughout: the real programs on a real etcd, `metactl` as an operator runs it, a writer for each region that goes
//! on all the time, and at the end both witnesses of two writers.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use metasrv_proto::admin::{Region, RestoreRecord};
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record;
use metasrv_store::snapshot::file;
use metasrv_store::store::{Change, Store as _, Txn};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::metactl::{self, Run, fields, sorted};
use metasrv_tests::wait::eventually;
use metasrv_tests::workload::book::Book;
use metasrv_tests::workload::intervals::Intervals;
use metasrv_tests::workload::storage::{inspect, missing};
use metasrv_tests::workload::writer::Writers;

const LONG: Duration = Duration::from_secs(30);

/// Time between two puts to a region.
const PACE: Duration = Duration::from_millis(20);

/// `metactl`, told where the store is, and not where replicas are.
async fn on_store(cluster: &Cluster, line: &str) -> Run {
    let mut command = metactl::command(line);
    command.current_dir(cluster.directory());
    match &cluster.etcd {
        Some(etcd) => command.args(["--etcd-endpoints", &etcd.endpoints().join(",")]),
        None => command.args(["--embedded", &cluster.directory().join("embedded").display().to_string()]),
    };
    metactl::run(command).await
}

/// The store's revision, and how many records do not fit.
async fn checked(cluster: &Cluster) -> (u64, usize) {
    let document = on_store(cluster, "fsck -o json").await.document();
    let findings = document["findings"].as_array().unwrap().len();
    (document["revision"].as_u64().unwrap(), findings)
}

async fn regions(cluster: &Cluster) -> BTreeMap<u64, Region> {
    let leader = cluster.leader().await;
    let regions = cluster.regions(leader.replica).await.unwrap();
    regions.into_iter().map(|region| (region.region_id, region)).collect()
}

async fn stop_replicas(cluster: &mut Cluster) {
    for replica in &mut cluster.replicas {
        replica.terminate(LONG).await;
    }
}

/// A copy of a file, spoilt.
fn spoilt(directory: &Path, from: &str, to: &str, spoil: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = std::fs::read(directory.join(from)).unwrap();
    spoil(&mut bytes);
    std::fs::write(directory.join(to), bytes).unwrap();
}

/// Goal: the drill. An older snapshot is restored: nodes that went on meanwhile see no lower term and no lower epoch, ids are not
/// given again, no region has two writers and nothing acknowledged is lost. What is damaged or would lose something is
/// refused, and changes nothing.
#[tokio::test(flavor = "multi_thread")]
#[expect(clippy::too_many_lines, reason = "the steps of the book, one after another")]
async fn the_drill_of_the_book() {
    let builder = Cluster::builder().replicas(2).datanodes(3).timing("2s", "2s", "200ms");
    let mut cluster = builder.start().await;
    cluster.connected(&[1, 2, 3]).await;
    let mut written = Vec::new();
    for node in 1..=3 {
        written.extend(cluster.create_regions(2, Some(node)).await.iter().map(|region| region.region_id));
    }
    let addrs = cluster.datanodes.iter().map(|node| (node.id, node.addr())).collect();
    let writers = Writers::start(written.clone(), &addrs, Book::open(&cluster.addrs()).unwrap());
    writers.focus(&written, PACE);
    writers.written(&written.iter().map(|region| (*region, 0)).collect()).await.unwrap();
    let saved = on_store(&cluster, "snapshot save first.snapshot -o json").await;
    let contents = "file bytes sha256 prefix installation source revision taken_at taken_by term highest_epoch last_region_id \
                    records regions nodes procedures findings";
    assert_eq!(fields(&saved.json()), sorted(contents));
    assert_eq!((saved.json()["regions"].as_u64(), saved.json()["nodes"].as_u64()), (Some(6), Some(3)));
    assert!(saved.said.contains("reading all records under /metasrv"), "{saved:?}");

    // Time goes on: regions are created, moved and dropped, leaders change.
    let later: Vec<u64> =
        cluster.create_regions(3, None).await.iter().map(|region| region.region_id).collect();
    let before = regions(&cluster).await;
    let moved = written[0];
    let target = before[&moved].node_id % 3 + 1;
    let migrated =
        metactl::on(&cluster, &format!("region migrate {moved} --to {target} --wait --timeout 25s")).await;
    assert_eq!(migrated.code, 0, "{migrated:?}");
    for _ in 0..2 {
        // Whoever handed over stands in the queue again in a moment.
        eventually(LONG, "leadership is handed over", async || {
            let handed = metactl::on(&cluster, "leader transfer -o json").await;
            if handed.code == 0 { Ok(()) } else { Err(handed.said) }
        })
        .await;
    }
    let leader = cluster.leader().await;
    cluster.all_writable(9, LONG).await;
    let seen = regions(&cluster).await;
    assert!(seen[&moved].epoch > before[&moved].epoch);

    let refused = on_store(&cluster, "snapshot restore first.snapshot --replace --yes").await;
    refused.fails(5, &["metasrv-", "nothing was changed", "Stop all replicas"]);
    stop_replicas(&mut cluster).await;
    let (revision, findings) = checked(&cluster).await;
    assert_eq!(findings, 0);
    let directory = cluster.directory().to_owned();
    spoilt(&directory, "first.snapshot", "cut", |bytes| bytes.truncate(bytes.len() - 7));
    spoilt(&directory, "first.snapshot", "flipped", |bytes| *bytes.last_mut().unwrap() ^= 1);
    spoilt(&directory, "first.snapshot", "other", |bytes| bytes[0] = b'M');
    for (line, code, part) in [
        ("cut --replace --yes", 1, "truncated"),
        ("flipped --replace --yes", 1, "sha256"),
        ("other --replace --yes", 1, "not a snapshot"),
        ("absent --replace --yes", 4, "absent"),
        ("first.snapshot", 5, "not empty"),
        ("first.snapshot --replace", 2, "--yes"),
    ] {
        on_store(&cluster, &format!("snapshot restore {line}")).await.fails(code, &[part]);
    }
    assert_eq!(checked(&cluster).await.0, revision, "what is refused changes nothing");

    let reason = "snapshot restore first.snapshot --replace --yes --reason drill -o json";
    let restored = on_store(&cluster, reason).await;
    let names = "file sha256 prefix records terms_above epoch region_ids_above procedures_left_out resumed \
                 changed_keyspaces not_compared";
    assert_eq!(fields(&restored.json()), sorted(names), "{restored:?}");
    assert!(restored.said.contains("Start the replicas"), "{restored:?}");
    assert_eq!(checked(&cluster).await.1, 0);
    let (above, epoch) =
        (restored.json()["terms_above"].as_u64().unwrap(), restored.json()["epoch"].as_u64().unwrap());
    assert!(above > leader.term);

    // In each earlier handover, a datanode may rightly have rejected a late response.
    let rejections = |cluster: &Cluster| {
        let logs = cluster.datanodes.iter().map(|node| node.process().log());
        logs.map(|log| log.matches("rejected a response from a deposed leader").count()).collect::<Vec<_>>()
    };
    let rejected_before = rejections(&cluster);
    for index in 0..2 {
        // The short lease has shortened the restore. From here on, a busy host must cause no election.
        cluster.replicas[index].set_flag("--etcd-lease-ttl", "10s");
        cluster.start_replica(index);
    }
    let next = cluster.leader_after(above).await;
    cluster.all_writable(6, LONG).await;
    writers.written(&written.iter().map(|region| (*region, seen[region].epoch)).collect()).await.unwrap();
    let back = regions(&cluster).await;
    assert_eq!(back.keys().collect::<Vec<_>>(), written.iter().collect::<Vec<_>>());
    assert_eq!(back[&moved].node_id, before[&moved].node_id, "the snapshot says where it is");
    assert!(
        back.values().all(|region| region.epoch >= epoch && region.epoch > seen[&region.region_id].epoch)
    );
    let new = cluster.create_regions(2, None).await;
    let highest = later.iter().chain(&written).copied().max().unwrap();
    assert!(new.iter().all(|region| region.region_id > highest), "{new:?}");
    cluster.all_writable(8, LONG).await;
    assert!(metactl::on(&cluster, "fsck -o json").await.json()["findings"].as_array().unwrap().is_empty());
    let told = metactl::on(&cluster, "events -o json").await.rows();
    let restore = told.iter().find(|event| event["kind"] == "store_restored").unwrap();
    assert!(restore["why"].as_str().unwrap().ends_with("drill"), "{restore}");
    assert_eq!(cluster.leader().await, next, "nobody outranks it");

    assert_eq!(rejections(&cluster), rejected_before, "no datanode sees a lower term");
    for replica in &cluster.replicas {
        assert!(!replica.process().log().contains("the store was rolled back"), "{}", replica.name);
    }
    let lost = writers.check(&writers.regions()).await.unwrap();
    assert!(lost.is_empty(), "{lost:?}");
    let told = writers.stop().await;
    let mut intervals = Intervals::default();
    let files: Vec<_> = cluster
        .datanodes
        .iter()
        .map(|node| directory.join(format!("datanode-{}.intervals", node.id)))
        .collect();
    intervals.read(&files).unwrap();
    assert!(intervals.writes() > 0);
    assert_eq!(intervals.overlapping(), Vec::<String>::new());
    cluster.datanodes.clear();
    assert_eq!(missing(&inspect(&directory.join("regions")).unwrap(), &told).unwrap(), Vec::<String>::new());
}

/// Goal: a restore that was broken off keeps everybody from leading, and says so; run again, it goes on. Method: it is killed by its
/// own deadline while it waits; a replica is started; it is run to its end.
#[tokio::test(flavor = "multi_thread")]
async fn nobody_leads_a_store_that_is_half_restored() {
    let mut cluster = Cluster::builder().datanodes(1).timing("2s", "2s", "200ms").start().await;
    cluster.connected(&[1]).await;
    cluster.create_regions(2, None).await;
    on_store(&cluster, "snapshot save a.snapshot -o json").await.json();
    stop_replicas(&mut cluster).await;
    // A restore is too quick to interrupt, so write the mark with which it begins.
    let digest = file::read(&cluster.directory().join("a.snapshot")).unwrap().1.to_vec();
    let value = record::encode(&RestoreRecord { digest, ..RestoreRecord::default() });
    let changes = vec![Change::Put { key: Keys::new("/metasrv").restore_mark(), value }];
    let store = metasrv_tests::space::store(cluster.etcd.as_ref().unwrap());
    store.commit(Txn { compares: Vec::new(), changes }).await.unwrap();
    let found = on_store(&cluster, "fsck -o json").await;
    assert_eq!(found.code, 10);
    assert!(found.data.contains("a snapshot restore has not finished"), "{found:?}");
    on_store(&cluster, "snapshot save b.snapshot").await.fails(5, &["not finished"]);

    cluster.start_replica(0);
    cluster.replicas[0].process().wait_for_log("a snapshot restore has not finished").await;
    stop_replicas(&mut cluster).await;
    let done = on_store(&cluster, "snapshot restore a.snapshot -o json").await;
    assert_eq!(done.json()["resumed"], true, "{done:?}");
    cluster.start_replica(0);
    cluster.all_writable(2, LONG).await;
}

/// Goal: an embedded store moves to another directory, and to etcd under another prefix. Method: both, and a replica on each.
#[tokio::test(flavor = "multi_thread")]
async fn an_embedded_store_is_saved_and_restored_elsewhere() {
    let mut cluster = Cluster::builder().etcd(0).datanodes(1).timing("2s", "2s", "200ms").start().await;
    cluster.connected(&[1]).await;
    cluster.create_regions(2, None).await;
    on_store(&cluster, "snapshot save a.snapshot")
        .await
        .fails(1, &["another process has the store open", "Stop the replica"]);
    stop_replicas(&mut cluster).await;
    on_store(&cluster, "snapshot save a.snapshot -o json").await.json();
    let absent = metactl::bare("snapshot save a.snapshot --embedded /nonexistent/dir").await;
    absent.fails(4, &["/nonexistent/dir", "no embedded store"]);

    let file = cluster.directory().join("a.snapshot");
    let shown = metactl::bare(&format!("snapshot show {} -o json", file.display())).await.json();
    assert_eq!((shown["source"].as_str(), shown["regions"].as_u64()), (Some("embedded"), Some(2)));
    let poured = on_store(&cluster, "snapshot save -").await;
    assert!(poured.data.starts_with("metasrv-snapshot: 1\n") && poured.said.contains("SHA256"), "{poured:?}");
    let old = cluster.directory().join("embedded");
    std::fs::rename(&old, cluster.directory().join("old")).unwrap();
    on_store(&cluster, "snapshot restore a.snapshot -o json").await.json();
    cluster.start_replica(0);
    cluster.all_writable(2, LONG).await;

    let etcd = metasrv_tests::etcd::Etcd::start(1, cluster.directory()).await;
    let line = format!(
        "snapshot restore {} --prefix /moved --etcd-endpoints {} -o json",
        file.display(),
        etcd.endpoints().join(",")
    );
    assert_eq!(metactl::bare(&line).await.json()["prefix"], "/moved");
    let line = format!("fsck --prefix /moved --etcd-endpoints {} -o json", etcd.endpoints().join(","));
    assert!(metactl::bare(&line).await.json()["findings"].as_array().unwrap().is_empty());
}

/// Goal: a restore and its dry run name the keyspaces that changed after the snapshot. Method: five keyspaces, of which one stays as it is.
#[tokio::test(flavor = "multi_thread")]
async fn a_restore_names_the_keyspaces_that_changed() {
    let mut cluster = Cluster::builder().datanodes(1).timing("2s", "2s", "200ms").start().await;
    cluster.connected(&[1]).await;
    let keyspace = async |line: &str| {
        let run = metactl::on(&cluster, &format!("keyspace {line} --timeout 25s")).await;
        assert_eq!(run.code, 0, "{run:?}");
    };
    for name in ["gone", "joined", "same", "cut"] {
        keyspace(&format!("create {name} --range --at m --wait")).await;
    }
    on_store(&cluster, "snapshot save a.snapshot -o json").await.json();
    for line in
        ["drop gone --yes", "merge joined --at m --wait", "split cut --at t --wait", "create new --range"]
    {
        keyspace(line).await;
    }
    let expected = serde_json::json!([
        { "name": "cut", "changes": ["split"], "regions_in_snapshot": 2, "regions_in_store": 3 },
        { "name": "gone", "changes": ["dropped"], "regions_in_snapshot": 2, "regions_in_store": 0 },
        { "name": "joined", "changes": ["merged"], "regions_in_snapshot": 2, "regions_in_store": 1 },
        { "name": "new", "changes": ["created"], "regions_in_snapshot": 0, "regions_in_store": 1 },
    ]);
    let plan = on_store(&cluster, "snapshot restore a.snapshot --replace --dry-run -o json").await.json();
    assert_eq!((&plan["dry_run"], &plan["changed_keyspaces"]), (&true.into(), &expected), "{plan:#}");
    let plan = on_store(&cluster, "snapshot restore a.snapshot --replace --dry-run").await.data;
    assert!(plan.contains("4 keyspaces changed") && plan.contains("joined    merged"), "{plan}");

    let (file, absent) = (cluster.directory().join("a.snapshot"), cluster.directory().join("absent"));
    for store in [String::new(), format!("--embedded {}", absent.display())] {
        let line = format!("snapshot restore {} --dry-run -o json {store}", file.display());
        let plan = metactl::bare(&line).await.json();
        assert!(plan["changed_keyspaces"].is_null() && plan["not_compared"].is_string(), "{plan:#}");
    }
    assert!(!absent.exists(), "a dry run creates no store");

    stop_replicas(&mut cluster).await;
    let restored = on_store(&cluster, "snapshot restore a.snapshot --replace --yes -o json").await;
    assert_eq!(restored.json()["changed_keyspaces"], expected);
    assert!(restored.said.trim_end().ends_with("`metactl status` shows the result."), "{restored:?}");
}
