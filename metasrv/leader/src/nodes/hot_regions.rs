//! Finds the busiest regions, and queries their datanodes for the hottest keys.
//!
//! A query changes nothing, and must not delay the instructions of a failover. Each datanode therefore has at
//! most one query in flight, and gets none while other instructions wait on its stream.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use metasrv_core::health_verdict::Contact;
use metasrv_core::id::{NodeKey, RegionId, Role};
use metasrv_core::keyspace::BOUND_BYTES;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{FindBound, Instruction, RegionOutcome, SampledKey, instruction};
use metasrv_proto::meta::mailbox_message::Payload;

use super::NodeTable;
use super::loads::busiest::RequestRates;
use super::loads::hot_key_cache::Lookup;
use super::node::Node;
use crate::mailbox::HeartbeatMailbox;

/// Time limit for one reply. A datanode answers from memory.
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// Time limit for all queries of one list, including the wait for the queries of other callers.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);

/// Number of messages waiting on a datanode's stream at which no query is added. The queue holds 32.
const MAX_QUEUED_MESSAGES: usize = 4;

/// A region with reads or writes.
#[derive(Clone, Debug)]
pub struct HotRegion {
    /// The region's datanode.
    pub node: NodeKey,
    /// The region's id.
    pub region: RegionId,
    /// Id of the region's keyspace, if it belongs to one.
    pub keyspace: Option<u64>,
    /// The region's current load.
    pub rates: RequestRates,
    /// The region's hottest key, once [`NodeTable::add_hot_keys`] has found one.
    pub hot_key: Option<SampledKey>,
}

impl NodeTable {
    /// Returns the current load of a region. Returns `None` if its datanode is silent, or if the region
    /// belongs to no keyspace and is not among the datanode's busiest.
    pub fn request_rates(&self, node: &Node, region: RegionId, now: BootTime) -> Option<RequestRates> {
        let rates = node.load.rates(region, &node.regions)?;
        (self.contact(node, now) == Contact::Heard).then_some(rates)
    }

    /// Returns the `limit` busiest regions of the selected datanodes, busiest first, without their keys.
    ///
    /// Takes one step per datanode. With a `keyspace`, also takes one per keyspace region, because busier
    /// regions of other keyspaces may fill a datanode's own list.
    pub fn hot_regions(
        &self,
        keyspace: Option<u64>,
        is_selected: impl Fn(&NodeKey) -> bool,
        limit: usize,
    ) -> Vec<HotRegion> {
        // Lock one node at a time, so that the search does not block the heartbeats of other nodes.
        let keys: Vec<NodeKey> = self.nodes.iter().map(|entry| *entry.key()).collect();
        let mut found = BTreeMap::new();
        for key in keys.into_iter().filter(|key| key.role == Role::Datanode && is_selected(key)) {
            let Some(node) = self.nodes.get(&key) else { continue };
            if node.load.busiest().is_empty() || self.contact(&node, self.term.now()) != Contact::Heard {
                continue;
            }
            let mut candidates: BTreeSet<RegionId> = node.load.busiest().iter().map(|(id, _)| id).collect();
            if keyspace.is_some() {
                candidates.extend(node.load.by_region().active_regions());
            }
            for region in candidates {
                let Some(route) = node.regions.get(&region) else { continue };
                let own_keyspace = route.range().map(|range| range.keyspace_id());
                let rates = node.load.rates(region, &node.regions).unwrap_or_default();
                if rates.total() == 0 || (keyspace.is_some() && keyspace != own_keyspace) {
                    continue;
                }
                let hot = HotRegion { node: key, region, keyspace: own_keyspace, rates, hot_key: None };
                found.insert((Reverse(rates.total()), region), hot);
                if found.len() > limit {
                    found.pop_last();
                }
            }
        }
        found.into_values().collect()
    }

    /// Queries the datanodes for the hottest key of each region. Takes at most a second. A key stays unknown
    /// if its datanode samples no keys, or does not reply in time.
    pub async fn add_hot_keys(&self, mailbox: &HeartbeatMailbox, regions: &mut [HotRegion]) {
        let mut queries = Vec::new();
        for hot in regions.iter_mut().filter(|hot| hot.keyspace.is_some()) {
            queries.push(async move {
                let query = self.find_hot_key(mailbox, &hot.node, hot.region);
                hot.hot_key = tokio::time::timeout(LIST_TIMEOUT, query).await.ok().flatten();
            });
        }
        join_all(queries).await;
    }

    /// Returns whether the keys in a reply to `FindBound` may be secrets. A sidecar of release 0.1.4 reports a key from a
    /// header or a query like any other.
    pub fn may_reveal_secrets(&self, node: &NodeKey, outcome: &RegionOutcome) -> bool {
        !outcome.hides_secret_keys && self.nodes.get(node).is_none_or(|entry| entry.is_sidecar(node))
    }

    async fn find_hot_key(
        &self,
        mailbox: &HeartbeatMailbox,
        node: &NodeKey,
        region: RegionId,
    ) -> Option<SampledKey> {
        // A datanode without this capability would ignore `hot_key_only`, and search its storage for a split key.
        let cache = self.nodes.get(node).and_then(|entry| entry.load.hot_keys().clone())?;
        let mut cache = cache.lock().await;
        if let Lookup::Done(key) = cache.lookup(region, self.term.now()) {
            return key;
        }
        if mailbox.pushers().queued(node)? >= MAX_QUEUED_MESSAGES {
            return None;
        }
        let query = FindBound { region_id: region.0, by_bytes: false, hot_key_only: true };
        let action = Some(instruction::Action::FindBound(query));
        let instruction = Instruction { term: self.term.number().0, action, ..Instruction::default() };
        let message = mailbox.new_message(node, "find_hot_key", Payload::Instruction(instruction));
        let header = self.term.leadership.header(node);
        let reply = mailbox.send(node, header, message, QUERY_TIMEOUT).await;
        let Ok(Some(Payload::InstructionReply(reply))) = reply.map(|message| message.payload) else {
            cache.record_failure(self.term.now());
            return None;
        };
        let outcome = reply.outcomes.into_iter().next().filter(|it| !self.may_reveal_secrets(node, it));
        let key = outcome.and_then(|outcome| outcome.hot_key).map(clamp_key);
        cache.record_reply(region, key.clone(), self.term.now());
        key
    }
}

/// Limits the length and the percentage in a datanode's reply.
fn clamp_key(sampled: SampledKey) -> SampledKey {
    SampledKey {
        key: sampled.key.iter().copied().take(BOUND_BYTES).collect(),
        percent: sampled.percent.min(100),
        truncated: sampled.truncated || sampled.key.len() > BOUND_BYTES,
    }
}
