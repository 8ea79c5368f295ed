//! Requests: writes that reach a database late. One region in a storage that compares the epoch of each write as it applies it; two processes
//! that lead the region in turn, and whose requests land at any moment, also when nobody waits for them any more.
//!
//! A request that timed out may still land. One of two rules is enough, and both are searched: its sender writes nothing before the storage has
//! settled what came of it, or the storage compares the version that each write replaces. An opening raises the epoch, and then reads.
//!
//! The mistakes are those of a storage, of the datanode's shell, and of whoever says where a region may go. What reads have to do is in `fencing/`.

use stateright::Property;

use crate::model::{Bounded, Specification};
use crate::slip::Slip;

/// Epochs that there are at most, and none; and processes: states have one size.
const MOST: usize = 4;
/// A process whose datanode has another storage. No region comes there from the first one.
const ELSEWHERE: u8 = 3;

/// How far a search goes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    /// The highest epoch.
    pub epochs: u8,
    /// Writes under each epoch.
    pub writes: u8,
    /// The storage compares the version that a write replaces; else its sender waits until what timed out is settled.
    pub compares: bool,
}

/// The model of late requests.
pub type Requests = Bounded<Bounds>;

/// A write: its epoch, and its number there. It replaces the one before it; (0, 0): nothing was written.
type Write = (u8, u8);

/// Two storages, and the processes.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub struct World {
    /// The last epoch that was given to a process.
    given: u8,
    storage: Storage,
    /// That of the process elsewhere.
    other: Storage,
    processes: [Process; MOST],
    /// The last write of each epoch that was acknowledged.
    acknowledged: [u8; MOST],
    /// A write was accepted after its client was told that it was refused.
    returned: bool,
}

/// What a storage has of the region.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
struct Storage {
    /// The newest epoch that opened it.
    raised: u8,
    value: Write,
}

/// A process of a datanode.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
struct Process {
    /// The epoch that it was given last; 0: none.
    epoch: u8,
    at: At,
    /// The last write that it knows.
    known: Write,
    /// How many writes it has sent under its epoch.
    sent: u8,
    /// It waits for the answer to this one.
    request: Option<Request>,
    /// This one timed out, and has not landed.
    late: Option<Request>,
    /// What came of a write of its epoch is unknown.
    is_unsettled: bool,
}

/// What a process does.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
enum At {
    /// Nothing, or it was refused.
    #[default]
    Idle,
    /// It was told to open the region.
    Told,
    /// The storage has its epoch.
    Raised,
    /// It has read, and leads.
    Leads,
}

/// A write under way.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Request {
    /// The epoch under which it began.
    epoch: u8,
    write: Write,
    replaces: Write,
    /// Its client was told that it was refused.
    is_refused: bool,
}

/// What a storage says to a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Verdict {
    Accepted,
    /// A newer epoch was raised.
    Refused,
    /// It replaces another version than it names.
    Overtaken,
}

/// A step; the number is the process's.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[allow(missing_docs)] // They say what they do.
pub enum Step {
    Gives { to: u8 },
    Raises(u8),
    Reads(u8),
    Sends(u8),
    Lands(u8),
    TimesOut(u8),
    LandsLate(u8),
    Settles(u8),
    StorageRestarts,
}

impl World {
    fn storage(&mut self, process: u8) -> &mut Storage {
        if process == ELSEWHERE { &mut self.other } else { &mut self.storage }
    }

    /// The newest write of epochs before this one that was acknowledged.
    fn acknowledged_before(&self, epoch: u8) -> Write {
        let writes = (0..epoch).zip(self.acknowledged);
        writes.filter(|(_, number)| *number > 0).max().unwrap_or_default()
    }
}

impl Specification for Bounds {
    type World = World;
    type Step = Step;

    fn initial_worlds(_: &Requests) -> Vec<World> {
        vec![World::default()]
    }

    fn steps(model: &Requests, _: &World, steps: &mut Vec<Step>) {
        for process in 1..=if model.makes(Slip::LeavesItsStorage) { ELSEWHERE } else { ELSEWHERE - 1 } {
            steps.extend([
                Step::Gives { to: process },
                Step::Raises(process),
                Step::Reads(process),
                Step::Sends(process),
                Step::Lands(process),
                Step::TimesOut(process),
                Step::LandsLate(process),
                Step::Settles(process),
            ]);
        }
        // What a storage has made durable is there when it starts again: that is no step.
        if model.makes(Slip::RaiseIsForgotten) {
            steps.push(Step::StorageRestarts);
        }
    }

    fn apply(model: &Requests, world: &mut World, step: Step) -> Option<()> {
        model.take(world, step)
    }

    fn properties(_: &Requests) -> Vec<Property<Requests>> {
        vec![
            Property::always("what was acknowledged is found by every later leader", |_, world: &World| {
                let mut leaders = world.processes.iter().filter(|process| process.at == At::Leads);
                leaders.all(|leader| leader.known >= world.acknowledged_before(leader.epoch))
            }),
            Property::always("no earlier write covers an acknowledged one", |_, world: &World| {
                world.storage.value.max(world.other.value) >= world.acknowledged_before(u8::MAX)
            }),
            Property::always("a write that was refused stays away", |_, world: &World| !world.returned),
            Property::sometimes("a later leader finds a write that timed out", |_, world: &World| {
                world.processes.iter().any(|process| {
                    let (epoch, number) = process.known;
                    process.at == At::Leads && epoch < process.epoch && {
                        world.acknowledged.get(usize::from(epoch)).is_some_and(|it| *it < number)
                    }
                })
            }),
            Property::sometimes(
                "writes are acknowledged while one that timed out may land",
                |_, world: &World| {
                    world.acknowledged.iter().any(|number| *number > 1)
                        && world.processes.iter().any(|process| process.late.is_some())
                },
            ),
        ]
    }
}

impl Requests {
    /// A datanode that writes by its lease only, and never tells the storage its epoch.
    fn is_unfenced(&self, process: u8) -> bool {
        self.makes(Slip::LeadsByLeaseOnly) && process == 2
    }

    fn take(&self, world: &mut World, step: Step) -> Option<()> {
        let (Step::Gives { to: number }
        | Step::Raises(number)
        | Step::Reads(number)
        | Step::Sends(number)
        | Step::Lands(number)
        | Step::TimesOut(number)
        | Step::LandsLate(number)
        | Step::Settles(number)) = step
        else {
            world.storage.raised = 0;
            return Some(());
        };
        let mut process = *world.processes.get(usize::from(number))?;
        let epoch = process.epoch;
        match (step, process.at) {
            // Also while a request is under way: it keeps the epoch under which it began.
            (Step::Gives { .. }, At::Idle | At::Leads) if world.given < self.bounds.epochs => {
                world.given += 1;
                (process.epoch, process.at) = (world.given, At::Told);
            }
            (Step::Raises(_), At::Told) => {
                let storage = world.storage(number);
                if self.is_unfenced(number) {
                    process.at = At::Raised;
                } else if storage.raised < epoch {
                    (storage.raised, process.at) = (epoch, At::Raised);
                } else {
                    process.refuse();
                }
            }
            (Step::Reads(_), At::Raised) => {
                process.known = world.storage(number).value;
                (process.at, process.sent, process.is_unsettled) = (At::Leads, 0, false);
            }
            (Step::Sends(_), At::Leads) if process.request.is_none() && process.sent < self.bounds.writes => {
                let goes_on = self.bounds.compares || self.makes(Slip::GoesOnUnsettled);
                (goes_on || !process.is_unsettled).then_some(())?;
                if self.makes(Slip::ComparesBeforeApply) && world.storage(number).raised > epoch {
                    process.refuse();
                } else {
                    process.sent += 1;
                    let (write, replaces) = ((epoch, process.sent), process.known);
                    process.request = Some(Request { epoch, write, replaces, is_refused: false });
                }
            }
            (Step::Lands(_), _) => self.land(world, &mut process, number)?,
            (Step::TimesOut(_), _) if process.late.is_none() => {
                let request = process.request.take()?;
                process.late = Some(request);
                process.is_unsettled |= request.epoch == epoch;
            }
            (Step::LandsLate(_), _) => {
                let request = process.late.take()?;
                self.apply(world, &process, number, request);
            }
            // The storage says what came of it, and that nothing will come of it any more.
            (Step::Settles(_), At::Leads) if process.is_unsettled => {
                let storage = *world.storage(number);
                process.late = process.late.filter(|late| late.epoch != epoch);
                (process.is_unsettled, process.known) = (false, storage.value);
                if storage.raised > epoch {
                    process.refuse();
                }
            }
            _ => return None,
        }
        *world.processes.get_mut(usize::from(number))? = process;
        Some(())
    }

    /// The request that is waited for reaches the storage, and its sender has the answer.
    fn land(&self, world: &mut World, process: &mut Process, number: u8) -> Option<()> {
        let mut request = process.request.take()?;
        if request.is_refused && process.at == At::Leads {
            (request.epoch, request.replaces) = (process.epoch, process.known);
        }
        let verdict = self.apply(world, process, number, request);
        let is_own = request.epoch == process.epoch;
        match verdict {
            Verdict::Accepted => {
                let (epoch, number) = request.write;
                *world.acknowledged.get_mut(usize::from(epoch))? = number;
                process.known = request.write;
            }
            Verdict::Overtaken if is_own => process.known = world.storage(number).value,
            Verdict::Overtaken => {}
            Verdict::Refused => {
                if is_own {
                    process.refuse();
                }
                if self.makes(Slip::SendsRefusedAgain) {
                    process.request = Some(Request { is_refused: true, ..request });
                }
            }
        }
        Some(())
    }

    /// The storage compares and writes in one transaction.
    fn apply(&self, world: &mut World, process: &Process, number: u8, request: Request) -> Verdict {
        let takes_later = self.makes(Slip::WriteTakesLaterEpoch) && process.at == At::Leads;
        let epoch = if takes_later { process.epoch } else { request.epoch };
        let compares_epochs = !self.makes(Slip::ComparesBeforeApply) && !self.is_unfenced(number);
        let storage = world.storage(number);
        if compares_epochs && epoch < storage.raised {
            return Verdict::Refused;
        }
        if self.bounds.compares && request.replaces != storage.value {
            return Verdict::Overtaken;
        }
        storage.value = request.write;
        world.returned |= request.is_refused;
        Verdict::Accepted
    }
}

impl Process {
    /// It forgets the region.
    fn refuse(&mut self) {
        (self.at, self.known) = (At::Idle, Write::default());
    }
}
