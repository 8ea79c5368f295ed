//! Requests a heartbeat on the stream when a datanode's UDP renewals stop, and counts the datanodes that do
//! not respond.

use std::collections::BTreeSet;
use std::time::Duration;

use metasrv_core::id::NodeKey;
use metasrv_core::time::BootTime;
use metasrv_core::udp_renewal::SilenceAction;
use metasrv_proto::meta::HeartbeatResponse;

use crate::context::{Context, TICK_INTERVAL};

/// Minimum interval between two walks over all nodes.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(15);

/// Maximum number of heartbeat requests per [`TICK_INTERVAL`]. A request costs as much as ten datagrams, and
/// many missing datagrams suggest that this leader is overloaded. Until a node gets its request, its stream
/// determines its health.
const MAX_HEARTBEAT_REQUESTS: usize = 32;

/// The schedule of checks for missing UDP renewals, and the result of the last one.
#[derive(Default)]
pub struct UdpSilence {
    due: BootTime,
    /// The number of heartbeat requests that are left, and the time at which that budget is refilled.
    budget: (usize, BootTime),
    suspects: BTreeSet<NodeKey>,
}

impl UdpSilence {
    /// Checks for missing UDP renewals if that is due. Returns the time of the next check, at most
    /// [`TICK_INTERVAL`] away.
    pub fn tick(&mut self, cx: &Context, now: BootTime) -> BootTime {
        let Context { leader, mailbox, .. } = cx;
        if now < self.due {
            return self.due;
        }
        if leader.pacing().lane_interval().is_none() && leader.metrics().lane_nodes.get() == 0 {
            return now + TICK_INTERVAL;
        }
        let (listened, metrics) = (leader.nodes().silence_clock().elapsed(now), leader.metrics());
        let (mut next, mut udp_nodes, mut silent, mut suspects) =
            (TICK_INTERVAL, 0_i64, Vec::new(), BTreeSet::new());
        let (left, until) =
            if now < self.budget.1 { self.budget } else { (MAX_HEARTBEAT_REQUESTS, now + TICK_INTERVAL) };
        leader.nodes().poll_udp_timers(listened, |key, due| {
            udp_nodes += i64::from(due != SilenceAction::Suspicion);
            let is_probed = due == SilenceAction::Question && silent.len() < left;
            match due {
                SilenceAction::In(wait) => next = next.min(wait),
                SilenceAction::Question => silent.extend(is_probed.then_some(key)),
                SilenceAction::Suspicion => suspects.extend([key]),
            }
            is_probed
        });
        let budget = (left - silent.len(), until);
        for node in silent {
            let header = Some(leader.leadership().header(&node));
            // Ignore a failed push: the node then counts as not responding.
            let _ = mailbox
                .pushers()
                .push(&node, HeartbeatResponse { header, heartbeat_wanted: true, ..Default::default() });
            metrics.lane_questions.inc();
        }
        suspects.difference(&self.suspects).for_each(|_| metrics.lane_suspicions.inc());
        metrics.lane_nodes.set(udp_nodes);
        *self = UdpSilence { due: now + next.max(cx.walk_gap()).max(MIN_CHECK_INTERVAL), budget, suspects };
        self.due
    }
}
