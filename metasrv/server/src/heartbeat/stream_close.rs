//! Closes heartbeat streams, with a final response that directs the node's next step.
//!
//! After a handover, the old leader staggers the closing of its streams. A thousand simultaneous reconnects
//! would take the CPU time that the next leader needs to start. A node that sends a heartbeat in the meantime
//! gets the next leader's address in the response.

use std::ops::RangeInclusive;
use std::time::Duration;

use metasrv_base::wire;
use metasrv_core::id::{Incarnation, NodeKey};
use metasrv_core::identity::Identity;
use metasrv_leader::Leader;
use metasrv_leader::mailbox::Pushers;
use metasrv_proto::code;
use metasrv_proto::meta::{self, HeartbeatResponse};
use tokio::sync::watch;
use tonic::Status;

use super::session::StreamSession;
use crate::election::observer::ElectionView;

/// Maximum time that a stream waits for the next leader to appear after a term ends, to send its address to
/// the node.
const LEADER_HINT_TIMEOUT: Duration = Duration::from_millis(300);

/// Range of the random fraction of the time until a node's next heartbeat by which closing its stream is
/// delayed.
const DELAY_FRACTION: RangeInclusive<f64> = 0.6..=0.9;

/// Maximum delay before a stream is closed after the end of a term.
const MAX_CLOSE_DELAY: Duration = Duration::from_secs(1);

/// Interval between checks for streams that are still open.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The reason that a heartbeat stream ends.
pub enum StreamEnd {
    /// The node closed the stream or disconnected.
    Closed,
    /// The server rejects the stream with this status, for example after a protocol violation.
    Refused(Status),
    /// The server sends this final response, whose header carries the error.
    FinalResponse(Box<HeartbeatResponse>),
}

/// Returns the delay before a node is notified that the term has ended, given the time since its last
/// heartbeat.
///
/// Each node is notified shortly before its next heartbeat is due. If a thousand nodes reconnected at once,
/// those with a heartbeat due would queue behind those with most of a second to spare.
pub fn close_delay(since_heartbeat: Duration, interval: Duration) -> Duration {
    interval.saturating_sub(since_heartbeat).min(MAX_CLOSE_DELAY).mul_f64(rand::random_range(DELAY_FRACTION))
}

/// Waits until every stream has sent its final response, or until the longest possible delay has passed.
/// Closing the connections earlier would drop all streams at once, without a leader hint.
pub async fn wait_until_closed(pushers: &Pushers) {
    let told = async {
        while !pushers.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    if tokio::time::timeout(MAX_CLOSE_DELAY + LEADER_HINT_TIMEOUT, told).await.is_err() {
        tracing::debug!(left = pushers.len(), "some heartbeat streams were closed without a final response");
    }
}

/// Builds the final `NOT_LEADER` response after a term ends. Waits briefly to include the next leader's
/// address.
pub async fn term_ended(session: &StreamSession, mut view: watch::Receiver<ElectionView>) -> StreamEnd {
    let own_term = session.leader.leadership().term();
    let next = view.wait_for(|view| view.leader_after(own_term).is_some());
    // If the wait times out, the node finds the leader by querying the replicas.
    let _ = tokio::time::timeout(LEADER_HINT_TIMEOUT, next).await.map(|seen| seen.is_ok());
    let known = view.borrow().leader_after(own_term).cloned();
    let mut header = wire::response_header(
        &session.node,
        known.as_ref().map_or(own_term, |known| known.term),
        session.leader.leadership().installation(),
    );
    header.error = Some(wire::error(code::NOT_LEADER, format!("this replica's term {own_term} has ended")));
    header.leader = known.map(|known| wire::peer(&known.addr));
    StreamEnd::FinalResponse(Box::new(HeartbeatResponse {
        header: Some(header),
        ..HeartbeatResponse::default()
    }))
}

/// Returns how to end a stream after another stream of the same node, from process `by`, has replaced it.
pub fn replaced(session: &StreamSession, by: Option<Incarnation>) -> StreamEnd {
    match by {
        Some(by) if session.identity.process.is_some_and(|own| own < by) => {
            StreamEnd::FinalResponse(Box::new(superseded_response(session, by.epoch)))
        }
        // The same process has reconnected and no longer reads this stream.
        _ => StreamEnd::Refused(Status::aborted("this node has opened another stream")),
    }
}

/// Builds the `SUPERSEDED` response for a formerly current process that a newer one has replaced. The old
/// process must exit.
fn superseded_response(session: &StreamSession, known: u64) -> HeartbeatResponse {
    tracing::warn!(
        term = %session.leader.leadership().term(), node = %session.node, node_epoch = session.identity.process.map(|own| own.epoch),
        known, "process superseded by a newer one with the same node id; its leases are not renewed"
    );
    let mut header = session.leader.leadership().header(&session.node);
    let why =
        format!("this process is superseded by a newer process of {:#} (node_epoch {known})", session.node);
    header.error = Some(meta::Error { known_node_epoch: known, ..wire::error(code::SUPERSEDED, why) });
    HeartbeatResponse { header: Some(header), ..HeartbeatResponse::default() }
}

/// Builds the response for a process that is older than the node's `known` epoch. A process that was never
/// current gets `STALE_INCARNATION` and may retry with a higher epoch. Otherwise the error is `SUPERSEDED`.
pub fn stale_response(session: &StreamSession, known: u64) -> HeartbeatResponse {
    if session.was_current {
        return superseded_response(session, known);
    }
    let mut header = session.leader.leadership().header(&session.node);
    let why = format!("a newer process of {:#} has already connected (node_epoch {known})", session.node);
    header.error = Some(meta::Error { known_node_epoch: known, ..wire::error(code::STALE_INCARNATION, why) });
    HeartbeatResponse { header: Some(header), ..HeartbeatResponse::default() }
}

/// Returns the reason and the response, if a node belongs to another installation or to a copy of this one.
pub fn refuse_other_cluster(
    shared: &super::service::ReplicaState,
    leader: &Leader,
    node: &NodeKey,
    request: &metasrv_proto::meta::RequestHeader,
) -> Option<(&'static str, HeartbeatResponse)> {
    let ours = shared.installations.stored().for_leader(leader.leadership().installation());
    let theirs = Identity::new(request.installation, request.lineage);
    let (reason, why) = if !ours.shares_installation(theirs) {
        let (theirs, ours) = (theirs.installation, ours.installation);
        (
            "the datanode belongs to another installation",
            format!(
                "header.installation: {node:#} belongs to installation {theirs:016x}, but this metasrv is installation {ours:016x}"
            ),
        )
    } else if !ours.matches(theirs) {
        (
            "the datanode belongs to a copy of this installation",
            format!("header.lineage: {node:#} belongs to {theirs}, but this metasrv is {ours}"),
        )
    } else {
        return None;
    };
    tracing::warn!(%node, why, "heartbeat refused");
    let mut header = leader.leadership().header(node);
    header.error = Some(wire::error(code::OTHER_INSTALLATION, why));
    Some((reason, HeartbeatResponse { header: Some(header), ..HeartbeatResponse::default() }))
}

/// Returns the `heartbeat_refused` metric label for a rejection status.
pub fn metric_label(status: &Status) -> &'static str {
    match status.code() {
        tonic::Code::InvalidArgument => "invalid_argument",
        tonic::Code::ResourceExhausted => "resource_exhausted",
        tonic::Code::DeadlineExceeded => "too_slow",
        tonic::Code::Aborted => "replaced",
        tonic::Code::PermissionDenied => "identity",
        _ => "internal",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that the close delay never passes the node's next heartbeat or the maximum delay.
    #[test]
    fn a_stream_is_told_before_its_next_heartbeat_is_due() {
        for interval in [50, 1_000, 300_000].map(Duration::from_millis) {
            for ms in 0..1_000 {
                let since = Duration::from_millis(ms);
                let turn = close_delay(since, interval);
                assert!(
                    turn <= interval.saturating_sub(since) && turn <= MAX_CLOSE_DELAY,
                    "{since:?} of {interval:?}"
                );
            }
            assert_eq!(close_delay(interval, interval), Duration::ZERO, "it is due: at once");
        }
    }
}
