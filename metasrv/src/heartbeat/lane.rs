//! The renewal lane: a stream's handshake offers it, and then datagrams renew what the stream has granted.
//!
//! A datagram can only repeat a grant. Everything that has an order, a size or a reply stays on the stream. One with a wrong checksum is
//! dropped before any node is looked up, and is not answered.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use metasrv_core::id::Role;
use metasrv_core::lane;
use metasrv_proto::admin::{Capability, LaneOffer};
use metasrv_proto::lane::{BYTES, Datagram, Key, Kind};
use metasrv_proto::meta::HeartbeatRequest;

use super::service::Shared;
use super::session::Session;

/// Takes datagrams of one sender, each of the given length, and overwrites the first of them with their answers. Returns the bytes of those.
pub type Responder = Box<dyn Fn(&mut [u8], usize) -> usize + Send + Sync>;

/// Serves one socket for ever: the machine's, or a simulation's.
pub type Port = Box<dyn FnOnce(Responder) -> BoxFuture<'static, ()> + Send>;

/// Begins the lane of a stream whose handshake asks for one, and ends that of the node's previous stream.
pub(super) fn offer(shared: &Shared, session: &Session, handshake: &HeartbeatRequest) -> Option<LaneOffer> {
    let (node, nodes) = (session.node, session.leader.nodes());
    let process = session.fixed.process.filter(|_| node.role == Role::Datanode)?;
    let is_wanted = handshake.capabilities.contains(&Capability::RenewalLane.into());
    let secret = shared.lane_secret.filter(|_| is_wanted);
    let (id, interval) = (rand::random(), lane::interval(nodes.heartbeat_interval()));
    nodes.get_mut(&node)?.lane = secret.map(|_| lane::Session { id, process, interval, sequence: 0 });
    let named = Datagram {
        cluster: node.cluster.0,
        node: node.id.0,
        term: session.leader.term().0,
        session: id,
        ..Datagram::default()
    };
    let Key([key0, key1]) = secret?.of_session(&named);
    Some(LaneOffer { session: id, key0, key1, interval_ms: interval.as_millis().try_into().ok()? })
}

/// What answers datagrams for this replica. It allocates nothing.
pub fn responder(shared: Arc<Shared>, secret: Key) -> Responder {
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
        let leading =
            std::cell::LazyCell::new(|| shared.leading().map(|leader| (leader.nodes().listening(), leader)));
        let (datagrams, mut answered) = (bytes.as_chunks_mut().0, 0);
        let [mut renewed, mut declined, mut repeated, mut invalid] = [0; 4];
        for at in 0..datagrams.len() {
            let Some((request, key)) = authentic(&secret, &datagrams[at]) else {
                invalid += 1;
                continue;
            };
            let answer = match &*leading {
                Some((listening, leader)) if leader.term().0 == request.term => {
                    leader.grant_datagram(&request, listening)
                }
                // Without an answer, all nodes of a leader that has handed over would turn to their streams in the same moment.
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
        // Once for a batch: all cores share the counters.
        let counts = counters.iter().zip([renewed, declined, repeated, invalid]);
        counts.filter(|(_, count)| *count > 0).for_each(|(counter, count)| counter.inc_by(count));
        answered * BYTES
    })
}

fn authentic(secret: &Key, bytes: &[u8; BYTES]) -> Option<(Datagram, Key)> {
    let request = Datagram::read(bytes).filter(|request| request.kind != Kind::Answer)?;
    let key = secret.of_session(&request);
    key.has_signed(bytes).then_some((request, key))
}
