//! Sharding in virtual time: the core's own rules, over datanodes whose regions are asked for in known ways.
//!
//! Keys are cells in a row, and regions are runs of them. In each step of ten seconds the load of each datanode is compared with the
//! mean. The rules see what a leader sees: the loads of regions, wrong by 10 %. Splits, moves and merges take no time, and load does not
//! react to overload.

pub mod load;
mod random;
pub mod report;

use std::time::Duration;

use metasrv_core_proof::id::{NodeId, RegionId};
use metasrv_core_proof::sharding::{
    Advice, Auto, Datanode, Found, Keyspace, Region, Sharding, Step, Still, View, halve,
};
use metasrv_core_proof::time::BootTime;

use load::{CELLS, Load};
use random::Random;

/// Seconds of a step.
const STEP: u64 = 10;

/// Keys that a datanode samples of each region.
const SAMPLED: usize = 64;

/// A cluster and what it is to go through.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// What is asked for.
    pub load: Load,
    /// Datanodes.
    pub datanodes: u64,
    /// Regions at the begin.
    pub regions: usize,
    /// Whether the rules are followed or only asked. `None`: they are off.
    pub rules: Option<Auto>,
    /// Why the leader is to stand still.
    pub still: Option<Still>,
    /// For how long.
    pub seconds: u64,
    /// For places and noise.
    pub seed: u64,
}

impl Setup {
    /// Twelve datanodes with 16 regions each for six hours, under the rules.
    pub fn new(load: Load, seed: u64) -> Setup {
        Setup {
            load,
            datanodes: 12,
            regions: 192,
            rules: Some(Auto::On),
            still: None,
            seconds: 6 * 3600,
            seed,
        }
    }
}

/// What happened at one instant.
#[derive(Clone, Debug)]
pub struct Instant {
    /// When.
    pub at: BootTime,
    /// The load of the hottest datanode by the mean.
    pub hottest: f64,
    /// Regions.
    pub regions: usize,
    /// What the rules said, if it was time for a round.
    pub advice: Option<Advice>,
    /// What a datanode answered for each split.
    pub found: Vec<Found>,
}

struct World {
    random: Random,
    /// The sums of the load below each cell, and of all.
    below: Vec<f64>,
    /// The first cell of each region, in order.
    starts: Vec<usize>,
    keyspace: Keyspace,
    next: u64,
}

/// Runs it.
pub fn run(setup: &Setup) -> Vec<Instant> {
    let mut world = World::new(setup);
    let mut sharding = Sharding::new(BootTime::ZERO);
    let mut instants = Vec::new();
    for seconds in (0..setup.seconds).step_by(STEP as usize) {
        if let Some(load) = setup.load.at(seconds, STEP, setup.seed) {
            world.ask_for(&load);
        }
        let now = BootTime::from_millis(seconds * 1000);
        let mut instant = Instant {
            at: now,
            hottest: world.hottest(setup),
            regions: world.starts.len(),
            advice: None,
            found: vec![],
        };
        if setup.rules.is_some() && sharding.is_due(now) {
            let advice = world.ask(&mut sharding, setup, now);
            for planned in &advice.steps {
                instant.found.extend(world.take(planned.step, &mut sharding, now));
            }
            instant.advice = Some(advice);
        }
        instants.push(instant);
    }
    instants
}

impl World {
    /// The regions are equal parts of the range, as many on each datanode, at random.
    fn new(setup: &Setup) -> World {
        let mut random = Random::new(!setup.seed);
        let mut nodes: Vec<u64> = (0..setup.regions as u64).map(|region| region % setup.datanodes).collect();
        for at in (1..nodes.len()).rev() {
            nodes.swap(at, random.below(at + 1));
        }
        let region = |(id, node): (u64, u64)| Region {
            region: RegionId(id),
            node: NodeId(node),
            load: 0,
            bytes: 0,
            bound_is_kept: false,
            is_at_work: false,
        };
        let keyspace = Keyspace {
            id: 1,
            auto: setup.rules.unwrap_or(Auto::Advise),
            weight: 100,
            max_bytes: 0,
            zones: Vec::new(),
            regions: (0..).zip(nodes).map(region).collect(),
        };
        let starts = (0..setup.regions).map(|region| region * CELLS / setup.regions).collect();
        World { random, below: Vec::new(), starts, keyspace, next: setup.regions as u64 }
    }

    fn ask_for(&mut self, load: &[f64]) {
        let sums = load.iter().scan(0.0, |sum, cell| {
            *sum += cell;
            Some(*sum)
        });
        self.below = std::iter::once(0.0).chain(sums).collect();
    }

    fn end(&self, at: usize) -> usize {
        self.starts.get(at + 1).copied().unwrap_or(CELLS)
    }

    fn load_of(&self, at: usize) -> f64 {
        self.below[self.end(at)] - self.below[self.starts[at]]
    }

    fn hottest(&self, setup: &Setup) -> f64 {
        let mut loads = vec![0.0; setup.datanodes as usize];
        for (at, region) in self.keyspace.regions.iter().enumerate() {
            loads[region.node.0 as usize] += self.load_of(at);
        }
        loads.iter().copied().fold(0.0, f64::max) * setup.datanodes as f64 / self.below[CELLS]
    }

    fn ask(&mut self, sharding: &mut Sharding, setup: &Setup, now: BootTime) -> Advice {
        for at in 0..self.starts.len() {
            self.keyspace.regions[at].load = (self.load_of(at) * self.random.noise()) as u64;
        }
        let datanode = |node| Datanode {
            node: NodeId(node),
            weight: 100,
            takes_regions: true,
            storage: "",
            zone: "",
            other_load: 0,
        };
        let datanodes: Vec<Datanode<'_>> = (0..setup.datanodes).map(datanode).collect();
        let keyspaces = std::slice::from_ref(&self.keyspace);
        sharding.round(&View { datanodes: &datanodes, keyspaces, still: setup.still }, now)
    }

    fn place(&self, region: RegionId) -> usize {
        let place = self.keyspace.regions.iter().position(|it| it.region == region);
        place.expect("the rules name regions that exist")
    }

    /// Does what a leader and its datanodes do.
    fn take(&mut self, step: Step, sharding: &mut Sharding, now: BootTime) -> Option<Found> {
        match step {
            Step::Split { region } => {
                let at = self.place(region);
                let (bound, found) = self.find_bound(at);
                sharding.found_bound(region, found, now);
                if let Some(bound) = bound {
                    let child = Region { region: RegionId(self.next), ..self.keyspace.regions[at] };
                    self.next += 1;
                    self.starts.insert(at + 1, bound);
                    self.keyspace.regions.insert(at + 1, child);
                }
                return Some(found);
            }
            Step::Move { region, to } => {
                let at = self.place(region);
                self.keyspace.regions[at].node = to;
            }
            Step::Merge { left, right } => {
                let at = self.place(right);
                assert_eq!(at, self.place(left) + 1, "only neighbours are merged");
                assert_eq!(self.keyspace.regions[at].node, self.keyspace.regions[at - 1].node);
                self.starts.remove(at);
                self.keyspace.regions.remove(at);
            }
        }
        None
    }

    /// What the region's datanode says: by the cells of keys that it sampled.
    fn find_bound(&mut self, at: usize) -> (Option<usize>, Found) {
        let (start, end) = (self.starts[at], self.end(at));
        let (low, high) = (self.below[start], self.below[end]);
        let mut sampled: Vec<usize> = (0..SAMPLED)
            .map(|_| {
                let wanted = low + self.random.share() * (high - low);
                start + self.below[start + 1..end].partition_point(|below| *below <= wanted)
            })
            .collect();
        sampled.sort_unstable();
        let (place, found) = halve(&start, &sampled);
        (place.map(|place| sampled[place]), found)
    }
}

/// How much later something is than the begin.
pub fn minutes(at: BootTime) -> u64 {
    at.since(BootTime::ZERO).as_secs() / Duration::from_secs(60).as_secs()
}
