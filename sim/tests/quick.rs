//! A fixed set of seeds, fifty fresh ones, that a seed is one run and no other, and that planted mistakes are found.
//!
//! Faults happen for a shorter time here than with `make sim`, and a debug build is slower: what takes a thousand seeds to show is
//! for that one.

// A test fails by panicking.
#![allow(clippy::unwrap_used, clippy::panic)]

use std::process::{Command, Output};

use metasrv_core::guard::Rule;
use metasrv_sim::mutation::Mutation;

fn sim(arguments: &[&str]) -> (Output, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_sim")).args(arguments).output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    (output, said)
}

/// So many seeds: as the environment says, or fifty.
fn seeds() -> String {
    std::env::var("METASRV_SIM_SEEDS").unwrap_or_else(|_| "50".to_owned())
}

/// Goal: a failing seed fails again. Method: two runs of one seed, in processes of their own; the hash takes in every chunk
/// that arrived, with its bytes and its time, and every line that was logged.
#[test]
fn the_same_seed_is_the_same_run() {
    let run = |seed| sim(&["--seed", seed, "--json", "--short"]).1;
    let first = run("1");
    assert!(first.contains("\"hash\""), "{first}");
    assert_eq!(first, run("1"));
    assert_ne!(first, run("7"));
}

/// Goal: what is known to hold goes on holding. Method: a fixed set of seeds.
#[test]
fn fixed_seeds_hold() {
    let (output, said) = sim(&["--from", "1", "--seeds", "6", "--short"]);
    assert!(output.status.success(), "{said}");
}

/// Goal: the renewal lane works in the simulation, and its faults alone cost nothing. Method: a minute of them.
#[test]
fn bad_datagrams_end_no_lease() {
    let (output, said) = sim(&["--seed", "1", "--short", "--steady", "1"]);
    assert!(output.status.success() && !said.contains("sim_lane_renewals 0 "), "{said}");
    assert!(said.contains("sim_lane_suspicions 0 "), "{said}");
}

/// Goal: to find what nobody has thought of. Method: seeds that are others each time; the output names them, and a command for each
/// that fails.
#[test]
fn fresh_seeds_hold() {
    let (output, said) = sim(&["--seeds", &seeds(), "--short"]);
    println!("{said}");
    assert!(output.status.success(), "{said}");
}

/// Goal: the simulation finds what it is there for, and says how to see it again. Method: a store that compares no fence; in one
/// of a few seeds an older leader writes after a newer one.
#[test]
fn a_planted_mistake_is_found() {
    let planted = ["--seeds", "100", "--from", "1", "--short", "--without", "unfenced", "--fail-fast"];
    let (output, said) = sim(&planted);
    assert!(!output.status.success(), "nothing was found: {said}");
    assert!(said.contains("again: make sim SEED="), "{said}");
}

/// Goal: a program that is built as usual has all rules. Method: one is asked to run without a rule, and refuses.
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

/// The first two cells of each row in the table of mutations on a page of sim/docs.
fn rows(page: &str) -> Vec<(String, String)> {
    let book = std::fs::read_to_string(format!("{}/docs/{page}", env!("CARGO_MANIFEST_DIR"))).unwrap();
    let (_, table) = book.split_once("| mutation |").unwrap_or_else(|| panic!("{page} has no table"));
    let cells = |line: &str| {
        let mut cells = line.split('|').skip(1).map(|it| it.trim().to_owned());
        (cells.next().unwrap_or_default(), cells.next().unwrap_or_default())
    };
    table.lines().skip(2).take_while(|line| line.starts_with("| `")).map(cells).collect()
}

/// Goal: sim/docs says of each rule and each mistake what finds it. Method: the names and what they stand for, in the tables
/// of the simulation and of the tests; what the script tries.
#[test]
fn the_book_lists_every_mutation() {
    let simulated = Mutation::all().map(|mutation| (format!("`{}`", mutation.name()), mutation.says()));
    assert_eq!(rows("mutations.md"), simulated.collect::<Vec<_>>());
    let tested = Rule::TESTS.iter().map(|rule| (format!("`{}`", rule.name()), rule.says().to_owned()));
    assert_eq!(rows("mutations-tests.md"), tested.collect::<Vec<_>>());
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../tools/mutations-of-tests.sh");
    let script = std::fs::read_to_string(script).unwrap();
    let tried: Vec<&str> =
        script.lines().filter_map(|line| line.strip_prefix("try ")?.split(' ').next()).collect();
    assert_eq!(tried, Rule::TESTS.iter().map(|rule| rule.name()).collect::<Vec<_>>());
}
