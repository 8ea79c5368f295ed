//! Determines the writer status of each region, as input for [`metasrv_core::health_verdict`]. Counting takes one
//! step per datanode, plus one per region that was not renewed together with the rest of its datanode's
//! regions.

use metasrv_core::health_verdict::{Contact, LeaseStatus, OPEN_TIMEOUT, Writer, WriterCounts};
use metasrv_core::id::{NodeKey, RegionId};
use metasrv_core::time::BootTime;

use super::Leases;
use crate::nodes::Node;

impl Leases {
    /// Returns the writer status of one region of this datanode.
    pub fn writer_of(&self, node: &Node, region: RegionId, now: BootTime) -> Writer {
        let standing = down_if_overdue(node, self.lease_status(node, region, now), now);
        with_doubt(
            node,
            region,
            Writer::classify(self.nodes.contact(node, now), self.may_write(node, now), standing),
        )
    }

    /// Counts the regions of all datanodes by writer status, and returns the number of steps taken. Calls `found` with one
    /// region without a writer of each datanode that has any. No closure may look up a node.
    pub fn count_writers(
        &self,
        census: &mut WriterCounts,
        restarts: impl Fn(&NodeKey) -> bool,
        is_failing_over: impl Fn(RegionId) -> bool,
        mut found: impl FnMut(NodeKey, RegionId),
        now: BootTime,
    ) -> usize {
        let mut steps = 0_usize;
        for mut entry in self.nodes.iter_mut() {
            let key = *entry.key();
            entry.regions.prune_failovers(&is_failing_over);
            let (missing, examined) = self.count_writers_of(&mut entry, restarts(&key), census, now);
            missing.into_iter().for_each(|region| found(key, region));
            steps = steps.saturating_add(examined).saturating_add(1);
        }
        steps
    }

    /// Adds a datanode's regions to the counts by writer status. Returns one region that has no writer, if
    /// any, and the number of regions that were examined individually.
    fn count_writers_of(
        &self,
        node: &mut Node,
        restarts: bool,
        census: &mut WriterCounts,
        now: BootTime,
    ) -> (Option<RegionId>, usize) {
        let (contact, may_write) = (self.nodes.contact(node, now), self.may_write(node, now));
        if contact != Contact::Heard || node.process.is_held_back() {
            let status = if contact == Contact::Heard { LeaseStatus::Down } else { LeaseStatus::Unleased };
            let writer = Writer::classify(contact, may_write, status);
            census.count(writer, node.regions.len(), restarts);
            node.regions.record_transition(None, now);
            return (node.regions.keys().next().copied().filter(|_| writer.is_missing()), 0);
        }
        let apart = self.nodes.regions_outside_bulk_renewal(node, now);
        let together = node.regions.len().saturating_sub(apart.len());
        let in_doubt =
            node.regions_in_doubt().saturating_sub(apart.iter().filter(|id| node.is_in_doubt(**id)).count());
        census.count(leased_writer(node), together.saturating_sub(in_doubt), false);
        census.count(Writer::InDoubt, in_doubt.min(together), false);
        let waits = |id: &RegionId| {
            node.regions.contains_key(id) && is_in_transition(self.lease_status(node, *id, now))
        };
        let known = node.regions.in_transition().map(|(region, _)| region);
        let waiting = known.into_iter().chain(apart.iter().copied()).find(waits);
        node.regions.record_transition(waiting, now);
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
            if writer.is_missing() && missing.is_none_or(|known| node.regions.is_quarantined(known)) {
                missing = Some(*region);
            }
        }
        let doubted = node
            .listed_troubled_regions()
            .chain(node.regions.keys().copied())
            .next()
            .filter(|_| in_doubt > 0);
        (missing.filter(|id| !node.regions.is_quarantined(*id)).or(doubted).or(missing), apart.len())
    }

    fn may_write(&self, node: &Node, now: BootTime) -> bool {
        self.fencing.is_storage_fenced(node)
            || match node.process.holder().last_grant() {
                Some(at) => self.term.leadership.lease_lengths().lasts(at, now),
                None => now < self.term.leadership.old_leases_expired_at() && !node.process.is_held_back(),
            }
    }

    fn lease_status(&self, node: &Node, region: RegionId, now: BootTime) -> LeaseStatus {
        if node.regions.lacks_data_of(region)
            || node.regions.awaits_drop(region)
            || node.regions.failure(region).is_some()
            || self.recovery.is_held(node, region)
            || node.process.is_held_back()
        {
            LeaseStatus::Down
        } else if node.regions.is_withheld(&region) {
            LeaseStatus::Moving
        } else if self.nodes.is_leased(node, region, now) {
            LeaseStatus::Leased
        } else if node.regions.taken_over().contains_key(&region) {
            LeaseStatus::Down
        } else if node.regions.watched().contains_key(&region) {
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
    if node.health.vitals().calls().is_none_or(|calls| calls.succeed()) {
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
    let is_late = node.regions.in_transition().is_some_and(|(_, since)| now.since(since) >= OPEN_TIMEOUT);
    if is_late && is_in_transition(standing) { LeaseStatus::Down } else { standing }
}
