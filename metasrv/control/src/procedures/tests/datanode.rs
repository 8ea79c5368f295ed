//! A simulated datanode that keeps two rules of the real one. A process that has stopped writing under an
//! epoch accepts no more grants for that epoch, and an instruction with an outdated epoch is refused.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metasrv_core::follower::{FollowerState, hash_follower};
use metasrv_core::id::{Epoch, Incarnation, RegionId};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::instruction::Action;
use metasrv_proto::admin::{
    FollowerSet, FollowerStat, Instruction, InstructionReply, RegionOutcome, RegionTarget,
};
use metasrv_proto::meta::{RegionRole, RegionStat};

use super::INITIAL_EPOCH;

/// The state of a region that a simulated datanode has open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RegionCopy {
    pub(crate) epoch: Epoch,
    pub(crate) is_candidate: bool,
    /// End of the region's lease.
    pub(crate) writable_until: BootTime,
}

/// The open regions and the configured faults of a simulated datanode.
#[derive(Default)]
pub(crate) struct Datanode {
    pub(crate) process: Incarnation,
    pub(crate) regions: BTreeMap<RegionId, RegionCopy>,
    /// For each region, the highest epoch for which grants are ignored.
    stopped: BTreeMap<RegionId, Epoch>,
    /// Instructions that the datanode neither executes nor replies to.
    pub(crate) ignores: BTreeSet<&'static str>,
    /// Instructions to which the datanode replies with an error.
    pub(crate) refuses: BTreeSet<&'static str>,
    /// The time until which the datanode replies to a downgrade that it is still stopping.
    pub(crate) stops_at: BootTime,
    /// Whether the datanode sends neither heartbeats nor replies.
    pub(crate) is_silent: bool,
    /// The time, name and region of each received instruction.
    pub(crate) received: Vec<(BootTime, &'static str, RegionId)>,
    /// The epoch of each follower, and the time from which it is warm.
    pub(crate) followers: BTreeMap<RegionId, (Epoch, BootTime)>,
    /// The time that a follower needs to load.
    pub(crate) load_time: Duration,
    /// Whether all followers fail.
    pub(crate) followers_fail: bool,
    /// Number of times that a region was loaded from the beginning.
    pub(crate) loads: usize,
}

impl Datanode {
    /// Creates a datanode process that has these regions open as their leader.
    pub(crate) fn leading(regions: impl Iterator<Item = RegionId>, process: Incarnation) -> Datanode {
        let copy =
            RegionCopy { epoch: Epoch(INITIAL_EPOCH), is_candidate: false, writable_until: BootTime::ZERO };
        let regions = regions.map(|region| (region, copy)).collect();
        Datanode { process, regions, ..Datanode::default() }
    }

    /// Returns the region statistics for a heartbeat.
    pub(crate) fn stats(&self) -> Vec<RegionStat> {
        let one = |(region, copy): (&RegionId, &RegionCopy)| RegionStat {
            region_id: region.0,
            epoch: copy.epoch.0,
            candidate: copy.is_candidate,
            role: if copy.is_candidate { RegionRole::Follower.into() } else { RegionRole::Leader.into() },
            ..RegionStat::default()
        };
        self.regions.iter().map(one).collect()
    }

    /// Returns the complete set of followers for a heartbeat.
    pub(crate) fn follower_set(&self, now: BootTime) -> FollowerSet {
        let mut set = FollowerSet { complete: true, ..FollowerSet::default() };
        for (region, (epoch, warm_at)) in &self.followers {
            let state = match (self.followers_fail, now >= *warm_at) {
                (true, _) => FollowerState::Failed,
                (false, true) => FollowerState::Warm,
                (false, false) => FollowerState::Loading,
            };
            set.digest = set.digest.wrapping_add(hash_follower(*region, *epoch, state));
            let (region_id, state) = (region.0, state.to_wire());
            set.followers.push(FollowerStat { region_id, epoch: epoch.0, state, error: String::new() });
        }
        set
    }

    /// Counts a load, unless the datanode has the region's data in some role.
    fn load(&mut self, region: RegionId) -> bool {
        let is_cold = !self.regions.contains_key(&region) && !self.followers.contains_key(&region);
        self.loads += usize::from(is_cold);
        is_cold
    }

    /// Returns whether the datanode may write to the region at `now`.
    pub(crate) fn writes(&self, region: RegionId, now: BootTime) -> bool {
        self.regions.get(&region).is_some_and(|copy| now < copy.writable_until)
    }

    /// Applies a lease that lasts until `until`.
    pub(crate) fn apply_lease(&mut self, region: RegionId, epoch: Epoch, until: BootTime) {
        let stopped = self.stopped.get(&region).copied().unwrap_or_default();
        if let Some(copy) = self.regions.get_mut(&region)
            && copy.epoch == epoch
            && !copy.is_candidate
            && epoch > stopped
        {
            copy.writable_until = until;
        }
    }

    /// Opens a region as its leader, or raises its epoch.
    pub(crate) fn open(&mut self, region: RegionId, epoch: Epoch) {
        let held = self.regions.get(&region).map_or(Epoch(0), |copy| copy.epoch);
        if epoch > held {
            self.load(region);
            self.followers.remove(&region);
            let copy = RegionCopy { epoch, is_candidate: false, writable_until: BootTime::ZERO };
            self.regions.insert(region, copy);
        }
    }

    /// Executes an instruction, and returns the reply. Returns `None` if the datanode ignores the
    /// instruction.
    pub(crate) fn execute(&mut self, instruction: &Instruction, now: BootTime) -> Option<InstructionReply> {
        let (name, targets) = match instruction.action.as_ref()? {
            Action::OpenRegions(open) => match open.regions.first() {
                Some(target) if target.candidate => ("open_candidate", &open.regions),
                _ => ("open", &open.regions),
            },
            Action::CloseRegions(close) => ("close", &close.regions),
            Action::FlushRegions(flush) => ("flush", &flush.regions),
            Action::DowngradeRegions(downgrade) => ("downgrade", &downgrade.regions),
            Action::CatchUpRegions(catch_up) => ("catch_up", &catch_up.regions),
            Action::UpgradeRegions(upgrade) => ("upgrade", &upgrade.regions),
            Action::PauseRegions(pause) => ("pause", &pause.regions),
            Action::FollowRegions(follow) => ("follow", &follow.regions),
            Action::FindBound(_)
            | Action::CheckTakeOver(_)
            | Action::ListStoredRegions(_)
            | Action::UseCatalog(_) => return None,
        };
        self.received.extend(targets.iter().map(|target| (now, name, RegionId(target.region_id))));
        if self.is_silent || self.ignores.contains(name) {
            return None;
        }
        let is_meant = [0, self.process.nonce].contains(&instruction.incarnation_nonce);
        let carry_out = |target: &RegionTarget| {
            let done = match is_meant && !self.refuses.contains(name) {
                true => self.on_region(name, target, now),
                false => Err("refused".to_owned()),
            };
            let (position, error) = match done {
                Ok(position) => (position, String::new()),
                Err(error) => (0, error),
            };
            RegionOutcome { region_id: target.region_id, position, error, ..RegionOutcome::default() }
        };
        Some(InstructionReply { outcomes: targets.iter().map(carry_out).collect() })
    }

    fn on_region(&mut self, name: &str, target: &RegionTarget, now: BootTime) -> Result<u64, String> {
        let (region, epoch) = (RegionId(target.region_id), Epoch(target.epoch));
        if self.regions.get(&region).is_some_and(|copy| copy.epoch > epoch) {
            return Err("it is held under a higher epoch".to_owned());
        }
        match name {
            "open_candidate" => {
                self.load(region);
                let copy = RegionCopy { epoch, is_candidate: true, writable_until: BootTime::ZERO };
                self.regions.insert(region, copy);
            }
            "open" | "upgrade" => self.open(region, epoch),
            "close" => {
                self.followers.remove(&region);
                self.regions.retain(|other, _| *other != region || target.follower);
            }
            "follow" if self.regions.get(&region).is_some_and(|it| it.epoch == epoch && !it.is_candidate) => {
                return Err("it is led under this epoch".to_owned());
            }
            "follow" => {
                let warm_at = if self.load(region) { now + self.load_time } else { now };
                self.regions.remove(&region);
                let follower = self.followers.entry(region).or_insert((epoch, warm_at));
                follower.0 = epoch.max(follower.0);
            }
            "downgrade" => {
                self.stopped.insert(region, epoch);
                if let Some(copy) = self.regions.get_mut(&region) {
                    copy.writable_until = BootTime::ZERO;
                }
                return if now < self.stops_at {
                    Err("still finishing its writes".to_owned())
                } else {
                    Ok(42)
                };
            }
            "catch_up" => match self.regions.get(&region) {
                Some(copy) if copy.is_candidate && copy.epoch == epoch => return Ok(target.position),
                _ => return Err("it is not open as a candidate".to_owned()),
            },
            _ => {}
        }
        Ok(0)
    }
}
