//! I7: when etcd commits a new epoch for a region, no other process still holds a lease under a lower epoch.
//! In other words, the leader has waited for every lease that it or an earlier leader granted.
//!
//! At the end of each tick in which a route's epoch changed, the check asks every datanode process whether it
//! may still write to the region. Each process answers by its own clock, as for I1.
//!
//! An epoch can also increase while the region stays on its datanode, after a split, a merge or an undone
//! migration. The writer then continues under the lower epoch until it learns of the new one, and is still
//! the only writer. The check therefore exempts all processes of that datanode in those cases. If the epoch
//! increases for a restarted process, it exempts only the newest one.
//!
//! The check is skipped on a storage that fences.

use super::{Invariant, Moment, number, route_changes};
use crate::datanode::Process;

/// Checks I7: all leases under older epochs have ended before a region gets a new writer.
pub struct Accounted;

impl Invariant for Accounted {
    fn name(&self) -> &'static str {
        "I7 rights are accounted for"
    }

    fn look(&mut self, moment: &Moment<'_>) -> Result<(), String> {
        // On a storage that fences, a writer does not stop when its lease expires.
        if moment.world.settings.fencing {
            return Ok(());
        }
        let changes = moment.commits.iter().flat_map(|commit| {
            let is_of_procedure = commit.changes.iter().any(|it| number(&it.key, "procedure/").is_some());
            route_changes(commit).into_iter().map(move |change| (change, is_of_procedure))
        });
        for (change, is_of_procedure) in changes {
            let (Some(before), Some(after)) = (&change.before, &change.after) else { continue };
            if after.epoch == before.epoch {
                continue;
            }
            // After a split, a merge or a rollback, any process of the datanode may be the writer. A newer
            // process may have started that is not recorded yet.
            let keeps_writer = is_of_procedure || before.range != after.range;
            let stays = |process: &Process| {
                let newest = moment.world.processes.iter().filter(|other| other.node == process.node);
                before.node_id == after.node_id
                    && process.node == after.node_id
                    && (keeps_writer || newest.map(|other| other.serial).max() == Some(process.serial))
            };
            for process in moment.world.processes.iter().filter(|process| !stays(process)) {
                let epoch = process.writes(change.region).filter(|epoch| *epoch < after.epoch);
                if let Some(epoch) = epoch {
                    return Err(format!(
                        "region {} is given to node {} under epoch {} while process {} on {} may write under {epoch}",
                        change.region, after.node_id, after.epoch, process.serial, process.host
                    ));
                }
            }
        }
        Ok(())
    }
}
