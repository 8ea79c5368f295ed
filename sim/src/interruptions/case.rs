//! The dimensions of the test. A case is named `CHANGE/FAULT/FENCING/POINT`, for example `merge/death/on/17`.

use std::fmt;
use std::str::FromStr;

use clap::ValueEnum;

/// The change that is interrupted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Change {
    /// A region is split.
    Split,
    /// Two regions are merged.
    Merge,
    /// A region moves to another datanode.
    Migration,
    /// etcd is erased, and `metactl recover` rebuilds the metadata.
    Recover,
}

/// What happens to the datanode that is about to perform the chosen storage operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Fault {
    /// Nothing happens. This run counts the operations.
    None,
    /// The operation fails once.
    Error,
    /// The process is paused, and resumes before it is failed over.
    Pause,
    /// The process is paused, and resumes after a failover.
    Failover,
    /// The process is paused, and resumes after a failover while it reaches no replica.
    Cutoff,
    /// The process dies, and restarts after a failover.
    Death,
    /// The process is paused, the keyspace is dropped, and the process resumes while it reaches no replica.
    Drop,
    /// Like `Drop`, but the process is paused as soon as the change is stored, before it receives the instruction.
    EarlyDrop,
    /// The process is paused, a snapshot from before the change is restored, and the process resumes while it reaches no replica.
    Restore,
    /// Like `Restore` after the completed change, but with no put since the snapshot. The old writer is then the only danger.
    IdleRestore,
    /// The process is paused while the replica restarts.
    Restart,
}

impl Change {
    /// Returns whether a fault is tried in this change. A recovery has no keyspace to drop, and no snapshot to restore.
    pub fn admits(self, fault: Fault) -> bool {
        match self {
            Change::Recover => matches!(fault, Fault::Error | Fault::Cutoff | Fault::Death | Fault::Restart),
            Change::Split | Change::Merge | Change::Migration => fault != Fault::Restart,
        }
    }
}

/// Whether the storage fences, or uses leases.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Fencing {
    /// Datanodes write until the storage refuses them.
    On,
    /// Datanodes write until their leases end.
    Off,
}

impl Fencing {
    /// The faults that are tried in this mode.
    ///
    /// The mode decides when a replaced datanode stops writing. So `Off` repeats the faults after which a replaced process resumes
    /// without reaching a replica.
    pub fn faults(self) -> impl Iterator<Item = Fault> {
        Fault::value_variants().iter().copied().filter(move |fault| match self {
            Fencing::On => *fault != Fault::None,
            Fencing::Off => {
                matches!(fault, Fault::Cutoff | Fault::Drop | Fault::Restore | Fault::IdleRestore)
            }
        })
    }
}

/// One run of the test.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Case {
    /// The change that is interrupted.
    pub change: Change,
    /// The interruption.
    pub fault: Fault,
    /// The kind of the storage.
    pub fencing: Fencing,
    /// The fault strikes before the storage operation with this number, counted from 1. Point 0 is after the completed change.
    pub point: usize,
}

impl Case {
    /// Whether the name begins with the parts of `pattern`, in which `*` stands for any one part.
    pub fn matches(&self, pattern: &str) -> bool {
        let name = self.to_string();
        let mut parts = name.split('/');
        pattern
            .split_terminator('/')
            .all(|wanted| parts.next().is_some_and(|part| wanted == "*" || wanted == part))
    }
}

fn name(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}/{}", name(&self.change), name(&self.fault), name(&self.fencing), self.point)
    }
}

impl FromStr for Case {
    type Err = String;

    fn from_str(text: &str) -> Result<Case, String> {
        let [change, fault, fencing, point] = text.split('/').collect::<Vec<_>>()[..] else {
            return Err("expected CHANGE/FAULT/FENCING/POINT, for example merge/death/on/17".to_owned());
        };
        Ok(Case {
            change: ValueEnum::from_str(change, false)?,
            fault: ValueEnum::from_str(fault, false)?,
            fencing: ValueEnum::from_str(fencing, false)?,
            point: point.parse().map_err(|error| format!("point {point:?}: {error}"))?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_round_trips_and_patterns_match_whole_parts() {
        let case: Case = "merge/death/on/17".parse().unwrap();
        assert_eq!(case.to_string(), "merge/death/on/17");
        for pattern in ["", "merge", "*/death", "merge/*/on/17"] {
            assert!(case.matches(pattern), "{pattern}");
        }
        for pattern in ["split", "merge/death/on/1", "merge/death/on/17/*"] {
            assert!(!case.matches(pattern), "{pattern}");
        }
        assert!("merge/death/on".parse::<Case>().is_err());
    }
}
