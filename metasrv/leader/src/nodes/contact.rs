//! Tells whether a datanode is in contact with the leader, and which of its regions have a lease.

use metasrv_core::detector::Health;
use metasrv_core::health_verdict::Contact;
use metasrv_core::id::RegionId;
use metasrv_core::incarnation::Presence;
use metasrv_core::time::BootTime;

use super::NodeTable;
use super::node::Node;
use super::port::ProbeState;

impl NodeTable {
    pub(crate) fn presence(&self, node: &Node, now: BootTime) -> Presence {
        let listening = self.silence_clock();
        match node.liveness.heartbeats() {
            Some(heard) if heard.has_stream() && self.health(node, &listening, now) == Health::Alive => {
                Presence::Serves
            }
            Some(heard) if heard.has_stream() => Presence::Silent(heard.silence(&listening, now)),
            Some(heard) => Presence::Left(heard.silence(&listening, now)),
            None => Presence::Silent(listening.elapsed(now)),
        }
    }

    /// Returns the connection status of a datanode's recorded process.
    pub fn contact(&self, node: &Node, now: BootTime) -> Contact {
        if node.is_dead() || matches!(node.liveness.port(), ProbeState::Refusing(_)) {
            Contact::Ended
        } else if node.liveness.has_stream() && self.is_alive(node, now) {
            Contact::Heard
        } else if node.liveness.is_seen() || self.is_down(node, now) {
            Contact::Silent
        } else {
            Contact::Awaited
        }
    }

    /// Returns the number of the datanode's regions that have a valid lease from this term.
    pub fn leased_count(&self, node: &Node, now: BootTime) -> usize {
        let unleased = self
            .regions_outside_bulk_renewal(node, now)
            .into_iter()
            .filter(|id| !self.is_leased(node, *id, now));
        node.regions.len().saturating_sub(unleased.count())
    }

    /// Returns the datanode's regions whose leases must be checked individually, because they are withheld or
    /// no valid bulk renewal covers them.
    pub fn regions_outside_bulk_renewal(&self, node: &Node, now: BootTime) -> Vec<RegionId> {
        match node.regions.granted_together() {
            Some((at, apart)) if self.term.leadership.lease_lengths().lasts(at, now) => apart
                .union(node.regions.withheld())
                .copied()
                .filter(|id| node.regions.contains_key(id))
                .collect(),
            _ => node.regions.keys().copied().collect(),
        }
    }

    /// Returns whether a region is writable as far as the leader knows: it has a lease and its node is alive.
    /// A dead or hung process keeps its leases until they expire, but writes nothing.
    pub fn is_writable(&self, node: &Node, region: RegionId, now: BootTime) -> bool {
        self.is_leased(node, region, now) && self.is_alive(node, now)
    }

    /// Returns whether the node holds an unexpired lease for the region from this leader.
    pub fn is_leased(&self, node: &Node, region: RegionId, now: BootTime) -> bool {
        node.regions
            .granted_at(&region)
            .is_some_and(|granted| self.term.leadership.lease_lengths().lasts(granted, now))
    }
}
