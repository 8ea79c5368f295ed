//! I8: an acknowledged operator command takes effect exactly once, between its call and its response. Any
//! other command takes effect at most once, at any time after its call.
//!
//! This covers creating, migrating, splitting and merging regions, and draining datanodes. A migration or
//! drain takes effect when its procedure is stored. Each command carries a unique reason, `op-N`, which the
//! leader stores with the change. The check records the time of each such commit, and compares those times
//! with the operator's history at the end of the run.
//!
//! etcd puts all changes in one order. If each change lies between its call and its response, that order
//! shows that the history is linearizable, so no search for an order is needed.
//!
//! If a drop was acknowledged, the region's route must have been deleted before the response, and must be
//! absent at the end.

use std::collections::BTreeMap;

use metasrv_proto::admin::ProcedureRecord;
use metasrv_proto::admin::procedure_record::Kind;

use super::{Invariant, Moment, decoded, events, number, route_changes, routes};
use crate::operator::{Done, Operation};
use crate::world::World;

/// Checks I8: operator commands take effect once, between their call and their response.
#[derive(Default)]
pub struct Acknowledged {
    /// The commit times of the changes, by operation and reason, in nanoseconds of true time. One reason can
    /// have several times, because a rebalance starts many migrations.
    begun: BTreeMap<(Operation, String), Vec<u64>>,
    /// The time at which each region's route was deleted, in nanoseconds of true time.
    dropped: BTreeMap<u64, u64>,
}

impl Acknowledged {
    fn begins(&mut self, operation: Operation, reason: String, now: u64) {
        self.begun.entry((operation, reason)).or_default().push(now);
    }

    fn has_its_place(&self, done: &Done) -> Result<(), String> {
        let what = format!("{} #{}", done.operation.name(), done.number);
        let begun = self.begun.get(&(done.operation, format!("op-{}", done.number)));
        let happened = match begun.map_or(&[][..], Vec::as_slice) {
            [] if done.acknowledged => return Err(format!("{what} is acknowledged and has not happened")),
            [] => return Ok(()),
            [at] => *at,
            [_, _, ..] => return Err(format!("{what} was asked for once, and has happened twice")),
        };
        if happened < done.called_at || (done.acknowledged && happened > done.answered_at) {
            let millis = |nanos: u64| nanos / 1_000_000;
            return Err(format!(
                "{what} was called at {} and answered at {} ms, and has happened at {} ms",
                millis(done.called_at),
                millis(done.answered_at),
                millis(happened)
            ));
        }
        Ok(())
    }
}

impl Invariant for Acknowledged {
    fn name(&self) -> &'static str {
        "I8 acknowledged changes"
    }

    fn look(&mut self, moment: &Moment<'_>) -> Result<(), String> {
        let now = moment.world.now;
        for change in moment.commits.iter().flat_map(route_changes) {
            match (&change.before, change.after) {
                (None, Some(after)) => self.begins(Operation::Create, after.reason, now),
                (Some(_), None) => drop(self.dropped.insert(change.region, now)),
                _ => {}
            }
        }
        for change in moment.commits.iter().flat_map(|commit| &commit.changes) {
            if change.before.is_some() || number(&change.key, "procedure/").is_none() {
                continue;
            }
            let record: ProcedureRecord = decoded(change.value.as_ref()).unwrap_or_default();
            match record.kind {
                // The migrations of a drain carry the drain's reason, and are not separate commands.
                Some(Kind::Migration(migration)) if migration.drain_id == 0 => {
                    self.begins(Operation::Migrate, migration.reason, now);
                }
                Some(Kind::Drain(drain)) => self.begins(Operation::Drain, drain.reason, now),
                _ => {}
            }
        }
        for event in moment.commits.iter().flat_map(events) {
            let operations: &[Operation] = match event.kind.as_str() {
                "region_split" => &[Operation::Split],
                "region_merged" => &[Operation::Merge],
                // Either operation can undo the other. The reason tells which one was called.
                "take_over_undone" => &[Operation::Split, Operation::Merge],
                _ => continue,
            };
            // The operator's reason is the last part of the event's explanation.
            let reason = event.why.rsplit(": ").next().unwrap_or_default();
            operations.iter().for_each(|operation| self.begins(*operation, reason.to_owned(), now));
        }
        Ok(())
    }

    fn end(&mut self, world: &World) -> Result<(), String> {
        let routes: BTreeMap<u64, _> = routes(world).into_iter().collect();
        for done in &world.desk.history() {
            match done.operation {
                Operation::Create
                | Operation::Migrate
                | Operation::Drain
                | Operation::Split
                | Operation::Merge => self.has_its_place(done)?,
                _ if !done.acknowledged => {}
                Operation::Drop if routes.contains_key(&done.region) => {
                    return Err(format!("region {} is there, and its drop was acknowledged", done.region));
                }
                Operation::Drop if self.dropped.get(&done.region).is_none_or(|at| *at > done.answered_at) => {
                    return Err(format!(
                        "the drop of region {} was acknowledged before it happened",
                        done.region
                    ));
                }
                _ => {}
            }
        }
        Ok(())
    }
}
