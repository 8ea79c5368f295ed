//! [`Host`]: tells the application of its regions, and supervises each call.

use std::collections::BTreeMap;
use std::os::unix::process::ExitStatusExt as _;
use std::pin::{Pin, pin};
use std::process::ExitStatus;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use async_trait::async_trait;
use axum::http::StatusCode;
use datanode::internal::{CallError, Metrics, Operation, sample};
use datanode::shard::Error;
use datanode::{
    Abilities, BootTime, Clock as _, Epoch, HandleControl, HandlerError, HeartbeatResponseHandler, KeyRange,
    OpenOptions, OpenRequest, Position, RegionAliveKeeper, RegionError, RegionId, RegionRole, RegionServer,
    RegionStat, RequestKind, ResponseContext, Storage, SystemClock, WriteGuard,
};
use futures_util::future::join_all;
use parking_lot::Mutex;
use rustix::process::Signal;
use tokio::sync::{Notify, RwLock, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::app::App;
use crate::child::Child;
use crate::deadlines::Deadline;
use crate::hooks::{Hook, NO_HOOKS, Reply};
use crate::key_rules::Agreement;
use crate::liveness::Busy;
use crate::memory::{Memory, Recall, overlaps};
use crate::owner::{self, End};
use crate::region::Region;
use crate::{Config, Rule, work};

/// Maximum number of concurrent work calls.
const MAX_WORK_CALLS: usize = 64;

/// The lease for which the margins below are meant. They shrink in proportion to a shorter one.
const USUAL_LEASE: Duration = Duration::from_secs(5);

/// The part of the lease that must be left at the start of a work call.
const START_MARGIN: Duration = Duration::from_millis(1_500);

/// The part of the lease that is kept for killing the application. The watchdog acts after half of it.
const KILL_MARGIN: Duration = Duration::from_millis(500);

/// Interval at which a running call renews its guard.
const RENEW_INTERVAL: Duration = Duration::from_millis(250);

/// Time for reading a response that has arrived while this process was paused, before a call counts as late.
const READ_GRACE: Duration = Duration::from_millis(50);

/// Time for which an application that has closed a connection may exit by itself, and so keep its exit code.
const EXIT_GRACE: Duration = Duration::from_millis(200);

/// A hook's call that has not returned.
#[derive(Clone, Copy)]
pub(crate) struct RunningCall {
    pub region: RegionId,
    pub hook: Hook,
    pub began: Instant,
    /// Whether no work call of the region has returned on this process.
    is_first: bool,
    /// Whether the call is a reason to kill the application.
    is_at_fault: bool,
}

/// The limit that a call has exceeded.
pub(crate) enum Overrun {
    Lease,
    CallTimeout,
}

/// The state that all tasks of a sidecar share.
pub(crate) struct Host {
    pub config: Config,
    pub app: App,
    pub child: Arc<Child>,
    pub agreement: Agreement,
    pub memory: Mutex<Memory>,
    /// Each change of a region holds a share, and a restart of the application holds it alone.
    pub turn: RwLock<()>,
    /// The deadline of a worker between its calls.
    idle_deadline: Deadline,
    pub metrics: Arc<Metrics>,
    pub keeper: OnceLock<Weak<RegionAliveKeeper>>,
    pub work_slots: Semaphore,
    /// Set at the application's first response after each start.
    pub has_responded: watch::Sender<bool>,
    /// Notified when a request waits for that response.
    pub is_awaited: Notify,
    /// Whether the keyspace was last known to have one region.
    pub has_one_region: AtomicBool,
    /// Set before the application gets SIGTERM. It ends the pings, and the streams without a key, for which a server would wait.
    pub is_ending: watch::Sender<bool>,
    /// With `--while-owner`: set once all processes of the application are gone.
    pub end: watch::Sender<Option<End>>,
    /// The time up to which open streams were counted as load.
    streams_counted_at: Mutex<Instant>,
    /// Length of the leases that metasrv grants, in milliseconds. 0 before the first.
    lease_ms: AtomicU64,
    regions: Mutex<BTreeMap<RegionId, Arc<Region>>>,
    running: Mutex<BTreeMap<(RegionId, Epoch), RunningCall>>,
}

impl Host {
    pub fn new(config: Config, app: App, child: Arc<Child>) -> Host {
        let operations = [Operation::Forward, Operation::Load, Operation::Work, Operation::Request];
        let (metrics, work_slots) = (Arc::new(Metrics::new(&operations)), Semaphore::new(MAX_WORK_CALLS));
        let (keeper, has_responded, is_ending, end, lease_ms, regions, running) = Default::default();
        let streams_counted_at = Mutex::new(Instant::now());
        Host {
            is_awaited: Notify::new(),
            agreement: Agreement::new(&config),
            memory: Mutex::default(),
            turn: RwLock::default(),
            idle_deadline: child.deadlines.add(),
            has_one_region: (config.initial_regions == Some(1)).into(),
            config,
            app,
            child,
            metrics,
            keeper,
            work_slots,
            has_responded,
            is_ending,
            end,
            streams_counted_at,
            lease_ms,
            regions,
            running,
        }
    }

    pub fn start_app(&self, variables: &[(&str, String)]) -> Result<(), String> {
        let port = self.app.addr.port();
        let log = move |pid| tracing::info!(pid, port, "started the application");
        self.child.start(variables, log).map_err(|error| format!("cannot start the application: {error}"))
    }

    pub fn keeper(&self) -> Option<Arc<RegionAliveKeeper>> {
        self.keeper.get()?.upgrade()
    }

    pub fn region(&self, id: RegionId) -> Option<Arc<Region>> {
        self.regions.lock().get(&id).cloned()
    }

    pub fn region_ids(&self) -> Vec<RegionId> {
        self.regions.lock().keys().copied().collect()
    }

    pub fn running_calls(&self) -> Vec<RunningCall> {
        self.running.lock().values().copied().collect()
    }

    /// Blames a hang on the oldest call, for which the others may only be waiting.
    pub fn blame_oldest_call(&self) {
        if let Some(call) = self.running.lock().values_mut().min_by_key(|call| call.began) {
            call.is_at_fault = true;
        }
    }

    /// Returns the regions whose `calls` may have caused the application to end with `status`.
    pub fn suspects(&self, calls: &[RunningCall], status: ExitStatus) -> Vec<u64> {
        let is_suspect = |call: &&RunningCall| match self.child.kill_reason() {
            Some(_) => call.is_at_fault,
            // A kill from outside, such as by an operator, says little about a region that has worked here before.
            None => call.is_first || status.signal() != Some(Signal::KILL.as_raw()),
        };
        calls.iter().filter(is_suspect).map(|call| call.region.0).collect()
    }

    /// Returns the length of the leases that metasrv grants.
    pub fn lease(&self) -> Duration {
        match self.lease_ms.load(Ordering::Relaxed) {
            0 => USUAL_LEASE,
            millis => Duration::from_millis(millis),
        }
    }

    fn scaled(&self, margin: Duration) -> Duration {
        match self.lease() {
            lease if lease >= USUAL_LEASE => margin,
            lease => margin.mul_f64(lease.div_duration_f64(USUAL_LEASE)),
        }
    }

    pub fn kill_margin(&self) -> Duration {
        self.scaled(KILL_MARGIN)
    }

    /// Returns the time at which the watchdog kills an application that may act up to `until`.
    fn watchdog_time(&self, until: BootTime) -> BootTime {
        match until == BootTime::MAX || !self.config.has(Rule::WatchdogKeepsDeadlines) {
            true => BootTime::MAX,
            false => until.before(self.kill_margin() / 2),
        }
    }

    /// Gives the watchdog a deadline for a worker, whose own threads may act between its calls. While the leases are
    /// too short for a call, the deadline only shows that this process runs, so that the worker outlasts an outage of metasrv.
    fn update_idle_deadline(&self) {
        let (now, margin, keeper) = (SystemClock.now(), self.scaled(START_MARGIN), self.keeper());
        let until = |id: &RegionId| {
            let leased = keeper.as_ref().and_then(|keeper| keeper.region(*id)).map(|lease| lease.until());
            leased.filter(|until| until.since(now) >= margin).unwrap_or(now + (self.lease() - margin))
        };
        let earliest = self.region_ids().iter().map(until).min();
        self.idle_deadline.set(self.watchdog_time(earliest.unwrap_or(BootTime::MAX)));
    }

    /// Keeps the deadline of a worker current. Never returns.
    pub async fn keep_idle_deadline(self: Arc<Self>) {
        loop {
            self.update_idle_deadline();
            sleep(self.scaled(RENEW_INTERVAL)).await;
        }
    }

    /// Returns whether a guard lasts long enough for a work call.
    pub fn has_time_for_work(&self, guard: &WriteGuard) -> bool {
        guard.until().since(SystemClock.now()) >= self.scaled(START_MARGIN)
            || !self.config.has(Rule::WorkNeedsMargin)
    }

    /// Gives a guard the deadline of the current lease, if the region is still writable under the same epoch.
    pub fn renew(&self, guard: &mut WriteGuard) {
        let later = self.keeper().and_then(|keeper| keeper.write_guard(guard.region()).ok());
        let Some(later) = later.filter(|later| later.epoch() == guard.epoch()) else { return };
        // A hook that does not return must show as a stuck write. A client's request may be a long poll.
        if self.running.lock().contains_key(&(guard.region(), guard.epoch())) {
            guard.extend(later);
        } else {
            *guard = later;
        }
        self.region(guard.region()).into_iter().for_each(|region| region.share(guard));
    }

    /// Awaits a call, and renews its guard meanwhile. Gives up `margin` before the guard expires, or after `limit`.
    ///
    /// With a margin, the caller then kills the application. The watchdog does so if this process cannot.
    pub async fn supervise<T>(
        &self,
        mut call: Pin<&mut impl Future<Output = T>>,
        mut guard: Option<&mut WriteGuard>,
        margin: Duration,
        limit: Duration,
    ) -> Result<T, Overrun> {
        let (began, mut was_late) = (Instant::now(), false);
        let deadline = (guard.is_some() && !margin.is_zero()).then(|| self.child.deadlines.add());
        loop {
            if let Some((deadline, guard)) = deadline.as_ref().zip(guard.as_ref()) {
                deadline.set(self.watchdog_time(guard.until()));
            }
            let lease = guard
                .as_ref()
                .map_or(Duration::MAX, |it| it.until().since(SystemClock.now()).saturating_sub(margin));
            let left = lease.min(limit.saturating_sub(began.elapsed()));
            if left.is_zero() && was_late {
                return Err(if lease.is_zero() { Overrun::Lease } else { Overrun::CallTimeout });
            }
            was_late = left.is_zero();
            let wait = if was_late { READ_GRACE } else { left.min(RENEW_INTERVAL) };
            if let Ok(result) = timeout(wait, &mut call).await {
                return Ok(result);
            }
            guard.iter_mut().for_each(|guard| self.renew(guard));
        }
    }

    /// Calls a hook. Fails if the request was not sent.
    ///
    /// If the handler may still be running, this kills the application and never returns. The guard then stays held
    /// until the sidecar exits.
    pub async fn call(
        &self,
        hook: Hook,
        region: &Region,
        guard: Option<&mut WriteGuard>,
    ) -> Result<Reply, String> {
        let (id, key) = (region.id, (region.id, region.epoch));
        let is_first = !region.has_worked.load(Ordering::Relaxed);
        let call = RunningCall { region: id, hook, began: Instant::now(), is_first, is_at_fault: false };
        self.running.lock().insert(key, call);
        let blame = || {
            // A kill breaks the other calls too.
            let is_at_fault = self.child.kill_reason().is_none();
            self.running.lock().entry(key).and_modify(|call| call.is_at_fault |= is_at_fault);
        };
        let guard = guard.filter(|_| self.config.has(Rule::LateWorkKills));
        // Saving must not look like a hang of a server with one thread.
        let busy = (hook != Hook::Work).then(|| self.app.liveness.begin_call());
        let post = pin!(self.app.call_hook(hook.path(), region.body.clone()));
        let ended = match self.supervise(post, guard, self.kill_margin(), self.config.call_timeout).await {
            Ok(Ok((status, body))) => Ok(Ok(Reply { hook, status, body })),
            Ok(Err(CallError::Reset(why, _))) if hook == Hook::Open => {
                Ok(Err(format!("{hook} was reset ({why}). {NO_HOOKS}")))
            }
            Ok(Err(CallError::NotSent(why))) => Ok(Err(format!("cannot connect to the application: {why}"))),
            Ok(Err(CallError::Broken(why) | CallError::Reset(why, _))) => {
                blame();
                sleep(self.scaled(EXIT_GRACE)).await;
                let advice = if hook == Hook::Open { format!(". {NO_HOOKS}") } else { String::new() };
                Err(format!(
                    "got no complete response ({why}). A hook must respond even after an error, with status 500{advice}"
                ))
            }
            // A move or an outage of metasrv has ended the lease, so the call would not harm the next owner.
            Err(Overrun::Lease) => {
                Err("was about to outlast the region's lease. Keep each work call under 1s".to_owned())
            }
            Err(Overrun::CallTimeout) => {
                blame();
                let limit = self.config.call_timeout;
                Err(format!("did not return within {limit:?}. Shorten it, or raise --call-timeout"))
            }
        };
        match ended {
            Ok(reply) => {
                self.running.lock().remove(&key);
                busy.into_iter().for_each(Busy::answered);
                reply
            }
            Err(why) => {
                self.child.kill(format!("{hook} for region {id} {why}"));
                std::future::pending().await
            }
        }
    }

    async fn open(self: Arc<Self>, request: OpenRequest, range: KeyRange) -> Result<(), RegionError> {
        let (id, epoch, was_open) = (request.region, request.epoch, self.region(request.region).is_some());
        let mut turn = self.turn.read().await;
        self.close_predecessors(&request, &range).await;
        if self.region(id).is_some() {
            return Ok(());
        }
        if self.config.runs_while_owner {
            self.check_is_spare().await?;
        }
        let recall = || self.memory.lock().recall(&range, epoch);
        if recall() == Recall::Outdated {
            drop(turn);
            let alone = self.turn.write().await;
            if recall() == Recall::Outdated {
                self.restart(id).await;
            }
            turn = alone.downgrade();
        }
        let region = Region::new(id, epoch, range.clone());
        region.has_state.store(recall() == Recall::Current, Ordering::Relaxed);
        let is_announced =
            self.config.has(Rule::EachEpochOpens) || !(was_open || request.take_over.is_some());
        let begun = self.begin(region, is_announced).await;
        drop(turn);
        begun
    }

    /// Closes the regions that have had keys of `range` under earlier epochs.
    async fn close_predecessors(self: &Arc<Self>, request: &OpenRequest, range: &KeyRange) {
        let earlier = |it: &&Arc<Region>| {
            it.epoch < request.epoch && (it.id == request.region || overlaps(&it.range, range))
        };
        let earlier: Vec<_> =
            self.regions.lock().values().filter(earlier).map(|it| (it.id, it.epoch)).collect();
        join_all(earlier.iter().map(|(id, _)| self.close_below(*id, request.epoch))).await;
        // metasrv splits and merges only regions that are writable, and on one datanode.
        if let Some(part) = request.take_over.as_ref().filter(|part| part.epoch == request.epoch) {
            let parts = earlier.into_iter().filter(|(id, _)| [request.region, part.from].contains(id));
            parts.for_each(|region| self.memory.lock().extend_to(region, request.epoch));
        }
    }

    /// Calls the hook `open` if the region `is_announced`, and then lets calls of the region begin.
    pub async fn begin(self: &Arc<Self>, region: Region, is_announced: bool) -> Result<(), RegionError> {
        let (id, region) = (region.id, Arc::new(region));
        if is_announced {
            let began = Instant::now();
            let opened = self.announce(Hook::Open, &region).await;
            let error = opened.as_ref().err().map(|error| match error.storage_epoch {
                Some(newest) => Error::Fenced { newest },
                None => Error::failed(error),
            });
            self.metrics.observe(Operation::Load, began, error.as_ref());
            // A refused epoch is no fault of the application, and only `work` shows that a worker works.
            let counts =
                opened.as_ref().map_or_else(|error| error.storage_epoch.is_none(), |_| !self.config.has_work);
            if let Some(keeper) = self.keeper().filter(|_| counts) {
                keeper.record_call(id, began, opened.as_ref().err().map(|error| error.message.as_str()));
            }
            region.has_state.fetch_or(opened?, Ordering::Relaxed);
        }
        if self.memory.lock().recall(&region.range, region.epoch) != Recall::Nothing {
            self.change_memory(|memory| memory.remove(&region.range));
        }
        self.regions.lock().insert(id, Arc::clone(&region));
        if self.config.has_work {
            self.update_idle_deadline();
            tokio::spawn(work::run(Arc::clone(self), region));
        } else if self.config.runs_while_owner {
            tokio::spawn(owner::run(Arc::clone(self), region));
        }
        Ok(())
    }

    /// Calls `open` or `close`, if the application has hooks. Returns whether it has handled the call.
    async fn announce(&self, hook: Hook, region: &Region) -> Result<bool, RegionError> {
        if !self.config.has_hooks {
            return Ok(false);
        }
        let reply = self.call(hook, region, None).await.map_err(RegionError::new)?;
        reply.acknowledged(region.epoch).map(|()| reply.status != StatusCode::NOT_FOUND)
    }

    /// With `--while-owner`, the application runs once, for one epoch of one region.
    async fn check_is_spare(&self) -> Result<(), RegionError> {
        if !self.regions.lock().is_empty() {
            return Err(RegionError::new(
                "a sidecar with --while-owner serves one region. Start more sidecars",
            ));
        }
        if self.child.has_started() {
            // The sidecar is about to leave the cluster. A failure would count against the region.
            std::future::pending::<()>().await;
        }
        Ok(())
    }

    fn stop(&self, region: &Region) {
        region.stop();
        if !self.config.has(Rule::OtherStreamsStay) {
            self.regions.lock().values().for_each(|region| region.stop());
        }
    }

    /// Closes all regions concurrently.
    pub async fn close_all(self: &Arc<Self>) {
        join_all(self.region_ids().into_iter().map(|id| self.close_below(id, Epoch(u64::MAX)))).await;
    }

    /// Counts each open stream as one read for each whole second that has passed.
    fn count_streams(&self) {
        let mut counted_at = self.streams_counted_at.lock();
        let seconds = counted_at.elapsed().as_secs();
        *counted_at += Duration::from_secs(seconds);
        let Some(keeper) = self.keeper().filter(|_| seconds > 0) else { return };
        for region in self.region_ids().into_iter().filter_map(|id| self.region(id)) {
            for (key, streams) in region.streams() {
                region.reads.fetch_add(streams * seconds, Ordering::Relaxed);
                let sampling = key.sampling(RequestKind::Read);
                (0..streams).for_each(|_| sample(&keeper, sampling, region.id, key.text.as_bytes()));
            }
        }
    }

    /// Closes a region that is open under an epoch below `epoch`: ends its streams, waits for its calls, and calls
    /// `close` once.
    pub async fn close_below(self: &Arc<Self>, id: RegionId, epoch: Epoch) {
        let Some(region) = self.region(id).filter(|region| region.epoch < epoch) else { return };
        region.is_closed.send_replace(true);
        self.stop(&region);
        let host = Arc::clone(self);
        // A task of its own finishes the call even if the caller stops waiting.
        let closing = tokio::spawn(async move {
            let forget = async || {
                region.drained(0).await;
                let closed = host.announce(Hook::Close, &region).await;
                let is_handled =
                    closed.inspect_err(|error| tracing::warn!(region = %id, "{error}")) == Ok(true);
                if !is_handled && host.config.may_remember() && region.has_state.load(Ordering::Relaxed) {
                    host.change_memory(|memory| memory.record(id, region.epoch, region.range.clone()));
                }
                host.regions.lock().remove(&id);
            };
            region.forgotten.get_or_init(forget).await;
        });
        // The task fails only if the runtime ends.
        let _ = closing.await;
    }
}

impl HeartbeatResponseHandler for Host {
    fn name(&self) -> &'static str {
        "Sidecar"
    }

    fn handle(&self, context: &mut ResponseContext<'_>) -> Result<HandleControl, HandlerError> {
        if let Some(lease) = context.response.region_lease.as_ref().filter(|lease| lease.lease_ms > 0) {
            self.lease_ms.store(lease.lease_ms, Ordering::Relaxed);
        }
        if context.response.keyspace_rules.is_some() || context.response.region_lease.is_some() {
            self.agreement.record(context.response.keyspace_rules.as_deref(), context.term());
        }
        Ok(HandleControl::Continue)
    }
}

/// Presents the application to the SDK.
pub(crate) struct Server {
    pub host: Arc<Host>,
    /// Whether the sidecar is ready only after a call has succeeded.
    pub needs_trial: bool,
}

#[async_trait]
impl RegionServer for Server {
    async fn open(&self, _: RegionId, _: OpenOptions) -> Result<(), RegionError> {
        Ok(())
    }

    async fn open_for_writing(&self, request: &OpenRequest) -> Result<(), RegionError> {
        // An open without a range only fences a dropped or merged region, which has no rows of its own.
        let Some(range) = request.range.clone() else { return Ok(()) };
        let opening = tokio::spawn(Arc::clone(&self.host).open(request.clone(), range));
        opening.await.map_err(|error| RegionError::new(error.to_string()))?
    }

    async fn end_writes(&self, region: RegionId, epoch: Epoch) -> Result<Option<Position>, RegionError> {
        let _turn = self.host.turn.read().await;
        self.host.close_below(region, epoch.next()).await;
        Ok(None)
    }

    async fn close(&self, region: RegionId) -> Result<(), RegionError> {
        let _turn = self.host.turn.read().await;
        self.host.close_below(region, Epoch(u64::MAX)).await;
        Ok(())
    }

    async fn set_role(&self, region: RegionId, epoch: Epoch, role: RegionRole) {
        if let Some(region) =
            self.host.region(region).filter(|it| it.epoch == epoch && role != RegionRole::Writer)
        {
            self.host.stop(&region);
        }
    }

    /// A move begins with this call, and metasrv renews the lease until it has returned.
    async fn flush(&self, region: RegionId) -> Result<(), RegionError> {
        if self.host.config.stops_program_first() {
            self.host.close_below(region, Epoch(u64::MAX)).await;
        }
        Ok(())
    }

    fn abilities(&self) -> Abilities<'_> {
        let abilities = Abilities::default().without_stored_regions().with_call_reports(self.needs_trial);
        if self.host.config.has(Rule::SlowStopIsReported) { abilities.with_slow_stop() } else { abilities }
    }

    fn stats(&self) -> Vec<RegionStat> {
        self.host.count_streams();
        let take = |units: &AtomicU64| i64::try_from(units.swap(0, Ordering::Relaxed)).unwrap_or(i64::MAX);
        let stat = |region: &Arc<Region>| RegionStat {
            region: region.id,
            rcus: take(&region.reads),
            wcus: take(&region.writes),
            approximate_bytes: 0,
            engine: "sidecar".to_owned(),
        };
        self.host.regions.lock().values().map(stat).collect()
    }

    fn storage(&self) -> Option<Storage> {
        Some(Storage { id: self.host.config.keyspace.clone(), fences: self.host.config.allows_overlap })
    }

    fn takes_ranges(&self) -> bool {
        true
    }

    fn writes_until_refused(&self) -> bool {
        self.host.config.allows_overlap
    }
}
