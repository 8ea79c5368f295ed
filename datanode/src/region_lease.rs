//! The lease of one region: until when it may be written to, compared with the clock at each use.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use metasrv_core::guard::{Rule, carried, holds};
use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::lease::RegionLease;
use metasrv_core::procedure::instruction::{Held, HeldAs};
use metasrv_core::time::{BootTime, Clock};
use metasrv_proto::admin::KeyRange;

use crate::common_lease::CommonLease;
use crate::key_admission::is_admitted;
use crate::read_guard::Confirmations;
use crate::region_server::{OpenAs, OpenOptions, RegionRole};
use crate::split_key::KeySamples;
use crate::write_guard::{NotWritable, WriteGuard, Writes};

/// The state of one open region. There is no timer in it: whoever asks compares its deadline with the clock, and
/// the keeper's one task tells the embedder when a deadline has passed.
#[derive(Debug)]
pub struct RegionLeaseState {
    lease: RegionLease,
    /// What it is open for.
    kind: OpenAs,
    /// The keys that it has under its epoch. `None`: it belongs to no keyspace.
    range: Option<Arc<KeyRange>>,
    /// Nothing is written any more under this epoch or an older one, whatever is granted.
    stopped: Epoch,
    /// No write begins before this instant.
    paused_until: BootTime,
    /// The epoch under which it needs no first lease, where the storage refuses older writers.
    lease_waived: Option<Epoch>,
    /// The epoch under which the region took keys over. Under that epoch it serves no strict read before it was first writable.
    took_over: Option<Epoch>,
    /// When it was opened, or its epoch raised: an answer to an older request does not speak of it.
    held_since: BootTime,
    /// The same as the version of all that is open: an answer about an older set does not speak of it.
    since_version: u64,
    /// The last answer about all regions left it out: what it was granted is in its own lease.
    leased_individually: bool,
    /// The role that the embedder was told last.
    told: RegionRole,
    /// The keeper will look at it when its deadline comes.
    watched: bool,
    closed: bool,
}

/// A shared handle to the lease of one region. Clones are cheap; an embedder may keep one beside its region.
#[derive(Clone)]
pub struct RegionLeaseHandle {
    region: RegionId,
    task: Arc<Mutex<RegionLeaseState>>,
    writes: Arc<Writes>,
    confirmations: Arc<Confirmations>,
    samples: Arc<KeySamples>,
    /// The lease of all regions at once.
    all: Arc<CommonLease>,
    clock: Arc<dyn Clock>,
}

/// How a region is opened, and what is known of it from before.
pub(crate) struct Opening {
    pub(crate) options: OpenOptions,
    pub(crate) range: Option<Arc<KeyRange>>,
    /// The version of all that is open with which it is.
    pub(crate) version: u64,
    /// The highest epoch under which this process was told to stop writing to it.
    pub(crate) stopped: Epoch,
    /// The writes under way, also of a time before it was closed and opened again.
    pub(crate) writes: Arc<Writes>,
}

/// What a grant did to a region.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Granted {
    /// Its deadline moved; it was writable before.
    Renewed,
    /// It was not writable before, and is now.
    Revived,
    /// Nothing: it is for another epoch, or answers a request from before the region was opened, or came too late.
    Ignored,
}

impl RegionLeaseHandle {
    /// Of a region that was just opened: no lease yet.
    pub(crate) fn new(
        region: RegionId,
        opening: Opening,
        all: Arc<CommonLease>,
        clock: Arc<dyn Clock>,
    ) -> RegionLeaseHandle {
        let Opening { options, range, version, stopped, writes } = opening;
        let task = RegionLeaseState {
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
            told: RegionRole::Follower,
            watched: false,
            closed: false,
        };
        RegionLeaseHandle {
            region,
            task: Arc::new(Mutex::new(task)),
            writes,
            confirmations: Arc::default(),
            samples: Arc::default(),
            all,
            clock,
        }
    }

    /// The region.
    pub fn region(&self) -> RegionId {
        self.region
    }

    /// The epoch it is held under.
    pub fn epoch(&self) -> Epoch {
        self.locked().lease.epoch()
    }

    /// What it is open for.
    pub(crate) fn options(&self) -> OpenOptions {
        let task = self.locked();
        OpenOptions { epoch: task.lease.epoch(), kind: task.kind }
    }

    /// How it is held, as metasrv hears it.
    pub(crate) fn held(&self) -> Held {
        let task = self.locked();
        let role = match task.kind {
            OpenAs::Candidate => HeldAs::Candidate,
            OpenAs::Leader if task.is_stopped() => HeldAs::Downgraded,
            OpenAs::Leader => HeldAs::Leader,
        };
        Held { role, epoch: task.lease.epoch() }
    }

    /// The instant at which the right to write ends; [`BootTime::ZERO`] where there never was one.
    pub fn until(&self) -> BootTime {
        self.locked().until(&self.all)
    }

    /// What may be done with it now.
    pub fn role(&self) -> RegionRole {
        self.role_at(self.clock.now())
    }

    pub(crate) fn role_at(&self, now: BootTime) -> RegionRole {
        self.locked().role(&self.all, now)
    }

    /// The right to write one batch, if there is one now.
    ///
    /// # Errors
    /// [`NotWritable`].
    pub fn write_guard(&self) -> Result<WriteGuard, NotWritable> {
        self.guard(&self.locked())
    }

    /// The same for one key. `None`: under its present epoch, the region does not have it.
    pub(crate) fn admit(&self, key: &[u8]) -> Result<Option<WriteGuard>, NotWritable> {
        // Under one lock: the keys are those of the guard's epoch.
        let task = self.locked();
        if !is_admitted(task.range.as_deref(), key) {
            return Ok(None);
        }
        let guard = self.guard(&task)?;
        if let Some(range) = &task.range {
            self.samples.admitted(range, key);
        }
        Ok(Some(guard))
    }

    /// The keys that it has under its present epoch. `None`: it belongs to no keyspace.
    pub(crate) fn range(&self) -> Option<Arc<KeyRange>> {
        self.locked().range.clone()
    }

    /// The sampled keys of recent reads and writes.
    pub(crate) fn samples(&self) -> &KeySamples {
        &self.samples
    }

    fn guard(&self, task: &RegionLeaseState) -> Result<WriteGuard, NotWritable> {
        if task.closed {
            return Err(NotWritable::NotOpen(self.region));
        }
        if task.kind == OpenAs::Candidate {
            return Err(NotWritable::Candidate(self.region));
        }
        let now = self.clock.now();
        if task.is_stopped() || now < task.paused_until {
            return Err(NotWritable::Downgraded(self.region));
        }
        let (epoch, until) = (task.lease.epoch(), task.until(&self.all));
        if !holds(Rule::DeadlineAtWrite, now < until) {
            return Err(NotWritable::expired(self.region, until, now));
        }
        // Counted before the lock is given back: whoever stops the region afterwards waits for this write.
        Ok(WriteGuard::new(self.region, epoch, until, Arc::clone(&self.clock), &self.writes))
    }

    /// Under which epoch this process leads the region, and until when it was granted that. Unlike the right to write, it does not end when the region is
    /// being moved: nobody else leads it yet.
    ///
    /// # Errors
    /// [`NotWritable`]: it does not lead it.
    pub(crate) fn leads(&self) -> Result<(Epoch, BootTime), NotWritable> {
        let task = self.locked();
        match task.kind {
            _ if task.closed => Err(NotWritable::NotOpen(self.region)),
            OpenAs::Candidate => Err(NotWritable::Candidate(self.region)),
            // A restore may have given these keys back to their source. This region's own epoch in the storage does not show that.
            OpenAs::Leader
                if task.took_over == Some(task.lease.epoch()) && task.until(&self.all) == BootTime::ZERO =>
            {
                Err(NotWritable::NotLeased(self.region))
            }
            OpenAs::Leader => Ok((task.lease.epoch(), task.granted_until(&self.all))),
        }
    }

    /// Whether this process has stopped writing to it under its present epoch.
    pub(crate) fn is_stopped(&self) -> bool {
        self.locked().is_stopped()
    }

    /// Whether it is written to though its lease is over.
    pub(crate) fn is_past_its_lease(&self, now: BootTime) -> bool {
        let task = self.locked();
        task.may_write(&self.all, now) && task.granted_until(&self.all) <= now
    }

    /// What its storage said last of its epoch.
    pub(crate) fn confirmations(&self) -> &Arc<Confirmations> {
        &self.confirmations
    }

    /// Takes a grant that answers a request of `sent_at`.
    pub(crate) fn grant(&self, epoch: Epoch, sent_at: BootTime, length: Duration) -> Granted {
        self.take(|task| sent_at >= task.held_since && task.lease.grant(epoch, sent_at, length))
    }

    /// Takes what an answer about all regions, as they were in this version, grants until then, for itself alone.
    pub(crate) fn grant_by_set(&self, version: u64, until: BootTime) -> Granted {
        self.take(|task| {
            let speaks_of_it = holds(Rule::SetCoversWhatItKnew, task.since_version <= version);
            if speaks_of_it {
                task.lease.extend(until);
            }
            speaks_of_it
        })
    }

    fn take(&self, grant: impl FnOnce(&mut RegionLeaseState) -> bool) -> Granted {
        let mut task = self.locked();
        if task.closed || task.is_stopped() || task.kind == OpenAs::Candidate {
            return Granted::Ignored;
        }
        let now = self.clock.now();
        let writable = task.until(&self.all) > now;
        if !grant(&mut task) {
            return Granted::Ignored;
        }
        match (writable, task.until(&self.all) > now) {
            (true, _) => Granted::Renewed,
            (false, true) => Granted::Revived,
            (false, false) => Granted::Ignored,
        }
    }

    /// Keeps what the lease of all regions has granted, and takes nothing more from it.
    pub(crate) fn lease_individually(&self) {
        let mut task = self.locked();
        let until = task.granted_until(&self.all);
        task.lease.extend(until);
        task.leased_individually = carried(Rule::LeftOutStandsApart, true, || false);
    }

    /// Takes from the lease of all regions again.
    pub(crate) fn lease_in_common(&self) {
        self.locked().leased_individually = false;
    }

    /// Holds the region under a higher epoch, without the right to write, in this version of all that is open.
    pub(crate) fn raise(&self, options: OpenOptions, range: Option<Arc<KeyRange>>, version: u64) {
        let mut task = self.locked();
        if options.epoch > task.lease.epoch() {
            task.range = range;
            task.lease.raise(options.epoch);
            task.kind = options.kind;
            task.paused_until = BootTime::ZERO;
            task.held_since = self.clock.now();
            (task.since_version, task.leased_individually) = (version, false);
        }
    }

    /// Ends the right to write under this epoch and older ones, for good. Writes whose guards were given before may be
    /// under way.
    pub(crate) fn stop(&self, epoch: Epoch) {
        let mut task = self.locked();
        task.stopped = task.stopped.max(epoch);
    }

    /// Gives no guard for so long. Writes whose guards were given before may be under way.
    pub(crate) fn pause(&self, length: Duration) {
        self.locked().paused_until = self.clock.now() + length;
    }

    /// Records that the region takes keys over under this epoch.
    pub(crate) fn note_take_over(&self, epoch: Epoch) {
        self.locked().took_over = Some(epoch);
    }

    /// Under this epoch it counts as granted once.
    pub(crate) fn waive_lease(&self, epoch: Epoch) {
        self.locked().lease_waived = Some(epoch);
    }

    /// Whether it was opened, or its epoch raised, after this instant.
    pub(crate) fn is_newer_than(&self, sent_at: BootTime) -> bool {
        sent_at < self.locked().held_since
    }

    /// Ends the right to write for good: the region is not open any more.
    pub(crate) fn close(&self) {
        self.locked().closed = true;
    }

    /// The role that the embedder has to be told, with the epoch, if it is another one than it was told last.
    pub(crate) fn role_to_tell(&self) -> Option<(Epoch, RegionRole)> {
        let mut task = self.locked();
        let role = task.role(&self.all, self.clock.now());
        if task.closed || task.told == role {
            return None;
        }
        task.told = role;
        Some((task.lease.epoch(), role))
    }

    /// The instant at which its own deadline has to be looked at, if nobody does so yet.
    pub(crate) fn watch(&self) -> Option<BootTime> {
        let mut task = self.locked();
        let watches = !task.watched && task.has_own_deadline(&self.all, self.clock.now());
        task.watched |= watches;
        watches.then(|| task.lease.until())
    }

    /// Looks at its own deadline: the instant at which to look again, or nothing once it has passed, or that of all regions
    /// counts.
    pub(crate) fn look(&self) -> Option<BootTime> {
        let mut task = self.locked();
        task.watched = task.has_own_deadline(&self.all, self.clock.now());
        task.watched.then(|| task.lease.until())
    }

    fn locked(&self) -> MutexGuard<'_, RegionLeaseState> {
        self.task.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RegionLeaseState {
    fn is_stopped(&self) -> bool {
        carried(Rule::StopIsForGood, self.lease.epoch() <= self.stopped, || false)
    }

    /// When its right to write ends. Where the storage refuses older writers, what was granted once lasts until it does.
    fn until(&self, all: &CommonLease) -> BootTime {
        match self.granted_until(all) {
            BootTime::ZERO if self.lease_waived != Some(self.lease.epoch()) => BootTime::ZERO,
            _ if all.is_until_refused() => BootTime::MAX,
            until => until,
        }
    }

    /// When its lease ends: its own, or that of all regions where it is covered.
    fn granted_until(&self, all: &CommonLease) -> BootTime {
        let own = self.lease.until();
        let covered =
            !self.leased_individually && self.kind == OpenAs::Leader && all.covers(self.since_version);
        if covered { own.max(all.until()) } else { own }
    }

    fn may_write(&self, all: &CommonLease, now: BootTime) -> bool {
        !self.closed && self.kind == OpenAs::Leader && !self.is_stopped() && self.is_leased(all, now)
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
            OpenAs::Leader if self.is_stopped() => RegionRole::Downgrading,
            OpenAs::Leader if self.may_write(all, now) => RegionRole::Leader,
            OpenAs::Leader | OpenAs::Candidate => RegionRole::Follower,
        }
    }
}

impl fmt::Debug for RegionLeaseHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RegionLeaseHandle").field("region", &self.region).field("task", &self.task).finish()
    }
}

#[cfg(test)]
#[path = "region_lease_tests.rs"]
mod tests;
