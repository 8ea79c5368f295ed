//! What `make test-compose` is made of: the cluster of deploy/compose, run by a real Docker engine.
//!
//! The images are those of deploy/docker/offline.sh, the file is the one that users get, and what is asked comes from
//! outside, through the ports that are published on 127.0.0.1. Everything bears the name of one project, and only what
//! bears it is ended and removed.
//!
//! The commands that start, change and remove a cluster come from docs/deploy/containers.md and docs/deploy/key-value-store.md.
//! [`manual`] finds them by phrases, so a reworded table row can fail the test.

pub mod bucket;
pub mod engine;
pub mod manual;
pub mod project;
pub mod run;
pub mod world;
