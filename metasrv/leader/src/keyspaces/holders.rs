//! Asks the last holders of a dropped keyspace to confirm that they have stopped writing.
//!
//! A process first closes the regions. A write can outlive the closing, so a downgrade follows, whose reply waits for such
//! writes. The downgrade names epoch 0, because a process refuses a downgraded epoch for good, and a rollback of the store
//! can bring the routes back.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metasrv_core::dropped::DroppedLease;
use metasrv_core::id::{Epoch, RegionId};
use metasrv_proto::admin::instruction::Action;
use metasrv_proto::admin::{CloseRegions, DowngradeRegions, Instruction, RegionTarget};
use metasrv_proto::meta::mailbox_message::Payload;

use super::Keyspaces;
use crate::mailbox::HeartbeatMailbox;
use crate::routes::{LastWriter, fence_epoch};

/// Interval at which a holder's exit and lease are checked, and a failed instruction is repeated.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Time after which an instruction without a reply is repeated. The repetition joins the work that is running.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of regions in one instruction.
const MAX_TARGETS: usize = 1_000;

/// A process that led regions of a keyspace when that was dropped.
pub(super) struct DroppedHolder {
    pub name: String,
    pub keyspace_id: u64,
    pub writer: LastWriter,
    has_stopped: AtomicBool,
    is_asked: AtomicBool,
}

impl DroppedHolder {
    pub fn new(name: &str, keyspace_id: u64, writer: LastWriter) -> DroppedHolder {
        let has_stopped = writer.lease.has_stopped.into();
        DroppedHolder { name: name.to_owned(), keyspace_id, writer, has_stopped, is_asked: false.into() }
    }

    pub fn lease(&self) -> DroppedLease {
        DroppedLease { has_stopped: self.has_stopped.load(Ordering::Acquire), ..self.writer.lease }
    }

    /// Returns `true` for the first call only.
    pub fn begin_asking(&self) -> bool {
        !self.is_asked.swap(true, Ordering::AcqRel)
    }
}

impl Keyspaces {
    /// Returns once the holder has confirmed its stop, has exited, or has no valid lease.
    pub(super) async fn await_stop(&self, mailbox: &HeartbeatMailbox, holder: &DroppedHolder) {
        let writer = &holder.writer;
        let has_exited =
            || self.nodes.get(&writer.node).is_some_and(|it| it.process.is(writer.process) && it.is_dead());
        let exit_or_expiry = async {
            while !has_exited() {
                if self.term.now() >= self.drops().end_of(holder.lease()) {
                    return false;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            true
        };
        let has_stopped = tokio::select! {
            biased;
            has_exited = exit_or_expiry => has_exited,
            // A peer without a nonce lacks metasrv's protocol extensions, and would not understand the instructions.
            () = self.confirm_stop(mailbox, writer), if writer.process.nonce != 0 => true,
        };
        holder.has_stopped.fetch_or(has_stopped, Ordering::AcqRel);
    }

    async fn confirm_stop(&self, mailbox: &HeartbeatMailbox, writer: &LastWriter) {
        let close = |regions| Action::CloseRegions(CloseRegions { regions });
        let drain = |regions| Action::DowngradeRegions(DowngradeRegions { regions });
        // The drop may have opened a region under a higher epoch, to fence it.
        let closed = writer.regions.iter().map(|(region, epoch)| (*region, fence_epoch(*epoch)));
        self.repeat_until_done(mailbox, writer, closed.collect(), close).await;
        let drained = writer.regions.iter().map(|(region, _)| (*region, Epoch(0)));
        self.repeat_until_done(mailbox, writer, drained.collect(), drain).await;
    }

    /// Sends an instruction to the writer's process until that has succeeded for each region.
    async fn repeat_until_done(
        &self,
        mailbox: &HeartbeatMailbox,
        LastWriter { node, process, .. }: &LastWriter,
        regions: Vec<(RegionId, Epoch)>,
        action: impl Fn(Vec<RegionTarget>) -> Action,
    ) {
        let target = |(region, epoch): &(RegionId, Epoch)| RegionTarget {
            region_id: region.0,
            epoch: epoch.0,
            ..RegionTarget::default()
        };
        for chunk in regions.chunks(MAX_TARGETS) {
            let mut left: Vec<RegionTarget> = chunk.iter().map(target).collect();
            while !left.is_empty() {
                if mailbox.pushers().process(node) == Some(*process) {
                    let instruction = Instruction {
                        term: self.term.number().0,
                        incarnation_nonce: process.nonce,
                        action: Some(action(left.clone())),
                    };
                    let message =
                        mailbox.new_message(node, "stop_dropped", Payload::Instruction(instruction));
                    let sent =
                        mailbox.send(node, self.term.leadership.header(node), message, REPLY_TIMEOUT).await;
                    if let Ok(Some(Payload::InstructionReply(reply))) = sent.map(|it| it.payload) {
                        let done = reply.outcomes.iter().filter(|it| it.error.is_empty());
                        let done: BTreeSet<u64> = done.map(|it| it.region_id).collect();
                        left.retain(|it| !done.contains(&it.region_id));
                    }
                }
                if !left.is_empty() {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
        }
    }
}
