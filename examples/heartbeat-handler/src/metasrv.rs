//! The program `metasrv`, with a handler that logs the queue depth of each datanode.

use metasrv::embed::{HandlerError, Heartbeat, Server};

fn log_depth(heartbeat: &Heartbeat) -> Result<(), HandlerError> {
    if let Some(value) = heartbeat.extension("queue-depth") {
        let depth: u64 = str::from_utf8(value)?.parse()?;
        tracing::info!(node = heartbeat.node_id(), term = heartbeat.term(), depth, "queue depth");
    }
    Ok(())
}

fn main() -> std::process::ExitCode {
    Server::new().with_handler("QueueDepth", log_depth).run()
}
