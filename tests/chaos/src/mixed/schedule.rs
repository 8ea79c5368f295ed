//! The faults of one round, as a pure function of a seed.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::faults::{Fault, LANES, Lane};
use crate::order::Options;
use crate::storage::StorageKind;
use crate::workload::registers::REGISTERS;

/// Length of a full round's schedule.
pub const FULL_LENGTH: Duration = Duration::from_secs(36);

/// A fault and its time.
#[derive(Clone, Copy)]
pub struct Step {
    /// Earliest start, counted from the start of the round. A step starts later if its predecessor in the lane is late.
    pub at: Duration,
    /// Time until the fault is healed.
    pub hold: Duration,
    /// The fault.
    pub fault: &'static Fault,
    /// The index of the register that the fault aims at.
    pub register: usize,
    /// A random number, for the fault's other choices.
    pub random: usize,
}

/// The faults of one round.
pub struct Schedule {
    /// After this time a step starts only if no fault of its kind has taken effect yet.
    pub length: Duration,
    /// The steps of each of [`LANES`].
    pub lanes: Vec<Vec<Step>>,
}

/// Returns the kinds of faults that `--only` and `--with` select.
pub fn kinds(options: &Options) -> Vec<&'static str> {
    let mut kinds = Vec::new();
    for fault in LANES.iter().flat_map(|lane| selected(lane, options)) {
        if !kinds.contains(&fault.kind) {
            kinds.push(fault.kind);
        }
    }
    kinds
}

/// Returns the faults of a lane that the options select.
pub(super) fn selected(lane: &Lane, options: &Options) -> Vec<&'static Fault> {
    let is_named =
        |fault: &Fault| options.only.iter().chain(&options.with).any(|prefix| fault.kind.starts_with(prefix));
    let is_default =
        !lane.is_optional && (!lane.needs_standby || options.storage == Some(StorageKind::Postgres));
    lane.faults.iter().filter(|fault| is_named(fault) || (options.only.is_empty() && is_default)).collect()
}

/// Returns whether a selected fault needs a standby of the database.
pub(super) fn needs_standby(options: &Options) -> bool {
    LANES.iter().any(|lane| lane.needs_standby && !selected(lane, options).is_empty())
}

impl Schedule {
    /// Draws a schedule that has each selected kind at least once. The same arguments give the same schedule.
    pub fn draw(seed: u64, length: Duration, options: &Options) -> Schedule {
        let mut rng = StdRng::seed_from_u64(seed);
        let lanes = LANES.iter().map(|lane| draw_lane(lane, selected(lane, options), length, &mut rng));
        Schedule { length, lanes: lanes.collect() }
    }
}

/// Repeats the lane's cycle until the schedule is full. The first cycle is always complete.
fn draw_lane(lane: &Lane, mut cycle: Vec<&'static Fault>, length: Duration, rng: &mut StdRng) -> Vec<Step> {
    let scale = length.div_duration_f64(FULL_LENGTH);
    let draw = |ms: &Range<u64>, rng: &mut StdRng| {
        Duration::from_millis(rng.random_range(ms.clone())).mul_f64(scale)
    };
    let (mut steps, mut at) = (Vec::new(), Duration::ZERO);
    while !cycle.is_empty() && at < length {
        let is_first = steps.is_empty();
        at += draw(&lane.rest_ms, rng);
        cycle.shuffle(rng);
        for &fault in &cycle {
            let (gap, hold) = (draw(&lane.gap_ms, rng), draw(&lane.hold_ms, rng));
            at += gap;
            let (register, random) = (rng.random_range(lane.registers.clone()), rng.random::<u16>().into());
            if is_first || at < length {
                steps.push(Step { at, hold, fault, register, random });
            }
            at += hold;
        }
    }
    steps
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut steps: Vec<&Step> = self.lanes.iter().flatten().collect();
        steps.sort_by_key(|step| step.at);
        for Step { at, hold, fault, register, random } in steps {
            let (at, hold, key) = (at.as_secs_f64(), hold.as_secs_f64(), &REGISTERS[*register].key.name);
            writeln!(f, "{at:7.3} for {hold:5.3} s  {} at {key} ({random})", fault.kind)?;
        }
        Ok(())
    }
}
