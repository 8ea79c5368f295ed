//! The scopes (searches with fixed limits), and the scope that must detect each mutation.
//!
//! A mutation disables a safety rule of the core, or injects a bug into a model. Its search runs on one thread, so the
//! numbers of states and steps are reproducible.

use metasrv_core_proof::guard::Rule;

use crate::copies::{self, Copies};
use crate::dropped::{self, DroppedKeyspaces};
use crate::election::{self, Elections};
use crate::fencing::{self, Fencing, Reads};
use crate::followers::{self, Followers};
use crate::long_leases::{self, LongLeases};
use crate::migration::{self, Migrations};
use crate::overload::{self, Overloads};
use crate::ranges::{self, Ranges};
use crate::region::{self, Happens, Region};
use crate::requests::{self, Requests};
use crate::rollbacks::{self, Rollbacks};
use crate::search::{Effort, Outcome, search};
use crate::serials::{self, Serials};
use crate::sets::{self, Sets};
use crate::slip::Slip;
use crate::storage_kinds::{self, StorageKinds};

/// Maximum number of states, including duplicates, that the search for a mutation generates.
const BUDGET: usize = 20_000_000;

/// A named search of one model with fixed limits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Scope {
    /// The name that `--scope` selects.
    pub name: &'static str,
    /// The model to search, and its bounds.
    pub within: Within,
    /// For a scope too large to search completely, the maximum number of states to generate, including duplicates.
    pub most: Option<usize>,
}

/// A choice of model, with the bounds of its search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Within {
    /// Leases and moves of one region.
    Region(region::Bounds),
    /// Elections.
    Election(election::Bounds),
    /// Migrations of one region.
    Migration(migration::Bounds),
    /// Renewal of the leases on two regions at once.
    Sets(sets::Bounds),
    /// Fencing: writes and reads without leases.
    Fencing(fencing::Bounds),
    /// Fencing: writes that reach the storage late.
    Requests(requests::Bounds),
    /// Splits and merges.
    Ranges(ranges::Bounds),
    /// Followers and their reads.
    Followers(followers::Bounds),
    /// Failovers of a database.
    Serials(serials::Bounds),
    /// Copies of a storage.
    Copies(copies::Bounds),
    /// The kinds of a storage.
    StorageKinds(storage_kinds::Bounds),
    /// Leadership under overload.
    Overload(overload::Bounds),
    /// Leases that change their length.
    LongLeases(long_leases::Bounds),
    /// The model of a store that is rolled back.
    Rollbacks(rollbacks::Bounds),
    /// Keyspaces that are dropped and created again.
    Dropped(dropped::Bounds),
}

const NOTHING: Happens = Happens { deaths: false, stops: false, resigns: false, late_requests: false };

const fn of_region(
    name: &'static str,
    terms: u8,
    routes: u8,
    processes: &'static [u8],
    happens: Happens,
) -> Scope {
    Scope { name, most: None, within: Within::Region(region::Bounds { terms, routes, processes, happens }) }
}

const fn of_election(name: &'static str, leases: u8, happens: election::Happens) -> Scope {
    Scope {
        name,
        most: None,
        within: Within::Election(election::Bounds { leases, candidates: 1, begun: false, happens }),
    }
}

/// The leader changes up to twice, and the region moves once.
pub const TERMS: Scope = of_region("terms", 3, 2, &[0, 1], NOTHING);
/// The leader changes once, and the region moves away and back.
pub const MOVES: Scope = of_region("moves", 2, 3, &[0, 1], NOTHING);
/// Leaders resign.
pub const RESIGNS: Scope = of_region("resigns", 2, 2, &[0, 1], Happens { resigns: true, ..NOTHING });
/// A datanode restarts while its old process may still run.
pub const RESTARTS: Scope = of_region("restarts", 2, 3, &[0, 0], NOTHING);
/// Processes exit, and proof of an exit reaches the leader late or repeatedly. The region may also move.
pub const DEATHS: Scope = of_region("deaths", 1, 3, &[0, 1, 0], Happens { deaths: true, ..NOTHING });
/// The region passes between three processes of one datanode, which may exit.
pub const HEIRS: Scope = of_region("heirs", 1, 3, &[0, 0, 0], Happens { deaths: true, ..NOTHING });
/// The leader tells the region's writer to stop writing.
pub const STOPS: Scope = of_region("stops", 1, 2, &[0, 1], Happens { stops: true, ..NOTHING });
/// Heartbeats arrive late or twice.
pub const LATE: Scope = of_region("late", 1, 2, &[0, 1], Happens { late_requests: true, ..NOTHING });
/// The leader tells the writer to stop, withdraws the order, and gives it again. This scope is too large to search
/// completely, so it runs only with a mutation.
const UNDOES: Scope = of_region("undoes", 1, 3, &[0, 1], Happens { stops: true, ..NOTHING });

const QUIET: election::Happens =
    election::Happens { deposed: false, leaves: false, overtaken: false, unproved: false };

/// A candidate wins, loses its election key, and campaigns again.
pub const DEPOSED: Scope = of_election("deposed", 2, election::Happens { deposed: true, ..QUIET });
/// The responses to a candidate's calls to etcd arrive out of order.
pub const OVERTAKEN: Scope = of_election("overtaken", 2, election::Happens { overtaken: true, ..QUIET });
/// A leader hands over its leadership.
pub const LEAVES: Scope = of_election("leaves", 2, election::Happens { leaves: true, ..QUIET });
/// A candidate's self-checks (heartbeats to its own port) fail for a while.
pub const UNPROVED: Scope = of_election("unproved", 1, election::Happens { unproved: true, ..QUIET });
/// A second candidate succeeds a leader that loses its election key. This scope is too large to search completely, so
/// the search covers the states nearest to the initial one.
pub const RIVALS: Scope = Scope {
    name: "rivals",
    within: Within::Election(election::Bounds {
        leases: 2,
        candidates: 2,
        begun: true,
        happens: election::Happens { deposed: true, ..QUIET },
    }),
    most: Some(4_000_000),
};

/// Within one term, a region's migration completes or is rolled back. Only leases stop the old writer.
pub const MIGRATES: Scope = Scope {
    name: "migrates",
    most: None,
    within: Within::Migration(migration::Bounds { terms: 1, migrations: 1, fences: false }),
};

/// As `migrates`, but on a storage that fences: the storage rejects old writers.
pub const HANDED: Scope = Scope {
    name: "handed",
    most: None,
    within: Within::Migration(migration::Bounds { terms: 1, migrations: 1, fences: true }),
};

/// One of a datanode's two regions moves away, returns, or changes its epoch.
pub const SETS: Scope = Scope {
    name: "sets",
    most: None,
    within: Within::Sets(sets::Bounds { epochs: 2, versions: 3, revisions: 4, lane: false }),
};

/// As `sets`, with fewer revisions and with lease renewals over UDP. Too large to search completely.
pub const LANE: Scope = Scope {
    name: "lane",
    most: Some(4_000_000),
    within: Within::Sets(sets::Bounds { epochs: 2, versions: 3, revisions: 3, lane: true }),
};

const fn of_fencing(name: &'static str, processes: u8, puts: u8, reads: Reads) -> Scope {
    Scope { name, most: None, within: Within::Fencing(fencing::Bounds { epochs: 3, processes, puts, reads }) }
}

const fn of_requests(name: &'static str, compares: bool) -> Scope {
    Scope { name, most: None, within: Within::Requests(requests::Bounds { epochs: 3, writes: 2, compares }) }
}

/// Processes get new epochs at arbitrary moments, and only the storage's fencing stops old writers.
pub const FENCING: Scope = of_fencing("fencing", 3, 2, Reads::Confirmed);
/// Processes serve reads as followers, and later become writers.
pub const FOLLOWED: Scope = of_fencing("followed", 3, 2, Reads::Followed);
/// Strict reads rely on leases instead of checking the storage's epoch.
pub const LEASED: Scope = of_fencing("leased", 3, 2, Reads::Leased);
/// Writes time out and reach the storage late. A sender learns the outcome before it writes again.
pub const SETTLED: Scope = of_requests("settled", false);
/// Writes time out and reach the storage late. Senders keep writing, and the storage compares versions.
pub const COMPARED: Scope = of_requests("compared", true);

const fn of_ranges(name: &'static str, bounds: ranges::Bounds) -> Scope {
    Scope { name, most: None, within: Within::Ranges(bounds) }
}

const SPLIT: ranges::Bounds =
    ranges::Bounds { fences: true, begins_with: 1, regions: 2, processes: 3, moves: 2, puts: [0, 2] };
const MERGED: ranges::Bounds =
    ranges::Bounds { fences: true, begins_with: 2, regions: 3, processes: 2, moves: 1, puts: [1, 2] };

/// A region is split, and the parts are merged again.
pub const SPLITS: Scope = of_ranges("splits", SPLIT);
/// Two regions are merged, split and merged again.
pub const MERGES: Scope = of_ranges("merges", MERGED);
/// As `splits`, but with two processes, and with leases instead of fencing.
pub const PARTED: Scope = of_ranges("parted", ranges::Bounds { fences: false, processes: 2, ..SPLIT });
/// As `merges`, but with puts of the right key only, and with leases instead of fencing.
pub const JOINED: Scope = of_ranges("joined", ranges::Bounds { fences: false, puts: [0, 2], ..MERGED });

const fn of_followers(name: &'static str, changes: u8, puts: u8) -> Scope {
    Scope { name, most: None, within: Within::Followers(followers::Bounds { changes, puts }) }
}

/// A follower serves reads through two splits, merges or failovers.
pub const TAILED: Scope = of_followers("tailed", 2, 1);
/// As `tailed`, with three changes and two puts.
pub const CHURNED: Scope = of_followers("churned", 3, 2);

const fn of_serials(name: &'static str, is_synchronous: bool) -> Scope {
    let bounds = serials::Bounds { writes: 2, failovers: 2, is_synchronous };
    Scope { name, most: None, within: Within::Serials(bounds) }
}

/// The database fails over to a synchronous standby, and back.
pub const REPLICATED: Scope = of_serials("replicated", true);
/// As `replicated`, but the standby may lack acknowledged commits.
pub const REWOUND: Scope = of_serials("rewound", false);

/// A copy of the storage is put back or used elsewhere, or the metadata is rolled back.
pub const COPIED: Scope =
    Scope { name: "copied", most: None, within: Within::Copies(copies::Bounds { writes: 2, epochs: 5 }) };

/// Datanodes that do and do not fence share a storage, under leaders of this and of an older version.
pub const KINDS: Scope =
    Scope { name: "kinds", most: None, within: Within::StorageKinds(storage_kinds::Bounds { epochs: 3 }) };

/// Some replicas are starved, or the fleet is too large for all of them.
pub const OVERLOADED: Scope =
    Scope { name: "overloaded", most: None, within: Within::Overload(overload::Bounds { ticks: 20 }) };

/// The store is rolled back, and the replicas restart or keep running.
pub const ROLLED_BACK: Scope = Scope {
    name: "rolled-back",
    most: None,
    within: Within::Rollbacks(rollbacks::Bounds { elections: 2, cuts: 2 }),
};

/// Leases are lengthened and shortened, while the leader changes and an older snapshot is restored.
pub const LENGTHENED: Scope =
    Scope { name: "lengthened", most: None, within: Within::LongLeases(long_leases::Bounds { terms: 4 }) };

/// A keyspace is dropped and created again, while the leader changes.
pub const RECREATED: Scope =
    Scope { name: "recreated", most: None, within: Within::Dropped(dropped::Bounds { terms: 4 }) };

/// The scopes that `make model` searches without a mutation.
pub const SCOPES: [Scope; 36] = [
    TERMS,
    MOVES,
    RESIGNS,
    RESTARTS,
    DEATHS,
    HEIRS,
    STOPS,
    LATE,
    DEPOSED,
    OVERTAKEN,
    LEAVES,
    UNPROVED,
    RIVALS,
    MIGRATES,
    HANDED,
    SETS,
    LANE,
    FENCING,
    FOLLOWED,
    LEASED,
    SETTLED,
    COMPARED,
    SPLITS,
    MERGES,
    PARTED,
    JOINED,
    TAILED,
    CHURNED,
    REPLICATED,
    REWOUND,
    COPIED,
    KINDS,
    OVERLOADED,
    LENGTHENED,
    ROLLED_BACK,
    RECREATED,
];

/// A deliberate bug that a search must detect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mutation {
    /// A safety rule of the core is disabled.
    Without(Rule),
    /// A bug is injected into the model's copy of the code around the core.
    With(Slip),
}

impl Mutation {
    /// Returns all mutations.
    pub fn all() -> impl Iterator<Item = Mutation> {
        let rules = Rule::MODEL.iter().copied().map(Mutation::Without);
        rules.chain(Slip::ALL.iter().copied().map(Mutation::With))
    }

    /// Returns the name of the rule or bug.
    pub fn name(self) -> &'static str {
        match self {
            Mutation::Without(rule) => rule.name(),
            Mutation::With(slip) => slip.name(),
        }
    }

    /// Returns a description of the disabled rule or the injected bug.
    pub fn says(self) -> &'static str {
        match self {
            Mutation::Without(rule) => rule.says(),
            Mutation::With(slip) => slip.says(),
        }
    }

    /// Returns the scope that must detect this mutation.
    pub fn scope(self) -> Scope {
        match self {
            Mutation::Without(rule) => match rule {
                Rule::LeadershipIsShort
                | Rule::LeaseIsShort
                | Rule::GrantWaitIsLong
                | Rule::UnknownEndCostsTtl
                | Rule::MoveWaitsForGrants
                | Rule::MoveWaitsForTerms
                | Rule::OnlyStoragesFreeAtOnce
                | Rule::MoveRaisesEpoch => MOVES,
                Rule::SuccessorWaitsForGrants | Rule::SuccessorWaitsForTerms => RESTARTS,
                Rule::EndOfTheRecorded => HEIRS,
                Rule::CertificateOfTheHolder => DEATHS,
                Rule::StoppedUnderThisEpoch => UNDOES,
                Rule::OlderEvidenceCounts | Rule::LateEvidenceRevivesNothing => DEPOSED,
                Rule::RenewalIsEarned => UNPROVED,
                Rule::GapIsWithheld
                | Rule::SourceIsWaitedFor
                | Rule::UndoRaisesEpoch
                | Rule::OnlyFencedCommitFirst => MIGRATES,
                Rule::FencedCommitFirst | Rule::SourceStaysOpen => HANDED,
                Rule::SplitRaisesEpoch => SPLITS,
                Rule::MergeExceedsBothEpochs => MERGES,
                Rule::LaneStatesKnownSet | Rule::LaneOnlyWhenSteady | Rule::LaneGrantIsAccounted => LANE,
                Rule::FollowersToldAfterReport
                | Rule::NewEpochResetsLag
                | Rule::LagCountsFromStart
                | Rule::FollowerReadChecksEpoch => TAILED,
                Rule::SlowLeaderGetsTime | Rule::SuccessorIsPrompt | Rule::HandOverIsTriedOnce => OVERLOADED,
                Rule::SlowStopIsNotUndone | Rule::SlowStopOutlastsLease | Rule::SlowFlushIsAwaited => {
                    MIGRATES
                }
                Rule::LongLeaseIsRecordedFirst
                | Rule::LongLeaseIsWaitedFor
                | Rule::LoweringCountsAtOnce
                | Rule::UnrecordedLeasesAreLong => LENGTHENED,
                Rule::ColdLeaderHolds
                | Rule::StampsShowRollback
                | Rule::RollCallIsComplete
                | Rule::RollCallListens
                | Rule::WitnessIsRecorded
                | Rule::HoldCoversOtherSettings => ROLLED_BACK,
                Rule::DroppedHoldersAreAwaited
                | Rule::DropCoversEarlierTerms
                | Rule::DropIsRecordedFirst
                | Rule::DropOutlivesLeader
                | Rule::HoldOutlivesLeader => RECREATED,
                Rule::StorageFencesIfAllDo
                | Rule::LeasesNeedProof
                | Rule::LostWritersCount
                | Rule::RestoreAssumesFencing
                | Rule::KindsBarOlderLeaders => KINDS,
                // The remaining rules of `Rule::MODEL` concern region sets. Rules outside that list are not searched.
                _ => SETS,
            },
            Mutation::With(slip) => scope_of_slip(slip),
        }
    }

    /// Searches this mutation's scope with the mutation applied.
    pub fn search(self) -> Outcome {
        let (without, slip) = match self {
            Mutation::Without(rule) => (Some(rule), None),
            Mutation::With(slip) => (None, Some(slip)),
        };
        search_in(self.scope(), without, slip, Effort { threads: 1, most: Some(BUDGET) })
    }

    /// Formats this mutation and its outcome as a row of the table that `make mutations-of-model` prints.
    pub fn row(self, outcome: &Outcome) -> String {
        let (found, steps) = match (&outcome.broken, outcome.never()) {
            (Some(broken), _) => (broken.invariant.to_owned(), broken.steps.len().to_string()),
            (None, Some(what)) => (format!("never: {what}"), "-".to_owned()),
            (None, None) => ("**nothing**".to_owned(), "-".to_owned()),
        };
        let scope = self.scope().name;
        format!("| `{}` | {} | {scope} | {found} | {steps} | {} |", self.name(), self.says(), outcome.states)
    }
}

fn scope_of_slip(slip: Slip) -> Scope {
    match slip {
        Slip::Unfenced
        | Slip::UnknownIsFailed
        | Slip::GrantsWhileMoving
        | Slip::DeadlineOnce
        | Slip::LeaseFromAnswer
        | Slip::ToldBeforeCommit => MOVES,
        Slip::RevisionIgnored | Slip::LateAnswerGoesBack => DEATHS,
        Slip::ResignsWhileGranting => RESIGNS,
        Slip::GrantsWhileRecording | Slip::SuccessorKeepsEpoch => RESTARTS,
        Slip::StopForgotten => STOPS,
        Slip::UpgradedBeforeCommit => MIGRATES,
        Slip::PauseIsForGood => HANDED,
        Slip::EvidenceFromAnswer | Slip::TermUnfenced => DEPOSED,
        Slip::CountsFromBoot => UNPROVED,
        Slip::AnswerCoversWhatIsNew | Slip::LeftOutTakesTheRest => SETS,
        Slip::ReadsBeforeClaim
        | Slip::AcksUnconfirmed
        | Slip::ReadsUnconfirmed
        | Slip::SharesEpoch
        | Slip::ReadTakesLaterEpoch
        | Slip::ConfirmationIsOlder
        | Slip::KeepsRefused
        | Slip::AgeFromAnswer => FENCING,
        Slip::FollowsUnconfirmed | Slip::AgeFromConfirmation => FOLLOWED,
        Slip::WaitsOnlyToRead | Slip::WaitsOnlyToAcknowledge => LEASED,
        Slip::GoesOnUnsettled
        | Slip::RaiseIsForgotten
        | Slip::ComparesBeforeApply
        | Slip::WriteTakesLaterEpoch
        | Slip::SendsRefusedAgain
        | Slip::LeavesItsStorage
        | Slip::LeadsByLeaseOnly => SETTLED,
        Slip::SplitsInPieces
        | Slip::ChangesPending
        | Slip::TakeOverForgotten
        | Slip::ReadsBeforeRaise
        | Slip::TakesOverUnmarked
        | Slip::TakesOverInPieces
        | Slip::LooksForMarkFirst
        | Slip::ForgetsGivenAway
        | Slip::WritesBeforeTakeOver
        | Slip::KeyUnchecked
        | Slip::RangeOfOtherEpoch => SPLITS,
        Slip::MergeComparesOne | Slip::TakesOverMore => MERGES,
        Slip::ChildForgetsParent | Slip::WordOfChildCounts | Slip::OwnWritesGoOn | Slip::ReadsOnByLease => {
            PARTED
        }
        Slip::FollowIgnoresEpoch
        | Slip::FollowChecksFirst
        | Slip::FollowShowsEarly
        | Slip::SourceIsNotFenced
        | Slip::ReadOutlivesCopy
        | Slip::RangeCheckedBeforeWait
        | Slip::CatchUpKeepsReads
        | Slip::RenewalCoversFollowers
        | Slip::DemotedKeepsLease
        | Slip::DemotedKeepsRefused
        | Slip::DemotesDuringWrite
        | Slip::LateFollowDemotes
        | Slip::LateCloseEndsWriter
        | Slip::FollowOutlivesPromotion
        | Slip::PromotionSkipsTail => TAILED,
        Slip::LoadsUnreplicated => REPLICATED,
        Slip::WriteSkipsSerial
        | Slip::CommitSkipsSerial
        | Slip::ReadSkipsSerial
        | Slip::LoadSkipsSerial
        | Slip::LoadChecksFirst
        | Slip::ReadOutlivesReload
        | Slip::SerialIsReused
        | Slip::OverlapIsNotDisplaced => REWOUND,
        Slip::OpenSkipsServed
        | Slip::OpenSkipsPosition
        | Slip::RefusedOpenRecordsEpoch
        | Slip::FenceCountsAsOpen
        | Slip::MoveForgetsServed
        | Slip::CopyKeepsId
        | Slip::CatchUpAddsOne => COPIED,
        Slip::KindIsNotStored
        | Slip::ChangingStorageAdmits
        | Slip::ChangingStorageAllows
        | Slip::ChangingStorageSkipsWaits => KINDS,
        Slip::WaitsForSetting | Slip::ResignationLowersRecord | Slip::GrantsAfterOlderRestore => LENGTHENED,
        Slip::HoldRenewsLapsedLease | Slip::HoldIsNotInherited => ROLLED_BACK,
    }
}

/// Searches `scope` without a mutation: completely, or up to the scope's limit on states.
pub fn exhaust(scope: Scope, threads: usize) -> Outcome {
    search_in(scope, None, None, Effort { threads, most: scope.most })
}

fn search_in(scope: Scope, without: Option<Rule>, slip: Option<Slip>, effort: Effort) -> Outcome {
    match scope.within {
        Within::Region(bounds) => search(Region { bounds, slip }, without, effort),
        Within::Election(bounds) => search(Elections { bounds, slip }, without, effort),
        Within::Migration(bounds) => search(Migrations { bounds, slip }, without, effort),
        Within::Sets(bounds) => search(Sets { bounds, slip }, without, effort),
        Within::Fencing(bounds) => search(Fencing { bounds, slip }, without, effort),
        Within::Requests(bounds) => search(Requests { bounds, slip }, without, effort),
        Within::Ranges(bounds) => search(Ranges { bounds, slip }, without, effort),
        Within::Followers(bounds) => search(Followers { bounds, slip }, without, effort),
        Within::Serials(bounds) => search(Serials { bounds, slip }, without, effort),
        Within::Copies(bounds) => search(Copies { bounds, slip }, without, effort),
        Within::StorageKinds(bounds) => search(StorageKinds { bounds, slip }, without, effort),
        Within::Overload(bounds) => search(Overloads { bounds, slip }, without, effort),
        Within::Dropped(bounds) => search(DroppedKeyspaces { bounds, slip }, without, effort),
        Within::LongLeases(bounds) => search(LongLeases { bounds, slip }, without, effort),
        Within::Rollbacks(bounds) => search(Rollbacks { bounds, slip }, without, effort),
    }
}
