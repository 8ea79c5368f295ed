//! Caches a datanode's heartbeat statistics until they are written to the store in a batch.
//!
//! `node_epoch` distinguishes the processes of a datanode. A higher epoch discards the older process's
//! statistics and is flushed at once, so that readers soon see the new process. A lower epoch is ignored. An
//! equal epoch appends, and the cache is flushed when a batch is full.
//!
//! A batch keeps per-region statistics only for its last heartbeat, and totals for the earlier ones. Keeping
//! all of them would multiply the leader's memory use, and write as many bytes to the store every second.
//! Partial reports name only the few regions that changed. They keep each region until a later heartbeat of
//! the batch lists it again.

use crate::id::{Epoch, RegionId};

/// The statistics that a datanode reported in one heartbeat.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct NodeStat {
    /// Wall clock of the leader, in milliseconds since 1970.
    pub timestamp_ms: u64,
    /// Read capacity units of the period, over all regions.
    pub rcus: i64,
    /// Write capacity units of the period, over all regions.
    pub wcus: i64,
    /// Approximate size of all regions, in bytes.
    pub approximate_bytes: i64,
    /// Per-region statistics. Empty if they were omitted.
    pub regions: Vec<RegionStat>,
    /// Number of regions whose statistics were omitted.
    pub omitted: usize,
    /// Whether `regions` lists only the few regions that changed. Their entries are kept even if the heartbeat
    /// does not end a batch, unless a later heartbeat replaces them.
    pub is_partial: bool,
}

/// The statistics of one region in one heartbeat.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct RegionStat {
    /// Id of the region that the statistics describe.
    pub region: RegionId,
    /// The epoch under which the region is open. 0 for peers that do not support epochs.
    pub epoch: Epoch,
    /// Read capacity units of the period.
    pub rcus: i64,
    /// Write capacity units of the period.
    pub wcus: i64,
    /// Approximate size of the region, in bytes.
    pub approximate_bytes: i64,
    /// Name of the region's storage engine.
    pub engine: String,
    /// The region's role on the datanode, as its protobuf enum value.
    pub role: u32,
}

impl NodeStat {
    /// Returns the number of regions that the heartbeat covers, including omitted ones.
    pub fn region_count(&self) -> usize {
        self.regions.len().saturating_add(self.omitted)
    }

    /// Drops the per-region statistics, and keeps the totals.
    pub fn omit_regions(&mut self) {
        self.omitted = self.region_count();
        self.regions = Vec::new();
    }
}

/// Number of heartbeats in one batch.
const HEARTBEATS_PER_BATCH: usize = 10;
/// Maximum number of cached heartbeats while writes to the store fail. The oldest are dropped first.
const MAX_CACHED_HEARTBEATS: usize = HEARTBEATS_PER_BATCH * 2;

/// The result of offering a heartbeat's statistics to an [`EpochCache`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The statistics were cached.
    Appended,
    /// The statistics were cached, and the cache should now be drained.
    Flush,
    /// The statistics were ignored, because a newer process of the datanode is known.
    Stale {
        /// The node epoch of the newer process.
        known: u64,
    },
}

/// The heartbeat statistics that are written to the store together.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Batch {
    /// Node epoch of the process that reported the statistics.
    pub node_epoch: u64,
    /// The statistics of each heartbeat, oldest first.
    pub stats: Vec<NodeStat>,
}

/// A cached [`NodeStat`], in 40 bytes instead of 72 unless it has regions. Each datanode has up to nine
/// between flushes.
#[derive(Clone, PartialEq, Eq, Debug)]
enum CachedStat {
    Sums { timestamp_ms: u64, rcus: i64, wcus: i64, approximate_bytes: i64, omitted: u32, is_partial: bool },
    Whole(Box<NodeStat>),
}

impl From<NodeStat> for CachedStat {
    fn from(stat: NodeStat) -> CachedStat {
        let NodeStat { timestamp_ms, rcus, wcus, approximate_bytes, is_partial, .. } = stat;
        match u32::try_from(stat.omitted) {
            Ok(omitted) if stat.regions.is_empty() => {
                CachedStat::Sums { timestamp_ms, rcus, wcus, approximate_bytes, omitted, is_partial }
            }
            _ => CachedStat::Whole(Box::new(stat)),
        }
    }
}

impl From<CachedStat> for NodeStat {
    fn from(cached: CachedStat) -> NodeStat {
        match cached {
            CachedStat::Whole(stat) => *stat,
            CachedStat::Sums { timestamp_ms, rcus, wcus, approximate_bytes, omitted, is_partial } => {
                let omitted = usize::try_from(omitted).unwrap_or(usize::MAX);
                NodeStat {
                    timestamp_ms,
                    rcus,
                    wcus,
                    approximate_bytes,
                    omitted,
                    is_partial,
                    regions: Vec::new(),
                }
            }
        }
    }
}

/// The heartbeat statistics of one datanode that are not yet written to the store.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct EpochCache {
    epoch: Option<u64>,
    stats: Vec<CachedStat>,
    /// Number of heartbeats by which the current batch is shortened.
    phase_offset: usize,
}

impl EpochCache {
    /// Creates the cache for a process whose statistics an earlier leader has already stored.
    ///
    /// The first batch is shortened by `phase`, which should differ between nodes. A thousand nodes may reach
    /// a new leader within a second. Flushing them all at once, or all ten seconds later, would load the
    /// store just when it is needed.
    pub fn inherited(node_epoch: u64, phase: u64) -> EpochCache {
        let most = u64::try_from(HEARTBEATS_PER_BATCH).unwrap_or(u64::MAX);
        let ahead = phase.checked_rem(most).and_then(|ahead| usize::try_from(ahead).ok()).unwrap_or_default();
        EpochCache { epoch: Some(node_epoch), stats: Vec::new(), phase_offset: ahead }
    }

    /// Returns whether the next heartbeat of this process ends a batch, so that its per-region statistics are
    /// kept.
    pub fn keeps_regions(&self, node_epoch: u64) -> bool {
        let filled = self.stats.len().saturating_add(self.phase_offset).saturating_add(1);
        self.epoch != Some(node_epoch) || filled >= HEARTBEATS_PER_BATCH
    }

    /// Offers the statistics of one heartbeat from the process with `node_epoch`. Returns whether they were
    /// cached, and whether a flush is due.
    pub fn offer(&mut self, node_epoch: u64, mut stat: NodeStat) -> Verdict {
        if let Some(known) = self.epoch
            && node_epoch < known
        {
            return Verdict::Stale { known };
        }
        let newer = self.epoch != Some(node_epoch);
        if newer {
            *self = EpochCache { epoch: Some(node_epoch), ..EpochCache::default() };
        }
        let flush = newer || self.keeps_regions(node_epoch);
        if !flush && !stat.is_partial {
            stat.omit_regions();
        }
        self.drop_replaced(&stat.regions);
        self.stats.reserve_exact((HEARTBEATS_PER_BATCH - 1).saturating_sub(self.stats.len()));
        self.stats.push(stat.into());
        self.drop_oldest();
        if flush { Verdict::Flush } else { Verdict::Appended }
    }

    /// Removes and returns all cached statistics, or `None` if the cache is empty.
    pub fn drain(&mut self) -> Option<Batch> {
        let node_epoch = self.epoch.filter(|_| !self.stats.is_empty())?;
        self.phase_offset = 0;
        Some(Batch {
            node_epoch,
            stats: std::mem::take(&mut self.stats).into_iter().map(NodeStat::from).collect(),
        })
    }

    /// Puts back a batch that could not be written, ahead of newer statistics. Drops a batch of an older
    /// process.
    pub fn restore(&mut self, mut batch: Batch) {
        if self.epoch != Some(batch.node_epoch) {
            return;
        }
        batch.stats.iter_mut().for_each(NodeStat::omit_regions);
        self.stats.splice(..0, batch.stats.into_iter().map(CachedStat::from));
        self.drop_oldest();
    }

    /// Drops the cached entries of the regions in `latest`, because readers use only a region's latest entry.
    fn drop_replaced(&mut self, latest: &[RegionStat]) {
        if latest.is_empty() {
            return;
        }
        let mut replaced: Vec<RegionId> = latest.iter().map(|stat| stat.region).collect();
        replaced.sort_unstable();
        for cached in &mut self.stats {
            let CachedStat::Whole(stat) = cached else { continue };
            let count = stat.region_count();
            stat.regions.retain(|entry| replaced.binary_search(&entry.region).is_err());
            stat.omitted = count.saturating_sub(stat.regions.len());
            if stat.regions.is_empty() {
                *cached = CachedStat::from(std::mem::take(&mut **stat));
            } else if stat.regions.len() < stat.regions.capacity() / 2 {
                stat.regions.shrink_to_fit();
            }
        }
    }

    fn drop_oldest(&mut self) {
        let excess = self.stats.len().saturating_sub(MAX_CACHED_HEARTBEATS);
        self.stats.drain(..excess);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stat(timestamp_ms: u64) -> NodeStat {
        NodeStat { timestamp_ms, ..NodeStat::default() }
    }

    fn times(batch: Option<Batch>) -> Vec<u64> {
        batch.map(|batch| batch.stats.iter().map(|stat| stat.timestamp_ms).collect()).unwrap_or_default()
    }

    #[test]
    fn the_first_stat_of_a_process_is_drained_at_once() {
        let mut cache = EpochCache::default();
        assert_eq!(cache.offer(5, stat(1)), Verdict::Flush);
        assert_eq!(times(cache.drain()), [1]);
        assert_eq!(cache.drain(), None);
    }

    #[test]
    fn equal_epochs_append_until_the_threshold() {
        let mut cache = EpochCache::default();
        cache.offer(5, stat(0));
        cache.drain();
        for time in 1..10 {
            assert_eq!(cache.offer(5, stat(time)), Verdict::Appended);
        }
        assert_eq!(cache.offer(5, stat(10)), Verdict::Flush);
        assert_eq!(times(cache.drain()), (1..=10).collect::<Vec<_>>(), "all of them, in one batch");
    }

    /// Checks that a new leader staggers its flushes: each phase gives a first batch of a different length,
    /// and later batches have ten heartbeats.
    #[test]
    fn inherited_processes_end_their_first_batches_one_after_another() {
        let first = |phase| {
            let mut cache = EpochCache::inherited(5, phase);
            let ends = (1..=30).filter(|time| {
                let ends = cache.keeps_regions(5);
                assert_eq!(
                    cache.offer(5, stat(*time)),
                    if ends { Verdict::Flush } else { Verdict::Appended }
                );
                if ends {
                    cache.drain();
                }
                ends
            });
            let ends: Vec<u64> = ends.collect();
            assert!(ends.windows(2).all(|pair| pair[1] - pair[0] == 10), "{ends:?}");
            ends[0]
        };
        let firsts: Vec<u64> = (0..10).map(first).collect();
        assert_eq!(firsts, [10, 9, 8, 7, 6, 5, 4, 3, 2, 1]);
        assert_eq!(first(u64::MAX), 5, "a phase is what is left of it");
        let mut cache = EpochCache::inherited(5, 3);
        assert_eq!(cache.offer(6, stat(1)), Verdict::Flush, "another process is drained at once");
        assert_eq!(cache.offer(4, stat(1)), Verdict::Stale { known: 6 });
    }

    #[test]
    fn a_higher_epoch_drops_what_the_older_process_reported() {
        let mut cache = EpochCache::default();
        cache.offer(5, stat(1));
        cache.offer(5, stat(2));
        assert_eq!(cache.offer(6, stat(3)), Verdict::Flush);
        assert_eq!(cache.drain(), Some(Batch { node_epoch: 6, stats: vec![stat(3)] }));
    }

    #[test]
    fn a_lower_epoch_is_ignored() {
        let mut cache = EpochCache::default();
        cache.offer(6, stat(1));
        assert_eq!(cache.offer(5, stat(2)), Verdict::Stale { known: 6 });
        assert_eq!(times(cache.drain()), [1]);
        assert_eq!(cache.offer(5, stat(3)), Verdict::Stale { known: 6 }, "also when nothing is cached");
    }

    /// Checks that the cache does not grow with a node's region count, and keeps each heartbeat's totals and
    /// count.
    #[test]
    fn regions_are_those_of_the_heartbeat_that_ends_the_batch() {
        let large = |time| NodeStat { regions: vec![RegionStat::default(); 10_000], rcus: 7, ..stat(time) };
        let mut cache = EpochCache::default();
        assert_eq!(cache.offer(5, large(0)), Verdict::Flush);
        assert_eq!(
            cache.drain().unwrap().stats[0].regions.len(),
            10_000,
            "the first one of a process ends one"
        );
        for time in 1..10 {
            assert!(!cache.keeps_regions(5));
            assert_eq!(cache.offer(5, large(time)), Verdict::Appended);
        }
        assert!(cache.keeps_regions(5) && cache.keeps_regions(6));
        assert!(cache.stats.iter().all(|stat| matches!(stat, CachedStat::Sums { .. })));
        assert_eq!(cache.offer(5, large(10)), Verdict::Flush);
        let batch = cache.drain().unwrap();
        let regions: Vec<_> = batch.stats.iter().map(|stat| stat.regions.len()).collect();
        assert_eq!(regions, [[0; 9].as_slice(), &[10_000]].concat());
        assert!(batch.stats.iter().all(|stat| stat.region_count() == 10_000 && stat.rcus == 7));
        cache.restore(batch);
        assert!(cache.stats.iter().all(|stat| matches!(stat, CachedStat::Sums { omitted: 10_000, .. })));
        cache.offer(5, NodeStat { is_partial: true, regions: vec![RegionStat::default(); 3], ..stat(11) });
        assert_eq!(
            cache.stats.pop().map(|stat| NodeStat::from(stat).regions.len()),
            Some(3),
            "what has changed is kept"
        );
    }

    #[test]
    fn a_batch_keeps_all_totals_and_the_latest_entry_of_each_region() {
        let mut cache = EpochCache::inherited(5, 0);
        for (rcus, ids) in [(1, [1, 2]), (2, [3, 2]), (3, [2, 1])] {
            let regions =
                ids.map(|id| RegionStat { region: RegionId(id), rcus, ..RegionStat::default() }).into();
            cache.offer(5, NodeStat { regions, omitted: 8, rcus, is_partial: true, ..stat(0) });
        }
        let stats = cache.drain().unwrap().stats;
        let entries = stats.iter().flat_map(|stat| &stat.regions).map(|it| (it.region.0, it.rcus));
        assert_eq!(entries.collect::<Vec<_>>(), [(3, 2), (2, 3), (1, 3)]);
        let totals = stats.iter().map(|stat| (stat.rcus, stat.region_count()));
        assert_eq!(totals.collect::<Vec<_>>(), [(1, 10), (2, 10), (3, 10)]);
    }

    #[test]
    fn what_could_not_be_written_comes_back_in_front_and_is_bounded() {
        let mut cache = EpochCache::default();
        cache.offer(5, stat(1));
        let batch = cache.drain().unwrap();
        cache.offer(5, stat(2));
        cache.restore(batch);
        assert_eq!(times(cache.drain()), [1, 2]);
        for time in 0..50 {
            cache.offer(5, stat(time));
        }
        assert_eq!(times(cache.drain()), (30..50).collect::<Vec<_>>(), "the oldest go first");
    }

    #[test]
    fn a_batch_of_an_older_process_does_not_come_back() {
        let mut cache = EpochCache::default();
        cache.offer(5, stat(1));
        let batch = cache.drain().unwrap();
        cache.offer(6, stat(2));
        cache.restore(batch);
        assert_eq!(times(cache.drain()), [2]);
    }
}
