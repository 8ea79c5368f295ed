//! A node: how it holds the region, what it was told, and until when it may write. The deadline is the core's.

use metasrv_core_proof::id::Epoch;
use metasrv_core_proof::procedure::instruction::{Answer, Held, HeldAs, Instruction};
use metasrv_core_proof::timing::usable_lease;

use crate::clock::{NOW, Rate, Units, left, timing};

/// The clock of every node is as slow as can be: it only ever stops by it.
const RATE: Rate = Rate::Slow;

/// A grant that is asked for so long ago gives nothing any more.
const STALE: Units = 3;

/// A node.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Node {
    /// How it holds the region: to lead it or as a candidate, and under which epoch.
    pub open: Option<(bool, u8)>,
    /// What is left of its lease.
    until: Units,
    /// The highest epoch under which it was told to stop writing.
    stopped: u8,
    /// What it was last told; it may do it at any time from then on, and again.
    pub told: Option<Told>,
    /// A grant on its way: units since its request was sent, and its epoch.
    pub grant: Option<(Units, u8)>,
    /// What it last replied; that may come at any time, and again.
    pub reply: Option<Said>,
}

/// An instruction, and the epoch that it names.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[allow(missing_docs)] // As the core has them.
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
#[allow(missing_docs)] // As the core has them.
pub enum Said {
    Flushed(u8),
    Stopped(u8),
    Paused(u8),
    CaughtUp(u8),
    CannotCatchUp(u8),
}

impl Told {
    /// What the core tells.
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
    /// As the core hears it.
    pub fn answer(self) -> (Epoch, Answer) {
        let (epoch, answer) = match self {
            Said::Flushed(epoch) => (epoch, Answer::Flushed),
            Said::Paused(epoch) => (epoch, Answer::Paused),
            Said::Stopped(epoch) => (epoch, Answer::Stopped { position: None }),
            Said::CaughtUp(epoch) => (epoch, Answer::CaughtUp),
            Said::CannotCatchUp(epoch) => (epoch, Answer::CannotCatchUp),
        };
        (Epoch(epoch.into()), answer)
    }
}

impl Node {
    /// It holds the region under this epoch, or does not.
    pub fn new(open: Option<u8>) -> Node {
        let open = open.map(|epoch| (true, epoch));
        Node { open, until: 0, stopped: 0, told: None, grant: None, reply: None }
    }

    /// A tick of true time passes.
    pub fn tick(&mut self) {
        self.until = self.until.saturating_sub(RATE.tick());
        if let Some((age, _)) = &mut self.grant {
            *age = age.saturating_add(RATE.tick());
        }
        self.grant.take_if(|(age, _)| *age >= STALE);
    }

    /// The epoch that it may write under now.
    pub fn writes(&self) -> Option<u8> {
        self.writes_on().filter(|_| self.until > 0)
    }

    /// The epoch that it writes under until the storage refuses it, if it never hears of a leader again.
    pub fn writes_on(&self) -> Option<u8> {
        self.open.filter(|(leads, epoch)| *leads && *epoch > self.stopped).map(|(_, epoch)| epoch)
    }

    /// How it says that it holds the region.
    pub fn held(&self) -> Option<Held> {
        let (leads, epoch) = self.open?;
        let role = match leads {
            true if epoch <= self.stopped => HeldAs::Downgraded,
            true => HeldAs::Leader,
            false => HeldAs::Candidate,
        };
        Some(Held { role, epoch: Epoch(epoch.into()) })
    }

    /// Takes the grant that is on its way.
    pub fn receive(&mut self) -> Option<()> {
        let (age, epoch) = self.grant.take()?;
        if self.open == Some((true, epoch)) && epoch > self.stopped {
            let until = left(NOW + usable_lease(timing().region_lease)).saturating_sub(age);
            self.until = self.until.max(until);
        }
        Some(())
    }

    /// Does what it was told, unless it holds the region under a higher epoch.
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
            // The pause ends by itself, so it takes no right away.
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

    fn hold(&mut self, leads: bool, epoch: u8) {
        (self.open, self.until) = (Some((leads, epoch)), 0);
    }
}
