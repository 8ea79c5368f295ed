//! Decides which datanodes keep a copy of each region.
//!
//! A plan changes a region's list in three steps:
//!
//! 1. It removes followers from datanodes with more copies than their limit, and adds followers until enough of them
//!    can stay.
//! 2. It removes the worst follower while there are too many. A working copy is removed only once the others
//!    are warm, so a copy that moves is never missing.
//! 3. If nothing changed, it may add a better copy, which makes a later plan remove the worst one.
//!
//! A new copy goes to the datanode with the fewest copies of the region in its zone, then on its host, then the
//! fewest followers for the same leader's datanode, then the fewest copies. The third rule spreads a failover
//! over the survivors. No copy moves to restore that rule, because each promotion changes its counts.

use std::collections::{BTreeMap, BTreeSet};

use super::FollowerState;
use crate::id::{NodeId, RegionId};
use crate::placement::{Candidate, Load, Needs, is_allowed, serves};

/// Number of loading followers on a datanode from which no further copy is moved there.
const MAX_LOADING_FOR_MOVES: usize = 4;

/// A copy moves to even out the counts if its datanode has more than this percentage of the target's copies.
const UNEVEN_PERCENT: u64 = 125;

/// Maximum number of datanodes that one plan examines for better copies. It bounds the cost of a large fleet in
/// which no copy can move.
const MAX_MOVE_SEARCHES: usize = 2_000_000;

/// Whether a datanode can keep its copies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Presence {
    /// The datanode sends heartbeats, and supports followers.
    Present,
    /// The datanode is silent, impaired or shutting down. It gets its copies back when it returns.
    Absent,
    /// The datanode has been absent for so long that its copies are replaced.
    Expired,
    /// The datanode's program does not support followers.
    Unsupported,
}

/// A datanode, as input to the plan.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Host {
    /// The datanode's labels, weight and placement state.
    pub candidate: Candidate,
    /// Whether the datanode can keep its copies.
    pub presence: Presence,
    /// Whether an operator is draining the datanode, so that its copies are replaced.
    pub is_drained: bool,
    /// Whether the datanode takes part in balancing, so that copies may move there to even out the counts.
    pub is_balanced: bool,
}

impl Host {
    /// Creates a datanode that is neither drained nor balanced.
    pub fn new(candidate: Candidate, presence: Presence) -> Host {
        Host { candidate, presence, is_drained: false, is_balanced: false }
    }
}

/// A region that has a list of copies, or needs one.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Copies<'a> {
    /// Id of the region.
    pub region: RegionId,
    /// The datanode in the region's route.
    pub leader: NodeId,
    /// The region's requirements. A region whose storage is unknown gets no followers.
    pub needs: Needs<'a>,
    /// Wanted number of followers.
    pub wanted: u32,
    /// The stored list, with the state that each datanode's present process has reported.
    pub listed: Vec<(NodeId, Option<FollowerState>)>,
    /// Whether a procedure or failover works on the region, so that its list must not change.
    pub is_claimed: bool,
    /// Like [`Options::is_held`], for the brake of the region's pool.
    pub is_held: bool,
    /// A datanode that the region is about to move to. It is added to the list, and no copy is removed.
    pub target: Option<NodeId>,
    /// Datanodes on which a copy of this region failed recently.
    pub avoided: Vec<NodeId>,
}

impl<'a> Copies<'a> {
    /// Creates an unclaimed region with an empty list.
    pub fn new(region: RegionId, leader: NodeId, needs: Needs<'a>, wanted: u32) -> Copies<'a> {
        let (listed, avoided) = (Vec::new(), Vec::new());
        Copies {
            region,
            leader,
            needs,
            wanted,
            listed,
            is_claimed: false,
            is_held: false,
            target: None,
            avoided,
        }
    }
}

/// The limits of one plan.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Options {
    /// Whether the failover brake or maintenance holds. Only a drain replaces copies then.
    pub is_held: bool,
    /// Maximum number of lists that the plan changes.
    pub max_changes: usize,
}

impl Default for Options {
    fn default() -> Options {
        Options { is_held: false, max_changes: usize::MAX }
    }
}

/// The wanted followers by state, before the plan's changes. Surplus copies do not count.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct Census {
    /// Number of followers that the settings ask for.
    pub wanted: usize,
    /// Number of warm followers.
    pub warm: usize,
    /// Number of followers on present datanodes that are loading, or not reported yet.
    pub loading: usize,
    /// Number of failed followers.
    pub failed: usize,
    /// Number of followers on absent datanodes.
    pub absent: usize,
    /// Number of followers for which no datanode is eligible.
    pub unplaced: usize,
}

impl std::ops::AddAssign for Census {
    fn add_assign(&mut self, other: Census) {
        self.wanted += other.wanted;
        self.warm += other.warm;
        self.loading += other.loading;
        self.failed += other.failed;
        self.absent += other.absent;
        self.unplaced += other.unplaced;
    }
}

/// The result of [`plan`].
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct Plan {
    /// The new list of each region whose list changes. An empty list deletes the record.
    pub changes: Vec<(RegionId, Vec<NodeId>)>,
    /// The failed copies that the changes remove.
    pub abandoned: Vec<(RegionId, NodeId)>,
    /// For each drained datanode, the number of its copies for which no other datanode is eligible.
    pub stranded: BTreeMap<NodeId, usize>,
    /// The state of the wanted followers.
    pub census: Census,
}

/// Plans the lists of the regions of one cluster. `hosts` must be sorted by id.
pub fn plan(hosts: &[Host], regions: &[Copies<'_>], options: &Options) -> Plan {
    let mut planner = Planner::new(hosts, regions, options);
    for region in regions {
        planner.count(region);
        if !region.is_claimed && planner.plan.changes.len() < options.max_changes {
            planner.plan_region(region);
        }
    }
    planner.plan
}

/// The prospects of a listed follower, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Standing {
    /// The copy stays.
    Staying,
    /// The copy stays, but its datanode is away.
    Away,
    /// The copy works, and is closed once its replacement is warm.
    Retiring,
    /// The copy is of no use now, and is dropped as soon as it has a replacement.
    Broken,
    /// The datanode cannot have the copy.
    Invalid,
}

/// A listed follower during the planning of its region.
#[derive(Clone, Copy)]
struct Follower {
    node: NodeId,
    /// Index of the datanode. `None` if it was removed from the cluster.
    host: Option<usize>,
    state: Option<FollowerState>,
    standing: Standing,
}

impl Follower {
    fn is_warm(&self) -> bool {
        self.state == Some(FollowerState::Warm)
    }
}

/// The datanodes that are eligible for the regions with equal requirements.
struct Pool {
    hosts: Vec<usize>,
    /// Number of different zones and machines among them.
    domains: (usize, usize),
    /// The lowest load of a balanced datanode after one more copy.
    lowest_load: Option<Load>,
}

/// The storage, the group and whether the regions have key ranges. A keyspace's zones follow from its group.
type PoolKey<'a> = (&'a str, &'a str, bool);

struct Planner<'a> {
    hosts: &'a [Host],
    options: &'a Options,
    /// Number of regions that each datanode leads or follows.
    copies: Vec<usize>,
    /// Number of followers on each datanode that are not warm yet.
    loading: Vec<usize>,
    /// Number of followers by the leader's datanode, and the index of their own.
    pairs: BTreeMap<(NodeId, usize), usize>,
    pools: BTreeMap<PoolKey<'a>, Pool>,
    move_searches: usize,
    plan: Plan,
}

impl<'a> Planner<'a> {
    fn new(hosts: &'a [Host], regions: &[Copies<'a>], options: &'a Options) -> Planner<'a> {
        let mut planner = Planner {
            hosts,
            options,
            copies: hosts.iter().map(|host| host.candidate.regions).collect(),
            loading: vec![0; hosts.len()],
            pairs: BTreeMap::new(),
            pools: BTreeMap::new(),
            move_searches: 0,
            plan: Plan::default(),
        };
        for region in regions {
            for follower in planner.followers(region) {
                planner.tally(region, &follower, 1);
            }
        }
        planner
    }

    fn index_of(&self, node: NodeId) -> Option<usize> {
        self.hosts.binary_search_by_key(&node, |host| host.candidate.node).ok()
    }

    /// Returns a region's listed followers, without repetitions.
    fn followers(&self, region: &Copies<'_>) -> Vec<Follower> {
        let mut followers: Vec<Follower> = Vec::with_capacity(region.listed.len());
        for &(node, state) in &region.listed {
            if node != region.leader && followers.iter().all(|other| other.node != node) {
                let host = self.index_of(node);
                let standing = self.standing(region, host.map(|index| &self.hosts[index]), state);
                followers.push(Follower { node, host, state, standing });
            }
        }
        followers
    }

    fn is_held(&self, region: &Copies<'_>) -> bool {
        self.options.is_held || region.is_held
    }

    fn standing(&self, region: &Copies<'_>, host: Option<&Host>, state: Option<FollowerState>) -> Standing {
        let unless_held = |standing| if self.is_held(region) { Standing::Away } else { standing };
        let Some(Host { candidate, presence, is_drained, .. }) = host else {
            return unless_held(Standing::Invalid);
        };
        let Needs { storage, group, zones, .. } = region.needs;
        let is_allowed = is_allowed(zones, &candidate.zone) && serves(&candidate.keyspaces, group);
        match presence {
            Presence::Unsupported => unless_held(Standing::Invalid),
            _ if candidate.storage != storage => unless_held(Standing::Invalid),
            Presence::Present if *is_drained => Standing::Retiring,
            _ if *is_drained => Standing::Broken,
            Presence::Expired => unless_held(Standing::Broken),
            Presence::Absent => Standing::Away,
            Presence::Present if state == Some(FollowerState::Failed) => unless_held(Standing::Broken),
            Presence::Present if !is_allowed && !self.is_held(region) => Standing::Retiring,
            Presence::Present => Standing::Staying,
        }
    }

    /// Adds a follower to the counts of its datanode, or removes it from them.
    fn tally(&mut self, region: &Copies<'_>, follower: &Follower, sign: isize) {
        let Some(index) = follower.host else { return };
        let pair = self.pairs.entry((region.leader, index)).or_default();
        let loading = (!follower.is_warm()).then(|| &mut self.loading[index]);
        for count in [pair, &mut self.copies[index]].into_iter().chain(loading) {
            *count = count.saturating_add_signed(sign);
        }
    }

    /// Adds a region's best followers to the census.
    fn count(&mut self, region: &Copies<'_>) {
        let rank =
            |follower: &Follower| match (follower.host.map(|it| self.hosts[it].presence), follower.state) {
                (_, Some(FollowerState::Warm)) => 0,
                (_, Some(FollowerState::Failed)) => 2,
                (Some(Presence::Present), _) => 1,
                _ => 3,
            };
        let mut ranks: Vec<usize> = self.followers(region).iter().map(rank).collect();
        ranks.sort_unstable();
        let census = &mut self.plan.census;
        census.wanted += region.wanted as usize;
        for rank in ranks.into_iter().take(region.wanted as usize) {
            *[&mut census.warm, &mut census.loading, &mut census.failed, &mut census.absent][rank] += 1;
        }
    }

    fn plan_region(&mut self, region: &Copies<'a>) {
        let mut followers = self.followers(region);
        if region.wanted == 0 {
            followers.iter().for_each(|follower| self.tally(region, follower, -1));
            return self.plan.changes.push((region.region, Vec::new()));
        }
        self.evict(region, &mut followers);
        let is_complete = self.fill(region, &mut followers);
        if region.target.is_none() {
            self.trim(region, &mut followers);
        }
        let nodes = |followers: &[Follower]| -> Vec<NodeId> {
            let all: BTreeSet<NodeId> = followers.iter().map(|it| it.node).chain([region.leader]).collect();
            all.into_iter().collect()
        };
        let is_stored = |nodes: &[NodeId]| {
            nodes.len() == region.listed.len()
                && nodes.iter().all(|node| region.listed.iter().any(|it| it.0 == *node))
        };
        let is_steady = followers.len() == region.wanted as usize
            && followers.iter().all(|it| it.is_warm() && it.standing == Standing::Staying);
        if is_steady && region.target.is_none() && !self.is_held(region) && is_stored(&nodes(&followers)) {
            self.improve(region, &mut followers);
        }
        let present = followers.iter().filter(|it| it.standing != Standing::Away).count();
        if !is_complete && present <= region.wanted as usize {
            for follower in followers.iter().filter(|it| it.host.is_some_and(|it| self.hosts[it].is_drained))
            {
                *self.plan.stranded.entry(follower.node).or_default() += 1;
            }
        }
        let nodes = nodes(&followers);
        if !is_stored(&nodes) {
            self.plan.changes.push((region.region, nodes));
        }
    }

    /// Removes the followers on datanodes that exceed their limit, as after a failover of regions without a copy there.
    fn evict(&mut self, region: &Copies<'_>, followers: &mut Vec<Follower>) {
        followers.retain(|follower| {
            let is_kept = self.is_held(region)
                || region.target == Some(follower.node)
                || follower.host.is_none_or(|index| self.fits(index, 0));
            if !is_kept {
                self.tally(region, follower, -1);
            }
            is_kept
        });
    }

    /// Returns whether a datanode's limit allows `added` more copies. Within the limit, each follower can be promoted.
    fn fits(&self, index: usize, added: usize) -> bool {
        let limit = self.hosts[index].candidate.max_regions;
        limit == 0 || self.copies[index] + added <= limit
    }

    /// Adds the region's target, and then followers until enough of them stay. Returns `false` if no datanode is
    /// eligible for one.
    fn fill(&mut self, region: &Copies<'a>, followers: &mut Vec<Follower>) -> bool {
        let is_new = |node: &NodeId| *node != region.leader && followers.iter().all(|it| it.node != *node);
        let target = region.target.filter(is_new).and_then(|node| self.index_of(node));
        if let Some(target) = target.filter(|index| self.pool(region).hosts.contains(index)) {
            self.add(region, followers, target);
        }
        // An absent copy never becomes warm, so it replaces no copy that is about to be closed.
        let is_replacing = followers.iter().any(|it| it.standing == Standing::Retiring);
        let worst_counted = if is_replacing { Standing::Staying } else { Standing::Away };
        while followers.iter().filter(|it| it.standing <= worst_counted).count() < region.wanted as usize {
            let others = self.staying_hosts(region, followers, None);
            let Some(best) = self.best_host(region, followers, &others, |_, _| true) else {
                self.plan.census.unplaced += (region.wanted as usize).saturating_sub(followers.len());
                return false;
            };
            self.add(region, followers, best);
        }
        true
    }

    fn add(&mut self, region: &Copies<'_>, followers: &mut Vec<Follower>, index: usize) {
        let node = self.hosts[index].candidate.node;
        let added = Follower { node, host: Some(index), state: None, standing: Standing::Staying };
        self.tally(region, &added, 1);
        followers.push(added);
    }

    /// Removes invalid copies, and then the worst ones while there are too many.
    fn trim(&mut self, region: &Copies<'_>, followers: &mut Vec<Follower>) {
        loop {
            let rank = |place: &usize| {
                let follower = &followers[*place];
                let others = self.staying_hosts(region, followers, Some(follower.node));
                let fit = follower.host.map(|index| (self.overlap(index, &others), self.load(index, 0)));
                (follower.standing, fit, follower.node)
            };
            let Some(place) = (0..followers.len()).max_by_key(rank) else { return };
            let worst = followers[place];
            let others = || followers.iter().filter(|it| it.node != worst.node);
            let is_replaced = others().any(Follower::is_warm)
                && others().all(|it| it.is_warm() || it.standing != Standing::Staying);
            // A loaded copy also reports `loading` for a moment after each change of epoch.
            let is_working =
                worst.is_warm() || matches!(worst.standing, Standing::Staying | Standing::Retiring);
            let is_surplus = followers.len() > region.wanted as usize && (is_replaced || !is_working);
            if worst.standing != Standing::Invalid && !is_surplus {
                return;
            }
            followers.remove(place);
            self.tally(region, &worst, -1);
            if worst.state == Some(FollowerState::Failed) {
                self.plan.abandoned.push((region.region, worst.node));
            }
        }
    }

    /// Adds a copy that shares fewer zones or machines than one of the followers, or that evens out the counts.
    fn improve(&mut self, region: &Copies<'a>, followers: &mut Vec<Follower>) {
        let all = self.staying_hosts(region, followers, None);
        let (zones, machines) = self.domains(&all);
        let pool = self.pool(region);
        let can_spread = zones < all.len().min(pool.domains.0) || machines < all.len().min(pool.domains.1);
        let (lowest_load, searches) = (pool.lowest_load, pool.hosts.len());
        let is_uneven =
            |from: Load, to: Load| from.0.saturating_mul(100) > to.0.saturating_mul(UNEVEN_PERCENT);
        for (node, index) in followers.iter().filter_map(|it| Some((it.node, it.host?))).collect::<Vec<_>>() {
            let load = self.load(index, 0);
            let can_even = lowest_load.is_some_and(|lowest| is_uneven(load, lowest));
            if (!can_spread && !can_even) || self.move_searches > MAX_MOVE_SEARCHES {
                continue;
            }
            self.move_searches += searches;
            let others = self.staying_hosts(region, followers, Some(node));
            let overlap = self.overlap(index, &others);
            let is_better = |planner: &Self, to: usize| {
                let (then, host) = (planner.overlap(to, &others), &planner.hosts[to]);
                let evens = host.is_balanced && is_uneven(load, planner.load(to, 1));
                planner.loading[to] < MAX_LOADING_FOR_MOVES && (then < overlap || (then == overlap && evens))
            };
            if let Some(better) = self.best_host(region, followers, &others, is_better) {
                // The old copy is about to go, so the next region must not move for the same reason.
                self.copies[index] = self.copies[index].saturating_sub(1);
                return self.add(region, followers, better);
            }
        }
    }

    /// Returns the best eligible datanode for a new copy beside those on `others`.
    fn best_host(
        &mut self,
        region: &Copies<'a>,
        followers: &[Follower],
        others: &[usize],
        is_wanted: impl Fn(&Self, usize) -> bool,
    ) -> Option<usize> {
        self.pool(region);
        let is_free = |index: &usize| {
            let node = self.hosts[*index].candidate.node;
            node != region.leader
                && followers.iter().all(|it| it.node != node)
                && !region.avoided.contains(&node)
                && self.fits(*index, self.hosts[*index].candidate.incoming + 1)
                && is_wanted(self, *index)
        };
        let score = |index: &usize| {
            let pair = self.pairs.get(&(region.leader, *index)).copied().unwrap_or(0);
            let pair = Load::halfway_to_next(pair, self.hosts[*index].candidate.weight);
            (self.overlap(*index, others), pair, self.load(*index, 1), *index)
        };
        self.pools.get(&pool_key(region))?.hosts.iter().copied().filter(is_free).min_by_key(score)
    }

    /// Returns the datanodes of the leader and of the followers that stay, without `except`.
    fn staying_hosts(
        &self,
        region: &Copies<'_>,
        followers: &[Follower],
        except: Option<NodeId>,
    ) -> Vec<usize> {
        let staying = followers.iter().filter(|it| it.standing <= Standing::Away && Some(it.node) != except);
        staying.filter_map(|it| it.host).chain(self.index_of(region.leader)).collect()
    }

    /// Returns how many of `others` are in a datanode's zone, and on its machine.
    fn overlap(&self, index: usize, others: &[usize]) -> (usize, usize) {
        let own = &self.hosts[index].candidate;
        let others = || others.iter().map(|other| &self.hosts[*other].candidate);
        let on_machine = others().filter(|other| !own.host.is_empty() && other.host == own.host);
        (others().filter(|other| other.zone == own.zone).count(), on_machine.count())
    }

    /// Returns the load that ranks a datanode's last copy, after `added` more copies.
    fn load(&self, index: usize, added: usize) -> Load {
        let before_last = (self.copies[index] + added).saturating_sub(1);
        Load::halfway_to_next(before_last, self.hosts[index].candidate.weight)
    }

    /// Returns the number of different zones and machines of these datanodes.
    fn domains(&self, hosts: &[usize]) -> (usize, usize) {
        let candidates = || hosts.iter().map(|index| &self.hosts[*index].candidate);
        let zones: BTreeSet<&str> = candidates().map(|it| it.zone.as_str()).collect();
        let machines: BTreeSet<_> =
            candidates().map(|it| (it.host.as_str(), it.host.is_empty().then_some(it.node))).collect();
        (zones.len(), machines.len())
    }

    fn pool(&mut self, region: &Copies<'a>) -> &Pool {
        let key = pool_key(region);
        if !self.pools.contains_key(&key) {
            let is_eligible = |index: &usize| {
                let Host { candidate, presence, .. } = &self.hosts[*index];
                *presence == Presence::Present
                    && !candidate.storage.is_empty()
                    && candidate.storage == region.needs.storage
                    && candidate.exclusion_for(None, region.needs).is_none()
            };
            let hosts: Vec<usize> = (0..self.hosts.len()).filter(is_eligible).collect();
            let balanced = hosts.iter().filter(|index| self.hosts[**index].is_balanced);
            let lowest_load = balanced.map(|index| self.load(*index, 1)).min();
            self.pools.insert(key, Pool { domains: self.domains(&hosts), hosts, lowest_load });
        }
        &self.pools[&key]
    }
}

fn pool_key<'a>(region: &Copies<'a>) -> PoolKey<'a> {
    (region.needs.storage, region.needs.group, region.needs.range)
}

#[cfg(test)]
mod tests;
