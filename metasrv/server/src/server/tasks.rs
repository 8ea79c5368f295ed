//! Named background tasks that run for the lifetime of the replica.
//!
//! The replica stops if any of them ends, and the error names the task.

use std::collections::HashMap;

use tokio::task::{AbortHandle, Id, JoinSet};

/// A set of named background tasks that are expected to run until shutdown.
#[derive(Default)]
pub struct BackgroundTasks {
    running: JoinSet<()>,
    names: HashMap<Id, &'static str>,
}

impl BackgroundTasks {
    /// Spawns a background task. `name` appears in the error message if the task exits.
    pub fn spawn(
        &mut self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> AbortHandle {
        let handle = self.running.spawn(task);
        self.names.insert(handle.id(), name);
        handle
    }

    /// Waits until a task ends or panics, and returns its name. Never resolves on a healthy replica.
    pub async fn wait_for_exit(&mut self) -> &'static str {
        let id = match self.running.join_next_with_id().await {
            Some(Ok((id, ()))) => id,
            Some(Err(error)) => {
                tracing::error!(%error, "background task panicked");
                error.id()
            }
            None => return std::future::pending().await,
        };
        self.names.get(&id).copied().unwrap_or("unnamed")
    }

    /// Aborts all tasks and waits for them to finish.
    pub async fn shutdown(&mut self) {
        self.running.shutdown().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn whoever_ends_or_dies_is_named() {
        let mut tasks = BackgroundTasks::default();
        tasks.spawn("waits", std::future::pending());
        tasks.spawn("ends", async {});
        assert_eq!(tasks.wait_for_exit().await, "ends");
        tasks.spawn("dies", async { panic!("a mistake") });
        assert_eq!(tasks.wait_for_exit().await, "dies");
        tasks.shutdown().await;
    }
}
