//! Named safety rules for mutation testing. Each rule marks the one place that enforces it, in this crate or
//! in a crate that uses it.
//!
//! With the `mutations` feature, rules can be disabled one at a time. The model checker (`proof/`, which
//! recompiles these sources), the simulator (`sim/`, built with its own `mutations` feature) or a test must
//! then detect a violation. Production builds lack the feature, so the markers return their
//! argument at no cost.
//!
//! A rule names a single check in the code. If two checks prevent the same fault, removing either alone is
//! undetectable, so neither is named here. `proof/README.md` lists those checks.
//!
//! In the descriptions, TTL is the length of the leader's election lease, L is the length of a region's
//! lease, and ρ is the bound on clock drift. A set renewal renews all the regions of a datanode at once.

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
            pub const fn name(self) -> &'static str {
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
        LeadershipIsShort = "a leader shortens its election lease to TTL·(1−ρ)/(1+ρ), to allow for clock drift",
        LeaseIsShort = "a datanode shortens its lease to L·(1−ρ), to allow for clock drift",
        GrantWaitIsLong = "a leader waits L·(1+ρ) for a lease to expire, to allow for clock drift",
        UnknownEndCostsTtl = "a new leader waits one more TTL if the previous leader did not resign",
        SuccessorWaitsForGrants = "a restarted datanode waits until the current leader's leases to its old process have expired",
        SuccessorWaitsForTerms = "a restarted datanode waits until earlier leaders' leases to its old process have expired",
        EndOfTheRecorded = "the leader skips the wait for a restarted datanode's old leases only if the registered process has exited",
        MoveWaitsForGrants = "a region moves only after the current leader's last lease on it has expired",
        MoveWaitsForTerms = "a region moves only after the leases of earlier leaders have expired",
        CertificateOfTheHolder = "proof that a process has exited frees only the regions of that process",
        StoppedUnderThisEpoch = "a datanode's report that it stopped writing is valid only for the epoch in the report",
        MoveRaisesEpoch = "moving a region raises its epoch",
        GapIsWithheld = "a migration stops renewing the region's lease once it has told the source to stop",
        SourceIsWaitedFor = "if a migration's source does not confirm that it stopped, the migration waits for its lease to expire",
        UndoRaisesEpoch = "rolling back a migration raises the epoch if the source was already told to stop",
        OnlyFencedCommitFirst = "only on a storage that fences may a migration commit the new route while the source still writes",
        FencedCommitFirst = "on a storage that fences, a migration commits the new route before it stops the source",
        SourceStaysOpen = "a migration's source keeps the region open until the target has become the writer",
        OlderEvidenceCounts = "a leader counts its deadline from its last keep-alive or its last read of the election key, whichever is older",
        LateEvidenceRevivesNothing = "a response from etcd that arrives after the leader's deadline does not restore leadership",
        RenewalIsEarned = "a leader renews its election lease only while its self-checks succeed",
        WithheldIsNotGranted = "the leader does not renew the lease of a region that it is taking away",
        OnlyStoragesFreeAtOnce = "only on a storage that fences may a region fail over before its lease has expired",
        StrayIsNotRenewed = "renewing a region set skips each open region that does not match its route",
        SplitRaisesEpoch = "both parts of a split get a higher epoch than the original region had",
        MergeExceedsBothEpochs = "a merged region gets a higher epoch than either original region had",
        LaneStatesKnownSet = "a datagram renews only the region set that the datanode reported in its heartbeats",
        LaneOnlyWhenSteady = "a UDP datagram renews leases only if the datanode's regions all match their routes and expire together",
        LaneGrantIsAccounted = "the leader waits for a lease renewed by a datagram as for any other lease",
        FollowersToldAfterReport = "followers are told an epoch only after the region's writer has reported it",
        NewEpochResetsLag = "a new epoch resets a follower's lag, and invalidates a `follow` call in progress",
        LagCountsFromStart = "a follower measures its lag from the start of a `follow` call",
        FollowerReadChecksEpoch = "a follower checks its epoch again after a read",
        DigestMatchesRoutes = "a leader renews a region set that was never listed to it only if its digest equals that of the routes",
        StorageFencesIfAllDo = "a storage starts to fence only if all its datanodes do",
        LeasesNeedProof = "a storage returns to leases only after its processes that fence have ended",
        LostWritersCount = "a process that was replaced without proof of its end keeps its storage from returning to leases",
        RestoreAssumesFencing = "after a restore, a storage fences if one of its recorded processes does",
        KindsBarOlderLeaders = "the kinds of storages are stored in a format with which release 0.1.4 refuses to lead",
        SlowLeaderGetsTime = "a standby waits longer for a leader that has reported a lag",
        SuccessorIsPrompt = "an overloaded leader hands over only to a standby without lag",
        HandOverIsTriedOnce = "a leader does not hand over if its predecessor was overloaded too",
        SlowStopIsNotUndone = "a migration is not rolled back after its source has replied that it is still stopping",
        SlowStopOutlastsLease = "a migration waits beyond the lease while its source replies that it is still stopping",
        SlowFlushIsAwaited = "a migration keeps renewing the lease while its source replies that it is still flushing",
        LongLeaseIsRecordedFirst = "a leader grants a longer lease only after its term's record has that length",
        LongLeaseIsWaitedFor = "a leader's waits and its term's record keep a longer length until the last such lease has expired",
        LoweringCountsAtOnce = "a leader grants no longer lease while a write that lowers its term's record may take effect",
        UnrecordedLeasesAreLong = "if the records of earlier terms may be lost, the wait covers the longest possible lease",
        DroppedHoldersAreAwaited = "a keyspace gets no lease while a holder of a dropped keyspace with its name may have one",
        DropCoversEarlierTerms = "the wait for a dropped keyspace's holder covers the leases of earlier terms",
        DropIsRecordedFirst = "a leader stores that a drop is incomplete before it deletes a keyspace's routes",
        DropOutlivesLeader = "after an incomplete drop, a new leader holds new keyspaces until earlier leases have expired",
        HoldOutlivesLeader = "a new leader continues the hold of a keyspace that waits for a dropped one",
        ColdLeaderHolds = "a leader that has not just heard its predecessor assumes a rollback of the store",
        StampsShowRollback = "a stamp that the store lacks proves a rollback",
        RollCallIsComplete = "a roll call releases a pool only if it has more witnesses than absent processes",
        RollCallListens = "a roll call releases no pool during its first heartbeat interval",
        WitnessIsRecorded = "only the process that the store records is a witness in a roll call",
        HoldCoversOtherSettings = "the hold after a rollback covers the longest lease that a replica or a stamp names",
    }
    /// Rules whose removal the simulator detects.
    SIMULATION {
        WritesAreFenced = "every write of a leader to etcd is conditional on its election key",
        WritesCompareRevisions = "every write of a leader to etcd is conditional on the revisions of the records that it changes",
        UnknownIsSettled = "a leader retries an unanswered write to etcd until it knows the outcome",
        DeadlineAtGrant = "a leader checks its own deadline each time it grants a lease",
        StopsGrantingFirst = "a leader stops granting leases before it resigns",
        SuccessorRaisesEpochs = "a restarted datanode gets its regions back under higher epochs",
        ToldAfterCommit = "the leader tells a datanode to open a region only after the route is committed",
        DeadlineAtWrite = "a datanode checks before each write that its lease has not expired",
        StopIsForGood = "a datanode that was told to stop writing under an epoch never writes under that epoch again",
        LaneAnswerIsSigned = "a datanode ignores a datagram with a wrong checksum",
        CrashesQuarantine = "a region is held back after two processes have died while they opened it",
        UnreachedPortCounts = "a port that has never worked counts against its datanode if the leader reaches other ports",
        LeasedStorageWaits = "the regions of a storage that does not fence keep the lease rules",
        PoolsAreApart = "the brake counts the datanodes of each storage apart from all others",
        ReplacementsCancel = "a datanode that joins a pool cancels one that fell silent before, in the brake's count",
        SiblingsMustWork = "a region's back-off grows only if most other regions of its pool work",
        FailingWorkerIsRelieved = "a sidecar whose calls fail while another's succeed loses its regions and its readiness",
        NewWorkerIsTried = "a new worker is ready only after a work call has succeeded, if other workers succeed",
        BacklogIsNoSilence = "time during which the leader is behind its input does not count as a datanode's silence",
        ProgressIsProof = "a replica that works through a backlog keeps its election lease, although its self-checks are late",
        RelistWaitsForCalm = "a leader that steps down in an overload lists the store only after the overload",
        LagLengthensLeases = "a leader that is far behind its input grants longer leases",
        RequestNamesInstallation = "a datanode refuses a request that followed a route of another installation, or of a copy",
    }
    /// Rules whose removal ordinary tests detect.
    TESTS {
        LeaseFromSending = "a datanode counts a lease from the time at which it sent the heartbeat",
        SilenceOfThisTerm = "a new leader counts a datanode's silence only from the start of its own term",
        DeafnessIsNoSilence = "time during which the leader itself was stalled does not count as a datanode's silence",
        AttemptsAreApart = "a candidate ignores responses that belong to an earlier election attempt",
        ChangedStandsApart = "when a region's route changes, the leader tracks that region's lease individually",
        AnswerNamesItsSet = "a datanode accepts a set renewal only for a region set that it recently sent",
        RevisionsOnlyRise = "a datanode ignores a set renewal that is based on older routes than the previous renewal",
        SetCoversWhatItKnew = "a set renewal covers only regions that have not changed since the heartbeat was sent",
        LeftOutStandsApart = "a set renewal does not extend the lease of a region that it excludes",
        MovesWithItsData = "a region never moves to a datanode that uses a different storage",
        KeyIsCheckedAtWrite = "a datanode writes a key only to the region whose range contains the key",
        LoopNeedsLease = "the leader starts no failover or other work after its leadership has expired",
        BudgetHolds = "sharding by load stays within its limits on the number of splits, moves and merges",
        OlderVersionsDoNotLead = "a route with a key range is stored in a format that versions without keyspaces reject",
        RefusedMeansNotWritten = "a router reports a request as not executed only if that is certain",
        LaneRefusesRepeats = "a duplicate or out-of-order datagram renews nothing",
        LaneAsksFirst = "when datagrams stop, the leader probes the heartbeat stream before it suspects the datanode",
        BucketOpenExpectsEpoch = "on a bucket, opening a region fails if another writer opened its database in the meantime",
        BucketFlushesBeforeClone = "on a bucket, a database is flushed before its keys are handed off or cloned",
        BucketKeepsHandOff = "on a bucket, compaction keeps handed-off keys until the receiving region has had a lease",
        BucketVerifiesConflict = "on a bucket, creating an object is reported as a conflict only if the object exists",
        UpgradeAfterCommit = "a migration's target becomes the writer only after the new route is committed",
        ReplyNamesProcess = "a migration accepts a reply only from the process that it addressed",
        ReplyNamesEpoch = "a migration accepts a reply only for its own epoch",
        CatchUpTimesOut = "a migration is rolled back if its target does not catch up in time",
        StopCoversOlderEpochs = "a datanode that stops writing under an epoch also stops under all older ones",
        EvacuationNeedsFencing = "regions leave an impaired datanode only if its storage fences old writers",
        EvacuationNeedsMajority = "regions leave an impaired datanode only while most datanodes pass storage checks and port probes",
        EvacuationLeavesZone = "an impaired datanode's regions go to another zone first",
        NoThirdDatanode = "a datanode is not evacuated if it became impaired soon after it received evacuated regions",
        EvacueesGoBack = "evacuated regions go back once if their new datanode becomes impaired",
        ProbationHolds = "an impaired datanode receives regions again only after it has worked for 60 s",
        DisagreementStops = "a new client joins no cluster while its configured replicas belong to several",
        OwnClusterKeeps = "a client joins no copy while a replica of its own lineage responds",
        CopyMustBeConfigured = "a client joins a copy only through a configured address",
        CopyMustSucceed = "a client joins a copy only if that began after its own leader was last heard, or has most of its addresses",
        TwinIsACopy = "a leader that has led at the same time as the client's own belongs to a copy",
        ResumeNeedsOneHistory = "a route watch resumes only at a replica that has watched the store since the routes were confirmed",
        SuspectsOpenApart = "regions that were being opened at the same crashes are retried in separate batches",
        OtherDeathsExcuse = "the back-off of a quarantined region starts again if processes also die without it",
        SmallRegionsProveSooner = "a small region is not blamed for the death of a process that has served it for 0.5 s",
        MigrationProves = "a region is not blamed for the deaths before its last completed migration",
        LastDatanodeIsSpared = "a quarantined region is not retried automatically on the last datanode of its storage",
        QuarantineIsStored = "a new leader continues the quarantine of a region that kills processes",
        CopiesWaitForWriter = "after a crash, no new follower loads a region until its writer has survived it",
        CopiesQuarantine = "a follower is held back after two processes have died while they loaded it",
        FailuresQuarantine = "a region that fails on two datanodes stops moving, and counts against neither",
        ReachedPortsAreStored = "a new leader knows that an earlier one has reached the ports",
        RequestsShowFirewall = "failed probes of all ports do not count while clients' requests succeed",
        FailedRequestsImpair = "a datanode is impaired if no read or no write succeeds in most of its regions",
        RecentLossesCount = "the brake counts a lost datanode for a whole lease, even if its regions have moved",
        TargetIsHeard = "no region fails over to a datanode whose stream has ended or whose heartbeat is overdue",
        SettlingIsLimited = "a cluster that has not recovered from a series of faults for 10 s is unhealthy, even if each fault is short",
        AutomaticIdsExpire = "the brake stops counting an automatic id after a limited silence",
        ExitPassesBrake = "the regions of a process that is proven to have exited fail over while the brake is engaged",
        RecoveryIsShared = "if several regions of a pool kill processes, the recovery of one ends the back-off of the others",
        SearchIsLimited = "suspects that have waited 12 s for their batches are opened together",
        CallsMustOverlap = "a sidecar's failures count as its own only if another's calls succeeded at the same time",
        KeyspaceMustExist = "an application whose keyspace is missing is reported, and is not ready",
        KeyspaceMustBeOwn = "an application whose keyspace is on another storage is reported, and is not ready",
        LostKeyspaceReturns = "a sidecar creates its keyspace again after a recovery or a restore has lost it",
        DroppedKeyspaceStays = "a running sidecar does not create a keyspace again that an operator has dropped",
        RenewalEndsNoWrite = "renewing the guard of a blocked call does not count as the end of a write",
        BacklogSlowsPace = "a leader that stays behind its input sheds routine work",
        LateProbeIsNoEvidence = "a port probe that times out counts only if the leader kept up meanwhile",
        ReturnRevokesStrikes = "a process that was declared lost, and is alive, gives no region a strike",
        ReturnsProlongPause = "after a stall of the leader, failovers wait while absent datanodes are returning",
        PredecessorDrains = "the successor of an overloaded leader does not count silence while datanodes may still wait for that leader",
        SilenceFollowsLease = "a datanode is lost only after it has been silent for the longest lease that it may have",
        LongLeasesAreInherited = "a new leader begins with long leases if its predecessor had them",
        RecoveryIsResumed = "a new leader resumes its predecessor's recovery from an overload, and does not begin it again",
        LostTermsHoldGrants = "a leader renews only valid leases while others may be valid that the store does not record",
        WritesNeedLastChange = "a leader's write fails if the store has lost that leader's last change",
        LongLeasesOutlastShedding = "leases stay long while the leader tries its normal pace after an overload",
        UnnamedStorageIsPrivate = "datanodes that report no storage id share a storage only if the operator has declared that",
        ReadsAreLogged = "a read of etcd goes through its Raft log, or follows a request that did",
        OpenChecksOwner = "a region does not open on the data of another keyspace or region",
        OpenChecksRange = "a region does not open with a range that its storage has replaced, at any epoch",
        OpenChecksTakers = "a region does not open if another region has taken its keys over",
        RollbackRaisesEpochs = "after a rollback of the store, every route gets an epoch above those of the lost history",
        RollbackComparesRanges = "after a rollback, a route yields to stored ranges that are newer than its own, whatever its epoch",
        RollbackHoldsUnlisted = "after a rollback, a storage that cannot be listed is held if a datanode shows a lost region",
        StoredIdsAreChecked = "a leader issues a region id only after it has checked the storages for higher ones",
        ReportedIdsCount = "a region that a datanode has open under an id that was never issued proves a rollback",
        UncheckedRoutesAreHeld = "a restored route that the storage cannot confirm stays closed until an operator confirms it",
        DropFenceOutlivesLeader = "a new leader fences the regions that an interrupted drop of a keyspace has deleted",
    }
    /// Rules that the interruption test (`sim/src/interruptions`) checks on a real storage.
    INTERRUPTIONS {
        FailedOpenCloses = "the SDK closes a region whose take-over failed",
        WriterChecksEpoch = "the reference storage uses a writer's in-memory data only while that writer's epoch is the newest",
        MarkNamesEpoch = "the marker of a completed take-over records the source region and the take-over's epoch",
        TakerFencesEndedRegion = "a merge fences the source region even if the last process to open that region died while opening it",
        DropFencesSource = "dropping a keyspace also fences the source of an unfinished take-over",
        RestoreAdoptsRanges = "after a restore, the leader adopts newer key ranges from the storage",
        RestoreFencesRegions = "after a restore, the leader fences stored regions that are missing from the snapshot",
        TakeOverNeedsLease = "a region with a pending take-over does not write before its first lease",
        OpenChecksServed = "the reference storage refuses to open or copy a region that lacks its last served state",
    }
}

impl Rule {
    /// Returns whether the code that implements the rule should run. Always true without the `mutations` feature.
    #[inline(always)]
    pub fn is_enabled(self) -> bool {
        carried(self, true, || false)
    }
}

/// Marks a condition that a safety rule requires, and returns the condition unchanged.
#[cfg(not(feature = "mutations"))]
#[inline(always)]
pub fn holds(_rule: Rule, holds: bool) -> bool {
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
pub fn drift_percent(percent: u32) -> u32 {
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

    static NAMED: LazyLock<String> = LazyLock::new(|| std::env::var("METASRV_WITHOUT").unwrap_or_default());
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
            UNKNOWN => NAMED.split(',').any(|name| name == rule.name()),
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
