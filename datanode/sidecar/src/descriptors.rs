//! [`Descriptors`]: divides a sidecar's file descriptors between streams, other connections and a reserve.

use std::os::fd::RawFd;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Maximum number of streams. Each needs one of the 28,000 local ports that Linux has for one destination.
const MAX_STREAMS: u64 = 20_000;

/// The limit of descriptors that the sidecar and its application get, if the hard limit allows it.
const WANTED_DESCRIPTORS: u64 = 65_536;

/// Number of descriptors that streams leave to requests, hooks and heartbeats, up to half of all.
const RESERVE: u64 = 4_096;

/// The division of a process's file descriptors.
#[derive(Clone, Copy)]
pub(crate) struct Descriptors {
    /// Maximum number of streams. Each takes two descriptors.
    pub streams: usize,
    /// Highest descriptor of a client's connection. The kernel assigns the lowest free one.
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
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let reserve = RESERVE.min(limit / 2);
        Descriptors {
            streams: usize::try_from(MAX_STREAMS.min((limit - reserve) / 2)).unwrap_or(usize::MAX),
            highest: RawFd::try_from(limit - reserve / 4).unwrap_or(RawFd::MAX),
        }
    }
}
