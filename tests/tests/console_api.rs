//! The JSON API of the web console: it says what `metactl` says, refuses whom it must, and stays within its bounds.

use std::time::{Duration, SystemTime};

use metasrv_proto::admin::WatchOverviewRequest;
use metasrv_proto::admin::overview_client::OverviewClient;
use metasrv_tests::cluster::{Builder, Cluster};
use metasrv_tests::console::{Http, LONG, metactl_console};
use metasrv_tests::etcd::Etcd;
use metasrv_tests::fleet::Fleet;
use metasrv_tests::load::{replicas, routes};
use metasrv_tests::machine;
use metasrv_tests::metactl::on;
use metasrv_tests::secured::Secured;
use metasrv_tests::wait::eventually;
use metasrv_tls::ClientTls;
use serde_json::{Value, json};

/// Runs a command of `metactl` that must succeed.
pub async fn done(cluster: &Cluster, line: &str) {
    let run = on(cluster, line).await;
    assert_eq!(run.code, 0, "{line}: {run:?}");
}

/// Three datanodes with four regions each, and a replica that follows, if there is one.
pub async fn start(replicas: usize) -> (Cluster, usize) {
    start_with(Cluster::steady(), replicas).await
}

/// Like [`start`], with the settings of `builder`.
pub async fn start_with(builder: Builder, replicas: usize) -> (Cluster, usize) {
    let cluster = builder.replicas(replicas).datanodes(3).start().await;
    cluster.connected(&[1, 2, 3]).await;
    done(&cluster, "keyspace create orders --hash --regions 12 --reason launch --wait").await;
    let follower = (cluster.leader().await.replica + 1) % replicas;
    let is_whole = |it: &Value| {
        it["verdict"] == "healthy" && it["regions"] == 12 && it["replicas"][replicas - 1]["term"].is_u64()
    };
    Http::at(&cluster.replicas[follower].http_addr()).until("/overview", is_whole).await;
    (cluster, follower)
}

/// All items of a list, read two at a time. The route ends with `?` or `&`.
async fn paged(api: &Http, route: &str) -> Vec<Value> {
    let (mut items, mut after) = (Vec::new(), String::new());
    loop {
        let page = api.until(&format!("{route}limit=2{after}"), |_| true).await;
        items.extend(page["items"].as_array().unwrap().clone());
        let Some(next) = page["next"].as_str() else { return items };
        after = format!("&after={next}");
    }
}

/// Whether `ours` has every field of `theirs` with its value. Of what differs between any two looks, only the field must be there.
fn covers(ours: &Value, theirs: &Value) -> bool {
    let varies = ["heartbeats", "replicas", "last_activity", "persisted_stats"];
    match (ours, theirs) {
        (Value::Array(ours), Value::Array(theirs)) => {
            ours.len() == theirs.len() && ours.iter().zip(theirs).all(|(a, b)| covers(a, b))
        }
        (_, Value::Object(theirs)) => theirs.iter().all(|(name, theirs)| {
            ours.get(name).is_some_and(|ours| varies.contains(&name.as_str()) || covers(ours, theirs))
        }),
        _ => ours == theirs,
    }
}

/// Checks that unknown names get a notice, that ids and times are read as by `metactl`, and that the search finds each kind.
async fn check_filters_and_search(cluster: &Cluster, api: &Http) {
    for (route, notice) in [
        (
            "/regions?group=ordres",
            "there is no group \"ordres\". Did you mean orders? Existing groups: logs, orders",
        ),
        ("/nodes?zone=eu", "there is no zone \"eu\". There are no zones"),
        ("/nodes?find=nowhere", "there is no host \"nowhere\". Existing hosts: "),
        ("/events?kind=node_gone", "there is no event kind \"node_gone\"."),
        ("/events?grouped=true&actor=eve", "there is no recent actor \"eve\". Existing recent actors: "),
        ("/events?node=d9", "there is no datanode 9. Existing datanodes: 1, 2, 3"),
    ] {
        let answer = api.until(route, |it| it["items"] == json!([])).await;
        assert!(answer["notice"].as_str().is_some_and(|it| it.starts_with(notice)), "{route}: {answer}");
    }
    assert_eq!(api.get("/regions?group=logs&writer=none").await.1["notice"], Value::Null);
    for route in ["/regions?node=d2", "/events?kind=region-created&since=10m&region=r7"] {
        api.until(route, |it| it["items"][0].is_object() && it["notice"].is_null()).await;
    }
    for (text, kind) in [
        ("7", "region"),
        ("d2", "datanode"),
        ("ord", "keyspace"),
        ("metasrv-1", "replica"),
        ("0x00ff", "key"),
    ] {
        api.until(&format!("/search?q={text}"), |it| it["items"][0]["kind"] == kind).await;
    }
    let located = on(cluster, "keyspace locate orders user-17 -o json").await.rows();
    let found = api.get("/search?q=user-17&keyspace=orders").await.1;
    assert_eq!(found["items"][0]["region_id"], located[0]["region_id"], "{found}");
}

/// Method: each route of a follower beside its command, and regions and nodes beside the leader's protobuf.
#[tokio::test(flavor = "multi_thread")]
async fn the_api_says_what_metactl_and_grpc_say() {
    let (cluster, follower) = start(2).await;
    done(&cluster, "region create --count 3 --group logs --wait").await;
    done(&cluster, "region migrate 7 --wait").await;
    let api = Http::at(&cluster.replicas[follower].http_addr());
    for (route, line) in [
        ("/overview", "status"),
        ("/nodes?", "node list"),
        ("/nodes/2", "node show 2"),
        ("/regions?", "region list"),
        ("/regions?node=2&group=logs&writer=confirmed&", "region list --node 2 --group logs"),
        ("/regions?writer=none&", "region list --writer none"),
        ("/regions/7", "why region 7"),
        ("/regions/7/history?", "history region 7"),
        ("/events?", "events"),
        ("/events?kind=region_created&node=2&", "events --kind region_created --node 2"),
        ("/procedures?", "procedure list"),
        ("/balance", "balance show"),
        ("/keyspaces?", "keyspace list"),
        ("/keyspaces/orders?", "keyspace show orders"),
        ("/keyspaces/orders/advice?", "keyspace advise orders"),
    ] {
        eventually(LONG, route, async || {
            let mut theirs = on(&cluster, &format!("{line} -o json")).await.document();
            // The console does not read the store for a node.
            if let Some(fields) = theirs.as_object_mut() {
                fields.retain(|name, _| !["stored", "stored_error"].contains(&name.as_str()));
            }
            let ours =
                if theirs.is_array() { paged(&api, route).await.into() } else { api.get(route).await.1 };
            if covers(&ours, &theirs) { Ok(()) } else { Err(format!("{ours}\n{theirs}")) }
        })
        .await;
    }
    macro_rules! fields {
        ($list:expr; $($name:ident)*) => {
            $list.await.unwrap().iter().map(|it| json!({ $(stringify!($name): it.$name),* })).collect::<Value>()
        };
    }
    let regions = fields!(cluster.regions(1 - follower); region_id cluster_id node_id node_addr epoch writable state reason group storage failure writer);
    api.until("/regions", |it| covers(&it["items"], &regions)).await;
    let nodes = fields!(cluster.nodes(1 - follower); node_id cluster_id role addr node_epoch connected regions regions_writable version hostname zone host weight health duty storage);
    api.until("/nodes", |it| covers(&it["items"], &nodes)).await;

    // The leader writes some events in the background, possibly between the two reads.
    eventually(LONG, "the grouped events are those of metactl", async || {
        let (groups, lines) = (paged(&api, "/events?grouped=true&").await, on(&cluster, "events").await.data);
        let has_group = |(group, line): (&Value, &str)| {
            ["what", "actor", "why"].iter().all(|it| line.contains(group[it].as_str().unwrap()))
        };
        let agree =
            groups.len() == lines.lines().count() && groups.iter().rev().zip(lines.lines()).all(has_group);
        if agree { Ok(()) } else { Err(format!("{groups:?}\n{lines}")) }
    })
    .await;
    let created = &paged(&api, "/regions/7/history?").await[0];
    let then = paged(&api, &format!("/regions/7/history?at={}&", created["from"].as_str().unwrap())).await;
    assert_eq!(then, std::slice::from_ref(created));
    assert_eq!(api.get("/regions/7?ids=text").await.1["region_id"], "7");
    let is_status = |text: &Value| text.as_str().unwrap().starts_with("HEALTHY  every region has a writer.");
    api.with("accept", "text/plain").until("/overview", is_status).await;
    check_filters_and_search(&cluster, &api).await;
    for (route, status, cause) in [
        ("/keyspaces/orders/map?cells=0", 400, "cells: must be from 1 to 256"),
        ("/search?q=0xz&keyspace=orders", 400, "is not a valid key"),
        ("/regions/99", 404, "99"),
        ("/regions/x", 400, "\"x\" is not a region id"),
        ("/regions/7/history?at=noon", 400, "at:"),
        ("/regions/7/history?at=2999-01-01T00:00:00Z", 400, "future"),
        ("/regions?writer=nobody", 400, "confirmed"),
        ("/regions?nodes=2", 400, "no such parameter"),
        ("/regions?node=9", 404, "no datanode 9. Existing datanodes: 1, 2, 3"),
        ("/nodes?limit=0", 400, "limit"),
        ("/series?node=9", 404, "no datanode 9. Existing datanodes: 1, 2, 3"),
        ("/keyspaces/none", 404, "none"),
        ("/nothing", 404, "lists the routes"),
    ] {
        let (found, answer) = api.get(route).await;
        assert!(
            found == status && answer["error"]["message"].as_str().unwrap().contains(cause),
            "{route}: {found} {answer}"
        );
    }
}

/// Method: forged and wrong requests, then each action as a dry run and for real; the history tells what was changed.
#[tokio::test(flavor = "multi_thread")]
async fn only_a_whole_request_of_an_operator_changes_something() {
    let (cluster, follower) = start(2).await;
    let (_console, link) = metactl_console(&cluster).await;
    let api = Http::behind(&link);
    api.until("/overview", |it| it["verdict"] == "healthy").await;
    for forged in [
        Http::at(&cluster.replicas[follower].http_addr()),
        api.with("authorization", ""),
        api.with("authorization", "Bearer 0"),
        api.with("origin", "http://other.example"),
        api.with("origin", "http://127.0.0.1:1"),
        api.with("origin", "null"),
        api.with("host", "other.example").with("origin", "http://other.example"),
        api.with("metasrv-console", ""),
        api.with("content-type", "text/plain"),
    ] {
        assert_eq!(forged.act("set_maintenance", json!({ "on": true })).await.0, 403);
    }
    assert_eq!(api.with("authorization", "").get("/overview").await.0, 403);
    assert_eq!(api.get("/actions/rebalance").await.0, 400);
    for (action, fields, status) in [
        ("drain_node", json!({ "node_id": 3, "dryrun": true }), 400),
        ("drain_node", json!({ "node_id": 3, "dry_run": "yes" }), 400),
        ("drain_node", json!({ "node_id": 3, "reason": "x".repeat(1_025) }), 400),
        ("drain_node", json!([3]), 400),
        ("drain_node", json!({ "node_id": 9 }), 404),
        ("set_failover", json!({ "pause_ms": 1, "dry_run": true }), 400),
        ("set_failover", json!({ "pause_ms": "10", "dry_run": true }), 400),
        ("set_failover", json!({ "resume_ms": "0s", "dry_run": true }), 400),
        ("cancel_procedure", json!({ "id": "1" }), 404),
        ("drop_region", json!({ "region_id": 1 }), 404),
    ] {
        assert_eq!(api.act(action, fields.clone()).await.0, status, "{action} {fields}");
    }
    let actions = [
        ("rebalance", json!({}), "rebalance", None),
        (
            "set_failover",
            json!({ "pause_ms": 90_000 }),
            "failover pause --for 1m30s",
            Some("failover_paused"),
        ),
        ("set_failover", json!({ "resume_ms": 0 }), "failover resume", Some("failover_resumed")),
        ("migrate_region", json!({ "region_id": "7" }), "region migrate 7", Some("migration_begun")),
        ("cordon_node", json!({ "node_id": 1, "cordoned": true }), "node cordon 1", Some("node_cordoned")),
        ("drain_node", json!({ "node_id": 3 }), "node drain 3", Some("drain_begun")),
        (
            "announce_restart",
            json!({ "node_id": "d2", "for_ms": "1m" }),
            "node restarting 2 --for 1m",
            Some("restart_announced"),
        ),
        ("set_maintenance", json!({ "on": true }), "maintenance on", Some("maintenance_on")),
        ("transfer_leadership", json!({}), "leader transfer", Some("transfer_requested")),
    ];
    for dry_run in [true, false] {
        assert_eq!(on(&cluster, "events --actor ops1 -o json").await.json(), json!([]));
        for (action, mut fields, words, _) in actions.clone() {
            (fields["dry_run"], fields["reason"]) = (dry_run.into(), "it's due".into());
            let (status, answer) = api.act(action, fields).await;
            assert!(status == 200 && answer["would"].is_string() == dry_run, "{action}: {answer}");
            assert_eq!(answer["command"], format!("metactl {words} --reason \"it's due\""));
        }
    }
    let events = on(&cluster, "events --actor ops1 -o json").await.rows();
    for kind in actions.iter().filter_map(|action| action.3) {
        assert!(events.iter().any(|it| it["kind"] == kind && it["via"] == "console"), "{kind}: {events:?}");
    }
}

/// Method: each certificate at a follower and at the leader with `operate`, then at replicas with other settings.
#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_decides_who_reads_and_who_presses() {
    let at = |secured: &Secured, replica: usize| {
        Http::at(&format!("127.0.0.1:{}", secured.replicas[replica].http))
    };
    let by = |secured: &Secured, replica, name| {
        at(secured, replica).secured(ClientTls::with_protocol(secured.files(name), b"http/1.1").unwrap())
    };
    let secured = Secured::start_with(&["--console=operate", "--console=operate"], 1).await;
    for (file, name) in [("ada", "operator/ada"), ("viewer", "viewer")] {
        let valid = SystemTime::now() - LONG..SystemTime::now() + LONG * 100;
        crate::tls::sign(&secured, file, &[format!("spiffe://x/metasrv/{name}")], valid);
    }
    assert_eq!(secured.metactl("admin", "keyspace create a --range --wait").await.code, 0);
    for replica in [0, 1] {
        let fields = json!({ "on": replica == 0 });
        for route in ["/regions/1", "/regions", "/nodes/1", "/events", "/procedures", "/keyspaces/a/advice"] {
            by(&secured, replica, "viewer").until(route, |_| true).await;
        }
        for (name, reads, presses) in
            [("frontend", 403, 403), ("replica", 403, 403), ("viewer", 200, 403), ("ada", 200, 200)]
        {
            let api = by(&secured, replica, name).with("metasrv-actor", "eve");
            let (status, session) = api.get("/session").await;
            assert_eq!((status, session["may_change"] == true), (reads, presses == 200), "{name}: {session}");
            assert_eq!(api.act("set_maintenance", fields.clone()).await.0, presses, "{name}");
        }
    }
    let told =
        secured.metactl("admin", "events --kind maintenance_on --kind maintenance_off -o json").await.json();
    let by_ada = json!({ "actor": "ada", "actor_verified": true, "via": "console" });
    assert!(covers(&told, &json!([by_ada, by_ada])), "{told}");
    for name in ["viewer", "replica"] {
        assert_eq!(secured.metactl(name, "maintenance on").await.code, 5, "{name} is no operator");
    }
    drop(secured);

    let secured =
        Secured::start_with(&["--console-hosts=meta.example", "--tls-http=off", "--console=off"], 0).await;
    let reader = by(&secured, 0, "admin");
    assert_eq!(reader.act("set_maintenance", json!({ "on": true })).await.0, 403);
    for (host, status) in [
        ("meta.example:1", 200),
        ("localhost", 200),
        ("[::1]:1", 200),
        ("metasrv-0", 200),
        ("localhost.example", 403),
    ] {
        assert_eq!(reader.with("host", host).get("/session").await.0, status, "{host}");
    }
    assert_eq!(secured.page(0, None, "/api/v1/overview").await.unwrap().status, 403);
    let (status, answer) = at(&secured, 1).get("/overview").await;
    assert!(status == 403 && answer["error"]["command"] == "metactl console", "{answer}");
    for (path, status) in [("/", 404), ("/api/v1/overview", 404), ("/livez", 200)] {
        assert_eq!(
            by(&secured, 2, "admin").send("GET", path, String::new()).await.status(),
            status,
            "{path}"
        );
    }
}

/// Method: a datanode whose id no browser can count to, which reports twice as many writes as reads.
#[tokio::test(flavor = "multi_thread")]
async fn a_stream_resumes_and_loads_reach_the_api() {
    const ID: u64 = (1 << 53) + 1;
    let cluster = Cluster::builder().etcd(0).start().await;
    let _fleet = Fleet::start(ID..=ID, &cluster.addrs(), Duration::from_millis(200));
    cluster.connected(&[ID]).await;
    cluster.create_regions(10, None).await;
    let api = Http::at(&cluster.replicas[0].http_addr());
    let node = api
        .until(&format!("/nodes/{ID}"), |it| {
            it["rcus_per_second"].as_u64() > Some(4) && it["busiest"][9]["wcus"] == 2
        })
        .await;
    let [reads, writes] = ["rcus_per_second", "wcus_per_second"].map(|name| node[name].as_u64().unwrap());
    assert!(writes.abs_diff(2 * reads) <= 1 && node["approximate_bytes"] == 40_960, "{node}");
    assert_eq!(node["may_stop"], false, "no other datanode could take its regions");

    // The fake datanode has no port. Wait for that event, so that it cannot follow the one for maintenance.
    api.until("/events?kind=port_unreachable", |it| it["items"][0].is_object()).await;
    let [name, id, data] = api.stream().await.unwrap().next().await;
    assert!(name == "snapshot" && data.contains(&format!(r#""node_id":"{ID}""#)), "{name} {data}");
    done(&cluster, "maintenance on").await;
    api.until("/overview?snapshot=true", |it| {
        it["overview"]["maintenance"] == true && it["history"]["items"][0]["kind"] == "maintenance_on"
    })
    .await;
    let mut resumed = api.with("last-event-id", &id).stream().await.unwrap();
    for (wanted, news) in [("history", "maintenance on"), ("change", r#""maintenance":true"#)] {
        let [name, _, data] = resumed.next().await;
        assert!(name == wanted && data.contains(news) && !data.contains("installation"), "{name} {data}");
    }
    for foreign in ["0123456789abcdef-1".to_owned(), format!("{id}999")] {
        assert_eq!(api.with("last-event-id", &foreign).stream().await.unwrap().next().await[0], "snapshot");
    }
    for route in ["/series".to_owned(), format!("/series?node={ID}")] {
        api.until(&route, |it| {
            it["wcus_per_second"].as_array().unwrap().iter().any(|it| it.as_u64() > Some(0))
        })
        .await;
    }

    let page = api.send("GET", "/", String::new()).await;
    let header = |name: &str| page.headers()[name].to_str().unwrap();
    let policy = header("content-security-policy");
    assert!(
        policy.starts_with("default-src 'none'")
            && policy.contains("trusted-types")
            && !policy.contains("unsafe")
    );
    assert_eq!(api.with("if-none-match", header("etag")).send("GET", "/", String::new()).await.status(), 304);
}

/// Method: routes name 2,001 datanodes. One follower is first asked under a leader, and the other one when leader and etcd are gone.
#[tokio::test(flavor = "multi_thread")]
async fn a_large_fleet_is_listed_only_for_a_reader() {
    let directory = machine::disks().unwrap();
    let etcd = Etcd::start(1, directory.path()).await;
    routes::write(&etcd, "/large", 2_001, 1).await;
    let [mut leader, mut early, mut late] =
        ["leader", "early", "late"].map(|name| replicas::replica(&etcd, name, "/large"));
    leader.start(directory.path());
    replicas::leads(&leader, 2_001).await;
    late.start(directory.path());
    early.start(directory.path());
    let mut overview = OverviewClient::connect(format!("http://{}", leader.addr())).await.unwrap();
    let mut states = overview.watch(WatchOverviewRequest { brief: true }).await.unwrap().into_inner();
    let mut with_all_replicas = 0;
    while with_all_replicas < 3 {
        let state = states.message().await.unwrap().unwrap();
        let Some(fleet) = state.fleet else { continue };
        assert!(fleet.summed && fleet.nodes.is_empty());
        with_all_replicas += usize::from(state.members.len() == 3);
    }
    let (status, first) = Http::at(&early.http_addr()).get("/overview").await;
    assert_eq!((status, &first["datanodes"]), (200, &json!(2_001)), "{first}");
    drop((etcd, leader));
    let is_old = |it: &Value| it["datanodes"] == 2_001 && it["nodes_as_of"].is_string();
    Http::at(&late.http_addr()).until("/overview", is_old).await;
}

/// Goal: the map covers a keyspace that the leader reports in several pages. Method: its only datanode is killed.
#[tokio::test(flavor = "multi_thread")]
async fn the_map_of_a_large_keyspace_counts_every_region() {
    let mut cluster = Cluster::builder().etcd(0).datanodes(1).start().await;
    cluster.connected(&[1]).await;
    done(&cluster, "keyspace create large --hash --regions 2001 --timeout 50s").await;
    let api = Http::at(&cluster.replicas[0].http_addr());
    let last = api.until("/keyspaces/large/map?after=2000", |it| it["complete"] == true).await;
    assert!(covers(&last["cells"], &json!([{ "position": 2_000, "regions": 1, "end": null }])), "{last}");
    cluster.datanode(1).process.take().unwrap().kill();
    let cells = json!([{ "without_writer": 1_000 }, { "without_writer": 1_001 }]);
    let map = api.until("/keyspaces/large/map?cells=2", |it| covers(&it["cells"], &cells)).await;
    assert!(covers(&map["unwritable"], &json!([{ "start": null, "end": null, "regions": 2_001 }])), "{map}");
}
