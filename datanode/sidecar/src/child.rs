//! [`Child`]: starts, signals and reaps the application and all its descendants.
//!
//! The sidecar is a subreaper, so an orphaned descendant becomes its child, even after `setsid`. Once it has no child,
//! no part of the application is running.

use std::io;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Command, ExitStatus};
use std::sync::OnceLock;
use std::time::Duration;

use datanode::internal::lock;
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, WaitOptions, getpid, kill_process, kill_process_group,
    set_child_subreaper, wait, waitid,
};
use tokio::signal::unix::{Signal as Signals, SignalKind, signal};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

/// Time for which killed processes may take to exit. One that is blocked in the kernel can take for ever.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between two searches for descendants.
const KILL_POLL: Duration = Duration::from_millis(2);

/// The application's processes. Use it on one thread only: a process id stays valid until that thread reaps it.
pub(crate) struct Child {
    /// `None` once it was run.
    command: std::sync::Mutex<Option<Command>>,
    /// Id of the first process, and of its process group.
    pid: OnceLock<Pid>,
    exits: Mutex<Signals>,
    status: OnceLock<ExitStatus>,
    kill_reason: OnceLock<String>,
}

impl Child {
    pub fn new(command: Command) -> io::Result<Child> {
        set_child_subreaper(Some(getpid()))?;
        let (exits, (pid, status, kill_reason)) =
            (Mutex::new(signal(SignalKind::child())?), Default::default());
        Ok(Child { command: Some(command).into(), pid, exits, status, kill_reason })
    }

    /// Starts the application with further variables, and returns its process id. Succeeds only once.
    pub fn start(&self, variables: &[(&str, String)]) -> io::Result<i32> {
        let mut command = lock(&self.command).take().ok_or(io::ErrorKind::AlreadyExists)?;
        // A separate process group also keeps a terminal's Ctrl-C from the application until its regions have left.
        let child = command.envs(variables.iter().cloned()).process_group(0).spawn()?;
        Ok(self.pid.get_or_init(|| Pid::from_child(&child)).as_raw_nonzero().get())
    }

    pub fn has_started(&self) -> bool {
        self.pid.get().is_some()
    }

    /// Returns the id of the first process, unless it has been reaped.
    fn running(&self) -> Option<Pid> {
        self.pid.get().copied().filter(|_| self.status.get().is_none())
    }

    /// Sends a signal to the process group, unless its first process has been reaped.
    pub fn signal(&self, signal: Signal) {
        if let Some(pid) = self.running() {
            // An error only means that the processes have just exited. The first may have left its group.
            let _ = kill_process_group(pid, signal).or_else(|_| kill_process(pid, signal));
        }
    }

    /// Kills the application, unless it has exited. `why` completes "the application was killed, because".
    pub fn kill(&self, why: String) {
        self.reap();
        if let Some(pid) = self.running() {
            self.kill_reason.get_or_init(|| why);
            self.signal(Signal::KILL);
            let _ = kill_process(pid, Signal::KILL);
        }
    }

    pub fn kill_reason(&self) -> Option<&str> {
        self.kill_reason.get().map(String::as_str)
    }

    /// Returns whether a signal such as SIGSTOP has paused the first process.
    pub fn is_paused(&self) -> bool {
        let options = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        self.running().is_some_and(|pid| matches!(waitid(WaitId::Pid(pid), options), Ok(Some(_))))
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
    pub async fn all_exited(&self) {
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
                children().for_each(|pid| _ = kill_process(pid, Signal::KILL));
                sleep(KILL_POLL).await;
            }
        };
        timeout(KILL_TIMEOUT, kill).await.ok()?;
        Some(self.status.get().copied().unwrap_or_default())
    }
}

/// Returns the children of this process.
fn children() -> impl Iterator<Item = Pid> {
    let own = std::process::id().to_string();
    std::fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(move |entry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let stat = std::fs::read(entry.path().join("stat")).ok()?;
        // The state and the parent follow the name, which is in parentheses and may contain any byte.
        (String::from_utf8_lossy(&stat).rsplit_once(") ")?.1.split(' ').nth(1)? == own).then_some(pid)
    })
}
