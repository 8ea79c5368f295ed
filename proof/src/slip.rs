//! Mistakes that a shell could make. The core cannot guard against them: each names something that the core leaves to
//! whoever calls it. The models make one at a time, and the searches must find what comes of it.
//!
//! This shows that the shell's part is needed, and that the searches are able to see it. That metasrv and the datanode
//! do their part is shown by their own tests (proof/README.md has the list).

macro_rules! slips {
    ($($name:ident = $says:literal,)*) => {
        /// A mistake.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Slip {
            $(#[doc = $says] $name,)*
        }

        impl Slip {
            /// All of them.
            pub const ALL: &'static [Slip] = &[$(Slip::$name),*];

            /// Its name.
            pub fn name(self) -> &'static str {
                match self {
                    $(Slip::$name => stringify!($name),)*
                }
            }

            /// What is done wrong.
            pub fn says(self) -> &'static str {
                match self {
                    $(Slip::$name => $says,)*
                }
            }
        }
    };
}

slips! {
    Unfenced = "a write does not compare the fence",
    RevisionIgnored = "a write does not compare the revision of what it changes",
    UnknownIsFailed = "a write without an answer is taken for one that failed",
    GrantsWhileMoving = "a region is granted to its node while it is being given away",
    GrantsWhileRecording = "a process is granted leases while its successor is being recorded",
    DeadlineOnce = "leadership is not compared with the clock at the moment of a grant",
    ResignsWhileGranting = "a leader resigns and then stops granting",
    SuccessorKeepsEpoch = "a restarted process gets its predecessor's epoch",
    StopForgotten = "a process that was told to stop takes a later grant",
    LeaseFromAnswer = "a process counts its lease from the answer",
    LateAnswerGoesBack = "the answer to a change of a route overwrites what is known of a later one",
    ToldBeforeCommit = "a node is told to open a region before its route is committed",
    UpgradedBeforeCommit = "the target of a migration leads before its route is committed",
    PauseIsForGood = "a source that was told to pause does not go on by itself",
    EvidenceFromAnswer = "a keep-alive and a read count from their answers",
    TermUnfenced = "the first transaction of a term does not compare the key",
    AnswerCoversWhatIsNew = "an answer about all regions renews what was opened since its request",
    LeftOutTakesTheRest = "a region that an answer leaves out is renewed with the rest",
    ReadsBeforeClaim = "a storage is read before the new epoch is claimed there",
    AcksUnconfirmed = "a put is acknowledged though a newer epoch was claimed before it was durable",
    ReadsUnconfirmed = "a read is answered though a newer epoch is claimed",
    SharesEpoch = "an epoch is given to two processes",
    ReadTakesLaterEpoch = "a read is confirmed for a later epoch than that under which it began",
    ConfirmationIsOlder = "a read is confirmed by an answer that was asked for before it",
    KeepsRefused = "a process that was refused keeps in memory what it wrote",
    FollowsUnconfirmed = "a follower shows what it read though a newer epoch may be claimed",
    AgeFromAnswer = "the age of a read is counted from the storage's answer, not from the question",
    AgeFromConfirmation = "a follower counts the age of a read from the confirmation, not from its reading",
    WaitsOnlyToRead = "reads rely on leases, and a leader waits for those before it only before it answers reads",
    WaitsOnlyToAcknowledge = "reads rely on leases, and a leader waits for those before it only before it acknowledges puts",
    GoesOnUnsettled = "a write follows one that timed out, and neither is it settled nor are versions compared",
    RaiseIsForgotten = "a storage that restarts forgets that a newer epoch was raised",
    ComparesBeforeApply = "a storage compares the epoch of a write before the transaction that applies it",
    WriteTakesLaterEpoch = "a write is sent under a later epoch than that under which it began",
    SendsRefusedAgain = "a process that was refused sends its writes again under its next epoch",
    LeavesItsStorage = "a region moves to a datanode on another storage",
    LeadsByLeaseOnly = "a datanode leads that does not tell the storage its epoch",
    SplitsInPieces = "a split changes one route, and makes the other in a later transaction",
    MergeComparesOne = "a merge does not compare the revision of the region that goes",
    ChangesPending = "a region is split or merged before it has taken over what its route says",
    TakeOverForgotten = "a region that moves before it was granted forgets what it has to take over",
    ReadsBeforeRaise = "a region is taken over from before the epoch is raised there",
    TakesOverUnmarked = "a take-over is not marked as done, and is repeated",
    LooksForMarkFirst = "a take-over looks for its mark before the step that writes",
    TakesOverInPieces = "a take-over is marked as done before all of it is written",
    TakesOverMore = "a take-over replaces pairs outside of its range",
    ForgetsGivenAway = "a region that was split deletes what it gave away as soon as it is opened",
    WritesBeforeTakeOver = "a region is written to before its take-over is done",
    KeyUnchecked = "a key is not compared with the keys of its region",
    RangeOfOtherEpoch = "a key is compared with the keys of another epoch than the one under which it is written",
    ChildForgetsParent = "a region that was never granted does not wait for what its process was granted before",
    WordOfChildCounts = "a process's word that it stopped frees a region which it did not take over yet",
    OwnWritesGoOn = "a take-over does not wait for writes that its own process has under way",
    ReadsOnByLease = "a lease proves reads of a region that its process may not write to any more",
    FollowIgnoresEpoch = "`follow` succeeds although the storage has another epoch",
    FollowChecksFirst = "`follow` queries the storage's epoch before it reads",
    FollowShowsEarly = "`follow` shows what it read before the storage has answered with its epoch",
    SourceIsNotFenced = "a take-over ends the writes to its source, but does not raise the source's epoch",
    ReadOutlivesCopy = "a follower read stays valid when its copy is closed and opened again under the same epoch",
    RangeCheckedBeforeWait = "a follower read checks the range only before it waits for a `follow`",
    CatchUpKeepsReads = "a follower keeps its lag and its reads when it catches up as a migration's target",
    RenewalCoversFollowers = "the renewal of a datanode's region set also covers its followers",
    DemotedKeepsLease = "a writer that becomes a follower keeps its lease",
    DemotedKeepsRefused = "a writer that becomes a follower keeps a refused write in memory",
    DemotesDuringWrite = "a writer becomes a follower without waiting for its writes in flight",
    LateFollowDemotes = "a writer accepts `FollowRegions` of an older epoch",
    LateCloseEndsWriter = "`CloseRegions` for a follower also closes a writer",
    FollowOutlivesPromotion = "a running `follow` shows its result after the promotion",
    PromotionSkipsTail = "a promotion trusts a warm copy, and does not read to the end",
}
