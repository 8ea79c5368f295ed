//! The renewal lane: which datagrams count, and what their absence means.
//!
//! What a datagram renews is [`NodeRegions::grant_steady`](crate::node_regions::NodeRegions::grant_steady). Its absence proves little, because
//! networks drop UDP. So the leader first asks on the stream, and suspects only a node that does not answer there either.

use std::time::Duration;

use crate::guard::{Rule, carried, holds};
use crate::id::Incarnation;

/// Time between two renewals. It grows with the heartbeat interval: whoever has lengthened that wants less load, or more patience.
pub fn interval(heartbeat_interval: Duration) -> Duration {
    (heartbeat_interval / 10).max(Duration::from_millis(100))
}

/// The lane of one stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Session {
    /// Its random name.
    pub id: u64,
    /// The process at the other end of the stream.
    pub process: Incarnation,
    /// What that was told.
    pub interval: Duration,
    /// The highest number that was accepted; 0 at first.
    pub sequence: u64,
}

impl Session {
    /// Whether a datagram is newer than all before it. Otherwise a recorded one would keep a dead node's regions from moving.
    pub fn accepts(&mut self, sequence: u64) -> bool {
        let is_new = holds(Rule::LaneRefusesRepeats, sequence > self.sequence);
        self.sequence = self.sequence.max(sequence);
        is_new
    }
}

/// Waits for a node's next datagram. Instants are those of [`crate::detector::Listening`], which leaves out the leader's own stalls.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Watch {
    interval: Duration,
    last: Duration,
    asked: Option<Duration>,
}

/// What follows from the silence so far.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Due {
    /// Nothing, for so long.
    In(Duration),
    /// Two datagrams are missing: ask on the stream.
    Question,
    /// The question has had no answer for four intervals.
    Suspicion,
}

impl Watch {
    /// After a datagram at this instant.
    pub fn new(interval: Duration, last: Duration) -> Watch {
        Watch { interval, last, asked: None }
    }

    /// The question went out.
    pub fn ask(&mut self, now: Duration) {
        self.asked = Some(now);
    }

    /// Whether a question is open.
    pub fn has_asked(&self) -> bool {
        self.asked.is_some()
    }

    /// What is due now.
    pub fn due(&self, now: Duration) -> Due {
        let (since, wait, due) = match carried(Rule::LaneAsksFirst, self.asked, || Some(self.last)) {
            None => (self.last, self.interval.saturating_mul(5) / 2, Due::Question),
            Some(asked) => (asked, self.interval.saturating_mul(4), Due::Suspicion),
        };
        match since.saturating_add(wait).saturating_sub(now) {
            Duration::ZERO => due,
            left => Due::In(left),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::detector::{Health, Heartbeats, Listening};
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
        let listening = Listening::new(SECOND * 5, SECOND * 60, at(0));
        let mut node = Heartbeats::none_yet(SECOND, &listening);
        node.arrived(SECOND, &listening, at(0));
        node.renewed(Some(lane), &listening, at(100));
        let is_alive = |node: Heartbeats, ms| node.judge(&listening, at(ms)) == Health::Alive;
        assert!(is_alive(node, 2_000), "nobody has asked");
        assert!(!node.is_overdue(&listening, at(350)));
        let (watch, ms) = (node.lane().unwrap(), Duration::from_millis);
        assert_eq!([watch.due(ms(349)), watch.due(ms(350))], [Due::In(ms(1)), Due::Question]);
        watch.ask(ms(350));
        assert_eq!(watch.due(ms(350)), Due::In(ms(400)));
        assert!(node.is_overdue(&listening, at(350)) && is_alive(node, 749) && !is_alive(node, 750));
        assert!(
            matches!(node.judge(&listening, at(5_099)), Health::Suspect { .. }),
            "its last lease still runs"
        );
        assert_eq!(node.judge(&listening, at(5_100)), Health::Lost { since: at(100) });
        let stalled = Listening::new(SECOND * 5, SECOND / 2, at(0));
        assert_eq!(node.judge(&stalled, at(3_000)), Health::Alive);

        let (mut by_stream, mut by_lane) = (node, node);
        by_stream.arrived(SECOND, &listening, at(800));
        by_lane.renewed(Some(lane), &listening, at(800));
        assert!(is_alive(by_stream, 900) && is_alive(by_lane, 900));
        assert_eq!(by_stream.lane(), None, "its lane is blocked");
    }
}
