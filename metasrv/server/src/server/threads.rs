//! The threads that serve gRPC connections and UDP renewals.
//!
//! They have a runtime of their own. The election, the control loop, the calls to etcd and the HTTP port therefore never
//! wait behind heartbeats.
//!
//! Waking up for a single heartbeat costs more than handling it. With many connections, a thread that runs out of work
//! therefore sleeps for the rest of a [`BATCH_PERIOD`], and lets messages queue up.

use std::time::Duration;

use metasrv_base::clock::SystemClock;
use metasrv_core::time::Clock as _;
use tokio::runtime::{Builder, Handle, Runtime};

/// The longest time for which a message waits for its batch.
const BATCH_PERIOD: Duration = Duration::from_millis(10);

/// Number of tasks from which messages are handled in batches. A connection has one task, and so has each call.
const BATCHED_TASKS: usize = 1_000;

/// Number of tasks that a busy thread runs between two polls of the sockets.
///
/// Tasks that a poll wakes enter the thread's queue of 256, and the rest enter the global queue, which has a lower priority.
/// With tokio's default of 61, a backlog would starve there for many seconds, while newer heartbeats get prompt responses.
const TASKS_PER_POLL: u32 = 1_024;

/// Maximum number of sockets that one poll reports. A backlog must leave the kernel, or the lag would not show it.
const EVENTS_PER_POLL: usize = 4_096;

/// The runtime of these threads. Unlike a bare runtime, it may be dropped in a task.
pub(super) struct ConnectionThreads {
    pub(super) handle: Handle,
    runtime: Option<Runtime>,
}

impl ConnectionThreads {
    pub(super) fn start() -> std::io::Result<ConnectionThreads> {
        let runtime = Builder::new_multi_thread()
            .thread_name("connections")
            .on_thread_park(wait_for_batch)
            .event_interval(TASKS_PER_POLL)
            .max_io_events_per_tick(EVENTS_PER_POLL)
            .enable_all()
            .build()?;
        Ok(ConnectionThreads { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }
}

impl Drop for ConnectionThreads {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[allow(clippy::disallowed_methods, reason = "the thread has no task to run, and is about to park")]
fn wait_for_batch() {
    if Handle::current().metrics().num_alive_tasks() >= BATCHED_TASKS {
        // All threads wake up together. Otherwise they would take turns, each with a small batch.
        let passed = SystemClock.now().as_nanos() % BATCH_PERIOD.as_nanos() as u64;
        std::thread::sleep(BATCH_PERIOD.saturating_sub(Duration::from_nanos(passed)));
    }
}
