//! [`Child`]: starts the application below a [watchdog](crate::watchdog), signals it, and learns of its end.
//!
//! The sidecar is a subreaper too. If the watchdog dies, the application's processes become its children, and it kills them.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Pid, Signal, getpid, kill_process, kill_process_group, set_child_subreaper};
use tokio::io::AsyncReadExt as _;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::deadlines::Deadlines;
use crate::processes::{self, Process};
use crate::watchdog::{KILL_POLLS, Message, Report};

/// Time for which killed processes may take to exit. One that is blocked in the kernel can take for ever.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// The part of a stop that is kept for descendants outside the process group, up to a quarter of the time limit.
const DESCENDANT_TIME: Duration = Duration::from_secs(2);

/// The application's processes.
pub(crate) struct Child {
    /// The command of a watchdog. `None` once the application may not start any more.
    command: Mutex<Option<Command>>,
    /// The descendants that the sidecar had before the application, such as the reader of its log.
    strangers: Vec<Pid>,
    /// Whether the sidecar's exit ends the application.
    is_tied: bool,
    pub deadlines: Deadlines,
    life: watch::Sender<Life>,
    kill_reason: OnceLock<String>,
}

/// One run of the application.
#[derive(Clone, Copy, Default)]
struct Life {
    started_at: Option<Instant>,
    /// `None` before the start, and once no process is left.
    watchdog: Option<Pid>,
    /// Id of the first process and of its group, while that process runs.
    first: Option<Pid>,
    /// The exit status of the first process.
    status: Option<ExitStatus>,
    /// Whether the application has got SIGTERM.
    is_terminating: bool,
    /// Whether another run follows, so that the end of this one is no exit.
    is_replaced: bool,
}

impl Child {
    /// Prepares to run `command`, which must call [`run_watchdog`](crate::run_watchdog).
    pub fn new(command: Command, is_tied: bool) -> io::Result<Arc<Child>> {
        set_child_subreaper(Some(getpid()))?;
        let mut exits = signal(SignalKind::child())?;
        tokio::spawn(async move {
            while exits.recv().await.is_some() {
                processes::reap(|_, _| {});
            }
        });
        let strangers = processes::descendants(getpid(), &[]).iter().map(|it| it.pid).collect();
        let (command, (deadlines, life, kill_reason)) = (Some(command).into(), Default::default());
        let child = Arc::new(Child { command, strangers, is_tied, deadlines, life, kill_reason });
        child.pass_signals().map(|()| child)
    }

    /// Starts the application with further variables. `on_start` gets its process id.
    pub fn start(
        self: &Arc<Self>,
        variables: &[(&str, String)],
        on_start: impl Fn(i32) + Send + 'static,
    ) -> io::Result<()> {
        let mut command = self.command.lock();
        let command = command.as_mut().ok_or(io::ErrorKind::Interrupted)?;
        let (socket, theirs) = UnixStream::pair()?;
        socket.set_nonblocking(true)?;
        if !self.is_tied {
            fcntl_setfd(&socket, FdFlags::empty())?;
        }
        let reports = tokio::net::UnixStream::from_std(socket.try_clone()?)?;
        self.deadlines.connect(socket)?;
        let watchdog = command.envs(variables.iter().cloned()).stdin(OwnedFd::from(theirs)).spawn();
        // The command would keep the watchdog's end open.
        command.stdin(Stdio::null());
        let (started_at, watchdog) = (Some(Instant::now()), Some(Pid::from_child(&watchdog?)));
        self.life.send_replace(Life { started_at, watchdog, ..Life::default() });
        tokio::spawn(Arc::clone(self).follow(reports, on_start));
        Ok(())
    }

    /// Applies the watchdog's reports, until no process of the application is left.
    async fn follow(self: Arc<Self>, mut reports: tokio::net::UnixStream, on_start: impl Fn(i32)) {
        let mut message = Message::default();
        while reports.read_exact(&mut message).await.is_ok() {
            match Report::decode(message) {
                Report::Started(pid) => {
                    self.life.send_modify(|life| life.first = Pid::from_raw(pid));
                    on_start(pid);
                }
                Report::Expired => self.kill(
                    "a lease was about to expire while the sidecar was paused, hung or short of CPU time"
                        .to_owned(),
                ),
                Report::Exited(status) => self.record_exit(status),
                Report::Gone => return self.life.send_modify(|life| life.watchdog = None),
            }
        }
        self.kill("its watchdog has died".to_owned());
        // A child stays in `/proc` until it is reaped, so a search that finds none has missed no descendant.
        let mut pause = KILL_POLLS.0;
        while processes::kill_descendants(&self.strangers) {
            sleep(pause).await;
            pause = KILL_POLLS.1.min(pause * 2);
        }
        self.record_exit(Signal::KILL.as_raw());
        self.life.send_modify(|life| life.watchdog = None);
    }

    fn record_exit(&self, status: i32) {
        self.life.send_modify(|life| {
            (life.first, life.status) = (None, life.status.or(Some(ExitStatus::from_raw(status))))
        });
    }

    fn life(&self) -> Life {
        *self.life.borrow()
    }

    async fn until(&self, holds: impl Fn(&Life) -> bool) -> Life {
        // The sender is a field of `self`.
        self.life.subscribe().wait_for(holds).await.map_or_default(|life| *life)
    }

    fn processes(&self) -> Vec<Process> {
        self.life().watchdog.map_or_default(|watchdog| processes::descendants(watchdog, &[]))
    }

    pub fn has_started(&self) -> bool {
        self.life().started_at.is_some()
    }

    /// Returns the time since the latest start, or zero before the first.
    pub fn age(&self) -> Duration {
        self.life().started_at.map_or_default(|at| at.elapsed())
    }

    /// Sends a signal to the process group, unless its first process has exited.
    fn signal(&self, signal: Signal) {
        if let Some(pid) = self.life().first {
            // An error only means that the processes have just exited. The first may have left its group.
            let _ = kill_process_group(pid, signal).or_else(|_| kill_process(pid, signal));
        }
    }

    /// Passes SIGUSR1 and SIGUSR2 on to the first process.
    fn pass_signals(self: &Arc<Self>) -> io::Result<()> {
        for passed in [Signal::USR1, Signal::USR2] {
            let (child, mut signals) = (Arc::clone(self), signal(SignalKind::from_raw(passed.as_raw()))?);
            tokio::spawn(async move {
                while signals.recv().await.is_some() {
                    let is_sent = child.life().first.is_some_and(|pid| kill_process(pid, passed).is_ok());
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
        let deadline = Instant::now() + limit;
        let has_begun =
            |life: &Life| life.watchdog.is_none() || life.first.is_some() || life.status.is_some();
        let group = timeout_at(deadline, self.until(has_begun)).await.ok().and_then(|life| life.first);
        self.life.send_modify(|life| life.is_terminating = true);
        self.signal(Signal::TERM);
        let first_ends = self.until(|life| life.first.is_none());
        let _ = timeout_at(deadline - DESCENDANT_TIME.min(limit / 4), first_ends).await;
        // Many programs take a second signal for a request to abort.
        for process in self.processes().iter().filter(|it| it.group != group) {
            let _ = kill_process(process.pid, Signal::TERM);
        }
        if timeout_at(deadline, self.until(|life| life.watchdog.is_none())).await.is_err() {
            tracing::warn!(
                "killing the application, which has not exited after SIGTERM (--shutdown-timeout)"
            );
        }
    }

    /// Kills the application for good, unless it has exited. `why` completes "the application was killed, because".
    pub fn kill(&self, why: String) {
        let life = self.life();
        if life.is_replaced || (life.watchdog.is_some() && (life.status.is_none() || life.is_terminating)) {
            self.kill_reason.get_or_init(|| why);
        }
        self.command.lock().take();
        self.life.send_modify(|life| life.is_replaced = false);
        self.begin_kill();
    }

    fn begin_kill(&self) {
        self.signal(Signal::KILL);
        self.deadlines.disconnect();
        // A paused watchdog would neither kill nor report.
        let _ = self.life().watchdog.map(|watchdog| kill_process(watchdog, Signal::CONT));
    }

    pub fn kill_reason(&self) -> Option<&str> {
        self.kill_reason.get().map(String::as_str)
    }

    /// Returns whether a signal such as SIGSTOP has paused a process of the application's group.
    pub fn is_paused(&self) -> bool {
        let is_paused = |pid| self.processes().iter().any(|it| it.is_paused && it.group == Some(pid));
        self.life().first.is_some_and(is_paused)
    }

    /// Waits for the first process to exit, unless [`Child::make_way`] has ended it.
    pub async fn exited(&self) -> ExitStatus {
        self.until(|life| life.status.is_some() && !life.is_replaced).await.status.unwrap_or_default()
    }

    /// Kills all processes. Returns the exit status of the first, or `None` if any is left.
    async fn end_run(&self) -> Option<ExitStatus> {
        self.begin_kill();
        let life = timeout(KILL_TIMEOUT, self.until(|life| life.watchdog.is_none())).await.ok()?;
        Some(life.status.unwrap_or_default())
    }

    /// Like [`Child::end_run`], and prevents any start. An application that has not started counts as successful.
    pub async fn kill_all(&self) -> Option<ExitStatus> {
        self.command.lock().take();
        self.end_run().await
    }

    /// Stops the application within `limit`, so that it can start again. Returns whether no process is left.
    pub async fn make_way(&self, limit: Duration) -> bool {
        let may_start = self.command.lock().is_some();
        self.life.send_modify(|life| life.is_replaced = may_start && life.status.is_none());
        self.terminate(limit).await;
        self.end_run().await.is_some() && self.life().is_replaced
    }
}
