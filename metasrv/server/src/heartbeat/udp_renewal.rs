//! UDP renewal: datagrams renew the leases that a heartbeat stream has granted. The stream's handshake offers
//! the session.
//!
//! A datagram can only repeat a grant. Messages that are ordered, large or need a reply stay on the stream. A
//! datagram with a wrong checksum is dropped without a reply, before any node is looked up.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use metasrv_core::id::Role;
use metasrv_core::lane;
use metasrv_proto::admin::{Capability, LaneOffer};
use metasrv_proto::meta::HeartbeatRequest;
use metasrv_proto::udp_renewal::{BYTES, Datagram, Key, Kind};

use super::service::ReplicaState;
use super::session::StreamSession;

/// Handles a buffer of datagrams from one sender, given the length of each datagram. Writes the replies to
/// the start of the buffer, and returns their total length in bytes.
pub type Responder = Box<dyn Fn(&mut [u8], usize) -> usize + Send + Sync>;

/// Serves one real or simulated UDP socket with the given responder. The future never completes.
pub type RenewalSocket = Box<dyn FnOnce(Responder) -> BoxFuture<'static, ()> + Send>;

/// Starts a UDP renewal session if the handshake requests one, and returns the offer. Ends the session of the
/// node's previous stream.
pub(super) fn offer_session(
    shared: &ReplicaState,
    session: &StreamSession,
    handshake: &HeartbeatRequest,
) -> Option<LaneOffer> {
    let (node, nodes) = (session.node, session.leader.nodes());
    let process = session.identity.process.filter(|_| node.role == Role::Datanode)?;
    let is_wanted = handshake.capabilities.contains(&Capability::RenewalLane.into());
    let secret = shared.udp_secret.filter(|_| is_wanted);
    let (id, interval) = (rand::random(), lane::interval(nodes.heartbeat_interval()));
    nodes.get_mut(&node)?.udp_session = secret.map(|_| lane::Session { id, process, interval, sequence: 0 });
    let named = Datagram {
        cluster: node.cluster.0,
        node: node.id.0,
        term: session.leader.term().0,
        session: id,
        ..Datagram::default()
    };
    let Key([key0, key1]) = secret?.for_session(&named);
    Some(LaneOffer { session: id, key0, key1, interval_ms: interval.as_millis().try_into().ok()? })
}

/// Returns the handler for this replica's renewal datagrams. The handler does not allocate.
pub fn responder(shared: Arc<ReplicaState>, secret: Key) -> Responder {
    let counters = ["renewed", "declined", "repeated", "invalid"]
        .map(|outcome| shared.metrics.lane_datagrams.with_label_values(&[outcome]));
    Box::new(move |bytes, length| {
        let [.., malformed] = &counters;
        if length != BYTES {
            malformed.inc();
            return 0;
        }
        if shared.faults.holds_heartbeats(shared.clock.now()) {
            return 0;
        }
        let leading = std::cell::LazyCell::new(|| {
            shared.leading().map(|leader| (leader.nodes().silence_clock(), leader))
        });
        let (datagrams, mut answered) = (bytes.as_chunks_mut().0, 0);
        let [mut renewed, mut declined, mut repeated, mut invalid] = [0; 4];
        for at in 0..datagrams.len() {
            let Some((request, key)) = authenticate(&secret, &datagrams[at]) else {
                invalid += 1;
                continue;
            };
            let answer = match &*leading {
                Some((listening, leader)) if leader.term().0 == request.term => {
                    leader.grant_datagram(&request, listening)
                }
                // Decline explicitly. Without a reply, all nodes of a former leader would fall back to their
                // streams at once.
                _ => Some(Datagram { kind: Kind::Answer, lease_ms: 0, ..request }),
            };
            let Some(answer) = answer else {
                repeated += 1;
                continue;
            };
            if answer.lease_ms > 0 {
                renewed += 1
            } else {
                declined += 1
            }
            datagrams[answered] = answer.sign(&key);
            answered += 1;
        }
        // Update the counters once per batch, because all cores share them.
        let counts = counters.iter().zip([renewed, declined, repeated, invalid]);
        counts.filter(|(_, count)| *count > 0).for_each(|(counter, count)| counter.inc_by(count));
        answered * BYTES
    })
}

fn authenticate(secret: &Key, bytes: &[u8; BYTES]) -> Option<(Datagram, Key)> {
    let request = Datagram::read(bytes).filter(|request| request.kind != Kind::Answer)?;
    let key = secret.for_session(&request);
    key.verify(bytes).then_some((request, key))
}
