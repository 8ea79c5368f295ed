//! What the contract test says in the end: a [`Report`] of its cases, or the [`Violation`] that it found.

use std::fmt;

/// One case of the contract test.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Case {
    /// An acknowledged write is found by the next open. If the storage takes ranges, that includes the open of a split or merge.
    NextOpen = 1,
    /// A writer is held before it sends, before its write lands, and before it is confirmed, while another process opens the region.
    HeldWriter,
    /// A lower epoch opens nothing and writes nothing.
    LowerEpoch,
    /// An epoch belongs to one process.
    SameEpoch,
    /// An open is repeated, cut off after it has raised the epoch, or held while a higher one completes. If the storage takes ranges, a
    /// take-over is repeated under the same epoch and under a later one.
    RepeatedOpen,
    /// The storage restarts right after an epoch was raised.
    Restart,
    /// A batch is written while another process opens the region; either of them is held.
    Batch,
    /// A write that timed out lands when its successor was acknowledged.
    LateWrite,
    /// A process that was refused gets the region back.
    ComesBack,
    /// Every process knows the newest epoch right after an open.
    NewestEpoch,
    /// A compaction is held before it deletes files, while another process opens the region.
    HeldCompaction,
    /// A second installation uses the same storage.
    OtherInstallation,
    /// An open gets past many overlapping writers. Then many opens run beside writers and strict readers, and their history is checked.
    History,
}

impl Case {
    /// All of them, in the order in which they are tried.
    pub const ALL: [Case; 13] = [
        Case::NextOpen,
        Case::HeldWriter,
        Case::LowerEpoch,
        Case::SameEpoch,
        Case::RepeatedOpen,
        Case::Restart,
        Case::Batch,
        Case::LateWrite,
        Case::ComesBack,
        Case::NewestEpoch,
        Case::HeldCompaction,
        Case::OtherInstallation,
        Case::History,
    ];

    /// Its name, and what to do where it fails.
    fn texts(self) -> (&'static str, &'static str) {
        match self {
            Case::NextOpen => (
                "an acknowledged write is found by the next open",
                "Acknowledge a write only when it is durable where every process reads it.",
            ),
            Case::HeldWriter => (
                "a writer that stands still while another process opens the region",
                "Compare the epoch in the transaction that writes; or, where writing is one step and comparing another, compare it again \
                 after the write is durable, and let an open count only what it has read.",
            ),
            Case::LowerEpoch => (
                "a lower epoch",
                "Keep the highest epoch of each region in the storage, and refuse every open and every write below it by naming it.",
            ),
            Case::SameEpoch => (
                "the same epoch from another process",
                "Store the number of the process beside the epoch, and compare both.",
            ),
            Case::RepeatedOpen => (
                "an open that is repeated, cut off after its raise, or overtaken",
                "Let the process that owns an epoch open the region under it again, and read to the end each time.",
            ),
            Case::Restart => (
                "a restart of the storage after the raise",
                "Make the raised epoch durable before anything is read: sync the file and its directory, or wait for the commit.",
            ),
            Case::Batch => (
                "a batch under way during an open",
                "Raise the epoch before the region is read, and compare it for each request of a batch, not once for all of them.",
            ),
            Case::LateWrite => (
                "a write that timed out and lands late",
                "Settle a write of unknown outcome before the next one, or let each write name the version that it replaces; or take no \
                 write before the next epoch.",
            ),
            Case::ComesBack => (
                "a refused process that gets the region back",
                "Drop the region's cache and unsent writes at a refusal, and compare the epoch under which a write began, not only its process.",
            ),
            Case::NewestEpoch => (
                "the newest epoch right after an open, from each process",
                "Ask the storage each time, and switch off caches of names and attributes (NFS: noac,lookupcache=none).",
            ),
            Case::HeldCompaction => (
                "a compaction that stands still before its deletions",
                "Delete only files that a manifest no longer names which the storage has accepted under the present epoch.",
            ),
            Case::OtherInstallation => (
                "another installation on the same storage",
                "Store the id of the installation beside the epoch, and refuse every other one.",
            ),
            Case::History => (
                "many opens beside writers and strict readers",
                "Confirm each strict read at the storage after reading, under the epoch with which it began; and look for steps that two \
                 requests of one process take at the same time.",
            ),
        }
    }

    /// What to do where it fails.
    pub(super) fn advice(self) -> &'static str {
        self.texts().1
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "case {}, {}", *self as u8, self.texts().0)
    }
}

/// The storage breaks the contract.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{case}: expected that {expected}, but {happened}. {advice}")]
pub struct Violation {
    /// The case that found it.
    pub case: Case,
    /// What the contract asks for.
    pub expected: String,
    /// What the storage did instead.
    pub happened: String,
    /// What to do about it.
    pub advice: String,
}

/// A case, or a part of one, that the storage gave no opportunity to try.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Untried {
    /// The case.
    pub case: Case,
    /// Why.
    pub reason: String,
}

/// No violation was found in what was tried.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
#[must_use = "what was not tried may not hold"]
pub struct Report {
    /// What was not tried. Empty: everything was.
    pub untried: Vec<Untried>,
    /// Opens in the last case.
    pub opens: usize,
    /// Writes that were acknowledged in the last case.
    pub writes: usize,
    /// Strict reads that succeeded in the last case.
    pub reads: usize,
}

impl Report {
    /// The cases that were tried as a whole, and hold.
    pub fn passed(&self) -> Vec<Case> {
        let is_whole = |case: &Case| self.untried.iter().all(|untried| untried.case != *case);
        Case::ALL.into_iter().filter(is_whole).collect()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for case in self.passed() {
            writeln!(f, "passed     {case}")?;
        }
        for Untried { case, reason } in &self.untried {
            writeln!(f, "not tried  {case}: {reason}")?;
        }
        writeln!(
            f,
            "cases 1 and 5 include take-overs only if the storage takes ranges (Connection::open_range)"
        )?;
        write!(f, "{} opens beside {} writes and {} strict reads", self.opens, self.writes, self.reads)
    }
}
