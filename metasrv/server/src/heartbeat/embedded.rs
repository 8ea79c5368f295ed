//! The heartbeat handlers that an embedder adds. The crate `metasrv` exports the public types here as a supported API.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use metasrv_core::id::{NodeKey, Role, Term};
use metasrv_proto::meta::{self, HeartbeatRequest};

use super::handlers::{self, Context, HandleControl, HeartbeatAccumulator, HeartbeatHandler};

/// Number of characters kept of a handler's error. The error reaches the node in an HTTP/2 header.
const MAX_ERROR_CHARS: usize = 512;

/// The error of a handler. Any error converts into it with `?`, and a string with `into`.
pub type HandlerError = Box<dyn std::error::Error + Send + Sync>;

/// One heartbeat of a datanode, frontend or flownode that the leader has admitted.
#[derive(Debug)]
#[non_exhaustive]
pub struct Heartbeat<'a> {
    node: NodeKey,
    term: Term,
    request: &'a HeartbeatRequest,
}

impl Heartbeat<'_> {
    /// Returns the role of the sender.
    pub fn role(&self) -> meta::Role {
        match self.node.role {
            Role::Datanode => meta::Role::Datanode,
            Role::Frontend => meta::Role::Frontend,
            Role::Flownode => meta::Role::Flownode,
        }
    }

    /// Returns the id of the sender's cluster, which is usually 0.
    pub fn cluster_id(&self) -> u64 {
        self.node.cluster.0
    }

    /// Returns the id of the sender, as `metactl node list` shows it.
    pub fn node_id(&self) -> u64 {
        self.node.id.0
    }

    /// Returns the term of the leader that runs the handler. Each new leader has a higher one.
    pub fn term(&self) -> u64 {
        self.term.0
    }

    /// Returns the value that the sender has put into `extensions` under this name.
    pub fn extension(&self, name: &str) -> Option<&[u8]> {
        self.request.extensions.get(name).map(Vec::as_slice)
    }

    /// Returns the request as it was received. Its `region_stats` may list only the regions that have changed.
    pub fn request(&self) -> &HeartbeatRequest {
        self.request
    }
}

type HandlerFn = dyn Fn(&Heartbeat<'_>) -> Result<(), HandlerError> + Send + Sync;

/// An embedder's function as a step of the handler chain.
#[derive(Clone)]
pub struct EmbeddedHandler {
    name: &'static str,
    function: Arc<HandlerFn>,
}

impl EmbeddedHandler {
    /// Creates a handler whose failures are reported under `name`.
    pub fn new(
        name: &'static str,
        function: impl Fn(&Heartbeat<'_>) -> Result<(), HandlerError> + Send + Sync + 'static,
    ) -> EmbeddedHandler {
        EmbeddedHandler { name, function: Arc::new(function) }
    }
}

impl HeartbeatHandler for EmbeddedHandler {
    fn name(&self) -> &'static str {
        self.name
    }

    fn is_acceptable(&self, _: Role) -> bool {
        true
    }

    fn handle(
        &self,
        request: &HeartbeatRequest,
        context: &Context,
        _: &mut HeartbeatAccumulator,
    ) -> Result<HandleControl, handlers::HandlerError> {
        // A bare handshake or the reply to an instruction is no heartbeat.
        let is_heartbeat = request.peer.is_some() && request.mailbox_message.is_none();
        let Some(leader) = context.leader.filter(|_| is_heartbeat) else {
            return Ok(HandleControl::Continue);
        };
        let heartbeat = Heartbeat { node: context.node, term: leader.leadership().term(), request };
        // The function reaches no state of the leader, and no lock is held, so a panic leaves nothing half changed.
        let call = || (self.function)(&heartbeat).map_err(|error| error.to_string());
        let why = match catch_unwind(AssertUnwindSafe(call)) {
            Ok(Ok(())) => return Ok(HandleControl::Continue),
            Ok(Err(why)) => why,
            Err(panic) => {
                let text = panic.downcast_ref::<String>().map(String::as_str);
                format!(
                    "panicked: {}",
                    text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("no message")
                )
            }
        };
        Err(handlers::HandlerError { handler: self.name, why: why.chars().take(MAX_ERROR_CHARS).collect() })
    }
}
