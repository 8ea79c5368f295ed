//! A leader that lets a response deadline pass is suspected. Its stream stays open and still counts, while the other
//! replicas are asked whether somebody leads in a higher term.
//!
//! | state | ends with | then |
//! | --- | --- | --- |
//! | trusted | the oldest unanswered request is older than the deadline | suspected |
//! | suspected | that request is answered | trusted |
//! | suspected | a replica names a leader of a higher term | the stream is left for that leader, at once |
//! | suspected | the last limit passes | the stream is left, and the next one takes a connection of its own |
//!
//! The deadline is short, because a suspicion costs a few questions to replicas that have little to do, and no stream.
//! TCP would notice a leader that hangs after minutes, HTTP/2's keep-alive never: its process's kernel may answer on.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use metasrv_proto::meta::HeartbeatResponse;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::{debug, info};

use crate::channels::Lent;
use crate::client::{Leader, MetaClient};
use crate::error::ClientError;

/// No stream is given up for silence alone before this, however short the interval: to open another one to the same
/// leader costs it more than to answer.
const LEAST_LIMIT: Duration = Duration::from_secs(1);

/// Judges the other end of one stream by what it does not answer.
#[derive(Clone)]
pub struct Suspicion {
    client: MetaClient,
    leader: Leader,
    lent: Lent,
    unanswered: Unanswered,
}

impl Suspicion {
    pub(crate) fn new(client: MetaClient, leader: Leader, lent: Lent, unanswered: Unanswered) -> Suspicion {
        Suspicion { client, leader, lent, unanswered }
    }

    /// When the latest request was sent that was answered. `None` before the first answer.
    pub fn accepted(&self) -> Option<Instant> {
        self.unanswered.accepted()
    }

    /// Resolves when the stream has to be left, for a heartbeat each `interval`; says why.
    /// [`ClientError::LeaderChanged`]: for a leader of a higher term, which the client knows from then on, so that
    /// nothing that still arrives on this stream is heard. Anything else: it has been silent for too long, and the client
    /// has given its connection up.
    pub async fn confirmed(&self, interval: Duration) -> ClientError {
        let patience = Patience::new(self.client.config().timeouts.response, interval);
        loop {
            let sent = self.unanswered.waits().await;
            sleep_until(sent + patience.deadline).await;
            if self.unanswered.oldest() != Some(sent) {
                continue;
            }
            let Leader { addr, term } = &self.leader;
            info!(leader = addr, term, after = ?patience.deadline, "leader suspected: it does not answer");
            self.client.count_suspicion();
            tokio::select! {
                biased;
                () = self.unanswered.answered(sent) => {
                    info!(leader = addr, term, after = ?sent.elapsed(), "leader trusted again: it answered");
                }
                higher = self.client.higher_leader(&self.leader) => {
                    return ClientError::LeaderChanged { addr: higher.addr, term: higher.term };
                }
                () = sleep_until(sent + patience.limit) => {
                    debug!(leader = addr, term, limit = ?patience.limit, "leader left: it does not answer");
                    let why = format!("has not answered for {:.1?}", sent.elapsed());
                    let error = ClientError::Transport { addr: addr.clone(), why };
                    self.client.learn_from(&error, &self.leader, &self.lent);
                    return error;
                }
            }
        }
    }
}

/// How long an answer is waited for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Patience {
    /// Until the leader is suspected.
    deadline: Duration,
    /// Until the stream is given up where nobody leads in a higher term.
    limit: Duration,
}

impl Patience {
    /// The deadline is the configured one, and at most half an interval: where heartbeats are frequent, leases are
    /// short. The limit is two intervals. A region lease lasts at least as long, by default five, so that there is time
    /// for a new connection to an unchanged leader before the lease of the last answer ends.
    fn new(configured: Duration, interval: Duration) -> Patience {
        let limit = interval.saturating_mul(2).max(LEAST_LIMIT);
        Patience { deadline: configured.min(interval / 2), limit }
    }
}

/// Requests that are kept apart. At the usual interval of a second a stream is given up with two unanswered; reports of
/// changes come at most each 20 ms, so that as many are sent in the second that the shortest silence takes. More than
/// these are counted as one with the youngest of them: what is asked for is the oldest.
const MOST: usize = 64;

/// The requests of one stream. Clones share what they know.
#[derive(Clone, Debug)]
pub(crate) struct Unanswered(Arc<watch::Sender<Tally>>);

#[derive(Default, Debug)]
struct Tally {
    /// Number and send time, oldest first.
    waiting: VecDeque<(u64, Instant)>,
    /// When the latest request was sent that was answered.
    accepted: Option<Instant>,
}

impl Unanswered {
    /// Of a stream on which nothing was sent.
    pub(crate) fn new() -> Unanswered {
        Unanswered(Arc::new(watch::Sender::new(Tally::default())))
    }

    /// A request goes out now.
    pub(crate) fn send(&self, sequence: u64) {
        let now = Instant::now();
        self.0.send_modify(|tally| {
            if tally.waiting.len() < MOST {
                tally.waiting.push_back((sequence, now));
            } else if let Some(youngest) = tally.waiting.back_mut() {
                youngest.0 = sequence;
            }
        });
    }

    /// A response came and was accepted.
    pub(crate) fn answer(&self, response: &HeartbeatResponse) {
        let number = match response.sequence {
            // A peer that does not number its answers gives one for each request; pushed messages are none.
            0 if response.mailbox_message.is_none() && !response.heartbeat_wanted => u64::MAX,
            number => number,
        };
        self.0.send_if_modified(|tally| {
            let before = tally.waiting.len();
            while let Some((_, sent)) =
                tally.waiting.front().copied().filter(|(waiting, _)| *waiting <= number)
            {
                tally.waiting.pop_front();
                tally.accepted = Some(sent);
            }
            tally.waiting.len() != before
        });
    }

    /// When the oldest request was sent that still waits.
    pub(crate) fn oldest(&self) -> Option<Instant> {
        self.0.borrow().oldest()
    }

    /// When the latest request was sent that was answered.
    pub(crate) fn accepted(&self) -> Option<Instant> {
        self.0.borrow().accepted
    }

    /// The send time of the oldest request that waits, once there is one.
    pub(crate) async fn waits(&self) -> Instant {
        let mut tally = self.0.subscribe();
        loop {
            if let Some(sent) = tally.borrow_and_update().oldest() {
                return sent;
            }
            if tally.changed().await.is_err() {
                // The sender is ours.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Resolves once the oldest request is another one than that of this send time.
    pub(crate) async fn answered(&self, sent: Instant) {
        let mut tally = self.0.subscribe();
        // An error means that the sender is gone, which is ours.
        let _ = tally.wait_for(|tally| tally.oldest() != Some(sent)).await;
    }
}

impl Tally {
    fn oldest(&self) -> Option<Instant> {
        self.waiting.front().map(|(_, sent)| *sent)
    }
}

#[cfg(test)]
mod tests {
    use metasrv_proto::meta::MailboxMessage;

    use super::*;

    #[test]
    fn the_deadline_is_at_most_half_an_interval_and_the_limit_two() {
        let table = [
            // configured, interval, deadline, limit; in milliseconds
            (300, 1_000, 300, 2_000),
            (300, 400, 200, 1_000),
            (300, 50, 25, 1_000),
            (300, 60_000, 300, 120_000),
            (5_000, 1_000, 500, 2_000),
        ];
        for (configured, interval, deadline, limit) in table {
            let [configured, interval, deadline, limit] =
                [configured, interval, deadline, limit].map(Duration::from_millis);
            assert_eq!(Patience::new(configured, interval), Patience { deadline, limit });
        }
    }

    fn answer(sequence: u64) -> HeartbeatResponse {
        HeartbeatResponse { sequence, ..HeartbeatResponse::default() }
    }

    /// Goal: the oldest request that waits is known exactly, whatever is answered. Method: one request a second on a
    /// paused clock, answers in the middle, twice, and without a number.
    #[tokio::test(start_paused = true)]
    async fn the_oldest_unanswered_request_is_known() {
        let unanswered = Unanswered::new();
        let begin = Instant::now();
        let second = Duration::from_secs(1);
        assert_eq!((unanswered.oldest(), unanswered.accepted()), (None, None));
        for sequence in 1..=4 {
            unanswered.send(sequence);
            tokio::time::advance(second).await;
        }
        assert_eq!(unanswered.oldest(), Some(begin));
        unanswered.answer(&answer(2));
        assert_eq!(unanswered.oldest(), Some(begin + 2 * second), "an answer speaks of all before it");
        assert_eq!(unanswered.accepted(), Some(begin + second));
        unanswered.answer(&answer(1));
        let pushed =
            HeartbeatResponse { mailbox_message: Some(Box::new(MailboxMessage::default())), ..answer(0) };
        unanswered.answer(&pushed);
        assert_eq!(unanswered.oldest(), Some(begin + 2 * second), "a push and a late answer change nothing");
        unanswered.answer(&answer(0));
        assert_eq!(unanswered.oldest(), None, "a peer that does not number answers one by one");
        assert_eq!(unanswered.accepted(), Some(begin + 3 * second));
    }

    /// Goal: what is kept is bounded, and the oldest is kept. Method: a thousand requests.
    #[tokio::test(start_paused = true)]
    async fn a_thousand_requests_are_not_kept_apart() {
        let unanswered = Unanswered::new();
        let begin = Instant::now();
        for sequence in 1..=1_000 {
            unanswered.send(sequence);
            tokio::time::advance(Duration::from_millis(1)).await;
        }
        assert_eq!(unanswered.0.borrow().waiting.len(), MOST);
        assert_eq!(unanswered.waits().await, begin);
        unanswered.answer(&answer(999));
        assert!(unanswered.oldest().is_some(), "the last one waits");
        unanswered.answer(&answer(1_000));
        assert_eq!(unanswered.oldest(), None);
    }
}
