//! Sidecars in a cluster: the kinds of storages, automatic ids, certificates and quarantine.

use std::collections::BTreeSet;

use metasrv_core::automatic_id;
use metasrv_proto::admin::RegionStorage;
use metasrv_proto::meta::NodeInfo;
use metasrv_tests::binaries::binary;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::http::get;
use metasrv_tests::metactl;
use metasrv_tests::node::{HeartbeatStream, Identity};
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;
use metasrv_tests::secured::channel;
use metasrv_tests::sidecar::{Apps, seconds};
use metasrv_tests::wait::eventually;
use metasrv_tls::{ClientTls, OwnCertificate, TlsFiles};
use rustix::process::Signal;
use serde_json::{Value, json};
use tonic::Code;

use super::{LONG, ROUTE, Site, WORK};

/// Waits until the storage `jobs` has this kind.
async fn has_kind(site: &Site, kind: &str) {
    eventually(LONG, kind, async || {
        let shown = site.metactl("fencing show -o json").await.json();
        let mut storages = shown["storages"].as_array().unwrap().iter();
        if storages.any(|it| it["id"] == "jobs" && it["kind"] == kind) { Ok(()) } else { Err(shown) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_storage_has_its_own_kind() {
    let mut site = Site::on(Cluster::steady().replicas(2).datanodes(1).start().await, "");
    site.cluster.connected(&[1]).await;
    let plain = site.apps.start("--work --regions 4").await;
    site.cluster.all_writable(4, LONG).await;
    let regions = site.cluster.regions(0).await.unwrap();
    assert!(
        regions.iter().all(|region| region.node_id == plain.id),
        "the key-value store got one: {regions:?}"
    );
    has_kind(&site, "leases").await;
    site.cluster.datanode(1).process().wait_for_log("until_refused=true").await;
    site.metactl("leader transfer").await;
    site.cluster.all_writable(4, LONG).await;
    site.shows("status", "jobs uses leases").await;

    // A sidecar that fences keeps the lease rules until the last other one has left.
    let fenced = site.apps.start("--work --allow-overlap").await;
    site.metactl(&format!("region migrate {} --to {} --wait", regions[0].region_id, fenced.id)).await;
    assert!(!fenced.process.log().contains("until_refused=true"));
    plain.process.terminate(LONG).await;
    has_kind(&site, "fences").await;
    fenced.process.wait_for_log("until_refused=true").await;
    let refused = site.apps.spawn("--work");
    refused.process.wait_for_log("storage jobs fences").await;

    // A killed sidecar reports no exit, so only an operator knows that it has ended.
    metactl::on(&site.cluster, "fencing release jobs").await.fails(5, &["is connected"]);
    fenced.process.kill();
    eventually(LONG, "the storage is released", async || {
        let run = metactl::on(&site.cluster, "fencing release jobs").await;
        if run.code == 0 { Ok(()) } else { Err(run.code) }
    })
    .await;
    refused.process.wait_for_log("region is writable").await;
    has_kind(&site, "leases").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_etcd_each_replica_names_the_leased_keyspaces_as_stopped() {
    let builder = Cluster::builder().replicas(2).datanodes(1).timing("2s", "2s", "200ms");
    let mut site = Site::on(builder.start().await, "");
    site.cluster.connected(&[1]).await;
    site.cluster.create_regions(1, Some(1)).await;
    let _sidecar = site.apps.start("--work --regions 4").await;
    site.cluster.all_writable(5, LONG).await;
    site.cluster.etcd.as_mut().unwrap().kill_member(0);
    for replica in &site.cluster.replicas {
        eventually(LONG, "the keyspace is named", async || {
            let assessment = replica.status().await.map_err(|status| status.to_string())?.assessment.unwrap();
            if !assessment.summary.contains("Writes to 4 regions (keyspace jobs) have stopped") {
                return Err(assessment.summary);
            }
            assert!(assessment.summary.contains("write to 1 other region,"), "{assessment:?}");
            assert_eq!((assessment.verdict.as_str(), assessment.regions_without_writer), ("unhealthy", 4));
            Ok(())
        })
        .await;
    }
    site.shows("status", "(keyspace jobs) have stopped").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sidecars_that_are_gone_leave_the_lists() {
    let mut site = Site::start("5s", "").await;
    let (first, second) = site.pair(WORK, 1).await;
    let (third, last) = (site.apps.start(WORK).await, site.apps.start(WORK).await);
    site.metactl(&format!("node cordon {}", third.id)).await;
    first.signal_app(Signal::KILL);
    third.process.kill();
    second.process.terminate(LONG).await;
    eventually(LONG, "only the last sidecar is listed", async || {
        let nodes = site.metactl("node list -o json").await.rows();
        if nodes.len() == 1 && nodes[0]["node_id"] == last.id { Ok(()) } else { Err(format!("{nodes:?}")) }
    })
    .await;
    site.metactl("wait --for healthy --timeout 25s").await;
    assert_eq!(site.cluster.replicas[0].metric("metasrv_nodes_missing").await, Ok(0.0));
    site.metactl("fsck").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_sidecar_leaves_no_condition_behind() {
    let mut site = Site::start("5s", "").await;
    site.apps.set(json!({ "open_fails": true }));
    let mut failed = site.apps.start(WORK).await;
    site.cluster.replicas[0].process().wait_for_log("openings_fail").await;
    failed.signal_app(Signal::KILL);
    failed.process.ended(LONG).await;
    site.apps.set(json!({}));
    let _next = site.apps.start(WORK).await;
    eventually(LONG, "the failed sidecar is removed", async || {
        let nodes = site.metactl("node list -o json").await.rows();
        if nodes.len() == 1 { Ok(()) } else { Err(format!("{nodes:?}")) }
    })
    .await;
    let status = metactl::on(&site.cluster, "status -o json").await.data;
    assert!(!status.contains("openings_fail"), "{status}");
}

/// The application exits `after_ms` into each call of `hook` for one region, unless a timeout in `flags` comes first.
async fn a_crash_quarantines_its_region(hook: &str, after_ms: u64, flags: &str) {
    let mut site = Site::start("5s", flags).await;
    let (first, second) = site.pair("--work --regions 4", 4).await;
    let regions = site.cluster.regions(0).await.unwrap();
    let (poison, mut sidecars, mut crashes) = (regions[1].region_id, [first, second], 0);
    site.apps.set(json!({ "crash": [hook, poison], "crash_after_ms": after_ms, "again_ms": 200 }));
    if hook == "open" {
        sidecars[0].signal_app(Signal::KILL);
    }
    let mut since = seconds();
    eventually(3 * LONG, "the other regions work for five seconds without a crash", async || {
        for sidecar in &mut sidecars {
            if !sidecar.process.is_running() {
                (*sidecar, since, crashes) = (site.apps.start("--work").await, seconds(), crashes + 1);
            }
        }
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        let work = site.apps.calls("work");
        let working: BTreeSet<u64> =
            work.iter().filter(|it| it.began > since + 5.0).map(|it| it.region()).collect();
        if working.len() != 3 || working.contains(&poison) {
            return Err(format!("{working:?}, {crashes} crashes"));
        }
        let why = metactl::on(&site.cluster, &format!("why region {poison}")).await.data;
        if why.contains("quarantined") { Ok(()) } else { Err(why) }
    })
    .await;
    assert_ne!(metactl::on(&site.cluster, "status").await.code, 0);
    assert!(crashes <= 6, "{crashes} crashes");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_region_whose_work_crashes_is_quarantined() {
    a_crash_quarantines_its_region("work", 0, "").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_region_whose_open_crashes_is_quarantined() {
    a_crash_quarantines_its_region("open", 0, "").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_region_whose_work_never_returns_is_quarantined() {
    a_crash_quarantines_its_region("work", 600_000, "--call-timeout 4s").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_asks_for_a_new_sidecar_when_all_are_gone() {
    let mut site = Site::on(Cluster::steady().datanodes(1).start().await, "");
    let last = site.apps.start("--work --regions 2").await;
    site.cluster.all_writable(2, LONG).await;
    last.signal_app(Signal::KILL);
    let status = eventually(LONG, "status names the cure", async || {
        let status = metactl::on(&site.cluster, "status").await.data;
        if status.contains("Start a sidecar of keyspace jobs.") { Ok(status) } else { Err(status) }
    })
    .await;
    assert!(!status.contains(" again") && !status.contains("accept-loss"), "{status}");
    assert!(status.contains("keyspace jobs has no other"), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_certificate_serves_all_sidecars_of_one_keyspace() {
    let directory = metasrv_tests::machine::disks().unwrap();
    let (home, port) = (directory.path(), free_port());
    let run = async |line: &str| {
        let mut command = metactl::command(line);
        command.current_dir(home);
        metactl::run(command).await
    };
    assert_eq!(run("init --hosts 127.0.0.1 --installation 0000feed").await.code, 0);
    run("cert issue jobs --role sidecar").await.fails(2, &["--keyspace"]);
    assert_eq!(run("cert issue jobs --role sidecar --keyspace jobs").await.code, 0);
    let tls = "cluster/hosts/127.0.0.1/tls";
    let serve = format!(
        "serve --embedded m --grpc-addr 127.0.0.1:{port} --http-addr 127.0.0.1:{} --tls-ca {tls}/ca.pem \
         --tls-certificate {tls}/replica.pem --tls-key {tls}/replica.key --installation 0000feed",
        free_port()
    );
    let _replica = Process::start("replica", &binary("metasrv"), serve.split(' '), home);
    let bundle = home.join("cluster/clients/jobs");
    let mut apps = Apps::new(home, &format!("--metasrv 127.0.0.1:{port} --bundle {}", bundle.display()));
    let first = apps.start(ROUTE).await;
    let as_client = async |name: &str, line: &str| {
        run(&format!("{line} --metasrv 127.0.0.1:{port} --bundle cluster/clients/{name}")).await
    };
    assert_eq!(as_client("admin", "wait --for healthy --keyspace jobs --timeout 25s").await.code, 0);
    for (line, why) in [
        ("create other --hash --regions 1", "identity admin"),
        ("create jobs --hash --regions 1025", "permits 1 to 1024"),
        ("drop jobs --yes", "identity admin"),
    ] {
        let refused = as_client("jobs", &format!("keyspace {line}")).await;
        assert!(refused.code != 0 && refused.said.contains(why), "{refused:?}");
    }
    // This sidecar's port is in plaintext for the test's client, and forwards with TLS.
    let second = apps.start(&format!("{ROUTE} --tls-clients off")).await;
    let owner = async || {
        serde_json::from_str::<Value>(&get(&second.addr, "/keys/a").await.unwrap().body).unwrap()["pid"]
            .clone()
    };
    assert_eq!(owner().await, first.app);
    assert!(get(&first.addr, "/keys/a").await.is_err(), "the port demands TLS");
    first.signal_app(Signal::KILL);
    let mut first = first;
    first.process.ended(LONG).await;
    assert!(!first.process.log().contains("could not report the exit"));
    assert_eq!(owner().await, second.app);

    let own = Some(OwnCertificate { certificate: bundle.join("client.pem"), key: bundle.join("client.key") });
    let tls = ClientTls::new(TlsFiles { ca: bundle.join("ca.pem"), own }).unwrap();
    let (jobs, other) = (automatic_id::new("jobs", 1).0, automatic_id::new("other", 1).0);
    for (id, keyspaces, storage, code) in [
        (7, &["jobs"][..], "jobs", Some(Code::PermissionDenied)),
        (other, &["jobs"], "jobs", Some(Code::PermissionDenied)),
        (other, &["other"], "other", Some(Code::PermissionDenied)),
        (jobs, &[], "jobs", Some(Code::PermissionDenied)),
        (jobs, &["jobs", "other"], "jobs", Some(Code::PermissionDenied)),
        (jobs, &["jobs"], "other", Some(Code::PermissionDenied)),
        (jobs, &["jobs"], "jobs", None),
    ] {
        let mut request = Identity::datanode(id).request();
        let keyspaces = keyspaces.iter().map(|name| (*name).to_owned()).collect();
        request.info = Some(Box::new(NodeInfo { keyspaces, ..NodeInfo::default() }));
        request.storage =
            Some(Box::new(RegionStorage { id: storage.to_owned(), ..RegionStorage::default() }));
        let mut stream =
            HeartbeatStream::open_on(channel(port, Some(tls.clone())), request.clone()).await.unwrap();
        assert_eq!(stream.next().await.err().map(|status| status.code()), code, "{request:?}");
    }
}
