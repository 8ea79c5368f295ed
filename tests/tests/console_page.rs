//! The web console in a real browser, while things happen to a real cluster.

use std::time::Duration;

use metasrv_proto::admin::CreateRegionsRequest;
use metasrv_tests::binaries::binary;
use metasrv_tests::browser::{Browser, ENTER, ESCAPE, RIGHT, TAB};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::console::{Http, LONG, link_of, metactl_console};
use metasrv_tests::fleet::Fleet;
use metasrv_tests::machine;
use metasrv_tests::metactl::on;
use metasrv_tests::node::{FakeNode, Identity};
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;
use metasrv_tests::wait::{eventually, now};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::balance::{join, with_short_rounds};
use crate::console_api::{done, start, start_with};

const HEALTHY: &[&str] = &["All 12 regions can be written to"];

fn url(cluster: &Cluster, replica: usize) -> String {
    format!("http://{}/", cluster.replicas[replica].http_addr())
}

/// Returns a `PATH` that finds the programs under test first.
fn programs_path() -> String {
    format!("{}:{}", binary("metactl").parent().unwrap().display(), std::env::var("PATH").unwrap())
}

/// Waits until the header's clock is past the time of day that an element shows, and returns what it says then. That clock has the time of the
/// last state, which may be older than what was asked for since.
async fn a_second_after(browser: &Browser, css: &str) -> String {
    const DAY: u32 = 86_400;
    let seconds = |text: &str| {
        let parts = text.rsplit(' ').next()?.split(':');
        parts.map(str::parse::<u32>).try_fold(0, |sum, part| Some(sum * 60 + part.ok()?))
    };
    let then = seconds(&browser.shows(css, &[":"]).await).expect("a time of day");
    eventually(LONG, "the header's clock is past that time", async || {
        let now = browser.shows("#connection", &["live "]).await.replace("live ", "");
        let ahead = (seconds(&now).expect("a time of day") + DAY - then) % DAY;
        if (1..DAY / 2).contains(&ahead) { Ok(now) } else { Err(now) }
    })
    .await
}

/// Method: the pages of three replicas; then the leader is killed, then the replica that serves the page, then etcd.
#[tokio::test(flavor = "multi_thread")]
async fn the_page_outlasts_the_leader_its_own_replica_and_etcd() {
    let browser = Browser::start().await;
    let (mut cluster, follower) = start(3).await;
    let leader = cluster.leader().await;
    let mut histories = Vec::new();
    for replica in [leader.replica, 3 - leader.replica - follower, follower] {
        browser.open(&url(&cluster, replica)).await;
        browser.shows("#verdict", HEALTHY).await;
        browser.shows("#leader", &[&cluster.replicas[leader.replica].name]).await;
        histories.push(browser.shows("#events", &["12 regions created", "joined", "leads"]).await);
    }
    assert!(histories.iter().all(|history| *history == histories[0]), "{histories:#?}");
    browser.shows("#summary", &["Fencing", "storages", " ago", "now"]).await;
    browser.shows("#target", &["export METACTL_METASRV=", &cluster.addrs()[0]]).await;
    browser.check_layout("healthy").await;

    cluster.replicas[leader.replica].kill();
    let next = &cluster.replicas[cluster.leader_after(leader.term).await.replica].name;
    browser.shows("#leader", &[next]).await;
    browser.shows("#events", &[&format!("{next} leads")]).await;
    browser
        .shows("#replicas tbody tr:first-child", &[&cluster.replicas[leader.replica].name, "missing"])
        .await;
    browser.shows("#replicas", &["leader", "standby", env!("CARGO_PKG_VERSION")]).await;
    browser.check_layout("missing-replica").await;
    browser.shows("#verdict", HEALTHY).await;
    assert_eq!(
        browser.value("witness.verdicts.filter((it) => !['healthy', 'settling'].includes(it))").await,
        json!([])
    );

    cluster.start_replica(leader.replica);
    browser.until("document.querySelectorAll('#replicas .state.good').length === 3").await;
    cluster.replicas[follower].kill();
    browser.shows("#connection", &["No connection for"]).await;
    browser.until("$('.stale #datanodes') && !$('#verdict.good')").await;
    browser.check_layout("no-connection").await;
    cluster.start_replica(follower);
    browser.shows("#verdict", HEALTHY).await;
    assert_eq!(
        browser.value("witness.verdicts.includes('unknown')").await,
        true,
        "the page was not reloaded"
    );

    cluster.etcd.as_mut().unwrap().kill_member(0);
    for replica in 0..3 {
        browser.open(&url(&cluster, replica)).await;
        browser.shows("#verdict.bad", &["etcd does not answer", "Start the etcd members"]).await;
        browser.shows("#leader", &["No leader for", "etcd is not responding"]).await;
        browser.until("$('#connection .warn')?.innerText === 'no leader'").await;
        browser.shows("#datanodes.stale", &["as of", "ago", "datanode 3", "4 regions"]).await;
    }
    browser.check_layout("no-leader").await;
    browser.go("/regions").await;
    browser.shows("main .stale", &["comes from a standby", "region 12"]).await;
    let (status, answer) = Http::at(&cluster.replicas[0].http_addr()).get("/procedures").await;
    assert!(
        status == 503 && answer["error"]["message"].as_str().unwrap().contains("because etcd"),
        "{answer}"
    );
}

/// Method: failovers are paused and a datanode is killed; the command on the page is typed.
#[tokio::test(flavor = "multi_thread")]
async fn an_outage_shows_its_causes_and_the_command_that_ends_it() {
    let browser = Browser::start().await;
    // A killed datanode is silent before it is lost only on a storage that uses leases.
    let (mut cluster, follower) = start_with(Cluster::steady().on_leases(), 2).await;
    done(&cluster, "failover pause --for 18m --reason switch-of-rack-2").await;
    browser.open(&url(&cluster, follower)).await;
    browser.shows("main", &[HEALTHY[0], "Failovers are paused"]).await;
    browser.value("$('#datanodes tbody tr:nth-child(2) a').focus()").await;
    cluster.datanode(2).process.take().unwrap().kill();
    for state in ["silent", "LOST"] {
        browser.shows("#datanodes tbody tr:first-child", &["datanode 2", state]).await;
    }
    browser
        .shows(
            "#verdict.bad",
            &["4 of 12 regions have no writer", "Datanode 2", "paused", "switch-of-rack-2"],
        )
        .await;
    browser
        .until("document.title.startsWith('UNHEALTHY') && $('#announcement').innerText.includes('4 of 12')")
        .await;
    assert_eq!(browser.value("document.activeElement.innerText").await, "datanode 2", "the focus has stayed");
    assert_eq!(
        browser.value("$('[data-action]')").await,
        Value::Null,
        "a replica without TLS has no buttons"
    );
    browser.shows("#events", &["datanode 2 lost"]).await;
    browser.check_layout("unhealthy").await;
    browser.screen(360, "dark").await;
    let tops = "['#verdict .command', '#leader', '#events li', '#datanodes'].map((it) => $(it).getBoundingClientRect().top + scrollY)";
    let tops: Vec<f64> = serde_json::from_value(browser.value(tops).await).unwrap();
    assert!(
        tops.is_sorted() && tops[2] < 760.0,
        "a phone shows the answers in order, and without scrolling: {tops:?}"
    );

    let line = browser.shows("#verdict .command code", &["metactl "]).await;
    browser.click("#verdict h2 a").await;
    browser.until("document.querySelectorAll('tbody tr').length === 4 && $('tbody').innerText.includes('no writer')").await;
    browser.go("/nodes/1").await;
    browser.shows("#may-stop", &["should not be stopped", "4 of 12"]).await;
    browser.go("/").await;
    done(&cluster, line.trim_start_matches("metactl ")).await;
    browser.shows("#verdict.good", HEALTHY).await;
    browser.go("/history?kind=region_failed_over").await;
    browser
        .shows(".events li:only-child", &["datanode 2 lost", "4 regions moved to datanodes 1 and 3"])
        .await;
    browser.check_layout("history").await;
    browser.click(".events a").await;
    browser.shows("table", &["node lost", "region failed over", "datanode 2 → datanode 3"]).await;
    browser.check_layout("events").await;
}

/// Method: `metactl console`. The only target of the drain stands still for a moment, so that the drain is seen at work.
#[tokio::test(flavor = "multi_thread")]
async fn an_operator_finds_answers_by_keyboard_and_drains_by_button() {
    let browser = Browser::start().await;
    let (mut cluster, _) = start(1).await;
    let (_console, link) = metactl_console(&cluster).await;
    browser.open(link.split('#').next().unwrap()).await;
    browser.shows("main", &["access key is missing", "metactl console"]).await;
    browser.open(&link).await;
    browser.shows("#verdict", HEALTHY).await;
    browser.keys("?").await;
    browser.shows("dialog[open]", &["g n"]).await;
    browser.keys(&format!("{ESCAPE}gn")).await;
    browser.shows("main", &["least healthy first", "datanode 3"]).await;
    browser.check_layout("nodes").await;

    done(&cluster, "region migrate 7 --wait").await;
    let holder = on(&cluster, "region show 7 -o json").await.json()["node_id"].clone();
    browser.keys(&format!("/7{ENTER}")).await;
    browser.shows("main", &["Region 7", "confirmed", "region migrated"]).await;
    browser.check_layout("region").await;
    browser.shows("#holders tbody tr:last-child", &[&format!("datanode {holder}")]).await;
    let later = a_second_after(&browser, "#holders tbody tr:last-child [data-title=From]").await;
    eventually(LONG, "Tab reaches the field for a time", async || {
        browser.keys(TAB).await;
        (browser.value("document.activeElement.name").await == "at").then_some(()).ok_or("it has not")
    })
    .await;
    browser.keys(&format!("{later}{ENTER}")).await;
    browser.shows("#holders tbody tr:only-child", &[&format!("datanode {holder}")]).await;
    browser.shows("header", &["+05:30"]).await;
    browser.keys(&format!("u/d3{ENTER}")).await;
    browser.shows("#app", &["UTC", "Datanode 3 can be stopped now"]).await;
    browser.check_layout("node").await;

    browser.click("[data-action=drain_node]").await;
    browser.keys("new disks").await;
    browser
        .shows(
            "dialog",
            &["This would cordon datanode 3", "in about", "metactl node drain 3 --reason 'new disks'"],
        )
        .await;
    browser.check_layout("dialog").await;
    assert_eq!(
        on(&cluster, "events --actor ops1 -o json").await.json(),
        json!([]),
        "a dry run changes nothing"
    );
    done(&cluster, "node cordon 1").await;
    cluster.datanode(2).process().signal(Signal::STOP);
    browser.keys(ENTER).await;
    browser.shows("#moving", &["Drain of datanode 3", "regions moved"]).await;
    cluster.datanode(2).process().signal(Signal::CONT);
    browser.shows(".events", &["datanode 3 drained", "ops1@", "via console", "new disks"]).await;
    let told = on(&cluster, "events --actor ops1 --kind drain_begun -o json").await.rows();
    assert!(told.len() == 1 && told[0]["via"] == "console", "{told:?}");

    done(&cluster, "node restarting 2 --for 5m --reason kernel").await;
    cluster.datanode(2).process.take().unwrap().kill();
    browser.go("/").await;
    browser.shows("#verdict.warn", &["announced restart", "min left"]).await;
    browser.shows("#datanodes", &["restarting, 4 min left"]).await;
    browser.check_layout("planned").await;
}

/// Method: balancing only advises. One datanode joins empty, and another with a port on which nothing listens.
#[tokio::test(flavor = "multi_thread")]
async fn the_page_shows_next_moves_pins_and_a_faulty_datanode() {
    let browser = Browser::start().await;
    let mut cluster = with_short_rounds(1).start().await;
    cluster.connected(&[1]).await;
    done(&cluster, "balance advise --reason audit").await;
    done(&cluster, "region create --count 1 --on 1 --wait").await;
    done(&cluster, "region create --count 7 --wait").await;
    join(&mut cluster, &["--max-regions", "50"]).await;
    let addr = format!("127.0.0.1:{}", free_port());
    join(&mut cluster, &["--advertise-addr", &addr]).await;
    let counting = "
        const real = fetch;
        window.plans = 0;
        window.fetch = (url, options) => (window.plans += url.includes('v1/balance'), real(url, options));";
    browser.before_each_page(counting).await;
    browser.open(&url(&cluster, 0)).await;
    browser.shows("#datanodes", &["impaired", &addr, "limit 50"]).await;
    browser.shows("main", &["fleet_uneven", "metactl balance on", "port_unreachable"]).await;
    browser.check_layout("impaired").await;
    browser.go("/nodes/3").await;
    browser.shows("main", &["impaired", "Fitness", "port of datanode 3 is unreachable"]).await;
    browser.shows("#port-probe", &["Port probe: "]).await;
    browser.check_layout("impaired-node").await;
    browser.go("/regions/1").await;
    browser.shows("main", &["pinned", "metactl region unpin 1"]).await;
    assert_eq!(browser.value("plans").await, 0, "only its own page requests the plan");

    let opened = now();
    browser.keys("gb").await;
    browser.shows("#balance", &["advise", "audit", "would move", "datanode 1 → datanode 2"]).await;
    done(&cluster, "region unpin 1").await;
    browser.shows(".events", &["region 1 unpinned"]).await;
    browser.check_layout("balance").await;
    let plans = browser.value("plans").await.as_u64().unwrap();
    assert!(plans <= 1 + now().since(opened).as_secs() / 10, "an event triggers no request: {plans}");
}

/// Method: markup and a character that reverses text, in a group, a reason, a zone and a host. Then the API claims to be of another version.
#[tokio::test(flavor = "multi_thread")]
async fn foreign_text_stays_text_and_an_upgrade_reloads_once() {
    const SCRIPT: &str = "<script>alert(1)</script>";
    const IMAGE: &str = "<img/src=x/onerror=alert(1)>";
    let browser = Browser::start().await;
    let builder = Cluster::builder()
        .etcd(0)
        .datanodes(1)
        .datanode_argument("--host", IMAGE)
        .datanode_argument("--zone", SCRIPT);
    let cluster = builder.start().await;
    cluster.connected(&[1]).await;
    let (group, reason) = (SCRIPT.to_owned(), format!("{IMAGE}\u{202e}{}", "w".repeat(200)));
    cluster
        .admin()
        .await
        .create_regions(CreateRegionsRequest { count: 1, group, reason, ..Default::default() })
        .await
        .unwrap();
    browser.open(&url(&cluster, 0)).await;
    for (page, parts) in [
        ("/", [SCRIPT, r"\u{202e}w"]),
        ("/regions", [SCRIPT, "Epoch"]),
        ("/regions/1", ["Region 1", IMAGE]),
        ("/nodes/1", ["Machine", IMAGE]),
    ] {
        browser.go(page).await;
        assert!(!browser.shows("main", &parts).await.contains('\u{202e}'));
        assert_eq!(browser.value("$('body img, body script')").await, Value::Null);
        browser.check_layout("foreign-text").await;
    }
    let upgraded = "
        sessionStorage.loads = Number(sessionStorage.loads ?? 0) + 1;
        const real = fetch;
        window.fetch = async (url, options) => url.includes('session') ? Response.json({ build: 'next' }) : real(url, options);";
    browser.before_each_page(upgraded).await;
    browser.open(&url(&cluster, 0)).await;
    browser
        .until("sessionStorage.loads === '2' && $('#verdict.good') !== null && performance.now() > 1000")
        .await;
}

/// Method: 40 readers and a browser at one replica with 60 datanodes. One more datanode is heard, and opens nothing.
#[tokio::test(flavor = "multi_thread")]
async fn more_readers_than_streams_stay_current_and_disturb_nobody() {
    let browser = Browser::start().await;
    let cluster = Cluster::steady().start().await;
    let fleet = Fleet::start(1..=60, &cluster.addrs(), Duration::from_secs(1));
    cluster.connected(&Vec::from_iter(1..=60)).await;
    let api = Http::at(&cluster.replicas[0].http_addr());
    let mut streams = futures_util::future::join_all((0..40).map(|_| api.stream())).await;
    assert_eq!(streams.iter().filter_map(|it| it.as_ref().err()).collect::<Vec<_>>(), [&503; 8]);
    browser.open(&url(&cluster, 0)).await;
    browser.shows("#datanodes", &["60 alive", "The 20 least healthy"]).await;
    cluster.create_regions(600, None).await;
    for stream in streams.iter_mut().flatten() {
        eventually(LONG, "a reader hears of the regions", async || {
            let [_, _, data] = stream.next().await;
            data.contains(r#""regions":600"#).then_some(()).ok_or(data)
        })
        .await;
    }
    browser.shows("#verdict", &["All 600 regions"]).await;
    assert_eq!(browser.value("document.querySelectorAll('.zone .squares a').length").await, 60);
    assert_eq!(api.send("GET", "/readyz", String::new()).await.status(), 200);
    assert_eq!(fleet.missed_leases(), 0);
    drop(streams);
    eventually(LONG, "readers that have gone leave their places", async || api.stream().await).await;

    let mut slow = FakeNode::new(Identity::datanode(61));
    slow.connect(&cluster.addrs()[0]).await.unwrap();
    let beat = async {
        while slow.beat().await.is_ok() {
            slow.regions.clear();
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    let look = async {
        api.until("/nodes/61", |it| it["state"] == "alive").await;
        cluster.create_regions(4, Some(61)).await;
        browser.shows("#verdict.warn", &["4 of 604 regions are being opened"]).await;
        browser.check_layout("settling").await;
    };
    tokio::select! {
        () = beat => panic!("the stream of the slow datanode has ended"),
        () = look => {}
    }
}

/// Goal: `metactl` and each page of the console show followers with their state and lag, and only if there are
/// any. Method: a keyspace of 12 regions on three datanodes gets one follower for each region.
#[tokio::test(flavor = "multi_thread")]
async fn followers_are_shown_with_their_state_and_lag() {
    let browser = Browser::start().await;
    let (cluster, standby) = start(2).await;
    browser.open(&url(&cluster, standby)).await;
    assert!(!browser.shows("main", &[HEALTHY[0], "datanode 3"]).await.contains("Followers"));

    done(&cluster, "keyspace set orders --followers 1").await;
    browser.shows("#summary", &["12 of 12 warm", "lag up to"]).await;
    browser.check_layout("followers").await;
    for (page, mark) in [
        ("/nodes", "least healthy first"),
        ("/nodes/1", "Machine"),
        ("/regions", "Filter"),
        ("/regions/7", "Past and present datanodes"),
        ("/keyspaces/orders", "Keyspace orders"),
    ] {
        browser.go(page).await;
        browser.shows("main", &[mark, "warm", "lag up to"]).await;
        browser.check_layout(&format!("followers{}", page.replace('/', "-"))).await;
    }
    for (line, part) in [
        ("status", "12 of 12 warm"),
        ("node list", "FOLLOWER LAG"),
        ("keyspace list", "FOLLOWERS"),
        ("keyspace show orders", "(warm, lag "),
        ("region list", "(warm, lag "),
        ("why region 7", "(warm, lag "),
        ("route list", "(warm, lag "),
    ] {
        eventually(LONG, line, async || {
            let shown = on(&cluster, line).await.data;
            if shown.contains(part) { Ok(()) } else { Err(shown) }
        })
        .await;
    }
}

/// Method: the link of a playground, and its buttons.
#[tokio::test(flavor = "multi_thread")]
async fn killing_the_leader_of_the_playground_loses_no_write() {
    let browser = Browser::start().await;
    let directory = machine::disks().unwrap();
    let dir = format!("--dir={}/p", directory.path().display());
    let playground = Process::start("playground", &binary("metasrv"), ["playground", &dir], directory.path());
    let link = link_of(&playground).await;
    browser.open(&link).await;
    let api = Http::behind(&link);
    let written = async |count| {
        api.until("/overview?snapshot=true", |it| it["playground"]["acknowledged"].as_u64() > Some(count))
            .await
    };
    let before = written(100).await;
    let leader = before["overview"]["leader"]["name"].as_str().unwrap();
    browser.click(&format!("[aria-label='Kill {leader}']")).await;
    browser.shows("#events", &[&format!("{leader} exited")]).await;
    // Each of the writer's 192 keys is read back before it is written again.
    written(written(0).await["playground"]["acknowledged"].as_u64().unwrap() + 250).await;
    browser
        .shows(".writer", &["acknowledged · 0 lost · longest pause", &format!("{leader} was killed")])
        .await;
    browser.shows("#verdict", HEALTHY).await;
    browser.check_layout("playground").await;
    browser.click(&format!("[aria-label='Start {leader}']")).await;
    browser.until("!$('#replicas .state.bad')").await;
    let copied = browser.until("[...document.querySelectorAll('.command code')].find((it) => it.innerText.endsWith(' rebalance'))?.innerText").await;
    let mut shell = tokio::process::Command::new("sh");
    let ran =
        shell.args(["-c", copied.as_str().unwrap()]).env("PATH", programs_path()).output().await.unwrap();
    assert!(ran.status.success(), "{copied}: {ran:?}");
    browser.keys("gk").await;
    browser.click("a[href='#/keyspaces/playground']").await;
    browser.shows("main", &["from the start", "region 12", "/s", "Next sharding steps"]).await;
    browser.shows("#hot-key", &["Hottest key popular", "of the load of region"]).await;
    browser.shows("#strip .hot", &["popular"]).await;
    browser.check_layout("keyspace").await;
    assert!(playground.terminate(LONG).await.success());
}

/// Goal: the strip shows which keys cannot be written, works by keyboard, and stays bounded for a large keyspace.
/// Method: failovers are paused, and one of two datanodes is killed.
#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_is_a_strip_that_marks_regions_without_a_writer() {
    let (browser, mut cluster) =
        tokio::join!(Browser::start(), Cluster::builder().etcd(0).datanodes(2).start());
    cluster.connected(&[1, 2]).await;
    for flags in
        ["names --range --at Müller --at n --at 0x74800001", "one --range", "many --hash --regions 300"]
    {
        done(&cluster, &format!("keyspace create {flags} --wait")).await;
    }
    let cells = |count: usize| format!("$('#strip')?.children.length === {count}");
    browser.open(&url(&cluster, 0)).await;
    browser.shows("#verdict.good", &["305 regions"]).await;
    browser.keys(&format!("/one{ENTER}")).await;
    browser.until(&cells(1)).await;
    browser.check_layout("strip-one").await;
    browser.keys(&format!("/user-17{ENTER}")).await;
    browser.shows("#results", &["key user-17 in names", "key user-17 in many", "confirmed"]).await;
    browser.check_layout("search").await;
    browser.go("/regions?group=nmaes").await;
    browser.shows(".notice", &["There is no group \"nmaes\".", "Existing groups: many, names, one."]).await;
    browser.check_layout("unknown-group").await;

    browser.go("/keyspaces/names").await;
    browser.until(&format!("{} && !$('#strip .down, #unwritable')", cells(4))).await;
    browser.value("$('#strip [tabindex=\"0\"]').focus()").await;
    browser.keys(RIGHT).await;
    browser.shows("#cell", &["region 2", "from Müller to n"]).await;
    browser.check_layout("strip").await;
    browser.keys(ENTER).await;
    browser.shows("#range", &["from Müller to n"]).await;
    assert!(!browser.shows("main", &["Region 2", "region migrate 2"]).await.contains("region drop"));

    done(&cluster, "failover pause --for 5m").await;
    let holder = on(&cluster, "region show 2 -o json").await.json()["node_id"].as_u64().unwrap();
    cluster.datanode(holder).process.take().unwrap().kill();
    browser.go("/keyspaces/names?key=a").await;
    browser.shows("#unwritable", &["Keys that cannot be written", "Müller"]).await;
    browser.until("$('#strip a:nth-child(2):has(.down.quarters4)')?.ariaLabel.includes('no writer')").await;
    browser.shows("#ranges tbody tr:nth-child(2)", &["no writer"]).await;
    browser.shows("#owner", &["a is in region 2", "no writer"]).await;
    browser.check_layout("strip-outage").await;
    browser.go("/regions/2").await;
    browser.shows(".cure", &["metactl failover resume"]).await;
    browser.check_layout("region-outage").await;

    browser.go("/keyspaces/many").await;
    browser.until(&format!("{} && $('#strip .down:not(.quarters4)') !== null", cells(128))).await;
    browser.check_layout("strip-many").await;
    browser.until(&cells(128)).await;
    browser.click("#strip a:last-child").await;
    browser.shows("main", &["Regions 298 to 300 of 300"]).await;
    browser.until(&format!("{} && $('#ranges tbody').children.length === 3", cells(3))).await;
}

/// Goal: the page offers the override of the brake only with its condition. Method: two of three datanodes hang.
#[tokio::test(flavor = "multi_thread")]
async fn the_override_of_the_brake_comes_with_its_condition() {
    let (browser, (mut cluster, _)) = tokio::join!(Browser::start(), start(1));
    let (_console, link) = metactl_console(&cluster).await;
    browser.open(&link).await;
    browser.shows("#verdict", HEALTHY).await;
    for id in [2, 3] {
        cluster.datanode(id).process().signal(Signal::STOP);
    }
    browser.shows("#verdict .cure", &["really down", "metactl failover resume --for 10m"]).await;
    browser.shows("#datanodes tbody tr:last-child", &["datanode 1", "alive"]).await;
    assert_eq!(browser.value("document.querySelectorAll('.banner .command').length").await, 1);
    browser.check_layout("brake").await;
    browser.go("/nodes/2").await;
    browser.shows("#may-stop .cure", &["really down"]).await;
    browser.check_layout("node-outage").await;
    browser.click("#may-stop [data-action=set_failover]").await;
    browser.shows("dialog", &["override the brake for 10m", "only if they are really down"]).await;
}
