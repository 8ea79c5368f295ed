//! What a process does with a region before it may write to it: it opens it, and takes the right key over from another region, where its route says so.

use super::Ranges;
use super::world::{At, Held, LEFT, Late, Part, Process, SECOND, World, at};
use crate::slip::Slip;

impl Process {
    /// A put of its own is under way to the region, under an epoch below this one. Where the storage refuses it, nobody has to wait for it.
    pub fn writes(&self, model: &Ranges, region: u8, below: u8) -> bool {
        !model.bounds.fences
            && self.put.is_some_and(|put| put.region == region && (1..below).contains(&put.epoch))
    }
}

/// It hears of its route. Nothing is written under an earlier one from now on, but what is under way.
pub fn hear(model: &Ranges, world: &mut World, process: u8, region: u8) -> Option<()> {
    let route = world.routes[at(region)].filter(|route| route.process == process)?;
    let held = world.held(process, region);
    (held.epoch < route.epoch).then_some(())?;
    *held = Held { epoch: route.epoch, keys: route.keys, part: route.part, at: At::Told, lease: held.lease };
    if model.bounds.fences {
        return Some(());
    }
    // Such a storage does not know whether it was opened, so that this is no step of its own.
    open(model, world, process, region)
}

/// It opens the region, which raises the epoch of one that refuses older writers.
pub fn open(model: &Ranges, world: &mut World, process: u8, region: u8) -> Option<()> {
    let Held { epoch, keys, part, at: At::Told, .. } = *world.held(process, region) else { return None };
    if world.processes[at(process)].writes(model, region, epoch) {
        return None;
    }
    let opened = if part.is_some() { At::Opened } else { At::Leads };
    if !model.bounds.fences || raise(world, process, region, epoch) {
        world.held(process, region).at = opened;
        if model.makes(Slip::ForgetsGivenAway) && keys == LEFT {
            world.stored[at(region)].puts[SECOND] = 0;
        }
    } else {
        world.held(process, region).stop(model);
    }
    Some(())
}

/// Raises the epoch of a region, unless it is as high already. Returns whether it is this process's.
fn raise(world: &mut World, process: u8, region: u8, epoch: u8) -> bool {
    let raised = &mut world.stored[at(region)].raised;
    if raised.0 < epoch {
        *raised = (epoch, process);
    }
    *raised == (epoch, process)
}

/// Nobody writes to the other region under lower epochs from now on: not this process, nor another one if the storage can refuse it.
pub fn end(model: &Ranges, world: &mut World, process: u8, region: u8) -> Option<()> {
    let held = world.held(process, region);
    let Part { from, epoch } = held.part?;
    held.at = match held.at {
        At::Opened if !model.makes(Slip::ReadsBeforeRaise) => At::Ended,
        At::ReadFirst(put) => At::Read(put),
        _ => return None,
    };
    if world.processes[at(process)].writes(model, from, epoch) && !model.makes(Slip::OwnWritesGoOn) {
        return None;
    }
    let ended = world.held(process, from);
    if ended.epoch < epoch {
        ended.stop(model);
    }
    if model.bounds.fences {
        // Where another process has raised it as high, nothing is lacking.
        raise(world, process, from, epoch);
    }
    Some(())
}

/// Reads the right key in the other region.
pub fn read(model: &Ranges, world: &mut World, process: u8, region: u8) -> Option<()> {
    let Held { at: is, part, .. } = *world.held(process, region);
    let Part { from, epoch } = part?;
    let put = world.stored[at(from)].puts[SECOND];
    let is_marked = world.stored[at(region)].mark >= epoch;
    world.held(process, region).at = match is {
        At::Ended if model.makes(Slip::LooksForMarkFirst) && is_marked => At::Leads,
        At::Ended => At::Read(put),
        At::Opened if model.makes(Slip::ReadsBeforeRaise) => At::ReadFirst(put),
        _ => return None,
    };
    Some(())
}

/// Writes what it has read, with a mark, unless there is one.
pub fn write(model: &Ranges, world: &mut World, process: u8, region: u8) -> Option<()> {
    let Held { at: is, epoch, part, .. } = *world.held(process, region);
    let part = part?;
    let next = match is {
        At::Read(put)
            if model.makes(Slip::TakesOverInPieces) && world.stored[at(region)].mark < part.epoch =>
        {
            world.stored[at(region)].mark = part.epoch;
            At::Marked(put)
        }
        At::Read(put) if apply(model, world, process, Late { region, epoch, part, put }) => At::Leads,
        At::Marked(put) => {
            world.stored[at(region)].puts[SECOND] = put;
            At::Leads
        }
        At::Read(_) => At::Stopped,
        _ => return None,
    };
    let held = world.held(process, region);
    if next == At::Stopped {
        held.stop(model)
    } else {
        held.at = next
    }
    Some(())
}

/// That has no answer in time, and is begun anew.
pub fn time_out(world: &mut World, process: u8, region: u8) -> Option<()> {
    let Held { at: At::Read(put), epoch, part: Some(part), .. } = *world.held(process, region) else {
        return None;
    };
    let late = &mut world.processes[at(process)].late;
    late.is_none().then(|| *late = Some(Late { region, epoch, part, put }))?;
    world.held(process, region).at = At::Opened;
    Some(())
}

/// It reaches the storage all the same.
pub fn land(model: &Ranges, world: &mut World, process: u8) -> Option<()> {
    let late = world.processes[at(process)].late.take()?;
    apply(model, world, process, late);
    Some(())
}

/// One step of the storage. Returns whether it was not refused.
fn apply(model: &Ranges, world: &mut World, process: u8, what: Late) -> bool {
    let Late { region, epoch, part, put } = what;
    if model.bounds.fences && !world.may_write(model, process, region, epoch) {
        return false;
    }
    let left = world.stored[at(part.from)].puts[0];
    let stored = &mut world.stored[at(region)];
    if stored.mark >= part.epoch && !model.makes(Slip::LooksForMarkFirst) {
        return true;
    }
    stored.puts[SECOND] = put;
    if model.makes(Slip::TakesOverMore) {
        stored.puts[0] = left;
    }
    if !model.makes(Slip::TakesOverUnmarked) {
        stored.mark = stored.mark.max(part.epoch);
    }
    true
}
