//! Names hot keys in the sharding advice, and records an event for a key that no split can spread.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::health_verdict::Contact;
use metasrv_core::id::{NodeKey, RegionId};
use metasrv_core::pool::PoolKey;
use metasrv_core::time::BootTime;
use metasrv_leader::{ControlError, Leader, Reply, answer};
use metasrv_proto::admin::{Advice, AdviseResponse, SampledKey};
use metasrv_proto::key_text::format_key;
use metasrv_settings::shell::quote;
use metasrv_store::schema::event;

use crate::context::Context;
use crate::context::tasks::Tasks;

/// Interval between searches for hot keys. An event needs two searches, so that a short burst causes none.
const SEARCH_INTERVAL: Duration = Duration::from_secs(3);

/// Number of regions, the busiest, whose keys one search or one request for advice queries.
const MAX_QUERIED_REGIONS: usize = 10;

/// Load in units per second below which a region causes no event, and gets no row of its own in the advice.
const MIN_EVENT_LOAD: u64 = 20;

/// Share of a region's load, in percent, above which no split helps.
const UNSPLITTABLE_PERCENT: u32 = 90;

/// Minimum interval between two events for one key.
const EVENT_INTERVAL: Duration = Duration::from_secs(30 * 60);

/// Maximum number of events per [`EVENT_INTERVAL`], in case the hot key keeps changing.
const MAX_RECENT_EVENTS: usize = 30;

/// Number of requests for advice that may wait for datanodes. Each waits for at most a second.
const MAX_PENDING_ADVICE: usize = 256;

/// The search for hot keys in one term.
#[derive(Default)]
pub struct HotKeyWatcher {
    next_search: BootTime,
    searches: Tasks<Vec<DominantKey>>,
    /// The result of the previous search.
    candidates: Vec<DominantKey>,
    /// The time of the last event for each keyspace id and key.
    reported: BTreeMap<(u64, Vec<u8>), BootTime>,
    advice: Tasks<()>,
    pending_advice: usize,
}

/// A key that has nearly all the load of a busy region.
struct DominantKey {
    node: NodeKey,
    region: RegionId,
    keyspace: u64,
    sampled: SampledKey,
}

impl HotKeyWatcher {
    /// Records the events of a finished search, and starts the next search if it is due.
    pub fn tick(&mut self, cx: &Context, now: BootTime) {
        self.pending_advice = self.pending_advice.saturating_sub(self.advice.take_results().len());
        for found in self.searches.take_results() {
            self.record_events(&cx.leader, found, now);
        }
        if now < self.next_search || cx.leader.keyspaces().ready_keyspaces().is_empty() {
            return;
        }
        self.next_search = now + SEARCH_INTERVAL;
        let (leader, mailbox) = (Arc::clone(&cx.leader), Arc::clone(&cx.mailbox));
        self.searches.spawn(&cx.leader, async move {
            // The sharding planner also counts a region as hot above half of the mean.
            let means = mean_datanode_loads(&leader, now);
            let mean = |key: &NodeKey| means.get(&leader.nodes().get(key)?.pool(key)).copied();
            let mut regions = leader.nodes().hot_regions(None, |_| true, MAX_QUERIED_REGIONS);
            regions.retain(|hot| hot.rates.total() >= (mean(&hot.node).unwrap_or(0) / 2).max(MIN_EVENT_LOAD));
            leader.nodes().add_hot_keys(&mailbox, &mut regions).await;
            let dominant = regions.into_iter().filter_map(|hot| {
                let sampled = hot.hot_key.filter(|key| key.percent > UNSPLITTABLE_PERCENT)?;
                Some(DominantKey { node: hot.node, region: hot.region, keyspace: hot.keyspace?, sampled })
            });
            dominant.collect()
        });
    }

    fn record_events(&mut self, leader: &Leader, found: Vec<DominantKey>, now: BootTime) {
        self.reported.retain(|_, at| now.since(*at) < EVENT_INTERVAL);
        for DominantKey { node, region, keyspace, sampled } in &found {
            let is_repeated =
                self.candidates.iter().any(|it| it.region == *region && it.sampled.key == sampled.key);
            let id = (*keyspace, sampled.key.clone());
            if is_repeated && self.reported.len() < MAX_RECENT_EVENTS && !self.reported.contains_key(&id) {
                self.reported.insert(id, now);
                leader.writer().record_event(event::region_hot_key(node, *region, sampled.percent));
            }
        }
        self.candidates = found;
    }

    /// Adds the hot keys of one keyspace, or of all, to `advice`, and sends it.
    pub fn complete_advice(
        &mut self,
        cx: &Context,
        keyspace: Option<u64>,
        mut advice: Vec<Advice>,
        reply: Reply<AdviseResponse>,
    ) {
        if self.pending_advice >= MAX_PENDING_ADVICE {
            return answer(reply, Err(ControlError::Busy));
        }
        self.pending_advice += 1;
        let (leader, mailbox) = (Arc::clone(&cx.leader), Arc::clone(&cx.mailbox));
        self.advice.spawn(&cx.leader, async move {
            let mut regions = leader.nodes().hot_regions(keyspace, |_| true, MAX_QUERIED_REGIONS);
            leader.nodes().add_hot_keys(&mailbox, &mut regions).await;
            let keyspaces = leader.keyspaces().ready_keyspaces();
            for hot in regions {
                let (Some(known), Some(key)) = (hot.keyspace.and_then(|id| keyspaces.get(&id)), &hot.hot_key)
                else {
                    continue;
                };
                let load = hot.rates.total().saturating_mul(known.settings.weight.into()) / 100;
                add_hot_key(&mut advice, (&known.name, hot.region, load), key);
            }
            answer(reply, Ok(AdviseResponse { advice }));
        });
    }
}

/// Returns the mean reads and writes per second of the datanodes that send heartbeats, for each pool.
fn mean_datanode_loads(leader: &Leader, now: BootTime) -> BTreeMap<PoolKey, u64> {
    let mut pools: BTreeMap<PoolKey, (u64, u64)> = BTreeMap::new();
    for node in leader.nodes().datanodes() {
        if leader.nodes().contact(&node, now) == Contact::Heard {
            let [reads, writes, _] = node.load.throughput().rates_and_size().map(Option::unwrap_or_default);
            let (sum, count) = pools.entry(node.pool(node.key())).or_default();
            (*sum, *count) = (sum.saturating_add(reads).saturating_add(writes), *count + 1);
        }
    }
    pools.into_iter().map(|(pool, (sum, count))| (pool, sum / count)).collect()
}

/// Names a key in the advice for its region. Adds a row after those of the keyspace if a busy region has none.
fn add_hot_key(advice: &mut Vec<Advice>, (keyspace, region, load): (&str, RegionId, u64), key: &SampledKey) {
    let mut sentence =
        format!("The hottest key is {}, with {} % of the region's load.", name_key(key), key.percent);
    if key.percent > UNSPLITTABLE_PERCENT {
        sentence.push_str(" A split cannot spread one key: cache it, or divide it in the application.");
    }
    if let Some(row) = advice.iter_mut().find(|row| row.region_id == region.0) {
        row.why = format!("{} {sentence}", row.why);
        if row.action == "left_alone" && key.percent > UNSPLITTABLE_PERCENT {
            "hot_key".clone_into(&mut row.action);
        }
        return;
    }
    if load < MIN_EVENT_LOAD {
        return;
    }
    let (keyspace, action) = (keyspace.to_owned(), "hot_key".to_owned());
    let position = advice.partition_point(|row| row.keyspace <= keyspace);
    advice.insert(
        position,
        Advice { keyspace, action, region_id: region.0, load, why: sentence, ..Advice::default() },
    );
}

/// Formats a sampled key for a sentence, as one word that a shell passes on unchanged.
fn name_key(sampled: &SampledKey) -> String {
    format!("{}{}", quote(&format_key(&sampled.key)), if sampled.truncated { " (truncated)" } else { "" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_named_in_the_row_of_its_region_or_in_a_new_one() {
        let row = |keyspace: &str, region_id| Advice {
            keyspace: keyspace.to_owned(),
            region_id,
            why: "Reason.".to_owned(),
            ..Advice::default()
        };
        let mut advice = vec![row("orders", 7), row("users", 0)];
        let key = SampledKey { key: b"a b".to_vec(), percent: 40, truncated: false };
        add_hot_key(&mut advice, ("orders", RegionId(7), 100), &key);
        add_hot_key(&mut advice, ("orders", RegionId(8), 100), &SampledKey { percent: 95, ..key.clone() });
        add_hot_key(&mut advice, ("orders", RegionId(9), 2), &SampledKey { percent: 95, ..key });
        assert_eq!(advice.len(), 3, "two requests a second make no key hot");
        assert_eq!(advice[0].why, "Reason. The hottest key is 'a b', with 40 % of the region's load.");
        assert_eq!((advice[1].action.as_str(), advice[1].region_id), ("hot_key", 8));
        assert!(advice[1].why.contains("A split cannot spread one key"), "{advice:?}");
    }
}
