//! Brings the routes of keyspaces up to a storage that has higher epochs, as after a rollback of etcd.
//!
//! If the storage has the same ranges, one raise of the epochs is enough. Otherwise the store has also lost splits or
//! merges, and a route with its old range would serve old values. The keyspace is then compared as after a restore.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metasrv_core::grant::Reported;
use metasrv_core::id::NodeKey;
use metasrv_core::recovery::{Claim, Span, plan};
use metasrv_leader::Leader;
use metasrv_leader::mailbox::HeartbeatMailbox;
use metasrv_proto::admin::{Rebuild, RecoveryRecord};
use metasrv_store::schema::record::Versioned;

use super::access::StorageStates;
use super::reroute::storage_of;
use super::{rebuild, reshape};
use crate::context::storage_calls;

type ReportsByKeyspace = BTreeMap<u64, Vec<(NodeKey, Reported)>>;

/// Handles the regions that were reported as ahead. After an error, the datanodes report them again.
pub async fn run(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    states: &StorageStates,
    record: &mut Versioned<RecoveryRecord>,
) -> Result<(), String> {
    let reported = std::mem::take(&mut leader.recovery().status().ahead);
    let mut ahead: BTreeMap<Arc<str>, ReportsByKeyspace> = BTreeMap::new();
    for (region, epoch) in reported {
        let Some((node, route)) = leader.nodes().find_route(region) else { continue };
        let (Some(entry), Some(range)) = (leader.nodes().get(&node), route.range()) else { continue };
        if route.epoch < epoch && !route.awaits_recovery() {
            let keyspaces = ahead.entry(Arc::clone(storage_of(&entry, &route))).or_default();
            keyspaces.entry(range.keyspace_id()).or_default().push((node, Reported { region, epoch }));
        }
    }
    let (mut raises, mut reshaped) = (BTreeMap::<NodeKey, Vec<Reported>>::new(), BTreeSet::new());
    for (storage, keyspaces) in ahead {
        let Some(lister) = states.get(&storage).and_then(|state| state.lister()) else { continue };
        let routed = routed_claims(leader, &storage);
        let stored = reshape::stored_claims(&storage_calls::list(leader, mailbox, &lister).await?);
        for (keyspace, regions) in keyspaces {
            let claims = |all: &BTreeMap<u64, Vec<Claim>>| all.get(&keyspace).cloned().unwrap_or_default();
            if has_same_ranges(&claims(&routed), &claims(&stored)) {
                regions.into_iter().for_each(|(node, region)| raises.entry(node).or_default().push(region));
            } else {
                reshaped.insert(keyspace);
            }
        }
    }
    for (node, regions) in raises {
        leader.recovery().request_epoch_raise(&node, regions);
    }
    if reshaped.is_empty() {
        return Ok(());
    }
    let rebuild = Rebuild { ahead_keyspace_ids: reshaped.into_iter().collect(), ..Rebuild::default() };
    let why = "the storage has newer ranges than the routes, so the store was rolled back";
    rebuild::store(leader, record, rebuild, why).await.map_err(|error| error.to_string())
}

/// Returns the routes of a storage by keyspace, in key order.
fn routed_claims(leader: &Leader, storage: &Arc<str>) -> BTreeMap<u64, Vec<Claim>> {
    let mut claims: BTreeMap<u64, Vec<Claim>> = BTreeMap::new();
    for entry in leader.nodes().iter() {
        for (id, route) in entry.regions.iter().filter(|(_, route)| storage_of(&entry, route) == storage) {
            let Some(range) = route.range().map(|range| range.unpack()) else { continue };
            let claim = Claim::new(*id, route.epoch, Span::new(&range.start, &range.end));
            claims.entry(range.keyspace_id).or_default().push(claim);
        }
    }
    claims.values_mut().for_each(|claims| claims.sort_by(|one, other| one.span.start.cmp(&other.span.start)));
    claims
}

fn has_same_ranges(routed: &[Claim], stored: &[Claim]) -> bool {
    let parts = plan(routed, stored);
    parts
        .iter()
        .map(|part| (part.owner.region(), &part.span))
        .eq(routed.iter().map(|it| (Some(it.region), &it.span)))
}
