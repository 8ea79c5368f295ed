//! The lease of one region: a deadline for writes, compared with the clock on each use.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use metasrv_core::guard::{Rule, carried, holds};
use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::lease::RegionLease;
use metasrv_core::procedure::instruction::{HeldAs, OpenRegion};
use metasrv_core::time::{BootTime, Clock};
use metasrv_proto::admin::KeyRange;
use parking_lot::{Mutex, MutexGuard};

use crate::lease::common_lease::CommonLease;
use crate::lease::key_samples::{KeySamples, Sampling, is_admitted};
use crate::lease::read_guard::{EpochQueries, ReadGuard};
use crate::lease::write_guard::{InFlightWrites, NotWritable, WriteGuard};
use crate::open_mode::{OpenAs, OpenMode};
use crate::region_server::{RegionRole, RegionServer};

/// The maximum epoch. Stopping a region under it stops writes under all epochs.
pub(crate) const EVERY_EPOCH: Epoch = Epoch(u64::MAX);

/// The lease state of one open region. It has no timer: each access compares the deadline with the clock, and
/// the keeper's background task reports expiry to the region server.
#[derive(Debug)]
pub struct RegionLeaseState {
    lease: RegionLease,
    /// Whether the region is open as a writer or as a candidate.
    kind: OpenAs,
    /// The region's key range under its current epoch. `None` outside a keyspace.
    range: Option<Arc<KeyRange>>,
    /// Writes are permanently stopped under this epoch and older ones, regardless of grants.
    stopped: Epoch,
    /// No write guard is issued before this time.
    paused_until: BootTime,
    /// The epoch under which the region is writable before its first lease, while writing past leases is
    /// enabled.
    lease_waived: Option<Epoch>,
    /// The epoch under which the region took over keys. Under that epoch, no read guard is issued until the
    /// region has been writable.
    took_over: Option<Epoch>,
    /// Time at which the region was opened or its epoch raised. Responses to earlier requests do not apply to
    /// it.
    held_since: BootTime,
    /// Version of the region set in which the region was opened or its epoch raised. Renewals of earlier
    /// versions do not apply to it.
    since_version: u64,
    /// Whether the last renewal of the region set excluded this region. If so, only its own `lease` counts.
    leased_individually: bool,
    /// The role last passed to `set_role`.
    notified_role: RegionRole,
    /// Whether the region has an entry in the keeper's heap of deadlines.
    watched: bool,
    closed: bool,
}

/// A handle to the lease of one open region. Returned by
/// [`RegionAliveKeeper::region`](crate::RegionAliveKeeper::region).
///
/// Clones are cheap. Store one with your region to take write guards without a lookup. Once the region is
/// closed, the handle issues no more guards, even if the region is opened again.
#[derive(Clone)]
pub struct RegionLeaseHandle {
    region: RegionId,
    state: Arc<Mutex<RegionLeaseState>>,
    writes: Arc<InFlightWrites>,
    queries: Arc<EpochQueries>,
    samples: Arc<KeySamples>,
    /// The deadline shared by all regions.
    common_lease: Arc<CommonLease>,
    clock: Arc<dyn Clock>,
}

/// The initial state of a region's lease, including state left from an earlier time that it was open.
pub(crate) struct LeaseInit {
    pub(crate) options: OpenMode,
    pub(crate) range: Option<Arc<KeyRange>>,
    /// Version of the region set that first includes this region.
    pub(crate) version: u64,
    /// The highest epoch under which writes to the region were stopped.
    pub(crate) stopped: Epoch,
    /// The region's in-flight writes, including those begun before it was last closed.
    pub(crate) writes: Arc<InFlightWrites>,
    /// The server that confirms reads.
    pub(crate) server: Weak<dyn RegionServer>,
}

/// The effect of a lease grant on a region.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum GrantEffect {
    /// The region was writable already, and remains so.
    Renewed,
    /// The region was read-only, and is now writable.
    Revived,
    /// The grant had no effect: it is for another epoch, predates the opening of the region, or has already
    /// expired.
    Ignored,
}

impl RegionLeaseHandle {
    /// Creates the handle for a newly opened region, which has no lease yet.
    pub(crate) fn new(
        region: RegionId,
        opening: LeaseInit,
        all: Arc<CommonLease>,
        clock: Arc<dyn Clock>,
    ) -> RegionLeaseHandle {
        let LeaseInit { options, range, version, stopped, writes, server } = opening;
        let state = RegionLeaseState {
            lease: RegionLease::opened(options.epoch),
            kind: options.kind,
            range,
            stopped,
            paused_until: BootTime::ZERO,
            lease_waived: None,
            took_over: None,
            held_since: clock.now(),
            since_version: version,
            leased_individually: false,
            notified_role: RegionRole::ReadOnly,
            watched: false,
            closed: false,
        };
        RegionLeaseHandle {
            region,
            state: Arc::new(Mutex::new(state)),
            writes,
            queries: Arc::new(EpochQueries::new(server, Arc::clone(&clock))),
            samples: Arc::default(),
            common_lease: all,
            clock,
        }
    }

    /// Returns the id of the region.
    pub fn region(&self) -> RegionId {
        self.region
    }

    /// Returns the epoch under which the region is currently open.
    pub fn epoch(&self) -> Epoch {
        self.lock_state().lease.epoch()
    }

    /// Returns the region's current epoch, and whether it is open as a writer or as a candidate.
    pub(crate) fn mode(&self) -> OpenMode {
        let state = self.lock_state();
        OpenMode { epoch: state.lease.epoch(), kind: state.kind }
    }

    /// Returns the region's role and epoch, as reported to metasrv.
    pub(crate) fn reported_state(&self) -> OpenRegion {
        let state = self.lock_state();
        let role = match state.kind {
            OpenAs::Candidate => HeldAs::Candidate,
            OpenAs::Writer if state.is_stopped() => HeldAs::Downgraded,
            OpenAs::Writer => HeldAs::Writer,
        };
        OpenRegion { role, epoch: state.lease.epoch() }
    }

    /// Returns the time at which the region's write permission expires.
    ///
    /// Returns [`BootTime::ZERO`] if the region has not been writable under its current epoch, and
    /// [`BootTime::MAX`] while it may [write past its lease](crate::RegionServer::writes_until_refused).
    pub fn until(&self) -> BootTime {
        self.lock_state().until(&self.common_lease)
    }

    /// Returns the region's current role.
    pub fn role(&self) -> RegionRole {
        self.role_at(self.clock.now())
    }

    pub(crate) fn role_at(&self, now: BootTime) -> RegionRole {
        self.lock_state().role(&self.common_lease, now)
    }

    /// Returns a guard for one batch of writes to the region. This does not wait for a lease.
    ///
    /// # Errors
    /// Returns [`NotWritable`] if the region is closed, has no valid lease, is being moved, or is open as a
    /// candidate.
    pub fn write_guard(&self) -> Result<WriteGuard, NotWritable> {
        self.issue_guard(&self.lock_state())
    }

    /// Returns a guard for writing `key`, or `None` if the key is outside the region's current range.
    pub(crate) fn admit(
        &self,
        sampling: impl Into<Sampling>,
        key: &[u8],
    ) -> Result<Option<WriteGuard>, NotWritable> {
        // Check the key and create the guard under one lock, so that the range belongs to the guard's epoch.
        let state = self.lock_state();
        if !is_admitted(state.range.as_deref(), key) {
            return Ok(None);
        }
        let guard = self.issue_guard(&state)?;
        if let Some(range) = &state.range {
            self.samples.record(sampling.into(), range, key);
        }
        Ok(Some(guard))
    }

    /// Returns the region's key range under its current epoch, or `None` outside a keyspace.
    pub(crate) fn range(&self) -> Option<Arc<KeyRange>> {
        self.lock_state().range.clone()
    }

    /// The sampled keys of recent reads and writes.
    pub(crate) fn samples(&self) -> &KeySamples {
        &self.samples
    }

    fn issue_guard(&self, state: &RegionLeaseState) -> Result<WriteGuard, NotWritable> {
        if state.closed {
            return Err(NotWritable::NotOpen(self.region));
        }
        if state.kind == OpenAs::Candidate {
            return Err(NotWritable::Candidate(self.region));
        }
        let now = self.clock.now();
        if state.is_stopped() || now < state.paused_until {
            return Err(NotWritable::Downgraded(self.region));
        }
        let (epoch, until) = (state.lease.epoch(), state.until(&self.common_lease));
        if !holds(Rule::DeadlineAtWrite, now < until) {
            return Err(NotWritable::expired(self.region, until, now));
        }
        // The write is counted while the lock is held, so that a later stop of the region waits for it.
        Ok(WriteGuard::new(self.region, epoch, until, Arc::clone(&self.clock), &self.writes))
    }

    /// Returns a guard for a read. Unlike a write guard, this also succeeds during a migration, when the region has no
    /// other writer yet. If `storage_fences`, no lease confirms the read.
    ///
    /// # Errors
    /// Returns [`NotWritable`] if the region is closed, is a candidate, or has not been writable since a
    /// take-over.
    pub(crate) fn read_guard(&self, storage_fences: bool) -> Result<ReadGuard, NotWritable> {
        self.issue_read_guard(&self.lock_state(), storage_fences)
    }

    /// Returns a guard for reading `key`, unless [`read_guard`](Self::read_guard) fails or the key is outside the range.
    pub(crate) fn admit_read(&self, key: &[u8], storage_fences: bool) -> Option<ReadGuard> {
        // Check the key and create the guard under one lock, so that the range belongs to the guard's epoch.
        let state = self.lock_state();
        let range = state.range.as_deref().filter(|range| range.has_key(key))?;
        let guard = self.issue_read_guard(&state, storage_fences).ok()?;
        self.samples.record_read(range, Some(key));
        Some(guard)
    }

    fn issue_read_guard(
        &self,
        state: &RegionLeaseState,
        storage_fences: bool,
    ) -> Result<ReadGuard, NotWritable> {
        let (region, epoch) = (self.region, state.lease.epoch());
        let leased_until = match state.kind {
            _ if state.closed => return Err(NotWritable::NotOpen(region)),
            OpenAs::Candidate => return Err(NotWritable::Candidate(region)),
            // A restore may have returned the keys to the take-over's source. This region's epoch in the
            // storage would not show that.
            OpenAs::Writer
                if state.took_over == Some(epoch) && state.until(&self.common_lease) == BootTime::ZERO =>
            {
                return Err(NotWritable::NotLeased(region));
            }
            // After writes were stopped, another process may own the region before this lease expires.
            OpenAs::Writer if storage_fences || state.is_stopped() => BootTime::ZERO,
            OpenAs::Writer => state.granted_until(&self.common_lease),
        };
        Ok(ReadGuard {
            region,
            epoch,
            taken_at: self.clock.now(),
            leased_until,
            queries: Arc::clone(&self.queries),
        })
    }

    /// Returns whether writes to the region were stopped under its current epoch.
    #[cfg(feature = "internal")]
    pub(crate) fn is_stopped(&self) -> bool {
        self.lock_state().is_stopped()
    }

    /// Returns whether the region is writable without a valid lease.
    pub(crate) fn is_past_its_lease(&self, now: BootTime) -> bool {
        let state = self.lock_state();
        state.may_write(&self.common_lease, now) && state.granted_until(&self.common_lease) <= now
    }

    /// Applies an individual grant from the response to a request sent at `sent_at`.
    pub(crate) fn grant(&self, epoch: Epoch, sent_at: BootTime, length: Duration) -> GrantEffect {
        self.apply_grant(|state| sent_at >= state.held_since && state.lease.grant(epoch, sent_at, length))
    }

    /// Applies a renewal of the region set at `version` to this region's own lease, extending it to `until`.
    pub(crate) fn grant_by_set(&self, version: u64, until: BootTime) -> GrantEffect {
        self.apply_grant(|state| {
            let is_covered = holds(Rule::SetCoversWhatItKnew, state.since_version <= version);
            if is_covered {
                state.lease.extend(until);
            }
            is_covered
        })
    }

    fn apply_grant(&self, grant: impl FnOnce(&mut RegionLeaseState) -> bool) -> GrantEffect {
        let mut state = self.lock_state();
        if state.closed || state.is_stopped() || state.kind == OpenAs::Candidate {
            return GrantEffect::Ignored;
        }
        let now = self.clock.now();
        let writable = state.until(&self.common_lease) > now;
        if !grant(&mut state) {
            return GrantEffect::Ignored;
        }
        match (writable, state.until(&self.common_lease) > now) {
            (true, _) => GrantEffect::Renewed,
            (false, true) => GrantEffect::Revived,
            (false, false) => GrantEffect::Ignored,
        }
    }

    /// Detaches the region from the common lease. The region keeps the time granted so far.
    pub(crate) fn lease_individually(&self) {
        let mut state = self.lock_state();
        let until = state.granted_until(&self.common_lease);
        state.lease.extend(until);
        state.leased_individually = carried(Rule::LeftOutStandsApart, true, || false);
    }

    /// Attaches the region to the common lease again.
    pub(crate) fn lease_in_common(&self) {
        self.lock_state().leased_individually = false;
    }

    /// Raises the region's epoch, which discards its lease. `version` is the region set's version after this
    /// change. Does nothing unless the new epoch is higher.
    pub(crate) fn raise(&self, options: OpenMode, range: Option<Arc<KeyRange>>, version: u64) {
        let mut state = self.lock_state();
        if options.epoch > state.lease.epoch() {
            state.range = range;
            state.lease.raise(options.epoch);
            state.kind = options.kind;
            state.paused_until = BootTime::ZERO;
            state.held_since = self.clock.now();
            (state.since_version, state.leased_individually) = (version, false);
        }
    }

    /// Permanently stops issuing write guards under `epoch` and older epochs. Writes with earlier guards may
    /// still be in flight.
    pub(crate) fn stop(&self, epoch: Epoch) {
        let mut state = self.lock_state();
        state.stopped = state.stopped.max(epoch);
    }

    /// Stops issuing write guards for `length`. Writes with earlier guards may still be in flight.
    pub(crate) fn pause(&self, length: Duration) {
        self.lock_state().paused_until = self.clock.now() + length;
    }

    /// Records that the region takes keys over under this epoch.
    pub(crate) fn note_take_over(&self, epoch: Epoch) {
        self.lock_state().took_over = Some(epoch);
    }

    /// Treats the region as if it had been granted a first lease under `epoch`.
    pub(crate) fn waive_lease(&self, epoch: Epoch) {
        self.lock_state().lease_waived = Some(epoch);
    }

    /// Returns whether the region was opened, or its epoch raised, after `sent_at`.
    pub(crate) fn is_newer_than(&self, sent_at: BootTime) -> bool {
        sent_at < self.lock_state().held_since
    }

    /// Marks the region as closed, so that this handle issues no more guards.
    pub(crate) fn close(&self) {
        self.lock_state().closed = true;
    }

    /// Returns the epoch and role if the role has changed since the previous call, and marks it as delivered.
    pub(crate) fn take_role_change(&self) -> Option<(Epoch, RegionRole)> {
        let mut state = self.lock_state();
        let role = state.role(&self.common_lease, self.clock.now());
        if state.closed || state.notified_role == role {
            return None;
        }
        state.notified_role = role;
        Some((state.lease.epoch(), role))
    }

    /// Marks the region as watched and returns its own deadline. Returns `None` if it is already watched or
    /// has no deadline of its own.
    pub(crate) fn start_watching(&self) -> Option<BootTime> {
        let mut state = self.lock_state();
        let watches = !state.watched && state.has_own_deadline(&self.common_lease, self.clock.now());
        state.watched |= watches;
        watches.then(|| state.lease.until())
    }

    /// Re-evaluates a watched region. Returns its current deadline, or `None` if that has passed or the
    /// common lease applies instead.
    pub(crate) fn recheck_deadline(&self) -> Option<BootTime> {
        let mut state = self.lock_state();
        state.watched = state.has_own_deadline(&self.common_lease, self.clock.now());
        state.watched.then(|| state.lease.until())
    }

    fn lock_state(&self) -> MutexGuard<'_, RegionLeaseState> {
        self.state.lock()
    }
}

impl RegionLeaseState {
    fn is_stopped(&self) -> bool {
        let epoch = self.lease.epoch();
        let is_stopped =
            carried(Rule::StopCoversOlderEpochs, epoch <= self.stopped, || epoch == self.stopped);
        carried(Rule::StopIsForGood, is_stopped, || false)
    }

    /// Returns the time at which the write permission expires. While writing past leases is enabled, a region
    /// that was granted a lease once never expires.
    fn until(&self, all: &CommonLease) -> BootTime {
        match self.granted_until(all) {
            BootTime::ZERO if self.lease_waived != Some(self.lease.epoch()) => BootTime::ZERO,
            _ if all.is_until_refused() => BootTime::MAX,
            until => until,
        }
    }

    /// Returns the lease deadline: the region's own, or the common one if that covers the region and is
    /// later.
    fn granted_until(&self, all: &CommonLease) -> BootTime {
        let own = self.lease.until();
        let covered =
            !self.leased_individually && self.kind == OpenAs::Writer && all.covers(self.since_version);
        if covered { own.max(all.until()) } else { own }
    }

    fn may_write(&self, all: &CommonLease, now: BootTime) -> bool {
        !self.closed && self.kind == OpenAs::Writer && !self.is_stopped() && self.is_leased(all, now)
    }

    fn is_leased(&self, all: &CommonLease, now: BootTime) -> bool {
        holds(Rule::DeadlineAtWrite, now < self.until(all))
    }

    fn has_own_deadline(&self, all: &CommonLease, now: BootTime) -> bool {
        let until = self.until(all);
        self.may_write(all, now) && now < until && until == self.lease.until()
    }

    fn role(&self, all: &CommonLease, now: BootTime) -> RegionRole {
        match self.kind {
            OpenAs::Writer if self.is_stopped() => RegionRole::Stopped,
            OpenAs::Writer if self.may_write(all, now) => RegionRole::Writer,
            OpenAs::Writer | OpenAs::Candidate => RegionRole::ReadOnly,
        }
    }
}

impl fmt::Debug for RegionLeaseHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RegionLeaseHandle").field("region", &self.region).field("task", &self.state).finish()
    }
}

#[cfg(test)]
mod tests;
