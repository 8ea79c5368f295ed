//! Instructs datanodes to open their regions, and records and reports the regions that they cannot serve.

use std::sync::Arc;

use metasrv_base::conditions::Kind;
use metasrv_base::format::{format_count, format_list};
use metasrv_base::wire;
use metasrv_core::grant::Reported;
use metasrv_core::guard::Rule;
use metasrv_core::id::{Epoch, Incarnation, NodeKey, RegionId};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{Misfit, RegionOutcome, RegionTarget};
use metasrv_proto::meta::mailbox_message;
use metasrv_store::schema::event;
use metasrv_store::schema::region::{Region, served_to_proto};

use crate::fencing::Fencing;
use crate::mailbox::{HeartbeatMailbox, OPEN_REGIONS};
use crate::nodes::{Blame, Node, NodeTable};
use crate::quarantine::Quarantine;
use crate::recovery::Recovery;
use crate::term::TermHandles;

/// Maximum stored length of a node's error message, in bytes.
const MAX_ERROR_BYTES: usize = 512;

/// Builds the instructions to open regions, and handles their failures.
pub struct Opener {
    term: TermHandles,
    nodes: Arc<NodeTable>,
    fencing: Arc<Fencing>,
    recovery: Arc<Recovery>,
    quarantine: Arc<Quarantine>,
}

impl Opener {
    pub(crate) fn new(
        term: &TermHandles,
        nodes: &Arc<NodeTable>,
        fencing: &Arc<Fencing>,
        recovery: &Arc<Recovery>,
        quarantine: &Arc<Quarantine>,
    ) -> Opener {
        Opener {
            term: term.clone(),
            nodes: Arc::clone(nodes),
            fencing: Arc::clone(fencing),
            recovery: Arc::clone(recovery),
            quarantine: Arc::clone(quarantine),
        }
    }

    /// Immediately instructs a node to open regions that are routed to it. A heartbeat response repeats the
    /// instruction if it is lost.
    pub fn send_open_instruction(&self, mailbox: &HeartbeatMailbox, node: &NodeKey, regions: &[Reported]) {
        // A peer without metasrv's protocol extensions (nonce 0) would not understand the instruction. A
        // process that is waiting for its predecessor would claim the epoch at the storage without getting a
        // lease, leaving the region with no writer.
        let process = mailbox.pushers().process(node).filter(|process| process.nonce != 0);
        if !process.is_some_and(|process| self.nodes.may_be_granted(node, process)) {
            return;
        }
        let entry = self.nodes.get(node).filter(|it| !self.fencing.is_on_hold(it, self.term.now()));
        let targets = entry.map(|it| self.opening_targets(&it, regions)).unwrap_or_default();
        if targets.is_empty() {
            return;
        }
        let payload = mailbox_message::Payload::Instruction(wire::open_regions(self.term.number(), targets));
        let message = mailbox.new_message(node, OPEN_REGIONS, payload);
        let header = self.term.leadership.header(node);
        let outcome = match mailbox.push(node, header, message) {
            Ok(()) => "sent",
            Err(error) => {
                tracing::debug!(%error, "failed to send an instruction; the next heartbeat response will carry it");
                "not_sent"
            }
        };
        self.term.metrics.count_instruction("open_regions", outcome);
    }

    /// Records the failures in a node's reply to an instruction to open regions.
    pub fn record_open_outcomes(&self, node: &NodeKey, process: Incarnation, outcomes: &[RegionOutcome]) {
        if outcomes.iter().all(|outcome| outcome.error.is_empty()) {
            return;
        }
        let now = self.term.now();
        let Some(mut entry) = self.nodes.get_mut(node) else { return };
        if !entry.process.is(process) {
            return;
        }
        let (mut ahead, mut taken) = (Vec::new(), Vec::new());
        for outcome in outcomes.iter().filter(|outcome| !outcome.error.is_empty()) {
            let (region, epoch) = (RegionId(outcome.region_id), Epoch(outcome.storage_epoch));
            let is_repeated = entry.regions.failure(region).is_some();
            self.record_failure((node, &mut entry), region, &outcome.error, None, now);
            let Some(route) = entry.regions.get(&region).filter(|route| !route.awaits_recovery()) else {
                continue;
            };
            // The failure may be that of an instruction for an earlier epoch, so an equal epoch counts only if it repeats.
            if epoch > route.epoch {
                ahead.push(Reported { region, epoch });
            } else if epoch == route.epoch
                && is_repeated
                && outcome.misfit() == Misfit::default()
                && !outcome.storage_is_behind
            {
                // Another process may have got this epoch in a history that the store has lost.
                taken.push(Reported { region, epoch: epoch.next() });
            }
            if outcome.misfit() == Misfit::OutdatedRange {
                self.recovery.report_outdated(&entry, region);
            }
            if outcome.storage_is_behind {
                self.recovery.record_behind(region, outcome.error.chars().take(MAX_ERROR_BYTES).collect());
            }
        }
        self.recovery.raise_above(node, &mut entry, taken);
        // The application of a sidecar keeps epochs by key, so it also has those of a dropped keyspace.
        if entry.is_sidecar(node) {
            self.recovery.raise_above(node, &mut entry, ahead);
        } else {
            self.recovery.report_ahead(node, &mut entry, ahead);
        }
        drop(entry);
        self.nodes.mark_unserved(node);
    }

    /// Returns the targets of an instruction to open these regions. Omits regions that wait for recovery
    /// after a restore or for a drop, or are quarantined. Also omits keyspace regions whose epoch has changed, because their current range
    /// belongs to another epoch.
    pub fn opening_targets(&self, node: &Node, regions: &[Reported]) -> Vec<RegionTarget> {
        let storage: &str = node.storage.id();
        let may_waive_lease = self.fencing.allows_writes_past_lease(node);
        let (quarantine, now) = (self.quarantine.suspects(), self.term.now());
        let target = |wanted: &Reported| {
            if quarantine.delays_open(node, wanted.region, now) || node.regions.awaits_drop(wanted.region) {
                return None;
            }
            let known = node.regions.get(&wanted.region);
            // The stored key range is valid only for the region's current epoch.
            let about = known.filter(|region| region.epoch == wanted.epoch).map(|region| &region.attributes);
            // A region is known to be empty only as long as it was never granted, so an empty region must
            // wait for a lease before it writes.
            let has_data = known.is_some_and(|region| !region.is_loss_accepted())
                && !storage.is_empty()
                && node.storage_of(wanted.region) == storage;
            if known.is_some_and(|region| {
                region.awaits_recovery() || (about.is_none() && region.range().is_some())
            }) {
                return None;
            }
            // The first write to keys taken over in a split or merge needs a lease. Restore and undo rely on
            // this: without a lease from this leader, no node can start writing under a range that the
            // storage has not recorded.
            let needs_lease =
                about.is_none_or(|about| about.takes_over.is_some() && Rule::TakeOverNeedsLease.is_enabled());
            let has_catalog = node.storage.info().has_catalog;
            let name = known.filter(|region| has_catalog && region.range().is_some()).and_then(Region::group);
            Some(RegionTarget {
                until_refused: has_data && !needs_lease && may_waive_lease,
                region_id: wanted.region.0,
                epoch: wanted.epoch.0,
                loss_accepted: known.is_some_and(Region::is_loss_accepted),
                range: about.and_then(|about| Some(about.range.as_ref()?.unpack())),
                takes_over: about.and_then(|about| about.takes_over.as_deref().cloned()),
                served: about.and(node.served_of(wanted.region)).map(served_to_proto),
                source_served: about.and_then(|about| about.source_served()).map(served_to_proto),
                range_epoch: known.map_or(0, |region| region.range_epoch().0),
                created_at_ms: known.filter(|it| it.range().is_none()).map_or(0, |it| it.created_at_ms),
                keyspace: name.map(|name| name.to_string()).unwrap_or_default(),
                ..RegionTarget::default()
            })
        };
        regions.iter().filter_map(target).collect()
    }

    /// Records that a region failed to open, or that the process `by` has given it up.
    pub(crate) fn record_failure(
        &self,
        (key, node): (&NodeKey, &mut Node),
        region: RegionId,
        why: &str,
        by: Option<Incarnation>,
        now: BootTime,
    ) {
        let cut = why.char_indices().map(|(at, _)| at).find(|at| *at >= MAX_ERROR_BYTES);
        let why = cut.and_then(|at| why.get(..at)).unwrap_or(why);
        let Some(is_new) = node.regions.record_failure(region, why.to_owned(), by, now) else { return };
        if is_new {
            self.term.writer.queue_rate_limited(event::region_open_failed(key, region, why), now);
        }
        self.quarantine.assign_blame((key, node), region, now);
    }

    /// Raises or clears the health conditions for missing storages and regions that fail to open. Also prunes
    /// obsolete failure reports.
    pub fn report_unserved(&self, now: BootTime) {
        let found = self.term.found();
        self.quarantine.review_quarantine(now);
        let (mut unnamed, mut some_named) = (Vec::new(), false);
        let has_conditions =
            found.current(now).iter().any(|it| matches!(it.kind, Kind::StorageMissing | Kind::OpeningsFail));
        for mut entry in self.nodes.iter_mut() {
            let key = *entry.key();
            entry.regions.prune_stale_entries();
            if entry.regions.is_empty() {
                if has_conditions {
                    self.nodes.clear_unserved(&key);
                }
                continue;
            }
            if !entry.liveness.is_seen() {
                continue;
            }
            some_named |= !entry.storage.reported_id().is_empty();
            if metasrv_core::unnamed_storage::is_private(entry.storage.id()) {
                unnamed.push(key.id);
            }
            if let Some(region) = entry.regions.without_data().first() {
                self.nodes.list_unserved(&key);
                let what = format!(
                    "the datanode has {}, but the data of {} is in another one. Region {region} needs {}",
                    entry.storage.name(),
                    format_count(entry.regions.without_data().len(), "region"),
                    entry.storage_name_of(*region),
                );
                found.raise(Kind::StorageMissing, &key.to_string(), &what, now);
            } else if has_conditions {
                found.clear(Kind::StorageMissing, &key.to_string());
            }
            self.quarantine.report_quarantined(&entry, now);
            let failing =
                entry.regions.current_failures().find(|(_, it)| !matches!(it.blame, Blame::Crashes { .. }));
            if let Some((region, failure)) = failing {
                let what = format!(
                    "the datanode cannot open or write to {}, such as region {region}: {}",
                    format_count(entry.regions.failures().len(), "region"),
                    failure.why
                );
                found.raise(Kind::OpeningsFail, &key.to_string(), &what, now);
            } else if has_conditions {
                found.clear(Kind::OpeningsFail, &key.to_string());
            }
        }
        if unnamed.is_empty() {
            found.clear(Kind::StorageNotNamed, "");
        } else {
            unnamed.sort_unstable();
            let others = if some_named { ", although other datanodes report one" } else { "" };
            let (noun, verb) =
                if unnamed.len() == 1 { ("datanode", "reports") } else { ("datanodes", "report") };
            let what = format!("{noun} {} {verb} no storage id{others}", format_list(unnamed));
            found.raise(Kind::StorageNotNamed, "", &what, now);
        }
    }
}
