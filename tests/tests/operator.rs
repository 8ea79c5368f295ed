//! An operator sees what is true, why, and what to type: `docs/runbook.md`, against real processes with the usual timing.

use std::process::Command;
use std::time::Duration;

use futures_util::future::join_all;
use metasrv_proto::admin::PutRequest;
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_tests::binaries::binary;
use metasrv_tests::cluster::{Builder, Cluster};
use metasrv_tests::metactl::{Run, assert_time, command, fields, on, run, sorted};
use metasrv_tests::replica::channel;
use metasrv_tests::wait::eventually;
use serde_json::Value;

const LONG: Duration = Duration::from_secs(40);

/// Three datanodes with four regions each.
async fn start(replicas: usize) -> Cluster {
    start_with(Cluster::builder().replicas(replicas)).await
}

async fn start_with(builder: Builder) -> Cluster {
    let cluster = builder.datanodes(3).start().await;
    cluster.connected(&[1, 2, 3]).await;
    done(&cluster, "region create --count 12 --reason start").await;
    healthy(&cluster).await;
    cluster
}

async fn done(cluster: &Cluster, line: &str) -> Run {
    by(cluster, "ops0", line).await
}

async fn by(cluster: &Cluster, user: &str, line: &str) -> Run {
    let mut command = command(line);
    command.env("METACTL_METASRV", cluster.addrs().join(",")).env("USER", user).env("TZ", "IST-5:30");
    let done = run(command).await;
    assert_eq!(done.code, 0, "{line}: {done:?}");
    done
}

async fn healthy(cluster: &Cluster) {
    done(cluster, "wait --for healthy --timeout 40s").await;
}

/// Runs a command until its JSON is as wanted.
async fn until(cluster: &Cluster, line: &str, holds: impl Fn(&Value) -> bool) -> (i32, Value) {
    eventually(LONG, line, async || {
        let run = on(cluster, &format!("{line} -o json")).await;
        if holds(&run.document()) { Ok((run.code, run.document())) } else { Err(run.data) }
    })
    .await
}

fn codes(answer: &Value) -> Vec<&str> {
    answer["causes"].as_array().unwrap().iter().map(|cause| cause["code"].as_str().unwrap()).collect()
}

#[track_caller]
fn has(text: &str, parts: &[&str]) {
    // Screens are wrapped at places that depend on the lengths of host names and ports.
    let unwrapped = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let is_found = |part: &&str| text.contains(part) || unwrapped(text).contains(part);
    assert!(parts.iter().all(is_found), "not all of {parts:?} in:\n{text}");
}

fn kill(cluster: &mut Cluster, id: u64) {
    cluster.datanode(id).process.take().unwrap().kill();
}

async fn measured(cluster: &Cluster, verdict: &str) {
    eventually(LONG, verdict, async || {
        let value = cluster.replicas[0].metric(&format!("metasrv_verdict{{verdict=\"{verdict}\"}}")).await?;
        if value > 0.0 { Ok(()) } else { Err("it is 0".to_owned()) }
    })
    .await;
}

/// Method: two hundred polls around the kill, each beside a put to the next region.
#[tokio::test(flavor = "multi_thread")]
async fn the_death_of_a_leader_is_no_outage() {
    let mut cluster = start(3).await;
    let leader = cluster.leader().await;
    let regions = cluster.regions(leader.replica).await.unwrap();
    for (poll, region) in regions.iter().cycle().take(200).enumerate() {
        if poll == 60 {
            cluster.replicas[leader.replica].kill();
        }
        let status = done(&cluster, "status -o json").await.document();
        assert!(
            status["healthy"] == true
                && status["regions_without_writer"] == 0
                && status["regions_in_doubt"] == 0,
            "{status:#}"
        );
        let put = PutRequest { region_id: region.region_id, key: b"k".to_vec(), value: Vec::new() };
        KeyValueClient::new(channel(&region.node_addr)).put(put).await.unwrap();
    }
    cluster.leader_after(leader.term).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_datanode_is_named_until_its_regions_are_written_to_elsewhere() {
    let mut cluster = start_with(Cluster::builder().replicas(1).on_leases()).await;
    measured(&cluster, "healthy").await;
    kill(&mut cluster, 2);
    let status = eventually(LONG, "status reports the silent datanode", async || {
        Some(on(&cluster, "status").await).filter(|status| status.code != 0).ok_or("it is healthy")
    })
    .await;
    assert_eq!(status.code, 10, "{status:?}");
    has(
        &status.data,
        &["UNHEALTHY  4 of 12 regions", "datanode 2 (", "4 regions will move in ", "unless it returns"],
    );
    healthy(&cluster).await;
    let regions = cluster.regions(0).await.unwrap();
    assert!(regions.iter().all(|region| region.writable && region.node_id != 2), "{regions:?}");
    for line in ["WARN datanode 2 is lost", "of datanode 2 moved to"] {
        eventually(LONG, line, async || {
            Some(done(&cluster, "logs --since 10m").await)
                .filter(|logs| logs.data.contains(line))
                .ok_or("it is not logged")
        })
        .await;
    }

    by(&cluster, "ops1", "failover pause --for 10m --reason switch").await;
    kill(&mut cluster, 3);
    let (_, status) = until(&cluster, "status", |status| status["regions_without_writer"] == 6).await;
    assert_eq!(codes(&status), ["node_lost", "failover_paused"]);
    assert_eq!(
        fields(&status["causes"][0]),
        sorted("code text since until node_id member actor command advice node_ids")
    );
    has(status["causes"][1]["actor"].as_str().unwrap(), &["ops1@"]);
    assert_time(&status["causes"][1]["until"]);
    measured(&cluster, "unhealthy").await;
    assert_eq!(done(&cluster, "regions --writer none -o json").await.rows().len(), 6);
    let doctor = on(&cluster, "doctor").await.data;
    has(&doctor, &["2 faults", "Because of this: 6 of 12"]);
    assert!(doctor.ends_with(" metactl failover resume\n"), "{doctor}");
    let resumed = done(&cluster, "failover resume").await.data;
    has(&resumed, &["6 regions will move"]);
    assert!(!resumed.contains("paused"), "{resumed}");
    healthy(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_announced_restart_is_planned_until_the_node_returns_or_its_time_is_over() {
    let mut cluster = start(1).await;
    by(&cluster, "ops1", "node restarting d1 --for 10m --reason kernel").await;
    kill(&mut cluster, 1);
    let (code, status) = until(&cluster, "status", |status| status["regions_without_writer"] == 4).await;
    assert_eq!(
        (code, status["healthy"].as_bool(), codes(&status)),
        (0, Some(false), vec!["restart_planned"])
    );
    has(&done(&cluster, "status").await.data, &["PLANNED", "datanode 1 is restarting (ops1@", "\"kernel\""]);
    done(&cluster, "doctor").await;
    on(&cluster, "wait --for healthy --timeout 3s").await.fails(6, &[]);
    cluster.start_datanode(1);
    healthy(&cluster).await;
    until(&cluster, "node show 1", |node| node["restarting_ms"].is_null() && node["regions"] == 4).await;

    cluster.datanode(3).process.take().unwrap().terminate(LONG).await;
    until(&cluster, "node show 3", |node| node["health"] == "lost").await;
    assert!(done(&cluster, "events --kind node_lost -o json").await.rows().is_empty(), "neither was a loss");

    done(&cluster, "maintenance on").await;
    done(&cluster, "node restarting 1 --for 2s").await;
    kill(&mut cluster, 1);
    let (code, status) = until(&cluster, "status", |status| status["verdict"] == "unhealthy").await;
    assert_eq!((code, codes(&status)), (10, vec!["node_lost", "maintenance"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn four_things_happen_and_the_history_has_ten_lines_at_most() {
    let mut cluster = start(3).await;
    let leader = cluster.leader().await;
    cluster.replicas[leader.replica].kill();
    cluster.leader_after(leader.term).await;
    healthy(&cluster).await;
    kill(&mut cluster, 3);
    until(&cluster, "node show 3", |node| node["regions"] == 0).await;
    healthy(&cluster).await;
    has(&by(&cluster, "ops1", "drain d1 --reason disks --wait").await.said, &["metactl node uncordon 1"]);
    by(&cluster, "ops2", "failover pause --for 10m --reason switch").await;

    let told = done(&cluster, "events").await.data;
    let lines: Vec<&str> = told.lines().collect();
    assert!(lines.len() <= 10 && lines.iter().all(|line| line.contains("  by ")), "{told}");
    let line = |what: &str| {
        *lines.iter().rfind(|line| line.contains(what)).unwrap_or_else(|| panic!("{what}: {told}"))
    };
    has(line(" leads"), &["by metasrv", &format!("{} exited", cluster.replicas[leader.replica].name)]);
    has(line("datanode 3 lost"), &["by metasrv", "silent for", "4 regions moved to datanodes 1 and 2"]);
    has(line("datanode 1 drained"), &["by ops1@", "disks", "6 regions moved to datanode 2"]);
    has(line("failovers paused"), &["by ops2@", "switch"]);
    assert_eq!(done(&cluster, "events --actor ops1").await.data.lines().count(), 1);
    assert!(done(&cluster, "events --each").await.data.lines().count() > 30);
    assert_eq!(done(&cluster, "events --until 1h").await.said, "no events\n");

    let events = done(&cluster, "events -o json").await.rows();
    for (kind, cause) in [
        ("region_failed_over", "node_lost"),
        ("migration_begun", "drain_begun"),
        ("region_migrated", "migration_begun"),
    ] {
        let event = events.iter().find(|event| event["kind"] == kind).unwrap();
        assert!(events.iter().any(|it| it["id"] == event["cause_id"] && it["kind"] == cause), "{event}");
    }
    assert!(events.iter().all(|it| it["actor_verified"] == (it["actor"] == "metasrv")), "{events:?}");
    let time = line("datanode 3 lost").split(' ').next().unwrap();
    has(&done(&cluster, &format!("history region 3 --at {time}")).await.data, &["region_created"]);
}

/// Method: a file stands where the directory of the next region belongs.
#[tokio::test(flavor = "multi_thread")]
async fn why_quotes_the_error_of_the_datanode() {
    let cluster = start(1).await;
    std::fs::write(cluster.directory().join("regions/13"), "").unwrap();
    done(&cluster, "region create --count 1").await;
    let (_, why) = until(&cluster, "why region 13", |why| codes(why) == ["open_failed"]).await;
    has(why["causes"][0]["text"].as_str().unwrap(), &["cannot open region 13: \"", "os error"]);
    assert_eq!(why["writer"], "none");
    until(&cluster, "events --kind region_open_failed", |events| events[0]["region_id"] == 13).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_etcd_every_tool_names_it_first() {
    let mut cluster = start_with(Cluster::builder().replicas(3).on_leases()).await;
    cluster.etcd.as_mut().unwrap().kill_member(0);
    let (code, status) = until(&cluster, "status", |status| status["regions_without_writer"] == 12).await;
    assert_eq!((code, codes(&status)), (10, vec!["etcd_silent"]));
    measured(&cluster, "unhealthy").await;
    let lines = [
        "status -o json",
        "why region 1",
        "failover show",
        "events",
        "nodes",
        "drain 1",
        "leader show",
        "top",
        "wait --for healthy",
    ];
    join_all(lines.map(async |line| {
        let said = on(&cluster, &format!("{line} --timeout 6s")).await.said;
        assert!(said.lines().next().unwrap_or_default().contains("etcd does not answer"), "{line}: {said}");
    }))
    .await;
    let doctor = on(&cluster, "doctor").await.data;
    assert!(
        doctor.starts_with("BAD   etcd does not answer") && doctor.matches("BAD").count() == 1,
        "{doctor}"
    );
    assert!(doctor.lines().all(|line| line.chars().count() <= 80), "{doctor}");

    cluster.etcd.as_mut().unwrap().start_member(0);
    healthy(&cluster).await;
    until(&cluster, "events --kind leader_changed", |events| {
        events.to_string().contains("etcd did not answer for")
    })
    .await;
    let log = cluster.replicas[0].process().wait_for_log("WARN etcd does not answer").await;
    assert!(log.matches("WARN etcd does not answer").count() <= 2, "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_seconds_of_debug_can_be_read_and_are_in_the_bundle() {
    let cluster = start(3).await;
    let lines = || cluster.replicas.iter().map(|replica| replica.process().log()).collect::<String>();
    let before = lines().lines().count();
    done(&cluster, "log-level debug --for 10s --reason looking").await;
    let bundle = cluster.directory().join("bundle");
    done(&cluster, &format!("debug bundle --for 10s --directory {}", bundle.display())).await;
    let after = lines();
    assert!(after.lines().count() - before < 500, "{after}");
    assert!(
        after.lines().filter(|line| line.contains(" DEBUG ")).all(|line| line.contains(" module=metasrv")),
        "{after}"
    );
    let read = |file: &str| std::fs::read_to_string(bundle.join(file)).unwrap();
    has(&read("replicas/metasrv-1/log.txt"), &["looking", "ops0@"]);
    has(
        &read("MANIFEST.txt"),
        &["before/replicas/metasrv-1/metrics.txt: ok", "datanode 3 on", "confidential"],
    );
    done(&cluster, "log-level debug,h2=debug --for 1m").await;
    cluster.replicas[0].process().wait_for_log(" module=h2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_changes_nothing() {
    let cluster = start(1).await;
    done(&cluster, "keyspace create names --range --at m --wait").await;
    let before = done(&cluster, "events --actor ops0 -o json").await.data;
    for (line, would) in [
        ("drain d2", "REGIONS THAT MOVE"),
        ("move 1", "would move region 1 from"),
        ("region drop 1", "would drop region 1"),
        ("keyspace drop names", "with 2 regions"),
        ("keyspace split names --at t", "would split region"),
        ("keyspace merge names --at m", "would merge region"),
    ] {
        has(&done(&cluster, &format!("{line} --dry-run")).await.data, &[would]);
    }
    on(&cluster, "node decommission 1 --dry-run").await.fails(5, &["metactl node drain 1"]);
    on(&cluster, "move 1 --to d9 --dry-run").await.fails(4, &["datanode"]);
    assert_eq!(done(&cluster, "events --actor ops0 -o json").await.data, before);
}

/// Method: `script` gives a shell a terminal of sixty columns.
#[tokio::test(flavor = "multi_thread")]
async fn a_terminal_gets_colours_tables_that_fit_and_ids() {
    let cluster = start(1).await;
    let path =
        format!("{}:{}", binary("metactl").parent().unwrap().display(), std::env::var("PATH").unwrap());
    let typed = async |line: &str| {
        let mut shell = Command::new("script");
        shell.args(["-qec", &format!("stty cols 60; {line}"), "/dev/null"]).env_remove("NO_COLOR");
        shell.envs([
            ("PATH", &*path),
            ("SHELL", "/bin/bash"),
            ("TERM", "xterm"),
            ("METACTL_METASRV", &cluster.addrs()[0]),
        ]);
        String::from_utf8(shell.output().unwrap().stdout).unwrap()
    };
    has(&typed("metactl status").await, &["\u{1b}[32mHEALTHY"]);
    let fitted = typed("NO_COLOR=1 metactl node list -o wide").await;
    assert!(
        fitted.contains("Columns that do not fit")
            && fitted.lines().all(|line| line.len() <= 60 && !line.contains('\u{1b}')),
        "{fitted}"
    );
    let piped = typed("metactl node list -o wide | cat").await;
    assert!(!piped.contains("Columns that do not fit") && !piped.contains('\u{1b}'), "{piped}");
    let tab = "eval \"$(metactl completions bash)\"; COMP_WORDS=(metactl node drain ''); COMP_CWORD=3; _metactl metactl '' drain";
    assert_eq!(typed(&format!("{tab}; echo ${{COMPREPLY[*]}}")).await.trim(), "1 2 3");
}
