//! What `make test-upgrade` is made of: clusters of the programs of two versions, and rolling restarts under load. The same
//! rolling restarts, of one version, are a test of every day (`tests/tests/rolling.rs`).
//!
//! Nothing here is asserted of times. What fails: a region that is read-only while it need not be, a region that moves, an
//! admin call that fails with the client's own retries, an acknowledged put that is lost, a store that does not fit together.
//!
//! | file | what |
//! | --- | --- |
//! | `calls.rs` | admin calls by the client that tools use, counted |
//! | `load.rs` | heartbeats, puts and admin calls all the while, and what they met |
//! | `rolling.rs` | one replica, one member of etcd, one datanode after the other |
//! | `mixed.rs` | what a cluster of two versions has to be able to do |
//! | `keyspaces.rs` | keyspaces beside a version that does not know them |
//! | `ranges.rs` | splits and merges beside a version that has keyspaces |
//! | `user.rs` | a client that writes to keyspaces and checks every acknowledged put |
//! | `run.rs` | the command |
//! | `keep.rs` | writes what `tests/compat` keeps of a release |
//! | `stored/` | what the released version has stored, written by its own programs |
//! | `surface/` | what scripts and other programs rely on, as lists |
//! | `newer.rs` | tests that need what only this version does |

pub mod calls;
pub mod keep;
pub mod keyspaces;
pub mod load;
pub mod mixed;
pub mod newer;
pub mod ranges;
pub mod rolling;
pub mod run;
pub mod stored;
pub mod surface;
pub mod user;
