//! What is typed in an incident, against replicas that run: `doctor`, `top`, `log-level`, `debug bundle`; and SIGHUP.

use std::time::Duration;

use metasrv_tests::cluster::Cluster;
use metasrv_tests::metactl::{self, assert_time, fields, sorted};
use metasrv_tests::wait::eventually;
use rustix::process::Signal;
use serde_json::Value;

const LONG: Duration = Duration::from_secs(30);

async fn start(leader_lease: &str) -> Cluster {
    let cluster =
        Cluster::builder().replicas(2).datanodes(2).timing(leader_lease, "2s", "200ms").start().await;
    cluster.connected(&[1, 2]).await;
    cluster.create_regions(4, None).await;
    cluster.all_writable(4, LONG).await;
    cluster
}

/// What the doctor says of a check.
fn verdict<'a>(judgements: &'a [Value], check: &str) -> &'a str {
    let found = judgements.iter().find(|judgement| judgement["check"] == check);
    found.unwrap_or_else(|| panic!("{check} is not judged: {judgements:#?}"))["verdict"].as_str().unwrap()
}

/// Goal: a healthy system exits with 0; one thing wrong is found, with what to do, and exits with 10. Method: a replica and then
/// every one but a follower is killed.
#[tokio::test(flavor = "multi_thread")]
async fn the_doctor_finds_nothing_and_then_what_was_broken() {
    let mut cluster = start("2s").await;
    let leader = cluster.leader().await.replica;
    // The queue and the mirrors are there when both replicas stand in it.
    let judgements = eventually(LONG, "all is well", async || {
        let run = metactl::on(&cluster, "doctor -o json").await;
        let mut judgements = run.document().as_array().unwrap().clone();
        // The etcd of a system's release may be an old one.
        judgements.retain(|judgement| !judgement["what"].as_str().unwrap().starts_with("etcd_version"));
        // This cluster has one etcd member, no snapshot, and two datanodes.
        let gaps = judgements.extract_if(.., |judgement| judgement["verdict"] == "warning");
        let gaps: Vec<Value> = gaps.map(|judgement| judgement["check"].clone()).collect();
        let is_well = gaps == ["etcd_members", "snapshot", "room"]
            && judgements.iter().all(|judgement| judgement["verdict"] == "ok");
        if run.code == 0 && is_well { Ok(judgements) } else { Err(format!("{run:?}")) }
    })
    .await;
    assert_eq!(fields(&judgements[0]), sorted("check verdict what remedy because_of command causes"));
    assert!(judgements.iter().all(|judgement| judgement["remedy"].is_null()), "{judgements:#?}");
    for check in ["replicas", "leader", "ready", "space", "regions", "nodes", "failovers", "stored"] {
        assert_eq!(verdict(&judgements, check), "ok", "{check}");
    }

    cluster.replicas[1 - leader].kill();
    let missing = metactl::on(&cluster, "doctor -o json").await;
    assert_eq!(missing.code, 10, "{missing:?}");
    let document = missing.document();
    assert_eq!(document[0]["check"], "replicas", "the worst comes first: {document:#}");
    assert!(document[0]["remedy"].as_str().unwrap().contains("metasrv health"), "{document:#}");
    let table = metactl::on(&cluster, "doctor").await;
    assert!(table.data.contains("BAD") && table.data.contains("DO ") && table.said.is_empty(), "{table:?}");

    cluster.start_replica(1 - leader);
    cluster.replicas[1 - leader].answers().await;
    cluster.etcd.as_mut().unwrap().kill_member(0);
    let alone = eventually(LONG, "nobody leads without etcd", async || {
        let run = metactl::on(&cluster, "doctor -o json --timeout 5s").await;
        let judgements = run.document().as_array().unwrap().clone();
        if verdict(&judgements, "leader") == "bad" { Ok(judgements) } else { Err(format!("{run:?}")) }
    })
    .await;
    assert_eq!(verdict(&alone, "ready"), "bad", "each says that etcd does not answer");
    assert_eq!(verdict(&alone, "stored"), "bad", "nobody can read it");
}

/// Goal: rates of what happens now. Method: two datanodes that beat five times a second, without a terminal.
#[tokio::test(flavor = "multi_thread")]
async fn top_shows_who_beats_and_how_etcd_answers() {
    let cluster = start("10s").await;
    let view = metactl::on(&cluster, "top -o json").await.json();
    let nodes = view["datanodes"].as_array().unwrap();
    assert_eq!(nodes.len(), 2);
    assert!(nodes.iter().all(|node| node["heartbeats_per_second"].as_f64().unwrap() > 0.0), "{view:#}");
    assert_eq!(view["etcd"].as_array().unwrap().len(), 2, "{view:#}");
    let leader = cluster.leader().await;
    assert_eq!((view["term"].as_u64(), view["regions"].as_u64()), (Some(leader.term), Some(4)));
    let table = metactl::on(&cluster, "top --nodes 1").await;
    assert_eq!(table.code, 0, "{table:?}");
    assert!(table.data.contains("HEARTBEATS/S") && table.data.contains("ETCD REQUESTS/S"), "{table:?}");
    assert!(!table.data.contains('\u{1b}'), "no terminal, no erasing: {table:?}");
}

/// Goal: more is logged for a while on every replica, and goes by itself. Method: a line that only debug has; the end is waited for.
#[tokio::test(flavor = "multi_thread")]
async fn more_is_logged_for_a_while_and_goes_by_itself() {
    let cluster = start("10s").await;
    let rows =
        metactl::on(&cluster, "log-level metasrv=debug,info --for 10m --reason looking -o json").await.rows();
    assert_eq!(rows.len(), 2);
    for row in &rows {
        assert_eq!(fields(row), sorted("name addr filter configured until error"));
        assert_eq!(
            (&row["filter"], &row["configured"]),
            (&Value::from("metasrv=debug,info"), &Value::from("info"))
        );
        assert_time(&row["until"]);
    }
    for replica in &cluster.replicas {
        replica.process().wait_for_log("looking").await;
    }
    let one = metactl::on(&cluster, "log-level warn --for 1s --member metasrv-1 -o json").await.rows();
    assert_eq!((one.len(), &one[0]["name"]), (1, &Value::from("metasrv-1")));
    eventually(LONG, "it goes by itself", async || {
        let rows = metactl::on(&cluster, "log-level --member metasrv-1 -o json").await.rows();
        if rows[0]["filter"] == "info" && rows[0]["until"].is_null() {
            Ok(())
        } else {
            Err(format!("{rows:?}"))
        }
    })
    .await;
    let back = metactl::on(&cluster, "log-level --cancel -o json").await.rows();
    assert!(back.iter().all(|row| row["filter"] == "info" && row["until"].is_null()), "{back:?}");
    metactl::on(&cluster, "log-level debug --member nobody")
        .await
        .fails(4, &["nobody", "metasrv-0, metasrv-1"]);
    metactl::on(&cluster, "log-level loud").await.fails(2, &["loud"]);
    metactl::on(&cluster, "log-level debug --for 25h").await.fails(2, &["1s to 24h"]);
}

/// Goal: SIGHUP reads `log-level` again, changes nothing else, and survives a file that is wrong. Method: a replica with a file, the
/// file changed three times.
#[tokio::test(flavor = "multi_thread")]
async fn a_hang_up_reads_the_log_level_again() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("metasrv.toml");
    std::fs::write(&file, "log-level = \"info\"\n").unwrap();
    let path = file.display().to_string();
    let cluster = Cluster::builder().etcd(0).argument("--config", &path).start().await;
    let after = async |text: &str, part: &str| {
        std::fs::write(&file, text).unwrap();
        cluster.replicas[0].process().signal(Signal::HUP);
        cluster.replicas[0].process().wait_for_log(part).await;
        let rows = metactl::on(&cluster, "log-level -o json").await.rows();
        rows[0]["filter"].as_str().unwrap().to_owned()
    };
    assert_eq!(
        after("log-level = \"warn,metasrv=info\"\n", "configuration reloaded").await,
        "warn,metasrv=info"
    );
    assert_eq!(after("log-level = \"loud\"\n", "keeping the current settings").await, "warn,metasrv=info");
    let both = "log-level = \"debug\"\nregion-lease = \"9s\"\n";
    assert_eq!(after(both, "only after a restart").await, "debug");
}

/// Goal: a bundle has what each replica says, and says what could not be had. Method: one of two replicas is dead.
#[tokio::test(flavor = "multi_thread")]
async fn a_bundle_has_what_could_be_had_and_says_what_not() {
    let mut cluster = start("10s").await;
    let leader = cluster.leader().await.replica;
    let bundle = cluster.directory().join("bundle");
    cluster.replicas[1 - leader].kill();
    let made = metactl::on(&cluster, &format!("debug bundle --directory {} -o json", bundle.display())).await;
    let document = made.json();
    assert_eq!(fields(&document), sorted("directory files missing parts"));
    assert_eq!(document["missing"], 1, "{document:#}");
    let read = |file: &str| {
        std::fs::read_to_string(bundle.join(file)).unwrap_or_else(|error| panic!("{file}: {error}"))
    };
    let name = &cluster.replicas[leader].name;
    assert!(read(&format!("replicas/{name}/metrics.txt")).contains("metasrv_leader 1"));
    let settings: Value = serde_json::from_str(&read(&format!("replicas/{name}/settings.json"))).unwrap();
    let setting =
        |name: &str| settings["settings"].as_array().unwrap().iter().find(|it| it["name"] == name).unwrap();
    assert_eq!(
        (&setting("region-lease")["value"], &setting("region-lease")["source"]),
        (&"2s".into(), &"flag".into())
    );
    for (file, part) in [
        ("status.json", name.as_str()),
        ("members.json", "metasrv-"),
        ("doctor.json", "\"bad\""),
        ("nodes.json", "datanode"),
        ("regions.jsonl", "region_id"),
        ("procedures.json", "[]"),
        ("failovers.json", "verdict"),
        ("events.jsonl", "region_created"),
        ("fsck.json", "findings"),
        ("MANIFEST.txt", "MISSING: "),
    ] {
        assert!(read(file).contains(part), "{file} has no {part}: {}", read(file));
    }
    let again = metactl::on(&cluster, &format!("debug bundle --directory {}", bundle.display())).await;
    again.fails(1, &["cannot create the directory", "--directory"]);
}
