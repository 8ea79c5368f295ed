//! A datanode process: its epoch, its lease and its messages in flight. The core's [`RegionLease`] computes when the
//! lease expires.

use metasrv_core_proof::id::{Epoch, Incarnation};
use metasrv_core_proof::lease::RegionLease;
use metasrv_core_proof::timing::usable_lease;

use crate::clock::{Rate, Units, after, ago, left, timing};
use crate::slip::Slip;

/// A datanode's clock runs as slowly as allowed. That is the worst case, because it makes leases last longest.
const RATE: Rate = Rate::Slow;

/// Age of a heartbeat at which the lease granted in response to it has already expired.
const STALE: Units = 3;

/// A process of a datanode.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Process {
    /// Whether the process has started or exited.
    pub life: Life,
    /// The epoch under which the process holds the region, or 0.
    pub epoch: u8,
    /// Time until the lease expires.
    until: Units,
    /// The process never writes again under this epoch or an older one.
    pub stopped: u8,
    /// The highest epoch for which a leader has sent an order to stop writing. The order may not have arrived yet.
    pub told: u8,
    /// The last heartbeat sent. It may arrive at any time, and repeatedly.
    pub request: Option<Request>,
    /// The last heartbeat response in flight. It may arrive at any time.
    pub answer: Option<Answer>,
}

/// The life cycle of a process.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Life {
    /// The process has not started yet.
    Unborn,
    /// The process is running.
    Alive,
    /// The process has exited.
    Dead,
}

/// A heartbeat.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Request {
    /// Time since the heartbeat was sent.
    pub age: Units,
    /// The epoch under which the heartbeat reports the region, or 0 if it reports no region.
    pub epoch: u8,
}

/// A heartbeat response.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Answer {
    /// Time since the heartbeat was sent.
    pub age: Units,
    /// The leader's decision about the region.
    pub says: Says,
}

/// The leader's decision about the region in a heartbeat response.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Says {
    /// The lease is renewed under this epoch.
    Renewed(u8),
    /// The process must open the region under this epoch.
    Open(u8),
}

/// Converts an array index to a process number.
pub fn number(at: usize) -> u8 {
    u8::try_from(at).unwrap_or(u8::MAX)
}

/// Returns the core's id of `process`. A higher process number is a newer incarnation.
pub fn incarnation(process: u8) -> Incarnation {
    let epoch = u64::from(process).saturating_add(1);
    Incarnation { epoch, nonce: epoch }
}

impl Process {
    /// Creates a process that is running or has yet to start. It holds the region under `epoch`, unless that is 0.
    pub fn new(is_alive: bool, epoch: u8) -> Process {
        let life = if is_alive { Life::Alive } else { Life::Unborn };
        Process { life, epoch, until: 0, stopped: 0, told: 0, request: None, answer: None }
    }

    /// Returns whether the process is running.
    pub fn is_alive(&self) -> bool {
        self.life == Life::Alive
    }

    /// Returns the epoch under which the process may write now, if any.
    pub fn writes(&self) -> Option<u8> {
        let may = self.is_alive() && self.epoch > self.stopped && self.lease().is_valid(crate::clock::NOW);
        may.then_some(self.epoch)
    }

    /// Ends the process. Its last heartbeat and its confirmation that it stopped writing may still arrive.
    pub fn die(&mut self) {
        *self = Process { life: Life::Dead, epoch: self.epoch, until: 0, answer: None, ..self.clone() };
    }

    /// Advances time by one tick.
    pub fn tick(&mut self) {
        let passed = RATE.tick();
        self.until = self.until.saturating_sub(passed);
        if let Some(request) = &mut self.request {
            request.age = request.age.saturating_add(passed).min(STALE);
        }
        if let Some(answer) = &mut self.answer {
            answer.age = answer.age.saturating_add(passed).min(STALE);
            if answer.age == STALE && matches!(answer.says, Says::Renewed(_)) {
                self.answer = None;
            }
        }
    }

    /// Sends a heartbeat. It replaces the previous one, which is lost unless it has already arrived.
    pub fn beat(&mut self) {
        self.request = Some(Request { age: 0, epoch: self.epoch });
    }

    /// Applies the response in flight. A duplicate needs no modelling, because a lease's expiry only moves forward.
    pub fn receive(&mut self, slip: Option<Slip>) {
        let Some(Answer { age, says }) = self.answer.take() else { return };
        let mut lease = self.lease();
        match says {
            Says::Open(epoch) => lease.raise(Epoch(u64::from(epoch))),
            Says::Renewed(_) if self.epoch <= self.stopped && slip != Some(Slip::StopForgotten) => {}
            Says::Renewed(epoch) => {
                let sent_at = if slip == Some(Slip::LeaseFromAnswer) { crate::clock::NOW } else { ago(age) };
                if lease.grant(Epoch(u64::from(epoch)), sent_at, timing().region_lease)
                    && slip == Some(Slip::StopForgotten)
                {
                    self.stopped = 0;
                }
            }
        }
        self.epoch = u8::try_from(lease.epoch().0).unwrap_or(u8::MAX);
        self.until = left(lease.until());
    }

    /// Receives the order to stop writing under the epoch `told`.
    pub fn stop(&mut self) {
        self.stopped = self.stopped.max(self.told);
    }

    /// Rebuilds the core's `RegionLease` from the process's epoch and remaining lease time.
    fn lease(&self) -> RegionLease {
        let mut lease = RegionLease::opened(Epoch(u64::from(self.epoch)));
        if self.until > 0 {
            let length = timing().region_lease;
            lease.grant(lease.epoch(), after(self.until).before(usable_lease(length)), length);
        }
        lease
    }
}
