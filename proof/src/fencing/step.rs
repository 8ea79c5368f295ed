//! The steps of the model: the actions of processes, and the expiry of leases.

use super::world::{At, Broken, MOST, Process, Puts, Read, Word, World, has, most};
use super::{Fencing, Reads};
use crate::slip::Slip;

/// A step of the model. The number identifies a process, except in `LeaseEnds`, where it is an epoch.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[allow(missing_docs)] // The module comment of `datanode/reference/src/region.rs` explains most of them.
pub enum Step {
    Gives { to: u8 },
    Claims(u8),
    ReadsToEnd(u8),
    Seals(u8),
    IsAdmitted(u8),
    Writes(u8),
    Confirms(u8),
    BeginsRead(u8),
    AsksForNewest(u8),
    IsAnswered(u8),
    Follows(u8),
    ConfirmsFollowed(u8),
    ReadsByLease(u8),
    LeaseEnds { of: u8 },
}

/// Appends all steps, including those that `take` rejects.
pub fn all(model: &Fencing, steps: &mut Vec<Step>) {
    for process in 1..=model.bounds.processes {
        steps.extend([
            Step::Gives { to: process },
            Step::Claims(process),
            Step::ReadsToEnd(process),
            Step::Seals(process),
            Step::IsAdmitted(process),
            Step::Writes(process),
            Step::Confirms(process),
        ]);
        match model.bounds.reads {
            Reads::Confirmed => steps.extend([
                Step::BeginsRead(process),
                Step::AsksForNewest(process),
                Step::IsAnswered(process),
            ]),
            Reads::Followed => steps.extend([Step::Follows(process), Step::ConfirmsFollowed(process)]),
            Reads::Leased => steps.push(Step::ReadsByLease(process)),
        }
    }
    if model.bounds.reads == Reads::Leased {
        steps.extend((1..=model.bounds.epochs).map(|of| Step::LeaseEnds { of }));
    }
}

/// Applies `step`. Returns `None` if the step is not possible.
pub fn take(model: &Fencing, world: &mut World, step: Step) -> Option<()> {
    let number = match step {
        Step::LeaseEnds { of } => {
            (of <= world.given).then_some(())?;
            world.log_mut(of)?.lease_is_over = true;
            return Some(());
        }
        Step::Gives { to: number }
        | Step::Claims(number)
        | Step::ReadsToEnd(number)
        | Step::Seals(number)
        | Step::IsAdmitted(number)
        | Step::Writes(number)
        | Step::Confirms(number)
        | Step::BeginsRead(number)
        | Step::AsksForNewest(number)
        | Step::IsAnswered(number)
        | Step::Follows(number)
        | Step::ConfirmsFollowed(number)
        | Step::ReadsByLease(number) => number,
    };
    let mut process = *world.processes.get(usize::from(number))?;
    // Processes are interchangeable, so they take their first steps in numerical order.
    let is_next = |before: &Process| number == 1 || *before != Process::default();
    if process == Process::default() && !world.processes.get(usize::from(number) - 1).is_some_and(is_next) {
        return None;
    }
    match step {
        Step::Gives { .. } | Step::Claims(_) | Step::ReadsToEnd(_) | Step::Seals(_) => {
            open(model, world, &mut process, number, step)?;
        }
        Step::IsAdmitted(_) | Step::Writes(_) | Step::Confirms(_) => put(model, world, &mut process, step)?,
        Step::Follows(_) | Step::ConfirmsFollowed(_) => follow(model, world, &mut process, step)?,
        _ => read(model, world, &mut process, step)?,
    }
    // A read that reports an age may return the contents of memory at any moment.
    world.shown = most(world.shown, process.memory);
    *world.processes.get_mut(usize::from(number))? = process;
    Some(())
}

fn open(model: &Fencing, world: &mut World, process: &mut Process, number: u8, step: Step) -> Option<()> {
    let (epoch, claims_late) = (process.epoch, model.makes(Slip::ReadsBeforeClaim));
    let reads_at = if claims_late { At::Told } else { At::Claimed };
    match (step, process.at) {
        // A process gets a new epoch only between puts, because a put has exclusive use of the region's log.
        (Step::Gives { .. }, At::Idle | At::Leads) if world.given < model.bounds.epochs => {
            if !(model.makes(Slip::SharesEpoch) && number == 2 && world.given > 0) {
                world.given += 1;
            }
            (process.epoch, process.at, process.word) = (world.given, At::Told, None);
        }
        (Step::Claims(_), At::Told) if !claims_late => {
            process.at = At::Claimed;
            if !claim(model, world, number, epoch) {
                refuse(process);
            }
        }
        (Step::ReadsToEnd(_), at) if at == reads_at => {
            let (before, counted) = world.before(epoch);
            process.at = At::Read(before, counted);
        }
        (Step::Seals(_), At::Read(before, counted)) => {
            let is_claimed = !claims_late || claim(model, world, number, epoch);
            if is_claimed {
                world.log_mut(epoch)?.seal = Some((before, counted));
            }
            if is_claimed && world.newest() == epoch {
                process.learn(world.up_to(epoch, world.log(epoch).written));
                process.at = At::Leads;
            } else {
                refuse(process);
            }
        }
        _ => return None,
    }
    Some(())
}

/// Claims `epoch` for `process`. Returns false if another process has claimed it, or a newer epoch is claimed.
fn claim(model: &Fencing, world: &mut World, process: u8, epoch: u8) -> bool {
    let newest = world.newest();
    let Some(log) = world.log_mut(epoch).filter(|_| newest <= epoch) else { return false };
    if log.claimed == 0 {
        log.claimed = process;
    }
    log.claimed == process || model.makes(Slip::SharesEpoch)
}

/// Drops the region and its data in memory, after the storage has rejected the process's epoch.
fn refuse(process: &mut Process) {
    (process.at, process.memory, process.word) = (At::Idle, [0; MOST], None);
}

fn put(model: &Fencing, world: &mut World, process: &mut Process, step: Step) -> Option<()> {
    let (epoch, newest) = (process.epoch, world.newest());
    match (step, process.at) {
        (Step::IsAdmitted(_), At::Leads) if world.log(epoch).written < model.bounds.puts => {
            process.at = At::Admitted;
            if newest != epoch {
                refuse(process);
            }
        }
        (Step::Writes(_), At::Admitted) => {
            world.log_mut(epoch)?.written += 1;
            process.at = At::Written;
        }
        (Step::Confirms(_), At::Written) => {
            let is_confirmed = newest == epoch || model.makes(Slip::AcksUnconfirmed);
            let waits = model.bounds.reads == Reads::Leased && !model.makes(Slip::WaitsOnlyToRead);
            if is_confirmed && waits && !world.is_alone(epoch) {
                return None;
            }
            if is_confirmed || model.makes(Slip::KeepsRefused) {
                *process.memory.get_mut(usize::from(epoch))? += 1;
            }
            if is_confirmed {
                let log = world.log_mut(epoch)?;
                log.acknowledged = log.written;
                process.at = At::Leads;
                // A put's epoch check also resets the age of reads, so memory must hold every acknowledged put.
                let misses = !has(&process.memory, &world.acknowledged());
                world.broken = misses.then_some(Broken::Aged);
            } else if model.makes(Slip::KeepsRefused) {
                process.at = At::Idle;
            } else {
                refuse(process);
            }
        }
        _ => return None,
    }
    Some(())
}

fn follow(model: &Fencing, world: &mut World, process: &mut Process, step: Step) -> Option<()> {
    match (step, process.at) {
        (Step::Follows(_), At::Idle) => {
            let (epoch, counted) = world.before(u8::MAX);
            let misses = !has(&world.up_to(epoch, counted), &world.acknowledged());
            process.at = At::Followed { epoch, counted, misses };
        }
        (Step::ConfirmsFollowed(_), At::Followed { epoch, counted, misses }) => {
            process.at = At::Idle;
            if world.newest() == epoch || model.makes(Slip::FollowsUnconfirmed) {
                let found = world.up_to(epoch, counted);
                // The age counts from when the data was loaded, because the writer may have acknowledged more puts
                // since.
                let misses = match model.makes(Slip::AgeFromConfirmation) {
                    true => !has(&found, &world.acknowledged()),
                    false => misses,
                };
                process.learn(found);
                world.broken = misses.then_some(Broken::Aged);
            }
        }
        _ => return None,
    }
    Some(())
}

fn read(model: &Fencing, world: &mut World, process: &mut Process, step: Step) -> Option<()> {
    let (epoch, memory, acknowledged) = (process.epoch, process.memory, world.acknowledged());
    let misses = |puts: Puts| !has(&memory, &puts);
    let misses_strictly = misses(most(acknowledged, world.shown_strictly));
    match step {
        Step::BeginsRead(_) if process.leads() && process.read.is_none() => {
            process.read = Some(Read { epoch, misses: misses_strictly, is_asked_for: false });
        }
        Step::AsksForNewest(_) if process.leads() && process.word.is_none() => {
            let is_newest = world.newest() == epoch;
            process.word = Some(Word { is_newest, misses: is_newest && misses(acknowledged) });
            process.read = process.read.map(|read| Read { is_asked_for: true, ..read });
        }
        Step::IsAnswered(_) => {
            let word = process.word.take()?;
            // From now on, reads report their age as the time since this epoch check was sent.
            if word.is_newest {
                let misses =
                    if model.makes(Slip::AgeFromAnswer) { misses(acknowledged) } else { word.misses };
                world.broken = misses.then_some(Broken::Aged);
            }
            let is_asked_for = |read: &Read| read.is_asked_for || model.makes(Slip::ConfirmationIsOlder);
            let Some(read) = process.read.filter(is_asked_for) else { return Some(()) };
            process.read = None;
            let is_own = read.epoch == epoch || model.makes(Slip::ReadTakesLaterEpoch);
            if word.is_newest && is_own || model.makes(Slip::ReadsUnconfirmed) {
                world.shown_strictly = most(world.shown_strictly, memory);
                world.broken = world.broken.or(read.misses.then_some(Broken::Strict));
            }
        }
        Step::ReadsByLease(_) if process.leads() && !world.log(epoch).lease_is_over => {
            if !world.is_alone(epoch) && !model.makes(Slip::WaitsOnlyToAcknowledge) {
                return None;
            }
            world.shown_strictly = most(world.shown_strictly, process.memory);
            world.broken = misses_strictly.then_some(Broken::Strict);
        }
        _ => return None,
    }
    Some(())
}
