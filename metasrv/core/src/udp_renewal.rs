//! UDP lease renewal: decides which datagrams are accepted, and what follows when they stop arriving.
//!
//! [`NodeRegions::grant_steady`](crate::node_regions::NodeRegions::grant_steady) decides what a datagram
//! renews. Missing datagrams prove little, because networks drop UDP. The leader therefore first probes the
//! node on its heartbeat stream, and suspects it only if that probe goes unanswered.

use std::time::Duration;

use crate::guard::{Rule, carried, holds};
use crate::id::Incarnation;

/// Returns the interval between UDP renewals: a tenth of the heartbeat interval, but at least 100 ms.
///
/// The two scale together because an operator who lengthens the heartbeat interval wants less load or more
/// tolerance.
pub fn interval(heartbeat_interval: Duration) -> Duration {
    (heartbeat_interval / 10).max(Duration::from_millis(100))
}

/// The UDP renewal session that belongs to one heartbeat stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Session {
    /// Random id of the UDP renewal session.
    pub id: u64,
    /// The datanode process at the other end of the heartbeat stream.
    pub process: Incarnation,
    /// Renewal interval that was sent to the datanode.
    pub interval: Duration,
    /// Highest sequence number accepted so far, initially 0.
    pub sequence: u64,
}

impl Session {
    /// Records a datagram's sequence number and returns whether it exceeds all earlier ones. Without this
    /// check, a replayed datagram could block the failover of a dead node.
    pub fn accepts(&mut self, sequence: u64) -> bool {
        let is_new = holds(Rule::LaneRefusesRepeats, sequence > self.sequence);
        self.sequence = self.sequence.max(sequence);
        is_new
    }
}

/// Times the wait for a node's next UDP renewal. All times are on the [`crate::detector::SilenceClock`],
/// which excludes the leader's own stalls.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DatagramTimer {
    interval: Duration,
    last: Duration,
    probed_at: Option<Duration>,
}

/// The action that is due while a node's UDP renewals are missing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SilenceAction {
    /// No action is due for the given time.
    In(Duration),
    /// Two datagrams are missing, so the leader should probe the node on its heartbeat stream.
    Question,
    /// The probe has gone unanswered for four renewal intervals, so the node is suspect.
    Suspicion,
}

impl DatagramTimer {
    /// Starts the timer from a datagram received at `last`.
    pub fn new(interval: Duration, last: Duration) -> DatagramTimer {
        DatagramTimer { interval, last, probed_at: None }
    }

    /// Records that a probe was sent on the heartbeat stream at `now`.
    pub fn record_probe(&mut self, now: Duration) {
        self.probed_at = Some(now);
    }

    /// Returns whether a probe has been sent and is still unanswered.
    pub fn is_probing(&self) -> bool {
        self.probed_at.is_some()
    }

    /// Returns the action that is due at `now`, or the time until the next one.
    pub fn due(&self, now: Duration) -> SilenceAction {
        let (since, wait, due) = match carried(Rule::LaneAsksFirst, self.probed_at, || Some(self.last)) {
            None => (self.last, self.interval.saturating_mul(5) / 2, SilenceAction::Question),
            Some(asked) => (asked, self.interval.saturating_mul(4), SilenceAction::Suspicion),
        };
        match since.saturating_add(wait).saturating_sub(now) {
            Duration::ZERO => due,
            left => SilenceAction::In(left),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::detector::{Health, Heartbeats, SilenceClock};
    use crate::time::BootTime;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn each_datagram_counts_once() {
        let mut session = Session { id: 1, process: Incarnation::default(), interval: SECOND, sequence: 0 };
        assert_eq!(
            [0, 1, 1, 4, 2, 3, 5].map(|it| session.accepts(it)),
            [false, true, false, true, false, false, true]
        );
        assert_eq!([SECOND / 5, SECOND, SECOND * 3].map(|it| interval(it).as_millis()), [100, 100, 300]);
    }

    #[test]
    fn only_an_unanswered_question_is_a_suspicion() {
        let (at, lane) = (BootTime::from_millis, interval(SECOND));
        let listening = SilenceClock::new(SECOND * 5, SECOND * 60, at(0));
        let mut node = Heartbeats::new(SECOND, &listening);
        node.arrived(SECOND, &listening, at(0));
        node.renewed(Some(lane), &listening, at(100));
        let is_alive = |node: Heartbeats, ms| node.judge(&listening, at(ms)) == Health::Alive;
        assert!(is_alive(node, 2_000), "nobody has asked");
        assert!(!node.is_overdue(&listening, at(350)));
        let (watch, ms) = (node.udp_timer().unwrap(), Duration::from_millis);
        assert_eq!(
            [watch.due(ms(349)), watch.due(ms(350))],
            [SilenceAction::In(ms(1)), SilenceAction::Question]
        );
        watch.record_probe(ms(350));
        assert_eq!(watch.due(ms(350)), SilenceAction::In(ms(400)));
        assert!(node.is_overdue(&listening, at(350)) && is_alive(node, 749) && !is_alive(node, 750));
        assert!(
            matches!(node.judge(&listening, at(5_099)), Health::Suspect { .. }),
            "its last lease still runs"
        );
        assert_eq!(node.judge(&listening, at(5_100)), Health::Lost { since: at(100) });
        let stalled = SilenceClock::new(SECOND * 5, SECOND / 2, at(0));
        assert_eq!(node.judge(&stalled, at(3_000)), Health::Alive);

        let (mut by_stream, mut by_lane) = (node, node);
        by_stream.arrived(SECOND, &listening, at(800));
        by_lane.renewed(Some(lane), &listening, at(800));
        assert!(is_alive(by_stream, 900) && is_alive(by_lane, 900));
        assert_eq!(by_stream.udp_timer(), None, "its lane is blocked");
    }
}
