//! A datanode: its role in the region, its lease and its messages in flight. The core computes the lease's length.

use metasrv_core_proof::id::Epoch;
use metasrv_core_proof::procedure::instruction::{Answer, HeldAs, Instruction, OpenRegion};
use metasrv_core_proof::timing::usable_lease;

use crate::clock::{NOW, Rate, Units, left, timing};

/// A datanode's clock runs as slowly as allowed. That is the worst case, because it makes leases last longest.
const RATE: Rate = Rate::Slow;

/// Age of a heartbeat at which the lease granted in response to it has already expired.
const STALE: Units = 3;

/// A datanode, with its only process.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Node {
    /// If the region is open: whether as the writer (true) or as a read-only candidate (false), and under which epoch.
    pub open: Option<(bool, u8)>,
    /// Time until the lease expires.
    until: Units,
    /// The highest epoch under which the datanode was told to stop writing.
    stopped: u8,
    /// The last instruction sent to the datanode. It may be executed at any time, and repeatedly.
    pub told: Option<Told>,
    /// A lease renewal in flight: the time since its heartbeat was sent, and its epoch.
    pub grant: Option<(Units, u8)>,
    /// The datanode's last reply. It may reach a leader at any time, and repeatedly.
    pub reply: Option<Said>,
}

/// An instruction, and the epoch that it names.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[allow(missing_docs)] // The variants mirror the core's instructions.
pub enum Told {
    OpenCandidate(u8),
    Flush(u8),
    Downgrade(u8),
    Pause(u8),
    CatchUp(u8),
    Lead(u8),
    Close(u8),
}

/// A reply, and the epoch of the instruction that it answers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[allow(missing_docs)] // The variants mirror the core's answers.
pub enum Said {
    Flushing(u8),
    Flushed(u8),
    Stopping(u8),
    Stopped(u8),
    Paused(u8),
    CaughtUp(u8),
    CannotCatchUp(u8),
}

impl Told {
    /// Converts an instruction of the core to one of the model.
    pub fn by(instruction: Instruction) -> Told {
        let small = |epoch: Epoch| u8::try_from(epoch.0).unwrap_or(u8::MAX);
        match instruction {
            Instruction::OpenCandidate { epoch, .. } => Told::OpenCandidate(small(epoch)),
            Instruction::Flush { epoch, .. } => Told::Flush(small(epoch)),
            Instruction::Downgrade { epoch, .. } => Told::Downgrade(small(epoch)),
            Instruction::Pause { epoch, .. } => Told::Pause(small(epoch)),
            Instruction::CatchUp { epoch, .. } => Told::CatchUp(small(epoch)),
            Instruction::Upgrade { epoch, .. } => Told::Lead(small(epoch)),
            Instruction::Close { epoch, .. } => Told::Close(small(epoch)),
        }
    }
}

impl Said {
    /// Converts the reply to the epoch and the `Answer` that the core's migration procedure takes, if it has one.
    pub fn answer(self) -> Option<(Epoch, Answer)> {
        let (epoch, answer) = match self {
            Said::Flushing(_) | Said::Stopping(_) => return None,
            Said::Flushed(epoch) => (epoch, Answer::Flushed),
            Said::Paused(epoch) => (epoch, Answer::Paused),
            Said::Stopped(epoch) => (epoch, Answer::Stopped { position: None }),
            Said::CaughtUp(epoch) => (epoch, Answer::CaughtUp),
            Said::CannotCatchUp(epoch) => (epoch, Answer::CannotCatchUp),
        };
        Some((Epoch(epoch.into()), answer))
    }
}

impl Node {
    /// Creates a datanode without a lease. If `open` is an epoch, it has the region open as the writer under that
    /// epoch.
    pub fn new(open: Option<u8>) -> Node {
        let open = open.map(|epoch| (true, epoch));
        Node { open, until: 0, stopped: 0, told: None, grant: None, reply: None }
    }

    /// Advances time by one tick.
    pub fn tick(&mut self) {
        self.until = self.until.saturating_sub(RATE.tick());
        if let Some((age, _)) = &mut self.grant {
            *age = age.saturating_add(RATE.tick());
        }
        self.grant.take_if(|(age, _)| *age >= STALE);
    }

    /// Returns the epoch under which the datanode may write now, if it needs a lease to write.
    pub fn writes(&self) -> Option<u8> {
        self.writes_on().filter(|_| self.until > 0)
    }

    /// Returns the epoch under which the datanode writes on a storage that fences, even without a leader, until the storage
    /// rejects it.
    pub fn writes_on(&self) -> Option<u8> {
        self.open.filter(|(leads, epoch)| *leads && *epoch > self.stopped).map(|(_, epoch)| epoch)
    }

    /// Returns the role and epoch that the datanode reports in a heartbeat.
    pub fn held(&self) -> Option<OpenRegion> {
        let (leads, epoch) = self.open?;
        let role = match leads {
            true if epoch <= self.stopped => HeldAs::Downgraded,
            true => HeldAs::Writer,
            false => HeldAs::Candidate,
        };
        Some(OpenRegion { role, epoch: Epoch(epoch.into()) })
    }

    /// Applies the lease renewal in flight.
    pub fn receive(&mut self) -> Option<()> {
        let (age, epoch) = self.grant.take()?;
        if self.open == Some((true, epoch)) && epoch > self.stopped {
            let until = left(NOW + usable_lease(timing().region_lease)).saturating_sub(age);
            self.until = self.until.max(until);
        }
        Some(())
    }

    /// Executes the last instruction, unless the datanode holds the region under a higher epoch.
    pub fn obey(&mut self) -> Option<()> {
        let held = self.open.map_or(0, |(_, epoch)| epoch);
        let told = self.told?;
        let (Told::OpenCandidate(epoch)
        | Told::Flush(epoch)
        | Told::Downgrade(epoch)
        | Told::Pause(epoch)
        | Told::CatchUp(epoch)
        | Told::Lead(epoch)
        | Told::Close(epoch)) = told;
        (held <= epoch).then_some(())?;
        match told {
            Told::OpenCandidate(epoch) if self.open.is_none() => self.hold(false, epoch),
            Told::OpenCandidate(_) => return None,
            Told::Flush(epoch) => self.reply = Some(Said::Flushed(epoch)),
            // A pause expires by itself, so the datanode keeps its right to write.
            Told::Pause(epoch) => self.reply = Some(Said::Paused(epoch)),
            Told::Downgrade(epoch) => {
                self.stopped = self.stopped.max(epoch);
                self.reply = Some(Said::Stopped(epoch));
            }
            Told::CatchUp(epoch) if self.open == Some((false, epoch)) => {
                self.reply = Some(Said::CaughtUp(epoch))
            }
            Told::CatchUp(epoch) => self.reply = Some(Said::CannotCatchUp(epoch)),
            Told::Lead(epoch) if held < epoch && epoch > self.stopped => self.hold(true, epoch),
            Told::Lead(_) => return None,
            Told::Close(_) => (self.open, self.until) = (None, 0),
        }
        Some(())
    }

    /// Begins a downgrade that takes long, as a sidecar's does while its application saves, or a flush, during which
    /// a singleton goes on writing until its lease ends. [`Node::obey`] ends either.
    pub fn begin_slow_stop(&mut self) -> Option<()> {
        let epoch = self.writes_on()?;
        match self.told? {
            told if told == Told::Flush(epoch) => self.reply = Some(Said::Flushing(epoch)),
            told if told == Told::Downgrade(epoch) => {
                (self.stopped, self.reply) = (epoch, Some(Said::Stopping(epoch)))
            }
            _ => return None,
        }
        Some(())
    }

    fn hold(&mut self, leads: bool, epoch: u8) {
        (self.open, self.until) = (Some((leads, epoch)), 0);
    }
}
