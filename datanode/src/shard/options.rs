//! The limits of a [`Node`](super::Node).

use std::time::Duration;

use super::error::{Error, Result};
use crate::NodeInfo;

/// Longest accepted time limit. It keeps deadlines from overflowing.
const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Options for [`Node::start_with`](super::Node::start_with). Start from `NodeOptions::default()`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NodeOptions {
    /// Time limit of a read. A write has this limit three times: for its wait in the region's queue, for beginning
    /// its transaction, and for its work. A write that would queue for over half of it is refused at once.
    /// Default: 3 s.
    pub request_timeout: Duration,
    /// Time limit of a commit. A commit that exceeds it has an unknown outcome. Default: 3 s.
    pub commit_timeout: Duration,
    /// Time limit of [`Shard::load`](super::Shard::load). Default: 5 minutes.
    pub load_timeout: Duration,
    /// Time limit for forwarding a request, including all retries. Should exceed the duration of a failover.
    /// Default: 15 s.
    pub forward_timeout: Duration,
    /// Time to wait for metasrv's first response at startup. Default: 30 s.
    pub start_timeout: Duration,
    /// Time limit for moving the regions away during a graceful shutdown. Default: 25 s.
    pub stop_timeout: Duration,
    /// Time for which a stopping node keeps serving after its regions have left. Other nodes learn the new routes
    /// meanwhile, and a load balancer can notice that the node is not ready. Default: 250 ms.
    pub linger: Duration,
    /// Maximum number of running and waiting writes per region. Further writes fail with [`Error::Retry`].
    /// Default: 1,024.
    pub max_queued_writes: usize,
    /// Time between probes of the store, and between its [checks](super::Store::storage_check) while they
    /// pass. A node that cannot use the store loses its regions. The [serials](super::Store::serials) of idle
    /// regions are compared at this interval too. `None` switches all three off. Default: 1 s.
    pub probe_interval: Option<Duration>,
    /// Interval at which a follower reads the change log, from 10 ms to 10 minutes. Default: 1 s.
    pub follow_interval: Duration,
    /// The node's version, and its zone, host, weight and limit of regions for placement. Set `port_has_tls` if
    /// your server expects the cluster's mutual TLS, so that `http::forward` on other nodes uses it.
    pub info: NodeInfo,
}

impl Default for NodeOptions {
    fn default() -> NodeOptions {
        NodeOptions {
            request_timeout: Duration::from_secs(3),
            commit_timeout: Duration::from_secs(3),
            load_timeout: Duration::from_secs(300),
            forward_timeout: Duration::from_secs(15),
            start_timeout: Duration::from_secs(30),
            stop_timeout: Duration::from_secs(25),
            linger: Duration::from_millis(250),
            max_queued_writes: 1_024,
            probe_interval: Some(Duration::from_secs(1)),
            follow_interval: Duration::from_secs(1),
            info: NodeInfo::default(),
        }
    }
}

impl NodeOptions {
    /// Limits the number of regions that metasrv places on this node. 0, the default, means no limit. This
    /// method sets `info.max_regions`, so call it after assigning `info`.
    #[must_use]
    pub fn with_max_regions(mut self, max_regions: u32) -> NodeOptions {
        self.info.max_regions = max_regions;
        self
    }

    pub(super) fn validate(&self) -> Result<()> {
        let durations = [
            ("request_timeout", self.request_timeout),
            ("commit_timeout", self.commit_timeout),
            ("load_timeout", self.load_timeout),
            ("forward_timeout", self.forward_timeout),
            ("start_timeout", self.start_timeout),
            ("stop_timeout", self.stop_timeout),
            ("linger", self.linger),
            ("probe_interval", self.probe_interval.unwrap_or(MAX_TIMEOUT)),
        ];
        if let Some((name, value)) = durations.iter().find(|(_, it)| it.is_zero() || *it > MAX_TIMEOUT) {
            return Err(Error::Failed(format!(
                "{name} must be greater than zero and at most a day, not {value:?}"
            )));
        }
        if !(Duration::from_millis(10)..=Duration::from_secs(600)).contains(&self.follow_interval) {
            return Err(Error::failed("follow_interval must be between 10 ms and 10 minutes"));
        }
        if !(1..=1 << 24).contains(&self.max_queued_writes) {
            return Err(Error::failed("max_queued_writes must be between 1 and 16,777,216"));
        }
        Ok(())
    }
}
