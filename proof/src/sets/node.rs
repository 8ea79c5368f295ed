//! The datanode: its open regions and their leases. The core computes the length of a lease.

use metasrv_core_proof::digest::Digest;
use metasrv_core_proof::id::{Epoch, RegionId};
use metasrv_core_proof::procedure::instruction::{HeldAs, OpenRegion};
use metasrv_core_proof::timing::usable_lease;

use super::world::{Answer, REGIONS, Report, Request};
use crate::clock::{NOW, Rate, Units, left, timing};
use crate::slip::Slip;

/// A datanode's clock runs as slowly as allowed. That is the worst case, because it makes leases last longest.
const RATE: Rate = Rate::Slow;

/// Age of a heartbeat at which the lease granted in response to it has already expired.
pub const STALE: Units = 3;

/// The model's only datanode.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Node {
    /// The version of the region set. It increases whenever a region is opened, closed or stopped.
    pub version: u8,
    /// The state of each region that is open.
    pub open: [Option<Open>; REGIONS],
    /// The lease shared by the region set: the time until it expires, and the version of the set that it covers.
    all: (Units, u8),
    /// For each region, the highest epoch under which the datanode was told to stop writing.
    stopped: [u8; REGIONS],
    /// For each region, whether it has changed since the last heartbeat.
    unsaid: [bool; REGIONS],
    /// The kind of the next heartbeat.
    report: Report,
    /// The highest revision of the routes among the responses applied so far.
    latest: u8,
}

/// A region that is open on the datanode.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Open {
    /// The epoch under which the region is open.
    pub epoch: u8,
    /// The version of the region set in which the region was opened under this epoch.
    since: u8,
    /// Time until the region's individual lease expires.
    own: Units,
    /// Whether the region is excluded from the shared lease.
    apart: bool,
}

impl Node {
    /// Creates a datanode that has both regions open under epoch 1, has no lease, and has sent no heartbeat.
    pub fn new(handshake: Report) -> Node {
        let open = Open { epoch: 1, since: 1, own: 0, apart: false };
        Node {
            version: 1,
            open: [Some(open); REGIONS],
            all: (0, 0),
            stopped: [0; REGIONS],
            unsaid: [false; REGIONS],
            report: handshake,
            latest: 0,
        }
    }

    /// Advances time by one tick.
    pub fn tick(&mut self) {
        self.all.0 = self.all.0.saturating_sub(RATE.tick());
        for open in self.open.iter_mut().flatten() {
            open.own = open.own.saturating_sub(RATE.tick());
        }
    }

    /// Returns the epoch under which the datanode may write to `region` now, if any.
    pub fn writes(&self, region: usize) -> Option<u8> {
        let open = self.open.get(region).copied().flatten()?;
        let may = !self.is_stopped(region, open.epoch) && self.left(&open, None) > 0;
        may.then_some(open.epoch)
    }

    fn is_stopped(&self, region: usize, epoch: u8) -> bool {
        self.stopped.get(region).is_some_and(|stopped| epoch <= *stopped)
    }

    fn left(&self, open: &Open, slip: Option<Slip>) -> Units {
        let (left, version) = self.all;
        let covers = open.since <= version || slip == Some(Slip::AnswerCoversWhatIsNew);
        if !open.apart && covers { open.own.max(left) } else { open.own }
    }

    /// Returns the role and epoch that the datanode reports for `region`.
    pub fn held(&self, region: usize) -> Option<OpenRegion> {
        let open = self.open.get(region).copied().flatten()?;
        let is_stopped = self.is_stopped(region, open.epoch);
        let role = if is_stopped { HeldAs::Downgraded } else { HeldAs::Writer };
        Some(OpenRegion { role, epoch: Epoch(open.epoch.into()) })
    }

    /// Builds the next heartbeat, and marks all changes as reported.
    pub fn beat(&mut self) -> Request {
        let all: [Option<OpenRegion>; REGIONS] = std::array::from_fn(|region| self.held(region));
        let stated = (0..).zip(all).filter_map(|(region, held)| Some((RegionId(region), held?)));
        let report = std::mem::replace(&mut self.report, Report::Changes);
        let unsaid = std::mem::take(&mut self.unsaid);
        let says = |region: usize| match report {
            Report::List => true,
            Report::Digest => false,
            Report::Changes => unsaid.get(region) == Some(&true),
        };
        Request {
            age: 0,
            version: self.version,
            digest: Digest::from_regions(stated),
            report,
            says: std::array::from_fn(|region| says(region).then(|| all.get(region).copied().flatten())),
        }
    }

    /// Opens `region` under `epoch`, or closes it if `epoch` is `None`. Returns `None` if it is already closed, or
    /// already open under at least that epoch.
    pub fn hold(&mut self, region: usize, epoch: Option<u8>) -> Option<()> {
        let before = self.open.get(region).copied()?;
        if before.map(|open| open.epoch) >= epoch && epoch.is_some() {
            return None;
        }
        before.or_else(|| epoch.map(|epoch| Open { epoch, since: 0, own: 0, apart: false }))?;
        self.changes(region)?;
        let since = self.version;
        *self.open.get_mut(region)? = epoch.map(|epoch| Open { epoch, since, own: 0, apart: false });
        Some(())
    }

    /// Permanently stops writes to `region` under its current epoch.
    pub fn stop(&mut self, region: usize) -> Option<()> {
        let epoch = self.open.get(region).copied().flatten()?.epoch;
        if self.is_stopped(region, epoch) {
            return None;
        }
        *self.stopped.get_mut(region)? = epoch;
        self.changes(region)
    }

    fn changes(&mut self, region: usize) -> Option<()> {
        self.version = self.version.saturating_add(1);
        *self.unsaid.get_mut(region)? = true;
        Some(())
    }

    /// Applies a heartbeat response.
    pub fn receive(&mut self, answer: &Answer, slip: Option<Slip>) {
        let Answer { age, version, revision, except, lists } = *answer;
        if lists {
            self.report = Report::List;
        }
        if lists || revision < self.latest {
            return;
        }
        self.latest = revision.max(self.latest);
        let until = left(NOW + usable_lease(timing().region_lease)).saturating_sub(age);
        let (all_left, all_version) = self.all;
        let leaves_out = |region: usize| except.get(region) == Some(&true);
        let covers = |open: &Open| open.since <= version || slip == Some(Slip::AnswerCoversWhatIsNew);
        if until < all_left || all_version > version {
            for (region, open) in self.open.iter_mut().enumerate() {
                if let Some(open) = open.as_mut().filter(|open| !leaves_out(region) && covers(open)) {
                    open.own = open.own.max(until);
                }
            }
            return;
        }
        for region in 0..REGIONS {
            let Some(mut open) = self.open.get(region).copied().flatten() else { continue };
            if leaves_out(region) && slip != Some(Slip::LeftOutTakesTheRest) {
                open.own = self.left(&open, slip);
                open.apart = true;
            } else {
                open.apart = false;
            }
            if let Some(kept) = self.open.get_mut(region) {
                *kept = Some(open);
            }
        }
        self.all = (until, version);
        if slip == Some(Slip::AnswerCoversWhatIsNew) {
            for open in self.open.iter_mut().flatten().filter(|open| !open.apart) {
                open.own = open.own.max(until);
            }
        }
    }
}
