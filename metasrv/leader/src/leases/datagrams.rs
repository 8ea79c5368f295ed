//! Grants leases for UDP renewals, and keeps the pace of each datanode's session.

use std::time::Duration;

use metasrv_core::detector::SilenceClock;
use metasrv_core::digest::Digest;
use metasrv_core::id::{ClusterId, NodeId, NodeKey};
use metasrv_core::udp_renewal::Session;
use metasrv_proto::udp_renewal::{Datagram, Kind};

use super::Leases;

/// The leader's decision for a UDP renewal.
pub enum DatagramOutcome {
    /// The datanode gets this response.
    Answer(Datagram),
    /// The datagram is a duplicate, or was overtaken by a later one.
    Repeated,
    /// The datanode's renewals are paused. The lack of a response makes a datanode back off that cannot be told
    /// to pause.
    Paused,
}

impl Leases {
    /// Replaces the UDP session of a node's previous stream. Returns `None` if the node is unknown.
    pub fn start_lane_session(&self, node: &NodeKey, session: Option<Session>) -> Option<()> {
        self.nodes.get_mut(node).map(|mut entry| entry.liveness.start_session(session))
    }

    /// Sets the interval at which the session with this id renews. `None` pauses the session.
    pub fn pace_lane_session(&self, node: &NodeKey, id: u64, interval: Option<Duration>) {
        let (listening, now) = (self.nodes.silence_clock(), self.term.now());
        let Some(mut entry) = self.nodes.get_mut(node) else { return };
        let Some(session) = entry.liveness.session(id) else { return };
        session.interval = interval.unwrap_or_default();
        // Expect no datagram until the datanode has resumed at the new interval.
        entry.liveness.record_datagram(None, &listening, now);
    }

    /// Renews leases for a UDP renewal whose checksum has been verified.
    ///
    /// Like every grant, this takes the node's lock. A caller that withholds a region therefore sees all
    /// earlier grants.
    pub fn grant_datagram(&self, request: &Datagram, listening: &SilenceClock) -> DatagramOutcome {
        let declined = Datagram { kind: Kind::Answer, lease_ms: 0, ..*request };
        let node = NodeKey::datanode(ClusterId(request.cluster), NodeId(request.node));
        let Some(mut entry) = self.nodes.get_mut(&node) else { return DatagramOutcome::Answer(declined) };
        let Some(session) = entry.liveness.session(request.session) else {
            return DatagramOutcome::Answer(declined);
        };
        if !session.accepts(request.sequence) {
            return DatagramOutcome::Repeated;
        }
        let session = *session;
        if session.interval.is_zero() {
            return DatagramOutcome::Paused;
        }
        let is_free = |now: &_| !entry.process.is_held_back() && !self.fencing.is_on_hold(&entry, *now);
        let granted_at = self.grant_time(&entry, session.process).filter(is_free);
        let now = granted_at.unwrap_or_else(|| self.term.now());
        let next = (request.kind == Kind::Renewal).then_some(session.interval);
        entry.liveness.record_datagram(next, listening, now);
        let stated = Digest { sum: request.digest, count: request.count };
        if granted_at.is_none() || !entry.regions.grant_steady(&self.key, session.process, stated, now) {
            return DatagramOutcome::Answer(declined);
        }
        if stated.count > 0 {
            entry.process.record_grant(&self.key, now);
        }
        let lease_ms = u64::try_from(self.term.leadership.lease_lengths().granted().as_millis()).unwrap_or(0);
        DatagramOutcome::Answer(Datagram { revision: entry.regions.revision(), lease_ms, ..declined })
    }
}
