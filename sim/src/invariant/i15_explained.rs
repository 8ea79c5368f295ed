//! I15: a transaction that changes a region's writer also adds an event for that region to the event history,
//! so that the history explains every route.
//!
//! The check examines each commit that creates or deletes a route, or changes its datanode or epoch. The same
//! commit must store an event with that region's id. The event's other fields are not checked.

use super::{Invariant, Moment, events, route_changes};

/// Checks I15: each change of a region's writer is committed together with an event.
pub struct Explained;

impl Invariant for Explained {
    fn name(&self) -> &'static str {
        "I15 the timeline explains"
    }

    fn look(&mut self, moment: &Moment<'_>) -> Result<(), String> {
        for commit in moment.commits {
            let events = events(commit);
            for change in route_changes(commit) {
                let before = change.before.as_ref().map(|route| (route.node_id, route.epoch));
                let after = change.after.as_ref().map(|route| (route.node_id, route.epoch));
                if before != after && !events.iter().any(|event| event.region_id == change.region) {
                    return Err(format!(
                        "region {} goes from {before:?} to {after:?} at revision {}, and nothing is told of it",
                        change.region, commit.revision
                    ));
                }
            }
        }
        Ok(())
    }
}
