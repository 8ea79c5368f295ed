//! The rules of safety by name, each at the one place that decides by it: in this crate, and in the shells around it.
//!
//! A rule can be removed, one at a time, where this crate is compiled with the feature `mutations`. Then whatever is there to
//! see the rule missed must see it: the model (`proof/`, which compiles these sources once more), the simulation (`sim/`,
//! built with its feature of the same name), or tests. Without the feature, which is how every program is built, [`holds`]
//! and [`carried`] hand back what they are given and cost nothing.
//!
//! A name stands for a guard, not for a sentence: where two guards forbid the same thing, neither can be missed
//! alone, and neither is named here ([proof/README.md](../../../proof/README.md) lists them).

macro_rules! rules {
    ($($(#[$doc:meta])* $group:ident { $($name:ident = $says:literal,)* })*) => {
        /// A rule that can be removed.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum Rule {
            $($(#[doc = $says] $name,)*)*
        }

        impl Rule {
            /// All of them.
            pub const ALL: &'static [Rule] = &[$($(Rule::$name),*),*];

            $($(#[$doc])* pub const $group: &'static [Rule] = &[$(Rule::$name),*];)*

            /// Its name.
            pub fn name(self) -> &'static str {
                match self {
                    $($(Rule::$name => stringify!($name),)*)*
                }
            }

            /// What it says.
            pub fn says(self) -> &'static str {
                match self {
                    $($(Rule::$name => $says,)*)*
                }
            }
        }
    };
}

rules! {
    /// What the model sees missed.
    MODEL {
        LeadershipIsShort = "leadership lasts for TTL·(1−ρ)/(1+ρ), not for the TTL",
        LeaseIsShort = "a datanode uses L·(1−ρ) of a lease",
        GrantWaitIsLong = "a leader waits L·(1+ρ) for its own grants",
        UnknownEndCostsTtl = "a predecessor that did not resign may have granted for a whole TTL after its end",
        SuccessorWaitsForGrants = "a restarted process waits for what this term granted to its predecessor",
        SuccessorWaitsForTerms = "a restarted process waits for what earlier terms granted to its predecessor",
        EndOfTheRecorded = "a process's proved end ends the waiting for that process only",
        MoveWaitsForGrants = "a region moves only after the last grant of this term is over",
        MoveWaitsForTerms = "a region moves only after what earlier terms granted is over",
        CertificateOfTheHolder = "a certificate frees the regions of that process only",
        StoppedUnderThisEpoch = "a process's word that it stopped counts for the epoch it names",
        MoveRaisesEpoch = "a region moves under a raised epoch",
        GapIsWithheld = "nothing is granted for a region from its source's order to stop on",
        SourceIsWaitedFor = "a migration goes on without its source's word only after all that it was granted is over",
        UndoRaisesEpoch = "a migration that is undone after its source's order to stop raises the epoch",
        OnlyFencedCommitFirst = "a migration commits its route beside a writing source only if the storage refuses older writers",
        FencedCommitFirst = "where the storage refuses older writers, no source is stopped before the route is committed",
        SourceStaysOpen = "the source of a migration keeps the region open until the target leads",
        OlderEvidenceCounts = "leadership lasts by the older of a keep-alive and a read of the key",
        LateEvidenceRevivesNothing = "evidence that comes after the deadline brings no leadership back",
        RenewalIsEarned = "the election lease is renewed only while the leader's own work is proved",
        WithheldIsNotGranted = "a region that is being taken away is not renewed",
        OnlyStoragesFreeAtOnce = "a region that may be written to is free at once only if its storage refuses the old writer",
        StrayIsNotRenewed = "what a node holds otherwise than the routes say is not renewed with the rest",
        SplitRaisesEpoch = "both parts of a region that is split get a higher epoch than it had",
        MergeExceedsBothEpochs = "regions that are merged get a higher epoch than either had",
        LaneStatesKnownSet = "a datagram renews only the set that the stream has reported",
        LaneOnlyWhenSteady = "a datagram renews nothing while any region is an exception",
        LaneGrantIsAccounted = "what a datagram renews is waited for like any grant",
    }
    /// What the simulation sees missed.
    SIMULATION {
        WritesAreFenced = "whatever a leader writes compares its election key",
        WritesCompareRevisions = "whatever a leader writes compares the revisions of what it changes",
        UnknownIsSettled = "a write without an answer is sent again until its outcome is certain",
        DeadlineAtGrant = "leadership is compared with the clock at each grant",
        StopsGrantingFirst = "a leader stops granting before it resigns",
        SuccessorRaisesEpochs = "a restarted process gets the regions of its node under raised epochs",
        ToldAfterCommit = "a node is told to open a region after its route is committed",
        DeadlineAtWrite = "a datanode compares the deadline with its clock at each write",
        StopIsForGood = "a process that was told to stop writing under an epoch refuses it for good",
        LaneAnswerIsSigned = "a datanode takes no datagram with a wrong checksum",
    }
    /// What tests see missed.
    TESTS {
        LeaseFromSending = "a datanode counts a lease from the sending of what it answers",
        SilenceOfThisTerm = "the silence of a node counts from the begin of the term",
        DeafnessIsNoSilence = "time in which the leader could not hear is no silence of a node",
        AttemptsAreApart = "what answers an earlier attempt says nothing of the present one",
        ChangedStandsApart = "a region whose route changes keeps an account of its own",
        AnswerNamesItsSet = "an answer renews a set that a request stated",
        RevisionsOnlyRise = "an answer that compared with older routes than one before it renews nothing",
        SetCoversWhatItKnew = "an answer renews what is held unchanged since its request",
        LeftOutStandsApart = "a region that an answer leaves out takes nothing from it",
        MovesWithItsData = "a region goes to no node that names another storage than its own",
        KeyIsCheckedAtWrite = "a key is written to the region that has it, and to no other",
        LoopNeedsLease = "the control loop begins nothing where leadership is over",
        BudgetHolds = "no more regions are split, moved and merged by load than the budget allows",
        OlderVersionsDoNotLead = "a route with keys has a format that older versions refuse",
        RefusedMeansNotWritten = "a router says that nothing was done only where that is certain",
        LaneRefusesRepeats = "a repeated or overtaken datagram renews nothing",
        LaneAsksFirst = "silence on the lane is a suspicion only after a question on the stream",
        BucketOpenExpectsEpoch = "on a bucket, an open expects the engine's writer epoch that it read before its swap",
        BucketFlushesBeforeClone = "on a bucket, a database is flushed before its keys are handed off or cloned",
        BucketKeepsHandOff = "on a bucket, a compaction keeps handed-off keys until their taker has had a lease",
        BucketVerifiesConflict = "on a bucket, a create fails as a conflict only if the object exists",
    }
    /// Rules that the interruption test (`sim/src/interruptions`) checks on a real storage.
    INTERRUPTIONS {
        FailedOpenCloses = "the SDK closes a region whose take-over failed",
        WriterChecksEpoch = "the reference storage trusts a writer's memory only while its epoch is the newest",
        MarkNamesEpoch = "a take-over mark names the source region and the epoch of the take-over",
        TakerFencesEndedRegion = "a taker fences a merged-away region whose last claim was never sealed",
        DropFencesSource = "dropping a keyspace also fences the source of an unfinished take-over",
        RestoreAdoptsRanges = "after a restore the leader adopts newer ranges from the storage",
        RestoreFencesRegions = "after a restore the leader fences stored regions that the snapshot does not know",
        TakeOverNeedsLease = "a region with a pending take-over does not write before its first lease",
    }
}

/// Whether the code that implements a rule runs. Always true without the feature `mutations`.
#[inline(always)]
pub fn enabled(rule: Rule) -> bool {
    carried(rule, true, || false)
}

/// Whether a condition holds that a rule demands.
#[cfg(not(feature = "mutations"))]
#[inline(always)]
pub const fn holds(_rule: Rule, holds: bool) -> bool {
    holds
}

/// A value that a rule makes what it is. `_without` would be the value if there were no such rule.
#[cfg(not(feature = "mutations"))]
#[inline(always)]
pub fn carried<T>(_rule: Rule, value: T, _without: impl FnOnce() -> T) -> T {
    value
}

/// The share ρ in percent by which clocks may run fast or slow, made larger in the proof, where time goes in ticks.
#[cfg(not(feature = "mutations"))]
#[inline(always)]
pub const fn drift_percent(percent: u32) -> u32 {
    percent
}

#[cfg(feature = "mutations")]
pub use removed::{carried, drift_percent, exercised, holds, remove, set_drift_percent};

/// Rules are removed for the whole program: one by [`remove`], or those that the variable `METASRV_WITHOUT` lists, separated by commas.
#[cfg(feature = "mutations")]
mod removed {
    use std::sync::LazyLock;
    use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

    use super::Rule;

    /// No rule has this number.
    const NONE: u32 = u32::MAX;

    /// [`remove`] was not called, so the environment decides.
    const UNKNOWN: u32 = u32::MAX - 1;

    static NAMED: LazyLock<Vec<Rule>> = LazyLock::new(|| {
        let names = std::env::var("METASRV_WITHOUT").unwrap_or_default();
        Rule::ALL.iter().copied().filter(|rule| names.split(',').any(|name| name == rule.name())).collect()
    });
    static REMOVED: AtomicU32 = AtomicU32::new(UNKNOWN);
    static DRIFT_PERCENT: AtomicU32 = AtomicU32::new(0);
    static EXERCISED: [AtomicBool; Rule::ALL.len()] = [const { AtomicBool::new(false) }; Rule::ALL.len()];

    /// From now on the program runs without this rule, or with all; and it is not known of any whether it decided something.
    pub fn remove(rule: Option<Rule>) {
        REMOVED.store(rule.map_or(NONE, |rule| rule as u32), Ordering::SeqCst);
        for exercised in &EXERCISED {
            exercised.store(false, Ordering::SeqCst);
        }
    }

    /// The rules that decided something since: what they demand did not hold, or the value is another one by them.
    pub fn exercised() -> Vec<Rule> {
        let decided = |rule: &Rule| EXERCISED.get(*rule as usize).is_some_and(|it| it.load(Ordering::SeqCst));
        Rule::ALL.iter().copied().filter(decided).collect()
    }

    /// From now on clocks may be wrong by this share.
    pub fn set_drift_percent(percent: u32) {
        DRIFT_PERCENT.store(percent, Ordering::SeqCst);
    }

    /// See the other one.
    pub fn drift_percent(percent: u32) -> u32 {
        match DRIFT_PERCENT.load(Ordering::Relaxed) {
            0 => percent,
            set => set,
        }
    }

    /// See the other one.
    pub fn holds(rule: Rule, holds: bool) -> bool {
        if !holds {
            note(rule);
        }
        holds || is_removed(rule)
    }

    /// See the other one.
    pub fn carried<T: PartialEq>(rule: Rule, value: T, without: impl FnOnce() -> T) -> T {
        let without = without();
        if value == without {
            return value;
        }
        note(rule);
        if is_removed(rule) { without } else { value }
    }

    fn is_removed(rule: Rule) -> bool {
        match REMOVED.load(Ordering::Relaxed) {
            UNKNOWN => NAMED.contains(&rule),
            removed => removed == rule as u32,
        }
    }

    fn note(rule: Rule) {
        if let Some(exercised) = EXERCISED.get(rule as usize)
            && !exercised.load(Ordering::Relaxed)
        {
            exercised.store(true, Ordering::Relaxed);
        }
    }
}
