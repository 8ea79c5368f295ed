//! [`Child`]: starts, signals and reaps the application and all its descendants.
//!
//! The sidecar is a subreaper, so an orphaned descendant becomes its child, even after `setsid`. Once it has no child,
//! no part of the application is running.

use std::io::{self, IsTerminal as _};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use datanode::internal::lock;
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, getpid, kill_process, kill_process_group, set_child_subreaper, wait,
};
use tokio::signal::unix::{Signal as Signals, SignalKind, signal};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::processes;

/// Time for which killed processes may take to exit. One that is blocked in the kernel can take for ever.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between two searches for descendants.
const KILL_POLL: Duration = Duration::from_millis(2);

/// The part of a stop that is kept for descendants outside the process group, up to a quarter of the time limit.
const DESCENDANT_TIME: Duration = Duration::from_secs(2);

/// The application's processes. Use it on one thread only: a process id stays valid until that thread reaps it.
pub(crate) struct Child {
    /// `None` once it was run.
    command: std::sync::Mutex<Option<Command>>,
    /// Id of the first process, and of its process group.
    pid: OnceLock<Pid>,
    started_at: OnceLock<Instant>,
    exits: Mutex<Signals>,
    status: OnceLock<ExitStatus>,
    kill_reason: OnceLock<String>,
    /// Whether the application has got SIGTERM.
    is_terminating: AtomicBool,
}

impl Child {
    pub fn new(command: Command) -> io::Result<Child> {
        set_child_subreaper(Some(getpid()))?;
        let (exits, (pid, started_at, status, kill_reason, is_terminating)) =
            (Mutex::new(signal(SignalKind::child())?), Default::default());
        Ok(Child {
            command: Some(command).into(),
            pid,
            started_at,
            exits,
            status,
            kill_reason,
            is_terminating,
        })
    }

    /// Starts the application with further variables, and returns its process id. Succeeds only once.
    pub fn start(&self, variables: &[(&str, String)]) -> io::Result<i32> {
        let mut command = lock(&self.command).take().ok_or(io::ErrorKind::AlreadyExists)?;
        if io::stdin().is_terminal() {
            command.stdin(Stdio::null());
        }
        let child = command.envs(variables.iter().cloned()).spawn()?;
        self.started_at.get_or_init(Instant::now);
        Ok(self.pid.get_or_init(|| Pid::from_child(&child)).as_raw_nonzero().get())
    }

    pub fn has_started(&self) -> bool {
        self.pid.get().is_some()
    }

    /// Returns the time since the start, or zero before it.
    pub fn age(&self) -> Duration {
        self.started_at.get().map(Instant::elapsed).unwrap_or_default()
    }

    /// Returns the id of the first process, unless it has been reaped.
    fn running(&self) -> Option<Pid> {
        self.pid.get().copied().filter(|_| self.status.get().is_none())
    }

    /// Sends a signal to the process group, unless its first process has been reaped.
    fn signal(&self, signal: Signal) {
        if let Some(pid) = self.running() {
            // An error only means that the processes have just exited. The first may have left its group.
            let _ = kill_process_group(pid, signal).or_else(|_| kill_process(pid, signal));
        }
    }

    /// Passes SIGUSR1 and SIGUSR2 on to the first process.
    pub fn pass_signals(self: &Arc<Self>) -> io::Result<()> {
        for passed in [Signal::USR1, Signal::USR2] {
            let (child, mut signals) = (Arc::clone(self), signal(SignalKind::from_raw(passed.as_raw()))?);
            tokio::spawn(async move {
                while signals.recv().await.is_some() {
                    let is_sent = child.running().is_some_and(|pid| kill_process(pid, passed).is_ok());
                    tracing::info!(
                        signal = passed.as_raw(),
                        is_sent,
                        "received a signal for the application"
                    );
                }
            });
        }
        Ok(())
    }

    /// Sends SIGTERM to the process group, and after its first process has exited, to all other descendants. Waits up to
    /// `limit` until none is left.
    pub async fn terminate(&self, limit: Duration) {
        if !self.reap() {
            return;
        }
        let (deadline, group) = (Instant::now() + limit, self.running());
        self.is_terminating.store(true, Ordering::Relaxed);
        self.signal(Signal::TERM);
        let _ = timeout_at(deadline - DESCENDANT_TIME.min(limit / 4), self.exited()).await;
        // Many programs take a second signal for a request to abort.
        for process in processes::descendants().iter().filter(|it| it.group != group) {
            let _ = kill_process(process.pid, Signal::TERM);
        }
        if timeout_at(deadline, self.all_exited()).await.is_err() {
            tracing::warn!(
                "killing the application, which has not exited after SIGTERM (--shutdown-timeout)"
            );
        }
    }

    /// Kills the application, unless it has exited. `why` completes "the application was killed, because".
    pub fn kill(&self, why: String) {
        let is_stopping = self.reap() && self.is_terminating.load(Ordering::Relaxed);
        if is_stopping || self.running().is_some() {
            self.kill_reason.get_or_init(|| why);
        }
        if let Some(pid) = self.running() {
            self.signal(Signal::KILL);
            let _ = kill_process(pid, Signal::KILL);
        }
    }

    pub fn kill_reason(&self) -> Option<&str> {
        self.kill_reason.get().map(String::as_str)
    }

    /// Returns whether a signal such as SIGSTOP has paused a process of the application's group.
    pub fn is_paused(&self) -> bool {
        let is_paused = |pid| processes::descendants().iter().any(|it| it.is_paused && it.group == Some(pid));
        self.running().is_some_and(is_paused)
    }

    /// Reaps all children that have exited. Returns whether any is left.
    fn reap(&self) -> bool {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if self.pid.get() == Some(&pid) => {
                    self.status.get_or_init(|| ExitStatus::from_raw(status.as_raw()));
                }
                Ok(Some(_)) | Err(Errno::INTR) => {}
                Ok(None) => return true,
                Err(error) => return error != Errno::CHILD,
            }
        }
    }

    /// Waits for the first process to exit, and reaps orphans meanwhile.
    pub async fn exited(&self) -> ExitStatus {
        let mut exits = self.exits.lock().await;
        loop {
            self.reap();
            if let Some(status) = self.status.get() {
                return *status;
            }
            exits.recv().await;
        }
    }

    /// Waits until no descendant is left.
    async fn all_exited(&self) {
        let mut exits = self.exits.lock().await;
        while self.reap() {
            exits.recv().await;
        }
    }

    /// Kills all descendants. Returns the exit status of the first process, or `None` if any process is left.
    /// An application that has not started counts as successful, and can no longer start.
    pub async fn kill_all(&self) -> Option<ExitStatus> {
        lock(&self.command).take();
        self.signal(Signal::KILL);
        let kill = async {
            while self.reap() {
                processes::descendants().iter().for_each(|it| _ = kill_process(it.pid, Signal::KILL));
                sleep(KILL_POLL).await;
            }
        };
        timeout(KILL_TIMEOUT, kill).await.ok()?;
        Some(self.status.get().copied().unwrap_or_default())
    }
}
