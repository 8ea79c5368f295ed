//! Laws 3 and 4: no client harms another, and memory and descriptors have the limits that the manual states.

use std::time::Duration;

use futures_util::future::join_all;
use metasrv_tests::http::get;
use metasrv_tests::sidecar::crowd::{Conversation, Crowd, Scene, with_small_packets};
use metasrv_tests::skip;
use metasrv_tests::wait::eventually;
use rustix::process::{Signal, geteuid};
use tokio::time::sleep;

use super::LONG;

async fn assert_no_harm(scene: &mut Scene) {
    let harm = scene.harm().await;
    assert!(harm.failures.is_empty() && harm.kills.is_empty() && harm.memory_vs_bound <= 1.0, "{harm:#?}");
}

/// Sends a crowd to each sidecar in turn, until `limit` has refused or ended some of it.
fn harms_nobody(crowd: Crowd, count: usize, descriptors: Option<u32>, limit: &str) {
    if skip::unless(geteuid().is_root().then_some(()).ok_or("a namespace needs root".to_owned())) {
        return;
    }
    let refusals = format!(r#"refusals_total{{limit="{limit}"}}"#);
    with_small_packets(async || {
        let mut scene = Scene::start(descriptors).await;
        scene.add_bystanders().await;
        for index in 0..scene.nodes.len() {
            let clients = crowd.gather(&scene.nodes[index].public, count);
            // Each bystander takes several turns, and the crowd has time to stall.
            sleep(Duration::from_secs(4)).await;
            assert_no_harm(&mut scene).await;
            eventually(LONG, &refusals, async || {
                let mut total = 0;
                for node in &scene.nodes {
                    total += node.metric(&refusals).await;
                }
                (total > 0).then_some(()).ok_or("none".to_owned())
            })
            .await;
            for other in &scene.nodes {
                let mut newcomer = Conversation::new(&other.public, "newcomer");
                eventually(LONG, "a new client is served", async || newcomer.take_turn(2).await).await;
                assert_eq!(get(&other.sidecar.addr, "/health").await.unwrap().status, 200);
            }
            drop(clients);
        }
        assert_no_harm(&mut scene).await;
        let logs: String = scene.nodes.iter().map(|node| node.sidecar.process.log()).collect();
        assert!((1..60).contains(&logs.matches("refused or ended clients").count()), "{logs}");
        for (node, gauge) in scene
            .nodes
            .iter()
            .flat_map(|it| ["buffered_bytes", "streams", "requests"].map(|gauge| (it, gauge)))
        {
            eventually(LONG, gauge, async || {
                let value = node.metric(gauge).await;
                (value == 0).then_some(()).ok_or(value.to_string())
            })
            .await;
        }
    });
}

#[test]
fn clients_that_stop_reading() {
    harms_nobody(Crowd::StopsReading, 1_200, None, "memory");
}

#[test]
fn clients_that_stop_reading_with_few_descriptors() {
    harms_nobody(Crowd::StopsReading, 700, Some(1_024), "connections");
}

#[test]
fn one_connection_that_stops_reading() {
    harms_nobody(Crowd::StopsReadingHttp2, 2_000, None, "memory");
}

#[test]
fn slow_uploads() {
    harms_nobody(Crowd::UploadsSlowly, 1_200, None, "memory");
}

/// Five regular clients upload through the second sidecar, and the crowd reaches the owner while something else delays them.
fn delayed_uploads_survive(is_application_late: bool) {
    if skip::unless(geteuid().is_root().then_some(()).ok_or("a namespace needs root".to_owned())) {
        return;
    }
    with_small_packets(async || {
        let scene = Scene::start(None).await;
        let (owner, relay) = (&scene.nodes[0], &scene.nodes[1]);
        let entry = if is_application_late { owner } else { relay };
        let mut clients: Vec<_> =
            (0..5).map(|key| Conversation::new(&entry.public, &key.to_string())).collect();
        for client in &mut clients {
            client.take_turn(1).await.and(client.take_turn(1).await).unwrap();
        }
        let crowd = async {
            eventually(LONG, "the uploads have begun", async || {
                (owner.metric("requests").await == 5).then_some(()).ok_or("they have not")
            })
            .await;
            if !is_application_late {
                relay.sidecar.process.signal(Signal::STOP);
            }
            sleep(Duration::from_millis(1_100)).await;
            let crowd = Crowd::UploadsSlowly.gather(&owner.public, 1_200);
            sleep(Duration::from_secs(2)).await;
            relay.sidecar.process.signal(Signal::CONT);
            crowd
        };
        let uploads = join_all(clients.iter_mut().map(|client| client.upload(is_application_late)));
        let (results, _crowd) = tokio::join!(uploads, crowd);
        assert!(results.iter().all(Result::is_ok), "{results:?}");
        assert!(owner.metric(r#"refusals_total{limit="memory"}"#).await > 0, "the memory never ran short");
    });
}

#[test]
fn uploads_that_wait_for_the_application() {
    delayed_uploads_survive(true);
}

#[test]
fn uploads_that_wait_for_another_sidecar() {
    delayed_uploads_survive(false);
}

#[test]
fn idle_connections_with_few_descriptors() {
    harms_nobody(Crowd::Idles, 1_500, Some(1_024), "connections");
}

#[test]
fn one_busy_key() {
    harms_nobody(Crowd::WaitsForOneKey, 1_100, None, "requests");
}

#[test]
fn one_busy_key_with_few_descriptors() {
    harms_nobody(Crowd::WaitsForOneKey, 700, Some(1_024), "requests");
}
