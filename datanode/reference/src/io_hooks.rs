//! Hooks through which a test intercepts the blocking work and the file operations of a directory storage.
//!
//! The test schedules the blocking work itself, and can count, hold or fail each file operation. The
//! `datanode` program installs no interceptor, so a hook costs it one atomic load. Code that reads or writes
//! a region's files must call `before` first, and must run in `spawn_blocking` of this module.

use std::io::{Error, Result};
use std::path::Path;
use std::sync::OnceLock;

use async_trait::async_trait;

static INTERCEPTOR: OnceLock<&'static dyn Interceptor> = OnceLock::new();

/// Controls the storage operations of every datanode in this process.
#[async_trait]
pub trait Interceptor: Send + Sync {
    /// Runs blocking work in place of tokio's blocking pool.
    async fn run(&self, job: Box<dyn FnOnce() + Send>);

    /// Called before each file operation. It may block.
    ///
    /// # Errors
    /// The operation fails with this error and is not attempted.
    fn before(&self, operation: &'static str, path: &Path) -> Result<()>;
}

/// Installs an interceptor for the rest of the process. Later calls have no effect.
pub fn install(interceptor: &'static dyn Interceptor) {
    INTERCEPTOR.get_or_init(|| interceptor);
}

pub(crate) fn is_installed() -> bool {
    INTERCEPTOR.get().is_some()
}

pub(crate) fn before(operation: &'static str, path: &Path) -> Result<()> {
    INTERCEPTOR.get().map_or(Ok(()), |interceptor| interceptor.before(operation, path))
}

pub(crate) async fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    let Some(interceptor) = INTERCEPTOR.get() else {
        return tokio::task::spawn_blocking(work).await.map_err(Error::other);
    };
    let (sender, result) = tokio::sync::oneshot::channel();
    interceptor.run(Box::new(move || drop(sender.send(work())))).await;
    result.await.map_err(Error::other)
}
