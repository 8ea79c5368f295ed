//! The known bugs that the simulation must detect: safety rules that are disabled in the production code, and mistakes that
//! are planted in the simulated environment. Only a violated invariant counts as a detection.
//!
//! `metasrv_core::guard` disables the rules, which needs a build with the feature `mutations`.

use std::ops::Range;

use clap::ValueEnum as _;
use metasrv_core::guard::Rule;

use crate::plant::Plant;
use crate::report::violated_invariant;
use crate::seeds::{Ended, Runs};

/// A known bug that the simulation must detect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mutation {
    /// A safety rule is disabled.
    Without(Rule),
    /// A mistake is planted.
    With(Plant),
}

impl Mutation {
    /// Returns every mutation that the simulation must detect.
    pub fn all() -> impl Iterator<Item = Mutation> {
        let of_twins = crate::twins::rules().filter(|rule| !Rule::SIMULATION.contains(rule));
        let rules = Rule::SIMULATION.iter().copied().chain(of_twins).map(Mutation::Without);
        rules.chain(Plant::ALL.into_iter().map(Mutation::With))
    }

    /// Parses the name of a rule or a mistake.
    ///
    /// # Errors
    /// No rule and no mistake has this name.
    pub fn named(name: &str) -> Result<Mutation, String> {
        let rule = Rule::ALL.iter().find(|rule| rule.name() == name);
        let plant = Plant::from_str(name, true).ok().map(Mutation::With);
        let found = rule.map(|rule| Mutation::Without(*rule)).or(plant);
        found.ok_or_else(|| format!("no rule and no mistake is called {name:?}"))
    }

    /// Returns the name that `--without` takes.
    pub fn name(self) -> String {
        match self {
            Mutation::Without(rule) => rule.name().to_owned(),
            Mutation::With(plant) => plant.name(),
        }
    }

    /// Returns the description of the rule or the mistake.
    pub fn says(self) -> String {
        match self {
            Mutation::Without(rule) => rule.says().to_owned(),
            Mutation::With(plant) => plant
                .to_possible_value()
                .and_then(|it| it.get_help().map(ToString::to_string))
                .unwrap_or_default(),
        }
    }

    /// Returns whether only the phase `healing` can detect the mutation.
    pub fn concerns_healing(self) -> bool {
        use Rule::{
            FailingWorkerIsRelieved, NewWorkerIsTried, PoolsAreApart, ReplacementsCancel, SiblingsMustWork,
        };
        let rules =
            [PoolsAreApart, ReplacementsCancel, SiblingsMustWork, FailingWorkerIsRelieved, NewWorkerIsTried];
        rules.map(Mutation::Without).contains(&self)
    }

    /// Returns whether only the phase `overload` can detect the mutation.
    pub fn concerns_overload(self) -> bool {
        let rules = [
            Rule::BacklogIsNoSilence,
            Rule::ProgressIsProof,
            Rule::RelistWaitsForCalm,
            Rule::LagLengthensLeases,
        ];
        rules.map(Mutation::Without).contains(&self)
    }

    /// Returns the planted mistake, or `None` for a disabled rule.
    pub fn plant(self) -> Option<Plant> {
        match self {
            Mutation::Without(_) => None,
            Mutation::With(plant) => Some(plant),
        }
    }

    /// Disables the rule for the whole process. Does nothing for a planted mistake.
    ///
    /// # Errors
    /// The program was built without the feature `mutations`.
    pub fn begin(self) -> Result<(), String> {
        match self {
            Mutation::With(_) => Ok(()),
            #[cfg(feature = "mutations")]
            Mutation::Without(rule) => {
                metasrv_core::guard::remove(Some(rule));
                Ok(())
            }
            #[cfg(not(feature = "mutations"))]
            _ => Err(format!(
                "{} cannot be removed here: build with --features mutations, as `make mutations` does",
                self.name()
            )),
        }
    }
}

/// Runs seeds until one fails, and returns that seed and the invariant that it violated.
///
/// # Errors
/// The first failure is a crash, a panic or a timeout. None of them shows that an invariant notices the mutation.
pub fn first_violation(runs: &Runs, seeds: Range<u64>) -> Result<Option<(u64, String)>, String> {
    let mut found = Ok(None);
    runs.make(seeds, |Ended { seed, line }| {
        found = match line.and_then(|line| violated_invariant(&line)) {
            Ok(invariant) => Ok(invariant.map(|invariant| (seed, invariant))),
            Err(why) => Err(format!("seed {seed}: {why}\n  again: {}", runs.repeat_command(seed))),
        };
        found == Ok(None)
    })?;
    found
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    /// Goal: only a violated invariant detects a mutation, and the lowest failing seed decides. Method: a script stands in for
    /// the simulator, and ends each seed in a different way.
    #[test]
    fn only_a_violated_invariant_detects_a_mutation() {
        let script = r#"#!/bin/sh
            case $2 in
                1) echo '{"broken": null}' ;;
                2 | 6) echo '{"broken": "I3 fenced writes: revision 7"}' ;;
                3) echo '{"broken": "I3 fenced writes: revision 7"}'; exit 101 ;;
                4) echo '{"broken": "a process panicked: at lease.rs"}' ;;
            esac"#;
        let directory = tempfile::tempdir().unwrap();
        let program = directory.path().join("sim");
        std::fs::write(&program, script).unwrap();
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
        let runs = Runs { program, jobs: 6, arguments: vec!["--short".to_owned()] };

        assert_eq!(first_violation(&runs, 1..2), Ok(None));
        assert_eq!(first_violation(&runs, 1..7), Ok(Some((2, "I3 fenced writes".to_owned()))));
        for (seed, why) in
            [(3, "the run crashed"), (4, "a process panicked"), (5, "the run printed no outcome")]
        {
            let error = first_violation(&runs, seed..7).unwrap_err();
            assert!(error.starts_with(&format!("seed {seed}: {why}")), "{error}");
            assert!(error.ends_with(&format!("again: make sim SEED={seed} ARGS=\"--short\"")), "{error}");
        }
    }
}
