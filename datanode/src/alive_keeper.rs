//! Keeps the leases of all open regions: a grant moves deadlines, a passed deadline makes a region read-only.
//!
//! However many regions there are, one task and one timer look after them. A leader that knows digests renews all of them by
//! moving one deadline (`common_lease.rs`), and it is that which the timer waits for. A region that was renewed by itself has a
//! deadline of its own, which stands in the heap once: a renewal does not touch the heap, it only moves the deadline in the
//! region's lease; when the old deadline comes, the region is looked at and put back under its present one.
//!
//! The timer is a courtesy to the embedder, who is told about roles. Whether a region may be written to is decided by
//! comparing its deadline with the clock, whenever a [`WriteGuard`] is taken or checked.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
use metasrv_core::guard::{Rule, carried};
use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::time::{BootTime, Clock};
use metasrv_proto::admin::KeyRange;
use metasrv_proto::meta;
use tokio::sync::Notify;

use crate::common_lease::{Answer, CommonGrants, CommonLease, Sent};
use crate::open_regions::OpenRegions;
use crate::orderly_stop::EVERY_EPOCH;
use crate::read_guard::ReadGuard;
use crate::region_lease::{Granted, Opening, RegionLeaseHandle};
use crate::region_report::{MAX_ALWAYS_COLLECTED, RegionReport, Said};
use crate::region_server::{OpenOptions, RegionRole, RegionServer, RegionServerEvent};
use crate::response::{HandleControl, HandlerError, HeartbeatResponseHandler, ResponseContext};
use crate::write_guard::{NotWritable, WriteGuard, Writes};

/// All regions are listed out of turn no more often than this, in milliseconds.
const LIST_PAUSE_MS: u64 = 500;

mod given_up;
mod watch;

use self::given_up::GivenUp;

/// See the module.
pub struct RegionAliveKeeper {
    /// When this keeper was created. Requests carry the time since then, and answers bring it back.
    epoch: BootTime,
    clock: Arc<dyn Clock>,
    pub(crate) server: Arc<dyn RegionServer>,
    /// The embedder's regions can be written to until the storage refuses it.
    may_write_on: bool,
    /// Their storage refuses older writers, so that no lease proves a read.
    storage_fences: bool,
    regions: RwLock<OpenRegions>,
    /// The lease of all regions at once.
    all: Arc<CommonLease>,
    /// Taken behind the lock of the regions.
    set_grants: Mutex<CommonGrants>,
    /// Taken before the lock of the regions.
    reports: Mutex<RegionReport>,
    /// metasrv wants to hear of all regions, and not of what has changed.
    list_wanted: AtomicBool,
    /// When all were listed last, as requests carry it.
    listed_at_ms: AtomicU64,
    /// The writes under way. Those of a region outlive its being closed, for as long as there are any.
    writes: Mutex<BTreeMap<RegionId, Weak<Writes>>>,
    /// The highest epoch of each region under which this process was told to stop writing. It outlives the region being
    /// closed: a few bytes for each region that was ever moved away.
    stopped: Mutex<BTreeMap<RegionId, Epoch>>,
    /// This process is about to end, and writes nothing any more. Changed under the lock of the regions.
    all_stopped: AtomicBool,
    /// Regions that this process cannot lead any more. Taken before the lock of the regions.
    given_up: GivenUp,
    /// Regions that became writable since the task looked last.
    revived: Mutex<BTreeSet<RegionId>>,
    revival: Notify,
    /// Regions whose role may be another one than the embedder was told.
    untold: Mutex<BTreeSet<RegionId>>,
    telling: Notify,
    /// A region was opened, closed or raised, or changed its role: metasrv should hear of it now.
    changed: Notify,
    /// When that was last, as requests carry it.
    changed_at_ms: AtomicU64,
    /// The same, and metasrv waits for it.
    urgent: Notify,
}

impl RegionAliveKeeper {
    /// A keeper without regions. Its epoch is this instant. Each region's figures are reported at least once in
    /// `full_report_interval`.
    pub fn new(
        server: Arc<dyn RegionServer>,
        clock: Arc<dyn Clock>,
        full_report_interval: Duration,
    ) -> RegionAliveKeeper {
        let storage_fences = server.storage().is_some_and(|storage| storage.fences);
        RegionAliveKeeper {
            all: Arc::default(),
            set_grants: Mutex::default(),
            reports: Mutex::new(RegionReport::new(full_report_interval)),
            list_wanted: AtomicBool::new(false),
            listed_at_ms: AtomicU64::new(0),
            epoch: clock.now(),
            clock,
            may_write_on: server.writes_until_refused() && storage_fences,
            storage_fences,
            server,
            regions: RwLock::default(),
            writes: Mutex::default(),
            stopped: Mutex::default(),
            all_stopped: AtomicBool::new(false),
            given_up: GivenUp::default(),
            revived: Mutex::default(),
            revival: Notify::new(),
            untold: Mutex::default(),
            telling: Notify::new(),
            changed: Notify::new(),
            changed_at_ms: AtomicU64::new(0),
            urgent: Notify::new(),
        }
    }

    /// The right to write one batch to a region, if there is one now.
    ///
    /// # Errors
    /// [`NotWritable`].
    pub fn write_guard(&self, region: RegionId) -> Result<WriteGuard, NotWritable> {
        self.region(region).ok_or(NotWritable::NotOpen(region))?.write_guard()
    }

    /// What a read of a region is proved with, where this process leads it: take it before the read.
    ///
    /// # Errors
    /// [`NotWritable::NotOpen`] and [`NotWritable::Candidate`]: this process does not lead it.
    pub fn read_guard(&self, region: RegionId) -> Result<ReadGuard, NotWritable> {
        let open = self.region(region).ok_or(NotWritable::NotOpen(region))?;
        let (epoch, leased_until) = open.leads()?;
        Ok(ReadGuard {
            region,
            epoch,
            taken_at: self.clock.now(),
            // Once it has stopped, another process may lead it before this lease is over.
            leased_until: if self.storage_fences || open.is_stopped() {
                BootTime::ZERO
            } else {
                leased_until
            },
            confirmations: Arc::clone(open.confirmations()),
            server: Arc::clone(&self.server),
            clock: Arc::clone(&self.clock),
        })
    }

    /// Whether the storage refuses older writers.
    pub(crate) fn is_fenced(&self) -> bool {
        self.storage_fences
    }

    /// How many regions can be written to at this moment.
    pub fn writable(&self) -> usize {
        let now = self.clock.now();
        self.open().iter().filter(|(_, open)| open.role_at(now) == RegionRole::Leader).count()
    }

    /// Regions that are written to though their leases are over, because the storage keeps writers apart. There are none while metasrv answers.
    pub fn past_their_leases(&self) -> Vec<RegionId> {
        let now = self.clock.now();
        let open = self.open();
        open.iter().filter(|(_, open)| open.is_past_its_lease(now)).map(|(region, _)| *region).collect()
    }

    /// The lease of an open region.
    pub fn region(&self, region: RegionId) -> Option<RegionLeaseHandle> {
        self.open().get(region).cloned()
    }

    /// How many regions are open.
    pub fn len(&self) -> usize {
        self.open().len()
    }

    pub(crate) fn open(&self) -> RwLockReadGuard<'_, OpenRegions> {
        self.regions.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Enables lookups by key. Call it before any region is opened.
    pub(crate) fn index_ranges(&self) {
        self.regions.write().unwrap_or_else(PoisonError::into_inner).index_ranges();
    }

    fn set_grants(&self) -> MutexGuard<'_, CommonGrants> {
        self.set_grants.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether no region is open.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Milliseconds since this keeper was created, as a request of this moment carries them. Rounded down: a lease that
    /// counts from it ends early rather than late.
    pub fn duration_since_epoch_ms(&self) -> u64 {
        u64::try_from(self.clock.now().since(self.epoch).as_millis()).unwrap_or(u64::MAX)
    }

    /// The instant that an answer's `duration_since_epoch` stands for. `None` for one that lies in the future: no
    /// request of ours carried it.
    fn sent_at(&self, duration_since_epoch_ms: u64) -> Option<BootTime> {
        let (sent_at, now) = (self.epoch + Duration::from_millis(duration_since_epoch_ms), self.clock.now());
        (sent_at <= now).then(|| carried(Rule::LeaseFromSending, sent_at, || now))
    }

    /// Whether somebody waits for a region of this node: one that is moving from or to it, or that it shall lead and has no lease
    /// for.
    pub(crate) fn is_awaited(&self) -> bool {
        let now = self.clock.now();
        let awaited = |open: &RegionLeaseHandle| open.role_at(now) != RegionRole::Leader;
        self.open().iter().any(|(_, open)| awaited(open))
    }

    /// What a heartbeat of this moment says of the regions, with the time that it carries: all of them, or the digest of all
    /// and what has changed since the heartbeat before it. `handshake`: it begins a stream.
    pub(crate) fn report(&self, handshake: bool, knows_sets: bool) -> (u64, Said) {
        self.build_report(handshake, knows_sets, false)
    }

    /// The report of a heartbeat between two scheduled ones. On a large datanode it collects no figures.
    pub(crate) fn unscheduled_report(&self, knows_sets: bool) -> (u64, Said) {
        let is_brief =
            knows_sets && self.len() > MAX_ALWAYS_COLLECTED && !self.list_wanted.load(Ordering::Acquire);
        self.build_report(false, knows_sets, is_brief)
    }

    fn build_report(&self, handshake: bool, knows_sets: bool, is_brief: bool) -> (u64, Said) {
        let stats = if is_brief { Vec::new() } else { self.server.stats() };
        let mut reports = self.reports.lock().unwrap_or_else(PoisonError::into_inner);
        // Read before the regions are: a region that is opened in between is newer than this request.
        let duration_ms = self.duration_since_epoch_ms();
        let wanted = !is_brief && self.list_wanted.swap(false, Ordering::AcqRel);
        let mut open = self.regions.write().unwrap_or_else(PoisonError::into_inner);
        crate::split_key::record_units(&open, &stats, duration_ms);
        let (stats, mut set) = if handshake || wanted || !knows_sets {
            self.listed_at_ms.store(duration_ms, Ordering::Release);
            reports.complete(&mut open, stats, duration_ms)
        } else if is_brief {
            reports.brief(&mut open)
        } else {
            reports.changes(&mut open, stats, duration_ms)
        };
        let mut grants = self.set_grants();
        if handshake {
            grants.new_stream();
        }
        grants.send(Sent { duration_ms, version: open.version(), digest: open.digest() });
        set.until_refused = self.all.is_until_refused();
        (duration_ms, (stats, set))
    }

    /// What a datagram of this moment says of the regions. Changes are still the next heartbeat's to report.
    pub(crate) fn state(&self) -> Sent {
        let _in_order_of_time = self.reports.lock().unwrap_or_else(PoisonError::into_inner);
        let (duration_ms, open) = (self.duration_since_epoch_ms(), self.open());
        let sent = Sent { duration_ms, version: open.version(), digest: open.digest() };
        self.set_grants().send(sent);
        sent
    }

    /// The leader does not know any more what is open here.
    fn list_is_wanted(&self) {
        self.list_wanted.store(true, Ordering::Release);
        let since = self.duration_since_epoch_ms().saturating_sub(self.listed_at_ms.load(Ordering::Acquire));
        // Else with the next heartbeat: two that never agree must not talk without a pause.
        if since >= LIST_PAUSE_MS {
            self.report_now();
        }
    }

    /// Resolves when metasrv should hear of a change now. Changes that come together are one.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Asks for a heartbeat now, without waiting for further changes.
    pub(crate) fn report_now(&self) {
        self.urgent.notify_one();
    }

    /// Resolves when a heartbeat should go out now. It reports every change so far; whether none of them has to be reported
    /// once more, because one is of the same millisecond and a lease for it would not count, is returned.
    pub(crate) async fn urgent(&self) -> bool {
        self.urgent.notified().await;
        let counts = self.duration_since_epoch_ms() > self.changed_at_ms.load(Ordering::Acquire);
        if counts {
            let _ = self.changed().now_or_never();
        }
        counts
    }

    fn note_change(&self) {
        self.changed_at_ms.fetch_max(self.duration_since_epoch_ms(), Ordering::AcqRel);
        self.changed.notify_one();
    }

    /// Ends the right to write to a region under this epoch and older ones, for good, whether it is open or not.
    pub(crate) fn stop(&self, region: RegionId, epoch: Epoch) {
        {
            let mut stopped = self.stopped.lock().unwrap_or_else(PoisonError::into_inner);
            let highest = stopped.entry(region).or_default();
            *highest = (*highest).max(epoch);
        }
        // Whoever opens it from here on finds the number above.
        let mut open = self.regions.write().unwrap_or_else(PoisonError::into_inner);
        if open.get(region).is_some() {
            open.change(region, |open, _| open.stop(epoch));
            drop(open);
            tracing::info!(%region, %epoch, "region is not written to any more under this epoch");
            self.tell(region);
            self.note_change();
        }
    }

    /// Ends the right to write to all regions, for good, also to those that are opened later. Returns those that are open, and those that were.
    pub(crate) fn stop_all(&self) -> Vec<RegionId> {
        let regions = self.regions.write().unwrap_or_else(PoisonError::into_inner);
        self.all_stopped.store(true, Ordering::Release);
        for (region, open) in regions.iter() {
            open.stop(EVERY_EPOCH);
            self.tell(*region);
        }
        drop(regions);
        // A write may have outlived the closing of its region.
        self.writes.lock().unwrap_or_else(PoisonError::into_inner).keys().copied().collect()
    }

    /// The highest epoch of a region under which this process was told to stop writing.
    pub(crate) fn stopped(&self, region: RegionId) -> Epoch {
        if self.all_stopped.load(Ordering::Acquire) {
            return EVERY_EPOCH;
        }
        let stopped = self.stopped.lock().unwrap_or_else(PoisonError::into_inner);
        stopped.get(&region).copied().unwrap_or_default()
    }

    /// A region that is led under this epoch needs no first lease, for as long as this process writes until its storage refuses it.
    pub(crate) fn write_until_refused(&self, region: RegionId, epoch: Epoch) {
        if let Some(open) = self.region(region) {
            open.waive_lease(epoch);
            self.tell(region);
        }
    }

    /// Takes note of an opening or a closing.
    pub(crate) fn take(&self, event: RegionServerEvent) {
        self.take_with(event, None);
    }

    /// The same of a region that has these keys, where it belongs to a keyspace.
    pub(crate) fn take_with(&self, event: RegionServerEvent, range: Option<KeyRange>) {
        let changed = match event {
            RegionServerEvent::Registered(region, epoch) => {
                self.register(region, OpenOptions::leader(epoch), range, false)
            }
            RegionServerEvent::RegisteredCandidate(region, epoch) => {
                self.register(region, OpenOptions::candidate(epoch), range, false)
            }
            RegionServerEvent::Deregistered(region) => self.deregister(region),
        };
        if changed {
            self.note_change();
        }
    }

    /// Registers a leader that has just taken keys over from another region.
    pub(crate) fn register_taker(&self, region: RegionId, epoch: Epoch, range: Option<KeyRange>) {
        if self.register(region, OpenOptions::leader(epoch), range, true) {
            self.note_change();
        }
    }

    fn register(
        &self,
        region: RegionId,
        options: OpenOptions,
        range: Option<KeyRange>,
        took_over: bool,
    ) -> bool {
        let range = range.map(Arc::new);
        let OpenOptions { epoch, kind } = options;
        let mut regions = self.regions.write().unwrap_or_else(PoisonError::into_inner);
        match regions.get(region) {
            Some(open) if epoch > open.epoch() => {
                tracing::info!(%region, from = %open.epoch(), %epoch, ?kind, "region held under a higher epoch");
                if took_over {
                    open.note_take_over(epoch);
                }
                regions.change(region, |open, version| open.raise(options, range, version));
                self.tell(region);
            }
            Some(_) => return false,
            None => {
                tracing::info!(%region, %epoch, ?kind, "region opened");
                let (all, clock) = (Arc::clone(&self.all), Arc::clone(&self.clock));
                // Read under the lock above: a stop is seen here, or it finds the region.
                let (stopped, writes) = (self.stopped(region), self.count_writes(region, regions.len()));
                let opening = Opening { options, range, version: regions.next_version(), stopped, writes };
                let open = RegionLeaseHandle::new(region, opening, all, clock);
                if took_over {
                    open.note_take_over(epoch);
                }
                regions.insert(region, open);
            }
        }
        self.set_grants().changed(region, regions.version());
        true
    }

    fn count_writes(&self, region: RegionId, open: usize) -> Arc<Writes> {
        let mut all = self.writes.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(under_way) = all.get(&region).and_then(Weak::upgrade) {
            return under_way;
        }
        if all.len() > 2 * open + 64 {
            all.retain(|_, writes| writes.strong_count() > 0);
        }
        let writes = Arc::new(Writes::default());
        all.insert(region, Arc::downgrade(&writes));
        writes
    }

    /// The writes of a region that are under way, also where it was closed meanwhile. `None`: there are none.
    pub(crate) fn writes(&self, region: RegionId) -> Option<Arc<Writes>> {
        let all = self.writes.lock().unwrap_or_else(PoisonError::into_inner);
        all.get(&region).and_then(Weak::upgrade)
    }

    fn deregister(&self, region: RegionId) -> bool {
        let mut regions = self.regions.write().unwrap_or_else(PoisonError::into_inner);
        let Some(open) = regions.remove(region) else { return false };
        open.close();
        self.set_grants().closed(region);
        tracing::info!(%region, epoch = %open.epoch(), "region closed");
        true
    }

    /// Takes a lease. Only the stream switches writes past leases on and off, because only its answers come in order.
    pub(crate) fn grant(&self, lease: &meta::RegionLease, term: u64, by_stream: bool) -> Result<(), String> {
        let Some(sent_at) = self.sent_at(lease.duration_since_epoch) else {
            return Err(format!(
                "answers a request of {} ms, which was not sent yet",
                lease.duration_since_epoch
            ));
        };
        let length = match lease.lease_ms {
            // A peer that knows nothing of our extensions counts in seconds.
            0 => Duration::from_secs(lease.lease_seconds),
            millis => Duration::from_millis(millis),
        };
        let regions = self.open();
        let mut revived = BTreeSet::new();
        if by_stream && self.all.set_until_refused(self.may_write_on && lease.until_refused) {
            tracing::info!(
                until_refused = self.all.is_until_refused(),
                "whether regions are written to past their leases has changed"
            );
            revived.extend(regions.iter().map(|(region, _)| *region));
        }
        if let Some(renewed) = &lease.renewed_set {
            let answer = Answer { term, duration_ms: lease.duration_since_epoch, sent_at, length, renewed };
            self.set_grants().take(&answer, &self.all, &regions, self.clock.now(), &mut revived)?;
        }
        for granted in lease.regions.iter().filter(|granted| granted.role() == meta::RegionRole::Leader) {
            let region = RegionId(granted.region_id);
            let Some(open) = regions.get(region) else { continue };
            if open.grant(Epoch(granted.epoch), sent_at, length) == Granted::Revived {
                revived.insert(region);
            }
        }
        drop(regions);
        if !revived.is_empty() {
            self.revived.lock().unwrap_or_else(PoisonError::into_inner).append(&mut revived);
            self.revival.notify_one();
        }
        Ok(())
    }
}

impl HeartbeatResponseHandler for RegionAliveKeeper {
    fn name(&self) -> &'static str {
        "RegionAliveKeeper"
    }

    fn handle(&self, context: &mut ResponseContext<'_>) -> Result<HandleControl, HandlerError> {
        if context.response.list_regions {
            self.list_is_wanted();
        }
        let Some(lease) = &context.response.region_lease else { return Ok(HandleControl::Continue) };
        context.sent_at = self.sent_at(lease.duration_since_epoch);
        match self.grant(lease, context.term(), true) {
            Ok(()) => Ok(HandleControl::Continue),
            Err(why) => Err(HandlerError { handler: self.name(), why }),
        }
    }
}

#[cfg(test)]
#[path = "alive_keeper_tests.rs"]
mod tests;
