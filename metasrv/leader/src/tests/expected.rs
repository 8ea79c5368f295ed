//! Tests that region creation right after a leader change waits for known datanodes to reconnect. The wait
//! ends when a missing datanode becomes suspect, and a first leader does not wait at all.

use std::time::Duration;

use metasrv_core::id::NodeId;

use super::*;
use crate::mailbox::Pushers;

fn one_region(on: Option<u64>) -> NewRegions<'static> {
    NewRegions { on: on.map(NodeId), ..new_regions(1) }
}

fn send_heartbeat(leader: &Leader, id: u64) {
    leader.reports().on_heartbeat(&node(id), Some(process(7)), "h:1", None, leader.clock().now(), 1);
}

#[tokio::test(start_paused = true)]
async fn nodes_that_the_leader_before_knew_are_waited_for() {
    let store = Arc::new(MemoryStore::default());
    let pushers = Pushers::default();
    let (first, _tasks) = lead(&store).await;
    let began = first.clock().now();
    first.routes().wait_for_known_nodes(&pushers, &one_region(None)).await;
    assert_eq!(first.clock().now(), began, "nobody is known");
    for id in [1, 2] {
        assert_eq!(identify(&first, id, 7).await, ProcessStatus::Current);
        send_heartbeat(&first, id);
    }
    first.writer().drain(TIMEOUT).await;

    let (second, _tasks) = lead(&store).await;
    let began = second.clock().now();
    let comes = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let (sender, pushed) = flume::bounded(1);
        let _registered = pushers.register(node(1), process(7), sender);
        send_heartbeat(&second, 1);
        pushed
    };
    let named = one_region(Some(1));
    let (_pushed, ()) = tokio::join!(comes, second.routes().wait_for_known_nodes(&pushers, &named));
    let waited = second.clock().now().since(began);
    assert!((500..600).contains(&waited.as_millis()), "{waited:?}");
    // Node 2 never reconnects.
    second.routes().wait_for_known_nodes(&pushers, &one_region(None)).await;
    let waited = second.clock().now().since(began);
    assert!((1_500..3_600).contains(&waited.as_millis()), "{waited:?}");
    let before = second.clock().now();
    second.routes().wait_for_known_nodes(&pushers, &one_region(Some(1))).await;
    assert_eq!(second.clock().now(), before, "it is there");
}
