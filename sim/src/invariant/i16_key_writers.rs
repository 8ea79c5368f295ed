//! I16: a key of the keyspace has one writer, whichever region has it: a region that was split, or merged with another one, is not written to any
//! more as it was before.
//!
//! Where leases keep writers apart, each process is asked by its own clock at one instant, as for I1. What the storage accepts has one writer under
//! each epoch, and epochs that never decrease, in any case; the storage remembers that (`pairs.rs`).

use std::collections::BTreeSet;

use datanode::KeyRange;

use super::{Invariant, Moment, route_changes};
use crate::pairs::Writer;

/// See the module.
#[derive(Default)]
pub struct KeyWriters {
    /// Regions that ever belonged to the keyspace.
    regions: BTreeSet<u64>,
}

/// Whether there is a key that both have.
fn overlap(one: &KeyRange, other: &KeyRange) -> bool {
    let begins_below = |start: &KeyRange, end: &KeyRange| end.end.is_empty() || start.start < end.end;
    begins_below(one, other) && begins_below(other, one)
}

impl Invariant for KeyWriters {
    fn name(&self) -> &'static str {
        "I16 a key has one writer"
    }

    fn look(&mut self, moment: &Moment<'_>) -> Result<(), String> {
        let world = moment.world;
        let shared = world.storage.pairs(|pairs| std::mem::take(&mut pairs.shared));
        if let Some(what) = shared.first() {
            return Err(what.clone());
        }
        let changes = moment.commits.iter().flat_map(route_changes);
        let of_it = changes.filter(|change| change.after.as_ref().is_some_and(|route| route.range.is_some()));
        self.regions.extend(of_it.map(|change| change.region));
        if world.settings.fencing {
            return Ok(());
        }
        let mut writers: Vec<(KeyRange, Writer)> = Vec::new();
        for process in &world.processes {
            for region in &self.regions {
                let Some((epoch, range)) = process.writes_keys(*region) else { continue };
                let writer = Writer { epoch, region: *region, process: process.serial };
                if let Some((_, other)) = writers.iter().find(|(known, _)| overlap(known, &range)) {
                    return Err(format!("a key may be written to by {other:?} and by {writer:?}"));
                }
                writers.push((range, writer));
            }
        }
        Ok(())
    }
}
