//! Tests that a process waiting for its predecessor gets no instruction to open regions. It would claim an
//! epoch at the storage without getting a lease, and the serving process could then no longer open the
//! region.

use metasrv_proto::meta::mailbox_message::Payload;

use super::*;
use crate::mailbox::{HeartbeatMailbox, Pushers};

#[tokio::test(start_paused = true)]
async fn only_the_recorded_process_is_told_to_open_regions() {
    let store = Arc::new(MemoryStore::default());
    routes(&store, 1, 1..2).await;
    let (leader, _tasks) = lead(&store).await;
    let pushers = Arc::new(Pushers::default());
    let mailbox = HeartbeatMailbox::new(Arc::clone(&pushers));
    for (epoch, standing) in [(7, ProcessStatus::Current), (8, ProcessStatus::Waiting)] {
        assert_eq!(identify(&leader, 1, epoch).await, standing);
        // Grant a lease, so that the next process has to wait for it to expire.
        grant(&leader, &node(1), process(epoch), reported(1..2, 3));
        let (sender, pushed) = flume::bounded(4);
        let _registered = pushers.register(node(1), process(epoch), sender);
        leader.opener().send_open_instruction(&mailbox, &node(1), &reported(1..2, 3));
        let payload = pushed.try_recv().ok().and_then(|pushed| pushed.mailbox_message?.payload);
        let told = matches!(payload, Some(Payload::Instruction(_)));
        assert_eq!(told, standing == ProcessStatus::Current, "process {epoch}");
    }
}
