//! Streams region lists one message at a time. A full list of ten million regions would take ten times the
//! memory of the leader's state.
//!
//! Lists are sorted by region id. Each message is built from the current state once the previous one has been
//! consumed. A list therefore contains each region once, even if it moves, but is not a consistent snapshot.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;

use futures_util::Stream;
use metasrv_control::ActiveLeader;
use metasrv_core::health_verdict::{Contact, Writer};
use metasrv_core::id::{NodeKey, RegionId};
use metasrv_leader::Node;
use metasrv_leader::mailbox::HeartbeatMailbox;
use metasrv_proto::admin::{self, FindRegionsRequest, HotRegion, ListHotRegionsRequest, ListRegionsResponse};
use tonic::Status;

use super::nodes::{CHUNK_SIZE, add_followers, describe_region};
use super::standby_view::StandbyReader;

/// Number of hot regions that a request without a limit gets.
const DEFAULT_HOT_REGIONS: u32 = 10;

/// Maximum number of hot regions in one response. Each costs a query to its datanode.
const MAX_HOT_REGIONS: u32 = 20;

/// Streams the leader's regions. If `on` is set, includes only the regions on nodes with that id.
pub fn list_from_leader(
    leader: Arc<ActiveLeader>,
    on: Option<u64>,
) -> impl Stream<Item = Result<ListRegionsResponse, Status>> + Send {
    let term = leader.leadership().term().0;
    paginate(move |after| {
        if !leader.leadership().leads(leader.clock().now()) {
            return Err(Status::unavailable(
                "this replica does not lead any more, so the list of regions is incomplete",
            ));
        }
        let regions = leader_page(&leader, on, after);
        Ok(ListRegionsResponse { regions, term, follower: None })
    })
}

/// Streams the regions in a standby's mirror. If `on` is set, includes only the regions on nodes with that
/// id.
pub fn list_from_standby(
    seen: StandbyReader,
    on: Option<u64>,
) -> impl Stream<Item = Result<ListRegionsResponse, Status>> + Send {
    let follower = Some(seen.view);
    paginate(move |after| Ok(ListRegionsResponse { regions: seen.regions(on, after)?, term: 0, follower }))
}

/// Returns the first `limit` regions that match the filters. A search for regions without a writer takes time
/// per datanode, not per region.
pub fn find(leader: &ActiveLeader, wanted: &FindRegionsRequest, limit: usize) -> Vec<admin::Region> {
    let wants =
        |writer: Writer| wanted.writers.is_empty() || wanted.writers.iter().any(|it| it == writer.name());
    let (after, mut found) = (RegionId(wanted.after), BTreeMap::new());
    let mut named: Vec<RegionId> = wanted.region_ids.iter().copied().map(RegionId).collect();
    named.sort_unstable();
    // Lock one node at a time, so that the search does not block the heartbeats of other nodes.
    let keys: Vec<NodeKey> = leader.nodes().iter().map(|entry| *entry.key()).collect();
    let is_meant = |key: &&NodeKey| {
        wanted.node_id.is_none_or(|id| id == key.id.0)
            && wanted.cluster_id.is_none_or(|id| id == key.cluster.0)
    };
    for node in keys.iter().filter(is_meant).filter_map(|key| leader.nodes().get(key)) {
        let now = leader.clock().now();
        let has_writer = |id: &RegionId| wants(leader.leases().writer_of(&node, *id, now));
        let candidates: Box<dyn Iterator<Item = RegionId>> =
            match leader.nodes().contact(&node, now) == Contact::Heard {
                _ if !named.is_empty() => Box::new(named.iter().copied()),
                true if !wants(Writer::Confirmed) => {
                    Box::new(leader.nodes().regions_outside_bulk_renewal(&node, now).into_iter())
                }
                // All regions of a silent datanode have the same writer state, so checking one is enough.
                false if !node.regions.keys().next().is_some_and(has_writer) => continue,
                _ => Box::new(node.regions.iter_after(Some(after)).map(|(id, _)| *id)),
            };
        for id in candidates.filter(|id| *id > after) {
            if found.len() == limit && found.last_key_value().is_some_and(|(last, _)| *last < id) {
                break;
            }
            let Some(region) = node.regions.get(&id) else { continue };
            let group = region.group().map_or("", |group| &**group);
            if wanted.group.as_ref().is_none_or(|wanted| wanted == group) && has_writer(&id) {
                found.insert(id, describe_region(leader, node.key(), &node, id.0, region, now));
            }
            if found.len() > limit {
                found.pop_last();
            }
        }
    }
    let mut found: Vec<admin::Region> = found.into_values().collect();
    add_followers(leader, &mut found);
    found
}

/// Returns the busiest regions that match the request, with their hottest keys.
///
/// # Errors
/// Returns `INVALID_ARGUMENT` if the limit is too high, and `NOT_FOUND` if the keyspace does not exist.
pub async fn list_hot(
    leader: &Arc<ActiveLeader>,
    mailbox: &HeartbeatMailbox,
    request: ListHotRegionsRequest,
) -> Result<Vec<HotRegion>, Status> {
    let ListHotRegionsRequest { keyspace, node_id, cluster_id, limit } = request;
    let limit = match limit {
        0 => DEFAULT_HOT_REGIONS,
        1..=MAX_HOT_REGIONS => limit,
        _ => {
            return Err(Status::invalid_argument(format!(
                "limit must be at most {MAX_HOT_REGIONS}, not {limit}"
            )));
        }
    };
    let keyspaces = leader.keyspaces().ready_keyspaces();
    let keyspace_id = keyspaces.iter().find(|(_, known)| known.name == keyspace).map(|(id, _)| *id);
    if keyspace_id.is_none() && !keyspace.is_empty() {
        let name: String = keyspace.chars().take(64).collect();
        return Err(Status::not_found(leader.keyspaces().keyspace_not_found(&name)));
    }
    let is_selected =
        move |key: &NodeKey| node_id.is_none_or(|id| (key.cluster.0, key.id.0) == (cluster_id, id));
    let (searcher, limit) = (Arc::clone(leader), usize::try_from(limit).unwrap_or(usize::MAX));
    let search =
        tokio::task::spawn_blocking(move || searcher.nodes().hot_regions(keyspace_id, is_selected, limit));
    let mut found = search.await.map_err(|error| Status::internal(error.to_string()))?;
    leader.nodes().add_hot_keys(mailbox, &mut found).await;
    let now = leader.clock().now();
    let mut regions = Vec::new();
    for hot in found {
        let describe = |node: &Node| {
            Some(describe_region(leader, &hot.node, node, hot.region.0, node.regions.get(&hot.region)?, now))
        };
        let Some(mut region) = leader.nodes().get(&hot.node).and_then(|node| describe(&node)) else {
            continue;
        };
        // Keep the rates by which the list is sorted. A heartbeat may have arrived during the queries.
        (region.reads_per_second, region.writes_per_second) = (Some(hot.rates.reads), Some(hot.rates.writes));
        region.load = hot.keyspace.map(|_| hot.rates.total());
        add_followers(leader, std::slice::from_mut(&mut region));
        let keyspace = hot.keyspace.and_then(|id| keyspaces.get(&id)).map(|known| known.name.clone());
        regions.push(HotRegion {
            region: Some(region),
            keyspace: keyspace.unwrap_or_default(),
            hot_key: hot.hot_key,
        });
    }
    Ok(regions)
}

/// Streams pages from `part` until one is not full. An empty list yields one empty message.
fn paginate(
    part: impl FnMut(Option<RegionId>) -> Result<ListRegionsResponse, Status> + Send,
) -> impl Stream<Item = Result<ListRegionsResponse, Status>> + Send {
    let begin = Some((part, None, true));
    futures_util::stream::unfold(begin, |state| async move {
        let (mut part, after, is_first) = state?;
        match part(after) {
            Ok(message) => {
                let last = message.regions.last().map(|region| RegionId(region.region_id));
                let next = last
                    .filter(|_| message.regions.len() == CHUNK_SIZE)
                    .map(|last| (part, Some(last), false));
                (is_first || last.is_some()).then_some((Ok(message), next))
            }
            Err(status) => Some((Err(status), None)),
        }
    })
}

fn leader_page(leader: &ActiveLeader, on: Option<u64>, after: Option<RegionId>) -> Vec<admin::Region> {
    let nodes: Vec<NodeKey> = leader.nodes().iter().map(|entry| *entry.key()).collect();
    let nodes = nodes.into_iter().filter(|node| on.is_none_or(|id| id == node.id.0));
    let next = |node: &NodeKey, after| {
        let entry = leader.nodes().get(node)?;
        entry.regions.iter_after(after).next().map(|(region, _)| *region)
    };
    let now = leader.clock().now();
    let mut regions: Vec<admin::Region> = Vec::new();
    for (region, node) in merge_regions(nodes, next, after, CHUNK_SIZE) {
        let describe = |node: &NodeKey| {
            let entry = leader.nodes().get(node)?;
            let known = entry.regions.get(&region)?;
            Some(describe_region(leader, node, &entry, region.0, known, now))
        };
        // The region may have moved since the merge found it, to a node that was already scanned.
        let elsewhere = || match on {
            None => leader.nodes().route_of(region).and_then(|(node, _)| describe(&node)),
            Some(_) => None,
        };
        regions.extend(describe(&node).or_else(elsewhere));
    }
    add_followers(leader, &mut regions);
    regions
}

/// Merges the nodes' regions in id order, without duplicates, and returns up to `most` regions above `after`.
/// `next` returns a node's first region above a given id.
pub fn merge_regions<K: Copy + Ord>(
    nodes: impl Iterator<Item = K>,
    next: impl Fn(&K, Option<RegionId>) -> Option<RegionId>,
    after: Option<RegionId>,
    most: usize,
) -> Vec<(RegionId, K)> {
    let mut heads: BinaryHeap<Reverse<(RegionId, K)>> =
        nodes.filter_map(|node| next(&node, after).map(|region| Reverse((region, node)))).collect();
    let mut found: Vec<(RegionId, K)> = Vec::new();
    while found.len() < most {
        let Some(Reverse((region, node))) = heads.pop() else { break };
        heads.extend(next(&node, Some(region)).map(|region| Reverse((region, node))));
        // Skip duplicates: a region that is moving appears on both nodes.
        if found.last().is_none_or(|(last, _)| *last != region) {
            found.push((region, node));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use futures_util::StreamExt as _;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Checks that the concatenated pages list every region once, in order, even if a region is on two
        /// nodes.
        #[test]
        fn parts_make_the_whole(
            held in proptest::collection::btree_map(0_u8..5, proptest::collection::btree_set(0_u64..60, 0..40), 0..5),
            most in 1_usize..20,
        ) {
            let held: BTreeMap<u8, BTreeSet<u64>> = held;
            let next = |node: &u8, after: Option<RegionId>| {
                let mut above = held[node].iter().filter(|id| after.is_none_or(|after| **id > after.0));
                above.next().map(|id| RegionId(*id))
            };
            let (mut whole, mut after) = (Vec::new(), None);
            loop {
                let part = merge_regions(held.keys().copied(), next, after, most);
                prop_assert!(part.iter().all(|(region, node)| held[node].contains(&region.0)));
                let Some((last, _)) = part.last() else { break };
                after = Some(*last);
                whole.extend(part.iter().map(|(region, _)| region.0));
            }
            let expected: BTreeSet<u64> = held.values().flatten().copied().collect();
            prop_assert!(whole.into_iter().eq(expected));
        }
    }

    /// Checks that a list has at least one message and no empty trailing one, for lengths around the page
    /// size.
    #[tokio::test]
    async fn a_list_without_regions_is_one_message_and_none_comes_after_the_last() {
        for (regions, messages) in [(0, 1), (1, 1), (CHUNK_SIZE, 1), (CHUNK_SIZE + 1, 2), (3 * CHUNK_SIZE, 3)]
        {
            let all: Vec<u64> = (1..=regions as u64).collect();
            let listed = paginate(move |after| {
                let above = all.iter().filter(|id| after.is_none_or(|after| **id > after.0)).take(CHUNK_SIZE);
                let regions =
                    above.map(|id| admin::Region { region_id: *id, ..Default::default() }).collect();
                Ok(ListRegionsResponse { regions, ..ListRegionsResponse::default() })
            });
            let listed: Vec<_> = listed.map(Result::unwrap).collect().await;
            assert_eq!(listed.len(), messages, "{regions}");
            let ids = listed.iter().flat_map(|message| &message.regions).map(|region| region.region_id);
            assert!(ids.eq(1..=regions as u64), "{regions}");
        }
    }
}
