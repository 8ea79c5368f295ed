//! Keeps the work on a large state away from the runtime's workers.
//!
//! Building or freeing a state can compute for seconds without yielding. A worker that does so can stall the
//! runtime's I/O, and the leader then fails the node's other regions over. A current-thread runtime has no
//! other worker to hand its tasks to, so there the work runs inline.

use std::future::poll_fn;
use std::pin::pin;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;

fn multi_thread_runtime() -> Option<Handle> {
    Handle::try_current().ok().filter(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// Awaits a future whose polls may block. The caller must be a spawned task, because `block_in_place` panics
/// in a `LocalSet`.
pub(super) async fn poll_blocking<F: Future>(future: F) -> F::Output {
    if multi_thread_runtime().is_none() {
        return future.await;
    }
    let mut future = pin!(future);
    poll_fn(|context| block_in_place(|| future.as_mut().poll(context))).await
}

/// Drops a state on a blocking thread.
pub(super) fn free_state<T: Send + 'static>(state: Option<T>) {
    if let Some((state, runtime)) = state.zip(multi_thread_runtime()) {
        runtime.spawn_blocking(move || drop(state));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use tokio::sync::oneshot;

    use super::*;

    /// Blocks its thread in `drop` until another task has run, and reports whether one did.
    struct SlowState(mpsc::Receiver<()>, Option<oneshot::Sender<bool>>);

    impl Drop for SlowState {
        fn drop(&mut self) {
            let has_run = self.0.recv_timeout(Duration::from_secs(20)).is_ok();
            self.1.take().unwrap().send(has_run).unwrap();
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_a_state_is_built_or_freed() {
        for is_load in [true, false] {
            let ((signal, signals), (report, has_run)) = (mpsc::sync_channel(1), oneshot::channel());
            let state = SlowState(signals, Some(report));
            tokio::spawn(async move {
                tokio::spawn(async move { signal.send(()) });
                if is_load { poll_blocking(async { drop(state) }).await } else { free_state(Some(state)) }
            });
            assert!(has_run.await.unwrap(), "is_load: {is_load}");
        }
    }
}
