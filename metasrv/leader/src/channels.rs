//! The queues on which the parts of the leader send requests to its two tasks: the control loop and the registrar.

mod control_loop;
mod registrar;

pub use control_loop::{
    ControlError, LeaderRequest, LoopHandle, MAX_TICK_GAP, NodeScheduling, QUEUE_CAPACITY, Reply, answer,
    call,
};
pub(crate) use registrar::{PendingProcess, RegistrarRequest};
