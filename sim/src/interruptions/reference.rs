//! Plugs the reference datanode's files into the interruption test.

use std::io::Result;
use std::path::Path;
use std::sync::OnceLock;

use async_trait::async_trait;
use datanode::MetaClient;
use datanode_reference::interception::{Embedded, Interceptor, install};

use super::{Datanode, Gate, Storage};

/// The storage of `datanode run --shared`.
#[derive(Clone, Copy, Debug)]
pub struct Reference;

#[async_trait(?Send)]
impl Storage for Reference {
    async fn start(&self, node: u64, client: MetaClient, gate: Gate) -> Result<Datanode> {
        // A process runs one case, so all calls pass the same gate.
        static GATE: OnceLock<Gate> = OnceLock::new();
        install(GATE.get_or_init(|| gate));
        // Relative paths keep error messages, and so the bytes on the network, equal from run to run.
        let data = format!("data-{node}");
        let embedded = Embedded::open(node, Path::new(&data), Path::new("shared"), client)?;
        Ok(Datanode::new(embedded.region_server(), Box::new(move |keeper| embedded.key_value(keeper))))
    }
}

#[async_trait]
impl Interceptor for Gate {
    async fn run(&self, job: Box<dyn FnOnce() + Send>) {
        self.run_blocking(job).await;
    }

    fn before(&self, operation: &'static str, path: &Path) -> Result<()> {
        self.before_blocking(format_args!("{operation} {}", path.display()))
    }
}
