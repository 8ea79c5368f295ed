//! A simulated machine with its own clock, and the process that runs on it.
//!
//! Each process is a tokio runtime, which the simulator drives one tick at a time. Time inside a runtime is
//! virtual, and runs at the rate of the machine's clock. Virtual time does not advance while a task is
//! ready. It then jumps to the next timer, up to the end of the tick.
//!
//! Killing a process drops its runtime. A paused process's runtime is not driven, and one with a slow clock
//! is driven less far in each tick. Processes exchange messages only through the network, which delivers them
//! at the start of a tick.

use std::cell::RefCell;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metasrv_core::time::{BootTime, Clock};
use tokio::runtime::{Builder, Runtime};
use tokio::task::{JoinHandle, LocalSet};
use tokio::time::Instant;

use crate::entropy;

const MILLI: u64 = 1_000_000;
const MILLION: u64 = 1_000_000;

thread_local! {
    /// The process that this thread is running now, or `None` while the simulator's own code runs.
    static RUNNING: RefCell<Option<Running>> = const { RefCell::new(None) };
}

struct Running {
    name: String,
    clock: u64,
    /// The reading of the machine's clock when the runtime started, in nanoseconds.
    began: u64,
    runtime_began: Instant,
    /// True time at the start of the tick, in nanoseconds.
    true_time: u64,
}

/// Returns the host name of the running process, or `sim` while the simulator's own code runs.
pub fn running() -> String {
    RUNNING.with_borrow(|running| running.as_ref().map_or_else(|| "sim".to_owned(), |host| host.name.clone()))
}

/// Returns the true time at the start of the running process's tick. True time is the simulator's exact
/// clock.
pub fn true_time() -> Duration {
    RUNNING.with_borrow(|running| Duration::from_nanos(running.as_ref().map_or(0, |host| host.true_time)))
}

/// A machine's monotonic clock, which can run faster or slower than true time.
pub struct HostClock {
    id: u64,
    /// The clock's rate, in parts per million of true time.
    rate_ppm: u64,
    /// The clock's reading at true time 0, in nanoseconds.
    origin: u64,
    /// True time, in nanoseconds, as of the present tick.
    now: AtomicU64,
    /// Nanoseconds of true time that the clock has missed because of the planted bug `SuspendUncounted`.
    uncounted: AtomicU64,
}

impl HostClock {
    /// Creates a clock that starts at `origin`, and runs at `rate_ppm` parts per million of true time.
    pub fn new(id: u64, rate_ppm: u64, origin: Duration) -> HostClock {
        let origin = u64::try_from(origin.as_nanos()).unwrap_or(0);
        HostClock { id, rate_ppm, origin, now: AtomicU64::new(0), uncounted: AtomicU64::new(0) }
    }

    /// Returns the clock's reading at the true time `now`. Both are in nanoseconds.
    pub fn at(&self, now: u64) -> u64 {
        let now = now.saturating_sub(self.uncounted.load(Ordering::Relaxed));
        self.origin + (now / MILLION) * self.rate_ppm + (now % MILLION) * self.rate_ppm / MILLION
    }
}

impl Clock for HostClock {
    fn now(&self) -> BootTime {
        let inside = RUNNING.with_borrow(|running| {
            let host = running.as_ref().filter(|host| host.clock == self.id)?;
            let elapsed = host.runtime_began.elapsed().as_nanos();
            Some(host.began + u64::try_from(elapsed).unwrap_or(u64::MAX))
        });
        BootTime::from_nanos(inside.unwrap_or_else(|| self.at(self.now.load(Ordering::Relaxed))))
    }
}

/// A simulated machine, which has a clock and runs at most one process.
pub struct Host {
    name: String,
    clock: Arc<HostClock>,
    process: Option<Process>,
}

struct Process {
    /// Runs the main function, and the tasks from `Host::spawn`. Tasks from `tokio::spawn` run on `runtime`.
    local: LocalSet,
    runtime: Runtime,
    began: u64,
    runtime_began: Instant,
    main: JoinHandle<()>,
    stopped: bool,
    /// Whether the process has just resumed, so that its runtime's clock must jump over the pause.
    jumps: bool,
}

impl Host {
    /// Creates a machine without a process.
    pub fn new(name: &str, clock: HostClock) -> Host {
        Host { name: name.to_owned(), clock: Arc::new(clock), process: None }
    }

    /// Returns the machine's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the machine's clock.
    pub fn clock(&self) -> Arc<HostClock> {
        Arc::clone(&self.clock)
    }

    /// Returns whether the machine has a process, running or paused.
    pub fn is_up(&self) -> bool {
        self.process.is_some()
    }

    /// Returns whether the machine's process is paused.
    pub fn is_stopped(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.stopped)
    }

    /// Starts a process that runs `main`, at the true time `now`.
    ///
    /// # Errors
    /// Fails if the tokio runtime cannot be created.
    pub fn start(&mut self, now: u64, main: impl Future<Output = ()> + 'static) -> std::io::Result<()> {
        self.clock.now.store(now, Ordering::Relaxed);
        let began = self.clock.at(now);
        entropy::set_time(began, now);
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build()?;
        let runtime_began = {
            let _inside = runtime.enter();
            Instant::now()
        };
        let local = LocalSet::new();
        let main = local.spawn_local(main);
        self.process =
            Some(Process { local, runtime, began, runtime_began, main, stopped: false, jumps: false });
        Ok(())
    }

    /// Adds a task to the process, if there is one. The task first runs in the next tick.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        if let Some(process) = &self.process {
            process.local.spawn_local(task);
        }
    }

    /// Kills the process, as SIGKILL does.
    pub fn kill(&mut self) {
        let Some(process) = self.process.take() else { return };
        self.enter(&process);
        drop(process);
        RUNNING.set(None);
    }

    /// Makes the clock miss `tick` nanoseconds if the process is paused. Used by the planted bug
    /// `SuspendUncounted`.
    pub fn lose(&self, tick: u64) {
        if self.is_stopped() {
            self.clock.uncounted.fetch_add(tick, Ordering::Relaxed);
        }
    }

    /// Pauses the process, as SIGSTOP does.
    pub fn stop(&mut self) {
        if let Some(process) = &mut self.process {
            process.stopped = true;
        }
    }

    /// Resumes the process if it is paused.
    pub fn go_on(&mut self) {
        if let Some(process) = &mut self.process {
            process.jumps |= process.stopped;
            process.stopped = false;
        }
    }

    fn enter(&self, process: &Process) {
        RUNNING.set(Some(Running {
            name: self.name.clone(),
            clock: self.clock.id,
            began: process.began,
            runtime_began: process.runtime_began,
            true_time: self.clock.now.load(Ordering::Relaxed),
        }));
    }

    /// Runs the process from `now` to `end`, both in true time. Returns whether its main function ended.
    pub fn run(&mut self, now: u64, end: u64) -> bool {
        self.clock.now.store(now, Ordering::Relaxed);
        let Some(process) = self.process.as_mut().filter(|process| !process.stopped) else { return false };
        let (began, jumps) = (process.began, std::mem::take(&mut process.jumps));
        let shown = self.clock.at(now);
        entropy::set_time(shown, now);
        let Some(process) = &self.process else { return false };
        self.enter(process);
        let since = |shown: u64| Duration::from_millis(shown.saturating_sub(began) / MILLI);
        let (here, there) = (since(shown), since(self.clock.at(end)));
        let runtime_began = process.runtime_began;
        process.local.block_on(&process.runtime, async {
            if jumps {
                let behind = (runtime_began + here).saturating_duration_since(Instant::now());
                tokio::time::advance(behind).await;
            }
            tokio::time::sleep_until(runtime_began + there).await;
        });
        let ended = process.main.is_finished();
        RUNNING.set(None);
        self.clock.now.store(end, Ordering::Relaxed);
        if ended {
            self.kill();
        }
        ended
    }
}
