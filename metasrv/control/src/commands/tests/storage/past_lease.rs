//! Checks that `fencing show` is correct for each datanode, even when heartbeats and responses cross on the
//! wire.

use metasrv_leader::testing::{Detail, grant, report};
use metasrv_proto::admin::InstructionReply;
use metasrv_proto::meta::MailboxMessage;
use metasrv_proto::meta::mailbox_message::Payload;

use super::*;

impl World {
    /// Sends a heartbeat that reports whether the node writes past its leases. Returns whether the response
    /// allows that.
    async fn report(&self, id: u64, writes_on: bool) -> bool {
        self.send_heartbeats([id]).await;
        report(&self.leader, id, Detail::WritesPastLease(writes_on));
        let allowed =
            grant(&self.leader, &node(id), self.process(id), self.routed(id)).unwrap().until_refused;
        tokio::time::sleep(Duration::from_millis(500)).await;
        allowed
    }

    async fn lease_bound_nodes(&self) -> Vec<String> {
        let shown = self.leader.control().send(FencingRequest::default());
        shown.await.unwrap().lease_bound_nodes
    }
}

#[tokio::test(start_paused = true)]
async fn fencing_is_not_off_by_a_report_that_is_older_than_the_last_response() {
    let world = World::with_storages(&["s"], 1).await;
    world.fencing(Some(true)).await.unwrap();
    assert!(world.report(1, false).await);
    world.fencing(Some(false)).await.unwrap();
    // These heartbeats were sent before the datanode applied that response.
    for _ in 0..2 {
        assert!(!world.report(1, false).await);
        assert_eq!(world.fencing(None).await.unwrap().0, "ends");
    }
    let barrier = world.streams[0].0.try_recv().unwrap().mailbox_message.unwrap();
    let payload = Some(Payload::InstructionReply(InstructionReply::default()));
    assert!(
        MAILBOX
            .take()
            .unwrap()
            .deliver_reply(&node(1), MailboxMessage { id: barrier.id, payload, ..Default::default() })
    );
    world.advance(1, [1]).await;
    assert_eq!(world.fencing(None).await.unwrap().0, "ends", "no report has followed the barrier");
    world.report(1, false).await;
    assert_eq!(world.fencing(None).await.unwrap().0, "off");
}

#[tokio::test(start_paused = true)]
async fn datanodes_that_need_leases_are_named() {
    let world = World::with_storages(&["s"; 3], 1).await;
    let abilities = Abilities { fences: true, ..Default::default() };
    let declared =
        Handshake { storage: "s", abilities, writes_until_refused: Some(false), ..Default::default() };
    world.leader.registrar().identify(&node(2), process(2), "h:2", declared, Duration::from_secs(1)).await;
    assert_eq!(world.lease_bound_nodes().await, ["datanode-2"]);
    world.advance(2, 1..=3).await;
    assert_eq!(world.conditions(Kind::LeaseBoundDatanodes), [""; 0], "fencing is off");
    assert_eq!(world.fencing(Some(true)).await.unwrap().1.len(), 2, "1 and 3 have not confirmed");
    // Datanode 3 lacks the SDK, and ignores the permission.
    for round in 0..4 {
        for id in 1..=3 {
            world.report(id, id == 1 && round > 0).await;
        }
    }
    assert_eq!(world.lease_bound_nodes().await, ["datanode-2", "datanode-3"]);
    assert_eq!(world.fencing(None).await.unwrap().1, [""; 0]);
    assert!(world.conditions(Kind::LeaseBoundDatanodes)[0].ends_with("datanode 2 and datanode 3"));
}
