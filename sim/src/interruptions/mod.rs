//! Interrupts a split, a merge, a migration and a recovery before every storage operation, then checks every key.
//!
//! A case runs the real leader, the real snapshot code, the real SDK and a real storage in virtual time. A counting run lists the
//! storage operations of each change. Every operation is then combined with every [`case::Fault`]. Each case runs in its own
//! process and in its own empty directory, so it repeats exactly.
//!
//! To test another storage, implement [`Storage`] and call [`main`] from a program, as `src/bin/interruptions.rs` does.

pub mod case;
mod checks;
mod cluster;
mod gate;
mod history;
pub mod mutations;
mod node;
mod object;
mod operator;
mod process;
mod recovery;
mod reference;
mod runner;
mod scenario;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use async_trait::async_trait;
use datanode::{MetaClient, RegionAliveKeeper, RegionServer};
use metasrv_proto::admin::key_value_server::KeyValue;

pub use gate::Gate;
pub use object::Object;
pub use reference::Reference;
pub use runner::main;

/// A storage under test. All datanodes of a case share its data.
#[async_trait(?Send)]
pub trait Storage: Send + Sync + 'static {
    /// Starts the storage side of one process of datanode `node`. Called again when that datanode restarts.
    ///
    /// The working directory is empty when a case begins. Every storage operation must pass through `gate`: asynchronous code calls
    /// [`Gate::before`], and blocking code runs in [`Gate::run_blocking`] and calls [`Gate::before_blocking`].
    ///
    /// # Errors
    /// The storage cannot be opened, which fails the case.
    async fn start(&self, node: u64, client: MetaClient, gate: Gate) -> std::io::Result<Datanode>;
}

/// Builds the service that clients call, once the SDK has created the keeper.
pub type ServiceFactory = Box<dyn FnOnce(Arc<RegionAliveKeeper>) -> Arc<dyn KeyValue>>;

/// The parts of a datanode process that a [`Storage`] provides.
#[non_exhaustive]
pub struct Datanode {
    /// The regions, for the SDK.
    pub regions: Arc<dyn RegionServer>,
    /// The test calls `put`, and `get` without a maximum age. A put that fails with `FAILED_PRECONDITION` must not be stored.
    pub service: ServiceFactory,
}

impl Datanode {
    /// Combines the two parts.
    pub fn new(regions: Arc<dyn RegionServer>, service: ServiceFactory) -> Datanode {
        Datanode { regions, service }
    }
}
