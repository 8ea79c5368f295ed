//! Executes metasrv's instructions, such as opening, closing or handing over a region, and queues the replies.
//!
//! This layer may import `lease`, but not `heartbeat`.

pub(crate) mod action;
pub(crate) mod executor;
pub(crate) mod follower_limits;
pub(crate) mod mailbox;
pub(crate) mod queries;
pub(crate) mod queue;
pub(crate) mod region_work;
mod split_key;
