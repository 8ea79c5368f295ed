//! Who writes to each region: the facts for [`metasrv_core::verdict`]. To count them costs a step for each datanode, and one for each region that
//! was not renewed together with all others of its datanode.

use metasrv_core::detector::Health;
use metasrv_core::id::RegionId;
use metasrv_core::time::BootTime;
use metasrv_core::verdict::{Census, Contact, OPENS_WITHIN, Standing, Writer};

use super::{Leader, Node, Port};

impl Leader {
    /// What is heard of the process that a datanode's leases are for.
    pub fn contact(&self, node: &Node, now: BootTime) -> Contact {
        let is_lost = || matches!(self.nodes.health(node, &self.nodes.listening(), now), Health::Lost { .. });
        if node.is_dead() || matches!(node.port, Port::Refuses(_)) {
            Contact::Ended
        } else if node.heartbeats.is_some_and(|heard| heard.has_stream()) && self.nodes.is_heard(node, now) {
            Contact::Heard
        } else if node.heard || is_lost() {
            Contact::Silent
        } else {
            Contact::Awaited
        }
    }

    /// Who writes to a region of this datanode.
    pub fn writer_of(&self, node: &Node, region: RegionId, now: BootTime) -> Writer {
        let standing = overdue(node, self.standing(node, region, now), now);
        Writer::of(self.contact(node, now), self.may_write(node, now), standing)
    }

    /// How many regions of a datanode have a lease of this term.
    pub fn leased(&self, node: &Node, now: BootTime) -> usize {
        let unleased = self.regions_apart(node, now).into_iter().filter(|id| !self.is_leased(node, *id, now));
        node.regions.len().saturating_sub(unleased.count())
    }

    /// Counts the regions of a datanode. Returns one whose writer is missing, and how many were looked at one by one.
    pub fn count_writers(
        &self,
        node: &mut Node,
        restarts: bool,
        census: &mut Census,
        now: BootTime,
    ) -> (Option<RegionId>, usize) {
        let (contact, may_write) = (self.contact(node, now), self.may_write(node, now));
        if contact != Contact::Heard {
            let writer = Writer::of(contact, may_write, Standing::Unleased);
            census.count(writer, node.regions.len(), restarts);
            node.under_way_since = None;
            return (node.regions.keys().next().copied().filter(|_| writer.is_missing()), 0);
        }
        let apart = self.regions_apart(node, now);
        census.count(Writer::Confirmed, node.regions.len().saturating_sub(apart.len()), false);
        let waits =
            |id: &RegionId| node.regions.contains_key(id) && is_under_way(self.standing(node, *id, now));
        let still = node.under_way_since.filter(|(region, _)| waits(region));
        node.under_way_since = still.or_else(|| Some((apart.iter().copied().find(waits)?, now)));
        let mut missing = None;
        for region in &apart {
            let writer =
                Writer::of(contact, may_write, overdue(node, self.standing(node, *region, now), now));
            census.count(writer, 1, false);
            missing = missing.or(writer.is_missing().then_some(*region));
        }
        (missing, apart.len())
    }

    /// Regions of a datanode that may not be simply leased.
    pub fn regions_apart(&self, node: &Node, now: BootTime) -> Vec<RegionId> {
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
        self.leadership.fencing.is_relied_on()
            || match node.holder.last_grant() {
                Some(at) => now.since(at) < self.timing().region_lease,
                None => now < self.leadership.old_leases_expired_at(),
            }
    }

    fn standing(&self, node: &Node, region: RegionId, now: BootTime) -> Standing {
        let is_held = || {
            node.regions.get(&region).is_some_and(|route| route.awaits_recovery())
                && self.recovery().held.contains_key(&region)
        };
        if node.lacks_data_of(region) || node.failure(region).is_some() || is_held() {
            Standing::Down
        } else if node.regions.is_withheld(&region) {
            Standing::Moving
        } else if self.is_leased(node, region, now) {
            Standing::Leased
        } else if node.taken_over.contains_key(&region) {
            Standing::Down
        } else if node.watched.contains_key(&region) {
            Standing::Moving
        } else {
            Standing::Unleased
        }
    }
}

fn is_under_way(standing: Standing) -> bool {
    matches!(standing, Standing::Unleased | Standing::Moving)
}

/// What has been under way for too long is down.
fn overdue(node: &Node, standing: Standing, now: BootTime) -> Standing {
    let is_late = node.under_way_since.is_some_and(|(_, since)| now.since(since) >= OPENS_WITHIN);
    if is_late && is_under_way(standing) { Standing::Down } else { standing }
}
