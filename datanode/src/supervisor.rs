//! [`Supervisor`]: a parent process that restarts a datanode and reports each of its exits to metasrv.
//!
//! metasrv cannot know whether a silent datanode is still writing, so it normally waits for the lease to
//! expire. A parent process can know: once it has the worker's exit status, none of the worker's threads is
//! running. The supervisor chooses the worker's incarnation, starts and reaps the worker, sends an exit
//! certificate to the metasrv leader, and starts the next worker with a new incarnation.
//!
//! The supervisor does nothing else, so that it is unlikely to fail. If it does exit, the kernel kills the
//! worker ([`end_with_parent`]), which would otherwise run with no process to certify its exit or restart it.

use std::io::{Error, Result};
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use futures_util::future::OptionFuture;
use metasrv_client::{BackOff, MetaClient};
use metasrv_core::id::Incarnation;
use metasrv_core::time::Clock as _;
use metasrv_proto::admin::CertifyEndRequest;
use metasrv_proto::admin::certify_end_request::How;
use rustix::process::{Pid, Signal, getppid, kill_process, set_parent_process_death_signal};
use tokio::process::Child;
use tokio::signal::unix::{Signal as Signals, SignalKind, signal};
use tokio::task::JoinSet;

use crate::clock::SystemClock;
use crate::directory::read_cluster;
use crate::heartbeat::task::new_incarnation;

/// Delays before restarting a worker. The first is negligible next to a failover. The maximum limits the load
/// from a worker that cannot start.
const RESTART_BACKOFF: BackOff = BackOff { first: Duration::from_millis(100), most: Duration::from_secs(5) };

/// Run time after which a worker counts as started successfully, which resets the restart back-off.
const STABLE_RUN_TIME: Duration = Duration::from_secs(10);

/// Time limit for delivering an exit certificate. All leases have expired by then, so a later delivery would
/// be useless.
const CERTIFY_TIMEOUT: Duration = Duration::from_secs(60);

/// Time that an exiting supervisor waits for its last exit certificates to be delivered.
pub const FINAL_CERTIFY_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of exit certificates in flight. Below this limit, a restart does not wait for metasrv's
/// response.
const MAX_PENDING_CERTIFICATES: usize = 8;

/// Makes the kernel kill this process when its parent exits.
///
/// A supervised worker must call this before anything else. `parent` is the supervisor's process id, which
/// the supervisor passes to the worker, for example as an argument.
///
/// # Errors
/// Fails if the parent has already exited, or the kernel rejects the request.
pub fn end_with_parent(parent: u32) -> Result<()> {
    set_parent_process_death_signal(Some(Signal::KILL)).map_err(|error| {
        Error::other(format!("cannot make the worker exit together with its supervisor: {error}"))
    })?;
    // The kernel sends no signal for a parent that exited before the death signal was set.
    let is_parent_alive = getppid().is_some_and(|it| u32::try_from(it.as_raw_nonzero().get()) == Ok(parent));
    if is_parent_alive {
        Ok(())
    } else {
        Err(Error::other("the supervisor exited while this worker was starting"))
    }
}

/// Runs a datanode as a child process and restarts it whenever it exits, until SIGTERM or SIGINT. Returns the
/// last worker's exit status.
///
/// Each exit is reported to metasrv, so the regions become writable again without waiting for their leases to
/// expire. `client` must have the datanode's cluster id and node id. `command` builds the command for each
/// worker. The worker must first call [`end_with_parent`], and set
/// [`HeartbeatTaskOptions::incarnation`](crate::HeartbeatTaskOptions::incarnation) to the value that
/// `command` received.
///
/// Run this on a single-threaded runtime: the kernel kills the worker when the **thread** that started it
/// exits. For more options, use [`Supervisor`].
///
/// # Errors
/// Fails if a worker cannot be started.
pub async fn supervise(
    client: MetaClient,
    command: impl FnMut(Incarnation) -> Command,
) -> Result<ExitStatus> {
    Supervisor::new(client).run(command).await
}

/// Runs a datanode as a child process, restarts it, and reports its exits to metasrv. This is the
/// configurable form of [`supervise`], and has the same requirements.
pub struct Supervisor {
    client: MetaClient,
    data_path: Option<PathBuf>,
    fatal_exit_codes: Vec<i32>,
}

impl Supervisor {
    /// Creates a supervisor for the datanode whose cluster id and node id `client` has.
    pub fn new(client: MetaClient) -> Supervisor {
        Supervisor { client, data_path: None, fatal_exit_codes: Vec::new() }
    }

    /// Sets the path of the worker's [`DataDirectory`](crate::DataDirectory). The supervisor reads the
    /// installation id for its exit reports from there.
    pub fn data_directory(self, path: impl Into<PathBuf>) -> Supervisor {
        Supervisor { data_path: Some(path.into()), ..self }
    }

    /// Sets the exit codes after which the worker is not restarted.
    ///
    /// Use this for invalid settings, and for a worker that a newer process of the same node has superseded.
    /// Otherwise two supervisors would keep superseding each other's workers.
    pub fn gives_up_after(self, exit_codes: impl IntoIterator<Item = i32>) -> Supervisor {
        Supervisor { fatal_exit_codes: exit_codes.into_iter().collect(), ..self }
    }

    /// Keeps a worker running until SIGTERM or SIGINT, which is forwarded to the worker, or until an exit
    /// code from [`gives_up_after`](Self::gives_up_after). Returns the last worker's exit status.
    ///
    /// # Errors
    /// Fails if a worker cannot be started.
    pub async fn run(&self, mut command: impl FnMut(Incarnation) -> Command) -> Result<ExitStatus> {
        let mut stop = StopSignals::install()?;
        let mut certificates = JoinSet::new();
        let mut waits = RESTART_BACKOFF.start();
        loop {
            let incarnation = new_incarnation();
            let started = SystemClock.now();
            let mut worker = spawn_worker(command(incarnation))?;
            tracing::info!(pid = worker.id(), node_epoch = incarnation.epoch, "worker started");
            let (status, stopped) = wait_for_worker(&mut worker, &mut stop).await?;
            let ran = SystemClock.now().since(started);
            tracing::warn!(%status, ?ran, node_epoch = incarnation.epoch, "worker exited");

            while certificates.len() >= MAX_PENDING_CERTIFICATES {
                certificates.join_next().await;
            }
            while certificates.try_join_next().is_some() {}
            certificates.spawn(certify_exit(self.client.clone(), self.certificate(incarnation, status)));
            if stopped || status.code().is_some_and(|code| self.fatal_exit_codes.contains(&code)) {
                flush_certificates(certificates).await;
                return Ok(status);
            }
            if ran >= STABLE_RUN_TIME {
                waits = RESTART_BACKOFF.start();
            }
            let wait = waits.next_wait();
            tracing::info!(?wait, "restarting the worker");
            tokio::select! {
                biased;
                _ = stop.recv() => {
                    flush_certificates(certificates).await;
                    return Ok(status);
                }
                () = tokio::time::sleep(wait) => {}
            }
        }
    }

    fn certificate(&self, incarnation: Incarnation, status: ExitStatus) -> CertifyEndRequest {
        let cluster = self.data_path.as_deref().and_then(|path| read_cluster(path).ok()).unwrap_or_default();
        self.client.expect_identity(cluster);
        CertifyEndRequest {
            installation: cluster.installation,
            ..exit_certificate(&self.client, incarnation, status)
        }
    }
}

/// Returns the report that a process of the client's node has exited.
pub fn exit_certificate(
    client: &MetaClient,
    incarnation: Incarnation,
    status: ExitStatus,
) -> CertifyEndRequest {
    let number = |number: i32| u32::try_from(number).unwrap_or(0);
    let how = match status.signal() {
        Some(signal) => How::Signal(number(signal)),
        None => How::ExitCode(number(status.code().unwrap_or(0))),
    };
    CertifyEndRequest {
        cluster_id: client.config().cluster_id,
        node_id: client.config().member_id,
        node_epoch: incarnation.epoch,
        incarnation_nonce: incarnation.nonce,
        how: Some(how),
        installation: client.installation(),
    }
}

/// The signals that stop a supervisor. Each is forwarded to the worker.
pub struct StopSignals {
    terminate: Signals,
    interrupt: Signals,
    quit: Signals,
    /// `None` if the process was started with SIGHUP ignored, as by `nohup`.
    hangup: Option<Signals>,
    is_stopping: bool,
}

impl StopSignals {
    /// Installs the signal handlers.
    pub fn install() -> Result<StopSignals> {
        Ok(StopSignals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            quit: signal(SignalKind::quit())?,
            hangup: (!is_hangup_ignored()).then(|| signal(SignalKind::hangup())).transpose()?,
            is_stopping: false,
        })
    }

    /// Waits for a signal. SIGQUIT counts as SIGTERM, because some base images stop their containers with it. So does
    /// SIGHUP, but never as a second signal, because a closing terminal sends two.
    pub async fn recv(&mut self) -> Signal {
        let hangup =
            OptionFuture::from(self.hangup.as_mut().filter(|_| !self.is_stopping).map(Signals::recv));
        let signal = tokio::select! {
            _ = self.terminate.recv() => Signal::TERM,
            _ = self.interrupt.recv() => Signal::INT,
            _ = self.quit.recv() => Signal::TERM,
            Some(_) = hangup => Signal::TERM,
        };
        self.is_stopping = true;
        signal
    }
}

fn is_hangup_ignored() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    // The lowest bit stands for signal 1.
    mask.is_some_and(|mask| mask & 1 == 1)
}

/// Waits up to [`FINAL_CERTIFY_TIMEOUT`] for the exit certificates that are still in flight.
async fn flush_certificates(mut certificates: JoinSet<()>) {
    let delivered = async { while certificates.join_next().await.is_some() {} };
    if tokio::time::timeout(FINAL_CERTIFY_TIMEOUT, delivered).await.is_err() {
        tracing::warn!(
            "could not report the worker's exit to metasrv; its regions fail over when their leases expire"
        );
    }
}

fn spawn_worker(command: Command) -> Result<Child> {
    tokio::process::Command::from(command)
        // A separate process group keeps a terminal's Ctrl-C from reaching the worker twice, directly and
        // through the supervisor. A second signal would make the worker exit immediately.
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| Error::new(error.kind(), format!("cannot start the worker: {error}")))
}

/// Waits for the worker to exit, and forwards stop signals to it. Returns its exit status and whether a
/// signal was forwarded.
async fn wait_for_worker(worker: &mut Child, stop: &mut StopSignals) -> Result<(ExitStatus, bool)> {
    let mut stopped = false;
    // The process id cannot be reused before the worker is reaped.
    let pid = worker.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
    loop {
        tokio::select! {
            biased;
            ended = worker.wait() => {
                let status = ended.map_err(|error| {
                    Error::new(error.kind(), format!("cannot wait for the worker: {error}"))
                })?;
                return Ok((status, stopped));
            }
            signal = stop.recv() => {
                stopped = true;
                if let Some(pid) = pid {
                    // An error only means that the worker has just exited.
                    let _ = kill_process(pid, signal);
                }
            }
        }
    }
}

async fn certify_exit(client: MetaClient, certificate: CertifyEndRequest) {
    let node_epoch = certificate.node_epoch;
    match client.certify_end(&certificate, CERTIFY_TIMEOUT).await {
        Ok(response) => tracing::info!(
            node_epoch,
            term = response.term,
            newer_is_known = response.newer_is_known,
            "certified the worker's exit to metasrv"
        ),
        Err(error) => {
            tracing::warn!(
                node_epoch,
                %error,
                "could not certify the worker's exit; its regions fail over when their leases expire"
            )
        }
    }
}
