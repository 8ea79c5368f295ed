//! The harness for regions on a bucket.

pub mod bench;
pub mod client;
pub mod proxy;
pub mod s3;
