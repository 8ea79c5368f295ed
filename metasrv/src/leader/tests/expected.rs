//! Goal: who creates regions in the moment after a change of leader is not told that no datanode is there. Method: a node that
//! the first leader knew comes to the second one half a second later; one that never comes is not waited for longer than it is
//! suspect; and a leader without a predecessor waits for nobody. Virtual time.

use std::time::Duration;

use super::*;
use crate::mailbox::Pushers;

fn wanted(on: Option<u64>) -> Wanted<'static> {
    Wanted {
        cluster: ClusterId(0),
        on: on.map(NodeId),
        count: 1,
        group: "",
        reason: "a test",
        ranges: &[],
        zones: &[],
    }
}

fn hear(leader: &Leader, id: u64) {
    leader.on_heartbeat(&node(id), Some(process(7)), "h:1", None, leader.clock().now(), 1);
}

#[tokio::test(start_paused = true)]
async fn nodes_that_the_leader_before_knew_are_waited_for() {
    let store = Arc::new(MemoryStore::default());
    let pushers = Pushers::default();
    let (first, _tasks) = lead(&store).await;
    let began = first.clock().now();
    first.expect_nodes(&pushers, &wanted(None)).await;
    assert_eq!(first.clock().now(), began, "nobody is known");
    for id in [1, 2] {
        assert_eq!(identify(&first, id, 7).await, Identity::Current);
        hear(&first, id);
    }
    first.writer().drain(PATIENCE).await;

    let (second, _tasks) = lead(&store).await;
    let began = second.clock().now();
    let comes = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let (sender, pushed) = flume::bounded(1);
        let _registered = pushers.register(node(1), process(7), sender);
        hear(&second, 1);
        pushed
    };
    let named = wanted(Some(1));
    let (_pushed, ()) = tokio::join!(comes, second.expect_nodes(&pushers, &named));
    let waited = second.clock().now().since(began);
    assert!((500..600).contains(&waited.as_millis()), "{waited:?}");
    // The other one never comes.
    second.expect_nodes(&pushers, &wanted(None)).await;
    let waited = second.clock().now().since(began);
    assert!((1_500..3_600).contains(&waited.as_millis()), "{waited:?}");
    let before = second.clock().now();
    second.expect_nodes(&pushers, &wanted(Some(1))).await;
    assert_eq!(second.clock().now(), before, "it is there");
}
