//! The steps before a process may write to a region. It opens the region and, if the route names a source region, takes
//! over the right key from there.

use super::Ranges;
use super::world::{At, Held, LEFT, Late, Part, Process, SECOND, World, at};
use crate::slip::Slip;

impl Process {
    /// Returns whether the process must wait for its own put in flight to `region` under an epoch less than `below`.
    /// With fencing it never has to, because the storage rejects such a put.
    pub fn writes(&self, model: &Ranges, region: u8, below: u8) -> bool {
        !model.bounds.fences
            && self.put.is_some_and(|put| put.region == region && (1..below).contains(&put.epoch))
    }
}

/// Delivers the region's route to its process, which then admits no more puts under earlier epochs.
pub fn hear(model: &Ranges, world: &mut World, process: u8, region: u8) -> Option<()> {
    let route = world.routes[at(region)].filter(|route| route.process == process)?;
    let held = world.held(process, region);
    (held.epoch < route.epoch).then_some(())?;
    *held = Held { epoch: route.epoch, keys: route.keys, part: route.part, at: At::Told, lease: held.lease };
    if model.bounds.fences {
        return Some(());
    }
    // A storage without fencing does not record that a region was opened, so opening needs no separate step.
    open(model, world, process, region)
}

/// Opens the region. With fencing, this raises the region's epoch in the storage.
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

/// Raises the region's epoch in the storage to `epoch`, unless it is already that high. Returns whether the storage now
/// has this epoch for this process.
fn raise(world: &mut World, process: u8, region: u8, epoch: u8) -> bool {
    let raised = &mut world.stored[at(region)].raised;
    if raised.0 < epoch {
        *raised = (epoch, process);
    }
    *raised == (epoch, process)
}

/// Fences the take-over's source: ends this process's writes to it under lower epochs and, with fencing, those of all
/// other processes.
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
        // The result is ignored: if another process has raised the epoch as high, the source is already fenced.
        raise(world, process, from, epoch);
    }
    Some(())
}

/// Reads the right key from the take-over's source.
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

/// Writes the value read from the source together with the marker, unless the marker already exists.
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

/// Times out the take-over's write, which stays in flight, and restarts the take-over.
pub fn time_out(world: &mut World, process: u8, region: u8) -> Option<()> {
    let Held { at: At::Read(put), epoch, part: Some(part), .. } = *world.held(process, region) else {
        return None;
    };
    let late = &mut world.processes[at(process)].late;
    late.is_none().then(|| *late = Some(Late { region, epoch, part, put }))?;
    world.held(process, region).at = At::Opened;
    Some(())
}

/// Delivers a take-over's write to the storage after it has timed out.
pub fn land(model: &Ranges, world: &mut World, process: u8) -> Option<()> {
    let late = world.processes[at(process)].late.take()?;
    apply(model, world, process, late);
    Some(())
}

/// Applies a take-over's write in one atomic step. Returns false if the storage rejects its epoch.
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
