//! The one table of which procedure or failover works on which region or datanode.
//!
//! The core's [`Running`] has the exclusion rules and the limits. This table adds clusters, owners with
//! several claims, and the number of regions on their way to and from each datanode.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metasrv_core::id::{ClusterId, NodeId, NodeKey, RegionId};
use metasrv_core::procedure::{self as rules, Gap, InFlight, Kind, Limits, ProcedureId, Refusal, Running};
use metasrv_core::time::BootTime;

/// The first id that the table makes up for failovers and for further claims of one owner. Procedure ids
/// start with their term, and never get this high.
const FIRST_INTERNAL_ID: u64 = 1 << 63;

/// One region or datanode that a procedure or failover works on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Claim {
    pub cluster: ClusterId,
    /// The claim as the core's rules see it.
    pub work: InFlight,
    /// Set while the region still counts as its source's and is expected at the target.
    pub transfer: Option<Transfer>,
}

/// A region on its way to another datanode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Transfer {
    pub region: RegionId,
    /// The source of a migration. `None` for a failover, whose source takes no part.
    pub from: Option<NodeId>,
    pub to: NodeId,
}

impl Claim {
    /// Returns an exclusive claim on a region's route that counts against no datanode's limits.
    pub fn route(cluster: ClusterId, kind: Kind, region: RegionId) -> Claim {
        let work = InFlight { kind, claim: rules::Claim::Route(region), nodes: Vec::new(), in_gap: false };
        Claim { cluster, work, transfer: None }
    }
}

/// All current claims.
#[derive(Default)]
pub struct Claims {
    /// Datanode ids are unique only within a cluster, so the rules apply per cluster.
    clusters: BTreeMap<ClusterId, Running>,
    /// The claims of each owner, with the id that each has in [`Running`].
    by_owner: BTreeMap<ProcedureId, Vec<(ProcedureId, Claim)>>,
    /// The owner of each claim that has an internal id although it belongs to a procedure.
    owners: BTreeMap<ProcedureId, ProcedureId>,
    /// The owners that `metactl procedure list` shows.
    listed: BTreeSet<ProcedureId>,
    incoming: BTreeMap<NodeKey, usize>,
    outgoing: BTreeMap<NodeKey, usize>,
    draining: BTreeMap<NodeKey, usize>,
    limits: Limits,
    internal_ids: u64,
    capacity_version: u64,
}

impl Claims {
    /// Checks that new work with these claims may start.
    ///
    /// # Errors
    /// A region or datanode is claimed already, or a limit is reached.
    pub fn admit(&self, claims: &[Claim]) -> Result<(), Refusal> {
        let empty = Running::default();
        let admit = |claim: &Claim| {
            self.clusters.get(&claim.cluster).unwrap_or(&empty).admits(&claim.work, &self.limits)
        };
        claims.iter().try_for_each(admit).map_err(|refusal| match refusal {
            Refusal::RegionBusy(id) => Refusal::RegionBusy(self.owner(id)),
            other => other,
        })
    }

    /// Replaces the claims of `owner`. Checks nothing, because stored work continues whatever the limits are.
    pub fn set(&mut self, owner: ProcedureId, claims: Vec<Claim>) {
        let previous = self.by_owner.remove(&owner).unwrap_or_default();
        // The first claim is replaced in place. Removing it would reset the raised limits of its datanodes.
        for (index, (id, claim)) in previous.iter().enumerate() {
            self.tally(claim, false);
            if index > 0 || claims.first().is_none_or(|first| first.cluster != claim.cluster) {
                self.owners.remove(id);
                self.running_mut(claim.cluster).remove(*id);
            }
        }
        let mut entries = Vec::with_capacity(claims.len());
        for claim in claims {
            let id = if entries.is_empty() { owner } else { self.new_internal_id() };
            if id != owner {
                self.owners.insert(id, owner);
            }
            self.tally(&claim, true);
            self.running_mut(claim.cluster).insert(id, claim.work.clone());
            entries.push((id, claim));
        }
        if !entries.is_empty() {
            self.by_owner.insert(owner, entries);
        }
    }

    /// Claims a region for a failover to `to`. Returns the owner id to release it with.
    pub fn claim_failover(&mut self, region: RegionId, to: NodeKey) -> ProcedureId {
        let transfer = Some(Transfer { region, from: None, to: to.id });
        let owner = self.new_internal_id();
        self.set(owner, vec![Claim { transfer, ..Claim::route(to.cluster, Kind::Failover, region) }]);
        owner
    }

    /// Records that operators can list and cancel `owner`, until it is released.
    pub fn mark_listed(&mut self, owner: ProcedureId) {
        self.listed.insert(owner);
    }

    /// Releases all claims of `owner`.
    pub fn release(&mut self, owner: ProcedureId) {
        let is_migration = |(_, claim): &(ProcedureId, Claim)| claim.work.kind == Kind::Migration;
        // Only a migration counts against the limits. Planning every drain after each split would be wasted.
        if self.by_owner.get(&owner).is_some_and(|claims| claims.iter().any(is_migration)) {
            self.bump_capacity_version();
        }
        self.listed.remove(&owner);
        self.set(owner, Vec::new());
    }

    /// Makes drains plan again at once.
    pub fn bump_capacity_version(&mut self) {
        self.capacity_version = self.capacity_version.wrapping_add(1);
    }

    /// Returns a number that changes whenever refused work may have become possible.
    pub fn capacity_version(&self) -> u64 {
        self.capacity_version
    }

    /// Returns whether a failover of the region may start. The clean-up after a migration does not prevent
    /// one.
    pub fn admits_failover(&self, cluster: ClusterId, region: RegionId) -> bool {
        self.admit(&[Claim::route(cluster, Kind::Failover, region)]).is_ok()
    }

    /// Returns the procedure that works on the region, including one that only cleans up. Splits, merges and failovers
    /// are left out, because operators cannot list or cancel them.
    pub fn procedure_on(&self, region: RegionId) -> Option<ProcedureId> {
        self.on_region(region).map(|(id, _)| self.owner(id)).find(|owner| self.listed.contains(owner))
    }

    /// Returns whether work of this kind has claimed the region.
    pub fn has(&self, kind: Kind, region: RegionId) -> bool {
        self.on_region(region).any(|(_, work)| work.kind == kind)
    }

    /// Returns all claimed regions.
    pub fn regions(&self) -> BTreeSet<RegionId> {
        self.clusters.values().flat_map(Running::regions).collect()
    }

    /// Returns the number of claims of this kind in all clusters.
    pub fn count(&self, kind: Kind) -> usize {
        self.clusters.values().map(|running| running.count(kind)).sum()
    }

    /// Returns the number of regions that migrations and failovers are moving to the datanode.
    pub fn incoming(&self, node: &NodeKey) -> usize {
        self.incoming.get(node).copied().unwrap_or_default()
    }

    /// Returns the number of regions that migrations are moving away from the datanode.
    pub fn outgoing(&self, node: &NodeKey) -> usize {
        self.outgoing.get(node).copied().unwrap_or_default()
    }

    /// Returns whether the datanode is being drained.
    pub fn is_draining(&self, node: &NodeKey) -> bool {
        self.draining.contains_key(node)
    }

    /// Returns whether any datanode of the cluster is being drained.
    pub fn has_drain(&self, cluster: ClusterId) -> bool {
        self.draining.keys().any(|node| node.cluster == cluster)
    }

    /// Returns the regions of a cluster that are on their way to another datanode.
    pub fn transfers(&self, cluster: ClusterId) -> impl Iterator<Item = Transfer> {
        let claims = self.by_owner.values().flatten().map(|(_, claim)| claim);
        claims.filter(move |claim| claim.cluster == cluster).filter_map(|claim| claim.transfer)
    }

    /// Returns the limits on concurrent procedures.
    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Returns the core's table for one cluster, or `None` if nothing was ever claimed there.
    pub fn running(&self, cluster: ClusterId) -> Option<&Running> {
        self.clusters.get(&cluster)
    }

    /// Returns the time from which one more migration between these datanodes may stop its writer. `None`:
    /// not before another region has its writer back.
    pub fn next_gap(&self, cluster: ClusterId, nodes: &[NodeId]) -> Option<BootTime> {
        self.running(cluster).map_or(Some(BootTime::ZERO), |running| running.next_gap(nodes, &self.limits))
    }

    /// Records that a migrating region has a writer again. Its datanodes then rest before the next one stops.
    pub fn end_gap(&mut self, cluster: ClusterId, nodes: &[NodeId], gap: Gap, now: BootTime) {
        self.running_mut(cluster).gap_ended(nodes, gap, now);
    }

    /// Records how long these datanodes wait for their storage to open a region. Slow opens raise their
    /// limits.
    pub fn record_open_time(&mut self, cluster: ClusterId, nodes: &[NodeId], open_time: Duration) {
        if self.running_mut(cluster).note_open_time(nodes, open_time) {
            self.bump_capacity_version();
        }
    }

    fn on_region(&self, region: RegionId) -> impl Iterator<Item = (ProcedureId, &InFlight)> {
        self.clusters.values().flat_map(move |running| running.for_region(region))
    }

    fn owner(&self, id: ProcedureId) -> ProcedureId {
        self.owners.get(&id).copied().unwrap_or(id)
    }

    fn running_mut(&mut self, cluster: ClusterId) -> &mut Running {
        self.clusters.entry(cluster).or_default()
    }

    fn new_internal_id(&mut self) -> ProcedureId {
        self.internal_ids = self.internal_ids.wrapping_add(1);
        ProcedureId(FIRST_INTERNAL_ID | self.internal_ids)
    }

    /// Adds a claim to the counts per datanode, or removes it from them.
    fn tally(&mut self, claim: &Claim, add: bool) {
        let adjust = |counts: &mut BTreeMap<NodeKey, usize>, node: NodeId| {
            let key = NodeKey::datanode(claim.cluster, node);
            let count = counts.entry(key).or_default();
            *count = if add { count.saturating_add(1) } else { count.saturating_sub(1) };
            if *count == 0 {
                counts.remove(&key);
            }
        };
        if let Some(Transfer { from, to, .. }) = claim.transfer {
            adjust(&mut self.incoming, to);
            if let Some(from) = from {
                adjust(&mut self.outgoing, from);
            }
        }
        if let rules::Claim::Node(node) = claim.work.claim {
            adjust(&mut self.draining, node);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId(0);
    const REGION: RegionId = RegionId(7);
    const OWNER: ProcedureId = ProcedureId(1);

    fn node(id: u64) -> NodeKey {
        NodeKey::datanode(CLUSTER, NodeId(id))
    }

    fn migration(claim: rules::Claim, is_on_its_way: bool) -> Claim {
        let work =
            InFlight { kind: Kind::Migration, claim, nodes: vec![NodeId(1), NodeId(2)], in_gap: false };
        let transfer = Transfer { region: REGION, from: Some(NodeId(1)), to: NodeId(2) };
        Claim { cluster: CLUSTER, work, transfer: is_on_its_way.then_some(transfer) }
    }

    #[test]
    fn a_failover_may_overlap_only_the_clean_up_of_a_migration() {
        let mut claims = Claims::default();
        claims.set(OWNER, vec![migration(rules::Claim::Route(REGION), true)]);
        assert!(!claims.admits_failover(CLUSTER, REGION));
        assert_eq!((claims.outgoing(&node(1)), claims.incoming(&node(2))), (1, 1));

        claims.set(OWNER, vec![migration(rules::Claim::Remains(REGION), false)]);
        assert!(claims.admits_failover(CLUSTER, REGION));
        assert_eq!((claims.outgoing(&node(1)), claims.incoming(&node(2))), (0, 0));

        let failover = claims.claim_failover(REGION, node(3));
        claims.mark_listed(OWNER);
        assert_eq!(claims.procedure_on(REGION), Some(OWNER));
        claims.release(OWNER);
        assert_eq!((claims.procedure_on(REGION), claims.incoming(&node(3))), (None, 1));
        assert!(!claims.admits_failover(CLUSTER, REGION));
        assert!(claims.admit(&[migration(rules::Claim::Route(REGION), true)]).is_err());

        claims.release(failover);
        assert!(claims.regions().is_empty() && claims.incoming.is_empty() && claims.by_owner.is_empty());
    }

    #[test]
    fn every_region_of_a_merge_names_the_same_owner() {
        let mut claims = Claims::default();
        let both = [REGION, RegionId(8)].map(|region| Claim::route(CLUSTER, Kind::Range, region));
        claims.set(OWNER, both.to_vec());
        assert!(claims.has(Kind::Range, RegionId(8)));
        assert_eq!(claims.procedure_on(RegionId(8)), None, "the owner is not listed");
        claims.mark_listed(OWNER);
        assert_eq!(claims.procedure_on(RegionId(8)), Some(OWNER));
        assert_eq!(claims.admit(&both[1..]), Err(Refusal::RegionBusy(OWNER)));
        let version = claims.capacity_version();
        claims.release(OWNER);
        assert!(claims.regions().is_empty() && claims.owners.is_empty());
        assert_eq!(claims.capacity_version(), version, "only the end of a migration makes drains plan again");
    }

    #[test]
    fn updating_a_claim_keeps_the_raised_limits_of_its_datanodes() {
        let mut claims = Claims::default();
        let mut claim = migration(rules::Claim::Route(REGION), true);
        claims.set(OWNER, vec![claim.clone()]);
        claims.record_open_time(CLUSTER, &claim.work.nodes, Duration::from_millis(100));
        claim.work.in_gap = true;
        claims.set(OWNER, vec![claim.clone()]);
        assert!(claims.next_gap(CLUSTER, &claim.work.nodes).is_some(), "a slow storage allows a second gap");
    }
}
