//! Asks datanodes on their streams when their datagrams have stopped, and counts those that do not answer.

use std::collections::BTreeSet;
use std::time::Duration;

use metasrv_core::detector::Heartbeats;
use metasrv_core::id::NodeKey;
use metasrv_core::lane::Due;
use metasrv_core::time::BootTime;
use metasrv_proto::meta::HeartbeatResponse;

use super::{Control, TURN};
use crate::wire;

/// Least time between two walks over all nodes.
const LEAST: Duration = Duration::from_millis(15);

/// The same for each node, up to a [`TURN`]: a walk keeps renewals waiting, and should take a few per cent of the time at most.
const LEAST_PER_NODE: Duration = Duration::from_micros(10);

/// Questions in one [`TURN`]. A question costs as much as ten datagrams, and when many are missing this leader is probably overloaded. Nodes
/// that are not asked yet are judged by their streams.
const MOST_QUESTIONS: usize = 32;

/// What the last walk found.
#[derive(Default)]
pub struct Watched {
    due: BootTime,
    /// Questions that are left, and until when.
    budget: (usize, BootTime),
    suspects: BTreeSet<NodeKey>,
}

/// Says when to look again: within a [`TURN`].
pub(super) fn turn(control: &mut Control, now: BootTime) -> BootTime {
    let Control { leader, mailbox, lane, .. } = control;
    if now < lane.due {
        return lane.due;
    }
    let (listened, metrics) = (leader.nodes().listening().listened(now), leader.metrics());
    let (mut next, mut on_lane, mut silent, mut suspects) = (TURN, 0_i64, Vec::new(), BTreeSet::new());
    let (left, until) = if now < lane.budget.1 { lane.budget } else { (MOST_QUESTIONS, now + TURN) };
    for mut node in leader.nodes().iter_mut() {
        let key = *node.key();
        let Some(watch) = node.heartbeats.as_mut().and_then(Heartbeats::lane) else { continue };
        let due = watch.due(listened);
        on_lane += i64::from(due != Due::Suspicion);
        match due {
            Due::In(wait) => next = next.min(wait),
            Due::Question if silent.len() < left => {
                watch.ask(listened);
                silent.push(key);
            }
            Due::Question => {}
            Due::Suspicion => suspects.extend([key]),
        }
    }
    let budget = (left - silent.len(), until);
    for node in silent {
        let header = Some(wire::response_header(&node, leader.term(), leader.installation()));
        // A stream that takes nothing will not answer either.
        let _ = mailbox
            .pushers()
            .push(&node, HeartbeatResponse { header, heartbeat_wanted: true, ..Default::default() });
        metrics.lane_questions.inc();
    }
    suspects.difference(&lane.suspects).for_each(|_| metrics.lane_suspicions.inc());
    metrics.lane_nodes.set(on_lane);
    let least = LEAST_PER_NODE.saturating_mul(on_lane.try_into().unwrap_or(u32::MAX)).clamp(LEAST, TURN);
    *lane = Watched { due: now + next.max(least), budget, suspects };
    lane.due
}
