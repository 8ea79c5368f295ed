//! Interrupts a split, a merge and a migration before every storage operation, then checks every key.
//!
//! A case runs the real leader, the real snapshot code, the real SDK and a real storage in virtual time. A counting run lists the
//! storage operations of each change. Every operation is then combined with every [`case::Fault`]. Each case runs in its own
//! process and in its own empty directory, so it repeats exactly.
//!
//! To test another storage, implement [`Storage`] and call [`main`] from a program, as `src/bin/interruptions.rs` does.
//!
//! | file | job |
//! | --- | --- |
//! | `case.rs` | the changes, the faults and the names of cases |
//! | `scenario.rs` | the steps of one case |
//! | `checks.rs` | reads and writes of every key on every datanode |
//! | `history.rs` | decides whether a read or an acknowledged put is correct |
//! | `gate.rs` | counts, holds and fails storage operations |
//! | `cluster.rs` | the simulated machines and time |
//! | `node.rs` | a datanode process, and client calls to it |
//! | `operator.rs` | operator commands, including snapshot and restore |
//! | `process.rs` | runs one case in this process |
//! | `runner.rs` | the command line; runs many cases in child processes |
//! | `mutations.rs` | the rules whose removal the test must detect |
//! | `object.rs` | regions on a bucket in memory as a [`Storage`] |
//! | `reference.rs` | the reference datanode's storage as a [`Storage`] |
//! | `tests.rs` | an orderly stop on a slow bucket, on the same simulated machines |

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
