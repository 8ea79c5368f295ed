//! Named safety rules for mutation testing. Each rule marks the one place that enforces it, in this crate or
//! in a crate that uses it.
//!
//! With the `mutations` feature, rules can be disabled one at a time. The model checker (`proof/`, which
//! recompiles these sources), the simulator (`sim/`, built with its own `mutations` feature) or a test must
//! then detect a violation. Production builds lack the feature, so [`holds`] and [`carried`] return their
//! argument at no cost.
//!
//! A rule names a single check in the code. If two checks prevent the same fault, removing either alone is
//! undetectable, so neither is named here. [proof/README.md](../../../proof/README.md) lists those checks.

macro_rules! rules {
    ($($(#[$doc:meta])* $group:ident { $($name:ident = $says:literal,)* })*) => {
        /// A safety rule that mutation testing can disable.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum Rule {
            $($(#[doc = $says] $name,)*)*
        }

        impl Rule {
            /// Every safety rule, in declaration order.
            pub const ALL: &'static [Rule] = &[$($(Rule::$name),*),*];

            $($(#[$doc])* pub const $group: &'static [Rule] = &[$(Rule::$name),*];)*

            /// Returns the name of the rule's enum variant.
            pub fn name(self) -> &'static str {
                match self {
                    $($(Rule::$name => stringify!($name),)*)*
                }
            }

            /// Returns a one-line description of the rule.
            pub fn says(self) -> &'static str {
                match self {
                    $($(Rule::$name => $says,)*)*
                }
            }
        }
    };
}

rules! {
    /// Rules whose removal the model checker detects.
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
        FollowersToldAfterReport = "followers are told an epoch only after the region's writer has reported it",
        NewEpochResetsLag = "a new epoch resets a follower's lag, and voids a running follow",
        LagCountsFromStart = "a follower's lag counts from the beginning of a follow",
        FollowerReadChecksEpoch = "a follower checks its epoch again after a read",
    }
    /// Rules whose removal the simulator detects.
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
    /// Rules whose removal ordinary tests detect.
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
        UpgradeAfterCommit = "the target of a migration is upgraded only after the route is committed",
        ReplyNamesProcess = "a migration accepts a reply only from the process that it addressed",
        ReplyNamesEpoch = "a migration accepts a reply only for its own epoch",
        CatchUpTimesOut = "a migration is rolled back if its target does not catch up in time",
        StopCoversOlderEpochs = "a datanode that stops writing under an epoch also stops under all older ones",
        EvacuationNeedsFencing = "regions leave an impaired datanode only on a storage that fences",
        EvacuationNeedsMajority = "regions leave an impaired datanode only while most datanodes pass their checks",
        EvacuationLeavesZone = "an impaired datanode's regions go to another zone first",
        NoThirdDatanode = "a datanode that became impaired after receiving evacuated regions keeps its own",
        EvacueesGoBack = "evacuated regions go back once if their new datanode becomes impaired",
        ProbationHolds = "an impaired datanode receives regions again only after 60 s of passed checks",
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

/// Returns whether the code that implements a rule should run. Always true without the `mutations` feature.
#[inline(always)]
pub fn enabled(rule: Rule) -> bool {
    carried(rule, true, || false)
}

/// Marks a condition that a safety rule requires, and returns the condition unchanged.
#[cfg(not(feature = "mutations"))]
#[inline(always)]
pub const fn holds(_rule: Rule, holds: bool) -> bool {
    holds
}

/// Marks a value that a safety rule determines, and returns the value unchanged. `_without` computes the
/// value that mutation testing uses when the rule is disabled.
#[cfg(not(feature = "mutations"))]
#[inline(always)]
pub fn carried<T>(_rule: Rule, value: T, _without: impl FnOnce() -> T) -> T {
    value
}

/// Returns the clock drift bound ρ, in percent, unchanged. The model checker overrides it with a larger
/// value, because its time advances in coarse ticks.
#[cfg(not(feature = "mutations"))]
#[inline(always)]
pub const fn drift_percent(percent: u32) -> u32 {
    percent
}

#[cfg(feature = "mutations")]
pub use removed::{carried, drift_percent, exercised, holds, remove, set_drift_percent};

/// Disables rules for the whole process: the one passed to [`remove`], or else those in the comma-separated
/// `METASRV_WITHOUT` environment variable.
#[cfg(feature = "mutations")]
mod removed {
    use std::sync::LazyLock;
    use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

    use super::Rule;

    /// Marker for "no rule is disabled". No rule has this discriminant.
    const NONE: u32 = u32::MAX;

    /// Marker for "[`remove`] was never called", in which case `METASRV_WITHOUT` selects the disabled rules.
    const UNKNOWN: u32 = u32::MAX - 1;

    static NAMED: LazyLock<Vec<Rule>> = LazyLock::new(|| {
        let names = std::env::var("METASRV_WITHOUT").unwrap_or_default();
        Rule::ALL.iter().copied().filter(|rule| names.split(',').any(|name| name == rule.name())).collect()
    });
    static REMOVED: AtomicU32 = AtomicU32::new(UNKNOWN);
    static DRIFT_PERCENT: AtomicU32 = AtomicU32::new(0);
    static EXERCISED: [AtomicBool; Rule::ALL.len()] = [const { AtomicBool::new(false) }; Rule::ALL.len()];

    /// Disables `rule`, or enables all rules if it is `None`. Also clears the record of exercised rules.
    pub fn remove(rule: Option<Rule>) {
        REMOVED.store(rule.map_or(NONE, |rule| rule as u32), Ordering::SeqCst);
        for exercised in &EXERCISED {
            exercised.store(false, Ordering::SeqCst);
        }
    }

    /// Returns the rules that rejected a condition or changed a value since the last call of [`remove`].
    pub fn exercised() -> Vec<Rule> {
        let decided = |rule: &Rule| EXERCISED.get(*rule as usize).is_some_and(|it| it.load(Ordering::SeqCst));
        Rule::ALL.iter().copied().filter(decided).collect()
    }

    /// Overrides the clock drift bound, in percent, for the whole process.
    pub fn set_drift_percent(percent: u32) {
        DRIFT_PERCENT.store(percent, Ordering::SeqCst);
    }

    /// Returns the clock drift bound set by [`set_drift_percent`], or `percent` if none is set.
    pub fn drift_percent(percent: u32) -> u32 {
        match DRIFT_PERCENT.load(Ordering::Relaxed) {
            0 => percent,
            set => set,
        }
    }

    /// Returns the condition that `rule` requires, or `true` if the rule is disabled.
    pub fn holds(rule: Rule, holds: bool) -> bool {
        if !holds {
            mark_exercised(rule);
        }
        holds || is_removed(rule)
    }

    /// Returns `value`, or the result of `without` if `rule` is disabled.
    pub fn carried<T: PartialEq>(rule: Rule, value: T, without: impl FnOnce() -> T) -> T {
        let without = without();
        if value == without {
            return value;
        }
        mark_exercised(rule);
        if is_removed(rule) { without } else { value }
    }

    fn is_removed(rule: Rule) -> bool {
        match REMOVED.load(Ordering::Relaxed) {
            UNKNOWN => NAMED.contains(&rule),
            removed => removed == rule as u32,
        }
    }

    fn mark_exercised(rule: Rule) {
        if let Some(exercised) = EXERCISED.get(rule as usize)
            && !exercised.load(Ordering::Relaxed)
        {
            exercised.store(true, Ordering::Relaxed);
        }
    }
}
