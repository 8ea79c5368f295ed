//! Regions whose data is gone: an operator gives up what is lost, so that they can be written to again.
//!
//! | what is known of the region | |
//! | --- | --- |
//! | its node leads it | refused: nothing is lost |
//! | its node cannot open it, though it has the storage | begins anew there, where its files are missing; what is there is not deleted |
//! | a node that can be chosen has its data | refused: it goes there by itself |
//! | its node may still write to it, or has not tried to open it yet | refused for now; its failover is held, and the caller retries |
//! | it is being failed over, or its split or merge is being undone | the same |
//! | its node came with another storage | begins anew there |
//! | its node is gone | begins anew on the node that placement chooses |

use std::sync::Arc;
use std::time::Duration;

use metasrv_core::detector::Health;
use metasrv_core::id::{Epoch, NodeKey, RegionId};
use metasrv_core::placement::{Candidate, Group, Needs, Placer};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{AcceptLossRequest, AcceptLossResponse, RegionLoss, StoredEvent};

use super::{answer, free_route, not_done};
use crate::actor;
use crate::control::{Control, Done, failover};
use crate::leader::{Reply, no_candidate_reason};
use crate::schema::event;
use crate::schema::event::{Data, RouteChange};
use crate::store::MAX_CHANGES;

/// How long a call holds the failover of a region. Each failover would restart the wait for the region's lease.
const FAILOVER_HOLD: Duration = Duration::from_secs(15);

/// Why a region is not given up.
enum Refusal {
    Final(String),
    /// The reason ends by itself.
    Temporary(String),
}

impl From<String> for Refusal {
    fn from(why: String) -> Refusal {
        Refusal::Final(why)
    }
}

/// Says what is lost of each region, and without `dry_run` gives it up. A region that is refused keeps none of the others.
pub fn accept(
    control: &mut Control,
    request: &AcceptLossRequest,
    reply: Reply<AcceptLossResponse>,
    now: BootTime,
) {
    let mut losses = Vec::with_capacity(request.region_ids.len());
    let mut changes: Vec<(RouteChange, StoredEvent)> = Vec::new();
    for region in request.region_ids.iter().copied().map(RegionId) {
        // A number that is mistyped: nothing is given up then.
        let claimed =
            control.leader.nodes().route_of(region).filter(|_| brief_claim(control, region).is_some());
        let (node, epoch) = match claimed.map_or_else(|| free_route(control, region), Ok) {
            Ok(route) => route,
            Err(error) => return answer(reply, Err(error)),
        };
        let mut loss = describe(control, region, &node, epoch);
        match heir(control, region, &node, epoch, now) {
            Err(Refusal::Final(why)) => loss.refusal = why,
            Err(Refusal::Temporary(why)) => {
                (loss.refusal, loss.retry) = (why, true);
                if !request.dry_run {
                    control.failover.hold(region, now, now + FAILOVER_HOLD);
                }
            }
            Ok(to) => {
                loss.to_node = to.id.0;
                if !request.dry_run {
                    control.failover.hold(region, now, now + Duration::from_secs(1));
                }
                let change = RouteChange {
                    region,
                    from: node,
                    at: epoch,
                    to,
                    epoch: epoch.next(),
                    data: Data::IsGivenUp,
                };
                let event = event::region_loss_accepted(&change, &loss.storage, &request.reason);
                changes.push((change, event));
            }
        }
        losses.push(loss);
    }
    let response = AcceptLossResponse { regions: losses };
    if request.dry_run || changes.is_empty() {
        return answer(reply, Ok(response));
    }
    let (leader, mailbox) = (Arc::clone(&control.leader), Arc::clone(&control.mailbox));
    control.work.spawn(actor::inherit(async move {
        for batch in changes.chunks(MAX_CHANGES - 1) {
            let (routes, events): (Vec<RouteChange>, Vec<StoredEvent>) = batch.iter().cloned().unzip();
            for change in &routes {
                leader.nodes().withhold(&change.from, change.region, true);
            }
            if let Err(error) = leader.change_routes(&routes, Vec::new(), events).await {
                for change in &routes {
                    leader.nodes().withhold(&change.from, change.region, false);
                }
                answer(reply, Err(not_done(error)));
                return Done::Nothing;
            }
            failover::announce(&leader, &mailbox, &routes);
        }
        answer(reply, Ok(response));
        Done::Nothing
    }));
}

/// Returns the reason to retry if a failover or a range change is in progress on the region. Both end without an operator.
fn brief_claim(control: &Control, region: RegionId) -> Option<&'static str> {
    if control.failover.is_in_flight(region) {
        return Some("it is being failed over");
    }
    control.procedures.is_changing_range(region).then_some("a split or merge of it is being stored or undone")
}

fn describe(control: &Control, region: RegionId, node: &NodeKey, epoch: Epoch) -> RegionLoss {
    let entry = control.leader.nodes().get(node);
    RegionLoss {
        region_id: region.0,
        cluster_id: node.cluster.0,
        storage: entry.as_ref().map(|entry| entry.storage_of(region).to_owned()).unwrap_or_default(),
        last_node: node.id.0,
        last_node_heard_ms: entry.as_ref().map_or(0, |entry| entry.last_activity_ms),
        epoch: epoch.0,
        ..RegionLoss::default()
    }
}

/// The node on which the region begins anew, or why it does not.
fn heir(
    control: &Control,
    region: RegionId,
    node: &NodeKey,
    epoch: Epoch,
    now: BootTime,
) -> Result<NodeKey, Refusal> {
    if let Some(why) = brief_claim(control, region) {
        return Err(Refusal::Temporary(why.to_owned()));
    }
    let candidates = failover::candidates(control, node.cluster, now);
    let (storage, lacks_data, fails, is_gone) = {
        let entry = control.leader.nodes().get(node).ok_or_else(|| format!("{node} is not known"))?;
        if control.leader.is_writable(&entry, region, now) {
            return Err(format!("{node} leads it: nothing is lost").into());
        }
        let health = control.leader.nodes().health(&entry, &control.leader.nodes().listening(), now);
        let is_gone = entry.is_dead() || matches!(health, Health::Lost { .. });
        let fails = entry.failure(region).is_some();
        (entry.storage_of(region).to_owned(), entry.lacks_data_of(region), fails, is_gone)
    };
    let is_here = !is_gone && fails && !lacks_data;
    if !is_gone && !lacks_data && !fails {
        let why =
            format!("{node} lives and has its data: `metactl why region {region}` says what it waits for");
        let is_held = control.leader.recovery().held.contains_key(&region);
        return Err(if is_held { Refusal::Final(why) } else { Refusal::Temporary(why) });
    }
    let has_it = |it: &&Candidate| {
        it.storage == storage && !storage.is_empty() && it.exclusion(Some(node.id)).is_none()
    };
    if let Some(heir) = candidates.iter().find(has_it).filter(|_| !is_here) {
        return Err(format!("node {} has its data, and gets it by itself", heir.node).into());
    }
    let free_at = control.leader.free_at(node, region, epoch, false, now);
    if now < free_at {
        let left = free_at.since(now).as_secs_f64();
        return Err(Refusal::Temporary(format!(
            "{node} may still write to it for {left:.1} s: try it again then"
        )));
    }
    if epoch.next() <= epoch {
        return Err("it has the highest epoch there is".to_owned().into());
    }
    // The region begins without data, so any storage will do. Its keyspace and zones still apply.
    let copied = failover::Copied::on(&control.leader, node, region);
    let needs = Needs { storage: "", ..copied.needs() };
    if !is_gone && (!needs.range || control.leader.nodes().get(node).is_some_and(|entry| entry.takes_ranges))
    {
        return Ok(*node);
    }
    let heir = Placer::new(&candidates).place_in_group(&mut Group::new(), Some(node.id), needs);
    let heir = heir.ok_or_else(|| no_candidate_reason(&candidates, node.cluster, Some(node.id), needs))?;
    Ok(NodeKey { id: heir, ..*node })
}
