//! Sends the instructions that start and end followers. A datanode's later reports confirm them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metasrv_core::id::{Incarnation, NodeKey, RegionId};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{CloseRegions, FollowRegions, Instruction, RegionTarget, instruction};
use metasrv_proto::meta::mailbox_message::Payload;

use crate::context::Context;
use metasrv_leader::mailbox::FOLLOW_REGIONS;

/// Time after which an unconfirmed instruction is sent again.
const RESEND_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of regions in one instruction. A datanode gets one of each kind for each pass.
const MAX_TARGETS: usize = 1_000;

/// The followers that a datanode must start and end.
#[derive(Default)]
pub struct Difference {
    pub follow: Vec<RegionTarget>,
    pub close: Vec<RegionTarget>,
}

/// The region, the epoch, and whether the instruction closes the follower.
type SentKey = (u64, u64, bool);

/// The unconfirmed instructions of each datanode process, with the times at which they were sent.
#[derive(Default)]
pub struct Instructor {
    sent: BTreeMap<(NodeKey, Incarnation), BTreeMap<SentKey, BootTime>>,
}

impl Instructor {
    /// Sends the instructions that are new or due again, and forgets the confirmed ones.
    pub fn send(&mut self, cx: &Context, differences: BTreeMap<NodeKey, Difference>, now: BootTime) {
        let mut earlier = std::mem::take(&mut self.sent);
        for (node, Difference { follow, close }) in differences {
            let Some((process, moving)) = addressee(cx, &node) else { continue };
            let mut sent = earlier.remove(&(node, process)).unwrap_or_default();
            sent.retain(|_, at| now.since(*at) < RESEND_INTERVAL);
            let mut due = |targets: Vec<RegionTarget>, closes: bool| -> Vec<RegionTarget> {
                let is_due = |target: &RegionTarget| {
                    let region = RegionId(target.region_id);
                    // The pass may be outdated. An instruction to follow would also end a migration's candidate.
                    let is_current = !moving.contains(&region) && is_wanted(cx, region, &node) != closes;
                    is_current
                        && !sent.contains_key(&(target.region_id, target.epoch, closes))
                        && (closes || cx.leader.quarantine().may_follow(&node, region))
                };
                let due: Vec<RegionTarget> = targets.into_iter().filter(is_due).take(MAX_TARGETS).collect();
                sent.extend(due.iter().map(|target| ((target.region_id, target.epoch, closes), now)));
                due
            };
            let (close, follow) = (due(close, true), due(follow, false));
            if !close.is_empty() {
                let action = instruction::Action::CloseRegions(CloseRegions { regions: close });
                push(cx, (&node, process), "close_followers", action);
            }
            if !follow.is_empty() {
                let action = instruction::Action::FollowRegions(FollowRegions { regions: follow });
                push(cx, (&node, process), FOLLOW_REGIONS, action);
            }
            self.sent.insert((node, process), sent);
        }
    }
}

/// Returns whether a datanode should follow a region now. A region that is held after a restore has no readers.
fn is_wanted(cx: &Context, region: RegionId, node: &NodeKey) -> bool {
    let is_held = cx.leader.recovery().status().held.contains_key(&region);
    !is_held && cx.leader.followers().placements().lists(region, node)
}

/// Returns the connected process of a datanode, and the regions whose migrations instruct that datanode.
fn addressee(cx: &Context, node: &NodeKey) -> Option<(Incarnation, BTreeSet<RegionId>)> {
    let process = cx.mailbox.pushers().process(node)?;
    let entry = cx.leader.nodes().get(node)?;
    let is_current = entry.process.is(process) && entry.process.abilities().takes_followers;
    is_current.then(|| (process, entry.regions.watched().keys().copied().collect()))
}

fn push(cx: &Context, (node, process): (&NodeKey, Incarnation), subject: &str, action: instruction::Action) {
    let leader = &cx.leader;
    let instruction = Instruction {
        term: leader.leadership().term().0,
        incarnation_nonce: process.nonce,
        action: Some(action),
    };
    let message = cx.mailbox.new_message(node, subject, Payload::Instruction(instruction));
    let sent = cx.mailbox.push(node, leader.leadership().header(node), message);
    leader.metrics().count_instruction(subject, if sent.is_ok() { "sent" } else { "not_sent" });
}
