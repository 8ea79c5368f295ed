//! Undoes a split or merge whose take-over cannot finish.
//!
//! An undo gives the keys back to the source. That is safe only if the receiving region never accepted a
//! write for them. The region accepts one only under a lease, and is granted a lease only after its storage
//! has recorded the new range. So the leader withholds the region and lists the storage: if the range is not
//! recorded, no write was accepted, and none will be. For a storage that cannot be listed, an operator can
//! undo a split that this leader stored and never granted.
//!
//! The undo of a merge brings back the id of the region that ended. It is the same region, with its first key
//! and its data, under a higher epoch than it ever had.

use std::sync::Arc;

use futures_util::FutureExt as _;
use metasrv_base::clock::wall_clock_ms;
use metasrv_core::grant::Reported;
use metasrv_core::id::{Epoch, NodeKey, RegionId};
use metasrv_core::procedure::{Kind, ProcedureId};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{KeyRange, RegionPart, StoredEvent};
use metasrv_store::schema::event;
use metasrv_store::schema::region::{Region, SharedAttributes};

use super::{Action, Procedure, Receipt, Step};
use crate::context::claims::Claim;
use crate::context::storage_calls::{self, StorageListing};
use crate::context::{Context, view};
use metasrv_leader::mailbox::HeartbeatMailbox;
use metasrv_leader::{ControlError, Leader, Node, RangeRegion, RouteEdit};

/// A request to undo the split that created `region`, or the merge into it.
///
/// The receipt names the region that has the keys again, and its new epoch.
pub struct UndoSpec {
    pub region: RegionId,
    /// Whether an operator requested the undo. An operator may undo a split even if the storage cannot be
    /// listed.
    pub by_operator: bool,
    pub reason: String,
}

impl Action for UndoSpec {
    fn prepare(self: Box<Self>, cx: &Context, _: BootTime) -> Result<Box<dyn Procedure>, ControlError> {
        let undo = Arc::new(UndoPlan::prepare(cx, self.region, self.by_operator)?);
        Ok(Box::new(UndoRun { id: ProcedureId(cx.leader.writer().new_id()), undo, reason: self.reason }))
    }
}

struct UndoRun {
    id: ProcedureId,
    undo: Arc<UndoPlan>,
    reason: String,
}

impl Procedure for UndoRun {
    fn id(&self) -> ProcedureId {
        self.id
    }

    fn claims(&self) -> Vec<Claim> {
        let regions = std::iter::once(&self.undo.taker).chain(&self.undo.parent);
        regions.map(|(piece, _)| Claim::route(piece.node.cluster, Kind::Range, piece.region)).collect()
    }

    fn step(&mut self, cx: &mut Context, _: BootTime) -> Step {
        let (leader, mailbox) = (Arc::clone(&cx.leader), Arc::clone(&cx.mailbox));
        let (id, undo, reason) = (self.id, Arc::clone(&self.undo), self.reason.clone());
        let run = async move {
            let result = undo.run(&leader, &mailbox, &reason).await;
            if result.is_err() && !undo.was_withheld {
                leader.leases().resume(&undo.taker.0.node, undo.taker.0.region);
            }
            result.map(|(region, epoch)| Receipt { id, region, epoch, ..Receipt::default() })
        };
        Step::Run(run.boxed())
    }
}

struct UndoPlan {
    taker: (RangeRegion, Region),
    part: RegionPart,
    keys: KeyRange,
    /// The region that was split. `None` for a merge.
    parent: Option<(RangeRegion, Region)>,
    /// The datanode that can list the storage. `None` if this leader knows that the receiving region never
    /// had a lease.
    lister: Option<NodeKey>,
    was_withheld: bool,
}

impl UndoPlan {
    /// Checks that the take-over can be undone, and stops grants to the receiving region.
    fn prepare(cx: &Context, id: RegionId, by_operator: bool) -> Result<UndoPlan, ControlError> {
        let leader = &cx.leader;
        let piece = |region: RegionId| {
            view::unclaimed_route(cx, region)?;
            let found = leader.nodes().find_route(region).and_then(|(node, route)| {
                Some((
                    RangeRegion { node, region, epoch: route.epoch, range: route.range()?.unpack() },
                    route,
                ))
            });
            found.ok_or_else(|| ControlError::NotFound(cx.leader.nodes().region_not_found(region)))
        };
        let finished = || {
            ControlError::Refused(format!("region {id} has just finished its take-over. Repeat the command"))
        };
        let taker = piece(id)?;
        let part = taker.1.attributes.takes_over.as_deref().cloned().ok_or_else(finished)?;
        let keys = part.range.clone().ok_or_else(finished)?;
        let parent = (keys == taker.0.range).then(|| piece(RegionId(part.region_id))).transpose()?;
        let is_unfit = |(piece, route): &(RangeRegion, Region)| {
            let entry = leader.nodes().get(&piece.node);
            let owes = entry.is_none_or(|entry| entry.regions.has_pending_take_over(piece.region));
            owes || route.awaits_recovery() || piece.range.end != keys.start
        };
        if parent.as_ref().is_some_and(is_unfit) {
            return Err(ControlError::Refused(format!(
                "region {} was split or merged again after region {id} was split off. First merge it \
                 until it borders on region {id} again",
                part.region_id
            )));
        }
        let node = taker.0.node;
        let is_pending = |entry: &Node| entry.regions.has_pending_take_over(id);
        let entry = leader.nodes().get(&node).filter(|entry| is_pending(entry)).ok_or_else(finished)?;
        let can_list = entry.process.abilities().lists_stored_regions && !entry.regions.lacks_data_of(id);
        let lister = can_list.then_some(node);
        // Undoing a merge brings back the id of the region that ended, so it needs the evidence of a listing.
        let stored_here = parent.is_some()
            && cx.take_overs.pending.get(&id).is_some_and(|it| it.stored_here == Some(part.epoch));
        if lister.is_none() && !(stored_here && by_operator) {
            let cure = match stored_here {
                true => "To undo the split, run `metactl keyspace merge` at the same key".to_owned(),
                false => format!("Run `metactl why region {id}`, and repair the cause"),
            };
            return Err(ControlError::Refused(format!(
                "{node:#} cannot list its storage, so the leader cannot verify that region {id} has \
                 accepted no write. {cure}"
            )));
        }
        let was_withheld = entry.regions.is_withheld(&id);
        drop(entry);
        leader.leases().withhold_if(&node, id, is_pending).then_some(()).ok_or_else(finished)?;
        Ok(UndoPlan { taker, part, keys, parent, lister, was_withheld })
    }

    async fn run(
        &self,
        leader: &Leader,
        mailbox: &HeartbeatMailbox,
        reason: &str,
    ) -> Result<(RegionId, Epoch), ControlError> {
        let (taker, source) = (&self.taker.0, RegionId(self.part.region_id));
        let mut highest = self.parent.iter().map(|(parent, _)| parent.epoch).fold(taker.epoch, Epoch::max);
        if let Some(node) = &self.lister {
            let listing = storage_calls::list(leader, mailbox, node).await.map_err(ControlError::Refused)?;
            self.check(&listing)?;
            let stored = [taker.region, source].into_iter().filter_map(|region| listing.get(&region));
            highest = stored.map(|stored| Epoch(stored.storage_epoch)).fold(highest, Epoch::max);
        }
        let epoch = highest.next();
        let edit = |(piece, route): &(RangeRegion, Region), range: Option<KeyRange>| {
            let range_epoch = route.epoch.next();
            let about = |range: KeyRange| {
                route
                    .attributes
                    .with_common(|common| SharedAttributes { takes_over: None, range_epoch, ..common })
                    .with_range(&range)
            };
            let changed = range.map(|range| route.with_attributes(about(range)).with_epoch(epoch, 0));
            RouteEdit { node: piece.node, region: piece.region, revision: route.revision, route: changed }
        };
        let edits = match &self.parent {
            Some(parent) => [
                edit(parent, Some(KeyRange { end: self.keys.end.clone(), ..parent.0.range.clone() })),
                edit(&self.taker, None),
            ],
            None => {
                // A kept bound stops sharding by load from repeating the merge.
                let about = self.taker.1.attributes.with_common(|common| SharedAttributes {
                    takes_over: None,
                    bound_is_kept: true,
                    served: common.source_served,
                    range_epoch: epoch,
                    ..common
                });
                let route = Some(Region::new(epoch, 0, wall_clock_ms(), about.with_range(&self.keys)));
                let left = KeyRange { end: self.keys.start.clone(), ..taker.range.clone() };
                [
                    edit(&self.taker, Some(left)),
                    RouteEdit { node: taker.node, region: source, revision: 0, route },
                ]
            }
        };
        leader.routes().edit_routes(&edits, self.events(epoch, reason)).await.map_err(ControlError::from)?;
        tracing::warn!(term = %leader.leadership().term(), region = %taker.region, %source, %epoch, reason, "take-over undone");
        for edit in edits.iter().filter(|edit| edit.route.is_some()) {
            leader.opener().send_open_instruction(
                mailbox,
                &edit.node,
                &[Reported { region: edit.region, epoch }],
            );
        }
        Ok((source, epoch))
    }

    /// Returns one event for each of the two routes that the undo changes.
    fn events(&self, epoch: Epoch, reason: &str) -> Vec<StoredEvent> {
        let (RangeRegion { node, region: taker, epoch: last, .. }, source) =
            (&self.taker.0, RegionId(self.part.region_id));
        let why =
            format!("region {source} has its keys back from region {taker}{}", event::reason_suffix(reason));
        match &self.parent {
            Some((parent, _)) => vec![
                event::take_over_undone(&parent.node, source, epoch, &why),
                event::region_dropped(
                    node,
                    *taker,
                    *last,
                    &format!("the split from region {source} was undone"),
                ),
            ],
            None => vec![
                event::take_over_undone(node, *taker, epoch, &why),
                event::region_created(
                    node,
                    source,
                    epoch,
                    &format!("the merge into region {taker} was undone"),
                ),
            ],
        }
    }

    /// Checks in the storage's listing that the receiving region never served the keys, and that the source
    /// still has them.
    fn check(&self, listing: &StorageListing) -> Result<(), ControlError> {
        let (id, source) = (self.taker.0.region, RegionId(self.part.region_id));
        let has_served = listing.get(&id).is_some_and(|stored| {
            stored.unrecorded_writes
                || stored.stored_ranges.iter().any(|range| range.epoch >= self.part.epoch)
        });
        if has_served {
            return Err(ControlError::Refused(format!(
                "region {id} may have accepted writes since its take-over. Run `metactl why region {id}` \
                 to see why it cannot be opened"
            )));
        }
        let covers = |range: &KeyRange| {
            range.start <= self.keys.start
                && (range.end.is_empty() || (!self.keys.end.is_empty() && self.keys.end <= range.end))
        };
        let mut ranges = listing.get(&source).into_iter().flat_map(|stored| &stored.stored_ranges);
        if !ranges.any(|stored| stored.range.as_ref().is_some_and(covers)) {
            return Err(ControlError::Refused(format!(
                "the storage no longer has these keys in region {source}. Restore that region's files, or \
                 give up the data of region {id} (docs/runbook.md#give-up-data)"
            )));
        }
        Ok(())
    }
}
