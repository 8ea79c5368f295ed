//! The wire protocol of metasrv, in two protobuf packages. [`meta`] is compatible with the public heartbeat
//! protocol of the GreptimeDB database, and [`metasrv`] is specific to metasrv.
//!
//! Depend on this crate only to call the gRPC API directly, as `docs/build/protocol.md` describes. Most programs use
//! `metasrv-client` or `datanode` instead.
//!
//! `src/generated/` is generated from `proto/**/*.proto` and checked in. `tests/generated.rs` checks that it
//! is current, and rewrites it when `UPDATE_GENERATED=1` is set.

mod bounds;
pub mod codec;
pub mod key;
pub mod key_text;
mod packed_range;
pub mod udp_renewal;
pub mod weight;

/// The package `greptime.v1.meta`: the heartbeat service, usable by any client that is generated from
/// GreptimeDB's public schema.
#[allow(missing_docs, clippy::all, clippy::too_many_lines)]
pub mod greptime {
    /// Version 1 of the GreptimeDB protocol.
    pub mod v1 {
        /// Messages, client and server of the heartbeat service.
        pub mod meta {
            include!("generated/greptime.v1.meta.rs");
        }
    }
}

/// The package `metasrv.v1`: instructions, stored records, the operator services and the reference datanode's
/// service.
#[allow(missing_docs, clippy::all, clippy::too_many_lines)]
pub mod metasrv {
    /// Version 1 of metasrv's own protocol.
    pub mod v1 {
        include!("generated/metasrv.v1.rs");
    }
}

pub use greptime::v1::meta;
pub use metasrv::v1 as admin;

/// The encoded `FileDescriptorSet` of all `.proto` files, for gRPC reflection.
pub const DESCRIPTOR: &[u8] = include_bytes!("generated/descriptor.bin");

/// The version of the public heartbeat protocol. No other version exists.
pub const PROTOCOL_VERSION: u64 = 1;

/// Error codes in [`meta::Error`]. Codes 1 and 2 come from the GreptimeDB protocol, and codes from 100 are
/// metasrv's extensions.
pub mod code {
    /// There are not enough datanodes to place a region.
    pub const NOT_ENOUGH_DATANODES: i32 = 1;
    /// This replica is not the leader. The response header may contain the leader's address.
    pub const NOT_LEADER: i32 = 2;
    /// A newer process with this node id is already registered. `known_node_epoch` has that process's node
    /// epoch.
    pub const STALE_INCARNATION: i32 = 100;
    /// A newer process with this node id has taken over the session of this one.
    pub const SUPERSEDED: i32 = 101;
    /// The sender belongs to another metasrv installation.
    pub const OTHER_INSTALLATION: i32 = 102;
    /// A component of this replica is stalled. Sent only in response to probes from replicas.
    pub const STANDS_STILL: i32 = 103;
}

/// The gRPC metadata key for the caller's name, which the event log records. An operator name in the client
/// certificate takes precedence.
pub const ACTOR_KEY: &str = "metasrv-actor";

/// Binary metadata key with the actor's name in UTF-8. Callers send it in addition to [`ACTOR_KEY`] if the name
/// is not ASCII, which that key cannot carry.
pub const ACTOR_UTF8_KEY: &str = "metasrv-actor-bin";

/// The gRPC metadata key for the interface through which the actor made a call. The only value is `console`.
pub const VIA_KEY: &str = "metasrv-via";
