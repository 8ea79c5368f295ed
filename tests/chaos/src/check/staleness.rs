//! Checks the bounded gets of one key: each must see every put that was acknowledged more than `max_age` before it began.
//!
//! Bounded gets are checked one by one, because a later one may return an older value than an earlier one.

use std::collections::HashMap;
use std::time::Duration;

use super::history::{Action, Operation, Outcome};

/// Returns one line for each bounded get that returned a value older than its bound, or a value that it cannot have seen.
pub fn find_stale_reads(history: &[Operation]) -> Vec<String> {
    let puts: HashMap<u64, (&Operation, Outcome)> = history
        .iter()
        .filter_map(|operation| match operation.action {
            Action::Put(value, outcome) => Some((value, (operation, outcome))),
            _ => None,
        })
        .collect();
    let check = |read: &Operation| {
        let Action::BoundedGet(value, max_age) = read.action else { return None };
        // The time by which the returned value was certainly stored. The register is absent from the start.
        let stored_by = match value.map(|value| puts.get(&value)) {
            None => Duration::ZERO,
            Some(None) => {
                return Some(format!("[{read}] returned a value that was never put under this key"));
            }
            Some(Some((put, Outcome::Refused))) => {
                return Some(format!("[{read}] returned the value of a refused put: [{put}]"));
            }
            Some(Some((put, _))) if read.end < put.start => {
                return Some(format!("[{read}] returned the value of a later put: [{put}]"));
            }
            Some(Some((put, Outcome::Acknowledged))) => put.end,
            Some(Some((_, Outcome::Unknown))) => first_seen(history, value)?,
        };
        let is_missed = |put: &&Operation| {
            matches!(put.action, Action::Put(_, Outcome::Acknowledged))
                && put.start > stored_by
                && put.end + max_age < read.start
        };
        history.iter().find(is_missed).map(|put| format!("[{read}] returned an older value than [{put}]"))
    };
    history.iter().filter_map(check).collect()
}

/// Returns the end of the earliest read of any kind that returned `value`.
fn first_seen(history: &[Operation], value: Option<u64>) -> Option<Duration> {
    let has_seen = |read: &&Operation| {
        read.read() == Some(value) || matches!(read.action, Action::BoundedGet(seen, _) if seen == value)
    };
    history.iter().filter(has_seen).map(|read| read.end).min()
}
