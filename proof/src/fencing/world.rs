//! A state of the model: the storage's log for each epoch, the processes, and what reads have returned.

/// Length of the arrays indexed by epoch or process. Both count from 1, and index 0 stands for none.
pub const MOST: usize = 4;

/// A set of puts, as a count per epoch. A count of `n` stands for the first `n` puts of that epoch.
pub type Puts = [u8; MOST];

/// One state of the model: the storage and the processes.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub struct World {
    /// The last epoch assigned to a process.
    pub given: u8,
    /// The storage's log for each epoch.
    pub logs: [Log; MOST],
    /// The datanode processes.
    pub processes: [Process; MOST],
    /// The puts that any read may have returned.
    pub shown: Puts,
    /// The puts that strict reads have returned.
    pub shown_strictly: Puts,
    /// Set if a read returned a result that was too stale.
    pub broken: Option<Broken>,
}

/// The way in which a read was too stale.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Broken {
    /// A strict read missed a put that was acknowledged, or returned by a strict read, before it began.
    Strict,
    /// A read missed a put that was acknowledged longer ago than the age that the read reported.
    Aged,
}

/// The storage's log of one epoch.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub struct Log {
    /// The process that has claimed the epoch, or 0.
    pub claimed: u8,
    /// Number of durable puts.
    pub written: u8,
    /// Number of acknowledged puts.
    pub acknowledged: u8,
    /// Once the log is sealed: the epoch of the preceding log, and how many of that log's puts are part of the region.
    pub seal: Option<(u8, u8)>,
    /// Whether this epoch's lease has expired. Used only if reads rely on leases.
    pub lease_is_over: bool,
}

/// A process of a datanode.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub struct Process {
    /// The last epoch assigned to this process, or 0.
    pub epoch: u8,
    pub at: At,
    /// The puts in memory, which reads return.
    pub memory: Puts,
    /// A strict read that is waiting for an epoch check.
    pub read: Option<Read>,
    /// The result of the epoch check in flight.
    pub word: Option<Word>,
}

/// A strict read that has taken its result from memory, but has not returned it yet.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Read {
    /// The epoch under which the read began.
    pub epoch: u8,
    /// Whether the result lacks a put that the read must see.
    pub misses: bool,
    /// Whether an epoch check was sent after the read began.
    pub is_asked_for: bool,
}

/// The result of an epoch check, as of the moment when the check was sent. The model drops it when the process leaves
/// the epoch, because a later arrival would have no more effect than an earlier one.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Word {
    /// Whether no newer epoch had been claimed.
    pub is_newest: bool,
    /// Whether memory lacked an acknowledged put although no newer epoch had been claimed.
    pub misses: bool,
}

/// A process's progress in following the region, opening it or writing to it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub enum At {
    /// The process is neither opening nor writing the region, for example because the storage rejected its epoch.
    #[default]
    Idle,
    /// As a follower, the process has read the first `counted` puts of `epoch` and the logs before it. `misses` tells
    /// whether that data lacked an acknowledged put.
    Followed { epoch: u8, counted: u8, misses: bool },
    /// The process was told to open the region.
    Told,
    /// The process has claimed its epoch.
    Claimed,
    /// The process has read the earlier logs. The fields are the last sealed log's epoch and its number of puts.
    Read(u8, u8),
    /// The process acts as the writer, and has no put in progress.
    Leads,
    /// A put has passed the first check that no newer epoch is claimed.
    Admitted,
    /// The put is durable, and awaits the second epoch check.
    Written,
}

impl Process {
    pub fn leads(&self) -> bool {
        matches!(self.at, At::Leads | At::Admitted | At::Written)
    }

    /// Adds puts loaded from the storage to those in memory.
    pub fn learn(&mut self, puts: Puts) {
        self.memory = most(self.memory, puts);
    }
}

impl World {
    /// Returns the log of `epoch`.
    pub fn log(&self, epoch: u8) -> Log {
        self.logs.get(usize::from(epoch)).copied().unwrap_or_default()
    }

    /// Returns the log of `epoch` for a change.
    pub fn log_mut(&mut self, epoch: u8) -> Option<&mut Log> {
        self.logs.get_mut(usize::from(epoch))
    }

    /// Returns the newest claimed epoch, or 0.
    pub fn newest(&self) -> u8 {
        (1..=self.given).rev().find(|epoch| self.log(*epoch).claimed > 0).unwrap_or(0)
    }

    /// Returns the epoch and the number of puts of the newest sealed log below `epoch`.
    pub fn before(&self, epoch: u8) -> (u8, u8) {
        let newest = (1..epoch).rev().find(|earlier| self.log(*earlier).seal.is_some());
        newest.map_or((0, 0), |newest| (newest, self.log(newest).written))
    }

    /// Returns the region's contents up to the first `counted` puts of `epoch`, following the seals to earlier logs.
    pub fn up_to(&self, mut epoch: u8, mut counted: u8) -> Puts {
        let mut puts = Puts::default();
        while epoch > 0 {
            if let Some(of_epoch) = puts.get_mut(usize::from(epoch)) {
                *of_epoch = counted;
            }
            (epoch, counted) = self.log(epoch).seal.unwrap_or_default();
        }
        puts
    }

    /// Returns all acknowledged puts.
    pub fn acknowledged(&self) -> Puts {
        self.logs.map(|log| log.acknowledged)
    }

    /// Returns whether every writer has loaded those of `puts` that belong to epochs before its own.
    pub fn is_found(&self, puts: Puts) -> bool {
        self.processes.iter().filter(|process| process.leads()).all(|process| {
            let (before, counted) = self.log(process.epoch).seal.unwrap_or_default();
            let earlier = usize::from(process.epoch);
            has(&self.up_to(before, counted)[..earlier], &puts[..earlier])
        })
    }

    /// Returns whether the leases of all epochs below `epoch` have expired.
    pub fn is_alone(&self, epoch: u8) -> bool {
        (1..epoch).all(|earlier| self.log(earlier).lease_is_over)
    }
}

/// Returns whether the set of puts `those` includes all of `these`.
pub fn has(those: &[u8], these: &[u8]) -> bool {
    those.iter().zip(these).all(|(those, these)| those >= these)
}

/// Returns the union of two sets of puts.
pub fn most(mut puts: Puts, others: Puts) -> Puts {
    for (count, other) in puts.iter_mut().zip(others) {
        *count = (*count).max(other);
    }
    puts
}
