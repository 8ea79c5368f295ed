//! Background tasks that belong to one part of the control loop.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use metasrv_leader::Leader;

/// Running tasks and the results of finished ones. Dropping the value aborts the tasks.
///
/// A finished task wakes the loop. A task that panics ends the term, because the outcome of its work is
/// unknown and only the next leader reloads the state from the store.
pub struct Tasks<T> {
    running: JoinSet<()>,
    results: Arc<Mutex<Vec<T>>>,
}

impl<T> Default for Tasks<T> {
    fn default() -> Tasks<T> {
        Tasks { running: JoinSet::new(), results: Arc::default() }
    }
}

impl<T: Send + 'static> Tasks<T> {
    /// Runs `task` in the background.
    pub fn spawn(&mut self, leader: &Arc<Leader>, task: impl Future<Output = T> + Send + 'static) {
        let deliver = self.prepare(leader);
        self.running.spawn(AssertUnwindSafe(task).catch_unwind().map(deliver));
    }

    /// Runs a computation in the background. A `long` one gets its own thread, so that it does not delay
    /// heartbeats.
    pub fn compute(&mut self, leader: &Arc<Leader>, long: bool, work: impl FnOnce() -> T + Send + 'static) {
        if long {
            let deliver = self.prepare(leader);
            self.running.spawn_blocking(move || deliver(std::panic::catch_unwind(AssertUnwindSafe(work))));
        } else {
            self.spawn(leader, async move { work() });
        }
    }

    /// Returns the results that have arrived since the last call, oldest first.
    pub fn take_results(&mut self) -> Vec<T> {
        std::mem::take(&mut self.results.lock())
    }

    /// Frees finished tasks, and returns the function that delivers the result of a new one.
    fn prepare(&mut self, leader: &Arc<Leader>) -> impl FnOnce(std::thread::Result<T>) + Send + use<T> {
        while self.running.try_join_next().is_some() {}
        let (leader, results) = (Arc::clone(leader), Arc::clone(&self.results));
        move |result| match result {
            Ok(value) => {
                results.lock().push(value);
                leader.control_loop().wake_procedures();
            }
            Err(_) => {
                tracing::error!(term = %leader.leadership().term(), "a task of the control loop panicked; giving up leadership");
                leader.end();
            }
        }
    }
}

#[cfg(test)]
impl<T> Tasks<T> {
    /// Returns whether no task was started.
    pub fn is_empty(&self) -> bool {
        self.running.is_empty()
    }
}
