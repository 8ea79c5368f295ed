//! Detects a leader that stops responding while its connection stays open.
//!
//! A leader that misses a response deadline is suspected. Its stream stays in use, while the client polls the
//! other replicas for a leader with a higher term.
//!
//! | state | event | result |
//! | --- | --- | --- |
//! | trusted | the oldest unanswered request passes the deadline | suspected |
//! | suspected | that request is answered | trusted |
//! | suspected | a replica names a leader with a higher term | the client switches to that leader at once |
//! | suspected | the silence limit passes | the client abandons the stream, and opens the next one on a new connection |
//!
//! The deadline can be short, because a suspicion costs only a few queries to mostly idle standbys. TCP would
//! take minutes to detect a hung leader. HTTP/2 keep-alive may never detect it, because the connection can
//! stay responsive. Both the deadline and the limit grow with the [lag](crate::lag) of earlier responses.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use metasrv_proto::meta::HeartbeatResponse;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::{debug, info};

use crate::client::{Leader, MetaClient};
use crate::error::ClientError;
use crate::lag::ObservedLag;

/// Minimum silence before a stream is abandoned, even with a short heartbeat interval. A new stream costs the
/// leader more than a response does.
const MIN_SILENCE_LIMIT: Duration = Duration::from_secs(1);

/// Monitors one heartbeat stream for a leader that has stopped responding.
#[derive(Clone)]
pub struct Suspicion {
    client: MetaClient,
    leader: Leader,
    unanswered: UnansweredRequests,
}

impl Suspicion {
    pub(crate) fn new(client: MetaClient, leader: Leader, unanswered: UnansweredRequests) -> Suspicion {
        Suspicion { client, leader, unanswered }
    }

    /// Returns the send time of the latest answered request, or `None` before the first response.
    pub fn accepted(&self) -> Option<Instant> {
        self.unanswered.accepted()
    }

    /// Waits until the stream must be abandoned, given the heartbeat `interval`, and returns the reason.
    ///
    /// The reason is [`ClientError::LeaderChanged`] if a leader with a higher term was found. The client has
    /// then cached that leader, and rejects further responses on this stream. Any other error means that the
    /// leader was silent for too long, and its connection has been evicted.
    pub async fn confirmed(&self, interval: Duration) -> ClientError {
        loop {
            let sent = self.unanswered.wait_for_oldest().await;
            let patience = SilenceTimeouts::new(self.client.config().timeouts.response, interval);
            let patience = patience.within(self.unanswered.lease(), interval);
            let patience = patience.lengthened(self.client.lag());
            sleep_until(sent + patience.deadline).await;
            if self.unanswered.oldest() != Some(sent) {
                continue;
            }
            let Leader { addr, term } = &self.leader;
            info!(
                leader = addr,
                term,
                after = ?patience.deadline,
                "metasrv leader is not responding; probing the other replicas"
            );
            self.client.count_suspicion();
            tokio::select! {
                biased;
                () = self.unanswered.wait_until_answered(sent) => {
                    info!(leader = addr, term, after = ?sent.elapsed(), "metasrv leader is responding again");
                }
                higher = self.client.wait_for_higher_term(&self.leader) => {
                    return ClientError::LeaderChanged { addr: higher.addr, term: higher.term };
                }
                () = sleep_until(sent + patience.limit) => {
                    debug!(
                        leader = addr,
                        term,
                        limit = ?patience.limit,
                        "disconnecting from an unresponsive metasrv leader"
                    );
                    let why = format!("the leader has not responded for {:.1?}", sent.elapsed());
                    return self.client.abandon_stream(&self.leader, why);
                }
            }
        }
    }
}

/// Timeouts for the response to a heartbeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct SilenceTimeouts {
    /// Time after which the leader is suspected.
    deadline: Duration,
    /// Time after which the stream is abandoned, even if no leader with a higher term was found.
    limit: Duration,
}

impl SilenceTimeouts {
    /// Derives the timeouts from the heartbeat interval.
    ///
    /// The deadline is capped at half an interval, because frequent heartbeats imply short leases. The limit
    /// is two intervals. A region lease lasts at least two intervals, and five by default, which leaves time
    /// to reconnect to the same leader before it expires.
    fn new(configured: Duration, interval: Duration) -> SilenceTimeouts {
        let limit = interval.saturating_mul(2).max(MIN_SILENCE_LIMIT);
        SilenceTimeouts { deadline: configured.min(interval / 2), limit }
    }

    /// Shortens the limit to half of the time that a region `lease` lasts beyond the unanswered heartbeat. The leader can
    /// lengthen the interval to two fifths of the lease, which would then expire before the limit.
    fn within(self, lease: Option<Duration>, interval: Duration) -> SilenceTimeouts {
        // A leader never sets an interval above half of its lease.
        let lease = lease.filter(|lease| *lease / 2 >= interval);
        let spare = lease.map_or(Duration::MAX, |lease| lease.saturating_sub(interval) / 2);
        SilenceTimeouts { limit: self.limit.min(spare).max(MIN_SILENCE_LIMIT), ..self }
    }

    fn lengthened(self, lag: &ObservedLag) -> SilenceTimeouts {
        let limit = self.limit + lag.allowance() * 2;
        SilenceTimeouts { deadline: lag.deadline(self.deadline).min(limit), limit }
    }
}

/// Maximum number of unanswered requests that are tracked individually. Change reports are sent at most every
/// 20 ms, so about 50 fit into the minimum silence limit of 1 s. Further requests are merged into the newest
/// entry, because only the oldest one matters.
const MAX_TRACKED_REQUESTS: usize = 64;

/// Tracks the unanswered requests of one heartbeat stream. Clones share the state.
#[derive(Clone, Debug)]
pub(crate) struct UnansweredRequests(Arc<watch::Sender<UnansweredState>>);

#[derive(Default, Debug)]
struct UnansweredState {
    /// Sequence number and send time of each unanswered request, oldest first.
    waiting: VecDeque<(u64, Instant)>,
    /// Send time of the latest answered request.
    accepted: Option<Instant>,
    /// Length of the latest region lease.
    lease: Option<Duration>,
}

impl UnansweredRequests {
    pub(crate) fn new() -> UnansweredRequests {
        UnansweredRequests(Arc::new(watch::Sender::new(UnansweredState::default())))
    }

    /// Records that the request with this sequence number is being sent now.
    pub(crate) fn record_sent(&self, sequence: u64) {
        let now = Instant::now();
        self.0.send_modify(|tally| {
            if tally.waiting.len() < MAX_TRACKED_REQUESTS {
                tally.waiting.push_back((sequence, now));
            } else if let Some(youngest) = tally.waiting.back_mut() {
                youngest.0 = sequence;
            }
        });
    }

    /// Marks all requests up to the response's sequence number as answered. Returns whether there were any.
    pub(crate) fn record_response(&self, response: &HeartbeatResponse) -> bool {
        let number = match response.sequence {
            // A peer that sends no sequence numbers responds once per request. Pushed messages are not
            // responses.
            0 if response.mailbox_message.is_none() && !response.heartbeat_wanted => u64::MAX,
            number => number,
        };
        self.0.send_if_modified(|tally| {
            let lease = response.region_lease.as_ref().filter(|lease| lease.lease_ms > 0);
            tally.lease = lease.map(|lease| Duration::from_millis(lease.lease_ms)).or(tally.lease);
            let before = tally.waiting.len();
            while let Some((_, sent)) =
                tally.waiting.front().copied().filter(|(waiting, _)| *waiting <= number)
            {
                tally.waiting.pop_front();
                tally.accepted = Some(sent);
            }
            tally.waiting.len() != before
        })
    }

    /// Returns the send time of the oldest unanswered request.
    pub(crate) fn oldest(&self) -> Option<Instant> {
        self.0.borrow().oldest()
    }

    /// Returns the send time of the latest answered request.
    pub(crate) fn accepted(&self) -> Option<Instant> {
        self.0.borrow().accepted
    }

    fn lease(&self) -> Option<Duration> {
        self.0.borrow().lease
    }

    /// Waits until there is an unanswered request, and returns the send time of the oldest one.
    pub(crate) async fn wait_for_oldest(&self) -> Instant {
        let mut tally = self.0.subscribe();
        loop {
            if let Some(sent) = tally.borrow_and_update().oldest() {
                return sent;
            }
            if tally.changed().await.is_err() {
                // Unreachable, because `self` holds the sender.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Waits until the request sent at `sent` is no longer the oldest unanswered one.
    pub(crate) async fn wait_until_answered(&self, sent: Instant) {
        let mut tally = self.0.subscribe();
        // This cannot fail, because `self` holds the sender.
        let _ = tally.wait_for(|tally| tally.oldest() != Some(sent)).await;
    }
}

impl UnansweredState {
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
            // Columns, in milliseconds: configured deadline, interval, expected deadline, expected limit.
            (300, 1_000, 300, 2_000),
            (300, 400, 200, 1_000),
            (300, 50, 25, 1_000),
            (300, 60_000, 300, 120_000),
            (5_000, 1_000, 500, 2_000),
        ];
        for (configured, interval, deadline, limit) in table {
            let [configured, interval, deadline, limit] =
                [configured, interval, deadline, limit].map(Duration::from_millis);
            assert_eq!(SilenceTimeouts::new(configured, interval), SilenceTimeouts { deadline, limit });
        }
    }

    #[test]
    fn a_silent_stream_is_closed_while_the_lease_lasts() {
        for (lease, interval, limit) in
            [(5_000, 1_000, 2_000), (5_000, 2_000, 1_500), (20_000, 8_000, 6_000), (1_000, 500, 1_000)]
        {
            let [lease, interval, limit] = [lease, interval, limit].map(Duration::from_millis);
            assert_eq!(SilenceTimeouts::new(interval, interval).within(Some(lease), interval).limit, limit);
        }
    }

    fn answer(sequence: u64) -> HeartbeatResponse {
        HeartbeatResponse { sequence, ..HeartbeatResponse::default() }
    }

    /// Checks that the oldest unanswered request is tracked correctly with skipped, late and unnumbered
    /// responses.
    #[tokio::test(start_paused = true)]
    async fn the_oldest_unanswered_request_is_known() {
        let unanswered = UnansweredRequests::new();
        let begin = Instant::now();
        let second = Duration::from_secs(1);
        assert_eq!((unanswered.oldest(), unanswered.accepted()), (None, None));
        for sequence in 1..=4 {
            unanswered.record_sent(sequence);
            tokio::time::advance(second).await;
        }
        assert_eq!(unanswered.oldest(), Some(begin));
        unanswered.record_response(&answer(2));
        assert_eq!(unanswered.oldest(), Some(begin + 2 * second), "an answer speaks of all before it");
        assert_eq!(unanswered.accepted(), Some(begin + second));
        unanswered.record_response(&answer(1));
        let pushed =
            HeartbeatResponse { mailbox_message: Some(Box::new(MailboxMessage::default())), ..answer(0) };
        unanswered.record_response(&pushed);
        assert_eq!(unanswered.oldest(), Some(begin + 2 * second), "a push and a late answer change nothing");
        unanswered.record_response(&answer(0));
        assert_eq!(unanswered.oldest(), None, "a peer that does not number answers one by one");
        assert_eq!(unanswered.accepted(), Some(begin + 3 * second));
    }

    /// Checks that the number of tracked requests is bounded, and that the oldest one is kept.
    #[tokio::test(start_paused = true)]
    async fn a_thousand_requests_are_not_kept_apart() {
        let unanswered = UnansweredRequests::new();
        let begin = Instant::now();
        for sequence in 1..=1_000 {
            unanswered.record_sent(sequence);
            tokio::time::advance(Duration::from_millis(1)).await;
        }
        assert_eq!(unanswered.0.borrow().waiting.len(), MAX_TRACKED_REQUESTS);
        assert_eq!(unanswered.wait_for_oldest().await, begin);
        unanswered.record_response(&answer(999));
        assert!(unanswered.oldest().is_some(), "the last one waits");
        unanswered.record_response(&answer(1_000));
        assert_eq!(unanswered.oldest(), None);
    }
}
