//! Everything that can happen, each a step. Nothing has to happen.

use super::world::{Put, World, at, has};
use super::{Ranges, routes, take_over};
use crate::slip::Slip;

/// A step.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[allow(missing_docs)] // `take` says what they do.
pub enum Step {
    Splits,
    SeesBoth,
    Merges,
    Moves { region: u8, to: u8 },
    IsGranted { region: u8 },
    LeaderChanges,
    LeaseEnds { process: u8, region: u8 },
    Hears { process: u8, region: u8 },
    Opens { process: u8, region: u8 },
    EndsOther { process: u8, region: u8 },
    ReadsOther { process: u8, region: u8 },
    TakesOver { process: u8, region: u8 },
    TimesOut { process: u8, region: u8 },
    LandsLate { process: u8 },
    Stops { process: u8, region: u8 },
    Admits { process: u8, region: u8, key: u8 },
    Writes { process: u8 },
    Acknowledges { process: u8 },
}

/// Every step that there is.
pub fn all(model: &Ranges, steps: &mut Vec<Step>) {
    steps.extend([Step::Splits, Step::Merges]);
    if model.makes(Slip::MergeComparesOne) {
        steps.push(Step::SeesBoth);
    }
    if !model.bounds.fences {
        steps.push(Step::LeaderChanges);
    }
    steps.extend((0..model.bounds.regions).map(|region| Step::IsGranted { region }));
    for process in 0..model.bounds.processes {
        steps.extend([Step::LandsLate { process }, Step::Writes { process }, Step::Acknowledges { process }]);
        for region in 0..model.bounds.regions {
            steps.extend([
                Step::Moves { region, to: process },
                Step::Hears { process, region },
                Step::EndsOther { process, region },
                Step::ReadsOther { process, region },
                Step::TakesOver { process, region },
                Step::TimesOut { process, region },
                Step::Admits { process, region, key: 0 },
                Step::Admits { process, region, key: 1 },
            ]);
            if model.bounds.fences {
                steps.push(Step::Opens { process, region });
            } else {
                steps.extend([Step::LeaseEnds { process, region }, Step::Stops { process, region }]);
            }
        }
    }
}

/// Takes a step. `None`: it cannot be taken.
pub fn take(model: &Ranges, world: &mut World, step: Step) -> Option<()> {
    match step {
        // Changes of routes.
        Step::Splits => routes::split(model, world),
        Step::SeesBoth => routes::see(model, world),
        Step::Merges => routes::merge(model, world),
        Step::Moves { region, to } => routes::relocate(model, world, region, to),
        // A heartbeat is answered.
        Step::IsGranted { region } => routes::grant(model, world, region),
        // The next leader does not know what was granted under which route.
        Step::LeaderChanges => {
            world.routes.iter_mut().flatten().for_each(|route| route.is_granted = false);
            Some(())
        }
        // By the leader's clock. The process writes no more before that, which is to take no steps.
        Step::LeaseEnds { process, region } => {
            world.held(process, region).lease = 0;
            Some(())
        }
        // What a process does before it writes.
        Step::Hears { process, region } => take_over::hear(model, world, process, region),
        Step::Opens { process, region } => take_over::open(model, world, process, region),
        Step::EndsOther { process, region } => take_over::end(model, world, process, region),
        Step::ReadsOther { process, region } => take_over::read(model, world, process, region),
        Step::TakesOver { process, region } => take_over::write(model, world, process, region),
        Step::TimesOut { process, region } => take_over::time_out(world, process, region),
        Step::LandsLate { process } => take_over::land(model, world, process),
        // It is told to write to a region no more, and says that it does not.
        Step::Stops { process, region } => {
            let route = world.routes[at(region)].filter(|route| route.process == process)?;
            let is_writing = world.processes[at(process)].writes(model, region, u8::MAX);
            (!is_writing).then_some(())?;
            let held = world.held(process, region);
            held.epoch = route.epoch;
            held.stop(model);
            Some(())
        }
        // Puts.
        Step::Admits { process, region, key } => admit(model, world, process, region, key),
        Step::Writes { process } => write(model, world, process),
        Step::Acknowledges { process } => acknowledge(model, world, process),
    }
}

/// A client's put comes. Its key is compared with the keys that the region has under the epoch of the right that is given.
fn admit(model: &Ranges, world: &mut World, process: u8, region: u8, key: u8) -> Option<()> {
    let held = *world.held(process, region);
    let may = held.leads(model)
        && (model.bounds.fences || held.lease == held.epoch)
        && (has(held.keys, key) || model.makes(Slip::KeyUnchecked))
        && world.written[at(key)] < model.bounds.puts[at(key)];
    may.then_some(())?;
    let compared = Put { region, key, epoch: 0, number: 0 };
    let put = &mut world.processes[at(process)].put;
    let epoch = match put {
        None if model.makes(Slip::RangeOfOtherEpoch) => 0,
        None => held.epoch,
        Some(_) => return None,
    };
    *put = Some(Put { epoch, ..compared });
    Some(())
}

/// The put reaches the storage.
fn write(model: &Ranges, world: &mut World, process: u8) -> Option<()> {
    let put = world.processes[at(process)].put.filter(|put| put.number == 0)?;
    let held = *world.held(process, put.region);
    if put.epoch == 0 {
        // Its key was compared, and the right is given only now.
        held.leads(model).then_some(())?;
        world.processes[at(process)].put = Some(Put { epoch: held.epoch, ..put });
        return Some(());
    }
    if !world.may_write(model, process, put.region, put.epoch) {
        world.processes[at(process)].put = None;
        if model.bounds.fences && held.epoch == put.epoch {
            world.held(process, put.region).stop(model);
        }
        return Some(());
    }
    let number = world.written[at(put.key)] + 1;
    world.written[at(put.key)] = number;
    world.stored[at(put.region)].puts[at(put.key)] = number;
    world.processes[at(process)].put = Some(Put { number, ..put });
    Some(())
}

/// Its client hears of it, late perhaps. Where the storage refuses nobody, the lease has to last until then: else the outcome is unknown.
fn acknowledge(model: &Ranges, world: &mut World, process: u8) -> Option<()> {
    let Put { region, key, epoch, number } =
        world.processes[at(process)].put.take_if(|put| put.number > 0)?;
    if model.bounds.fences || world.may_write(model, process, region, epoch) {
        world.acknowledged[at(key)] = number.max(world.acknowledged[at(key)]);
    }
    Some(())
}
