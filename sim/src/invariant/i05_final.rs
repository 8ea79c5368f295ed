//! I5: a leader that has resigned grants no more leases, and a datanode never returns to an earlier term.
//!
//! The check examines each lease grant that a datanode process receives in a heartbeat response:
//!
//! - The grant's term must not be lower than that of any earlier grant to the same process.
//! - If the term's record in etcd is marked as resigned, the heartbeat must have been sent no later than the
//!   tick of that commit. The time of sending counts, because a response can be in flight during the
//!   resignation.
//!
//! Renewals over UDP are not examined. A leader that is deposed does not learn of it at once, and I6 covers
//! that case.

use std::collections::BTreeMap;

use metasrv_proto::admin::TermRecord;

use super::{Invariant, Moment, decoded, number};

/// Checks I5: a leader's resignation is final.
#[derive(Default)]
pub struct Final {
    /// The time at which each term's resignation was committed, in nanoseconds of true time.
    resigned: BTreeMap<u64, u64>,
    /// The highest term from which each process has accepted a grant.
    highest: BTreeMap<u64, u64>,
}

impl Invariant for Final {
    fn name(&self) -> &'static str {
        "I5 stepping down is final"
    }

    fn look(&mut self, moment: &Moment<'_>) -> Result<(), String> {
        let now = moment.world.now;
        for grant in moment.grants {
            let highest = self.highest.entry(grant.process).or_default();
            if grant.term < *highest {
                return Err(format!(
                    "process {} takes a grant of term {} after one of term {highest}",
                    grant.process, grant.term
                ));
            }
            *highest = grant.term;
            let Some(at) = self.resigned.get(&grant.term) else { continue };
            let sender = moment.world.processes.iter().find(|process| process.serial == grant.process);
            if sender.is_some_and(|sender| grant.sent_at > sender.clock.at(*at)) {
                return Err(format!(
                    "term {} has resigned, and grants to process {}",
                    grant.term, grant.process
                ));
            }
        }
        for change in moment.commits.iter().flat_map(|commit| &commit.changes) {
            let Some(term) = number(&change.key, "term/record/") else { continue };
            let record: Option<TermRecord> = decoded(change.value.as_ref());
            if record.is_some_and(|record| record.resigned) {
                self.resigned.entry(term).or_insert(now);
            }
        }
        Ok(())
    }
}
