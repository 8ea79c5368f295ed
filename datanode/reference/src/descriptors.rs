//! Divides the process's file descriptors between regions, connections and storage operations, so that none of them
//! can starve the others.

use std::os::fd::RawFd;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Descriptors that are kept for storage operations, the log and metasrv: three for each thread that does I/O.
const RESERVED: u64 = 128;

/// One in this many descriptors is kept for the connections of clients.
const CONNECTION_SHARE: u64 = 8;

/// A limit of regions from which metasrv is not told about it, because memory runs out first.
const UNREPORTED_REGIONS: usize = 10_000;

/// The limit of open files of this process.
#[derive(Clone, Copy, Debug)]
pub struct Descriptors(u64);

impl Descriptors {
    /// Raises the soft limit to the hard limit, and grows the descriptor table.
    ///
    /// Linux doubles the table when it is full. In a multithreaded process that stalls every `open` for tens of
    /// milliseconds, just when new regions arrive.
    pub fn acquire() -> Descriptors {
        let maximum = getrlimit(Resource::Nofile).maximum;
        // On failure, the lower limit applies.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
        let allowed = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        // On failure, the kernel grows the table on demand instead.
        let last = i32::from(u16::try_from(allowed).unwrap_or(u16::MAX)) - 1;
        let _ = rustix::io::fcntl_dupfd_cloexec(std::io::stderr(), last);
        Descriptors(allowed)
    }

    fn unreserved(self) -> u64 {
        self.0 - RESERVED.min(self.0 / 2)
    }

    /// Returns the highest descriptor that a connection may have.
    pub fn highest_connection(self) -> RawFd {
        RawFd::try_from(self.unreserved()).unwrap_or(RawFd::MAX)
    }

    /// Returns the number of regions that can be written in a directory, where each keeps one file open.
    pub fn max_regions(self) -> usize {
        usize::try_from(self.unreserved() - self.0 / CONNECTION_SHARE).unwrap_or(usize::MAX)
    }

    /// Returns the limit of regions to report for a directory. `configured` is `--max-regions`, where 0 means none.
    pub fn reported_limit(self, configured: u32) -> u32 {
        let own = self.max_regions();
        let Ok(limit) = u32::try_from(own) else { return configured };
        if (configured == 0 && own >= UNREPORTED_REGIONS) || (1..=limit).contains(&configured) {
            return configured;
        }
        tracing::warn!(
            open_files = self.0,
            "the limit of open files allows only {limit} regions. Raise it with `ulimit -Hn` or LimitNOFILE"
        );
        limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lower_of_the_two_limits_is_reported() {
        let reported = |open_files, configured| Descriptors(open_files).reported_limit(configured);
        assert_eq!([reported(1_024, 0), reported(1_024, 10), reported(1_024, 900)], [768, 10, 768]);
        assert_eq!([reported(65_536, 0), reported(65_536, 60_000), reported(u64::MAX, 0)], [0, 57_216, 0]);
        assert_eq!((reported(64, 0), Descriptors(1_024).highest_connection()), (24, 896));
    }
}
