//! The steps of the model. Steps are atomic, and a search may postpone any step forever.

use super::world::{Put, World, at, has};
use super::{Ranges, routes, take_over};
use crate::slip::Slip;

/// A step of the model.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[allow(missing_docs)] // `take` and the functions that it calls describe them.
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

/// Appends all steps, including those that `take` rejects.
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

/// Applies `step`. Returns `None` if the step is not possible.
pub fn take(model: &Ranges, world: &mut World, step: Step) -> Option<()> {
    match step {
        // The leader changes routes.
        Step::Splits => routes::split(model, world),
        Step::SeesBoth => routes::see(model, world),
        Step::Merges => routes::merge(model, world),
        Step::Moves { region, to } => routes::relocate(model, world, region, to),
        // The leader responds to a heartbeat.
        Step::IsGranted { region } => routes::grant(model, world, region),
        // A new leader does not know under which routes its predecessor granted leases.
        Step::LeaderChanges => {
            world.routes.iter_mut().flatten().for_each(|route| route.is_granted = false);
            Some(())
        }
        // The lease expires by the leader's clock. The process stops writing earlier, which needs no step of its own.
        Step::LeaseEnds { process, region } => {
            world.held(process, region).lease = 0;
            Some(())
        }
        // The steps by which a process opens a region and takes over its key.
        Step::Hears { process, region } => take_over::hear(model, world, process, region),
        Step::Opens { process, region } => take_over::open(model, world, process, region),
        Step::EndsOther { process, region } => take_over::end(model, world, process, region),
        Step::ReadsOther { process, region } => take_over::read(model, world, process, region),
        Step::TakesOver { process, region } => take_over::write(model, world, process, region),
        Step::TimesOut { process, region } => take_over::time_out(world, process, region),
        Step::LandsLate { process } => take_over::land(model, world, process),
        // The process obeys an order to stop writing to the region, and confirms that it has stopped.
        Step::Stops { process, region } => {
            let route = world.routes[at(region)].filter(|route| route.process == process)?;
            let is_writing = world.processes[at(process)].writes(model, region, u8::MAX);
            (!is_writing).then_some(())?;
            let held = world.held(process, region);
            held.epoch = route.epoch;
            held.stop(model);
            Some(())
        }
        // The steps of a put.
        Step::Admits { process, region, key } => admit(model, world, process, region, key),
        Step::Writes { process } => write(model, world, process),
        Step::Acknowledges { process } => acknowledge(model, world, process),
    }
}

/// Admits a client's put, if the key is in the region's range under the epoch that the put will use.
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

/// Delivers the put in flight to the storage.
fn write(model: &Ranges, world: &mut World, process: u8) -> Option<()> {
    let put = world.processes[at(process)].put.filter(|put| put.number == 0)?;
    let held = *world.held(process, put.region);
    if put.epoch == 0 {
        // Injected bug: the key was checked earlier, and the put gets its epoch only now.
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

/// Acknowledges a stored put, possibly late. Without fencing, the lease must still be valid. Otherwise the client sees
/// an unknown outcome.
fn acknowledge(model: &Ranges, world: &mut World, process: u8) -> Option<()> {
    let Put { region, key, epoch, number } =
        world.processes[at(process)].put.take_if(|put| put.number > 0)?;
    if model.bounds.fences || world.may_write(model, process, region, epoch) {
        world.acknowledged[at(key)] = number.max(world.acknowledged[at(key)]);
    }
    Some(())
}
