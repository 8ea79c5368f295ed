//! The working state of a plan: where each region is after the moves so far.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use super::Options;
use super::fleet::{Class, Fleet, Measure, Mobility, Node, Participation, Region};
use super::moves::{Move, MoveReason, Obstacle, Plan};

/// Number of datanodes of one kind and zone that are tried as the target for one source. The next ones would
/// differ only in their host, and trying all would make a blocked plan quadratic.
const MAX_TARGETS_PER_KIND: usize = 8;

/// A datanode with its regions.
pub(super) struct Tally<'a> {
    pub node: &'a Node<'a>,
    /// The regions that were on the datanode at the start, and are not planned to move.
    pub regions: Vec<&'a Region>,
    /// Number of regions of any measure.
    pub total: usize,
    /// Number of regions that are balanced by count.
    pub counted: usize,
    /// Number of regions that are balanced by load.
    pub weighed: usize,
    /// Sum of the measured loads.
    pub load: u64,
    slots: usize,
}

impl Tally<'_> {
    /// Returns whether the datanode may receive one more region.
    pub fn receives(&self) -> bool {
        let has_room = self.node.max_regions == 0 || self.total < self.node.max_regions;
        self.node.participation == Participation::Full && self.node.weight > 0 && has_room
    }

    fn count(&mut self, region: &Region, measure: Measure, sign: isize) {
        self.total = self.total.saturating_add_signed(sign);
        let of_measure = if measure == Measure::Count { &mut self.counted } else { &mut self.weighed };
        *of_measure = of_measure.saturating_add_signed(sign);
        self.load = if sign < 0 {
            self.load.saturating_sub(region.load)
        } else {
            self.load.saturating_add(region.load)
        };
    }
}

/// The fleet with the planned moves applied. Datanodes are addressed by their index in the fleet.
pub(super) struct Layout<'a> {
    pub fleet: &'a Fleet<'a>,
    pub options: &'a Options,
    pub nodes: Vec<Tally<'a>>,
    pub plan: Plan,
    /// Number of moves by load that the budget still allows.
    pub load_budget: u32,
    /// Whether a limit has ended the planning of the current storage.
    pub is_stopped: bool,
    /// Counted when the first move is considered, so that an even fleet does not pay for it.
    spread: OnceCell<Spread<'a>>,
}

impl<'a> Layout<'a> {
    pub fn new(fleet: &'a Fleet<'a>, options: &'a Options) -> Layout<'a> {
        let empty = |node: &'a Node<'a>| Tally {
            node,
            regions: Vec::new(),
            total: node.other_regions,
            counted: 0,
            weighed: 0,
            load: node.other_load,
            slots: node.slots,
        };
        let mut nodes: Vec<Tally<'a>> = fleet.nodes.iter().map(empty).collect();
        for region in fleet.regions {
            if let (Some(tally), Some(class)) = (nodes.get_mut(region.node), fleet.classes.get(region.class))
            {
                tally.regions.push(region);
                tally.count(region, class.measure, 1);
            }
        }
        let (plan, spread) = (Plan::default(), OnceCell::new());
        Layout { fleet, options, nodes, plan, load_budget: options.load_budget, is_stopped: false, spread }
    }

    /// Begins the planning of another storage. Busy datanodes of one storage do not delay the others.
    pub fn start_pool(&mut self) {
        self.is_stopped = false;
    }

    pub fn class(&self, region: &Region) -> &'a Class<'a> {
        &self.fleet.classes[region.class]
    }

    pub fn accepts(&self, to: usize, region: &Region) -> bool {
        (self.fleet.accepts)(to, region.class)
    }

    /// Returns whether a move would restart the application of the sidecar `to`.
    pub fn restarts(&self, to: usize, region: &Region) -> bool {
        self.nodes[to].node.remembered_regions.binary_search(&region.id).is_ok()
    }

    /// Returns whether a move keeps the region's group in as many zones and hosts.
    pub fn keeps_spread(&self, region: &Region, to: usize) -> bool {
        let Some(group) = self.class(region).group else { return true };
        let (spread, nodes) = (self.spread(), self.fleet.nodes);
        let mut domains = domains(nodes, region.node).into_iter().zip(domains(nodes, to));
        domains.all(|(from, to)| {
            from == to || spread.count(Some(group), from) > 1 || spread.count(Some(group), to) == 0
        })
    }

    /// Returns the number of regions of this region's group on a datanode. Regions without a group form one.
    pub fn group_count(&self, region: &Region, node: usize) -> usize {
        self.spread().count(self.class(region).group, Domain::Node(node))
    }

    /// Returns the reason why no move by count takes the region to this datanode, if there is one.
    pub fn obstacle(&self, region: &Region, to: usize) -> Option<Obstacle> {
        match region.mobility {
            Mobility::Fixed => Some(Obstacle::Fixed),
            Mobility::Pinned if !self.options.is_requested => Some(Obstacle::Pinned),
            _ if !self.accepts(to, region) => Some(Obstacle::NotAccepted(region.class)),
            _ if self.restarts(to, region) => Some(Obstacle::Remembered),
            _ => (!self.keeps_spread(region, to)).then_some(Obstacle::Spread),
        }
    }

    /// Adds a move to the plan. If a limit forbids the move, stops the planning of this storage and returns
    /// false. Skipping to the next move instead could pick a worse one.
    pub fn push(&mut self, region: &Region, to: usize, reason: MoveReason) -> bool {
        let from = region.node;
        let has_slots = self.nodes[from].slots > 0 && self.nodes[to].slots > 0;
        if self.is_stopped || !has_slots || self.plan.moves.len() >= self.options.max_moves {
            (self.is_stopped, self.plan.is_limited) = (true, true);
            return false;
        }
        let (class, nodes) = (self.class(region), self.fleet.nodes);
        self.spread();
        for (node, sign) in [(from, -1), (to, 1)] {
            let tally = &mut self.nodes[node];
            tally.count(region, class.measure, sign);
            tally.slots = tally.slots.saturating_sub(1);
            if let Some(spread) = self.spread.get_mut() {
                spread.add(nodes, class.group, node, sign);
            }
        }
        self.nodes[from].regions.retain(|other| other.id != region.id);
        self.plan.moves.push(Move { region: region.id, from: nodes[from].id, to: nodes[to].id, reason });
        true
    }

    fn spread(&self) -> &Spread<'a> {
        self.spread.get_or_init(|| {
            let mut spread = Spread::default();
            for (node, tally) in self.nodes.iter().enumerate() {
                let mut groups: BTreeMap<Option<usize>, isize> = BTreeMap::new();
                for region in &tally.regions {
                    *groups.entry(self.class(region).group).or_default() += 1;
                }
                for (group, count) in groups {
                    spread.add(self.fleet.nodes, group, node, count);
                }
            }
            spread
        })
    }
}

/// A set of datanodes that may fail together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Domain<'a> {
    Zone(&'a str),
    Host(&'a str),
    Node(usize),
}

/// Returns the zone and the host of a datanode.
fn domains<'a>(nodes: &'a [Node<'a>], index: usize) -> [Domain<'a>; 2] {
    let node = &nodes[index];
    [
        Domain::Zone(node.zone),
        if node.host.is_empty() { Domain::Node(index) } else { Domain::Host(node.host) },
    ]
}

/// The number of regions of each group in each zone, on each host and on each datanode.
#[derive(Default)]
struct Spread<'a>(BTreeMap<(Option<usize>, Domain<'a>), usize>);

impl<'a> Spread<'a> {
    fn count(&self, group: Option<usize>, domain: Domain<'a>) -> usize {
        self.0.get(&(group, domain)).copied().unwrap_or(0)
    }

    fn add(&mut self, nodes: &'a [Node<'a>], group: Option<usize>, node: usize, regions: isize) {
        let [zone, host] = domains(nodes, node);
        let own = Some(Domain::Node(node)).filter(|own| *own != host);
        for domain in [zone, host].into_iter().chain(own) {
            let count = self.0.entry((group, domain)).or_default();
            *count = count.saturating_add_signed(regions);
        }
    }
}

/// The datanodes that may receive a region, ranked by a key. A lower key is a better target.
#[derive(Default)]
pub(super) struct Targets<'a> {
    by_kind: BTreeMap<(usize, &'a str), BTreeSet<(u64, usize)>>,
    keys: BTreeMap<usize, u64>,
}

impl<'a> Targets<'a> {
    /// Sets the key of a datanode, or removes the datanode if it receives no more regions.
    pub fn update(&mut self, index: usize, tally: &Tally<'a>, key: u64) {
        let ranked = self.by_kind.entry((tally.node.kind, tally.node.zone)).or_default();
        if let Some(old) = self.keys.remove(&index) {
            ranked.remove(&(old, index));
        }
        if tally.receives() {
            ranked.insert((key, index));
            self.keys.insert(index, key);
        }
    }

    /// Returns the best few targets of each kind and zone except `from`, best first.
    pub fn best(&self, from: usize) -> Vec<usize> {
        let of_kind = |ranked: &'_ BTreeSet<(u64, usize)>| {
            let others = ranked.iter().copied().filter(|(_, index)| *index != from);
            others.take(MAX_TARGETS_PER_KIND).collect::<Vec<_>>()
        };
        let mut best: Vec<(u64, usize)> = self.by_kind.values().flat_map(of_kind).collect();
        best.sort_unstable();
        best.into_iter().map(|(_, index)| index).collect()
    }
}
