//! [`Descriptors`]: divides a sidecar's file descriptors between its clients, its connections for them, and its own needs.

use std::os::fd::RawFd;

use datanode::internal::Allowance;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Maximum number of streams. Each needs one of the 28,000 local ports that Linux has for one destination.
const MAX_STREAMS: usize = 22_000;

/// Maximum number of running and waiting requests.
const MAX_REQUESTS: usize = 1_024;

/// The limit of descriptors that the sidecar and its application get, if the hard limit allows it.
const WANTED_DESCRIPTORS: u64 = 65_536;

/// Number of descriptors that streams leave to everything else, up to half of all.
const RESERVE: usize = 4_096;

/// The division of a process's file descriptors.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Descriptors {
    /// The slots of streams and of requests. Each slot has one descriptor for a connection to the application or the owner.
    pub streams: usize,
    pub requests: usize,
    /// Number of accepted connections on all ports for requests, on the public one, and on the port for probes.
    pub connections: usize,
    pub public_connections: usize,
    pub status_connections: usize,
    /// Highest descriptor that serves a client. The kernel assigns the lowest free one.
    pub highest: RawFd,
}

impl Descriptors {
    /// Raises the limit of this process. Call it before the application starts, which needs a descriptor for each stream too.
    pub fn raise() -> Descriptors {
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        let wanted = maximum.unwrap_or(u64::MAX).min(WANTED_DESCRIPTORS);
        if current.is_some_and(|current| current < wanted) {
            // A failure keeps the limit.
            let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum });
        }
        let limit = getrlimit(Resource::Nofile).current.and_then(|limit| RawFd::try_from(limit).ok());
        Descriptors::divide(limit.unwrap_or(RawFd::MAX).unsigned_abs() as usize)
    }

    /// Returns the limits for the connections that the sidecar opens for its clients.
    pub fn allowance(&self) -> Allowance {
        Allowance { idle: (self.requests / 4).max(1), highest: self.highest }
    }

    fn divide(limit: usize) -> Descriptors {
        let reserve = RESERVE.min(limit / 2);
        // The hooks, the heartbeats, the probes, and the connections in refusal.
        let own = reserve / 4;
        let (streams, requests) = (MAX_STREAMS.min((limit - reserve) / 2), MAX_REQUESTS.min(limit / 8));
        let connections = limit - own - streams - requests;
        Descriptors {
            streams,
            requests,
            connections,
            public_connections: connections - (connections / 4).min(MAX_REQUESTS),
            status_connections: (own / 8).max(4),
            highest: RawFd::try_from(limit - own * 3 / 4).unwrap_or(RawFd::MAX),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_limit_leaves_room_for_idle_connections_and_for_peers() {
        for limit in (128..70_000).step_by(64).chain([1 << 20, 1 << 30]) {
            let it = Descriptors::divide(limit);
            let slots = it.streams + it.requests;
            assert!(slots <= it.public_connections && it.public_connections < it.connections, "{it:?}");
            assert!(slots + it.connections < it.highest as usize && (it.highest as usize) < limit, "{it:?}");
        }
    }
}
