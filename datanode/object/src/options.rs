//! The settings of [`ObjectRegions`](crate::ObjectRegions).

use std::time::{Duration, SystemTime};

use datanode::fencing::Pauses;
use tokio::runtime::Handle;

use crate::error::Error;

/// The settings of one datanode. Start from [`Options::default`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// The average time between two log writes of a busy region, which bounds the bill. A quiet region and a full batch do not wait.
    /// Default: 100 ms.
    pub commit_interval: Duration,
    /// The average number of log writes a second, over all regions. Regions wait for it only while the datanode is above it, and for
    /// at most 500 ms. Set `commit_interval` to zero with it, so that a lone writer never waits. Default: `None`.
    pub commit_budget: Option<u32>,
    /// The size of the block cache that all regions share. Default: 256 MiB.
    pub cache_bytes: u64,
    /// The limit for written data in memory, over all regions. Default: 256 MiB.
    pub write_buffer_bytes: u64,
    /// The time for which replaced objects stay in the bucket. Use the same value on all datanodes. Default: 15 minutes.
    pub gc_delay: Duration,
    /// The time limit of a read or write. Default: 5 s.
    pub request_timeout: Duration,
    /// The time between two updates of a follower's part of the cache, from 10 ms to 10 minutes. Each costs at least two requests.
    /// Default: 30 s.
    pub follow_interval: Duration,
    /// The number of regions that the SDK opens at the same time. Default: 64.
    pub concurrent_opens: usize,
    /// The id of this datanode, which names the object that its storage checks write. By default each process picks one of 256 names
    /// at random.
    pub node_id: Option<u64>,
    /// The runtime for the engine. By default the storage starts its own, with threads of lower priority, so that a compaction cannot
    /// delay heartbeats. Tests on a paused clock pass [`Handle::current`].
    pub runtime: Option<Handle>,
    /// Sets the engine's clock at the start, for simulations. By default it is the machine's clock, or the bucket's if they disagree.
    pub start_time: Option<SystemTime>,
    /// The points at which [`datanode::fencing::test`] holds requests.
    pub pauses: Pauses,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            commit_interval: Duration::from_millis(100),
            commit_budget: None,
            cache_bytes: 256 << 20,
            write_buffer_bytes: 256 << 20,
            gc_delay: Duration::from_secs(15 * 60),
            request_timeout: Duration::from_secs(5),
            follow_interval: Duration::from_secs(30),
            concurrent_opens: 64,
            node_id: None,
            runtime: None,
            start_time: None,
            pauses: Pauses::default(),
        }
    }
}

impl Options {
    /// The longest `commit_interval`. A migration waits one second for running writes.
    pub const MAX_COMMIT_INTERVAL: Duration = Duration::from_millis(500);

    /// The smallest `write_buffer_bytes`. Half of it must hold the largest write.
    pub const MIN_WRITE_BUFFER_BYTES: u64 = 16 << 20;

    /// The valid values of `gc_delay`.
    pub const GC_DELAYS: std::ops::RangeInclusive<Duration> =
        Duration::from_secs(3)..=Duration::from_secs(7 * 24 * 3_600);

    /// Returns the limit for the entries of the cache. The cache counts only the bytes of a block, which the allocator rounds up by as
    /// much as a quarter.
    pub(crate) fn cache_capacity(&self) -> u64 {
        self.cache_bytes / 5 * 4
    }

    pub(crate) fn validate(&self) -> Result<(), Error> {
        let rules = [
            (self.commit_interval <= Self::MAX_COMMIT_INTERVAL, "commit_interval must be at most 500 ms"),
            (
                self.write_buffer_bytes >= Self::MIN_WRITE_BUFFER_BYTES,
                "write_buffer_bytes must be at least 16 MiB",
            ),
            (self.commit_budget != Some(0), "commit_budget must be at least 1"),
            (Self::GC_DELAYS.contains(&self.gc_delay), "gc_delay must be between 3 s and 7 days"),
            (self.request_timeout > self.commit_interval, "request_timeout must exceed commit_interval"),
            (self.request_timeout <= Duration::from_secs(3_600), "request_timeout must be at most an hour"),
            (
                (Duration::from_millis(10)..=Duration::from_secs(600)).contains(&self.follow_interval),
                "follow_interval must be between 10 ms and 10 minutes",
            ),
            (self.concurrent_opens > 0, "concurrent_opens must be at least 1"),
        ];
        match rules.iter().find(|(holds, _)| !holds) {
            Some((_, rule)) => Err(Error::Invalid((*rule).to_owned())),
            None => Ok(()),
        }
    }
}
