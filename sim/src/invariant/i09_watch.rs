//! I9: a client that watches the routes never sees a region's epoch decrease, and ends with the routes that
//! are in etcd.
//!
//! The watcher in `operator.rs` compares each route that it receives with the region's previous one. This
//! check reports the watcher's findings after every tick. At the end of the run, it compares the datanode and
//! epoch of every cached route with etcd.

use std::collections::BTreeMap;

use super::{Invariant, Moment, routes};
use crate::world::World;

/// Checks I9: the route watch never goes back to an older epoch, and converges to the stored routes.
pub struct Watched;

impl Invariant for Watched {
    fn name(&self) -> &'static str {
        "I9 watched routes"
    }

    fn look(&mut self, moment: &Moment<'_>) -> Result<(), String> {
        match moment.world.desk.take_broken() {
            broken if broken.is_empty() => Ok(()),
            broken => Err(broken.join("; ")),
        }
    }

    fn end(&mut self, world: &World) -> Result<(), String> {
        let stored: BTreeMap<u64, (u64, u64)> =
            routes(world).into_iter().map(|(region, route)| (region, (route.node_id, route.epoch))).collect();
        let watched = world.desk.routes();
        if watched == stored {
            return Ok(());
        }
        Err(format!("watched are {watched:?} (node and epoch by region), stored are {stored:?}"))
    }
}
