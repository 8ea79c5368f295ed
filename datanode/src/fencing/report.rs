//! The results of the contract test: a [`Report`] of its cases, or the [`Violation`] that it found.

use std::fmt;

/// One case of the contract test.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Case {
    /// An acknowledged write is found by the next open. If the storage takes ranges, that includes the open
    /// of a split or merge. If it has followers, it includes tailing, promotion and demotion.
    NextOpen = 1,
    /// A writer is held while another process opens the region: before it sends, before its write is stored,
    /// and before it is confirmed.
    HeldWriter,
    /// Opens and writes under a lower epoch are refused.
    LowerEpoch,
    /// A second process cannot open a region under an epoch that is already in use.
    SameEpoch,
    /// An open is repeated, cancelled after it has raised the epoch, or held while a higher one completes. If
    /// the storage takes ranges, a take-over is repeated under the same epoch and under a later one.
    RepeatedOpen,
    /// The storage restarts right after an epoch was raised.
    Restart,
    /// A batch is written while another process opens the region. The test holds the batch, and then the
    /// open.
    Batch,
    /// A write that timed out reaches the storage after the next write was acknowledged.
    LateWrite,
    /// A fenced process reopens the region under a newer epoch. Writes of its old epoch must stay refused.
    ComesBack,
    /// Every process reads the newest epoch right after an open.
    NewestEpoch,
    /// A compaction is held before it deletes files, while another process opens the region.
    HeldCompaction,
    /// A second metasrv installation tries to open a region in the same storage, and must be refused.
    OtherInstallation,
    /// An open must complete under many overlapping writers. Then many opens run concurrently with writers
    /// and strict readers, and the history is checked.
    History,
}

impl Case {
    /// All cases, in the order in which they run.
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

    /// Returns the case's description, and the advice for a storage that fails it.
    fn texts(self) -> (&'static str, &'static str) {
        match self {
            Case::NextOpen => (
                "an acknowledged write is found by the next open",
                "Acknowledge a write only after it is durable and visible to every process.",
            ),
            Case::HeldWriter => (
                "a writer that is paused while another process opens the region",
                "Compare the epoch in the transaction that writes. If writing and comparing are separate \
                 steps, compare again after the write is durable, and let an open keep only the writes \
                 that it has read.",
            ),
            Case::LowerEpoch => (
                "a lower epoch",
                "Store the highest epoch of each region. Refuse every open and write under a lower epoch, \
                 and return the stored epoch in the refusal.",
            ),
            Case::SameEpoch => (
                "the same epoch from another process",
                "Store the process number with the epoch, and compare both.",
            ),
            Case::RepeatedOpen => (
                "an open that is repeated, interrupted after raising the epoch, or overtaken",
                "Let the process that owns an epoch reopen the region under that epoch, and read to the \
                 end of the log each time.",
            ),
            Case::Restart => (
                "a restart of the storage after the epoch was raised",
                "Make the raised epoch durable before anything is read: sync the file and its directory, or wait for the commit.",
            ),
            Case::Batch => (
                "a batch in flight during an open",
                "Raise the epoch before reading the region, and compare it for each request of a batch, \
                 not once per batch.",
            ),
            Case::LateWrite => (
                "a write that timed out and is stored late",
                "Resolve a write with an unknown outcome before sending the next one, or let each write \
                 name the version that it replaces, or accept no more writes until the next epoch.",
            ),
            Case::ComesBack => (
                "a refused process that gets the region back",
                "After a refusal, drop the region's cache and unsent writes. Compare the epoch under which \
                 a write started, not only its process.",
            ),
            Case::NewestEpoch => (
                "the newest epoch right after an open, from each process",
                "Query the storage each time, and disable caches of names and attributes (NFS: \
                 noac,lookupcache=none).",
            ),
            Case::HeldCompaction => (
                "a compaction that is paused before it deletes files",
                "Delete a file only after the storage has accepted, under the current epoch, a manifest \
                 that no longer lists the file.",
            ),
            Case::OtherInstallation => (
                "another installation on the same storage",
                "Store the installation id with the epoch, and refuse every other installation.",
            ),
            Case::History => (
                "many opens with concurrent writers and strict readers",
                "After each strict read, confirm with the storage that the epoch under which the read \
                 started is still the newest. Also check for races between two requests of one process.",
            ),
        }
    }

    /// Returns the advice for a storage that fails this case.
    pub(super) fn advice(self) -> &'static str {
        self.texts().1
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "case {}, {}", *self as u8, self.texts().0)
    }
}

/// A breach of the fencing contract that the test has found.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{case}: expected that {expected}, but {happened}. {advice}")]
pub struct Violation {
    /// The case that detected the violation.
    pub case: Case,
    /// The behavior that the contract requires.
    pub expected: String,
    /// The behavior that the storage showed instead.
    pub happened: String,
    /// Advice on how to fix the storage.
    pub advice: String,
}

/// A case that was skipped in whole or in part, because the storage lacks a pause point or an optional
/// method.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Untried {
    /// The case that was skipped.
    pub case: Case,
    /// Description of the missing pause point or method.
    pub reason: String,
}

/// The result of a contract test that found no violation.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
#[must_use = "check the report for skipped cases"]
pub struct Report {
    /// The skipped cases. Empty if every case ran in full.
    pub untried: Vec<Untried>,
    /// Number of opens in [`Case::History`].
    pub opens: usize,
    /// Number of acknowledged writes in [`Case::History`].
    pub writes: usize,
    /// Number of successful strict reads in [`Case::History`].
    pub reads: usize,
}

impl Report {
    /// Returns the cases that ran in full and passed.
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
            writeln!(f, "skipped    {case}: {reason}")?;
        }
        writeln!(
            f,
            "cases 1 and 5 include take-overs only if the storage supports key ranges \
             (Connection::open_range)"
        )?;
        write!(
            f,
            "{} opens ran concurrently with {} writes and {} strict reads",
            self.opens, self.writes, self.reads
        )
    }
}
