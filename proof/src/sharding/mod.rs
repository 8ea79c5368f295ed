//! A simulation of sharding by load in virtual time, which applies the core's rules to synthetic workloads.
//!
//! The keyspace is a row of cells, and each region is a contiguous run of cells. Every ten seconds, the simulation
//! compares the hottest datanode's load with the mean. The rules see what a leader sees: the load of each region, with
//! 10 % noise. Splits, moves and merges take no time, and the workload does not react to overload.

pub mod load;
mod random;
pub mod report;

use std::time::Duration;

use metasrv_core_proof::id::{NodeId, RegionId};
use metasrv_core_proof::sharding::{
    Advice, Auto, Datanode, Keyspace, Region, SchedulingPause, Sharding, SplitKeyResult, Step, View, halve,
};
use metasrv_core_proof::time::BootTime;

use load::{CELLS, Load};
use random::Random;

/// The length of a simulation step, in seconds.
const STEP: u64 = 10;

/// Number of keys sampled per region.
const SAMPLED: usize = 64;

/// The cluster and the workload of one run.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// The workload.
    pub load: Load,
    /// Number of datanodes.
    pub datanodes: u64,
    /// Initial number of regions.
    pub regions: usize,
    /// The keyspace's sharding mode. With `None`, the rules never run.
    pub rules: Option<Auto>,
    /// The leader's reason to pause the planning of splits, moves and merges, if any. It applies to the whole run.
    pub still: Option<SchedulingPause>,
    /// The length of the run, in seconds.
    pub seconds: u64,
    /// The seed for random placement, sampling and noise.
    pub seed: u64,
}

impl Setup {
    /// Returns a six-hour run with automatic sharding, on twelve datanodes with 16 regions each.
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

/// The measurements and decisions of one simulation step.
#[derive(Clone, Debug)]
pub struct Instant {
    /// The virtual time of the step.
    pub at: BootTime,
    /// The load of the hottest datanode, divided by the mean load.
    pub hottest: f64,
    /// Number of regions.
    pub regions: usize,
    /// The output of the sharding rules, if a round was due.
    pub advice: Option<Advice>,
    /// The result of the datanode's search for a bound, for each planned split.
    pub found: Vec<SplitKeyResult>,
}

struct World {
    random: Random,
    /// Prefix sums of the load: entry `i` is the load of all cells below `i`, and the last entry is the total.
    below: Vec<f64>,
    /// The first cell of each region, in order.
    starts: Vec<usize>,
    keyspace: Keyspace,
    next: u64,
}

/// Runs the simulation, and returns one record per step.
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
    /// Divides the keyspace into equal regions, and spreads them evenly over the datanodes in random order.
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
        sharding.round(
            &View { datanodes: &datanodes, keyspaces, still: setup.still },
            &Default::default(),
            now,
        )
    }

    fn place(&self, region: RegionId) -> usize {
        let place = self.keyspace.regions.iter().position(|it| it.region == region);
        place.expect("the rules name regions that exist")
    }

    /// Executes a planned split, move or merge. For a split, returns the result of the search for a bound.
    fn take(&mut self, step: Step, sharding: &mut Sharding, now: BootTime) -> Option<SplitKeyResult> {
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

    /// Chooses the cell at which to split the region at index `at`, from a sample of its keys, as a datanode does.
    fn find_bound(&mut self, at: usize) -> (Option<usize>, SplitKeyResult) {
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

/// Returns the whole minutes from the start of the run to `at`.
pub fn minutes(at: BootTime) -> u64 {
    at.since(BootTime::ZERO).as_secs() / Duration::from_secs(60).as_secs()
}
