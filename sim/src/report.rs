//! Sums up the outcomes of many runs: counts of events, the lengths of phases, and the overlaps of faults and operations.
//! Each run is a child process, and reports its outcome as one line of JSON.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use serde_json::{Value, json};

use crate::fault::Fault;
use crate::invariant::i14_progress::Counts;
use crate::operator::Operation;
use crate::run::{Outcome, PANICKED, SEEDS_FOR_ALL_FAULTS};

/// A batch of this many seeds must include every event that [`Report::unreached`] lists. Smaller ones can miss a rare event.
pub const SEEDS_FOR_ALL_EVENTS: u64 = 100;

/// Formats an outcome as one line of JSON.
pub fn line(outcome: &Outcome) -> String {
    let faults: BTreeMap<&str, u32> =
        outcome.faults.iter().map(|(fault, count)| (fault.name(), *count)).collect();
    let matrix: BTreeMap<String, u32> = outcome
        .matrix
        .iter()
        .map(|((fault, operation), count)| (format!("{} {}", fault.name(), operation.name()), *count))
        .collect();
    let millis = |length: Duration| u64::try_from(length.as_millis()).unwrap_or(u64::MAX);
    let phases: Vec<_> = outcome.phases.iter().map(|(name, length)| (name, millis(*length))).collect();
    let counts = &outcome.counts;
    json!({
        "seed": outcome.seed,
        "broken": outcome.broken.as_ref().map(|broken| format!("{}: {}", broken.invariant, broken.what)),
        "simulated_ms": millis(outcome.simulated),
        "phases_ms": phases,
        "healed_ms": millis(outcome.healed_in),
        "hash": format!("{:016x}", outcome.hash),
        "faults": faults,
        "matrix": matrix,
        "counts": [counts.terms, counts.failovers, counts.migrations, counts.restarts, counts.expiries,
                   counts.writes, counts.grants, counts.commits, counts.splits, counts.merges, counts.undone,
                   counts.balanced, counts.evacuated, counts.follower_reads, counts.promotions, counts.removals],
    })
    .to_string()
}

/// Returns the name of the invariant that a run violated, given the run's line of JSON.
///
/// # Errors
/// A simulated process panicked, or the line is not an outcome.
pub fn violated_invariant(line: &str) -> Result<Option<String>, String> {
    let run = parse(line)?;
    let Some(failure) = run["broken"].as_str() else { return Ok(None) };
    match failure.split_once(": ") {
        Some((name, _)) if name != PANICKED => Ok(Some(name.to_owned())),
        _ => Err(failure.to_owned()),
    }
}

fn parse(line: &str) -> Result<Value, String> {
    serde_json::from_str(line).map_err(|error| format!("{error}: {line:?}"))
}

/// The sum of a batch of runs.
#[derive(Default, Debug)]
pub struct Report {
    /// Number of runs.
    pub seeds: u64,
    /// The seed and the failure of each run that failed.
    pub failed: Vec<(u64, String)>,
    /// Counts of events in all runs.
    pub counts: Counts,
    /// Total virtual time, in milliseconds.
    pub simulated_ms: u64,
    /// The longest recovery in milliseconds, and its seed.
    pub slowest: (u64, u64),
    /// Total virtual time of each phase in milliseconds, in the order of the phases.
    phases: Vec<(String, u64)>,
    faults: BTreeMap<String, u64>,
    matrix: BTreeMap<String, u64>,
}

impl Report {
    /// Adds a run, given its line of JSON.
    ///
    /// # Errors
    /// The line is not an outcome.
    pub fn add(&mut self, line: &str) -> Result<(), String> {
        let run = parse(line)?;
        let number = |value: &Value| value.as_u64().unwrap_or(0);
        let seed = number(&run["seed"]);
        self.seeds += 1;
        if let Some(broken) = run["broken"].as_str() {
            self.failed.push((seed, broken.to_owned()));
        }
        self.simulated_ms += number(&run["simulated_ms"]);
        for phase in run["phases_ms"].as_array().into_iter().flatten() {
            let (name, length) = (phase[0].as_str().unwrap_or_default(), number(&phase[1]));
            match self.phases.iter_mut().find(|(known, _)| known == name) {
                Some((_, total)) => *total += length,
                None => self.phases.push((name.to_owned(), length)),
            }
        }
        self.slowest = self.slowest.max((number(&run["healed_ms"]), seed));
        let counts: Vec<u64> = run["counts"].as_array().into_iter().flatten().map(number).collect();
        if let [
            terms,
            failovers,
            migrations,
            restarts,
            expiries,
            writes,
            grants,
            commits,
            splits,
            merges,
            undone,
            balanced,
            evacuated,
            follower_reads,
            promotions,
            removals,
        ] = counts[..]
        {
            self.counts.add(&Counts {
                terms,
                failovers,
                migrations,
                splits,
                merges,
                undone,
                balanced,
                evacuated,
                restarts,
                expiries,
                writes,
                grants,
                commits,
                follower_reads,
                promotions,
                removals,
            });
        }
        for (map, name) in [(&mut self.faults, "faults"), (&mut self.matrix, "matrix")] {
            for (key, count) in run[name].as_object().into_iter().flatten() {
                *map.entry(key.clone()).or_default() += number(count);
            }
        }
        Ok(())
    }

    /// Formats each phase's share of the virtual time as one line.
    pub fn phase_shares(&self) -> String {
        let percent = |length: u64| 100.0 * length as f64 / self.simulated_ms.max(1) as f64;
        let shares: Vec<String> =
            self.phases.iter().map(|(name, length)| format!("{name} {:.0} %", percent(*length))).collect();
        format!("{} simulated seconds: {}", self.simulated_ms / 1000, shares.join(", "))
    }

    /// Formats the counts of events as one line.
    pub fn happened(&self) -> String {
        let Counts {
            terms,
            failovers,
            migrations,
            splits,
            merges,
            undone,
            balanced,
            evacuated,
            restarts,
            expiries,
            writes,
            grants,
            commits,
            follower_reads,
            promotions,
            removals,
        } = self.counts;
        format!(
            "terms {terms}, failovers {failovers}, migrations {migrations}, splits {splits}, merges {merges}, undone {undone}, \
             balanced {balanced}, evacuated {evacuated}, restarts {restarts}, expired leases {expiries}, writes {writes}, grants {grants}, commits {commits}, \
             follower reads {follower_reads}, promotions {promotions}, warm followers removed {removals}"
        )
    }

    /// Describes what [`Report::unreached`] demands of a batch of this size.
    pub fn demands(&self) -> String {
        match self.seeds {
            SEEDS_FOR_ALL_EVENTS.. => "every kind of fault and every rare event".to_owned(),
            SEEDS_FOR_ALL_FAULTS.. => {
                format!("every kind of fault (rare events need {SEEDS_FOR_ALL_EVENTS} seeds)")
            }
            _ => format!("nothing (the kinds of fault need {SEEDS_FOR_ALL_FAULTS} seeds)"),
        }
    }

    /// Returns the events and kinds of fault that a batch of this size must include, but that did not occur.
    pub fn unreached(&self) -> Vec<String> {
        let counts = &self.counts;
        let demanded = [
            ("a region failed over", counts.failovers),
            ("a region was migrated", counts.migrations),
            ("the planner moved a region", counts.balanced),
            ("a region left an impaired datanode", counts.evacuated),
            ("a region was split", counts.splits),
            ("regions were merged", counts.merges),
            ("a split or merge was undone", counts.undone),
            ("a region was given back to a restarted process", counts.restarts),
            ("a follower served a read", counts.follower_reads),
            ("a follower was promoted", counts.promotions),
            ("a warm follower was removed", counts.removals),
            ("a lease expired", counts.expiries),
            ("a second leader", counts.terms.saturating_sub(self.seeds)),
        ];
        let events = demanded.iter().filter(|(_, count)| self.seeds >= SEEDS_FOR_ALL_EVENTS && *count == 0);
        let faults = Fault::ALL
            .iter()
            .filter(|fault| self.seeds >= SEEDS_FOR_ALL_FAULTS && !self.faults.contains_key(fault.name()));
        let events = events.map(|(what, _)| (*what).to_owned());
        events.chain(faults.map(|fault| format!("the fault {}", fault.name()))).collect()
    }

    /// Formats a table of how often each operation was under way during each fault.
    pub fn matrix(&self) -> String {
        let mut table = format!("{:<26}{:>6}", "fault", "began");
        for operation in Operation::ALL {
            // Writing to a string does not fail.
            let _ = write!(table, "{:>10}", operation.name());
        }
        for fault in Fault::ALL {
            let began = self.faults.get(fault.name()).copied().unwrap_or(0);
            let _ = write!(table, "\n{:<26}{began:>6}", fault.name());
            for operation in Operation::ALL {
                let key = format!("{} {}", fault.name(), operation.name());
                let _ = write!(table, "{:>10}", self.matrix.get(&key).copied().unwrap_or(0));
            }
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the report of `seeds` runs in which no event occurred, and every kind of fault except the first.
    fn report(seeds: u64) -> Report {
        let faults: BTreeMap<&str, u32> = Fault::ALL[1..].iter().map(|fault| (fault.name(), 1)).collect();
        let mut report = Report::default();
        (0..seeds).for_each(|seed| report.add(&json!({"seed": seed, "faults": faults}).to_string()).unwrap());
        report
    }

    #[test]
    fn a_batch_must_cover_what_its_size_allows() {
        assert_eq!(report(SEEDS_FOR_ALL_FAULTS - 1).unreached(), Vec::<String>::new());
        assert_eq!(report(SEEDS_FOR_ALL_FAULTS).unreached(), ["the fault leader-killed"]);
        let unreached = report(SEEDS_FOR_ALL_EVENTS).unreached();
        assert!(unreached.contains(&"a region was split".to_owned()), "{unreached:?}");
        assert!(unreached.contains(&"the fault leader-killed".to_owned()), "{unreached:?}");
    }
}
