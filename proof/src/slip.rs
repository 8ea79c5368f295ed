//! Mistakes that the code around the core could make. The core cannot prevent them, because each concerns a duty of its
//! caller. The models inject one mistake at a time, and a search must find the resulting violation.
//!
//! That shows that each duty is necessary, and that the searches can detect its neglect. The simulation and the ordinary
//! tests check that the real server and SDK fulfil these duties (`proof/README.md`).

macro_rules! slips {
    ($($name:ident = $says:literal,)*) => {
        /// A bug that can be injected into a model.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Slip {
            $(#[doc = $says] $name,)*
        }

        impl Slip {
            /// All bugs that can be injected.
            pub const ALL: &'static [Slip] = &[$(Slip::$name),*];

            /// Returns the name of the variant.
            pub fn name(self) -> &'static str {
                match self {
                    $(Slip::$name => stringify!($name),)*
                }
            }

            /// Returns a description of the bug.
            pub fn says(self) -> &'static str {
                match self {
                    $(Slip::$name => $says,)*
                }
            }
        }
    };
}

slips! {
    Unfenced = "a leader writes to etcd without checking its election key",
    RevisionIgnored = "a leader writes to etcd without checking the revision of the record",
    UnknownIsFailed = "a leader treats an unanswered write to etcd as failed",
    GrantsWhileMoving = "a leader renews a region's lease while it commits the region's move",
    GrantsWhileRecording = "a leader renews a process's leases while it registers that process's replacement",
    DeadlineOnce = "a leader grants a lease without checking its own deadline",
    ResignsWhileGranting = "a leader resigns before it stops granting leases",
    SuccessorKeepsEpoch = "a restarted datanode gets the same epoch as its old process",
    StopForgotten = "a datanode accepts a lease after it was told to stop writing",
    LeaseFromAnswer = "a datanode counts its lease from the arrival of the response",
    LateAnswerGoesBack = "a late response from etcd overwrites a newer route in the leader's memory",
    ToldBeforeCommit = "a datanode is told to open a region before the route is committed",
    UpgradedBeforeCommit = "a migration's target becomes the writer before the new route is committed",
    PauseIsForGood = "a migration's source that was told to pause never resumes on its own",
    EvidenceFromAnswer = "a leader counts its deadline from the arrival of etcd's responses",
    TermUnfenced = "the first transaction of a term does not check the election key",
    CountsFromBoot = "a replica counts the time before its start as time in which its self-checks failed",
    AnswerCoversWhatIsNew = "a set renewal covers a region that was opened after the heartbeat was sent",
    LeftOutTakesTheRest = "a datanode applies a set renewal to a region that the renewal excludes",
    ReadsBeforeClaim = "a new writer loads the data before it claims its epoch in the storage",
    AcksUnconfirmed = "a writer acknowledges a put although a newer epoch was claimed before the put was durable",
    ReadsUnconfirmed = "a writer answers a read although a newer epoch has been claimed",
    SharesEpoch = "two processes get the same epoch",
    ReadTakesLaterEpoch = "a read starts under one epoch and is confirmed under a later one",
    ConfirmationIsOlder = "a read is confirmed by an epoch check that was sent before the read",
    KeepsRefused = "a writer keeps a rejected write in its memory",
    FollowsUnconfirmed = "a follower serves data without checking for a newer epoch",
    AgeFromAnswer = "a read's age is counted from the end of the epoch check instead of its start",
    AgeFromConfirmation = "a follower counts a read's age from the epoch check instead of from reading the data",
    WaitsOnlyToRead = "reads rely on leases, but a new writer acknowledges puts before older leases have expired",
    WaitsOnlyToAcknowledge = "reads rely on leases, but a new writer answers reads before older leases have expired",
    GoesOnUnsettled = "a writer continues after a write timed out, and the storage does not compare versions",
    RaiseIsForgotten = "the storage forgets the newest epoch when it restarts",
    ComparesBeforeApply = "the storage checks a write's epoch outside the transaction that applies the write",
    WriteTakesLaterEpoch = "a write starts under one epoch and is sent under a later one",
    SendsRefusedAgain = "a writer sends rejected writes again under its next epoch",
    LeavesItsStorage = "a region moves to a datanode that uses a different storage",
    LeadsByLeaseOnly = "a datanode becomes the writer without telling the storage its epoch",
    SplitsInPieces = "a split commits its two routes in separate transactions",
    MergeComparesOne = "a merge does not check the revision of the route that it deletes",
    ChangesPending = "a region is split or merged while its own take-over is still pending",
    TakeOverForgotten = "a region loses its pending take-over when it moves before its first lease",
    ReadsBeforeRaise = "a take-over reads its source before it fences the source",
    TakesOverUnmarked = "a take-over writes no marker, and so is repeated",
    LooksForMarkFirst = "a take-over checks for its marker separately from the step that writes the keys",
    TakesOverInPieces = "a take-over writes its marker before it has written all keys",
    TakesOverMore = "a take-over overwrites keys outside its range",
    ForgetsGivenAway = "after a split, the source deletes the transferred keys as soon as it is opened",
    WritesBeforeTakeOver = "a region accepts writes before its take-over is complete",
    KeyUnchecked = "a datanode writes a key without checking the region's range",
    RangeOfOtherEpoch = "a key is checked against the range of one epoch and written under another",
    ChildForgetsParent = "a new region without a lease moves without waiting for the lease of its source region",
    WordOfChildCounts = "a new region moves once it reports that it stopped writing, although its source may still write",
    OwnWritesGoOn = "a take-over does not wait for its own process's writes in flight",
    ReadsOnByLease = "a datanode answers reads under its lease after it was told to stop writing to the region",
    FollowIgnoresEpoch = "`follow` succeeds although the storage has another epoch",
    FollowChecksFirst = "`follow` queries the storage's epoch before it reads",
    FollowShowsEarly = "`follow` makes data visible before it has checked the storage's epoch",
    SourceIsNotFenced = "a take-over stops the writes to its source, but does not raise the source's epoch",
    ReadOutlivesCopy = "a follower read stays valid when its copy is closed and opened again under the same epoch",
    RangeCheckedBeforeWait = "a follower read checks the range only before it waits for a `follow`",
    CatchUpKeepsReads = "a follower keeps serving reads while it catches up as a migration's target",
    RenewalCoversFollowers = "a set renewal also gives leases to the datanode's followers",
    DemotedKeepsLease = "a writer that becomes a follower keeps its lease",
    DemotedKeepsRefused = "a writer that becomes a follower keeps a rejected write in memory",
    DemotesDuringWrite = "a writer becomes a follower without waiting for its writes in flight",
    LateFollowDemotes = "a writer accepts `FollowRegions` of an older epoch",
    LateCloseEndsWriter = "`CloseRegions` for a follower also closes a writer",
    FollowOutlivesPromotion = "a `follow` call applies its result after the follower has become the writer",
    PromotionSkipsTail = "a follower becomes the writer without reading the latest writes from the storage",
    LoadsUnreplicated = "an owner reloads a region without first committing a new serial",
    WriteSkipsSerial = "a write does not compare the serial when it begins",
    CommitSkipsSerial = "a write commits although its serial has become stale or was displaced",
    ReadSkipsSerial = "a strict read compares only the epoch",
    LoadSkipsSerial = "a load does not compare the serial",
    LoadChecksFirst = "a load compares the serial before it reads the rows",
    ReadOutlivesReload = "a strict read stays valid when the state that it used is reloaded",
    SerialIsReused = "after a rewind, an owner continues from the stored serial",
    OverlapIsNotDisplaced = "a new serial leaves the claims of overlapping regions valid",
    OpenSkipsServed = "an open does not compare the storage with the region's served state",
    OpenSkipsPosition = "an open compares only the epoch of the served state",
    RefusedOpenRecordsEpoch = "an open records its epoch before it compares the served state",
    FenceCountsAsOpen = "the epoch of a fence counts as an epoch under which the region was opened",
    MoveForgetsServed = "a route loses its served state if the region moves again before it is opened",
    CopyKeepsId = "a copy in another place has the id of its original",
    CatchUpAddsOne = "a route that is below the storage's epoch rises by one",
    KindIsNotStored = "a leader keeps only in its memory that a storage fences",
    ChangingStorageAdmits = "a leader admits a datanode that does not fence while its storage starts to fence",
    ChangingStorageAllows = "a leader allows writes past a lease while their storage returns to leases",
    ChangingStorageSkipsWaits = "a leader moves a region before its lease has expired while its storage returns to leases",
    WaitsForSetting = "a leader waits only for the configured length of its own leases",
    ResignationLowersRecord = "a resignation writes the configured length of leases to the term's record",
    GrantsAfterOlderRestore = "a leader grants at once after a restore that has waited only for the configured lease",
    HoldRenewsLapsedLease = "a leader that suspects a rollback renews a lease that has lapsed",
    HoldIsNotInherited = "a leader ignores that its predecessor still suspected a rollback",
}
