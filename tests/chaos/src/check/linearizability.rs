//! Checks the history of one key for linearizability, as a register that starts absent. `porcupine-rs` does the search.
//!
//! The search is exponential in the number of concurrent operations, and a put with an unknown outcome is concurrent with all later
//! ones. Because each put has its own value, three reductions keep the search small without changing the verdict:
//!
//! - An unknown put that no read returned is left out. It can always be ordered last.
//! - An unknown put that a read returned ends with the earliest such read. It must have taken effect by then.
//! - A put is ordered only after all reads of the value that it replaces. That value never comes back.
//!
//! A follower shows a put once it is in the storage, which is before the leader does. So a follower's read of a running put may be
//! ordered as late as that put's response.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use porcupine_rs::{CheckResult, Model, check_operations_info_timeout, check_operations_timeout};

use super::history::{Action, Operation, Outcome};

/// The result of a check. Only [`Verdict::Linearizable`] is a pass.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The operations have a valid order.
    Linearizable,
    /// The operations have no valid order. The text names the operations at fault.
    NotLinearizable(String),
    /// The search reached its time limit.
    Undecided,
}

/// Checks a history, whose operations may be in any order. The search takes at most `limit`. Explaining a violation may take as
/// long again.
pub fn check(history: &[Operation], limit: Duration) -> Verdict {
    let steps = match reduce(&extend_early_reads(history)) {
        Ok(steps) => steps,
        Err(why) => return Verdict::NotLinearizable(why),
    };
    // The variant that returns partial orders reports a timeout as a violation, so it only explains and never decides.
    match check_operations_timeout(&steps, limit) {
        CheckResult::Ok => Verdict::Linearizable,
        CheckResult::Illegal => Verdict::NotLinearizable(explain(&steps, limit)),
        CheckResult::Unknown => Verdict::Undecided,
    }
}

/// A register's value, with the number of its reads that are not ordered yet.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
struct Register {
    value: Option<u64>,
    reads_left: usize,
}

#[derive(Clone, Copy, Debug)]
enum Access {
    Write(Register),
    Read(Option<u64>),
}

impl Model for Register {
    type State = Register;
    type Op = Access;
    type Metadata = Operation;

    fn init() -> Register {
        Register::default()
    }

    fn step(state: &Register, access: &Access) -> (bool, Register) {
        match *access {
            Access::Write(next) => (state.reads_left == 0, next),
            Access::Read(value) => {
                (state.value == value, Register { reads_left: state.reads_left.saturating_sub(1), ..*state })
            }
        }
    }
}

type Step = porcupine_rs::Operation<Register>;

/// Moves the end of each read at any copy to the end of the put whose value it returned, if that put was still running.
fn extend_early_reads(history: &[Operation]) -> Vec<Operation> {
    let running = |put: &Operation| match put.action {
        Action::Put(value, Outcome::Acknowledged) => Some((value, put.start..=put.end)),
        Action::Put(value, Outcome::Unknown) => Some((value, put.start..=Duration::MAX)),
        _ => None,
    };
    let puts: HashMap<_, _> = history.iter().filter_map(running).collect();
    let extend = |read: &Operation| {
        let Action::AnyCopyRead(Some(value)) = read.action else { return *read };
        let put = puts.get(&value).filter(|put| put.contains(&read.end));
        Operation { end: put.map_or(read.end, |put| *put.end()), ..*read }
    };
    history.iter().map(extend).collect()
}

/// Translates a history into the input of the search. Fails on a violation that needs no search.
fn reduce(history: &[Operation]) -> Result<Vec<Step>, String> {
    let mut reads: HashMap<Option<u64>, Vec<&Operation>> = HashMap::new();
    for operation in history {
        if let Some(value) = operation.read() {
            reads.entry(value).or_default().push(operation);
        }
    }
    // The register starts with a write of "absent" that precedes everything.
    let absent = Register { value: None, reads_left: reads.remove(&None).map_or(0, |reads| reads.len()) };
    let op = Access::Write(absent);
    let mut steps = vec![Step { client_id: None, call_time: -1, return_time: -1, op, metadata: None }];
    let nanos = |time: Duration| i64::try_from(time.as_nanos()).unwrap_or(i64::MAX);
    for operation in history {
        let (op, end) = match operation.action {
            Action::Get(value) | Action::Scan(value) | Action::AnyCopyRead(value) => {
                (Access::Read(value), operation.end)
            }
            // `staleness` checks these.
            Action::BoundedGet(..) => continue,
            Action::Put(value, outcome) => {
                let reads = reads.remove(&Some(value)).unwrap_or_default();
                let end = match (outcome, reads.iter().min_by_key(|read| read.end)) {
                    (Outcome::Refused, Some(read)) => {
                        return Err(format!("[{read}] returned the value of a refused put: [{operation}]"));
                    }
                    (_, Some(read)) if read.end < operation.start => {
                        return Err(format!("[{read}] returned the value of a later put: [{operation}]"));
                    }
                    (Outcome::Acknowledged, _) => operation.end,
                    (Outcome::Unknown, Some(read)) => read.end,
                    (Outcome::Refused | Outcome::Unknown, None) => continue,
                };
                (Access::Write(Register { value: Some(value), reads_left: reads.len() }), end)
            }
        };
        let (call_time, return_time) = (nanos(operation.start), nanos(end));
        steps.push(Step { client_id: None, call_time, return_time, op, metadata: Some(*operation) });
    }
    match reads.into_values().flatten().min_by_key(|read| read.end) {
        Some(read) => Err(format!("[{read}] returned a value that was never put under this key")),
        None => Ok(steps),
    }
}

/// Names the operation at which the longest valid order ends, and the late read of the previous value that blocks it.
fn explain(steps: &[Step], limit: Duration) -> String {
    let (_, info) = check_operations_info_timeout(steps, limit);
    let orders = info.partial_linearizations.into_iter().flatten();
    let longest = orders.max_by_key(Vec::len).unwrap_or_default();
    let current = longest.iter().rev().find_map(|index| match steps[*index].op {
        Access::Write(register) => Some(register.value),
        Access::Read(_) => None,
    });
    let ordered: HashSet<usize> = longest.into_iter().collect();
    let rest =
        || steps.iter().enumerate().filter(|(index, _)| !ordered.contains(index)).map(|(_, step)| step);
    let stuck = rest().min_by_key(|step| step.return_time).and_then(|step| step.metadata);
    let late_reads = rest().filter_map(|step| step.metadata).filter(|read| read.read() == current);
    match (stuck, late_reads.min_by_key(|read| read.start)) {
        (Some(stuck), Some(read)) => format!("[{read}] returned an older value than [{stuck}]"),
        (Some(stuck), None) => format!("no valid order includes [{stuck}]"),
        (None, _) => "the operations have no valid order".to_owned(),
    }
}
