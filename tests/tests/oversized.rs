//! What one peer sends costs little memory, whatever it is.

use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::node::{FakeNode, Identity};
use metasrv_tests::oversized::{STREAM, largest_messages, send};
use metasrv_tests::replica::channel;
use tokio_stream::StreamExt as _;
use tonic::Code;

/// By so much may the memory of a replica grow for one message.
const MOST: u64 = 64 << 20;

/// Goal: no message takes more memory than 64 MiB, and each refusal names its field; a full list is answered. Method: the heaviest
/// message of each kind, each to a replica of its own, so that none uses what another one has left; the most that its process held.
#[tokio::test(flavor = "multi_thread")]
async fn the_heaviest_message_of_each_kind_takes_little_memory() {
    let mut cluster = Cluster::steady().start().await;
    let directory = cluster.directory().to_owned();
    for message in largest_messages() {
        let name = message.name;
        let replica = &mut cluster.replicas[0];
        // It resigns, so that nobody waits for the end of its lease.
        replica.terminate(Duration::from_secs(20)).await;
        replica.start(&directory);
        replica.answers().await;
        cluster.leader().await;
        let replica = &cluster.replicas[0];
        let before = replica.process().memory_bytes();
        let answer = send(channel(&replica.addr()), message.call, tokio_stream::once(message.bytes)).await;
        match answer {
            Ok(_) => assert_eq!(message.field, "", "{name} was accepted"),
            Err(status) => {
                assert_eq!(status.code(), Code::ResourceExhausted, "{name}: {status}");
                assert!(
                    !message.field.is_empty() && status.message().starts_with(message.field),
                    "{name}: {status}"
                );
            }
        }
        let grown = replica.process().peak_bytes().saturating_sub(before);
        println!("{name}: {} MiB", grown >> 20);
        assert!(grown < MOST, "{name} took {} MiB", grown >> 20);
    }
}

/// Goal: many peers that do it at once take little more memory, and another node is answered meanwhile. Method: twenty
/// connections, each with the heaviest list again and again.
#[tokio::test(flavor = "multi_thread")]
async fn heavy_messages_of_many_peers_leave_others_alone() {
    let cluster = Cluster::steady().start().await;
    let replica = &cluster.replicas[0];
    let mut node = FakeNode::new(Identity::datanode(1));
    node.connect(&replica.addr()).await.unwrap();
    let before = replica.process().memory_bytes();
    let heaviest = largest_messages().swap_remove(0).bytes;
    let mut peers: FuturesUnordered<_> = (0..20)
        .map(|_| {
            let (addr, heaviest) = (replica.addr(), heaviest.clone());
            tokio::spawn(async move {
                let refused = send(channel(&addr), STREAM, tokio_stream::once(heaviest)).await;
                refused.expect_err("it is too heavy")
            })
        })
        .collect();
    let mut has_overtaken = false;
    while let Some(refused) = peers.next().await {
        // On a busy machine the last of them have waited for so long that they are given up.
        let refused = refused.unwrap();
        let codes = [Code::ResourceExhausted, Code::DeadlineExceeded];
        assert!(codes.contains(&refused.code()), "{refused}");
        assert_eq!(node.beat().await.unwrap().error_code(), 0);
        has_overtaken |= peers.iter().any(|peer| !peer.is_finished());
    }
    assert!(has_overtaken, "the heartbeat waited for all heavy messages");
    let grown = replica.process().peak_bytes().saturating_sub(before);
    println!("twenty peers: {} MiB", grown >> 20);
    assert!(grown < 4 * MOST, "they took {} MiB", grown >> 20);
}
