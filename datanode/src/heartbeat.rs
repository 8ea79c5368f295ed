//! The connection to the metasrv leader: the heartbeat stream, UDP renewals, storage checks and graceful
//! shutdown.
//!
//! This is the highest of the three layers. It drives `lease` and `instructions`.

mod served;
mod session;
mod shared;
pub(crate) mod shutdown;
mod storage_checks;
pub(crate) mod storage_offers;
pub(crate) mod task;
mod testimony;
mod udp_renewal;
