//! The load of a node and its regions, for sharding, balancing and display.

use std::time::Duration;

use metasrv_core::id::{Incarnation, RegionId};
use metasrv_core::node_regions::NodeRegions;
use metasrv_core::stats::{Batch, EpochCache, NodeStat, Verdict};
use metasrv_core::time::BootTime;
use metasrv_proto::meta::RegionStat;
use metasrv_store::schema::region::Region;

use super::loads::busiest::{BusiestRegions, RequestRates};
use super::loads::hot_key_cache::SharedHotKeyCache;
use super::loads::{NodeLoads, RegionLoadSample};
use super::sparse::Sparse;
use super::throughput::Throughput;

/// Turns the statistics in a node's heartbeats into rates, and batches them for the store.
#[derive(Default)]
pub struct Load {
    throughput: Throughput,
    /// Samples that are waiting to be written to the store.
    stats: EpochCache,
    by_region: Box<NodeLoads>,
    busiest: Sparse<BusiestRegions>,
    hot_keys: Option<SharedHotKeyCache>,
}

impl Load {
    readers! {
        /// The total read and write rates, and the total size, of the node's regions.
        throughput: &Throughput,
        /// The load of the node's regions in keyspaces.
        by_region: &NodeLoads,
        /// The regions with the most reads and writes.
        busiest: &BusiestRegions,
        /// The recent replies about hot keys. `None` if the node's process cannot report hot keys.
        hot_keys: &Option<SharedHotKeyCache>,
    }

    /// Returns whether the next sample of `process` is stored with per-region data, and not only with totals.
    pub fn keeps_region_stats(&self, process: Incarnation) -> bool {
        self.stats.keeps_regions(process.epoch)
    }

    /// Returns the current load of a region. `None` if it belongs to no keyspace and is not among the busiest.
    pub(super) fn rates(&self, region: RegionId, routes: &NodeRegions<Region>) -> Option<RequestRates> {
        self.busiest.get(region).or_else(|| {
            routes.get(&region)?.range()?;
            // A datanode without the SDK may not report at once that a small load has ended.
            let is_idle = self.throughput.is_idle();
            Some(if is_idle { RequestRates::default() } else { self.by_region.get(region).rates() })
        })
    }

    /// Continues the samples that an earlier leader has stored for `process`. `seed` spreads the writes of a fleet.
    pub(super) fn inherit(&mut self, process: Incarnation, seed: u64) {
        self.stats = EpochCache::inherited(process.epoch, seed);
    }

    /// Records whether the node's process can report hot keys.
    pub(crate) fn declare_hot_keys(&mut self, is_able: bool) {
        if self.hot_keys.is_some() != is_able {
            self.hot_keys = is_able.then(Default::default);
        }
    }

    /// Records the total `units` and the listed `stats` of one heartbeat. `by_keyspace` is unset if there is no keyspace.
    pub(crate) fn record(
        &mut self,
        (units, stats): (i64, &[RegionStat]),
        routes: &NodeRegions<Region>,
        by_keyspace: bool,
        interval: Duration,
        now: BootTime,
    ) {
        let unsigned = |figure: i64| u64::try_from(figure).unwrap_or(0);
        if units > 0 || !self.busiest.is_empty() {
            let listed = stats.iter().map(|it| (RegionId(it.region_id), [it.rcus, it.wcus].map(unsigned)));
            self.busiest.record(unsigned(units), listed, interval, now);
            self.busiest.retain(routes.revision(), |region| routes.contains_key(region));
        }
        let of_keyspaces = stats.iter().filter_map(|stat| {
            let region = RegionId(stat.region_id);
            routes.get(&region)?.range()?;
            let [reads, writes, bytes] = [stat.rcus, stat.wcus, stat.approximate_bytes].map(unsigned);
            Some((region, RegionLoadSample { units: reads.saturating_add(writes), reads, bytes }))
        });
        if by_keyspace {
            self.by_region.record(unsigned(units), of_keyspaces, interval, now);
        }
    }

    /// Appends a sample of `process`, and passes a full batch to `store`. That returns `false` to keep the batch. Only
    /// the samples of the recorded process count for the rates.
    pub(crate) fn append_sample(
        &mut self,
        (process, is_recorded): (Incarnation, bool),
        stat: NodeStat,
        store: impl FnOnce(&Batch) -> bool,
    ) -> Verdict {
        if is_recorded {
            self.throughput.record(&stat);
        }
        let verdict = self.stats.offer(process.epoch, stat);
        if matches!(verdict, Verdict::Flush)
            && let Some(batch) = self.stats.drain().filter(|batch| !store(batch))
        {
            self.stats.restore(batch);
        }
        verdict
    }

    /// Forgets the load of the regions that have moved away.
    pub(super) fn prune(&mut self, routes: &NodeRegions<Region>) {
        self.by_region.retain(|region| routes.contains_key(region));
    }
}
