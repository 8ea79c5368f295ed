//! Guarantees 22 and 23: old memory never returns, and the sidecars of a keyspace agree on its keys.

use metasrv_tests::http::get;
use metasrv_tests::metactl;
use metasrv_tests::sidecar::{Sidecar, is_running};
use serde_json::json;

use super::guarantees::{Verdict, guarantees, require};
use super::healing::responds;
use super::{LONG, ROUTE, Site};

guarantees! {
    old_memory_never_returns_without_hooks: "--without OutdatedAppRestarts";
    old_memory_never_returns_after_status_404: "--without OutdatedAppRestarts";
    a_mistyped_route_gives_no_key_a_second_owner: "--without SidecarsAgreeOnKeys";
}

/// Increments the counters of twelve keys, and returns their values.
async fn count(sidecar: &Sidecar) -> Vec<u64> {
    let mut counts = Vec::new();
    for key in 0..12 {
        let reply = get(&sidecar.addr, &format!("/keys/{key}/count")).await.unwrap();
        assert_eq!(reply.status, 200, "{reply}");
        counts.push(reply.body.parse().unwrap());
    }
    counts
}

fn starts(sidecar: &Sidecar) -> usize {
    sidecar.process.log().matches("started the application").count()
}

async fn old_memory_never_returns_without_hooks(without: &str) -> Verdict {
    old_memory_never_returns(&format!("{without} --no-hooks")).await
}

async fn old_memory_never_returns_after_status_404(without: &str) -> Verdict {
    old_memory_never_returns(without).await
}

/// Scales up and down, as in the README.
async fn old_memory_never_returns(flags: &str) -> Verdict {
    let mut site = Site::start("5s", flags).await;
    site.apps.set(json!({ "no_hooks": true }));
    let (first, second) = site.pair(ROUTE, 4).await;
    assert_eq!(count(&first).await, [1; 12]);
    site.metactl("rebalance --wait").await;
    let before = count(&first).await;
    assert!(before.contains(&1) && before.contains(&2), "some keys have moved: {before:?}");
    second.process.terminate(LONG).await;
    let after = count(&first).await;
    // The first application has the value 1 of each key that has moved.
    require(before.iter().zip(&after).all(|(before, after)| *before == 2 || *after == 1), || {
        format!("{before:?} became {after:?}")
    })?;
    assert!(starts(&first) == 2 && !is_running(first.app), "{}", first.process.log());
    site.metactl("wait --for healthy --timeout 25s").await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_split_and_a_merge_keep_the_memory_and_balancing_returns_no_keys() {
    let mut site = Site::start("5s", "--no-hooks").await;
    let (first, second) = site.pair("--route /keys/{key} --regions 1", 1).await;
    count(&first).await;
    // The last merge joins regions with different epochs.
    for (round, change) in ["split 8", "split c", "merge c", "merge 8", "split 8"].iter().enumerate() {
        let (verb, digit) = change.split_once(' ').unwrap();
        site.metactl(&format!("keyspace {verb} jobs --at 0x{digit}000000000000000 --wait")).await;
        assert_eq!(count(&first).await, [round as u64 + 2; 12], "{change}");
    }
    site.metactl(&format!("node drain {} --wait", first.id)).await;
    site.metactl(&format!("node uncordon {}", first.id)).await;
    site.shows("rebalance --dry-run", "would restart the application").await;
    assert_eq!((starts(&first), starts(&second)), (1, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_application_that_closes_or_is_stateless_is_not_restarted() {
    for flags in ["", "--no-hooks --stateless"] {
        let mut site = Site::start("5s", flags).await;
        let (first, second) = site.pair(ROUTE, 4).await;
        count(&first).await;
        site.metactl("rebalance --wait").await;
        second.process.terminate(LONG).await;
        count(&first).await;
        assert!(starts(&first) == 1 && is_running(first.app), "{flags}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_goes_on_after_its_restart() {
    let mut site = Site::start("5s", "").await;
    site.apps.set(json!({ "no_hooks": true }));
    let (first, second) = site.pair("--work --regions 2", 2).await;
    let moved = site.work_above(0).await.region();
    site.metactl(&format!("region migrate {moved} --to {} --wait", second.id)).await;
    site.metactl(&format!("region migrate {moved} --to {} --wait", first.id)).await;
    let restarted =
        site.apps.call("work", LONG, |call| ![first.app, second.app].contains(&call.pid)).await.unwrap();
    let other = |call: &metasrv_tests::sidecar::Call| {
        call.pid == restarted.pid && call.region() != restarted.region()
    };
    site.apps.call("work", LONG, other).await.unwrap();
    assert!(!is_running(first.app));
}

async fn a_mistyped_route_gives_no_key_a_second_owner(without: &str) -> Verdict {
    let mut site = Site::start("5s", &format!("--regions 4 --host web {without}")).await;
    let right = site.apps.start("--route /keys/{key}").await;
    site.cluster.all_writable(4, LONG).await;
    let wrong = site.apps.start("--route /key/{key}").await;
    let reply = get(&wrong.addr, "/keys/a/other").await.unwrap();
    require(reply.status == 503 && reply.body.contains("that this one lacks"), || reply.to_string())?;
    assert_eq!(get(&wrong.addr, "/other").await.unwrap().status, 200);

    // The sidecar still serves its regions for the others.
    site.metactl(&format!("node drain {} --wait", right.id)).await;
    responds(&right.addr, "/keys/a", 200, &wrong.app.to_string()).await;
    let status = metactl::on(&site.cluster, "status --keyspace jobs").await;
    let named = format!("`--route /key/{{key}}` on jobs@web/{:06}", wrong.id % 1_000_000);
    assert!(
        status.code == 10 && status.data.split_whitespace().collect::<Vec<_>>().join(" ").contains(&named),
        "{status:?}"
    );
    site.metactl(&format!("node uncordon {}", right.id)).await;
    wrong.process.terminate(LONG).await;
    site.metactl("wait --for healthy --timeout 25s").await;
    responds(&right.addr, "/key/a", 200, "").await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollout_adds_a_route() {
    let mut site = Site::start("5s", ROUTE).await;
    let old = site.apps.start("").await;
    site.cluster.all_writable(4, LONG).await;
    let new = site.apps.start("--route /carts/{key}").await;
    for (sidecar, path) in [(&old, "/keys/a"), (&new, "/keys/a"), (&new, "/carts/a")] {
        responds(&sidecar.addr, path, 200, &format!("\"pid\": {},", old.app)).await;
    }
    responds(&old.addr, "/carts/a", 503, "that this one lacks").await;
    site.shows("status", "key_rules_differ").await;
    site.metactl("wait --for healthy --timeout 25s").await;
    old.process.terminate(LONG).await;
    responds(&new.addr, "/carts/a", 200, &format!("\"pid\": {},", new.app)).await;
    responds(&new.addr, "/carts/a;v=1", 400, "%3B").await;
}
