//! The tracked copy: the instructions that change its role, and the steps of `follow`.
//!
//! A rejected instruction changes nothing, so it is not a step. An instruction that waits is one that arrives later.

use metasrv_core_proof::follower::{FollowerClock, may_announce};

use super::Followers;
use super::world::{Follow, MISSING, Role, Stage, TrackedCopy, World, narrow, widen};
use crate::slip::Slip;

impl TrackedCopy {
    /// Changes the role, which drops the running `follow` and voids the running read.
    fn change_role(&mut self, model: &Followers, role: Role) {
        let is_promoted = matches!(role, Role::Writer { .. });
        if !(is_promoted && model.makes(Slip::FollowOutlivesPromotion)) {
            self.follow = None;
        }
        if !model.makes(Slip::ReadOutlivesCopy) {
            self.read = None;
        }
        self.role = role;
    }

    /// Ends the writes and the lease of a former writer, and drops its unconfirmed write. Returns `None` while a
    /// write is in flight.
    fn end_writes(&mut self, model: &Followers) -> Option<()> {
        (self.put.is_none() || model.makes(Slip::DemotesDuringWrite)).then_some(())?;
        self.is_dirty &= model.makes(Slip::DemotedKeepsRefused);
        self.is_leased &= model.makes(Slip::DemotedKeepsLease);
        Some(())
    }

    /// Makes a follower forget its lag, its running `follow` and its running read.
    fn suspend_reads(&mut self, model: &Followers) {
        if let Role::Follower { mut clock, has_key } = self.role {
            clock.reset();
            self.change_role(model, Role::Follower { clock, has_key });
        }
    }

    fn discard_data(&mut self) {
        (self.value, self.is_dirty) = (MISSING, false);
    }
}

/// Makes the copy the writer under `epoch`.
pub fn promote(model: &Followers, world: &mut World, epoch: u8) -> Option<()> {
    let stored = world.stored(world.copy.region);
    let copy = &mut world.copy;
    (copy.role.epoch() <= epoch && copy.put.is_none()).then_some(())?;
    if !(copy.role.is_follower() && model.makes(Slip::PromotionSkipsTail)) {
        copy.value = stored.value;
    }
    (copy.is_dirty, copy.is_leased, copy.led_under) = (false, false, epoch);
    copy.change_role(model, Role::Writer { epoch });
    Some(())
}

/// Delivers `FollowRegions` for the route that the region has or had under `epoch`.
pub fn deliver_follow(model: &Followers, world: &mut World, epoch: u8) -> Option<()> {
    let route = world.route(world.copy.region, epoch).filter(|route| !world.is_tracked(route))?;
    may_announce(widen(epoch), (route.stage == Stage::Reported).then_some(widen(epoch))).then_some(())?;
    let copy = &mut world.copy;
    match &mut copy.role {
        Role::Follower { clock, has_key } => {
            clock.raise(widen(epoch)).then_some(())?;
            *has_key = route.has_key;
            return Some(());
        }
        Role::Writer { epoch: held } if *held >= epoch && !model.makes(Slip::LateFollowDemotes) => {
            return None;
        }
        Role::Candidate { epoch: held } if *held > epoch => return None,
        Role::Writer { .. } => copy.end_writes(model)?,
        Role::Candidate { .. } | Role::Closed => {}
    }
    copy.change_role(
        model,
        Role::Follower { clock: FollowerClock::new(widen(epoch)), has_key: route.has_key },
    );
    Some(())
}

/// Delivers `CloseRegions` with `follower` set. A datanode ignores its epoch.
pub fn deliver_close(model: &Followers, world: &mut World) -> Option<()> {
    let copy = &mut world.copy;
    (copy.role.is_follower() || model.makes(Slip::LateCloseEndsWriter)).then_some(())?;
    copy.change_role(model, Role::Closed);
    copy.discard_data();
    Some(())
}

/// Delivers `OpenRegions` with `candidate` set, which makes the copy the target of a migration. A follower stays
/// one, so the model treats every follower as a possible target.
pub fn deliver_candidate(model: &Followers, world: &mut World, epoch: u8) -> Option<()> {
    world.route(world.copy.region, epoch).filter(|route| !world.is_tracked(route))?;
    let copy = &mut world.copy;
    (!copy.role.is_follower() && copy.role.epoch() <= epoch).then_some(())?;
    copy.end_writes(model)?;
    copy.change_role(model, Role::Candidate { epoch });
    Some(())
}

/// Delivers `CatchUpRegions`, which shows the storage's data without a check of the epoch. A follower therefore
/// serves no read until its next `follow`.
pub fn catch_up(model: &Followers, world: &mut World) -> Option<()> {
    match world.copy.role {
        Role::Follower { .. } if !model.makes(Slip::CatchUpKeepsReads) => world.copy.suspend_reads(model),
        Role::Follower { .. } | Role::Candidate { .. } => {}
        Role::Writer { .. } | Role::Closed => return None,
    }
    world.copy.value = world.stored(world.copy.region).value;
    Some(())
}

/// Delivers a late heartbeat response that renews the process's whole region set. The set has no followers.
pub fn renew_set(model: &Followers, world: &mut World) -> Option<()> {
    let is_in_set = match world.copy.role {
        Role::Writer { epoch } => world.route(world.copy.region, epoch)?.stage == Stage::Reported,
        Role::Follower { .. } => model.makes(Slip::RenewalCoversFollowers),
        Role::Candidate { .. } | Role::Closed => false,
    };
    is_in_set.then(|| world.copy.is_leased = true)
}

/// Begins a `follow`.
pub fn begin_follow(world: &mut World) -> Option<()> {
    let (Role::Follower { clock, .. }, None) = (world.copy.role, world.copy.follow) else { return None };
    let attempt = clock.begin(world.now());
    world.copy.follow = Some(Follow { attempt, value: None, is_checked: false, is_visible: false });
    Some(())
}

/// Reads the storage, without showing the result.
pub fn read_storage(model: &Followers, world: &mut World) -> Option<()> {
    let value = world.stored(world.copy.region).value;
    let follow = world.copy.follow.as_mut().filter(|follow| follow.value.is_none())?;
    (follow.is_checked == model.makes(Slip::FollowChecksFirst)).then(|| follow.value = Some(value))
}

/// Queries the storage's newest epoch. Another epoch ends the `follow`.
pub fn check_epoch(model: &Followers, world: &mut World) -> Option<()> {
    let newest = world.stored(world.copy.region).epoch;
    let follow = world.copy.follow.as_mut().filter(|follow| !follow.is_checked)?;
    (follow.value.is_none() == model.makes(Slip::FollowChecksFirst)).then_some(())?;
    follow.is_checked = true;
    if newest != narrow(follow.attempt.epoch) && !model.makes(Slip::FollowIgnoresEpoch) {
        world.copy.follow = None;
    }
    Some(())
}

/// Makes the result of the `follow` visible. Only a change of the key replaces an unconfirmed write, because a
/// `follow` reads just the writes that the copy lacks.
pub fn publish(model: &Followers, world: &mut World) -> Option<()> {
    let copy = &mut world.copy;
    let follow = copy.follow.as_mut().filter(|follow| !follow.is_visible)?;
    let value = follow.value.filter(|_| follow.is_checked || model.makes(Slip::FollowShowsEarly))?;
    follow.is_visible = true;
    if value != copy.value {
        (copy.value, copy.is_dirty) = (value, false);
    }
    Some(())
}

/// Records the successful `follow` in the clock.
pub fn finish_follow(world: &mut World) -> Option<()> {
    let now = world.now();
    let follow = world.copy.follow.take_if(|follow| follow.is_checked && follow.is_visible)?;
    if let Role::Follower { clock, .. } = &mut world.copy.role {
        clock.finish(follow.attempt, now);
    }
    Some(())
}

/// Fails the `follow`. The SDK discards the copy, and opens it again under the same epoch.
pub fn fail_follow(model: &Followers, world: &mut World) -> Option<()> {
    world.copy.follow.filter(|_| world.copy.role.is_follower())?;
    world.copy.suspend_reads(model);
    world.copy.discard_data();
    Some(())
}
