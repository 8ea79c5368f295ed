//! [`HeartbeatTask`]: keeps a heartbeat stream open to the metasrv leader, and reconnects whenever the stream ends.
//!
//! ```text
//!             ┌────────── session.rs ──────────┐
//! interval ──▶│                                │──▶ HeartbeatSender ──▶ leader
//! replies  ──▶│  sends whichever is due first  │
//! changes  ──▶│                                │◀── quit signal ◀── receiving half ◀── leader
//!             └────────────────────────────────┘                         │
//!                     a new stream after quit             handlers: RegionAliveKeeper, CloseRegions,
//!                                                                   Instruction, HeartbeatConfig
//! ```

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use metasrv_client::{MetaClient, NodeSession, Violation, parse_address, wall_clock_ms};
use metasrv_core::id::Incarnation;
use metasrv_core::keyspace;
use metasrv_core::time::Clock;
use metasrv_proto::admin::{Capability, DirectoryLock, RegionStorage};
use metasrv_proto::meta::{NodeInfo, Role};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;

use crate::clock::SystemClock;
use crate::heartbeat::served::ServedReports;
use crate::heartbeat::session::{DatanodeSession, HeartbeatConfigHandler};
use crate::heartbeat::shared::HeartbeatState;
use crate::heartbeat::storage_offers::Rejection;
use crate::heartbeat::testimony::Testimony;
use crate::heartbeat::{storage_checks, storage_offers};
use crate::instructions::action::ActionLimiters;
use crate::instructions::executor::InstructionExecutor;
use crate::instructions::follower_limits::FollowerLimits;
use crate::instructions::mailbox::{HeartbeatMailbox, OutgoingMessage};
use crate::instructions::queue::{CloseRegionsHandler, ExecutorReceiver, InstructionHandler, command_queues};
use crate::instructions::region_work::RegionWorkQueues;
use crate::lease::alive_keeper::RegionAliveKeeper;
use crate::lease::followers::FollowerTable;
use crate::region_server::{RegionEventReceiver, RegionEventSender, RegionServer, Storage, region_events};
use crate::response_handler::{HandlerGroupExecutor, HeartbeatResponseHandler};

/// Maximum number of values in the `extensions` of a heartbeat that metasrv accepts.
const MAX_EXTENSIONS: usize = 64;

/// Maximum total size of those values and their names, in bytes.
const MAX_EXTENSION_BYTES: usize = 1 << 20;

/// The configuration of a [`HeartbeatTask`]. Create it with [`new`](Self::new), and then set optional fields.
#[non_exhaustive]
pub struct HeartbeatTaskOptions {
    /// The client that connects to metasrv. Its role must be [`Role::Datanode`], and its `member_id` is the
    /// node id.
    pub client: MetaClient,
    /// The `host:port` of this datanode's own service. metasrv publishes it in the routes of the datanode's
    /// regions.
    ///
    /// The metasrv leader probes this port to detect a dead or hung process. It sends an HTTP/2 preface, or a
    /// TLS handshake if metasrv uses TLS, so the service must tolerate those bytes. A proxy or service mesh in
    /// front of the port accepts connections for a dead process too, which switches fast failover off.
    pub addr: String,
    /// Interval between heartbeats, until metasrv sets another one. The default is 1 s.
    pub interval: Duration,
    /// Maximum interval between two reports of one region's statistics. The default is 600 s.
    ///
    /// In between, heartbeats carry only the totals and the statistics that changed significantly.
    pub full_report_interval: Duration,
    /// The storage engine that hosts the regions.
    pub region_server: Arc<dyn RegionServer>,
    /// The channel for regions that the application opens or closes on its own. Clone the sender.
    pub events: (RegionEventSender, RegionEventReceiver),
    /// Notified after each heartbeat response has been handled, when leases may have been renewed.
    pub leases_notifier: Option<Arc<Notify>>,
    /// The datanode's version, and the attributes that metasrv uses to place regions: `zone`, `host`,
    /// `weight`, [`keyspaces`](Self::with_keyspaces) and [`max_regions`](Self::with_max_regions).
    pub info: NodeInfo,
    /// Additional response handlers, which run after the SDK's own.
    pub handlers: Vec<Arc<dyn HeartbeatResponseHandler>>,
    /// The identity of this process. A supervised worker must set the value from its
    /// [`Supervisor`](crate::Supervisor). With `None`, the task generates one.
    pub incarnation: Option<Incarnation>,
    /// A lock that this process holds until it exits, from
    /// [`DataDirectory::evidence`](crate::DataDirectory::evidence). It lets the node's next process prove
    /// that this one has exited. Use `None` if there is no such lock or it is unreliable.
    pub directory_lock: Option<DirectoryLock>,
    /// Replaces [`RegionServer::writes_until_refused`] in the handshake, so that tests can run one engine on both kinds of storage.
    #[doc(hidden)]
    pub declares_fencing: Option<bool>,
}

impl HeartbeatTaskOptions {
    /// Maximum number of keyspaces in [`with_keyspaces`](Self::with_keyspaces). The names are sent in each
    /// handshake and stored in the node's record.
    pub const MAX_KEYSPACES: usize = 64;

    /// Creates options with the default intervals and no optional settings. `addr` is the `host:port` of this
    /// datanode's own service.
    pub fn new(
        client: MetaClient,
        addr: impl Into<String>,
        region_server: Arc<dyn RegionServer>,
    ) -> HeartbeatTaskOptions {
        HeartbeatTaskOptions {
            client,
            addr: addr.into(),
            interval: Duration::from_secs(1),
            full_report_interval: Duration::from_secs(600),
            region_server,
            events: region_events(),
            leases_notifier: None,
            info: NodeInfo::default(),
            handlers: Vec::new(),
            incarnation: None,
            directory_lock: None,
            declares_fencing: None,
        }
    }

    /// Restricts this datanode to the named keyspaces, at most 64. metasrv then places no other regions on
    /// it.
    ///
    /// Use this when different programs share one metasrv. By default, a datanode accepts every region. This
    /// method sets `info.keyspaces`, so call it after assigning `info`.
    #[must_use]
    pub fn with_keyspaces(mut self, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.info.keyspaces = names.into_iter().map(Into::into).collect();
        self
    }

    /// Limits the number of regions that metasrv places on this datanode. 0, the default, means no limit.
    ///
    /// The limit also applies to failovers, so a region that fits on no datanode has no writer. This method
    /// sets `info.max_regions`, so call it after assigning `info`.
    #[must_use]
    pub fn with_max_regions(mut self, max_regions: u32) -> Self {
        self.info.max_regions = max_regions;
        self
    }
}

/// The error returned by [`HeartbeatTask::try_new`] for invalid [`HeartbeatTaskOptions`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{}", .violations.iter().map(Violation::to_string).collect::<Vec<_>>().join("; "))]
pub struct InvalidOptions {
    /// Each invalid field, with the rule that it violates.
    pub violations: Vec<Violation>,
}

/// The reason why a [`HeartbeatTask`] ended. Returned by [`HeartbeatTask::ended`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum TaskEnd {
    /// The task was stopped, shut down or dropped.
    Stopped,
    /// A newer process with the same node id has registered. This process gets no more leases and should
    /// exit. Holds metasrv's message.
    Superseded(String),
    /// An internal task panicked or ended unexpectedly, so leases are no longer renewed. Holds a description
    /// of the failure.
    Failed(String),
}

/// The background task that keeps a datanode registered, renews its leases and executes metasrv's
/// instructions.
///
/// Create it with [`try_new`](Self::try_new), call [`start`](Self::start), and take guards from its
/// [`keeper`](Self::keeper). The task reconnects by itself, also when the metasrv leader changes. Exit the
/// process when [`ended`](Self::ended) resolves.
///
/// Dropping the task [stops](Self::stop) it. Use [`shutdown`](Self::shutdown) to move the regions away first.
pub struct HeartbeatTask {
    shared: Arc<HeartbeatState>,
    /// The inputs of the background task. `None` once it has been started.
    inputs: Mutex<Option<TaskInputs>>,
    stop: watch::Sender<bool>,
    end: watch::Sender<Option<TaskEnd>>,
}

/// The channel receivers and the executor that move into the background task when it starts.
struct TaskInputs {
    interval: watch::Receiver<Duration>,
    replies: mpsc::Receiver<OutgoingMessage>,
    events: RegionEventReceiver,
    commands: ExecutorReceiver,
    instructions: InstructionExecutor,
}

impl HeartbeatTask {
    /// Validates the options and creates the task. Nothing is sent before [`HeartbeatTask::start`].
    ///
    /// # Errors
    /// Returns [`InvalidOptions`] with all violations, not only the first.
    pub fn try_new(options: HeartbeatTaskOptions) -> Result<HeartbeatTask, InvalidOptions> {
        HeartbeatTask::with_clock(options, Arc::new(SystemClock))
    }

    /// Creates a task like [`HeartbeatTask::try_new`], but with a custom clock for leases. Intended for
    /// simulations.
    ///
    /// The clock must be monotonic, and must keep running while the process is paused or suspended.
    ///
    /// # Errors
    /// Returns [`InvalidOptions`] with all violations, not only the first.
    pub fn with_clock(
        options: HeartbeatTaskOptions,
        clock: Arc<dyn Clock>,
    ) -> Result<HeartbeatTask, InvalidOptions> {
        let storage = options.region_server.storage();
        validate_options(&options, storage.as_ref())?;
        let HeartbeatTaskOptions {
            client,
            addr,
            interval,
            full_report_interval,
            region_server,
            events,
            leases_notifier,
            info,
            handlers,
            incarnation,
            directory_lock,
            declares_fencing,
        } = options;
        let incarnation = incarnation.unwrap_or_else(new_incarnation);
        let capabilities = capabilities(&*region_server);
        let has_storage_check = region_server.abilities().storage_check.is_some();
        let storage = storage.map(|storage| describe_storage(storage, &*region_server, declares_fencing));
        let keeper =
            Arc::new(RegionAliveKeeper::new(Arc::clone(&region_server), clock, full_report_interval));
        let (event_sender, events) = events;
        let (mailbox, replies) = HeartbeatMailbox::new();
        let (order_sender, orders) = command_queues();
        let (interval_sender, interval) = watch::channel(interval);
        let mut chain: Vec<Arc<dyn HeartbeatResponseHandler>> = vec![
            Arc::clone(&keeper) as Arc<dyn HeartbeatResponseHandler>,
            Arc::new(CloseRegionsHandler { commands: order_sender.clone() }),
            Arc::new(InstructionHandler { commands: order_sender }),
            Arc::new(HeartbeatConfigHandler { interval: interval_sender }),
        ];
        chain.extend(handlers);
        let lanes = ActionLimiters::new(
            region_server.abilities().remote_storage.map(|storage| storage.concurrent_opens()),
        );
        let instructions = InstructionExecutor {
            server: region_server,
            keeper: Arc::clone(&keeper),
            _events: event_sender,
            mailbox,
            client: client.clone(),
            nonce: incarnation.nonce,
            work_queues: RegionWorkQueues::default(),
            limiters: lanes,
            follower_limits: FollowerLimits::default(),
            follower_tasks: Mutex::default(),
            named: Mutex::default(),
            fit: crate::FitCheck::default(),
        };
        let shared = Arc::new(HeartbeatState {
            client,
            addr,
            info,
            keeper,
            node_epoch: AtomicU64::new(incarnation.epoch),
            nonce: incarnation.nonce,
            directory_lock,
            storage,
            has_storage_check,
            capabilities,
            leases_notifier,
            handlers: HandlerGroupExecutor::new(chain),
            streams: AtomicU64::new(0),
            udp_enabled: AtomicBool::new(true),
            has_stream: AtomicBool::new(false),
            has_dead_addresses: AtomicBool::new(false),
            rejection: Mutex::default(),
            served: ServedReports::default(),
            testimony: Testimony::default(),
            extensions: Mutex::default(),
        });
        let parts = TaskInputs { interval, replies, events, commands: orders, instructions };
        let (stop, end) = (watch::channel(false).0, watch::channel(None).0);
        Ok(HeartbeatTask { shared, inputs: Mutex::new(Some(parts)), stop, end })
    }

    /// Enables or disables UDP renewals. Call this before [`HeartbeatTask::start`].
    ///
    /// By default, if the metasrv leader asks for it, leases are also renewed by UDP, up to ten times a
    /// second. metasrv then detects a hung process sooner.
    pub fn set_renewal_lane(&self, on: bool) {
        self.shared.udp_enabled.store(on, Ordering::Relaxed);
    }

    /// Replaces the named values that each later heartbeat carries in `extensions`. metasrv ignores them, unless it was
    /// built with a heartbeat handler that reads them.
    ///
    /// # Errors
    /// Returns [`InvalidOptions`] for more than 64 values, or more than 1 MiB with their names. metasrv would refuse
    /// such heartbeats, so the earlier values stay.
    pub fn set_extensions(
        &self,
        values: impl IntoIterator<Item = (impl Into<String>, impl Into<Vec<u8>>)>,
    ) -> Result<(), InvalidOptions> {
        let values: HashMap<String, Vec<u8>> =
            values.into_iter().map(|(name, value)| (name.into(), value.into())).collect();
        let bytes: usize = values.iter().map(|(name, value)| name.len() + value.len()).sum();
        if values.len() > MAX_EXTENSIONS || bytes > MAX_EXTENSION_BYTES {
            let rule = format!(
                "must have at most {MAX_EXTENSIONS} values and {MAX_EXTENSION_BYTES} bytes, but has {} and {bytes}",
                values.len()
            );
            return Err(InvalidOptions { violations: vec![Violation { field: "extensions", rule }] });
        }
        *self.shared.extensions.lock() = values;
        Ok(())
    }

    /// Spawns the background task. A second call only logs a warning.
    ///
    /// # Panics
    /// Panics if called outside a Tokio runtime.
    pub fn start(&self) {
        let Some(parts) = self.inputs.lock().take() else {
            tracing::warn!(node_id = self.node_id(), "the heartbeat task is already running");
            return;
        };
        let mut stopped = self.stop.subscribe();
        let (shared, end) = (Arc::clone(&self.shared), self.end.clone());
        tracing::info!(
            node_id = self.node_id(),
            node_epoch = self.node_epoch(),
            addr = shared.addr,
            "starting heartbeats"
        );
        tokio::spawn(async move {
            let ended = tokio::select! {
                biased;
                // A closed channel means that the `HeartbeatTask` was dropped, which also stops the task.
                _ = stopped.wait_for(|stop| *stop) => TaskEnd::Stopped,
                ended = run(&shared, parts) => ended,
            };
            match &ended {
                TaskEnd::Stopped => tracing::info!("heartbeats stopped"),
                TaskEnd::Superseded(why) => {
                    tracing::error!(
                        why,
                        "this process was superseded by a newer process with the same datanode id"
                    )
                }
                TaskEnd::Failed(why) => {
                    tracing::error!(why, "the heartbeat task failed, so this datanode's leases will expire")
                }
            }
            end.send_replace(Some(ended));
        });
    }

    /// Signals the task to stop, without moving regions away or waiting for the task to end.
    ///
    /// The regions get no other leader until their leases expire. Prefer [`HeartbeatTask::shutdown`], which
    /// avoids that delay.
    pub fn stop(&self) {
        self.stop.send_replace(true);
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.end.borrow().is_some()
    }

    /// Returns the metasrv client and the nonce of this process's incarnation.
    pub(crate) fn client_and_nonce(&self) -> (&MetaClient, u64) {
        (&self.shared.client, self.shared.nonce)
    }

    /// Returns the latest reason why a replica has not accepted this datanode's installation.
    pub(crate) fn rejection(&self) -> Option<Rejection> {
        *self.shared.rejection.lock()
    }

    /// Returns whether a region's durable state has changed since a heartbeat reported it to the connected leader.
    pub(crate) fn has_unreported_writes(&self) -> bool {
        self.shared.has_stream.load(Ordering::Relaxed)
            && self.shared.served.has_news(&*self.shared.keeper.server)
    }

    /// Waits until the task has ended, and returns the reason.
    pub async fn ended(&self) -> TaskEnd {
        let mut end = self.end.subscribe();
        let ended = end.wait_for(Option::is_some).await;
        // Waiting cannot fail, because `self` owns the sender.
        ended.ok().and_then(|ended| ended.clone()).unwrap_or(TaskEnd::Stopped)
    }

    /// Waits until the followers that this process was given at its start are warm or have failed, but at most
    /// `limit` from this call. Returns `false` if the limit expired.
    ///
    /// Report readiness only afterwards, so that a rolling restart does not stop the next datanode too early.
    /// The future does not borrow the task. See [`RegionAliveKeeper::is_warmed_up`] for datanodes without
    /// followers.
    pub fn warmed_up(&self, limit: Duration) -> impl Future<Output = bool> + Send + use<> {
        let keeper = Arc::clone(&self.shared.keeper);
        let deadline = tokio::time::Instant::now().checked_add(limit);
        async move {
            let Some(mut warmed_up) = keeper.followers.as_ref().map(FollowerTable::warmed_up) else {
                return true;
            };
            let warm = async { warmed_up.wait_for(|is_warm| *is_warm).await.is_ok() };
            match deadline {
                Some(deadline) => tokio::time::timeout_at(deadline, warm).await.unwrap_or(false),
                None => warm.await,
            }
        }
    }

    /// Returns the id of this datanode.
    pub fn node_id(&self) -> u64 {
        self.shared.client.member_id()
    }

    /// Returns the node epoch, which orders the processes of one node. It is the creation time of this
    /// incarnation, in milliseconds since the Unix epoch.
    ///
    /// The value changes in one case only. If the wall clock has stepped back since the node's previous
    /// process, metasrv rejects the first handshake, and the task continues with the previous process's epoch
    /// plus one.
    pub fn node_epoch(&self) -> u64 {
        self.shared.node_epoch.load(Ordering::Acquire)
    }

    /// Returns the keeper, which issues the guards for writes and reads.
    pub fn keeper(&self) -> &Arc<RegionAliveKeeper> {
        &self.shared.keeper
    }

    /// Returns the number of heartbeat responses handled so far.
    pub fn responses(&self) -> u64 {
        self.shared.handlers.handled()
    }

    /// Returns the number of heartbeat streams opened so far.
    pub fn streams(&self) -> u64 {
        self.shared.streams.load(Ordering::Relaxed)
    }
}

impl Drop for HeartbeatTask {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Returns a new process identity, made of the current wall-clock time and a random nonce.
pub fn new_incarnation() -> Incarnation {
    Incarnation { epoch: wall_clock_ms(), nonce: rand::random::<u64>().max(1) }
}

/// Returns the capabilities that each handshake announces.
fn capabilities(server: &dyn RegionServer) -> Vec<i32> {
    let abilities = server.abilities();
    let offered = [
        Some(Capability::RegionSets),
        server.takes_ranges().then_some(Capability::KeyRanges),
        abilities.take_over_check.map(|_| Capability::ChecksTakeOvers),
        abilities.recovery.map(|_| Capability::ListsStoredRegions),
        abilities.following.map(|_| Capability::Followers),
        abilities.catalog.map(|_| Capability::Catalog),
    ];
    offered.into_iter().flatten().map(i32::from).collect()
}

fn validate_options(options: &HeartbeatTaskOptions, storage: Option<&Storage>) -> Result<(), InvalidOptions> {
    let mut violations = Vec::new();
    if options.client.config().role != Role::Datanode {
        let rule = "must be DATANODE; create the client with MetaClient::datanode".to_owned();
        violations.push(Violation { field: "client.role", rule });
    }
    if let Err(why) = parse_address(&options.addr) {
        violations.push(Violation { field: "addr", rule: format!("{:?} {why}", options.addr) });
    }
    if options.interval.is_zero() {
        violations.push(Violation { field: "interval", rule: "must be greater than zero".to_owned() });
    }
    if options.full_report_interval.is_zero() {
        let rule = "must be greater than zero".to_owned();
        violations.push(Violation { field: "full_report_interval", rule });
    }
    if let Some(rule) = storage.and_then(Storage::id_violation) {
        violations.push(Violation { field: "region_server.storage", rule });
    }
    let instance = options.region_server.abilities().storage_instance;
    if instance.is_some_and(|it| Storage { id: it.to_owned(), fences: false }.id_violation().is_some()) {
        let rule = "a storage instance must have 1 to 256 bytes of printable ASCII".to_owned();
        violations.push(Violation { field: "region_server.abilities", rule });
    }
    let (keyspaces, most) = (&options.info.keyspaces, HeartbeatTaskOptions::MAX_KEYSPACES);
    if keyspaces.len() > most {
        let rule = format!("must have at most {most} names, not {}", keyspaces.len());
        violations.push(Violation { field: "info.keyspaces", rule });
    }
    if let Some(unfit) = keyspaces.iter().find_map(|name| keyspace::check_name(name).err()) {
        violations.push(Violation { field: "info.keyspaces", rule: unfit.to_string() });
    }
    if violations.is_empty() { Ok(()) } else { Err(InvalidOptions { violations }) }
}

/// Runs the session and the background tasks until one of them ends, and then aborts the others.
async fn run(shared: &Arc<HeartbeatState>, parts: TaskInputs) -> TaskEnd {
    let TaskInputs { interval, replies, events, commands: orders, instructions } = parts;
    let mut background = JoinSet::new();
    background.spawn(Arc::clone(&shared.keeper).watch_deadlines(events));
    background.spawn(Arc::clone(&shared.keeper).deliver_role_updates());
    background.spawn(Arc::clone(&shared.keeper).drain_given_up());
    background.spawn(instructions.run(orders));
    background.spawn(storage_checks::sample_writes(Arc::clone(&shared.keeper)));
    background.spawn(storage_checks::report_changes(Arc::clone(&shared.keeper)));
    background.spawn(watch_addresses(Arc::clone(shared)));
    if shared.has_storage_check {
        background.spawn(storage_checks::check_storage(Arc::clone(&shared.keeper)));
    }
    let abilities = shared.keeper.server.abilities();
    if shared.storage.is_some() && (abilities.catalog.is_some() || abilities.stores_no_regions) {
        background.spawn(storage_offers::run(Arc::clone(shared)));
    }
    let node = DatanodeSession::new(Arc::clone(shared), replies);
    let mut session = NodeSession::new(shared.client.clone(), node, interval);
    tokio::select! {
        biased;
        ended = session.run() => TaskEnd::Superseded(ended),
        Some(ended) = background.join_next() => match ended {
            Ok(()) => TaskEnd::Failed("a background task exited unexpectedly".to_owned()),
            Err(error) => TaskEnd::Failed(format!("a background task failed: {error}")),
        },
    }
}

/// Tracks whether a restart would strand this datanode, which its heartbeats then report.
async fn watch_addresses(shared: Arc<HeartbeatState>) {
    let report = |work: bool| {
        if !shared.has_dead_addresses.swap(!work, Ordering::Relaxed) && !work {
            let addresses = shared.client.peers().join(",");
            tracing::warn!(
                addresses,
                "no configured address leads to a metasrv replica; update them before the next restart"
            );
        }
    };
    shared.client.watch_configured_addresses(report).await;
}

fn describe_storage(
    Storage { id, fences }: Storage,
    server: &dyn RegionServer,
    declared: Option<bool>,
) -> RegionStorage {
    /// A character has up to four bytes, and metasrv accepts 1,024 bytes.
    const MAX_LOCATION_CHARS: usize = 256;
    let abilities = server.abilities();
    let origin = abilities.storage_origin.cloned().unwrap_or_default();
    RegionStorage {
        id,
        fences,
        instance: abilities.storage_instance.unwrap_or_default().to_owned(),
        writes_until_refused: Some(fences && declared.unwrap_or_else(|| server.writes_until_refused())),
        location: origin.location.chars().take(MAX_LOCATION_CHARS).collect(),
        copy_of: origin.copy_of.unwrap_or_default(),
        is_bucket: origin.is_bucket,
    }
}
