//! [`RegionAliveKeeper`]: tracks the leases of all open regions. A grant extends a deadline, and an expired deadline makes a region read-only.
//!
//! One task and one timer serve any number of regions. The metasrv leader renews all
//! regions by moving one common deadline (`common_lease.rs`), which the timer waits for. A region that was
//! renewed individually has one entry in a heap of deadlines. Renewals do not touch the heap: when the entry
//! is due, it is reinserted with the region's current deadline.
//!
//! The timer only triggers role notifications. Safety does not depend on it, because a [`WriteGuard`]
//! compares the deadline with the clock whenever it is taken or checked.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
use metasrv_core::guard::{Rule, carried};
use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::time::{BootTime, Clock};
use metasrv_proto::admin::KeyRange;
use metasrv_proto::meta;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use tokio::sync::Notify;

use crate::lease::calls::CallLog;
use crate::lease::common_lease::{CommonGrants, CommonLease, RegionSetRenewal, SentRegionSet};
use crate::lease::followers::FollowerTable;
use crate::lease::membership::Membership;
use crate::lease::open_regions::{OpenRegions, record_units};
use crate::lease::read_guard::ReadGuard;
use crate::lease::region_lease::{EVERY_EPOCH, GrantEffect, LeaseInit, RegionLeaseHandle};
use crate::lease::region_report::{BRIEF_REPORT_THRESHOLD, RegionReporter, ReportBody};
use crate::lease::write_guard::{InFlightWrites, NotWritable, WriteGuard, WriteTicket};
use crate::lease::write_health::HealthTracker;
use crate::lease::write_progress::ActiveRegions;
use crate::open_mode::{OpenAs, OpenMode};
use crate::region_server::{RegionRole, RegionServer, RegionServerEvent};
use crate::response_handler::{HandleControl, HandlerError, HeartbeatResponseHandler, ResponseContext};

/// Minimum time after a full region list before another is sent in an unscheduled heartbeat, in milliseconds.
const MIN_FULL_LIST_INTERVAL_MS: u64 = 500;

mod evidence;
mod following;
mod given_up;
mod watch;

use self::given_up::GivenUpRegions;

/// The kind of request for which a region report is built.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Occasion {
    Handshake,
    DigestHandshake,
    Heartbeat,
    /// A heartbeat that collects no statistics.
    Brief,
}

impl Occasion {
    fn is_handshake(self) -> bool {
        matches!(self, Occasion::Handshake | Occasion::DigestHandshake)
    }
}

/// Tracks the leases of a datanode's open regions, and issues the guards for writes and reads.
///
/// Get the keeper from [`HeartbeatTask::keeper`](crate::HeartbeatTask::keeper). Call
/// [`write_guard`](Self::write_guard) before each batch of writes, or [`admit`](Self::admit) in a keyspace.
/// Call [`read_guard`](Self::read_guard) before each read that must not be stale. Guards are issued from
/// local state, without a request to metasrv.
pub struct RegionAliveKeeper {
    /// Creation time of the keeper. Requests carry the time elapsed since then, and responses echo it.
    created_at: BootTime,
    clock: Arc<dyn Clock>,
    pub(crate) server: Arc<dyn RegionServer>,
    /// Whether the region server supports writing past lease expiry, until the storage rejects a write.
    supports_until_refused: bool,
    /// Whether the storage rejects older epochs. If so, a failover need not wait for leases, so a lease
    /// cannot confirm a read.
    storage_fences: bool,
    pub(crate) membership: Membership,
    regions: RwLock<OpenRegions>,
    /// `None` if the region server cannot follow.
    pub(crate) followers: Option<FollowerTable>,
    /// The deadline shared by all regions.
    common_lease: Arc<CommonLease>,
    /// Applies renewals to the common lease. Lock order: acquire this after `regions`.
    common_grants: Mutex<CommonGrants>,
    /// Builds the region reports of heartbeats. Lock order: acquire this before `regions`.
    reporter: Mutex<RegionReporter>,
    /// Whether metasrv has requested the full list of regions instead of the changes.
    full_list_requested: AtomicBool,
    /// Time of the last full region list, in milliseconds since the keeper's creation.
    listed_at_ms: AtomicU64,
    /// The in-flight writes of each region. An entry outlives the closing of its region while guards remain.
    writes: Mutex<BTreeMap<RegionId, Weak<InFlightWrites>>>,
    /// The regions whose writes must be sampled for progress.
    pub(crate) active_regions: Arc<ActiveRegions>,
    /// The results of storage checks, and the stuck regions.
    pub(crate) health: HealthTracker,
    /// For each region, the highest epoch under which writes were stopped. Entries outlive the closing of the
    /// region, which costs a few bytes for each region that ever moved away.
    stopped: Mutex<BTreeMap<RegionId, Epoch>>,
    /// Whether a shutdown has stopped all writes. Changed only while `regions` is locked.
    all_stopped: AtomicBool,
    /// Regions that this process has given up. Lock order: acquire this before `regions`.
    given_up: GivenUpRegions,
    /// Regions that may have become writable since the deadline task last ran.
    revived: Mutex<BTreeSet<RegionId>>,
    revived_notify: Notify,
    /// Regions whose role may differ from the one last passed to `set_role`.
    pending_roles: Mutex<BTreeSet<RegionId>>,
    roles_notify: Notify,
    /// Notified when a region is opened or closed or changes its epoch or role, to trigger a heartbeat.
    changed: Notify,
    /// Time of the last region change, in milliseconds since the keeper's creation.
    changed_at_ms: AtomicU64,
    /// Notified to send a heartbeat immediately, without batching further changes.
    urgent: Notify,
}

impl RegionAliveKeeper {
    /// Creates a keeper with no regions. Applications rarely need this, because each
    /// [`HeartbeatTask`](crate::HeartbeatTask) creates its own.
    ///
    /// Each region's statistics are reported at least once per `full_report_interval`.
    pub fn new(
        server: Arc<dyn RegionServer>,
        clock: Arc<dyn Clock>,
        full_report_interval: Duration,
    ) -> RegionAliveKeeper {
        let storage_fences = server.storage().is_some_and(|storage| storage.fences);
        RegionAliveKeeper {
            followers: FollowerTable::new(&*server, storage_fences, Arc::clone(&clock)),
            common_lease: Arc::default(),
            common_grants: Mutex::default(),
            reporter: Mutex::new(RegionReporter::new(full_report_interval)),
            full_list_requested: AtomicBool::new(false),
            listed_at_ms: AtomicU64::new(0),
            created_at: clock.now(),
            clock,
            supports_until_refused: server.writes_until_refused() && storage_fences,
            storage_fences,
            health: HealthTracker::new(server.abilities().call_trial.map(CallLog::new)),
            server,
            membership: Membership::default(),
            regions: RwLock::default(),
            writes: Mutex::default(),
            active_regions: Arc::default(),
            stopped: Mutex::default(),
            all_stopped: AtomicBool::new(false),
            given_up: GivenUpRegions::default(),
            revived: Mutex::default(),
            revived_notify: Notify::new(),
            pending_roles: Mutex::default(),
            roles_notify: Notify::new(),
            changed: Notify::new(),
            changed_at_ms: AtomicU64::new(0),
            urgent: Notify::new(),
        }
    }

    /// Returns a guard for one batch of writes to a region. This does not wait for a lease.
    ///
    /// For a region of a keyspace, use [`admit`](Self::admit), which also checks the key.
    ///
    /// # Errors
    /// Returns [`NotWritable`] if the region is not open, has no valid lease, is being moved, or is open as a
    /// candidate.
    pub fn write_guard(&self, region: RegionId) -> Result<WriteGuard, NotWritable> {
        self.open_regions().get(region).ok_or(NotWritable::NotOpen(region))?.write_guard()
    }

    /// Returns a guard that can later confirm that a read of the region was not stale. Take it before the
    /// read.
    ///
    /// # Errors
    /// Returns [`NotWritable::NotOpen`] or [`NotWritable::Candidate`] if this process does not own the region. Returns [`NotWritable::NotLeased`] if the region has just taken over keys and has not been
    /// writable since.
    pub fn read_guard(&self, region: RegionId) -> Result<ReadGuard, NotWritable> {
        self.open_regions().get(region).ok_or(NotWritable::NotOpen(region))?.read_guard(self.storage_fences)
    }

    /// Returns whether the storage rejects writes under older epochs.
    pub(crate) fn is_fenced(&self) -> bool {
        self.storage_fences
    }

    /// Returns the number of regions that are currently writable.
    pub fn writable(&self) -> usize {
        let now = self.clock.now();
        self.open_regions().iter().filter(|(_, open)| open.role_at(now) == RegionRole::Writer).count()
    }

    /// Returns the regions that are writable without a valid lease, protected only by the storage's fencing.
    /// The list is normally empty while metasrv is reachable.
    pub fn past_their_leases(&self) -> Vec<RegionId> {
        let now = self.clock.now();
        let open = self.open_regions();
        open.iter().filter(|(_, open)| open.is_past_its_lease(now)).map(|(region, _)| *region).collect()
    }

    /// Returns the lease handle of a region, or `None` if the region is not open.
    pub fn region(&self, region: RegionId) -> Option<RegionLeaseHandle> {
        self.open_regions().get(region).cloned()
    }

    /// Returns the number of open regions, including candidates but not followers.
    pub fn len(&self) -> usize {
        self.open_regions().len()
    }

    pub(crate) fn open_regions(&self) -> RwLockReadGuard<'_, OpenRegions> {
        self.regions.read()
    }

    /// Enables lookups by key. Call it before any region is opened.
    pub(crate) fn index_ranges(&self) {
        self.regions.write().index_ranges();
    }

    fn common_grants(&self) -> MutexGuard<'_, CommonGrants> {
        self.common_grants.lock()
    }

    /// Returns `true` if no region is open.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the milliseconds since the keeper was created, which is the timestamp that heartbeats carry.
    ///
    /// The value is rounded down, so that a lease counted from it ends early rather than late.
    pub fn duration_since_epoch_ms(&self) -> u64 {
        u64::try_from(self.clock.now().since(self.created_at).as_millis()).unwrap_or(u64::MAX)
    }

    /// Converts the timestamp echoed in a response to the send time of its request. Returns `None` for a
    /// future time, which no request can have carried.
    fn sent_at(&self, duration_since_epoch_ms: u64) -> Option<BootTime> {
        let (sent_at, now) =
            (self.created_at + Duration::from_millis(duration_since_epoch_ms), self.clock.now());
        (sent_at <= now).then(|| carried(Rule::LeaseFromSending, sent_at, || now))
    }

    /// Returns whether any open region is not writable, because it is migrating to or from this datanode or
    /// has no lease.
    pub(crate) fn has_unwritable_region(&self) -> bool {
        let now = self.clock.now();
        let awaited = |open: &RegionLeaseHandle| open.role_at(now) != RegionRole::Writer;
        self.open_regions().iter().any(|(_, open)| awaited(open))
    }

    /// Returns the ids of the open regions without a valid lease, unless there are more than `limit`. Candidates get no lease,
    /// and do not count.
    pub(crate) fn lapsed_regions(&self, limit: usize) -> Option<Vec<u64>> {
        let (regions, now) = (self.open_regions(), self.clock.now());
        let lapsed =
            regions.iter().filter(|(_, open)| open.until() <= now && open.mode().kind == OpenAs::Writer);
        Some(lapsed.map(|(region, _)| region.0).take(limit + 1).collect())
            .filter(|ids: &Vec<u64>| ids.len() <= limit)
    }

    /// Returns whether this datanode came back with another storage, while regions are left on its former one and none
    /// is on the new one. A readiness probe must then fail, so that a rolling restart with a wrong setting stops.
    pub fn is_storage_changed(&self) -> bool {
        self.health.is_storage_changed()
    }

    /// Returns the timestamp and region report for a handshake or scheduled heartbeat. The report lists
    /// either all regions, or their digest and the changes since the previous heartbeat.
    pub(crate) fn report(&self, handshake: bool) -> (u64, ReportBody) {
        self.build_report(if handshake { Occasion::Handshake } else { Occasion::Heartbeat })
    }

    /// Returns the timestamp and region report for a handshake that carries the digest instead of the list.
    pub(crate) fn digest_handshake(&self) -> (u64, ReportBody) {
        self.build_report(Occasion::DigestHandshake)
    }

    /// Returns the timestamp and region report for an unscheduled heartbeat. On a datanode with many regions,
    /// it skips collecting statistics.
    pub(crate) fn unscheduled_report(&self) -> (u64, ReportBody) {
        let is_brief =
            self.len() > BRIEF_REPORT_THRESHOLD && !self.full_list_requested.load(Ordering::Acquire);
        self.build_report(if is_brief { Occasion::Brief } else { Occasion::Heartbeat })
    }

    fn build_report(&self, occasion: Occasion) -> (u64, ReportBody) {
        let is_brief = occasion == Occasion::Brief;
        let stats = if is_brief { Vec::new() } else { self.server.stats() };
        let mut reports = self.reporter.lock();
        // Read the time before the regions, so that a region missing from the report is newer than this
        // request.
        let duration_ms = self.duration_since_epoch_ms();
        let wanted = !is_brief && self.full_list_requested.swap(false, Ordering::AcqRel);
        let mut open = self.regions.write();
        record_units(&open, &stats, duration_ms);
        let (stats, mut set) = if occasion == Occasion::DigestHandshake && !wanted && open.len() > 0 {
            // If the leader asks for the list, it gets it at once.
            self.listed_at_ms.store(0, Ordering::Release);
            reports.digest_report(&mut open, stats, duration_ms)
        } else if occasion.is_handshake() || wanted {
            self.listed_at_ms.store(duration_ms, Ordering::Release);
            reports.full_report(&mut open, stats, duration_ms)
        } else if is_brief {
            reports.brief_report(&mut open)
        } else {
            reports.incremental_report(&mut open, stats, duration_ms)
        };
        let mut grants = self.common_grants();
        if occasion.is_handshake() {
            grants.new_stream();
            reports.set_stats_interval(0);
        }
        grants.record_request(SentRegionSet { duration_ms, version: open.version(), digest: open.digest() });
        set.until_refused = self.common_lease.is_until_refused();
        (duration_ms, (stats, set))
    }

    /// Returns the timestamp, version and digest for a UDP renewal, and records them as sent. Region changes
    /// remain pending for the next heartbeat.
    pub(crate) fn record_udp_request(&self) -> SentRegionSet {
        let _in_order_of_time = self.reporter.lock();
        let (duration_ms, open) = (self.duration_since_epoch_ms(), self.open_regions());
        let sent = SentRegionSet { duration_ms, version: open.version(), digest: open.digest() };
        self.common_grants().record_request(sent);
        sent
    }

    /// Sets the minimum time between two heartbeats that list changed statistics, for the current stream.
    pub(crate) fn set_stats_interval(&self, ms: u32) {
        self.reporter.lock().set_stats_interval(ms);
    }

    /// Schedules a full region list, because the metasrv leader has lost track of the open regions.
    fn request_full_list(&self) {
        self.full_list_requested.store(true, Ordering::Release);
        let since = self.duration_since_epoch_ms().saturating_sub(self.listed_at_ms.load(Ordering::Acquire));
        // After a recent list, wait for the next scheduled heartbeat. A persistent mismatch must not cause a
        // busy loop.
        if since >= MIN_FULL_LIST_INTERVAL_MS {
            self.report_now();
        }
    }

    /// Waits for a region change to report. Changes that occur together cause one wake-up.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Requests an immediate heartbeat, without batching further changes.
    pub(crate) fn report_now(&self) {
        self.urgent.notify_one();
    }

    /// Counts as a write of the region that makes no progress, until the ticket is dropped. Unlike a write guard,
    /// the ticket delays no migration.
    pub(crate) fn stall_writes(&self, region: RegionId) -> WriteTicket {
        WriteTicket::begin(&Arc::new(InFlightWrites::new(region, Arc::clone(&self.active_regions))))
    }

    /// Waits until an immediate heartbeat is requested. Returns `true` if that heartbeat covers all changes
    /// so far. Returns `false` if a change occurred in the current millisecond: the granted lease would not
    /// apply to that region, so another heartbeat must follow.
    pub(crate) async fn urgent(&self) -> bool {
        self.urgent.notified().await;
        let covers_all_changes = self.duration_since_epoch_ms() > self.changed_at_ms.load(Ordering::Acquire);
        if covers_all_changes {
            let _ = self.changed().now_or_never();
        }
        covers_all_changes
    }

    fn note_change(&self) {
        self.changed_at_ms.fetch_max(self.duration_since_epoch_ms(), Ordering::AcqRel);
        self.changed.notify_one();
    }

    /// Permanently stops writes to a region under `epoch` and older epochs, whether or not the region is
    /// open.
    pub(crate) fn stop(&self, region: RegionId, epoch: Epoch) {
        let is_repeated = {
            let mut stopped = self.stopped.lock();
            let highest = stopped.entry(region).or_default();
            std::mem::replace(highest, (*highest).max(epoch)) >= epoch
        };
        // From here on, opening the region finds this epoch in `stopped`, and cannot write under it.
        let mut open = self.regions.write();
        if open.get(region).is_some() {
            open.change(region, |open, _| open.stop(epoch));
            drop(open);
            if !is_repeated {
                tracing::info!(%region, %epoch, "stopped writing to a region under this epoch");
            }
            self.queue_role_update(region);
            self.note_change();
        }
    }

    /// Permanently stops writes to all regions, including regions opened later. Returns the regions that may
    /// have in-flight writes.
    pub(crate) fn stop_all(&self) -> Vec<RegionId> {
        let regions = self.regions.write();
        self.all_stopped.store(true, Ordering::Release);
        for (region, open) in regions.iter() {
            open.stop(EVERY_EPOCH);
            self.queue_role_update(*region);
        }
        drop(regions);
        // Include closed regions, because a write may outlive the closing of its region.
        self.writes.lock().keys().copied().collect()
    }

    /// Returns the highest epoch under which writes to the region were stopped, or 0.
    pub(crate) fn stopped(&self, region: RegionId) -> Epoch {
        if self.all_stopped.load(Ordering::Acquire) {
            return EVERY_EPOCH;
        }
        let stopped = self.stopped.lock();
        stopped.get(&region).copied().unwrap_or_default()
    }

    /// Makes a region writable under `epoch` before its first lease. This has effect only while metasrv
    /// allows writing past leases.
    pub(crate) fn write_until_refused(&self, region: RegionId, epoch: Epoch) {
        if let Some(open) = self.region(region) {
            open.waive_lease(epoch);
            self.queue_role_update(region);
        }
    }

    /// Records that a region was opened or closed.
    pub(crate) fn apply_event(&self, event: RegionServerEvent) {
        self.apply_event_with_range(event, None);
    }

    /// Records that a region was opened or closed. `range` is the region's key range, if it belongs to a
    /// keyspace.
    pub(crate) fn apply_event_with_range(&self, event: RegionServerEvent, range: Option<KeyRange>) {
        let changed = match event {
            RegionServerEvent::Registered(region, epoch) => {
                self.register(region, OpenMode::writer(epoch), range, false)
            }
            RegionServerEvent::RegisteredCandidate(region, epoch) => {
                self.register(region, OpenMode::candidate(epoch), range, false)
            }
            RegionServerEvent::Deregistered(region) => self.deregister(region),
        };
        if changed {
            self.note_change();
        }
    }

    /// Registers a writer that has just taken keys over from another region.
    pub(crate) fn register_after_take_over(&self, region: RegionId, epoch: Epoch, range: Option<KeyRange>) {
        if self.register(region, OpenMode::writer(epoch), range, true) {
            self.note_change();
        }
    }

    fn register(
        &self,
        region: RegionId,
        options: OpenMode,
        range: Option<KeyRange>,
        took_over: bool,
    ) -> bool {
        let range = range.map(Arc::new);
        let OpenMode { epoch, kind } = options;
        let mut regions = self.regions.write();
        match regions.get(region) {
            Some(open) if epoch > open.epoch() => {
                tracing::info!(
                    %region,
                    from = %open.epoch(),
                    %epoch,
                    ?kind,
                    "region advanced to a higher epoch"
                );
                if took_over {
                    open.note_take_over(epoch);
                }
                regions.change(region, |open, version| open.raise(options, range, version));
                self.queue_role_update(region);
            }
            Some(_) => return false,
            None => {
                tracing::info!(%region, %epoch, ?kind, "region opened");
                let (all, clock) = (Arc::clone(&self.common_lease), Arc::clone(&self.clock));
                // `regions` is locked, so a concurrent `stop` is either visible here or finds the inserted
                // region.
                let (stopped, writes) = (self.stopped(region), self.write_counter(region, regions.len()));
                let (version, server) = (regions.next_version(), Arc::downgrade(&self.server));
                let opening = LeaseInit { options, range, version, stopped, writes, server };
                let open = RegionLeaseHandle::new(region, opening, all, clock);
                if took_over {
                    open.note_take_over(epoch);
                }
                regions.insert(region, open);
            }
        }
        self.common_grants().region_changed(region, regions.version());
        true
    }

    fn write_counter(&self, region: RegionId, open: usize) -> Arc<InFlightWrites> {
        let mut all = self.writes.lock();
        if let Some(in_flight) = all.get(&region).and_then(Weak::upgrade) {
            return in_flight;
        }
        if all.len() > 2 * open + 64 {
            all.retain(|_, writes| writes.strong_count() > 0);
        }
        let writes = Arc::new(InFlightWrites::new(region, Arc::clone(&self.active_regions)));
        all.insert(region, Arc::downgrade(&writes));
        writes
    }

    /// Returns the counter of a region's in-flight writes, or `None` if the region is closed and no guard
    /// remains.
    pub(crate) fn writes(&self, region: RegionId) -> Option<Arc<InFlightWrites>> {
        let all = self.writes.lock();
        all.get(&region).and_then(Weak::upgrade)
    }

    fn deregister(&self, region: RegionId) -> bool {
        let mut regions = self.regions.write();
        let Some(open) = regions.remove(region) else { return false };
        open.close();
        self.common_grants().region_closed(region);
        tracing::info!(%region, epoch = %open.epoch(), "region closed");
        true
    }

    /// Applies a lease from metasrv. Only a lease from the stream can enable or disable writing past leases,
    /// because UDP responses may arrive out of order.
    pub(crate) fn apply_lease(
        &self,
        lease: &meta::RegionLease,
        term: u64,
        by_stream: bool,
    ) -> Result<(), String> {
        let Some(sent_at) = self.sent_at(lease.duration_since_epoch) else {
            return Err(format!(
                "the lease refers to a request at {} ms, which has not been sent yet",
                lease.duration_since_epoch
            ));
        };
        let length = Duration::from_millis(lease.lease_ms);
        let regions = self.open_regions();
        let mut revived = BTreeSet::new();
        if by_stream
            && self.common_lease.set_until_refused(self.supports_until_refused && lease.until_refused)
        {
            tracing::info!(
                until_refused = self.common_lease.is_until_refused(),
                "the storage has changed its kind"
            );
            revived.extend(regions.iter().map(|(region, _)| *region));
        }
        if let Some(renewed) = &lease.renewed_set {
            let answer =
                RegionSetRenewal { term, duration_ms: lease.duration_since_epoch, sent_at, length, renewed };
            self.common_grants().apply_renewal(
                &answer,
                &self.common_lease,
                &regions,
                self.clock.now(),
                &mut revived,
            )?;
        }
        for granted in lease.regions.iter().filter(|granted| granted.role() == meta::RegionRole::Leader) {
            let region = RegionId(granted.region_id);
            let Some(open) = regions.get(region) else { continue };
            if open.grant(Epoch(granted.epoch), sent_at, length) == GrantEffect::Revived {
                revived.insert(region);
            }
        }
        drop(regions);
        if !revived.is_empty() {
            self.revived.lock().append(&mut revived);
            self.revived_notify.notify_one();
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
            self.request_full_list();
        }
        let Some(lease) = &context.response.region_lease else { return Ok(HandleControl::Continue) };
        context.sent_at = self.sent_at(lease.duration_since_epoch);
        match self.apply_lease(lease, context.term(), true) {
            Ok(()) => Ok(HandleControl::Continue),
            Err(why) => Err(HandlerError { handler: self.name(), why }),
        }
    }
}

#[cfg(test)]
mod tests;
