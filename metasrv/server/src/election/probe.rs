//! Sends probe heartbeats to a replica every 100 ms, and publishes the latest reply.
//!
//! A probe takes the same path as a real heartbeat (listener, stream loop, handler chain) but stores no
//! state. A replica probes itself before it renews its election lease (`metasrv_core::election`). A standby
//! also probes the leader, to check that it serves heartbeats (`standby`).
//!
//! Only the arrival of replies counts, not their latency. When ten thousand nodes connect at once, a healthy
//! leader takes seconds to reply. Deposing it would move the same load to each successor in turn. A hung
//! replica sends no replies at all.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::lag::LongLease;
use metasrv_base::peer::PeerConnector;
use metasrv_core::health_verdict::Verdict;
use metasrv_core::id::Term;
use metasrv_core::stamp::Stamp;
use metasrv_core::suspicion::LAGS_PER_REPLY;
use metasrv_core::time::{BootTime, Clock};
use metasrv_proto::PROTOCOL_VERSION;
use metasrv_proto::meta::heartbeat_client::HeartbeatClient;
use metasrv_proto::meta::{HeartbeatRequest, HeartbeatResponse, RequestHeader, Role};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;

/// Interval between probes, and between connection attempts.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// Timeout for one connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Time without a reply after which a probe stream reconnects, in case its connection is broken. Two streams
/// run in parallel, so that one broken connection does not make the replica appear silent. The time grows with the
/// replica's last reported lag.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of probes queued for sending on one stream.
const QUEUE_CAPACITY: usize = 8;

/// A reply to a probe heartbeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProbeReply {
    /// Time at which the reply arrived.
    pub received_at: BootTime,
    /// The term that the probed replica leads. `None` if it replied `NOT_LEADER`.
    pub term: Option<Term>,
    /// The age of the cluster's disruption. Zero if there is none.
    pub disrupted_for: Duration,
    /// The replica's peak lag.
    pub lag: Duration,
    /// The last verdict of a leader.
    pub verdict: Verdict,
    /// The lease that the replica grants, if it has lengthened that.
    pub long_lease: Option<LongLease>,
    /// The time that the replica needs to recover from an overload, if it leads.
    pub recovery_left: Option<Duration>,
    /// The last change of the replica, if it leads. A version without stamps names only its term.
    pub stamp: Option<Stamp>,
}

/// Probes the replica at `addr` and publishes the latest reply, until all receivers of `answers` are dropped.
pub async fn probe(
    peers: PeerConnector,
    addr: String,
    clock: Arc<dyn Clock>,
    answers: watch::Sender<Option<ProbeReply>>,
) {
    let stream = || run_streams(&peers, &addr, clock.as_ref(), &answers);
    tokio::join!(stream(), stream());
}

/// Runs a probe stream and reopens it whenever it ends, until all receivers of `answers` are dropped.
async fn run_streams(
    peers: &PeerConnector,
    addr: &str,
    clock: &dyn Clock,
    answers: &watch::Sender<Option<ProbeReply>>,
) {
    loop {
        let ended = tokio::select! {
            biased;
            () = answers.closed() => return,
            ended = run_stream(peers, addr, clock, answers) => ended,
        };
        tracing::trace!(addr, why = ended, "probe stream ended; reconnecting");
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

/// Sends probes on one stream until the stream fails. Returns the reason.
async fn run_stream(
    peers: &PeerConnector,
    addr: &str,
    clock: &dyn Clock,
    answers: &watch::Sender<Option<ProbeReply>>,
) -> String {
    let channel = match tokio::time::timeout(CONNECT_TIMEOUT, peers.connect(addr)).await {
        Ok(Ok(channel)) => channel,
        Ok(Err(why)) => return why,
        Err(_) => return format!("no connection within {CONNECT_TIMEOUT:?}"),
    };
    let (sender, queue) = mpsc::channel(QUEUE_CAPACITY);
    let mut client = HeartbeatClient::new(channel);
    let opened = tokio::time::timeout(REPLY_TIMEOUT, client.heartbeat(ReceiverStream::new(queue))).await;
    let mut responses = match opened {
        Ok(Ok(responses)) => responses.into_inner(),
        Ok(Err(status)) => return status.message().to_owned(),
        Err(_) => return format!("no stream within {REPLY_TIMEOUT:?}"),
    };
    let mut ticks = tokio::time::interval(PROBE_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut under_way: VecDeque<(u64, BootTime)> = VecDeque::new();
    let mut sequence = 0_u64;
    loop {
        tokio::select! {
            biased;
            received = responses.message() => match received {
                Ok(Some(response)) => {
                    while under_way.pop_front_if(|(number, _)| *number < response.sequence).is_some() {}
                    let sent = under_way.pop_front().filter(|(number, _)| *number == response.sequence);
                    if let Some(answer) = sent.and_then(|(_, sent_at)| parse_reply(sent_at, clock.now(), &response)) {
                        answers.send_replace(Some(answer));
                    }
                }
                Ok(None) => return "the replica closed the stream".to_owned(),
                Err(status) => return status.message().to_owned(),
            },
            _ = ticks.tick() => {
                let now = clock.now();
                let limit = REPLY_TIMEOUT + answers.borrow().map_or(Duration::ZERO, |it| it.lag * LAGS_PER_REPLY);
                if under_way.front().is_some_and(|(_, sent_at)| now.since(*sent_at) >= limit) {
                    return format!("no response within {limit:?}");
                }
                sequence = sequence.saturating_add(1);
                if sender.try_send(request(sequence)).is_err() {
                    return "the replica does not read its probes".to_owned();
                }
                under_way.push_back((sequence, now));
            }
        }
    }
}

fn request(sequence: u64) -> HeartbeatRequest {
    let header = RequestHeader {
        protocol_version: PROTOCOL_VERSION,
        role: Role::Frontend as i32,
        ..RequestHeader::default()
    };
    HeartbeatRequest { header: Some(header), probe: true, sequence, ..HeartbeatRequest::default() }
}

/// Converts a response into a probe reply. Returns `None` if it carries an error other than `NOT_LEADER`.
fn parse_reply(sent_at: BootTime, came_at: BootTime, response: &HeartbeatResponse) -> Option<ProbeReply> {
    let header = response.header.as_ref()?;
    let term = match &header.error {
        None => Some(Term(header.term)),
        Some(error) if error.code == metasrv_proto::code::NOT_LEADER => None,
        Some(_) => return None,
    };
    Some(ProbeReply {
        received_at: came_at,
        term,
        disrupted_for: Duration::from_millis(response.disrupted_ms),
        lag: Duration::from_millis(response.lag_ms),
        verdict: if response.verdict.is_empty() {
            Verdict::Healthy
        } else {
            Verdict::named(&response.verdict)
        },
        stamp: term.map(|term| {
            response
                .stamp
                .as_deref()
                .map_or(Stamp { term, ..Stamp::default() }, metasrv_base::wire::decode_stamp)
        }),
        recovery_left: response.recovery_left_ms.map(|ms| Duration::from_millis(ms.into())),
        long_lease: term.filter(|_| response.long_lease_ms > 0).map(|term| LongLease {
            term,
            length: Duration::from_millis(response.long_lease_ms),
            at: sent_at,
        }),
    })
}

#[cfg(test)]
mod tests {
    use metasrv_proto::code;
    use metasrv_proto::meta::{Error, ResponseHeader};

    use super::*;

    fn judged(term: u64, code: Option<i32>) -> Option<Option<Term>> {
        let error = code.map(|code| Error { code, ..Error::default() });
        let header = ResponseHeader { term, error, ..ResponseHeader::default() };
        let response = HeartbeatResponse { header: Some(header), ..HeartbeatResponse::default() };
        parse_reply(BootTime::ZERO, BootTime::from_millis(7), &response).map(|answer| answer.term)
    }

    #[test]
    fn only_a_replica_that_is_well_proves_anything() {
        assert_eq!(judged(3, None), Some(Some(Term(3))));
        assert_eq!(judged(3, Some(code::NOT_LEADER)), Some(None), "it answers, and does not lead");
        assert_eq!(judged(3, Some(code::STANDS_STILL)), None);
        assert_eq!(parse_reply(BootTime::ZERO, BootTime::ZERO, &HeartbeatResponse::default()), None);
    }
}
