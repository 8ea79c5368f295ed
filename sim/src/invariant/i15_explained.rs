//! I15: the transaction that changes who leads a region also tells it on the timeline, so that the timeline, replayed, gives
//! the routes.

use super::{Invariant, Moment, events, route_changes};

/// See the module.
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
