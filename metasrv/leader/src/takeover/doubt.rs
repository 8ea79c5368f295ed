//! Decides how far a new leader trusts the store, and prepares its [roll call](metasrv_core::roll_call).

use std::sync::Arc;
use std::time::Duration;

use dashmap::DashMap;
use metasrv_base::clock::millis;
use metasrv_core::id::{NodeKey, Role, Term};
use metasrv_core::roll_call::{Doubt, RollCall};
use metasrv_core::stamp::{Ledger, Stamp};
use metasrv_core::time::BootTime;
use metasrv_core::timing::Timing;
use metasrv_proto::admin::LastChangeRecord;
use metasrv_store::schema::storage_kinds::StorageKinds;
use metasrv_store::schema::terms::StoredTerms;
use metasrv_store::store::Record;

use super::candidate::Candidate;
use crate::nodes::{Node, original_storage};
use crate::term::Hold;

/// The evidence of a rollback at the start of a term.
pub struct StoreDoubt {
    doubt: Doubt,
    wait: Duration,
    ledger: Ledger,
    /// The last stamp that this replica has received or given.
    pub stamp: Option<Stamp>,
    /// The record that the term's changes write.
    pub last_change: LastChangeRecord,
}

impl StoreDoubt {
    /// Compares the stored terms and the record of the last change with the memory of the replica that begins `term`.
    pub fn new(
        stored: &StoredTerms,
        last_change: Option<&Record>,
        term: Term,
        candidate: &Candidate,
    ) -> StoreDoubt {
        let Candidate { timing, metrics, clock, .. } = candidate;
        let (ledger, last_change) = stored.ledger(term, last_change);
        let (stamp, heard_at) = metrics.lags.get().stamp.unzip();
        let doubt = if stored.shows_rollback(term) || stamp.is_some_and(|stamp| ledger.lacks(&stamp)) {
            Doubt::RolledBack
        } else if stored.last() == Term(0) || term == Term(1) || candidate.trusts_store {
            Doubt::None
        } else {
            Doubt::after(heard_at.flatten().map(|at| clock.now().since(at)), timing.election_ttl)
        };
        StoreDoubt { doubt, wait: stored.unrecorded_wait(term, timing), ledger, stamp, last_change }
    }

    /// Returns the value of `TermRecord.unrecorded_wait_ms`.
    pub fn recorded_wait_ms(&self) -> u64 {
        if self.doubt == Doubt::None { 0 } else { millis(self.wait) }
    }

    /// Begins the hold of the term. `own` is its stamp. `nodes` and `kinds` are as the store records them.
    pub fn into_hold(
        mut self,
        own: &Stamp,
        (nodes, kinds): (&DashMap<NodeKey, Box<Node>>, &StorageKinds),
        timing: &Timing,
        since: BootTime,
    ) -> Hold {
        self.ledger.insert(own.term, Some(own.began_at_ms), u64::MAX);
        let mut roll = RollCall::new(self.doubt, self.wait, timing.heartbeat_interval);
        if self.doubt == Doubt::Cold {
            // A running datanode's record is written once in each lease. One that was lost and has no regions is not awaited.
            let newest = nodes.iter().map(|node| node.liveness.last_activity_ms()).max().unwrap_or(0);
            let lost_before = newest.saturating_sub(millis(timing.region_lease.saturating_mul(2)));
            for node in nodes.iter().filter(|node| node.key().role == Role::Datanode) {
                let is_lost =
                    node.regions.is_empty() && (1..lost_before).contains(&node.liveness.last_activity_ms());
                // If the lost history has made its storage fence, it may have returned, and write without a lease.
                let may_write = node.process.fences() == Some(true)
                    && kinds.get(original_storage(node.storage.id())).is_none();
                let process = node
                    .process
                    .current()
                    .filter(|_| (!is_lost || may_write) && node.process.exit_proof().is_none());
                process
                    .into_iter()
                    .for_each(|process| roll.expect(*node.key(), process, Arc::clone(node.storage.id())));
            }
        }
        if self.doubt != Doubt::None {
            tracing::info!(
                term = %own.term, doubt = ?self.doubt, wait = ?self.wait,
                "the store may lack earlier leases; on storages that do not fence, only valid leases are renewed for now"
            );
        }
        Hold::new(since, self.ledger, roll)
    }
}
