//! The addresses at which a client looks for replicas: the configured ones, and those that it has learned.
//!
//! A client follows redirects, so it keeps working while its configured replicas are replaced one by one. Without the
//! learned addresses, the first lost connection after that would strand it.
//!
//! A node keeps only the leader and the successor that it last named. Another cluster may get the address of a replica that has left.

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep};

use crate::client::MetaClient;

/// Interval at which the configured addresses are compared with those of the leader and its successor.
const COMPARE_INTERVAL: Duration = Duration::from_secs(1);

/// Mean time between two queries of the configured addresses: while they are dead, while they work, and while the replicas are
/// busy.
const QUERY_INTERVALS: [Duration; 3] =
    [Duration::from_secs(5), Duration::from_secs(30), Duration::from_secs(600)];

/// Maximum number of learned addresses. Each dead one can delay a search, and the newest two are the leader and its successor.
const MAX_LEARNED: usize = 4;

/// The addresses that replicas have named, and that are not configured.
#[derive(Default)]
pub(crate) struct LearnedReplicas {
    /// The most recently named address is first.
    addresses: VecDeque<String>,
}

impl LearnedReplicas {
    /// Records that a replica has named `addr` as the leader or as its successor.
    pub(crate) fn record(&mut self, addr: &str, configured: &[String]) {
        if !configured.iter().any(|peer| peer == addr) {
            self.addresses.retain(|known| known != addr);
            self.addresses.push_front(addr.to_owned());
            self.addresses.truncate(MAX_LEARNED);
        }
    }

    /// Returns the configured addresses in their order, followed by the learned ones.
    pub(crate) fn after(&self, configured: &[String]) -> Vec<String> {
        configured.iter().chain(&self.addresses).cloned().collect()
    }
}

impl MetaClient {
    /// Calls `report` with whether a configured address leads to a replica, so that a restarted process would find the leader.
    /// Never returns.
    ///
    /// An address can be a name or a load balancer, so only a query can tell. None is sent while the leader or its successor
    /// has a configured address.
    #[doc(hidden)]
    pub async fn watch_configured_addresses(&self, report: impl Fn(bool)) {
        let (mut known, mut queried_at, mut works, mut jitter) = (Vec::new(), Instant::now(), true, 1.0);
        loop {
            sleep(COMPARE_INTERVAL).await;
            let Some(leader) = self.leader() else { continue };
            let named: Vec<String> = [leader.addr].into_iter().chain(self.standby()).collect();
            let has_changed = std::mem::replace(&mut known, named.clone()) != named;
            if named.iter().any(|addr| self.peers().contains(addr)) {
                (works, queried_at) = (true, Instant::now());
            } else {
                let ([dead, working, busy], is_busy) = (QUERY_INTERVALS, self.lag().is_busy());
                let interval = if is_busy {
                    busy
                } else if works {
                    working
                } else {
                    dead
                };
                if has_changed {
                    jitter = rand::random_range(0.5..1.5);
                }
                if (has_changed && !is_busy) || queried_at.elapsed() >= interval.mul_f64(jitter) {
                    (works, queried_at) = (self.has_configured_replica().await, Instant::now());
                }
            }
            report(works);
        }
    }

    async fn has_configured_replica(&self) -> bool {
        // Each query has a head start, so that a working address usually costs one connection.
        let query = async |(at, peer): (u32, &String)| {
            sleep(self.config().stagger * at).await;
            self.has_replica_at(peer).await
        };
        let queries: FuturesUnordered<_> = (0..).zip(self.peers()).map(query).collect();
        queries.any(std::future::ready).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tries every series of six names out of seven, of which two are configured.
    #[test]
    fn the_list_has_the_configured_and_the_latest_addresses_once() {
        let names = ["a", "b", "c", "d", "e", "f", "g"].map(str::to_owned);
        let configured = &names[..2];
        for series in 0..names.len().pow(6) {
            let named: Vec<&String> =
                (0..6).map(|at| &names[series / names.len().pow(at) % names.len()]).collect();
            let mut learned = LearnedReplicas::default();
            named.iter().for_each(|addr| learned.record(addr, configured));
            let mut expected = configured.to_vec();
            for addr in named.into_iter().rev() {
                if !expected.contains(addr) && expected.len() < configured.len() + MAX_LEARNED {
                    expected.push(addr.clone());
                }
            }
            assert_eq!(learned.after(configured), expected);
        }
    }
}
