//! Automatic balancing, pinned regions, capacity and dead ports, with real processes and through `metactl`.

use std::time::Duration;

use metasrv_tests::cluster::{Builder, Cluster};
use metasrv_tests::datanode::Datanode;
use metasrv_tests::metactl::{assert_time, on};
use metasrv_tests::ports::free_port;
use metasrv_tests::wait::{eventually, throughout};
use serde_json::{Value, json};

use crate::console_api::done;

const LONG: Duration = Duration::from_secs(30);

/// Ten rounds of the planner: longer than a new leader's four rounds and a new datanode's two together.
const TEN_ROUNDS: Duration = Duration::from_millis(2_500);

/// Returns a builder for a cluster whose planner runs four times a second.
pub fn with_short_rounds(datanodes: usize) -> Builder {
    Cluster::builder()
        .datanodes(datanodes)
        .timing("10s", "10s", "500ms")
        .argument("--sharding-round", "250ms")
}

/// Starts another datanode with extra flags, and waits until it is connected.
pub async fn join(cluster: &mut Cluster, flags: &[&str]) {
    let id = u64::try_from(cluster.datanodes.len()).unwrap() + 1;
    let mut datanode = Datanode::new(id, cluster.programs[0].clone());
    let flags: Vec<String> = flags.iter().map(|flag| (*flag).to_owned()).collect();
    datanode.start(&cluster.addrs(), &flags, cluster.directory());
    cluster.datanodes.push(datanode);
    cluster.connected(&Vec::from_iter(1..=id)).await;
}

async fn json(cluster: &Cluster, line: &str) -> Value {
    on(cluster, &format!("{line} -o json")).await.json()
}

/// Checks the number of regions of each datanode, in the order of their ids.
async fn has_counts(cluster: &Cluster, expected: &[u64]) -> Result<(), String> {
    let nodes = on(cluster, "node list -o json").await.rows();
    let counts: Vec<u64> = nodes.iter().map(|node| node["regions"].as_u64().unwrap()).collect();
    if counts == expected {
        Ok(())
    } else {
        Err(format!("{counts:?}: {}", on(cluster, "balance").await.data))
    }
}

async fn reaches(cluster: &Cluster, counts: &[u64]) {
    eventually(LONG, &format!("the datanodes have {counts:?} regions"), async || {
        has_counts(cluster, counts).await
    })
    .await;
    done(cluster, "wait --for idle").await;
    done(cluster, "wait --for healthy").await;
}

async fn stays(cluster: &Cluster, counts: &[u64]) {
    throughout(TEN_ROUNDS, "no region moves", async || has_counts(cluster, counts).await).await;
}

/// Waits until the output of a command has all `parts`, and returns the exit code. Line breaks count as spaces.
async fn prints(cluster: &Cluster, line: &str, parts: &[&str]) -> i32 {
    eventually(LONG, &format!("`{line}` prints {parts:?}"), async || {
        let run = on(cluster, line).await;
        let text = run.data.split_whitespace().collect::<Vec<_>>().join(" ");
        if parts.iter().all(|part| text.contains(part)) { Ok(run.code) } else { Err(format!("{run:?}")) }
    })
    .await
}

/// Checks that `status` has no warning about balancing. Others depend on the machine, such as `etcd_version`.
async fn has_no_balance_warning(cluster: &Cluster) -> Result<(), String> {
    let warnings = json(cluster, "status").await["warnings"].to_string();
    let is_found = ["fleet_uneven", "balance_blocked"].iter().any(|name| warnings.contains(name));
    if is_found { Err(warnings) } else { Ok(()) }
}

async fn migrations(cluster: &Cluster) -> Vec<Value> {
    on(cluster, "events --kind migration_begun -o json").await.rows()
}

/// Goal: a new installation fills a new datanode without a command, and with the least number of moves.
/// Method: a third datanode joins two that have twelve regions.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_installation_fills_a_joining_datanode() {
    let mut cluster = with_short_rounds(2).start().await;
    cluster.connected(&[1, 2]).await;
    let balance = json(&cluster, "balance").await;
    assert!(balance["mode"] == "on" && balance["is_default"] == true, "{balance}");
    done(&cluster, "region create --count 12 --wait").await;
    join(&mut cluster, &[]).await;
    reaches(&cluster, &[4, 4, 4]).await;
    stays(&cluster, &[4, 4, 4]).await;
    let moves = migrations(&cluster).await;
    assert_eq!(moves.len(), 4, "{moves:?}");
    assert!(moves.iter().all(|event| event["why"].as_str().unwrap().starts_with("by count: ")), "{moves:?}");
    prints(&cluster, "balance", &["the datanodes are even"]).await;
    assert_eq!(has_no_balance_warning(&cluster).await, Ok(()));
}

/// Goal: `advise` moves nothing, and `status` names the command that does.
/// Method: a second datanode joins; then the command is typed.
#[tokio::test(flavor = "multi_thread")]
async fn advise_names_the_command_and_moves_nothing() {
    let mut cluster = with_short_rounds(1).start().await;
    cluster.connected(&[1]).await;
    done(&cluster, "balance advise").await;
    done(&cluster, "region create --count 6 --wait").await;
    join(&mut cluster, &[]).await;
    assert_eq!(prints(&cluster, "status", &["fleet_uneven", "metactl balance on"]).await, 0);
    assert_eq!(prints(&cluster, "doctor", &["fleet_uneven", "metactl balance on"]).await, 0);
    prints(&cluster, "balance show", &["3 regions would move", "1 2 count"]).await;
    stays(&cluster, &[6, 0]).await;
    assert_eq!(migrations(&cluster).await, Vec::<Value>::new());

    done(&cluster, "balance on").await;
    reaches(&cluster, &[3, 3]).await;
    // Much less than the time after which the condition would expire by itself.
    eventually(LONG / 3, "the warning ends", async || has_no_balance_warning(&cluster).await).await;
}

/// Goal: `off` and `reset` are stored, so that the next leader follows them.
/// Method: leadership is transferred after each.
#[tokio::test(flavor = "multi_thread")]
async fn off_and_reset_outlast_a_leader() {
    let mut cluster = with_short_rounds(1).replicas(2).start().await;
    cluster.connected(&[1]).await;
    prints(&cluster, "member list", &["standby"]).await;
    let set = json(&cluster, "balance off --reason audit").await;
    assert!(set["mode"] == "off" && set["is_default"] == false && set["reason"] == "audit", "{set}");
    assert!(set["actor"].is_string(), "{set}");
    assert_time(&set["since"]);
    done(&cluster, "region create --count 6 --wait").await;
    done(&cluster, "leader transfer").await;
    join(&mut cluster, &[]).await;
    let shown = json(&cluster, "balance show").await;
    for field in ["mode", "is_default", "actor", "reason", "since"] {
        assert_eq!(shown[field], set[field], "{field}");
    }
    prints(&cluster, "balance show", &["3 regions would move"]).await;
    stays(&cluster, &[6, 0]).await;
    assert_eq!(has_no_balance_warning(&cluster).await, Ok(()), "`off` does not warn");

    let reset = json(&cluster, "balance reset").await;
    assert!(reset["mode"] == "on" && reset["is_default"] == true && reset["actor"].is_null(), "{reset}");
    prints(&cluster, "member list", &["standby"]).await;
    done(&cluster, "leader transfer").await;
    assert_eq!(json(&cluster, "balance").await["is_default"], true);
    reaches(&cluster, &[3, 3]).await;
    prints(&cluster, "events --kind balance_changed", &["balancing: off", "audit", "balancing: reset"]).await;
    assert_eq!(json(&cluster, "fsck").await["findings"], json!([]));
}

/// Goal: regions that were placed by name stay until they are unpinned.
/// Method: five regions are created on datanode 1, and a sixth is migrated there.
#[tokio::test(flavor = "multi_thread")]
async fn pinned_regions_stay_until_they_are_unpinned() {
    let cluster = with_short_rounds(2).start().await;
    cluster.connected(&[1, 2]).await;
    let created = on(&cluster, "region create --count 5 --on 1 --wait").await;
    assert!(created.code == 0 && created.said.contains("--on pins the regions to datanode 1"), "{created:?}");
    let sixth = &json(&cluster, "region create --count 1 --wait").await[0];
    assert!(sixth["region_id"] == 6 && sixth["node_id"] == 2 && sixth["pinned"] == false, "{sixth}");
    let moved = on(&cluster, "region migrate 6 --to 1 --wait").await;
    assert!(moved.code == 0 && moved.said.contains("--to pins the region to datanode 1"), "{moved:?}");
    let pinned = async || {
        let regions = on(&cluster, "region list -o json").await.rows();
        regions.iter().filter(|region| region["pinned"] == true).count()
    };
    assert_eq!(pinned().await, 6);
    prints(&cluster, "why region 6", &["PINNED yes, until `metactl region unpin 6`"]).await;
    prints(&cluster, "balance", &["LEFT OUT", "pinned"]).await;
    stays(&cluster, &[6, 0]).await;

    on(&cluster, "region unpin 1 99").await.fails(4, &["99"]);
    assert_eq!(pinned().await, 6, "a call that fails changes nothing");
    let unpinned = json(&cluster, "region unpin 6 2 --reason free").await;
    assert_eq!(
        unpinned,
        json!([{ "region_id": 2, "was_pinned": true }, { "region_id": 6, "was_pinned": true }])
    );
    reaches(&cluster, &[4, 2]).await;
    for region in [2, 6] {
        let shown = json(&cluster, &format!("region show {region}")).await;
        assert!(shown["node_id"] == 2 && shown["pinned"] == false, "{shown}");
    }
    assert_eq!(json(&cluster, "region unpin 2").await[0]["was_pinned"], false);
    prints(&cluster, "events", &["regions 2 and 6 unpinned", "free"]).await;
}

/// Goal: neither balancing, nor placement, nor an operator exceeds a datanode's limit.
/// Method: a datanode with a limit of two joins one that has ten regions.
#[tokio::test(flavor = "multi_thread")]
async fn a_datanode_gets_no_more_than_its_max_regions() {
    let mut cluster = with_short_rounds(1).start().await;
    cluster.connected(&[1]).await;
    done(&cluster, "region create --count 10 --wait").await;
    join(&mut cluster, &["--max-regions", "2"]).await;
    assert_eq!(json(&cluster, "node show 1").await["max_regions"], Value::Null);
    assert_eq!(json(&cluster, "node show 2").await["max_regions"], 2);
    reaches(&cluster, &[8, 2]).await;
    done(&cluster, "region create --count 2 --wait").await;
    let region = &json(&cluster, "region list --node 1").await[0]["region_id"];
    on(&cluster, &format!("region migrate {region} --to 2")).await.fails(5, &[]);
    on(&cluster, "region create --count 1 --on 2").await.fails(5, &[]);
    stays(&cluster, &[10, 2]).await;
}

/// Goal: the tools name a datanode that nobody can connect to, and its address.
/// Method: the datanode advertises a reserved loopback port on which nothing listens. It stays `degraded` until the leader has
/// reached the port of another datanode.
#[tokio::test(flavor = "multi_thread")]
async fn doctor_names_an_advertised_port_that_nobody_listens_on() {
    let mut cluster = with_short_rounds(0).start().await;
    let addr = format!("127.0.0.1:{}", free_port());
    join(&mut cluster, &["--advertise-addr", &addr]).await;
    prints(&cluster, "node list", &[&format!("{addr} degraded")]).await;
    join(&mut cluster, &[]).await;
    prints(&cluster, "node list", &[&format!("{addr} impaired")]).await;
    for line in ["doctor", "status"] {
        prints(&cluster, line, &["port_unreachable: datanode 1", &addr]).await;
    }
    let node = json(&cluster, "node show 1").await;
    assert!(node["problem"].as_str().is_some_and(|problem| problem.contains(&addr)), "{node}");
    assert_eq!(json(&cluster, "node show 2").await["problem"], Value::Null);
    prints(&cluster, "events", &["port of datanode 1 is unreachable", &addr]).await;
}
