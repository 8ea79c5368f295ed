//! The steps of a follower read: its admission, its access to memory, and the final check of the epoch.

use std::time::Duration;

use super::Followers;
use super::world::{Read, Role, World};
use crate::slip::Slip;

/// Checks the range of a read that then waits for a `follow`. Without the mutation, admission repeats this check, so
/// a waiting read has no state.
pub fn wait(model: &Followers, world: &mut World) -> Option<()> {
    let is_in_range = matches!(world.copy.role, Role::Follower { has_key: true, .. });
    (is_in_range && model.makes(Slip::RangeCheckedBeforeWait)).then(|| world.copy.read = Some(Read::Waiting))
}

/// Admits a read with the lowest `max_age` that the follower's lag allows, because any other admitted read is easier to
/// satisfy. A read that arrived earlier and has waited is equivalent to one that arrives now with a higher `max_age`.
pub fn admit(world: &mut World) -> Option<()> {
    let Role::Follower { clock, has_key } = world.copy.role else { return None };
    world.copy.read.map_or(has_key, |read| read == Read::Waiting).then_some(())?;
    // Put `n` was acknowledged at `n - 0.5` seconds. A quarter of a second more than its distance in whole
    // seconds is a `max_age` that demands this put, and no later one.
    let max_age = |put: u8| Duration::from_millis(u64::from(world.acknowledged - put) * 1_000 + 250);
    let needs = (1..=world.acknowledged).rev().find(|put| clock.covers(world.now(), max_age(*put)))?;
    world.copy.read = Some(Read::Admitted { epoch: clock.epoch(), needs });
    Some(())
}

/// Reads the key from memory.
pub fn fetch(world: &mut World) -> Option<()> {
    let copy = &mut world.copy;
    let Some(Read::Admitted { epoch, needs }) = copy.read else { return None };
    copy.read = Some(Read::Fetched { epoch, is_stale: copy.value < needs, is_dirty: copy.is_dirty });
    Some(())
}

/// Returns the fetched read if its final epoch check would pass now, so that the client would get the result.
pub fn served(world: &World) -> Option<Read> {
    let Role::Follower { clock, .. } = world.copy.role else { return None };
    world.copy.read.filter(|read| matches!(read, Read::Fetched { epoch, .. } if clock.confirms(*epoch)))
}

/// Ends a read, with its result or with a refusal.
pub fn end(world: &mut World) -> Option<()> {
    world.copy.read.take_if(|read| matches!(read, Read::Fetched { .. })).map(drop)
}
