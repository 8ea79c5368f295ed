//! UDP renewal: datagrams renew the leases that a heartbeat stream has granted. The stream's handshake offers
//! the session.
//!
//! A datagram can only repeat a grant. Messages that are ordered, large or need a reply stay on the stream. A
//! datagram with a wrong checksum is dropped without a reply, before any node is looked up.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use metasrv_core::id::Role;
use metasrv_core::udp_renewal;
use metasrv_leader::DatagramOutcome;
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

/// The UDP renewal session of a heartbeat stream.
pub struct LaneSession {
    id: u64,
    /// The offered interval, if the datanode cannot be told another one.
    fixed_interval: Option<Duration>,
    /// The interval at which the leader expects datagrams. `None` while the session is paused.
    interval: Option<Duration>,
}

/// Starts a UDP renewal session if the handshake requests one, and returns the offer. Ends the session of the
/// node's previous stream.
pub(super) fn offer_session(
    shared: &ReplicaState,
    session: &mut StreamSession,
    handshake: &HeartbeatRequest,
) -> Option<LaneOffer> {
    let (node, leader) = (session.node, &session.leader);
    let process = session.identity.process.filter(|_| node.role == Role::Datanode)?;
    let declares = |capability: Capability| handshake.capabilities.contains(&capability.into());
    let is_paced = declares(Capability::LanePace);
    let interval = match is_paced {
        true => Some(udp_renewal::interval(leader.nodes().heartbeat_interval())),
        false => leader.pacing().fixed_lane_interval(),
    };
    let offer = shared.udp_secret.filter(|_| declares(Capability::RenewalLane)).zip(interval);
    let id = rand::random();
    let started = offer.map(|(_, interval)| udp_renewal::Session { id, process, interval, sequence: 0 });
    leader.leases().start_lane_session(&node, started)?;
    let (secret, interval) = offer?;
    let named = Datagram {
        cluster: node.cluster.0,
        node: node.id.0,
        term: leader.leadership().term().0,
        session: id,
        ..Datagram::default()
    };
    let Key([key0, key1]) = secret.for_session(&named);
    let fixed_interval = (!is_paced).then_some(interval);
    session.lane = Some(LaneSession { id, fixed_interval, interval: Some(interval) });
    Some(LaneOffer { session: id, key0, key1, interval_ms: interval_ms(interval) })
}

/// Adapts a stream's UDP renewal session to the leader's pace. Returns the interval that the response must carry.
pub(super) fn refresh_pace(session: &mut StreamSession) -> Option<u32> {
    let lane = session.lane.as_mut()?;
    let wanted =
        session.leader.pacing().lane_interval_of(&session.node).map(|it| lane.fixed_interval.unwrap_or(it));
    if std::mem::replace(&mut lane.interval, wanted) == wanted {
        return None;
    }
    session.leader.leases().pace_lane_session(&session.node, lane.id, wanted);
    lane.fixed_interval.is_none().then(|| wanted.map_or(0, interval_ms))
}

fn interval_ms(interval: Duration) -> u32 {
    interval.as_millis().try_into().unwrap_or(u32::MAX)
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
                Some((listening, leader)) if leader.leadership().term().0 == request.term => {
                    leader.leases().grant_datagram(&request, listening)
                }
                // Decline explicitly. Without a reply, all nodes of a former leader would fall back to their
                // streams at once.
                _ => DatagramOutcome::Answer(Datagram { kind: Kind::Answer, lease_ms: 0, ..request }),
            };
            let answer = match answer {
                DatagramOutcome::Answer(answer) => answer,
                DatagramOutcome::Repeated => {
                    repeated += 1;
                    continue;
                }
                DatagramOutcome::Paused => {
                    declined += 1;
                    continue;
                }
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
