//! The web console in real surroundings: behind nginx, and in many tabs of one browser.

use metasrv_tests::browser::{Browser, ENTER, PROXY_HOST};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::console::{LONG, metactl_console};
use metasrv_tests::nginx::Nginx;
use metasrv_tests::wait::eventually;
use serde_json::json;

use crate::console_api::done;

/// Counts the page's polls, and its streams that are open.
const COUNT_REQUESTS: &str = "
    const real = fetch;
    window.requests = { polls: 0, streams: 0 };
    window.fetch = (url, options) => {
        requests.polls += url.includes('snapshot=true');
        if (url.includes('v1/stream')) {
            requests.streams += 1;
            options.signal.addEventListener('abort', () => requests.streams -= 1);
        }
        return real(url, options);
    };";

/// Starts one replica and one datanode with two regions.
async fn small_cluster() -> Cluster {
    let cluster = Cluster::builder().etcd(0).datanodes(1).start().await;
    cluster.connected(&[1]).await;
    done(&cluster, "region create --count 2 --wait").await;
    cluster
}

/// Creates a region, and returns the headline that follows. `regions` counts the regions.
async fn add_region(cluster: &Cluster, regions: &mut u32) -> String {
    done(cluster, "region create --count 1 --wait").await;
    *regions += 1;
    format!("All {regions} regions can be written to")
}

/// Goal: the page loads, stays current and makes changes behind nginx, and a refusal names its cure.
/// Method: one nginx with several locations, reached by a host name that no console knows.
#[tokio::test(flavor = "multi_thread")]
async fn the_console_works_behind_a_plain_proxy_pass() {
    let (browser, mut cluster) = tokio::join!(Browser::start(), small_cluster());
    let (_console, link) = metactl_console(&cluster).await;
    let (operated, key) = link.split_once('#').unwrap();
    let replica = cluster.replicas[0].http_addr();
    let locations = format!(
        "location / {{ proxy_pass http://{replica}; }}
         location /ops/meta/ {{ proxy_pass {operated}; }}
         location /buffered/ {{ proxy_pass http://{replica}/; proxy_ignore_headers X-Accel-Buffering;
                                proxy_buffer_size 1m; proxy_buffers 4 1m; proxy_busy_buffers_size 2m; }}
         location /named/ {{ proxy_pass http://backend/; }}
         location /cured/ {{ proxy_pass http://backend/; proxy_set_header Host localhost; }}"
    );
    let nginx = Nginx::start(&format!("upstream backend {{ server {replica}; }}"), &locations).await;
    let (site, mut regions) = (format!("http://{PROXY_HOST}:{}", nginx.port), 2);
    browser.before_each_page(COUNT_REQUESTS).await;
    for (path, is_streamed) in [("/", true), ("/cured/", true), ("/buffered/", false)] {
        browser.open(&format!("{site}{path}")).await;
        browser.shows("#connection .good", &["live"]).await;
        browser.shows("#verdict", &[&add_region(&cluster, &mut regions).await]).await;
        browser.until(if is_streamed { "requests.streams === 1" } else { "requests.polls > 0" }).await;
    }
    browser.open(&format!("{site}/named/")).await;
    let cures =
        [&format!("The proxy at {site}"), "backend", "console-hosts", "proxy_set_header Host localhost;"];
    browser.shows(".failure", &cures).await;
    browser.check_layout("proxy-refused").await;

    browser.open(&format!("{site}/ops/meta/#{key}")).await;
    browser.click("[data-action=set_failover]").await;
    browser.until("document.activeElement.select() ?? true").await;
    browser.keys("soon").await;
    let refusal = browser.shows("dialog .failure", &["\"soon\" is not a valid duration"]).await;
    assert!(!refusal.contains("pause_ms"), "{refusal}");
    browser.until("document.activeElement.select() ?? true").await;
    browser.keys("1h 5m").await;
    browser.shows("dialog", &["metactl failover pause --for 1h5m"]).await;
    browser.click("dialog [name=reason]").await;
    browser.keys(&format!("test{ENTER}")).await;
    browser.shows("main", &["Failovers are paused"]).await;

    let foreign = nginx.client().with("authorization", &key.replace("key=", "Bearer "));
    let foreign = foreign.with("origin", "http://other.example");
    let body = json!({ "on": true }).to_string();
    assert_eq!(foreign.exchange("POST", "/ops/meta/api/v1/actions/set_maintenance", body).await.0, 403);
    assert_eq!(foreign.get("/overview").await.0, 403);

    // `metactl console` outlives the replica, so its stream stays open.
    cluster.replicas[0].kill();
    browser.shows("#verdict.bad", &["No replica responds", "The data on this page is from", " s ago"]).await;
    browser.shows("#connection .bad", &["data ", " s old"]).await;
    browser.until("$('.stale #datanodes') && !$('[data-action]')").await;
    browser.check_layout("no-replica").await;
    browser.open(&format!("{site}/ops/meta/#/replicas")).await;
    browser.shows("#replicas", &[&cluster.replicas[0].name, "unreachable"]).await;
}

/// Goal: ten tabs stay current with one stream between them, also after the streaming tab closes, and a tab that
/// cannot share polls. Method: a plain HTTP host name, where browsers offer no Web Locks.
#[tokio::test(flavor = "multi_thread")]
async fn ten_tabs_share_one_stream() {
    let (browser, cluster) = tokio::join!(Browser::start(), small_cluster());
    let location = format!("location / {{ proxy_pass http://{}; }}", cluster.replicas[0].http_addr());
    let nginx = Nginx::start("", &location).await;
    let (mut tabs, mut regions) = (Vec::new(), 2);
    for index in 0..10 {
        tabs.push(browser.new_tab().await);
        browser.before_each_page(COUNT_REQUESTS).await;
        if index == 9 {
            browser.before_each_page("delete window.BroadcastChannel").await;
        }
        browser.open(&format!("http://{PROXY_HOST}:{}/", nginx.port)).await;
        browser.shows("#verdict", &["All 2 regions"]).await;
    }
    assert_eq!(browser.value("[isSecureContext, requests.streams]").await, json!([false, 0]));
    for _ in 0..2 {
        let headline = add_region(&cluster, &mut regions).await;
        for tab in &tabs {
            browser.switch_to(tab).await;
            browser.shows("#verdict", &[&headline]).await;
        }
        let streaming = eventually(LONG, "exactly one tab has a stream", async || {
            let mut streaming = Vec::new();
            for (index, tab) in tabs.iter().enumerate() {
                browser.switch_to(tab).await;
                streaming.extend((browser.value("requests.streams").await != 0).then_some(index));
            }
            if streaming.len() == 1 { Ok(streaming[0]) } else { Err(format!("{streaming:?}")) }
        })
        .await;
        browser.switch_to(&tabs.remove(streaming)).await;
        browser.close_tab().await;
    }
    browser.switch_to(&tabs[0]).await;
    browser.go("/regions").await;
    browser.shows("main", &["region 4", "confirmed"]).await;
}
