//! Reports about replicas are true now or carry their age, and `doctor` ends with the cure of the root cause.

use std::time::Duration;

use futures_util::future::join_all;
use metasrv_proto::admin::ListMembersRequest;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::metactl::{Run, bare, on};
use metasrv_tests::replica::Replica;
use metasrv_tests::wait::eventually;

const LONG: Duration = Duration::from_secs(40);

/// Starts replicas with short leases.
async fn start(replicas: usize, datanodes: usize) -> Cluster {
    Cluster::builder().replicas(replicas).datanodes(datanodes).timing("2s", "2s", "200ms").start().await
}

/// Runs a command against one address until it exits with `code` and prints all `parts`. Line breaks are ignored.
async fn prints(addr: &str, line: &str, code: i32, parts: &[&str]) -> Run {
    eventually(LONG, line, async || {
        let run = bare(&format!("{line} --metasrv {addr}")).await;
        let text = run.data.split_whitespace().collect::<Vec<_>>().join(" ");
        let is_shown = run.code == code && parts.iter().all(|part| text.contains(part));
        if is_shown { Ok(run) } else { Err(format!("{run:?}")) }
    })
    .await
}

/// Goal: no tool names a leader while etcd is paused. Method: every report about the leader, on every replica.
#[tokio::test(flavor = "multi_thread")]
async fn no_report_names_a_leader_while_etcd_is_paused() {
    let cluster = start(2, 0).await;
    cluster.etcd.as_ref().unwrap().pause_member(0);
    for replica in &cluster.replicas {
        let list = eventually(LONG, "the list is stale", async || {
            let list = replica.admin().list_members(ListMembersRequest {}).await.unwrap().into_inner();
            if list.age_ms >= 3_000 { Ok(list) } else { Err(format!("{list:?}")) }
        })
        .await;
        assert!(list.members.iter().all(|member| member.role == "follower" && member.term == 0), "{list:?}");
        let ready = replica.http("/readyz?verbose").await.unwrap();
        assert!(ready.status == 503 && ready.body.contains("[failed] leader: no leader is known"), "{ready}");
        assert!(!ready.body.contains("leads"), "{ready}");
    }
    let table = on(&cluster, "member list").await;
    assert!(
        table.data.matches("standby").count() == 2 && table.data.contains("This list is stale"),
        "{table:?}"
    );
    let rows = on(&cluster, "member list -o json").await.rows();
    assert!(
        rows.iter().all(|row| row["role"] == "follower" && row["age_ms"].as_u64() >= Some(3_000)),
        "{rows:?}"
    );
    let leader = on(&cluster, "leader show").await;
    assert!(leader.code == 10 && leader.data.is_empty(), "{leader:?}");
    assert!(on(&cluster, "status -o json").await.document()["leader"].is_null());

    cluster.etcd.as_ref().unwrap().resume_member(0);
    prints(&cluster.addrs()[0], "member list -o jsonl", 0, &["\"role\":\"leader\"", "\"age_ms\":0"]).await;
    prints(&cluster.addrs()[0], "doctor", 0, &["0 faults"]).await;
}

/// Goal: one address is enough to find a dead replica, and the finding ends with its cure. Method: a standby and
/// then the leader are killed; one returns, and a replica with a new name replaces the other.
#[tokio::test(flavor = "multi_thread")]
async fn doctor_finds_missing_replicas_through_one_address() {
    let mut cluster = start(3, 0).await;
    let leader = cluster.leader().await.replica;
    let (standby, survivor) = ((leader + 1) % 3, (leader + 2) % 3);
    let addr = cluster.replicas[survivor].addr();
    let [standby_gone, leader_gone] = [standby, leader].map(|index| {
        format!("{} at {} is missing", cluster.replicas[index].name, cluster.replicas[index].addr())
    });

    cluster.replicas[standby].kill();
    prints(&addr, "doctor", 10, &[&standby_gone, "1 fault", "DO Start the replica again"]).await;
    prints(&addr, "member list", 0, &[&standby_gone]).await;
    cluster.replicas[leader].kill();
    prints(&addr, "doctor", 10, &[&standby_gone, &leader_gone, "1 fault"]).await;

    cluster.start_replica(leader);
    let endpoints = cluster.etcd.as_ref().unwrap().endpoints().join(",");
    let mut renamed = Replica::new("renamed", vec!["--etcd-endpoints".to_owned(), endpoints]);
    renamed.start(cluster.directory());
    let cured = prints(&addr, "doctor", 0, &["0 faults"]).await;
    assert!(!cured.data.contains("missing"), "{cured:?}");
}

/// Goal: an emptied etcd is one fault, and its cures are last. Method: the printed command restores a snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn doctor_reduces_an_emptied_etcd_to_one_fault_and_its_cure() {
    let mut cluster = start(2, 1).await;
    cluster.connected(&[1]).await;
    cluster.create_regions(2, None).await;
    cluster.all_writable(2, LONG).await;
    let (file, data) = (cluster.directory().join("a.snapshot"), cluster.directory().join("etcd-0.data"));
    let endpoints = cluster.etcd.as_ref().unwrap().endpoints().join(",");
    let saved = bare(&format!("snapshot save {} --etcd-endpoints {endpoints}", file.display())).await;
    assert_eq!(saved.code, 0, "{saved:?}");
    for replica in &cluster.replicas {
        eventually(LONG, "the replica knows its installation", async || {
            let ready = replica.http("/readyz?verbose").await?;
            let line = ready.body.lines().find(|line| line.contains("installation:")).unwrap_or_default();
            let id = line.rsplit(' ').next().unwrap_or_default();
            u64::from_str_radix(id, 16).map_err(|_| ready.to_string())
        })
        .await;
    }
    let etcd = cluster.etcd.as_mut().unwrap();
    etcd.kill_member(0);
    std::fs::remove_dir_all(data).unwrap();
    etcd.start_member(0);
    etcd.ready().await;

    let doctor = prints(&cluster.addrs()[0], "doctor", 10, &["BAD installation_missing", "1 fault,"]).await;
    assert!(doctor.data.starts_with("BAD") && doctor.said.is_empty(), "{doctor:?}");
    assert_eq!(doctor.data.lines().last().unwrap().trim(), "metactl recover");
    let screen = doctor.data.split_whitespace().collect::<Vec<_>>().join(" ");
    let restore =
        screen.split('`').find(|it| it.starts_with("metactl snapshot restore FILE")).expect(&screen);
    let restore = restore.replace("metactl ", "").replace("FILE", &file.display().to_string());
    for replica in &mut cluster.replicas {
        replica.terminate(LONG).await;
    }
    let restored = bare(&format!("{restore} --yes")).await;
    assert_eq!(restored.code, 0, "{restored:?}");
    (0..2).for_each(|index| cluster.start_replica(index));
    prints(&cluster.addrs()[0], "doctor", 0, &["0 faults"]).await;
}

/// Goal: the kind of the storage and the commit are shown. Method: status, `doctor` and `member list` of an embedded replica.
#[tokio::test(flavor = "multi_thread")]
async fn the_storage_and_the_commit_are_reported() {
    let cluster = Cluster::builder().etcd(0).datanodes(1).start().await;
    cluster.connected(&[1]).await;
    let (replica, addr) = (&cluster.replicas[0], &cluster.addrs()[0]);
    let fencing = replica.status().await.unwrap().fencing.unwrap();
    assert_eq!(fencing.fencing_storages + fencing.leased_storages, 1, "{fencing:?}");
    prints(addr, "doctor", 0, &["fencing: Storage", "port_probe: datanode 1"]).await;

    let member = on(&cluster, "member list -o json").await.rows().remove(0);
    let commit = member["commit"].as_str().unwrap();
    let version = metasrv_settings::build::format_version(member["version"].as_str().unwrap(), commit);
    assert!(bare("--version").await.data.trim_end().ends_with(&version), "{member}");
    prints(addr, "member list", 0, &["COMMIT", commit]).await;
    let has_commit = |line: &str| line.contains("serving") && line.contains(commit);
    replica.process().wait_until_log("its commit", |log| log.lines().any(has_commit)).await;
}

/// Goal: a wrong address gets its cause and a cure. Method: the other ports of a cluster, and a dead replica's port.
#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_address_is_explained() {
    let mut cluster = start(2, 0).await;
    cluster.replicas[1].kill();
    let mistakes = [
        (cluster.replicas[0].http_addr(), "serves HTTP, not gRPC", "gRPC port"),
        (cluster.etcd.as_ref().unwrap().addr(0), "another gRPC service", "gRPC port"),
        (cluster.replicas[1].addr(), "nothing listens", "Start a replica"),
    ];
    join_all(mistakes.map(async |(addr, cause, cure)| {
        for line in ["status", "node drain 2"] {
            let run = bare(&format!("{line} --metasrv {addr} --timeout 4s")).await;
            run.fails(3, &[&addr, cause, cure]);
            assert_eq!(run.said.lines().count(), 2, "{run:?}");
        }
        bare(&format!("status -o wide --metasrv {addr}")).await.fails(3, &[cause, "Details: "]);
    }))
    .await;
}
