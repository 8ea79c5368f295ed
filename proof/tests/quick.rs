//! Checks that proof/README.md lists every mutation. The module `sampled` runs a few small searches and mutations, and `make model`
//! runs all of them.

// A test fails by panicking.
#![allow(clippy::unwrap_used, clippy::panic)]

use metasrv_proof::mutation::Mutation;

/// Returns the first three cells of each row in the tables of mutations of a page.
fn rows(page: &str) -> Vec<Vec<&str>> {
    let tables = page.split("| mutation |").skip(1);
    let rows = tables.flat_map(|table| table.lines().skip(2).take_while(|line| line.starts_with("| `")));
    rows.map(|row| row.split('|').skip(1).take(3).map(str::trim).collect()).collect()
}

/// Goal: the tables of proof/README.md list exactly the mutations of the code. Method: compare the name, the description and
/// the scope in each row.
#[test]
fn the_book_lists_every_mutation() {
    let expected = Mutation::all().map(|mutation| {
        vec![format!("`{}`", mutation.name()), mutation.says().to_owned(), mutation.scope().name.to_owned()]
    });
    assert_eq!(rows(include_str!("../README.md")), expected.collect::<Vec<_>>());
}

mod sampled {
    use std::sync::{Mutex, MutexGuard, PoisonError};

    use metasrv_core_proof::guard::Rule;
    use metasrv_proof::mutation::{
        COMPARED, COPIED, HANDED, KINDS, LEASED, Mutation, OVERLOADED, RECREATED, REPLICATED, SETTLED, STOPS,
        TAILED, exhaust,
    };
    use metasrv_proof::ranges::{self, Ranges};
    use metasrv_proof::region::{Bounds, Happens, Region};
    use metasrv_proof::search::{Effort, search};
    use metasrv_proof::slip::Slip;

    /// A rule is disabled for the whole process, so only one search may run at a time.
    static ONE_SEARCH: Mutex<()> = Mutex::new(());

    fn alone() -> MutexGuard<'static, ()> {
        ONE_SEARCH.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Goal: within small bounds a region never has two writers, and every required situation occurs. Method: search all states of
    /// one term with an order to stop, of one term with a restart, and of five scopes of fencing.
    #[test]
    fn small_searches_find_nothing_broken() {
        let _alone = alone();
        let restarts = Bounds {
            terms: 1,
            routes: 2,
            processes: &[0, 0],
            happens: Happens { deaths: true, ..Happens::default() },
        };
        let outcomes = [
            exhaust(STOPS, 2),
            exhaust(LEASED, 2),
            exhaust(SETTLED, 2),
            exhaust(COMPARED, 2),
            exhaust(HANDED, 2),
            exhaust(REPLICATED, 2),
            exhaust(COPIED, 2),
            search(Region { bounds: restarts, slip: None }, None, Effort { threads: 2, most: None }),
        ];
        for outcome in outcomes {
            assert_eq!(outcome.broken, None);
            assert_eq!(outcome.unseen, Vec::<&str>::new());
            assert!(outcome.states > 5_000, "{} states prove little", outcome.states);
        }
    }

    /// Goal: a split or merge gives no key two writers, and loses no acknowledged put. Method: search all states with one split, one
    /// merge, one move and one put, with and without fencing.
    #[test]
    fn small_searches_find_no_key_with_two_writers() {
        let _alone = alone();
        let split =
            ranges::Bounds { fences: true, begins_with: 1, regions: 2, processes: 2, moves: 1, puts: [0, 1] };
        for bounds in [split, ranges::Bounds { fences: false, begins_with: 2, ..split }] {
            let outcome = search(Ranges { bounds, slip: None }, None, Effort { threads: 2, most: None });
            assert_eq!(outcome.broken, None);
            assert_eq!(outcome.unseen, Vec::<&str>::new());
            assert!(outcome.states > 5_000, "{} states prove little", outcome.states);
        }
    }

    /// Goal: a keyspace that is created again never shares a lease with the dropped one, and needs each of its rules. Method: search
    /// all states, and then once without each rule.
    #[test]
    fn each_rule_of_dropped_keyspaces_is_needed() {
        let _alone = alone();
        let outcome = exhaust(RECREATED, 2);
        assert_eq!((outcome.broken, outcome.unseen), (None, Vec::new()));
        for mutation in Mutation::all().filter(|mutation| mutation.scope() == RECREATED) {
            assert!(mutation.search().broken.is_some(), "{mutation:?}");
        }
    }

    /// Goal: no follower read is staler than its bound, and no instruction for followers disturbs a writer. Method: search all states
    /// with two splits, merges or failovers.
    #[test]
    fn a_small_search_finds_no_stale_follower_read() {
        let _alone = alone();
        let outcome = exhaust(TAILED, 2);
        assert_eq!(outcome.broken, None);
        assert_eq!(outcome.unseen, Vec::<&str>::new());
        assert!(outcome.states > 100_000, "{} states prove little", outcome.states);
    }

    /// Goal: follower reads need each of their eight rules. Method: one search without each rule, which must end in a stale read.
    #[test]
    fn each_rule_of_follower_reads_is_needed() {
        let _alone = alone();
        for mutation in [
            Mutation::With(Slip::FollowIgnoresEpoch),
            Mutation::With(Slip::FollowChecksFirst),
            Mutation::With(Slip::FollowShowsEarly),
            Mutation::Without(Rule::FollowersToldAfterReport),
            Mutation::Without(Rule::NewEpochResetsLag),
            Mutation::Without(Rule::LagCountsFromStart),
            Mutation::Without(Rule::FollowerReadChecksEpoch),
            Mutation::With(Slip::SourceIsNotFenced),
        ] {
            let invariant = mutation.search().broken.map(|broken| broken.invariant);
            assert_eq!(invariant, Some("FollowerReadIsFresh"), "{}", mutation.name());
        }
    }

    /// Goal: a storage that does not fence is safe on a storage that fences, and needs each of its rules for that.
    #[test]
    fn each_rule_of_storage_kinds_is_needed() {
        let _alone = alone();
        let outcome = exhaust(KINDS, 2);
        assert_eq!((outcome.broken, outcome.unseen), (None, Vec::new()));
        for mutation in Mutation::all().filter(|mutation| mutation.scope() == KINDS) {
            assert!(mutation.search().broken.is_some(), "{}", mutation.name());
        }
    }

    /// Goal: an overload causes at most one change of leader, and each rule prevents another failure.
    #[test]
    fn each_rule_of_overload_is_needed() {
        let _alone = alone();
        let outcome = exhaust(OVERLOADED, 2);
        assert_eq!((outcome.broken, outcome.unseen), (None, Vec::new()));
        let mutations = Mutation::all().filter(|mutation| mutation.scope() == OVERLOADED);
        let broken: Vec<_> = mutations.filter_map(|it| Some(it.search().broken?.invariant)).collect();
        assert_eq!(broken, ["SlowLeaderStays", "SuccessorDoesBetter", "NoChain"]);
    }

    /// Goal: the searches can detect bugs. Method: a sample of the mutations, each of which must violate an invariant.
    #[test]
    fn removed_rules_are_missed() {
        let _alone = alone();
        for mutation in [
            Mutation::Without(Rule::MoveWaitsForGrants),
            Mutation::Without(Rule::SuccessorWaitsForGrants),
            Mutation::With(Slip::LeaseFromAnswer),
            Mutation::With(Slip::FollowsUnconfirmed),
            Mutation::With(Slip::GoesOnUnsettled),
            Mutation::Without(Rule::FencedCommitFirst),
            Mutation::Without(Rule::SplitRaisesEpoch),
            Mutation::With(Slip::WordOfChildCounts),
            Mutation::With(Slip::CountsFromBoot),
            Mutation::With(Slip::LoadsUnreplicated),
        ] {
            let broken = mutation.search().broken;
            assert!(broken.is_some(), "{} breaks nothing", mutation.name());
        }
    }
}
