//! The searches, and which of them must miss which rule.
//!
//! Each rule that the core carries, and each mistake that a shell could make, is tried in the scope that is to find it, in
//! one thread: the number of states and steps is the same each time.

use metasrv_core_proof::guard::Rule;

use crate::election::{self, Elections};
use crate::fencing::{self, Fencing, Reads};
use crate::followers::{self, Followers};
use crate::migration::{self, Migrations};
use crate::ranges::{self, Ranges};
use crate::region::{self, Happens, Region};
use crate::requests::{self, Requests};
use crate::search::{Effort, Outcome, search};
use crate::sets::{self, Sets};
use crate::slip::Slip;

/// A mutation is searched for in no more than so many states, counted as often as they are reached.
const BUDGET: usize = 20_000_000;

/// A search: its name, and how far it goes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Scope {
    /// Its name.
    pub name: &'static str,
    /// How far it goes, in which model.
    pub within: Within,
    /// So many states are looked at, counted as often as they are reached, where it is too large to be exhausted.
    pub most: Option<usize>,
}

/// The bounds of a model.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Within {
    /// Leases and moves of one region.
    Region(region::Bounds),
    /// Elections.
    Election(election::Bounds),
    /// Migrations of one region.
    Migration(migration::Bounds),
    /// The lease of two regions at once.
    Sets(sets::Bounds),
    /// Writers without leases, and what is read.
    Fencing(fencing::Bounds),
    /// Writes that land late, without leases too.
    Requests(requests::Bounds),
    /// Splits and merges.
    Ranges(ranges::Bounds),
    /// Followers and their reads.
    Followers(followers::Bounds),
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

/// Leaders follow leaders, and one region moves.
pub const TERMS: Scope = of_region("terms", 3, 2, &[0, 1], NOTHING);
/// The same with two terms and a way back.
pub const MOVES: Scope = of_region("moves", 2, 3, &[0, 1], NOTHING);
/// Leaders resign.
pub const RESIGNS: Scope = of_region("resigns", 2, 2, &[0, 1], Happens { resigns: true, ..NOTHING });
/// A process starts while the one before it may run on.
pub const RESTARTS: Scope = of_region("restarts", 2, 3, &[0, 0], NOTHING);
/// Processes end, and that is certified late and again; the region may move too.
pub const DEATHS: Scope = of_region("deaths", 1, 3, &[0, 1, 0], Happens { deaths: true, ..NOTHING });
/// Three processes of one node.
pub const HEIRS: Scope = of_region("heirs", 1, 3, &[0, 0, 0], Happens { deaths: true, ..NOTHING });
/// The holder is asked to stop.
pub const STOPS: Scope = of_region("stops", 1, 2, &[0, 1], Happens { stops: true, ..NOTHING });
/// Heartbeats are late and come twice.
pub const LATE: Scope = of_region("late", 1, 2, &[0, 1], Happens { late_requests: true, ..NOTHING });
/// The holder is asked to stop, that is undone, and asked again. Too large to be exhausted here: for mutations only.
const UNDOES: Scope = of_region("undoes", 1, 3, &[0, 1], Happens { stops: true, ..NOTHING });

const QUIET: election::Happens =
    election::Happens { deposed: false, leaves: false, overtaken: false, unproved: false };

/// A candidate wins, is deposed, and comes back.
pub const DEPOSED: Scope = of_election("deposed", 2, election::Happens { deposed: true, ..QUIET });
/// Its calls are overtaken by later ones.
pub const OVERTAKEN: Scope = of_election("overtaken", 2, election::Happens { overtaken: true, ..QUIET });
/// It lets others lead.
pub const LEAVES: Scope = of_election("leaves", 2, election::Happens { leaves: true, ..QUIET });
/// The proof of its own work is missing.
pub const UNPROVED: Scope = of_election("unproved", 1, election::Happens { unproved: true, ..QUIET });
/// Another one follows it. Too large to be exhausted: the nearest states are looked at.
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

/// A region is migrated, and that is undone or ended by whoever leads then.
pub const MIGRATES: Scope = Scope {
    name: "migrates",
    most: None,
    within: Within::Migration(migration::Bounds { terms: 1, migrations: 1, fences: false }),
};

/// The same where the storage refuses older writers.
pub const HANDED: Scope = Scope {
    name: "handed",
    most: None,
    within: Within::Migration(migration::Bounds { terms: 1, migrations: 1, fences: true }),
};

/// Two regions of a node, one of which goes away, comes back, and changes.
pub const SETS: Scope = Scope {
    name: "sets",
    most: None,
    within: Within::Sets(sets::Bounds { epochs: 2, versions: 3, revisions: 4, lane: false }),
};

/// The renewal lane.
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

/// Epochs are given to processes at any moment, and the storage alone keeps them apart.
pub const FENCING: Scope = of_fencing("fencing", 3, 2, Reads::Confirmed);
/// Processes follow, and lead later.
pub const FOLLOWED: Scope = of_fencing("followed", 3, 2, Reads::Followed);
/// Reads rely on leases.
pub const LEASED: Scope = of_fencing("leased", 3, 2, Reads::Leased);
/// Writes time out and land late; their senders wait until that is settled.
pub const SETTLED: Scope = of_requests("settled", false);
/// They go on, and the storage compares versions.
pub const COMPARED: Scope = of_requests("compared", true);

const fn of_ranges(name: &'static str, bounds: ranges::Bounds) -> Scope {
    Scope { name, most: None, within: Within::Ranges(bounds) }
}

const SPLIT: ranges::Bounds =
    ranges::Bounds { fences: true, begins_with: 1, regions: 2, processes: 3, moves: 2, puts: [0, 2] };
const MERGED: ranges::Bounds =
    ranges::Bounds { fences: true, begins_with: 2, regions: 3, processes: 2, moves: 1, puts: [1, 2] };

/// A region is split, and its parts become one again.
pub const SPLITS: Scope = of_ranges("splits", SPLIT);
/// Two regions become one, which is split, and its parts become one again.
pub const MERGES: Scope = of_ranges("merges", MERGED);
/// As `splits`, where the storage refuses nobody.
pub const PARTED: Scope = of_ranges("parted", ranges::Bounds { fences: false, processes: 2, ..SPLIT });
/// As `merges`, where the storage refuses nobody.
pub const JOINED: Scope = of_ranges("joined", ranges::Bounds { fences: false, puts: [0, 2], ..MERGED });

const fn of_followers(name: &'static str, changes: u8, puts: u8) -> Scope {
    Scope { name, most: None, within: Within::Followers(followers::Bounds { changes, puts }) }
}

/// A follower serves reads through two splits, merges or failovers.
pub const TAILED: Scope = of_followers("tailed", 2, 1);
/// As `tailed`, with three changes and two puts.
pub const CHURNED: Scope = of_followers("churned", 3, 2);

/// The searches that `make model` exhausts.
pub const SCOPES: [Scope; 28] = [
    TERMS, MOVES, RESIGNS, RESTARTS, DEATHS, HEIRS, STOPS, LATE, DEPOSED, OVERTAKEN, LEAVES, UNPROVED,
    RIVALS, MIGRATES, HANDED, SETS, LANE, FENCING, FOLLOWED, LEASED, SETTLED, COMPARED, SPLITS, MERGES,
    PARTED, JOINED, TAILED, CHURNED,
];

/// What is wrong in a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mutation {
    /// A rule of the core is removed.
    Without(Rule),
    /// The model's shell makes a mistake.
    With(Slip),
}

impl Mutation {
    /// All of them.
    pub fn all() -> impl Iterator<Item = Mutation> {
        let rules = Rule::MODEL.iter().copied().map(Mutation::Without);
        rules.chain(Slip::ALL.iter().copied().map(Mutation::With))
    }

    /// Its name.
    pub fn name(self) -> &'static str {
        match self {
            Mutation::Without(rule) => rule.name(),
            Mutation::With(slip) => slip.name(),
        }
    }

    /// What the rule says, or what is done wrong.
    pub fn says(self) -> &'static str {
        match self {
            Mutation::Without(rule) => rule.says(),
            Mutation::With(slip) => slip.says(),
        }
    }

    /// The search that finds it.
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
                // The others are not the model's.
                _ => SETS,
            },
            Mutation::With(slip) => match slip {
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
                Slip::ChildForgetsParent
                | Slip::WordOfChildCounts
                | Slip::OwnWritesGoOn
                | Slip::ReadsOnByLease => PARTED,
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
            },
        }
    }

    /// Searches for what comes of it.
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

/// Exhausts a scope.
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
    }
}
