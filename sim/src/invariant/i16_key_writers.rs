//! I16: each key of the keyspace has at most one writer, even while splits and merges move the key between
//! regions.
//!
//! The check has two parts, which run after every tick:
//!
//! - No two writable regions have overlapping ranges, in one process or in two. Each process answers by its
//!   own clock, as for I1. This part is skipped on a storage that fences.
//! - The epochs of a key's accepted puts never decrease, and all its puts under one epoch come from one
//!   process and one region. The storage checks this on each put, in both modes (`pairs.rs`).

use std::collections::BTreeSet;

use datanode::KeyRange;

use super::{Invariant, Moment, route_changes};
use crate::pairs::Writer;

/// Checks I16: a key has at most one writer.
#[derive(Default)]
pub struct KeyWriters {
    /// Every region that has belonged to the keyspace during the run.
    regions: BTreeSet<u64>,
}

/// Returns whether two ranges have a key in common. An empty `end` means that the range has no upper bound.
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
