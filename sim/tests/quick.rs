//! Runs the simulation on a few seeds with `--short`. `make test` runs six fixed seeds, `make test-all` adds the module `sampled`,
//! and the deep suite `proof` adds the module `planted` and 200 new seeds of full length.

// A test fails by panicking.
#![allow(clippy::unwrap_used, clippy::panic)]

use std::process::{Command, Output};

use metasrv_core::guard::Rule;
use metasrv_sim::mutation::Mutation;

/// Runs the simulator, and returns its result and its standard output. Also prints its standard error.
fn sim(arguments: &[&str]) -> (Output, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_sim")).args(arguments).output().unwrap();
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    (output, said)
}

/// Goal: seeds that passed before still pass. Method: seeds 1 to 6.
#[test]
fn fixed_seeds_hold() {
    let (output, said) = sim(&["--from", "1", "--seeds", "6", "--short"]);
    assert!(output.status.success(), "{said}");
}

/// Goal: nothing is mistaken for another installation, a copy or an older state. Method: each scenario of that phase.
#[test]
fn twins_are_told_apart() {
    // Seeds 6 to 8 wait for long leases, so the rollback of seed 10 stands in for them.
    for (from, seeds) in [("1", "5"), ("9", "2")] {
        let (output, said) = sim(&["--from", from, "--seeds", seeds, "--twins"]);
        assert!(output.status.success() && said.contains(&format!("0 of {seeds} seeds failed")), "{said}");
    }
}

/// Goal: a simulator without its feature `mutations` does not ignore `--without`. Method: expect a refusal.
#[test]
fn no_rule_can_be_removed_as_it_is_built() {
    let output = Command::new(env!("CARGO_BIN_EXE_sim"))
        .args(["--seed", "1", "--json", "--without", "WritesAreFenced"])
        .output()
        .unwrap();
    assert!(!output.status.success());
    let why = String::from_utf8_lossy(&output.stderr);
    assert!(why.contains("WritesAreFenced cannot be removed here"), "{why}");
}

/// Goal: a run that exits without an outcome does not detect a mutation. Method: every run of an ordinary build exits that way
/// when it is asked to disable a rule.
#[test]
fn a_crash_detects_no_mutation() {
    let (output, said) = sim(&["--mutations", "--without", "WritesAreFenced"]);
    assert!(!output.status.success() && said.contains("| **nothing** |"), "{said}");
    let why = String::from_utf8_lossy(&output.stderr);
    assert!(why.contains("seed 1: the run crashed") && why.contains("again: make sim SEED=1 "), "{why}");
}

/// Returns the first two cells of each row in the table of mutations under a heading of sim/README.md.
fn rows(heading: &str) -> Vec<(String, String)> {
    let (_, section) = include_str!("../README.md").split_once(&format!("\n## {heading}\n")).unwrap();
    let (_, table) = section.split_once("| mutation |").unwrap_or_else(|| panic!("{heading} has no table"));
    let cells = |line: &str| {
        let mut cells = line.split('|').skip(1).map(|it| it.trim().to_owned());
        (cells.next().unwrap_or_default(), cells.next().unwrap_or_default())
    };
    table.lines().skip(2).take_while(|line| line.starts_with("| `")).map(cells).collect()
}

/// Goal: sim/README.md lists every mutation. Method: compare its two tables, and the rules that `tools/mutations-of-tests.sh` tries,
/// with the code.
#[test]
fn the_book_lists_every_mutation() {
    let simulated = Mutation::all().map(|mutation| (format!("`{}`", mutation.name()), mutation.says()));
    assert_eq!(rows("Mutations of the simulation"), simulated.collect::<Vec<_>>());
    let rules: Vec<_> = Rule::TESTS.iter().map(|rule| (rule.name(), rule.says())).collect();
    let tested = rules.iter().map(|(name, says)| (format!("`{name}`"), (*says).to_owned()));
    assert_eq!(rows("Mutations of the unit tests"), tested.collect::<Vec<_>>());
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../tools/mutations-of-tests.sh");
    let script = std::fs::read_to_string(script).unwrap();
    let tried: Vec<&str> =
        script.lines().filter_map(|line| line.strip_prefix("try ")?.split(' ').next()).collect();
    assert_eq!(tried, rules.iter().map(|(name, _)| *name).collect::<Vec<_>>());
}

mod sampled {
    use super::sim;

    /// Goal: a failing seed fails again. Method: compare the hashes of two runs of one seed, and of a run of another seed.
    #[test]
    fn the_same_seed_is_the_same_run() {
        let run = |seed| sim(&["--seed", seed, "--json", "--short"]).1;
        let first = run("1");
        assert!(first.contains("\"hash\""), "{first}");
        assert_eq!(first, run("1"));
        assert_ne!(first, run("7"));
    }

    /// Goal: leases are renewed over UDP, and faults of datagrams alone cause no failover. Method: a minute of such faults.
    #[test]
    fn bad_datagrams_end_no_lease() {
        let (output, said) = sim(&["--seed", "1", "--short", "--steady", "1"]);
        assert!(output.status.success() && !said.contains("sim_lane_renewals 0 "), "{said}");
        assert!(said.contains("sim_lane_suspicions 0 "), "{said}");
    }

    /// Goal: a cluster heals without an operator, and its pools do not delay each other. Method: each scenario once.
    #[test]
    fn pools_heal_by_themselves() {
        let (output, said) = sim(&["--from", "0", "--seeds", "8", "--healing"]);
        assert!(output.status.success() && said.contains("0 of 8 seeds failed"), "{said}");
    }

    /// Goal: an overload causes no false failover, and no chain of elections. Method: each scenario once.
    #[test]
    fn an_overload_only_slows_the_cluster_down() {
        let (output, said) = sim(&["--from", "0", "--seeds", "3", "--overload"]);
        assert!(output.status.success() && said.contains("0 of 3 seeds failed"), "{said}");
    }

    /// Goal: the variants of rollbacks and twins hold too. Method: the 24 seeds after those of `make test`.
    #[test]
    fn further_twins_are_told_apart() {
        let (output, said) = sim(&["--from", "11", "--seeds", "24", "--twins"]);
        assert!(output.status.success() && said.contains("0 of 24 seeds failed"), "{said}");
    }

    /// Goal: each change meets every kind of fault. Method: the 16 seeds after those of `make test`. `METASRV_SIM_SEEDS` raises
    /// their number.
    #[test]
    fn further_seeds_hold() {
        let seeds = std::env::var("METASRV_SIM_SEEDS").unwrap_or_else(|_| "16".to_owned());
        let (output, said) = sim(&["--from", "7", "--seeds", &seeds, "--short"]);
        println!("{said}");
        assert!(output.status.success(), "{said}");
        assert!(said.starts_with("seeds 7 to "));
        assert!(said.contains("this batch must include every kind of fault"), "{said}");
    }
}

mod planted {
    use metasrv_sim::plant::Plant;

    use super::sim;

    /// Goal: a failed batch names the violated invariant, and the command that repeats the run. Method: an etcd that ignores
    /// the leader's fence lets an old leader write after a new one.
    #[test]
    fn a_planted_mistake_is_found() {
        let planted = ["--seeds", "100", "--from", "1", "--short", "--without", "unfenced", "--fail-fast"];
        let (output, said) = sim(&planted);
        assert!(!output.status.success(), "nothing was found: {said}");
        let failure = said.lines().find(|line| line.starts_with("FAILED seed ")).unwrap();
        assert!(failure.contains(": I3 fenced writes: "), "{said}");
        assert!(said.contains("again: make sim SEED="), "{said}");
    }

    /// Goal: invariants detect planted mistakes. Method: for each, run seeds until one violates an invariant. The other mistakes
    /// need a rare fault, and so too many seeds for a debug build: `make mutations-of-sim` runs all of them.
    #[test]
    fn planted_mistakes_violate_an_invariant() {
        for plant in [
            Plant::OlderAccepted,
            Plant::TakesOverAgain,
            Plant::TakesOverNothing,
            Plant::SplitsInPieces,
            Plant::FollowReadsNothing,
        ] {
            let (output, said) = sim(&["--mutations", "--short", "--without", &plant.name()]);
            assert!(output.status.success(), "{said}");
        }
    }
}
