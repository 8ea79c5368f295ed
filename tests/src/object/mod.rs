//! The harness for regions on a bucket.

pub mod client;
pub mod gateway;
pub mod ledger;
pub mod s3;
pub mod setup;
