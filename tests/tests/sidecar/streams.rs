//! The guarantees for streams, slow hand-overs and `--while-owner`. See [`super::guarantees`] for their form.

use std::time::Duration;

use metasrv_tests::http::{Client, get, post};
use metasrv_tests::metactl;
use metasrv_tests::sidecar::{Call, Sidecar, late_work, seconds};
use metasrv_tests::wait::{eventually, throughout};
use metasrv_tests::websocket::{WebSocket, read_head, send_head};
use rustix::process::Signal;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;

use super::guarantees::{Verdict, guarantees, require};
use super::{LONG, ROUTE, Site};

const ONE_REGION: &str = "--route /keys/{key} --regions 1";

guarantees! {
    streams_end_with_their_epoch_and_others_stay: "--without StreamsEndWithEpoch", "--without OtherStreamsStay";
    no_chunk_passes_after_a_pause: "--without StreamsEndWithEpoch";
    a_request_that_outlasts_a_move_gets_504_and_the_move_completes: "--without SlowStopIsReported";
    a_nested_request_does_not_block_a_move: "--without NestedRequestsPass";
    a_slow_close_precedes_the_next_open: "--without SlowStopIsReported", "--without CloseIsBeforeReport";
    one_application_runs_while_its_sidecar_owns: "--without ChildHoldsGuard";
    a_move_waits_for_the_handler_of_a_cancelled_request: "--without CancelledCallHoldsGuard";
    a_paused_download_kills_no_server_with_one_thread: "--without StalledClientsEndFirst";
}

impl Site {
    /// Moves a region, and fails unless the move completes.
    async fn migrate(&self, region: u64, to: &Sidecar) -> Verdict {
        let run = metactl::on(&self.cluster, &format!("region migrate {region} --to {} --wait", to.id)).await;
        require(run.code == 0, || format!("{run:?}"))
    }

    async fn request_for(&self, path: &str) -> Call {
        self.apps.call("request", LONG, |call| call.body == path).await.unwrap()
    }
}

/// Opens a WebSocket, and returns it with the region that serves it.
async fn join(sidecar: &Sidecar, key: &str) -> (WebSocket, u64) {
    let mut socket = WebSocket::connect(&sidecar.addr, &format!("/keys/{key}/socket")).await.unwrap();
    let region = socket.exchange("hello").await.unwrap().split(' ').nth(1).unwrap().parse().unwrap();
    (socket, region)
}

async fn streams_end_with_their_epoch_and_others_stay(without: &str) -> Verdict {
    let mut site = Site::start("5s", without).await;
    let (first, second) = site.pair(ROUTE, 4).await;
    site.metactl("balance off").await;
    let ((mut direct, region), (mut relayed, _)) = (join(&first, "a").await, join(&second, "a").await);
    let mut others = Vec::new();
    for key in ["b", "c", "d", "e", "f"] {
        others.extend(Some(join(&second, key).await).filter(|(_, other)| *other != region));
    }
    // One client never reads its download, and another never ends its upload.
    let _download = send_head(&second.addr, "GET /keys/a/endless", "").await.unwrap();
    let mut upload =
        send_head(&second.addr, "PUT /keys/a/upload", "content-length: 9999999\r\n").await.unwrap();
    upload.write_all(b"x").await.unwrap();
    site.request_for("/keys/a/endless").await;
    site.apps.call("upload", LONG, |_| true).await.unwrap();
    site.migrate(region, &second).await.unwrap();
    for socket in [&mut direct, &mut relayed] {
        let reply = socket.exchange("late").await;
        require(reply.is_none(), || format!("the old epoch has replied {reply:?}"))?;
    }
    assert!(read_head(&mut upload).await.unwrap().starts_with("HTTP/1.1 504"));
    site.apps.call("request", LONG, |call| call.body == "/keys/a/endless" && call.has_ended).await?;
    assert!(!others.is_empty());
    for (socket, region) in &mut others {
        socket.exchange("hello").await.ok_or(format!("a stream of region {region} has ended"))?;
    }
    // The application notices clients that leave.
    drop(others);
    eventually(LONG, "all handlers have returned", async || {
        site.apps
            .calls("request")
            .into_iter()
            .find(|call| !call.has_ended)
            .map_or(Ok(()), |call| Err(format!("{call:?}")))
    })
    .await;
    Ok(())
}

async fn no_chunk_passes_after_a_pause(without: &str) -> Verdict {
    let mut site = Site::start("3s", without).await;
    let (first, second) = site.pair(ONE_REGION, 1).await;
    let ((mut direct, _), (mut relayed, _)) = (join(&first, "a").await, join(&second, "a").await);
    first.process.signal(Signal::STOP);
    direct.send("late").await.unwrap();
    assert_eq!(
        timeout(LONG, relayed.receive()).await,
        Ok(None),
        "a relay keeps the stream of a paused owner"
    );
    join(&second, "a").await;
    first.process.signal(Signal::CONT);
    let reply = direct.receive().await;
    let late = site.apps.calls("message").into_iter().find(|call| call.body == "late");
    require(reply.is_none() && late.is_none(), || format!("{late:?} has passed"))
}

async fn a_request_that_outlasts_a_move_gets_504_and_the_move_completes(without: &str) -> Verdict {
    let mut site = Site::start("5s", without).await;
    site.apps.set(json!({ "stuck_requests": true }));
    let (mut first, second) = site.pair(ONE_REGION, 1).await;
    let migrate = async {
        site.request_for("/keys/a/slow").await;
        site.migrate(site.apps.calls("open")[0].region(), &second).await
    };
    let (reply, moved) = tokio::join!(get(&first.addr, "/keys/a/slow"), migrate);
    moved?;
    assert_eq!(reply.unwrap().status, 504);
    assert!(get(&first.addr, "/keys/a").await.unwrap().body.contains(&format!("\"pid\": {},", second.app)));
    assert!(first.process.is_running());
    Ok(())
}

async fn a_nested_request_does_not_block_a_move(without: &str) -> Verdict {
    let mut site = Site::start("5s", without).await;
    site.apps.set(json!({ "stuck_requests": true }));
    let (first, second) = site.pair(ONE_REGION, 1).await;
    let migrate = async {
        site.request_for("/keys/a/neighbour").await;
        site.migrate(site.apps.calls("open")[0].region(), &second).await.unwrap();
    };
    let release = async {
        first.process.wait_for_log("stopped writing to a region").await;
        site.apps.set(json!({}));
    };
    let (reply, (), ()) = tokio::join!(get(&second.addr, "/keys/a/neighbour"), migrate, release);
    let reply = reply.unwrap();
    require(reply.status == 200 && reply.body.contains(&format!("\"pid\": {},", first.app)), || {
        reply.to_string()
    })
}

async fn a_move_waits_for_the_handler_of_a_cancelled_request(without: &str) -> Verdict {
    let mut site = Site::start("10s", without).await;
    site.apps.set(json!({ "stuck_requests": true }));
    let (first, second) = site.pair(ONE_REGION, 1).await;
    let client = send_head(&second.addr, "GET /keys/a/outlive", "").await.unwrap();
    site.request_for("/keys/a/outlive").await;
    drop(client);
    site.apps.call("left", LONG, |_| true).await.unwrap();
    let release = async {
        first.process.wait_for_log("stopped writing to a region").await;
        let early = site.apps.call("close", Duration::from_secs(2), |_| true).await;
        site.apps.set(json!({}));
        require(early.is_err(), || format!("{early:?} has not waited"))
    };
    let (moved, waited) = tokio::join!(site.migrate(site.apps.calls("open")[0].region(), &second), release);
    moved.unwrap();
    waited
}

async fn a_paused_download_kills_no_server_with_one_thread(without: &str) -> Verdict {
    let mut site = Site::start("5s", without).await;
    site.apps.set(json!({ "one_thread": true }));
    let (mut first, second) =
        site.pair(&format!("{ONE_REGION} --call-timeout 6s --hang-timeout 2s"), 1).await;
    // The download ends early if another request waits, and otherwise instead of the application.
    for (sidecar, has_neighbour) in [(&second.addr, true), (&first.addr, false)] {
        let mut download = send_head(sidecar, "GET /keys/a/endless", "").await.unwrap();
        read_head(&mut download).await.unwrap();
        if has_neighbour {
            let reply = get(sidecar, "/keys/b").await;
            require(reply.as_ref().is_ok_and(|it| it.status == 200), || format!("{reply:?}"))?;
        }
        let calls = || site.apps.calls("request");
        eventually(LONG, "the handler has ended", async || {
            calls().iter().all(|it| it.has_ended).then_some(()).ok_or(format!("{:?}", calls()))
        })
        .await;
        assert_eq!(get(sidecar, "/keys/b").await.unwrap().status, 200);
    }
    // An upload that trickles is never silent.
    let mut upload =
        send_head(&second.addr, "PUT /keys/a/upload", "content-length: 5000000\r\n").await.unwrap();
    let trickle = async {
        while upload.write_all(b"x").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        std::future::pending().await
    };
    let neighbour = async {
        site.apps.call("upload", LONG, |_| true).await.unwrap();
        get(&first.addr, "/keys/b").await
    };
    assert_eq!(tokio::select! { reply = neighbour => reply, never = trickle => never }.unwrap().status, 200);
    require(first.process.is_running(), || first.process.log())
}

/// Increments a counter in memory for each of several keys, and checks that each has reached `value`.
async fn count(sidecar: &Sidecar, value: &mut u64, after: &str) -> Verdict {
    *value += 1;
    for key in 0..12 {
        let reply = post(&sidecar.addr, &format!("/keys/{key}/count"), "").await.unwrap();
        require(reply.body == value.to_string(), || {
            format!("after {after}, key {key} has {reply}, not {value}")
        })?;
    }
    Ok(())
}

async fn a_slow_close_precedes_the_next_open(without: &str) -> Verdict {
    let mut site = Site::start("5s", without).await;
    site.apps.set(json!({ "save_ms": 3_000 }));
    let ((first, second), mut value) = (site.pair(ROUTE, 4).await, 0);
    site.metactl("balance off").await;
    count(&second, &mut value, "the start").await?;
    site.migrate(site.apps.calls("open")[0].region(), &second).await?;
    count(&second, &mut value, "a move").await?;
    assert_eq!(first.process.terminate(LONG).await.code(), Some(7));
    count(&second, &mut value, "a stop").await?;
    for change in ["split", "merge"] {
        site.metactl(&format!("keyspace {change} jobs --at 0x6000000000000000 --wait")).await;
        count(&second, &mut value, change).await?;
    }
    Ok(())
}

async fn one_application_runs_while_its_sidecar_owns(without: &str) -> Verdict {
    let mut site = Site::start("3s", without).await;
    site.apps.set(json!({ "ignores_sigterm": true }));
    let flags = format!("{ONE_REGION} --while-owner --shutdown-timeout 3s");
    let (mut first, mut second) = site.pair(&flags, 1).await;
    let life = site.work_above(0).await;
    // Without the rule, nothing pings the application, so it gets no request.
    if without.is_empty() {
        assert!(get(&second.addr, "/other").await.unwrap().body.contains(&format!("\"pid\": {},", life.pid)));
    }

    site.migrate(life.region(), &second).await.unwrap();
    // This request arrives before the new application listens.
    let addr = second.addr.clone();
    let early = tokio::spawn(async move { get(&addr, "/keys/a").await });
    let next = site.work_above(life.epoch()).await;
    site.apps
        .call("work", LONG, |call| call.pid == next.pid && call.ran_until > next.began + 0.2)
        .await
        .unwrap();
    let lives = site.apps.calls("work");
    require(late_work(&lives).is_empty(), || format!("{lives:?} overlap"))?;
    let reply = early.await.unwrap().unwrap();
    assert!(reply.body.contains(&format!("\"pid\": {},", next.pid)), "{reply}");
    assert_eq!(site.apps.calls("terminate")[0].pid, life.pid);
    assert_eq!(first.process.ended(LONG).await.code(), Some(137));

    // Without metasrv, the application ends with its lease.
    site.cluster.replicas[0].kill();
    assert_eq!(second.process.ended(LONG).await.code(), Some(137));
    assert!(second.process.log().contains("was about to expire"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_are_load_and_beyond_their_limit_get_503() {
    let mut site = Site::start("5s", "").await;
    site.apps.descriptors = Some(256);
    let sidecar = site.apps.start(ONE_REGION).await;
    site.cluster.all_writable(1, LONG).await;
    let mut sockets = Vec::new();
    // Of 64 slots, one key gets 56, and new connections 61.
    for (key, count) in [("lobby", 56), ("other", 5)] {
        for _ in 0..count {
            sockets.push(join(&sidecar, key).await.0);
        }
        let refusal = WebSocket::connect(&sidecar.addr, &format!("/keys/{key}/socket")).await.err().unwrap();
        assert!(refusal.starts_with("HTTP/1.1 503"), "{refusal}");
    }
    let reply = get(&sidecar.addr, "/keys/a/endless").await.unwrap();
    assert!(reply.status == 503 && reply.body.contains("61 streams are open"), "{reply}");
    assert_eq!(get(&sidecar.addr, "/keys/a").await.unwrap().status, 200);
    site.shows("top", "lobby").await;

    // Idle connections take the other descriptors, except for the reserve.
    let mut idle = Vec::new();
    for _ in 0..200 {
        idle.push(tokio::net::TcpStream::connect(&sidecar.addr).await.unwrap());
    }
    sidecar.process.wait_for_log("too many connections are open").await;
    let full_since = seconds();
    throughout(Duration::from_secs(6), "the lease and the streams last", async || {
        sockets[0]
            .exchange("hello")
            .await
            .map(drop)
            .ok_or(format!("ended after {} s", seconds() - full_since))
    })
    .await;
    drop((idle, sockets));
    eventually(LONG, "there is room again", async || {
        WebSocket::connect(&sidecar.addr, "/keys/a/socket").await
    })
    .await;

    // A tunnel for HTTP/2 would bypass the routing.
    let client =
        Client::new(&sidecar.addr).with_header("upgrade", "h2c").with_header("connection", "upgrade");
    let socket = tokio::net::TcpStream::connect(&sidecar.addr).await.unwrap();
    assert_eq!(client.send_on(socket, "GET", "/keys/a/socket", String::new()).await.unwrap().status(), 200);
}
