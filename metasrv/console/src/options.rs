//! The configuration of a console, supplied by the program that serves it.

use serde_json::Value;
use tokio::sync::watch;

use super::access::Access;
use super::link::Replicas;

/// Configuration of a console.
pub struct Options {
    /// The replicas of the cluster to display.
    pub replicas: Replicas,
    /// The policy that decides who may read and who may make changes.
    pub access: Access,
    /// Host names accepted in the `Host` header, in addition to IP addresses and `localhost`.
    pub hosts: Vec<String>,
    /// The playground that serves this console, if any.
    pub playground: Option<Box<dyn Playground>>,
    /// Shutdown signal. Open event streams end when it becomes true.
    pub closed: watch::Receiver<bool>,
}

/// The state and actions that a playground adds to the console.
#[async_trait::async_trait]
pub trait Playground: Send + Sync {
    /// Returns the playground's processes, writer statistics and tour as a JSON object.
    fn state(&self) -> Value;

    /// Kills, starts, pauses or resumes a process. Returns a description of the result, or the reason for the
    /// failure.
    async fn act(&self, request: Value) -> Result<String, String>;
}
