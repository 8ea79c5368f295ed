//! The renewal lane, over real UDP.

use std::sync::Arc;
use std::time::Duration;

use datanode::RegionId;
use metasrv_proto::udp_renewal::{BYTES, Datagram, Key, Kind};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::load::lane::{SMALL_FLEET, fleet, metric, on_lane};
use metasrv_tests::load::node::{Datanode, NodeClient};
use metasrv_tests::load::wire::Caller as _;
use metasrv_tests::lossy::{Link, LossyNode};
use metasrv_tests::metactl;
use metasrv_tests::wait::{eventually, throughout, within};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

const LIMIT: Duration = Duration::from_secs(30);

/// Goal: only a new, signed datagram of a live stream renews, and only the set that the leader knows. Method: each wrong one is followed by
/// a right one from the same socket, whose answer has to be the next.
#[tokio::test(flavor = "multi_thread")]
async fn wrong_and_repeated_datagrams_renew_nothing() {
    let cluster = Cluster::builder().replicas(1).timing("10s", "60s", "1s").start().await;
    let addr = cluster.addrs().remove(0);
    let node = NodeClient::connect(&addr, Datanode::new(1, 0, &Arc::default())).await.unwrap();
    let (first, key) = node.lane().unwrap();
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.connect(&addr).await.unwrap();
    let mut sequence = 0;
    let mut lease_ms = async |request: Datagram| {
        sequence += 1;
        socket.send(&Datagram { sequence, ..request }.sign(&key)).await.unwrap();
        let mut buffer = [0; 2 * BYTES];
        let length = within(LIMIT, "an answer", socket.recv(&mut buffer)).await.unwrap();
        let bytes = buffer[..length].try_into().expect("as long as its request");
        let answer = Datagram::read(bytes).unwrap();
        assert!(key.verify(bytes) && answer.sequence == sequence, "{answer:?}");
        answer.lease_ms
    };
    assert_eq!(lease_ms(first).await, 60_000);
    let far = Datagram { sequence: 1_000, ..first };
    let wrong: [&[u8]; 8] = [
        &Datagram { sequence: 1, ..first }.sign(&key),
        &far.sign(&Key([0, 0])),
        &Datagram { node: 2, ..far }.sign(&key),
        &Datagram { term: first.term + 1, ..far }.sign(&key),
        &Datagram { kind: Kind::Answer, ..far }.sign(&key),
        &far.sign(&key)[1..],
        &far.sign(&key).repeat(100),
        &[],
    ];
    for datagram in wrong {
        socket.send(datagram).await.unwrap();
        assert_eq!(lease_ms(first).await, 60_000);
    }
    assert_eq!(metric(&cluster, r#"datagrams_total{outcome="invalid"}"#).await, 7.0);
    assert_eq!(lease_ms(Datagram { digest: 7, count: 1, ..first }).await, 0);
    assert_eq!(lease_ms(first).await, 60_000, "another digest changes nothing");
    drop(node);
    eventually(LIMIT, "the lane ends with its stream", async || match lease_ms(first).await {
        0 => Ok(()),
        ms => Err(ms),
    })
    .await;
}

/// Goal: datagrams renew leases, the stream does without them, and real silence is suspected. Method: a relay that blocks UDP for longer
/// than a lease, and later everything.
#[tokio::test(flavor = "multi_thread")]
async fn a_blocked_lane_costs_no_lease() {
    let (cluster, nodes) = fleet(1).await;
    let node = &nodes[0];
    let lease = || {
        node.task.keeper().write_guard(RegionId(1)).map(|guard| guard.until()).map_err(|why| why.to_string())
    };
    eventually(LIMIT, "a lease grows between two responses of the stream", async || {
        let before = (node.task.responses(), lease()?);
        tokio::time::sleep(Duration::from_millis(250)).await;
        if lease()? > before.1 && node.task.responses() == before.0 {
            Ok(())
        } else {
            Err(format!("{before:?}"))
        }
    })
    .await;
    node.link.send_replace(Link::NoUdp);
    throughout(Duration::from_secs(6), "the stream renews", async || lease().map(drop)).await;
    on_lane(&cluster, 0).await;
    node.link.send_replace(Link::Clear);
    on_lane(&cluster, 1).await;
    let before = metric(&cluster, "suspicions_total").await;
    node.link.send_replace(Link::Silent);
    eventually(LIMIT, "it is suspected", async || match metric(&cluster, "suspicions_total").await {
        now if now > before => Ok(()),
        now => Err(now),
    })
    .await;
}

/// Goal: either side can switch it off, and `status` tells. Method: the three settings.
#[tokio::test(flavor = "multi_thread")]
async fn status_says_who_uses_the_lane() {
    for (replica, datanode, wanted) in
        [("auto", "auto", Some(1)), ("auto", "off", Some(0)), ("off", "auto", None)]
    {
        let builder = Cluster::steady().replicas(1).datanodes(1).argument("--renewal-lane", replica);
        let cluster = builder.datanode_argument("--renewal-lane", datanode).start().await;
        cluster.connected(&[1]).await;
        let is_shown =
            async || match metactl::on(&cluster, "status -o json").await.document()["nodes_on_lane"].as_u64()
            {
                found if found == wanted => Ok(()),
                found => Err(format!("{found:?} with {replica} and {datanode}")),
            };
        match wanted {
            Some(0) => throughout(Duration::from_secs(1), "it stays off", is_shown).await,
            _ => eventually(LIMIT, "status tells", is_shown).await,
        }
    }
}

/// Goal: the pace follows the fleet's size and storages on open streams, and `status` shows it. Method: one datanode on the SDK with a
/// region, and a plain gRPC client without. The fleet outgrows the small budget, and then gains a storage that fences.
#[tokio::test(flavor = "multi_thread")]
async fn the_pace_follows_the_fleet() {
    let cluster = Cluster::builder().timing("10s", "60s", "1s").start().await;
    let addr = cluster.addrs().remove(0);
    let node = |id| Datanode::new(id, 0, &Arc::default()).on_shared_storage();
    let shows = async |wanted: u64| {
        eventually(LIMIT, &format!("status shows an interval of {wanted} ms"), async || {
            let shown = metactl::on(&cluster, "status -o json").await.document()["lane_interval_ms"].clone();
            if shown == wanted { Ok(()) } else { Err(shown) }
        })
        .await
    };
    let sdk = LossyNode::start(&cluster.addrs(), 1, false);
    cluster.connected(&[1]).await;
    cluster.create_regions(1, Some(1)).await;
    on_lane(&cluster, 1).await;
    shows(100).await;

    let mut plain = NodeClient::connect(&addr, node(2).plain()).await.unwrap();
    let mut others = JoinSet::new();
    for id in 3..u64::from(SMALL_FLEET) * 6 / 5 {
        let (addr, node) = (addr.clone(), node(id));
        others.spawn(async move {
            let mut client = NodeClient::connect(&addr, node).await.unwrap();
            while client.call().await.is_ok() {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        });
    }
    shows(0).await;
    on_lane(&cluster, 0).await;
    eventually(LIMIT, "the SDK sends no datagram between two heartbeats", async || {
        let before = (metric(&cluster, "datagrams_total").await, sdk.task.responses());
        plain.call().await.unwrap();
        tokio::time::sleep(Duration::from_secs(2)).await;
        let after = (metric(&cluster, "datagrams_total").await, sdk.task.responses());
        if after.0 == before.0 && after.1 > before.1 {
            Ok(())
        } else {
            Err(format!("{before:?}, then {after:?}"))
        }
    })
    .await;

    // The plain client cannot be told to pause. It gets no answer, which makes it back off.
    plain.call().await.unwrap();
    let (first, key) = plain.lane().unwrap();
    let declined = async || metric(&cluster, r#"datagrams_total{outcome="declined"}"#).await;
    let (socket, before) = (UdpSocket::bind("127.0.0.1:0").await.unwrap(), declined().await);
    socket.send_to(&Datagram { sequence: 1, ..first }.sign(&key), &addr).await.unwrap();
    eventually(LIMIT, "the datagram is handled", async || {
        if declined().await > before { Ok(()) } else { Err("not yet") }
    })
    .await;
    assert!(socket.try_recv(&mut [0; BYTES]).is_err());

    let _fencing = LossyNode::start(&cluster.addrs(), 10_000, true);
    shows(100).await;
    on_lane(&cluster, 1).await;
    assert_eq!((sdk.task.streams(), sdk.missed_leases()), (1, 0));
}
