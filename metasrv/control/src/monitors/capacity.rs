//! Updates the gauges that an autoscaler needs: the total load, the highest level, and the spare datanodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::balance::spare_nodes;
use metasrv_core::health_verdict::Contact;
use metasrv_core::id::ClusterId;
use metasrv_core::impairment::Fitness;
use metasrv_core::placement::SchedulingState;
use metasrv_core::time::BootTime;

use crate::context::{Context, view};

/// Interval between updates. The rates of a datanode are averaged over about this time.
const UPDATE_INTERVAL: Duration = Duration::from_secs(3);

/// The schedule of the capacity gauges.
#[derive(Default)]
pub struct CapacityMonitor {
    next_update: BootTime,
}

/// The totals of the datanodes that share one storage.
#[derive(Default)]
struct Pool {
    regions: usize,
    /// The `max_regions` of each datanode that could take regions.
    limits: Vec<usize>,
    load: u64,
    weight: u64,
    /// The highest load per unit of weight on one datanode.
    highest: f64,
}

impl CapacityMonitor {
    /// Updates the gauges if that is due.
    pub fn tick(&mut self, cx: &Context, now: BootTime) {
        if now < self.next_update {
            return;
        }
        self.next_update = now + cx.leader.nodes().walk_interval(UPDATE_INTERVAL);
        let mut pools: BTreeMap<(ClusterId, Arc<str>), Pool> = BTreeMap::new();
        for entry in cx.leader.nodes().datanodes() {
            let pool = pools.entry((entry.key().cluster, Arc::clone(entry.storage.id()))).or_default();
            pool.regions += entry.regions.len();
            if !matches!(cx.leader.nodes().contact(&entry, now), Contact::Heard | Contact::Awaited) {
                continue;
            }
            let is_open = view::scheduling(cx, entry.key(), now).state == SchedulingState::Schedulable;
            if is_open && entry.health.vitals().fitness() <= Fitness::Probation {
                pool.limits.push(entry.labels.region_limit());
            }
            let [reads, writes, _] = entry.load.throughput().rates_and_size();
            let load = reads.unwrap_or(0).saturating_add(writes.unwrap_or(0));
            pool.load = pool.load.saturating_add(load);
            pool.weight += u64::from(entry.labels.capacity());
            pool.highest = pool.highest.max(load as f64 / f64::from(entry.labels.capacity()));
        }
        let load = pools.values().fold(0_u64, |sum, pool| sum.saturating_add(pool.load));
        let levels = pools.values().filter(|pool| pool.load > 0);
        let level =
            levels.map(|pool| pool.highest * pool.weight as f64 / pool.load as f64).fold(0.0, f64::max);
        let has_regions = pools.values().any(|pool| pool.regions > 0);
        let needed = pools
            .values()
            .filter(|pool| if has_regions { pool.regions > 0 } else { !pool.limits.is_empty() });
        let spare = needed.map(|pool| spare_nodes(&pool.limits, pool.regions)).min();
        cx.leader.metrics().set_capacity_gauges(load, level, spare.unwrap_or(Some(0)));
    }
}
