//! Runs the program `metasrv` with further heartbeat handlers.
//!
//! ```no_run
//! use metasrv::embed::Server;
//!
//! fn main() -> std::process::ExitCode {
//!     let server = Server::new().with_handler("RequireRack", |heartbeat| match heartbeat.extension("rack") {
//!         Some(b"") => Err("the name of the rack is empty".into()),
//!         _ => Ok(()),
//!     });
//!     server.run()
//! }
//! ```

use std::process::ExitCode;

pub use metasrv_proto::meta::{HeartbeatRequest, Role};
use metasrv_server::heartbeat::embedded::EmbeddedHandler;
pub use metasrv_server::heartbeat::embedded::{HandlerError, Heartbeat};

/// The program `metasrv`, with all its commands, flags and signals.
#[derive(Default)]
#[must_use]
#[non_exhaustive]
pub struct Server {
    handlers: Vec<EmbeddedHandler>,
}

impl Server {
    /// Creates a server with only the built-in handlers.
    pub fn new() -> Server {
        Server::default()
    }

    /// Adds a handler, which the leader calls for each heartbeat before it records the heartbeat and renews leases.
    /// Handlers run in the order in which they were added.
    ///
    /// A handler runs on the threads that serve all heartbeats, for several nodes at once. It must not block: pass slow
    /// work to another thread through a bounded channel.
    ///
    /// An error or a panic closes only the sender's stream, and is logged with `name`. The sender gets no lease for that
    /// heartbeat, and reconnects.
    pub fn with_handler(
        mut self,
        name: &'static str,
        handler: impl Fn(&Heartbeat<'_>) -> Result<(), HandlerError> + Send + Sync + 'static,
    ) -> Server {
        self.handlers.push(EmbeddedHandler::new(name, handler));
        self
    }

    /// Parses the command line, runs the command, and returns its exit code.
    ///
    /// Call this from `main`, outside any Tokio runtime. `serve` starts its own runtime, and installs the global
    /// `tracing` subscriber.
    pub fn run(self) -> ExitCode {
        crate::command::run(self.handlers)
    }
}
