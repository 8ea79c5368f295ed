//! Runs the interruption test on both shipped storages. Each failure is printed with the command that repeats it.
//!
//! The module `sampled` runs every 21st case. `TEST_INTERRUPT_EVERY` sets another distance.
//! `make interruptions` runs all cases.

// A test fails by panicking.
#![allow(clippy::unwrap_used, clippy::panic)]

use std::process::Command;

use metasrv_core::guard::Rule;
use metasrv_sim::interruptions::mutations;

/// Runs the program, requires success, and returns its output.
fn interruptions(arguments: &[&str]) -> String {
    run(env!("CARGO_BIN_EXE_interruptions"), arguments)
}

fn run(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output().unwrap();
    let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{stdout}{stderr}");
    stdout.into_owned()
}

#[test]
fn every_rule_has_a_mutation_and_the_page_lists_it() {
    for rule in Rule::INTERRUPTIONS.iter().map(|rule| rule.name()) {
        assert!(mutations::ALL.iter().any(|mutation| mutation.without.contains(&rule)), "{rule:?}");
    }
    let page = include_str!("../README.md");
    for mutation in mutations::ALL {
        let row = format!("| `{}` | `{}` | {} |", mutation.name(), mutation.cases, mutation.failure);
        assert!(page.contains(&row), "sim/README.md lacks {row}");
    }
}

mod sampled {
    use super::{interruptions, run};

    /// Returns the distance between two sampled cases.
    fn every() -> String {
        std::env::var("TEST_INTERRUPT_EVERY").unwrap_or_else(|_| "21".to_owned())
    }

    #[test]
    fn an_interrupted_split_loses_nothing() {
        interruptions(&["--only", "split", "--every", &every()]);
    }

    #[test]
    fn an_interrupted_merge_loses_nothing() {
        interruptions(&["--only", "merge", "--every", &every()]);
    }

    #[test]
    fn an_interrupted_migration_loses_nothing() {
        interruptions(&["--only", "migration", "--every", &every()]);
    }

    #[test]
    fn an_interrupted_recovery_loses_nothing() {
        interruptions(&["--only", "recover", "--every", &every()]);
    }

    #[test]
    fn an_interrupted_change_on_a_bucket_loses_nothing() {
        run(env!("CARGO_BIN_EXE_object-interruptions"), &["--every", &every()]);
    }

    /// Goal: the samples of all offsets cover every case. Method: list them, and the default sample.
    #[test]
    fn the_offsets_partition_the_cases() {
        let list = |options: &[&str]| -> Vec<String> {
            let cases = interruptions(&[&["--list", "--only", "migration/death/on"], options].concat());
            cases.lines().map(str::to_owned).collect()
        };
        let samples = ["0", "1", "2"].map(|offset| list(&["--every", "3", "--offset", offset]));
        let (mut sampled, mut all) = (samples.concat(), list(&[]));
        sampled.sort();
        all.sort();
        assert_eq!(sampled, all);
        assert_eq!(list(&["--every", "3"]), samples[0]);
    }

    /// The hash covers every byte on the network, every storage operation of the change and every log line.
    #[test]
    fn a_case_repeats_exactly() {
        let run = |case| interruptions(&["--json", "--case", case]);
        for case in ["split/restore/on/20", "merge/death/off/20", "migration/cutoff/on/20"] {
            assert_eq!(run(case), run(case), "{case}");
        }
        assert_ne!(run("split/pause/on/20"), run("split/failover/on/20"));
    }

    /// Without this test, a storage that bypassed the gate would pass with few cases.
    #[test]
    fn the_counting_runs_find_the_steps_of_a_take_over() {
        let cases = interruptions(&["--list", "--only", "*/death/on"]);
        let has = |change: &str, step: &str| {
            cases.lines().any(|line| line.starts_with(change) && line.contains(step))
        };
        for change in ["split", "merge", "migration"] {
            for step in [": claim ", ": seal ", ": write the marker "] {
                assert!(has(change, step), "{change} has no{step}\n{cases}");
            }
        }
        assert!(has("split", ": append ") && has("merge", ": append "), "{cases}");
        assert!(has("migration", "d2: read the puts "), "{cases}");
    }
}
