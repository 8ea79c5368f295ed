//! I6: a leader grants no lease to a heartbeat that was sent after the leader's deadline.
//!
//! The check sets a term's deadline when etcd deletes its election key:
//!
//! - If the key's etcd lease expired, the deadline is the tick of the deletion. The leader must have stopped
//!   by then, by its own clock.
//! - If a request deleted the key, the deadline is one election TTL later. A deposed leader may not know that
//!   its key is gone.
//!
//! Each grant that a datanode receives in a heartbeat response is compared with the deadline of its term. The
//! deadline is first converted to that datanode's clock. Renewals over UDP are not examined.

use std::collections::BTreeMap;

use metasrv_proto::admin::CandidateRecord;

use super::{Invariant, Moment, decoded};
use crate::etcd::{Change, Commit};
use crate::replica::PREFIX;

const NANOS_PER_MILLI: u64 = 1_000_000;

/// Checks I6: no leader grants a lease after its deadline.
#[derive(Default)]
pub struct Deadline {
    /// The deadline of each term whose election key is gone, in nanoseconds of true time.
    until: BTreeMap<u64, u64>,
}

/// Returns each change of a commit, paired with that commit.
fn each(commit: &Commit) -> impl Iterator<Item = (&Commit, &Change)> {
    commit.changes.iter().map(move |change| (commit, change))
}

impl Invariant for Deadline {
    fn name(&self) -> &'static str {
        "I6 no grant past the deadline"
    }

    fn look(&mut self, moment: &Moment<'_>) -> Result<(), String> {
        for grant in moment.grants {
            let Some(until) = self.until.get(&grant.term) else { continue };
            let sender = moment.world.processes.iter().find(|process| process.serial == grant.process);
            if sender.is_some_and(|sender| grant.sent_at > sender.clock.at(*until)) {
                return Err(format!(
                    "term {} grants to process {} after its lease has expired, or more than a TTL after its key was gone",
                    grant.term, grant.process
                ));
            }
        }
        let election = format!("{PREFIX}/v1/election/");
        for (commit, change) in moment.commits.iter().flat_map(each) {
            if !change.key.starts_with(&election) || change.value.is_some() {
                continue;
            }
            let record: Option<CandidateRecord> = decoded(change.before.as_ref());
            if let Some(record) = record.filter(|record| record.term > 0) {
                // `by` is `None` if the key's lease expired. The leader then gets no extra time.
                let longer = commit.by.as_ref().map_or(0, |_| record.election_ttl_ms * NANOS_PER_MILLI);
                let until = moment.world.now + longer;
                self.until.entry(record.term).or_insert(until);
            }
        }
        Ok(())
    }
}
