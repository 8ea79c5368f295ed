//! Determines the writer status of each region, as input for [`metasrv_core::health_verdict`]. Counting takes one
//! step per datanode, plus one per region that was not renewed together with the rest of its datanode's
//! regions.

use metasrv_core::detector::Health;
use metasrv_core::health_verdict::{Contact, LeaseStatus, OPEN_TIMEOUT, Writer, WriterCounts};
use metasrv_core::id::RegionId;
use metasrv_core::time::BootTime;

use super::leader::Leader;
use super::node_state::{Node, ProbeState};

impl Leader {
    /// Returns the connection status of a datanode's recorded process.
    pub fn contact(&self, node: &Node, now: BootTime) -> Contact {
        let is_lost =
            || matches!(self.nodes.health(node, &self.nodes.silence_clock(), now), Health::Lost { .. });
        if node.is_dead() || matches!(node.port, ProbeState::Refusing(_)) {
            Contact::Ended
        } else if node.heartbeats.is_some_and(|heard| heard.has_stream()) && self.nodes.is_alive(node, now) {
            Contact::Heard
        } else if node.seen_in_term || is_lost() {
            Contact::Silent
        } else {
            Contact::Awaited
        }
    }

    /// Returns the writer status of one region of this datanode.
    pub fn writer_of(&self, node: &Node, region: RegionId, now: BootTime) -> Writer {
        let standing = down_if_overdue(node, self.lease_status(node, region, now), now);
        with_doubt(
            node,
            region,
            Writer::classify(self.contact(node, now), self.may_write(node, now), standing),
        )
    }

    /// Returns the number of the datanode's regions that have a valid lease from this term.
    pub fn leased_count(&self, node: &Node, now: BootTime) -> usize {
        let unleased = self
            .regions_outside_bulk_renewal(node, now)
            .into_iter()
            .filter(|id| !self.is_leased(node, *id, now));
        node.regions.len().saturating_sub(unleased.count())
    }

    /// Adds a datanode's regions to the counts by writer status. Returns one region that has no writer, if
    /// any, and the number of regions that were examined individually.
    pub fn count_writers(
        &self,
        node: &mut Node,
        restarts: bool,
        census: &mut WriterCounts,
        now: BootTime,
    ) -> (Option<RegionId>, usize) {
        let (contact, may_write) = (self.contact(node, now), self.may_write(node, now));
        if contact != Contact::Heard {
            let writer = Writer::classify(contact, may_write, LeaseStatus::Unleased);
            census.count(writer, node.regions.len(), restarts);
            node.in_transition_since = None;
            return (node.regions.keys().next().copied().filter(|_| writer.is_missing()), 0);
        }
        let apart = self.regions_outside_bulk_renewal(node, now);
        let together = node.regions.len().saturating_sub(apart.len());
        let in_doubt =
            node.regions_in_doubt().saturating_sub(apart.iter().filter(|id| node.is_in_doubt(**id)).count());
        census.count(leased_writer(node), together.saturating_sub(in_doubt), false);
        census.count(Writer::InDoubt, in_doubt.min(together), false);
        let waits = |id: &RegionId| {
            node.regions.contains_key(id) && is_in_transition(self.lease_status(node, *id, now))
        };
        let still = node.in_transition_since.filter(|(region, _)| waits(region));
        node.in_transition_since = still.or_else(|| Some((apart.iter().copied().find(waits)?, now)));
        let mut missing = None;
        for region in &apart {
            let writer = Writer::classify(
                contact,
                may_write,
                down_if_overdue(node, self.lease_status(node, *region, now), now),
            );
            let writer = with_doubt(node, *region, writer);
            census.count(writer, 1, false);
            // A quarantine is reported in any case, so prefer a region with another fault.
            if writer.is_missing() && missing.is_none_or(|known| node.is_quarantined(known)) {
                missing = Some(*region);
            }
        }
        let doubted = node
            .listed_troubled_regions()
            .chain(node.regions.keys().copied())
            .next()
            .filter(|_| in_doubt > 0);
        (missing.filter(|id| !node.is_quarantined(*id)).or(doubted).or(missing), apart.len())
    }

    /// Returns the datanode's regions whose leases must be checked individually, because they are withheld or
    /// no valid bulk renewal covers them.
    pub fn regions_outside_bulk_renewal(&self, node: &Node, now: BootTime) -> Vec<RegionId> {
        match node.regions.granted_together() {
            Some((at, apart)) if now.since(at) < self.timing().region_lease => apart
                .union(node.regions.withheld())
                .copied()
                .filter(|id| node.regions.contains_key(id))
                .collect(),
            _ => node.regions.keys().copied().collect(),
        }
    }

    fn may_write(&self, node: &Node, now: BootTime) -> bool {
        self.leadership.fencing.is_relied_on_for(&node.storage)
            || match node.holder.last_grant() {
                Some(at) => now.since(at) < self.timing().region_lease,
                None => now < self.leadership.old_leases_expired_at(),
            }
    }

    fn lease_status(&self, node: &Node, region: RegionId, now: BootTime) -> LeaseStatus {
        let is_held = || {
            node.regions.get(&region).is_some_and(|route| route.awaits_recovery())
                && self.recovery().held.contains_key(&region)
        };
        if node.lacks_data_of(region) || node.failure(region).is_some() || is_held() {
            LeaseStatus::Down
        } else if node.regions.is_withheld(&region) {
            LeaseStatus::Moving
        } else if self.is_leased(node, region, now) {
            LeaseStatus::Leased
        } else if node.taken_over.contains_key(&region) {
            LeaseStatus::Down
        } else if node.watched.contains_key(&region) {
            LeaseStatus::Moving
        } else {
            LeaseStatus::Unleased
        }
    }
}

/// Returns `InDoubt` for a region whose requests are stuck or fail, or whose datanode is impaired, unless it has no writer.
fn with_doubt(node: &Node, region: RegionId, writer: Writer) -> Writer {
    match writer {
        Writer::None => writer,
        _ if node.is_in_doubt(region) => Writer::InDoubt,
        Writer::Confirmed => leased_writer(node),
        _ => writer,
    }
}

/// Returns the state of a region with a lease. A sidecar is confirmed only while a call of its application succeeds, or a
/// restart would hide a lasting fault for some seconds.
fn leased_writer(node: &Node) -> Writer {
    if node.write_health.vitals.calls().is_none_or(|calls| calls.succeed()) {
        Writer::Confirmed
    } else {
        Writer::Opening
    }
}

fn is_in_transition(standing: LeaseStatus) -> bool {
    matches!(standing, LeaseStatus::Unleased | LeaseStatus::Moving)
}

/// Returns `Down` for a region that has been opening or moving for too long, and the given status otherwise.
fn down_if_overdue(node: &Node, standing: LeaseStatus, now: BootTime) -> LeaseStatus {
    let is_late = node.in_transition_since.is_some_and(|(_, since)| now.since(since) >= OPEN_TIMEOUT);
    if is_late && is_in_transition(standing) { LeaseStatus::Down } else { standing }
}
