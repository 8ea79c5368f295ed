//! Lets an operator accept the loss of a region's data, so that the region becomes writable again.
//!
//! | state of the region | result |
//! | --- | --- |
//! | its datanode leads it, but requests fail | reopens there, without the data that cannot be read |
//! | its datanode leads it | refused: nothing is lost |
//! | its datanode has the storage, but cannot open the region | starts empty there if its files are missing; existing files are not deleted |
//! | an eligible datanode has its data | refused: failover moves it there |
//! | its datanode may still write to it, or has not tried to open it yet | refused for now: its failover is held, and the caller retries |
//! | it is being failed over, or its split or merge is being undone | refused for now, as above |
//! | its datanode restarted with another storage | starts empty there |
//! | its datanode is lost | starts empty on the datanode that placement chooses |

use std::sync::Arc;
use std::time::Duration;

use metasrv_base::format::format_duration;
use metasrv_core::id::{Epoch, NodeKey, RegionId};
use metasrv_core::placement::{Candidate, Group, Needs, Placer};
use metasrv_core::procedure::Kind as ProcedureKind;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{AcceptLossRequest, AcceptLossResponse, RegionLoss, StoredEvent};
use metasrv_store::schema::event::{self, DataOutcome, RouteChange};

use super::background::reply_from_task;
use super::queue::Command;
use crate::context::Context;
use crate::context::view::{self, RegionSnapshot};
use crate::failover;
use crate::state::ControlState;
use metasrv_leader::{Leader, Node, Reply, answer, no_candidate_reason};

/// Time for which a request holds the failover of a region. Each failover would restart the wait for the
/// region's lease.
const FAILOVER_HOLD: Duration = Duration::from_secs(15);

/// The reason why the loss of a region is not accepted.
enum LossRefusal {
    Final(String),
    /// The obstacle passes without intervention, so the caller should retry.
    Temporary(String),
}

impl From<String> for LossRefusal {
    fn from(why: String) -> LossRefusal {
        LossRefusal::Final(why)
    }
}

/// Reports what each region would lose, and accepts the loss unless `dry_run` is set. A refusal for one
/// region does not block the others.
impl Command for AcceptLossRequest {
    type Response = AcceptLossResponse;

    fn run(self, state: &mut ControlState, reply: Reply<AcceptLossResponse>, now: BootTime) {
        let cx = &mut state.cx;
        let mut losses = Vec::with_capacity(self.region_ids.len());
        let mut changes: Vec<(RouteChange, StoredEvent)> = Vec::new();
        for region in self.region_ids.iter().copied().map(RegionId) {
            // An unknown region id may be a typo, so it fails the whole request.
            let claimed = cx.leader.nodes().route_of(region).filter(|_| brief_claim(cx, region).is_some());
            let (node, epoch) = match claimed.map_or_else(|| view::unclaimed_route(cx, region), Ok) {
                Ok(route) => route,
                Err(error) => return answer(reply, Err(error)),
            };
            let mut loss = describe(&cx.leader, region, &node, epoch);
            match choose_new_owner(cx, region, &node, epoch, now) {
                Err(LossRefusal::Final(why)) => loss.refusal = why,
                Err(LossRefusal::Temporary(why)) => {
                    (loss.refusal, loss.retry) = (why, true);
                    if !self.dry_run {
                        state.failover.hold(region, now, now + FAILOVER_HOLD);
                    }
                }
                Ok(to) => {
                    loss.to_node = to.id.0;
                    if !self.dry_run {
                        state.failover.hold(region, now, now + Duration::from_secs(1));
                    }
                    let change = RouteChange {
                        region,
                        from: node,
                        from_epoch: epoch,
                        to,
                        epoch: epoch.next(),
                        data: DataOutcome::Lost,
                        pins: false,
                    };
                    let event = event::region_loss_accepted(&change, &loss.storage, &self.reason);
                    changes.push((change, event));
                }
            }
            losses.push(loss);
        }
        let response = AcceptLossResponse { regions: losses };
        if self.dry_run || changes.is_empty() {
            return answer(reply, Ok(response));
        }
        let (leader, mailbox) = (Arc::clone(&cx.leader), Arc::clone(&cx.mailbox));
        reply_from_task(state, reply, async move {
            for batch in changes.chunks(leader.writer().batch_size()) {
                let (routes, events): (Vec<RouteChange>, Vec<StoredEvent>) = batch.iter().cloned().unzip();
                for change in &routes {
                    leader.leases().withhold(&change.from, change.region);
                }
                if let Err(error) = leader.routes().change_routes(&routes, Vec::new(), events).await {
                    for change in &routes {
                        leader.leases().resume(&change.from, change.region);
                    }
                    return Err(error.into());
                }
                for change in &routes {
                    leader.quarantine().retry_region(&change.to, change.region);
                }
                failover::send_open_instructions(&leader, &mailbox, &routes);
            }
            Ok(response)
        });
    }
}

/// Returns the reason to retry if a failover or a range change is in progress on the region. Both end without
/// an operator.
fn brief_claim(cx: &Context, region: RegionId) -> Option<&'static str> {
    if cx.claims.has(ProcedureKind::Failover, region) {
        return Some("the region is being failed over");
    }
    cx.claims
        .has(ProcedureKind::Range, region)
        .then_some("a split or merge of the region is being stored or undone")
}

fn describe(leader: &Leader, region: RegionId, node: &NodeKey, epoch: Epoch) -> RegionLoss {
    let entry = leader.nodes().get(node);
    RegionLoss {
        region_id: region.0,
        cluster_id: node.cluster.0,
        storage: entry.as_ref().map(|entry| entry.storage_of(region).to_owned()).unwrap_or_default(),
        last_node: node.id.0,
        last_node_heard_ms: entry.as_ref().map_or(0, |entry| entry.liveness.last_activity_ms()),
        epoch: epoch.0,
        drops: entry.as_ref().map(|entry| describe_dropped_data(leader, entry, region)).unwrap_or_default(),
        ..RegionLoss::default()
    }
}

/// Says what the region gives up. Only a datanode that has the storage knows the details.
fn describe_dropped_data(leader: &Leader, node: &Node, region: RegionId) -> String {
    let behind = leader.recovery().status().behind.get(&region).cloned();
    match (behind, node.regions.failure(region).filter(|_| !node.regions.lacks_data_of(region))) {
        (Some(why), _) => format!(
            "the writes that the storage lacks, and the keys that it has in other regions. `metactl recover` keeps those \
             keys. The datanode reports: {why}"
        ),
        (None, Some(failure)) => {
            format!("what cannot be read, and nothing else. The datanode reports: {}", failure.why)
        }
        (None, None) if node.health.failing().contains(region) => {
            format!(
                "what cannot be read, and nothing else. The datanode reports: {}",
                node.health.request_error()
            )
        }
        (None, None) => format!("all its data, which is in {}", node.storage_name_of(region)),
    }
}

/// Returns the datanode on which the region starts empty, or the reason why its loss is not accepted.
fn choose_new_owner(
    cx: &Context,
    region: RegionId,
    node: &NodeKey,
    epoch: Epoch,
    now: BootTime,
) -> Result<NodeKey, LossRefusal> {
    if let Some(why) = brief_claim(cx, region) {
        return Err(LossRefusal::Temporary(why.to_owned()));
    }
    let candidates = view::candidates(cx, node.cluster, now);
    let name = format!("datanode {}", node.id);
    let (storage, lacks_data, fails, is_gone) = {
        let entry = cx.leader.nodes().get(node).ok_or_else(|| format!("the leader does not know {name}"))?;
        if cx.leader.nodes().is_writable(&entry, region, now) {
            // The same process gets the next epoch, so no lease has to expire.
            if entry.health.failing().contains(region) && epoch.next() > epoch {
                return Ok(*node);
            }
            return Err(format!("{name} writes to the region, so nothing is lost").into());
        }
        let is_gone = cx.leader.nodes().is_down(&entry, now);
        let fails = entry.regions.failure(region).is_some();
        (entry.storage_of(region).to_owned(), entry.regions.lacks_data_of(region), fails, is_gone)
    };
    let is_here = !is_gone && fails && !lacks_data;
    if !is_gone && !lacks_data && !fails {
        let why = format!(
            "{name} is alive and has the region's data. Run `metactl why region {region}` to see why it is not open"
        );
        let is_held = cx.leader.recovery().status().held.contains_key(&region);
        return Err(if is_held { LossRefusal::Final(why) } else { LossRefusal::Temporary(why) });
    }
    let has_it = |it: &&Candidate| {
        it.storage == storage && !storage.is_empty() && it.exclusion(Some(node.id)).is_none()
    };
    if let Some(successor) = candidates.iter().find(has_it).filter(|_| !is_here) {
        return Err(format!(
            "datanode {} has the region's data, and the region fails over to it automatically",
            successor.node
        )
        .into());
    }
    let free_at = cx.leader.leases().earliest_release(node, region, epoch, false, now);
    if now < free_at {
        let left = format_duration(free_at.since(now));
        return Err(LossRefusal::Temporary(format!(
            "{name} may still write to the region for {left}. Try again after that"
        )));
    }
    if epoch.next() <= epoch {
        return Err("the region's epoch cannot be raised any further".to_owned().into());
    }
    // The region begins without data, so any storage will do. Its keyspace and zones still apply.
    let snapshot = RegionSnapshot::lookup(&cx.leader, node, region);
    let needs = Needs { storage: "", ..snapshot.needs() };
    let takes_ranges = cx.leader.nodes().get(node).is_some_and(|it| it.process.abilities().supports_ranges);
    if !is_gone && (!needs.range || takes_ranges) {
        return Ok(*node);
    }
    let successor = Placer::new(&candidates).place_in_group(&mut Group::new(), Some(node.id), needs);
    let successor =
        successor.ok_or_else(|| no_candidate_reason(&candidates, node.cluster, Some(node.id), needs))?;
    Ok(NodeKey { id: successor, ..*node })
}
