//! The faults of one round, as a pure function of a seed.
//!
//! A schedule has several lanes that run concurrently. The steps of one lane run in sequence. A step names its target by role
//! ("the leader", "the datanode that serves this key"), so that it hits a process with work to lose wherever the regions are by then.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{Rng as _, SeedableRng as _};

use super::keys::{KEYS, KEYS_PER_KEYSPACE};
use crate::chaos::servers::MEMBERS;

/// Every value of [`Fault::kind`]. Each schedule contains all of them.
pub const KINDS: [&str; 17] = [
    "datanode-kill",
    "datanode-pause",
    "datanode-cut",
    "datanode-partition",
    "leader-kill",
    "leader-pause",
    "leader-cut",
    "leader-partition",
    "leader-transfer",
    "etcd-pause",
    "split",
    "merge",
    "interrupted-split",
    "interrupted-merge",
    "drain",
    "fencing-on",
    "fencing-off",
];

/// Length of a full round's schedule. The times of the lanes below are for this length, and scale with it.
pub const FULL_LENGTH: Duration = Duration::from_secs(36);

/// A delay that is longer than any split or merge, so that the response comes first.
const AT_RESPONSE: Duration = Duration::from_secs(2);

/// The way in which a process fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outage {
    /// SIGKILL, then a restart.
    Kill,
    /// SIGSTOP, then SIGCONT.
    Pause,
    /// All packets are dropped.
    Cut,
    /// A datanode loses the replicas, or the leader loses etcd. Clients still reach the process.
    Partition,
}

/// A change of a keyspace's ranges.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Change {
    /// Splits a region at the key.
    Split,
    /// Merges the key's region with a neighbour.
    Merge,
}

/// One fault. A `usize` is the index of a key, unless the variant says otherwise.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// The datanode that serves the key fails.
    Datanode(Outage, usize),
    /// The leader fails.
    Leader(Outage),
    /// The leader hands over to another replica.
    Transfer,
    /// The etcd member with this index is paused.
    EtcdPause(usize),
    /// A split or merge at the key.
    Ranges(Change, usize),
    /// A split or merge whose datanode fails in the middle of it.
    Interrupted {
        /// The split or merge.
        change: Change,
        /// The index of its key.
        key: usize,
        /// The way in which the datanode fails.
        outage: Outage,
        /// Time from the request to the outage. If the response comes earlier, the outage begins then.
        delay: Duration,
    },
    /// The datanode that serves the key is drained, then uncordoned.
    Drain(usize),
    /// `fencing on` or `fencing off`.
    Fencing(bool),
}

impl Fault {
    /// Returns the name under which this fault is counted.
    pub fn kind(self) -> &'static str {
        match self {
            Fault::Datanode(Outage::Kill, _) => "datanode-kill",
            Fault::Datanode(Outage::Pause, _) => "datanode-pause",
            Fault::Datanode(Outage::Cut, _) => "datanode-cut",
            Fault::Datanode(Outage::Partition, _) => "datanode-partition",
            Fault::Leader(Outage::Kill) => "leader-kill",
            Fault::Leader(Outage::Pause) => "leader-pause",
            Fault::Leader(Outage::Cut) => "leader-cut",
            Fault::Leader(Outage::Partition) => "leader-partition",
            Fault::Transfer => "leader-transfer",
            Fault::EtcdPause(_) => "etcd-pause",
            Fault::Ranges(Change::Split, _) => "split",
            Fault::Ranges(Change::Merge, _) => "merge",
            Fault::Interrupted { change: Change::Split, .. } => "interrupted-split",
            Fault::Interrupted { change: Change::Merge, .. } => "interrupted-merge",
            Fault::Drain(_) => "drain",
            Fault::Fencing(true) => "fencing-on",
            Fault::Fencing(false) => "fencing-off",
        }
    }
}

/// A fault and its time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Step {
    /// Earliest start, counted from the start of the round. A step starts later if its predecessor in the lane is late.
    pub at: Duration,
    /// Time until the fault is healed. Zero for a command that needs no healing.
    pub hold: Duration,
    /// The fault.
    pub fault: Fault,
}

/// The faults of one round.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Schedule {
    /// After this time a step starts only if no fault of its kind has taken effect yet.
    pub length: Duration,
    /// Sequences of steps that run concurrently.
    pub lanes: Vec<Vec<Step>>,
}

impl Schedule {
    /// Draws a schedule. The same arguments give the same schedule.
    pub fn draw(seed: u64, length: Duration) -> Schedule {
        use Outage::{Cut, Kill, Partition, Pause};
        const OUTAGES: [Outage; 4] = [Kill, Pause, Cut, Partition];
        const CHANGES: [Change; 2] = [Change::Split, Change::Merge];
        let any_key = |rng: &mut StdRng| rng.random_range(0..KEYS.len());
        let mut draw = Draw { rng: StdRng::seed_from_u64(seed), length, lanes: Vec::new() };

        // Two lanes fail datanodes. Two of six stay below the share of silent datanodes at which the brake holds failovers.
        // The holds lie on both sides of the region lease of 5 s.
        draw.lane(0..1_000, 500..8_000, |rng| {
            shuffled(OUTAGES.map(|outage| Fault::Datanode(outage, any_key(rng))), rng)
        });
        draw.lane(200..1_500, 100..3_000, |rng| {
            let interrupted = |change| {
                let outage = if rng.random() { Kill } else { Pause };
                let early = Duration::from_millis(rng.random_range(0..12));
                let delay = if rng.random() { early } else { AT_RESPONSE };
                Fault::Interrupted { change, key: any_key(rng), outage, delay }
            };
            shuffled(CHANGES.map(interrupted), rng)
        });
        // Without fencing, a new leader fails nothing over for about 10 s. The rests leave time for such failovers.
        draw.lane_with_rests(6_000..16_000, 500..3_000, 500..3_000, |rng| {
            shuffled(OUTAGES.map(Fault::Leader).into_iter().chain([Fault::Transfer]), rng)
        });
        draw.lane(6_000..16_000, 500..2_500, |rng| vec![Fault::EtcdPause(rng.random_range(0..MEMBERS))]);
        // Two lanes for each keyspace, so that its splits and merges also race each other.
        for first in (0..KEYS.len()).step_by(KEYS_PER_KEYSPACE).flat_map(|first| [first; 2]) {
            draw.lane(100..700, 0..1, |rng| {
                let at_a_key = |change| Fault::Ranges(change, first + rng.random_range(0..KEYS_PER_KEYSPACE));
                shuffled(CHANGES.map(at_a_key), rng)
            });
        }
        draw.lane(1_000..4_000, 500..2_500, |rng| vec![Fault::Drain(any_key(rng))]);
        draw.lane(1_000..8_000, 0..1, |_| vec![Fault::Fencing(true), Fault::Fencing(false)]);
        // `fencing on` is refused while a datanode with regions is away. The first switch comes before any outage.
        if let Some(first) = draw.lanes.last_mut().and_then(|fencing| fencing.first_mut()) {
            first.at = Duration::ZERO;
        }
        Schedule { length, lanes: draw.lanes }
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut steps: Vec<&Step> = self.lanes.iter().flatten().collect();
        steps.sort_by_key(|step| step.at);
        for Step { at, hold, fault } in steps {
            writeln!(f, "{:7.3} for {:5.3} s  {fault:?}", at.as_secs_f64(), hold.as_secs_f64())?;
        }
        Ok(())
    }
}

/// A schedule under construction.
struct Draw {
    rng: StdRng,
    length: Duration,
    lanes: Vec<Vec<Step>>,
}

impl Draw {
    /// Adds a lane that repeats `cycle` until the schedule is full. The first cycle is always complete.
    fn lane(&mut self, gap_ms: Range<u64>, hold_ms: Range<u64>, cycle: impl Fn(&mut StdRng) -> Vec<Fault>) {
        self.lane_with_rests(0..1, gap_ms, hold_ms, cycle);
    }

    /// Like [`Draw::lane`], with an additional pause before each cycle.
    fn lane_with_rests(
        &mut self,
        rest_ms: Range<u64>,
        gap_ms: Range<u64>,
        hold_ms: Range<u64>,
        cycle: impl Fn(&mut StdRng) -> Vec<Fault>,
    ) {
        let scale = self.length.div_duration_f64(FULL_LENGTH);
        let (mut steps, mut at) = (Vec::new(), Duration::ZERO);
        while steps.is_empty() || at < self.length {
            let is_first = steps.is_empty();
            at += Duration::from_millis(self.rng.random_range(rest_ms.clone())).mul_f64(scale);
            for fault in cycle(&mut self.rng) {
                let [gap, hold] = [&gap_ms, &hold_ms]
                    .map(|range| Duration::from_millis(self.rng.random_range(range.clone())).mul_f64(scale));
                let hold = if fault == Fault::Transfer { Duration::ZERO } else { hold };
                at += gap;
                if is_first || at < self.length {
                    steps.push(Step { at, hold, fault });
                }
                at += hold;
            }
        }
        self.lanes.push(steps);
    }
}

fn shuffled(faults: impl IntoIterator<Item = Fault>, rng: &mut StdRng) -> Vec<Fault> {
    let mut faults: Vec<Fault> = faults.into_iter().collect();
    faults.shuffle(rng);
    faults
}
