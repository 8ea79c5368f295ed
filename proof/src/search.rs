//! Breadth-first search of a model, until no new state remains, an invariant is violated, or a limit is reached.

use std::fmt::Debug;
use std::hash::Hash;
use std::time::Duration;

use metasrv_core_proof::guard::{self, Rule};
use rustix::time::{ClockId, clock_gettime};
use stateright::{Checker, Expectation, HasDiscoveries, Model};

use crate::clock;

/// What a search found.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Number of distinct states visited.
    pub states: usize,
    /// The greatest depth that the search reached.
    pub depth: usize,
    /// The duration of the search.
    pub took: Duration,
    /// The violated invariant, if any, with a shortest trace to the violation.
    pub broken: Option<Broken>,
    /// The required situations that the search never reached.
    pub unseen: Vec<&'static str>,
    /// The safety rules that affected at least one decision.
    pub exercised: Vec<Rule>,
    /// Whether the search ended below its limit on states. If it also found no violation, it visited every state.
    pub exhausted: bool,
}

impl Outcome {
    /// Returns a required situation that a complete search without violations never reached. This detects the removal
    /// of a rule that is needed for progress rather than for safety.
    pub fn never(&self) -> Option<&'static str> {
        self.unseen.first().copied().filter(|_| self.exhausted && self.broken.is_none())
    }
}

/// A violated invariant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Broken {
    /// The name of the invariant.
    pub invariant: &'static str,
    /// The steps that lead to the violation, in their `Debug` format.
    pub steps: Vec<String>,
}

/// The resources that a search may use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Effort {
    /// Number of threads. With one thread, the number of states visited is reproducible.
    pub threads: usize,
    /// Number of generated states, including duplicates, after which the search stops.
    pub most: Option<usize>,
}

/// Searches `model`, with the core's rule `without` disabled if one is given.
pub fn search<M>(model: M, without: Option<Rule>, effort: Effort) -> Outcome
where
    M: Model + Clone + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync + 'static,
    M::Action: Clone + Debug + PartialEq + Send + Sync + 'static,
{
    clock::set_drift();
    guard::remove(without);
    let began = now();
    let checker = spread(model.clone(), effort, None);
    let took = now().saturating_sub(began);
    let exercised = guard::exercised();
    let mut broken = nearest(&checker);
    // The checker runs on briefly after the first violation and reports the last, so look for a shorter trace.
    while let Some(nearer) = broken.as_ref().and_then(|Broken { steps, .. }| {
        let fewer = steps.len().checked_sub(1)?;
        nearest(&spread(model.clone(), effort, Some(fewer)))
    }) {
        broken = Some(nearer);
    }
    let found = checker.discoveries();
    let properties = checker.model().properties();
    let sometimes = properties.iter().filter(|it| it.expectation == Expectation::Sometimes);
    let unseen = sometimes.map(|it| it.name).filter(|name| !found.contains_key(name)).collect();
    guard::remove(None);
    Outcome {
        states: checker.unique_state_count(),
        depth: checker.max_depth(),
        took,
        broken,
        unseen,
        exercised,
        exhausted: effort.most.is_none_or(|most| checker.state_count() < most),
    }
}

/// Runs the checker until it finds a violation. If `steps` is given, visits only states within that many steps.
fn spread<M>(model: M, effort: Effort, steps: Option<usize>) -> impl Checker<M>
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync + 'static,
    M::Action: Clone + Debug + PartialEq + Send + Sync + 'static,
{
    let mut builder = model.checker().threads(effort.threads).finish_when(HasDiscoveries::AnyFailures);
    if let Some(most) = effort.most {
        builder = builder.target_state_count(most);
    }
    if let Some(steps) = steps {
        // The initial state has depth 1, and the checker skips states at the target depth.
        builder = builder.target_max_depth(steps + 2);
    }
    builder.spawn_bfs().join()
}

/// Returns the violation with the shortest trace among those that `checker` found.
fn nearest<M>(checker: &impl Checker<M>) -> Option<Broken>
where
    M: Model,
    M::State: Clone + Debug + Hash + PartialEq,
    M::Action: Clone + Debug + PartialEq,
{
    let found = checker.discoveries();
    let properties = checker.model().properties();
    let always = properties.iter().filter(|it| it.expectation == Expectation::Always).map(|it| it.name);
    let paths = always.filter_map(|name| Some((name, found.get(name)?.clone().into_actions())));
    let (invariant, steps) = paths.min_by_key(|(name, steps)| (steps.len(), *name))?;
    Some(Broken { invariant, steps: steps.iter().map(|step| format!("{step:?}")).collect() })
}

fn now() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    Duration::new(u64::try_from(now.tv_sec).unwrap_or(0), u32::try_from(now.tv_nsec).unwrap_or(0))
}
