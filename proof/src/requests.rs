//! The model of writes that reach a database late. The storage holds one region, and checks each write's epoch as it
//! applies the write. Two processes take turns as the writer. Their requests can arrive at any moment, even after they
//! have timed out.
//!
//! Either of two rules makes a late write harmless, and each has its own scope: the sender writes nothing more until it
//! knows the outcome, or the storage compares the version that each write replaces. To open the region, a process first
//! raises the storage's epoch, and then loads the data.
//!
//! The mutations are bugs in a storage, in the SDK, and in the placement of regions. `fencing/` covers reads.

use stateright::Property;

use crate::model::{Bounded, Specification};
use crate::slip::Slip;

/// Length of the arrays indexed by epoch or process. Both count from 1, and index 0 stands for none.
const MOST: usize = 4;
/// The process whose datanode uses a different storage. Only a mutation gives it the region.
const ELSEWHERE: u8 = 3;

/// The limits of a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    /// The highest epoch.
    pub epochs: u8,
    /// Maximum number of writes under each epoch.
    pub writes: u8,
    /// Whether the storage compares the version that a write replaces. If not, a sender must learn the outcome of a
    /// timed-out write before it writes again.
    pub compares: bool,
}

/// The model of late requests.
pub type Requests = Bounded<Bounds>;

/// Identifies a write by its epoch and its number within that epoch. Each write replaces the region's only value.
/// `(0, 0)` means that nothing was written.
type Write = (u8, u8);

/// One state of the model: two storages and the processes.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub struct World {
    /// The last epoch assigned to a process.
    given: u8,
    storage: Storage,
    /// The storage of the process `ELSEWHERE`.
    other: Storage,
    processes: [Process; MOST],
    /// The number of the last acknowledged write of each epoch.
    acknowledged: [u8; MOST],
    /// Whether the storage accepted a write after its client was told that the write was rejected.
    returned: bool,
}

/// The region's state in one storage.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
struct Storage {
    /// The highest epoch under which the region was opened.
    raised: u8,
    value: Write,
}

/// A process of a datanode.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
struct Process {
    /// The last epoch assigned to this process, or 0.
    epoch: u8,
    at: At,
    /// The write that this process believes to be the storage's current value.
    known: Write,
    /// Number of writes sent under the current epoch.
    sent: u8,
    /// The request whose response the process is waiting for.
    request: Option<Request>,
    /// A request that timed out, and may still reach the storage.
    late: Option<Request>,
    /// Whether the outcome of a write under the current epoch is unknown.
    is_unsettled: bool,
}

/// A process's progress in opening the region.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
enum At {
    /// The process has not been assigned the region, or the storage has rejected its epoch.
    #[default]
    Idle,
    /// The process was told to open the region.
    Told,
    /// The process has raised the storage's epoch to its own.
    Raised,
    /// The process has loaded the data, and acts as the writer.
    Leads,
}

/// A write in flight.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Request {
    /// The epoch under which the write began.
    epoch: u8,
    write: Write,
    replaces: Write,
    /// Whether the client was already told that this write was rejected.
    is_refused: bool,
}

/// A storage's response to a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Verdict {
    Accepted,
    /// The storage has a newer epoch.
    Refused,
    /// The stored version is not the one that the write expects to replace.
    Overtaken,
}

/// A step of the model. The number identifies a process.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[allow(missing_docs)] // The method `take` defines their effects.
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

    /// Returns the newest acknowledged write of the epochs below `epoch`.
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
        // A correct storage keeps its durable state across a restart, so only this mutation needs the step.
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
    /// Returns whether a mutation makes `process` rely on its lease alone, and never tell the storage its epoch.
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
            // A process can get a new epoch while a request is in flight. The request keeps its original epoch.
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
            // The process learns the outcome of its timed-out write, and the storage guarantees not to apply it later.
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

    /// Delivers the awaited request to the storage, and the response to `process`.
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

    /// Checks and applies `request` in one transaction of the storage.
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
    /// Drops the region after the storage has rejected this process's epoch.
    fn refuse(&mut self) {
        (self.at, self.known) = (At::Idle, Write::default());
    }
}
