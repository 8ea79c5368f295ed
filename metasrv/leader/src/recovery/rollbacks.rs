//! Collects proof that the metadata store was rolled back. `metasrv/control/src/monitors/recovery/rollback.rs` acts on it.
//!
//! | proof | source | counts again in the same term |
//! | --- | --- | --- |
//! | the store lacks a change that was seen | a datanode's or a replica's stamp | never |
//! | a region id was never issued | a heartbeat, or the check of a storage | if the id exceeds the raised counter |
//! | a region has a higher epoch than its route | a heartbeat, or a failed open | if the epoch exceeds the raised route's |
//! | a route has an outdated range | a failed open | if the route was not compared with its storage |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metasrv_core::grant::Reported;
use metasrv_core::guard::Rule;
use metasrv_core::id::{Epoch, NodeKey, RegionId};
use metasrv_store::snapshot::floors::is_possible_region_id;

use super::Recovery;
use crate::channels::RegistrarRequest;
use crate::nodes::Node;

/// Maximum number of times that one term raises all routes. A faulty storage that keeps reporting higher epochs then
/// disturbs only its own regions.
const MAX_RAISES: u32 = 3;

/// The signs of a rollback that this term has seen.
#[derive(Default)]
pub struct RollbackEvidence {
    /// The proof for which the routes are still to be raised.
    pub proof: Option<String>,
    /// The highest epoch that a datanode or a storage had above a route.
    pub epoch: Epoch,
    /// The highest region id that a storage knows, or that a datanode has had open without a route.
    pub region_id: u64,
    /// The highest region id in a storage that may belong to another installation. The counter passes it only when an id
    /// is issued, because an installation with a raised counter no longer yields to an earlier one.
    pub foreign_region_id: u64,
    /// For each storage, the highest id above `explained_up_to` that a datanode has had open without a route.
    pub unrouted: BTreeMap<Arc<str>, u64>,
    /// A region up to this id that a datanode has open without a route was moved, merged or dropped. 0 until the recovery
    /// record is read, because an earlier term may have raised the counter above lost ids.
    pub explained_up_to: u64,
    /// The storages that have refused an outdated range.
    pub outdated: BTreeSet<Arc<str>>,
    /// Whether the leader has read the recovery record, which may hold the proof of an earlier term.
    pub is_record_read: bool,
    /// The epoch to which this term has last raised the routes.
    floor: Option<Epoch>,
    raises: u32,
}

impl RollbackEvidence {
    /// Records that all routes have at least the epoch `floor`, which settles the proof.
    pub fn settle(&mut self, floor: Epoch) {
        (self.proof, self.floor, self.raises) = (None, Some(floor), self.raises.saturating_add(1));
    }

    /// Returns whether this term may raise all routes once more.
    pub fn may_raise(&self) -> bool {
        self.raises < MAX_RAISES
    }

    /// Returns whether this term has raised all routes.
    pub fn has_raised(&self) -> bool {
        self.floor.is_some()
    }
}

impl Recovery {
    /// Reports proof that the metadata store has lost changes. The recovery then does what a restore would have done, unless
    /// it has done so in this term. A caller may hold a node's lock.
    pub fn report_rollback(&self, why: &str) {
        if !self.status().rollback.has_raised() {
            self.record_proof(why);
        }
    }

    /// Records proof that a datanode or its storage has given. The first one also holds back leases.
    pub fn report_lost_history(&self, why: &str) {
        if !self.status().rollback.has_raised() {
            self.term.leadership.hold_for_rollback();
        }
        self.record_proof(why);
    }

    fn record_proof(&self, why: &str) {
        let mut status = self.status();
        if status.rollback.proof.is_none() {
            (status.rollback.proof, status.is_round_wanted) = (Some(why.to_owned()), true);
            drop(status);
            self.term.control.wake();
        }
    }

    /// Judges the regions that a datanode has open without a route there, and those with a higher epoch than their route.
    pub(crate) fn review_strays(
        &self,
        node: &NodeKey,
        entry: &mut Node,
        unrouted: &[RegionId],
        ahead: Vec<Reported>,
    ) {
        self.report_ahead(node, entry, ahead);
        let highest = unrouted.iter().map(|region| region.0).filter(|id| is_possible_region_id(*id)).max();
        // A peer without metasrv's protocol extensions (nonce 0) may number its regions itself.
        let is_bound = entry.process.current().is_some_and(|process| process.nonce != 0);
        let Some(id) = highest.filter(|_| is_bound && Rule::ReportedIdsCount.is_enabled()) else {
            return;
        };
        let mut status = self.status();
        let evidence = &mut status.rollback;
        if id > evidence.explained_up_to.max(evidence.unrouted.get(entry.storage.id()).copied().unwrap_or(0))
        {
            evidence.unrouted.insert(Arc::clone(entry.storage.id()), id);
            evidence.region_id = evidence.region_id.max(id);
            status.is_round_wanted = true;
            drop(status);
            self.term.control.wake();
        }
    }

    /// Reports regions that a datanode or its storage has under higher epochs than their routes.
    pub(crate) fn report_ahead(&self, node: &NodeKey, entry: &mut Node, ahead: Vec<Reported>) {
        let Some(Reported { region, epoch }) = ahead.iter().copied().max_by_key(|it| it.epoch) else {
            return;
        };
        let mut status = self.status();
        status.rollback.epoch = status.rollback.epoch.max(epoch);
        let may_raise = status.rollback.may_raise();
        drop(status);
        if may_raise {
            self.report_lost_history(&format!(
                "{node:#} has region {region} under epoch {epoch}, which its route lacks"
            ));
        } else {
            self.raise_above(node, entry, ahead);
        }
    }

    /// Requests epochs above those in `ahead` for these regions alone.
    pub(crate) fn raise_above(&self, node: &NodeKey, entry: &mut Node, ahead: Vec<Reported>) {
        if !ahead.is_empty()
            && !entry.process.is_recording()
            && self.term.registrar.try_send(RegistrarRequest::RaiseAbove { node: *node, held: ahead }).is_ok()
        {
            entry.process.begin_recording();
        }
    }

    /// Reports that a storage has refused to open a region, because its route lacks a split or merge.
    pub(crate) fn report_outdated(&self, entry: &Node, region: RegionId) {
        let Some(route) = entry.regions.get(&region) else { return };
        let mut status = self.status();
        let evidence = &mut status.rollback;
        if evidence.may_raise() && evidence.floor.is_none_or(|floor| route.range_epoch() < floor) {
            evidence.outdated.insert(Arc::clone(entry.storage.id()));
            drop(status);
            self.report_lost_history(&format!(
                "the storage has a split or merge that the route of region {region} lacks"
            ));
        }
    }
}
