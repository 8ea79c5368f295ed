//! The harness for regions on a bucket.
//!
//! | file | job |
//! | --- | --- |
//! | `s3.rs` | a real S3 server, and one that ignores conditional writes |
//! | `proxy.rs` | adds latency to each request, and counts requests |
//! | `client.rs` | a client of one keyspace, and writers that remember what was acknowledged |
//! | `bench.rs` | `make bench ARGS="--only object"` |

pub mod bench;
pub mod client;
pub mod proxy;
pub mod s3;
