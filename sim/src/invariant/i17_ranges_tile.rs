//! I17: at every revision of etcd, each key of the keyspace belongs to exactly one region.
//!
//! The check replays the commits one by one. Once the keyspace's record is in the state `Ready`, each commit
//! that changes a route must leave the ranges without a gap and without an overlap.

use metasrv_core::keyspace::find_gap_or_overlap;
use metasrv_proto::admin::{KeyspaceRecord, KeyspaceState};

use super::{Invariant, Moment, Ranges, decoded};
use crate::replica::PREFIX;

/// Checks I17: the ranges of the keyspace have no gap and no overlap.
#[derive(Default)]
pub struct RangesTile {
    ranges: Ranges,
    is_ready: bool,
}

impl Invariant for RangesTile {
    fn name(&self) -> &'static str {
        "I17 ranges tile"
    }

    fn look(&mut self, moment: &Moment<'_>) -> Result<(), String> {
        let keyspaces = format!("{PREFIX}/v1/keyspace/");
        for commit in moment.commits {
            for change in commit.changes.iter().filter(|change| change.key.starts_with(&keyspaces)) {
                let record: Option<KeyspaceRecord> = decoded(change.value.as_ref());
                self.is_ready = record.is_some_and(|record| record.state() == KeyspaceState::Ready);
            }
            if !self.ranges.follow(commit) || !self.is_ready {
                continue;
            }
            let mut ranges: Vec<(&[u8], &[u8])> =
                self.ranges.0.values().map(|(range, _)| (&*range.start, &*range.end)).collect();
            ranges.sort_unstable();
            if let Some(flaw) = find_gap_or_overlap(ranges.into_iter()) {
                return Err(format!("at revision {} {flaw}", commit.revision));
            }
        }
        Ok(())
    }
}
