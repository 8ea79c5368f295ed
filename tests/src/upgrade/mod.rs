//! What `make test-upgrade` is made of: clusters of the programs of two versions, and rolling restarts under load. The same
//! rolling restarts, of one version, are a test of every day (`tests/tests/rolling.rs`).
//!
//! Nothing here is asserted of times. What fails: a region that is read-only while it need not be, a region that moves, an
//! admin call that fails with the client's own retries, an acknowledged put that is lost, a store that does not fit together.

pub mod accounts;
pub mod bucket;
pub mod calls;
pub mod keep;
pub mod load;
pub mod mixed;
pub mod ranges;
pub mod rolling;
pub mod run;
pub mod sidecars;
pub mod stored;
pub mod user;
