//! Tracks whether a datanode's process may be writing past its leases.
//!
//! Each heartbeat reports the datanode's mode, and each response sets it. A report can therefore be older than a response that is still on its
//! way. After `fencing off`, the leader sends an empty instruction as a barrier: its reply proves that all earlier responses were applied. Only a
//! report that arrives after that reply counts.

/// Number of consecutive heartbeats that ignore the permission to write past leases, after which the process
/// counts as not supporting it. The first ones may predate the permission.
const MAX_IGNORED_REPORTS: u8 = 3;

/// The leader's knowledge of whether one process writes past its leases.
#[derive(Clone, Copy, Default, Debug)]
pub struct PastLeaseTracker {
    /// Number of reports in [`Phase::Allowed`] that ignored the permission to write past leases.
    ignored: u8,
    phase: Phase,
    barrier_in_flight: bool,
    /// Whether the process can write past its leases. `None` if not known yet.
    supported: Option<bool>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum Phase {
    /// The last heartbeat reflects the process's current mode.
    #[default]
    Settled,
    /// The last response allowed writes past the lease.
    Allowed,
    /// A later response revoked the permission to write past the lease, and no barrier has been sent since.
    Revoked,
    /// A barrier was sent after the response that revoked the permission.
    Barrier,
    /// The next heartbeat will reflect the process's current mode.
    AwaitingReport,
}

impl PastLeaseTracker {
    /// Returns the state of a process that an earlier leader may have allowed to write past its leases.
    pub fn inherited() -> PastLeaseTracker {
        PastLeaseTracker { phase: Phase::AwaitingReport, ..PastLeaseTracker::default() }
    }

    /// Records whether the process declared support for writing past its leases. Datanodes without the SDK may declare
    /// nothing.
    pub fn declare(&mut self, supported: Option<bool>) {
        self.supported = supported.or(self.supported);
    }

    /// Records the mode that a heartbeat `reported`, and the mode that its response sets.
    pub fn record_heartbeat(&mut self, reported: bool, allowed: bool) {
        if reported {
            self.supported = Some(true);
        } else if self.phase == Phase::Allowed {
            self.ignored = self.ignored.saturating_add(1);
            if self.ignored >= MAX_IGNORED_REPORTS {
                // A datanode that declared nothing reveals its lack of support only by ignoring the permission.
                self.supported.get_or_insert(false);
            }
        }
        match (self.phase, allowed) {
            (Phase::Allowed, true) | (Phase::Settled | Phase::Revoked | Phase::Barrier, false) => {}
            (_, true) => (self.phase, self.ignored) = (Phase::Allowed, 0),
            (Phase::Allowed, false) => self.phase = Phase::Revoked,
            (Phase::AwaitingReport, false) => self.phase = Phase::Settled,
        }
    }

    /// Returns whether the last report is known to be the present mode of the process.
    pub fn is_settled(&self) -> bool {
        self.phase == Phase::Settled
    }

    /// Returns whether the process is known to be able to write past its leases.
    pub fn is_supported(&self) -> bool {
        self.supported == Some(true)
    }

    /// Returns whether the process stops writing when its leases expire, even while fencing is on.
    pub fn is_lease_bound(&self) -> bool {
        self.supported == Some(false)
    }

    /// Returns whether a barrier is due. At most one is in flight, so a reply cannot be mistaken for that of a later barrier.
    pub fn needs_barrier(&self) -> bool {
        self.phase == Phase::Revoked && !self.barrier_in_flight
    }

    /// Returns whether a barrier waits for its reply.
    pub fn has_barrier_in_flight(&self) -> bool {
        self.barrier_in_flight
    }

    /// Marks a barrier as in flight, if one is due. Returns whether the caller must send it.
    pub fn begin_barrier(&mut self) -> bool {
        let is_due = self.needs_barrier();
        if is_due {
            (self.phase, self.barrier_in_flight) = (Phase::Barrier, true);
        }
        is_due
    }

    /// Records the result of the barrier.
    pub fn end_barrier(&mut self, replied: bool) {
        self.barrier_in_flight = false;
        if self.phase == Phase::Barrier {
            self.phase = if replied { Phase::AwaitingReport } else { Phase::Revoked };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_barrier_does_not_cover_a_later_permission() {
        let mut state = PastLeaseTracker::default();
        state.record_heartbeat(false, true);
        state.record_heartbeat(false, false);
        assert!(state.begin_barrier());
        state.record_heartbeat(false, true);
        state.record_heartbeat(false, false);
        assert!(!state.begin_barrier());
        state.end_barrier(true);
        state.record_heartbeat(false, false);
        assert!(!state.is_settled() && state.begin_barrier());
        state.end_barrier(true);
        assert!(!state.is_settled());
        state.record_heartbeat(false, false);
        assert!(state.is_settled());
    }

    #[test]
    fn a_late_report_corrects_a_wrong_inference() {
        let mut state = PastLeaseTracker::default();
        (0..MAX_IGNORED_REPORTS).for_each(|_| state.record_heartbeat(false, true));
        assert!(!state.is_lease_bound());
        state.record_heartbeat(false, true);
        assert!(state.is_lease_bound());
        state.record_heartbeat(true, true);
        assert!(!state.is_lease_bound());
    }
}
