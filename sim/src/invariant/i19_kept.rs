//! I19: no acknowledged put is lost, even if splits and merges move its key to other regions.
//!
//! The values of a key increase with each put (`pairs.rs`), so a value below the highest acknowledged one
//! shows a loss. The values are compared at three points:
//!
//! - When the storage accepts a put, the region must already hold the key's highest acknowledged value, or a
//!   higher one.
//! - A strict read, which allows no staleness, must return at least the highest value that was acknowledged
//!   before the read began.
//! - At the end of the run, each region must hold at least the highest acknowledged value of every key in its
//!   range.

use super::{Invariant, Moment, routes};
use crate::pairs::KEYS;
use crate::world::World;

/// Checks I19: no acknowledged put is lost.
pub struct Kept;

impl Invariant for Kept {
    fn name(&self) -> &'static str {
        "I19 acknowledged puts stay"
    }

    fn look(&mut self, moment: &Moment<'_>) -> Result<(), String> {
        let lost = moment.world.storage.pairs(|pairs| std::mem::take(&mut pairs.lost));
        lost.into_iter().next().map_or(Ok(()), Err)
    }

    fn end(&mut self, world: &World) -> Result<(), String> {
        for (region, route) in routes(world) {
            let Some(range) = route.range else { continue };
            for key in KEYS.into_iter().filter(|key| range.has_key(&[*key])) {
                let (has, acknowledged) =
                    world.storage.pairs(|pairs| (pairs.value(region, key), pairs.acknowledged(key)));
                if has < acknowledged {
                    return Err(format!(
                        "region {region} has put {has} of key {}, and {acknowledged} was acknowledged",
                        char::from(key)
                    ));
                }
            }
        }
        Ok(())
    }
}
