//! I19: whoever has a key has each acknowledged put of it, whichever region had it then. So does each strict read show it.
//!
//! The storage compares them with each put that it accepts, and datanodes with each read that they confirm (`pairs.rs`). In the end each region is
//! looked at.

use super::{Invariant, Moment, routes};
use crate::pairs::KEYS;
use crate::world::World;

/// See the module.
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
