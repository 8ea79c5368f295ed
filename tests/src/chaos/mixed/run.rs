//! `make chaos FAULT=mixed`: runs the rounds, prints the figures, and decides whether the run passed.

use std::collections::BTreeMap;

use super::round;
use super::schedule::KINDS;
use super::storage::StorageKind;
use crate::chaos::summary::count;
use crate::figures::Figures;

/// The value of `--fault` that selects this run.
pub const NAME: &str = "mixed";

/// Default number of rounds.
pub const ROUNDS: usize = 5;

/// Operations with a definite result that a full run needs per round. Fewer would pass the checker too easily.
const OPERATIONS_PER_ROUND: u64 = 10_000;

/// The same for a quick run, which may use debug builds on a busy machine.
const OPERATIONS_PER_QUICK_ROUND: u64 = 300;

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Number of rounds.
    pub rounds: usize,
    /// Seed of the first round. Each later round uses the next number.
    pub seed: u64,
    /// The storage under test.
    pub storage: StorageKind,
    /// Gives each region a follower, and sends some reads to any copy.
    pub followers: bool,
    /// Runs short rounds with few clients.
    pub quick: bool,
    /// Keeps the histories and logs of passing rounds too.
    pub keep: bool,
}

/// The number of faults of one kind.
#[derive(Clone, Copy, Default, Debug)]
pub struct FaultCount {
    /// Faults that took effect.
    pub took_effect: u64,
    /// Those of them that overlapped a fault of another lane.
    pub overlapped: u64,
}

/// The results of one or more rounds.
#[derive(Clone, Default, Debug)]
pub struct Totals {
    /// Acknowledged puts, successful gets and complete scans.
    pub operations: u64,
    /// Gets that a follower served.
    pub follower_gets: u64,
    /// The faults by kind.
    pub faults: BTreeMap<&'static str, FaultCount>,
    /// One line for each key whose history is not linearizable, or undecided.
    pub not_linearizable: Vec<String>,
    /// One line for each get that returned a value older than its `max_age`.
    pub too_stale: Vec<String>,
    /// One line for each key that could not be read and written after healing.
    pub without_writer: Vec<String>,
    /// Other failures: a crashed process, a cluster that did not start or recover, a finding in the store.
    pub problems: Vec<String>,
}

impl Totals {
    /// Returns the reasons for which a run with these totals fails. A run without any passes.
    pub fn misses(&self, options: &Options) -> Vec<String> {
        let mut misses: Vec<String> = self.violations().cloned().collect();
        let per_round = if options.quick { OPERATIONS_PER_QUICK_ROUND } else { OPERATIONS_PER_ROUND };
        let needed = per_round.saturating_mul(options.rounds as u64);
        if self.operations < needed {
            misses.push(format!("{} operations had a definite result; {needed} are needed", self.operations));
        }
        // Followers on a bucket need not serve reads.
        if options.followers && options.storage == StorageKind::Directory && self.follower_gets == 0 {
            misses.push("no follower served a get".to_owned());
        }
        misses.extend(self.missing_kinds().iter().map(|kind| format!("no {kind} took effect")));
        if self.faults.values().all(|count| count.overlapped == 0) {
            misses.push("no two faults overlapped".to_owned());
        }
        misses
    }

    pub(super) fn violations(&self) -> impl Iterator<Item = &String> {
        self.not_linearizable.iter().chain(&self.too_stale).chain(&self.without_writer).chain(&self.problems)
    }

    pub(super) fn missing_kinds(&self) -> Vec<&'static str> {
        KINDS.into_iter().filter(|kind| self.count(kind).took_effect == 0).collect()
    }

    fn count(&self, kind: &str) -> FaultCount {
        self.faults.get(kind).copied().unwrap_or_default()
    }

    fn add(&mut self, round: Totals, seed: u64) {
        let labelled = |lines: Vec<String>| lines.into_iter().map(move |line| format!("seed {seed}: {line}"));
        self.operations += round.operations;
        self.follower_gets += round.follower_gets;
        for (kind, count) in round.faults {
            let total = self.faults.entry(kind).or_default();
            total.took_effect += count.took_effect;
            total.overlapped += count.overlapped;
        }
        self.not_linearizable.extend(labelled(round.not_linearizable));
        self.too_stale.extend(labelled(round.too_stale));
        self.without_writer.extend(labelled(round.without_writer));
        self.problems.extend(labelled(round.problems));
    }
}

/// Runs all rounds, also after one has failed. Returns the figures, and whether the run passed.
pub async fn run(options: &Options) -> (Figures, bool) {
    let mut totals = Totals::default();
    let quick = if options.quick { " --quick" } else { "" };
    let no_followers = if options.followers { "" } else { " --no-followers" };
    for index in 0..options.rounds {
        let seed = options.seed.wrapping_add(index as u64);
        println!(
            "{NAME}, round {} of {}; to repeat: make chaos FAULT={NAME} ROUNDS=1 ARGS=\"--seed {seed} --storage {}{quick}{no_followers}\"",
            index + 1,
            options.rounds,
            options.storage,
        );
        let round = round::run(options, seed).await.unwrap_or_else(|why| {
            println!("  {why}");
            Totals { problems: vec![why], ..Totals::default() }
        });
        totals.add(round, seed);
    }
    println!("\n{:<20} {:>11} {:>18}", "fault", "took effect", "overlapped another");
    for kind in KINDS {
        let FaultCount { took_effect, overlapped } = totals.count(kind);
        println!("{kind:<20} {took_effect:>11} {overlapped:>18}");
    }
    let mut figures = Figures::default();
    let faults: u64 = totals.faults.values().map(|count| count.took_effect).sum();
    figures.add("mixed_operations", count(totals.operations), "operations");
    figures.add("mixed_follower_gets", count(totals.follower_gets), "gets");
    figures.add("mixed_faults", count(faults), "faults");
    figures.add("mixed_keys_not_linearizable", count(totals.not_linearizable.len()), "keys");
    figures.add("mixed_reads_too_stale", count(totals.too_stale.len()), "gets");
    figures.add("mixed_keys_without_writer", count(totals.without_writer.len()), "keys");
    figures.add("mixed_other_failures", count(totals.problems.len()), "failures");
    let misses = totals.misses(options);
    misses.iter().for_each(|miss| eprintln!("error: {miss}"));
    println!("{NAME} {}", if misses.is_empty() { "passed" } else { "FAILED" });
    (figures, misses.is_empty())
}
