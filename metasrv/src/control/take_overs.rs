//! Follows each split and merge until its take-over has finished, and undoes one that cannot finish.
//!
//! A route names its take-over until the region is granted a lease. The leader then removes it, so that nothing later depends on the source.
//!
//! An undo gives the keys back to the source. That is safe only if the receiving region never accepted a write for them. The region
//! accepts one only under a lease, and is granted a lease only after its storage has recorded the new range. So the leader withholds
//! the region and lists the storage: if the range is not recorded, no write was accepted, and none will be. For a storage that cannot
//! be listed, an operator can undo a split that this leader stored and never granted.
//!
//! The undo of a merge brings back the id of the region that ended. It is the same region, with its first key and its data, under a
//! higher epoch than it ever had.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::grant::Reported;
use metasrv_core::id::{Epoch, NodeKey, RegionId};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{KeyRange, RegionPart, StoredEvent};

use super::commands::{free_route, not_done};
use super::storage_calls::{self, Listing};
use super::{Control, procedures};
use crate::actor;
use crate::clock::wall_clock_ms;
use crate::leader::{ControlError, Leader, Piece, RouteEdit};
use crate::mailbox::HeartbeatMailbox;
use crate::schema::event;
use crate::schema::region::{Common, Region};
use crate::store::MAX_CHANGES;

/// A take-over that has failed for this long is undone. A failover to another datanode fits into this time.
const UNDO_AFTER: Duration = Duration::from_secs(15);

/// Interval between checks of the pending take-overs.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Interval between scans of all routes for take-overs that earlier terms or a restore have left.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);

/// The regions whose routes name a take-over.
#[derive(Default)]
pub struct TakeOvers {
    pending: BTreeMap<RegionId, Pending>,
    check_at: BootTime,
    scan_at: BootTime,
    is_clearing: bool,
}

#[derive(Default)]
struct Pending {
    /// The epoch of the take-over, if this leader stored it.
    stored_here: Option<u64>,
    /// The epoch of the take-over that fails, and when the first failure was seen or the last undo was tried.
    failing: Option<(u64, BootTime)>,
}

impl TakeOvers {
    /// Notes a split or merge that this leader has stored.
    pub(super) fn stored(&mut self, region: RegionId, epoch: Epoch) {
        self.pending.insert(region, Pending { stored_here: Some(epoch.0), failing: None });
    }

    /// Notes that the transaction which removes finished take-overs has ended.
    pub(super) fn cleared(&mut self) {
        self.is_clearing = false;
    }

    /// Returns whether the take-over of this region has failed at least once.
    pub(super) fn has_failed(&self, region: RegionId) -> bool {
        self.pending.get(&region).is_some_and(|pending| pending.failing.is_some())
    }

    /// Returns a region that keeps failing to take keys over from `source`.
    pub(super) fn failing_taker(&self, leader: &Leader, source: RegionId) -> Option<RegionId> {
        let mut failing = self.pending.iter().filter(|(_, it)| it.failing.is_some()).map(|(id, _)| *id);
        failing.find(|id| {
            let part = leader.routed(*id).and_then(|(_, route)| route.about.takes_over.clone());
            part.is_some_and(|part| part.region_id == source.0)
        })
    }
}

/// Removes finished take-overs from their routes, and starts to undo those that keep failing.
pub(super) fn turn(control: &mut Control, now: BootTime) {
    let (leader, state) = (Arc::clone(&control.leader), &mut control.take_overs);
    if now < state.check_at {
        return;
    }
    state.check_at = now + CHECK_INTERVAL;
    if now >= state.scan_at && !leader.whole_keyspaces().is_empty() {
        state.scan_at = now + SCAN_INTERVAL;
        for entry in leader.nodes().iter() {
            for (id, _) in entry.regions.iter().filter(|(_, region)| region.about.takes_over.is_some()) {
                state.pending.entry(*id).or_default();
            }
        }
    }
    let (mut finished, mut overdue) = (Vec::new(), Vec::new());
    state.pending.retain(|id, pending| {
        if finished.len() >= MAX_CHANGES - 1 {
            return true;
        }
        let Some((node, region)) = leader.routed(*id) else { return false };
        let (Some(part), Some(entry)) = (&region.about.takes_over, leader.nodes().get(&node)) else {
            return false;
        };
        pending.failing = pending.failing.filter(|(epoch, _)| *epoch == part.epoch);
        if !entry.owes_take_over(*id) {
            *pending = Pending::default();
            let about = Arc::new(region.about.but(|common| Common { takes_over: None, ..common }));
            finished.push(RouteEdit {
                node,
                region: *id,
                revision: region.revision,
                route: Some(region.with(about)),
            });
        } else if let Some(failure) = entry.failure(*id) {
            let (_, since) = pending.failing.get_or_insert((part.epoch, now));
            if now.since(*since) >= UNDO_AFTER {
                *since = now;
                overdue.push((*id, failure.why.clone()));
            }
        }
        true
    });
    finished.retain(|edit| free_route(control, edit.region).is_ok());
    if !finished.is_empty() && !std::mem::replace(&mut control.take_overs.is_clearing, true) {
        control.work.spawn(async move {
            if let Err(error) = leader.edit_routes(&finished, Vec::new()).await {
                tracing::debug!(%error, "finished take-overs stay in their routes until the next check");
            }
            super::Done::TakeOversCleared
        });
    }
    if control.orders.maintenance() {
        return;
    }
    for (region, why) in overdue {
        let log = move |result: Result<Undone, ControlError>| {
            if let Err(error) = result {
                tracing::warn!(%region, %error, "a take-over keeps failing and cannot be undone");
            }
        };
        undo(control, region, Origin::Leader, format!("the take-over keeps failing: {why}"), log);
    }
}

/// Who wants a take-over undone.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Leader,
    Operator,
}

/// The result of an undo.
pub(super) struct Undone {
    /// The region that has the keys again.
    pub source: RegionId,
    /// Its new epoch.
    pub epoch: Epoch,
}

/// Undoes the split that created `region`, or the merge into it. Calls `done` when the outcome is certain.
pub(super) fn undo(
    control: &mut Control,
    region: RegionId,
    origin: Origin,
    reason: String,
    done: impl FnOnce(Result<Undone, ControlError>) + Send + 'static,
) {
    let undo = match Undo::prepare(control, region, origin) {
        Ok(undo) => undo,
        Err(error) => return done(Err(error)),
    };
    let pieces: Vec<&Piece> =
        std::iter::once(&undo.taker.0).chain(undo.parent.as_ref().map(|it| &it.0)).collect();
    let claims = procedures::claim_ranges(control, &pieces);
    let (leader, mailbox) = (Arc::clone(&control.leader), Arc::clone(&control.mailbox));
    control.work.spawn(actor::inherit(async move {
        let node = undo.taker.0.node;
        let result = undo.run(&leader, &mailbox, &reason).await;
        if result.is_err() && !undo.was_withheld {
            leader.nodes().withhold(&node, region, false);
        }
        done(result);
        procedures::ranges_done(node.cluster, claims)
    }));
}

struct Undo {
    taker: (Piece, Region),
    part: RegionPart,
    keys: KeyRange,
    /// The region that was split. `None` for a merge.
    parent: Option<(Piece, Region)>,
    /// The datanode that can list the storage. `None`: this leader knows that the taker was never granted.
    lister: Option<NodeKey>,
    was_withheld: bool,
}

impl Undo {
    /// Checks that the take-over can be undone, and withholds the taker.
    fn prepare(control: &Control, id: RegionId, origin: Origin) -> Result<Undo, ControlError> {
        let leader = &control.leader;
        let piece = |region: RegionId| {
            free_route(control, region)?;
            let found = leader.routed(region).and_then(|(node, route)| {
                Some((Piece { node, region, epoch: route.epoch, range: route.range()?.unpack() }, route))
            });
            found.ok_or_else(|| ControlError::NotFound(format!("there is no region {region}")))
        };
        let finished = || ControlError::Refused(format!("region {id} has finished its take-over: try again"));
        let taker = piece(id)?;
        let part = taker.1.about.takes_over.as_deref().cloned().ok_or_else(finished)?;
        let keys = part.range.clone().ok_or_else(finished)?;
        let parent = (keys == taker.0.range).then(|| piece(RegionId(part.region_id))).transpose()?;
        let is_unfit = |(piece, route): &(Piece, Region)| {
            let owes = leader.nodes().get(&piece.node).is_none_or(|entry| entry.owes_take_over(piece.region));
            owes || route.awaits_recovery() || piece.range.end != keys.start
        };
        if parent.as_ref().is_some_and(is_unfit) {
            return Err(ControlError::Refused(format!(
                "region {} was split or merged again after region {id} was split off: merge it back up to region {id} first",
                part.region_id
            )));
        }
        let node = taker.0.node;
        let mut entry =
            leader.nodes().get_mut(&node).filter(|entry| entry.owes_take_over(id)).ok_or_else(finished)?;
        let lister = entry.lists_stored_regions.then_some(node).filter(|_| !entry.lacks_data_of(id));
        // Undoing a merge brings back the id of the region that ended, so it needs the evidence of a listing.
        let stored_here = parent.is_some()
            && control.take_overs.pending.get(&id).is_some_and(|it| it.stored_here == Some(part.epoch));
        if lister.is_none() && !(stored_here && origin == Origin::Operator) {
            let cure = match stored_here {
                true => "Merge at the key of the split to undo it".to_owned(),
                false => format!("Repair the cause that `metactl why region {id}` names"),
            };
            return Err(ControlError::Refused(format!(
                "{node} cannot list its storage to show that region {id} has accepted no write. {cure}"
            )));
        }
        let was_withheld = entry.regions.is_withheld(&id);
        entry.regions.withhold(id);
        drop(entry);
        Ok(Undo { taker, part, keys, parent, lister, was_withheld })
    }

    async fn run(
        &self,
        leader: &Leader,
        mailbox: &HeartbeatMailbox,
        reason: &str,
    ) -> Result<Undone, ControlError> {
        let (taker, source) = (&self.taker.0, RegionId(self.part.region_id));
        let mut highest = self.parent.iter().map(|(parent, _)| parent.epoch).fold(taker.epoch, Epoch::max);
        if let Some(node) = &self.lister {
            let listing = storage_calls::list(leader, mailbox, node).await.map_err(ControlError::Refused)?;
            self.check(&listing)?;
            let stored = [taker.region, source].into_iter().filter_map(|region| listing.get(&region));
            highest = stored.map(|stored| Epoch(stored.storage_epoch)).fold(highest, Epoch::max);
        }
        let epoch = highest.next();
        let edit = |(piece, route): &(Piece, Region), range: Option<KeyRange>| {
            let about = |range: KeyRange| {
                route.about.but(|common| Common { takes_over: None, ..common }).with_keys(&range)
            };
            let changed = range.map(|range| route.with(about(range)).under(epoch, 0));
            RouteEdit { node: piece.node, region: piece.region, revision: route.revision, route: changed }
        };
        let edits = match &self.parent {
            Some(parent) => [
                edit(parent, Some(KeyRange { end: self.keys.end.clone(), ..parent.0.range.clone() })),
                edit(&self.taker, None),
            ],
            None => {
                // A bound that is kept stops sharding by load from repeating the merge.
                let about = self.taker.1.about.but(|common| Common {
                    takes_over: None,
                    bound_is_kept: true,
                    ..common
                });
                let route = Some(Region::new(epoch, 0, wall_clock_ms(), about.with_keys(&self.keys)));
                let left = KeyRange { end: self.keys.start.clone(), ..taker.range.clone() };
                [
                    edit(&self.taker, Some(left)),
                    RouteEdit { node: taker.node, region: source, revision: 0, route },
                ]
            }
        };
        leader.edit_routes(&edits, self.events(epoch, reason)).await.map_err(not_done)?;
        tracing::warn!(term = %leader.term(), region = %taker.region, %source, %epoch, reason, "take-over undone");
        for edit in edits.iter().filter(|edit| edit.route.is_some()) {
            leader.tell_to_open(mailbox, &edit.node, &[Reported { region: edit.region, epoch }]);
        }
        Ok(Undone { source, epoch })
    }

    /// Returns one event for each of the two routes that the undo changes.
    fn events(&self, epoch: Epoch, reason: &str) -> Vec<StoredEvent> {
        let (Piece { node, region: taker, epoch: last, .. }, source) =
            (&self.taker.0, RegionId(self.part.region_id));
        let why = format!("region {source} has its keys back from region {taker}{}", event::because(reason));
        match &self.parent {
            Some((parent, _)) => vec![
                event::take_over_undone(&parent.node, source, epoch, &why),
                event::region_dropped(
                    node,
                    *taker,
                    *last,
                    &format!("its split from region {source} was undone"),
                ),
            ],
            None => vec![
                event::take_over_undone(node, *taker, epoch, &why),
                event::region_created(
                    node,
                    source,
                    epoch,
                    &format!("its merge into region {taker} was undone"),
                ),
            ],
        }
    }

    /// Checks by the storage's records that the taker never served the keys, and that the source still has them.
    fn check(&self, listing: &Listing) -> Result<(), ControlError> {
        let (id, source) = (self.taker.0.region, RegionId(self.part.region_id));
        let has_served = listing.get(&id).is_some_and(|stored| {
            stored.unrecorded_writes
                || stored.stored_ranges.iter().any(|range| range.epoch >= self.part.epoch)
        });
        if has_served {
            return Err(ControlError::Refused(format!(
                "region {id} may have accepted writes since its take-over. `metactl why region {id}` says why it cannot be opened"
            )));
        }
        let covers = |range: &KeyRange| {
            range.start <= self.keys.start
                && (range.end.is_empty() || (!self.keys.end.is_empty() && self.keys.end <= range.end))
        };
        let mut ranges = listing.get(&source).into_iter().flat_map(|stored| &stored.stored_ranges);
        if !ranges.any(|stored| stored.range.as_ref().is_some_and(covers)) {
            return Err(ControlError::Refused(format!(
                "the storage no longer has these keys in region {source}. `metactl region accept-loss {id} --dry-run` shows what is lost"
            )));
        }
        Ok(())
    }
}
