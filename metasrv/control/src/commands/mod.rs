//! Commands of operators and of the server, executed by the control loop.
//!
//! A command is a type that implements [`Command`], usually the gRPC request itself. The loop checks it
//! against its state and refuses it with a reason if a safety check fails. Writes go to the store on a
//! background task, and the reply is sent when their outcome is certain.

mod background;
mod balance;
pub(crate) mod diagnosis;
mod failover;
mod followers;
mod keyspace;
mod loss;
mod node;
mod procedure;
pub(crate) mod queue;
mod region;
#[cfg(test)]
mod tests;

pub use failover::{Assess, GetFailoverVerdict};
pub use node::ListScheduling;
pub use queue::{Command, ControlHandle};
