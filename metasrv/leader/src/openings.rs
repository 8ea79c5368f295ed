//! Instructs datanodes to open their regions, and records and reports the regions that they cannot serve.

use std::sync::Arc;
use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_base::format::{format_count, format_list};
use metasrv_base::metrics::Metrics;
use metasrv_base::wire;
use metasrv_core::grant::Reported;
use metasrv_core::guard::{Rule, enabled};
use metasrv_core::id::{Epoch, Incarnation, NodeKey, RegionId};
use metasrv_core::time::{BootTime, Clock};
use metasrv_proto::admin::{GivenUpRegion, RegionOutcome, RegionTarget};
use metasrv_proto::meta::mailbox_message;
use metasrv_store::schema::event;
use metasrv_store::schema::region::{Region, served_to_proto};

use crate::fencing::Fencing;
use crate::mailbox::{HeartbeatMailbox, OPEN_REGIONS};
use crate::nodes::{Blame, Node, NodeTable, RegionFailure};
use crate::quarantine::Quarantine;
use crate::recovery::Recovery;
use crate::term::{Leadership, TermHandles, TermWriter};

/// Maximum number of region failures tracked per node. Further failures would only repeat the same error.
const MAX_TRACKED_FAILURES: usize = 1_000;

/// Failures within this time count once. Instructions that have waited for one attempt all get its error.
const SAME_ATTEMPT: Duration = Duration::from_millis(50);

/// Maximum stored length of a node's error message, in bytes.
const MAX_ERROR_BYTES: usize = 512;

/// Builds the instructions to open regions, and handles their failures.
pub struct Opener {
    leadership: Arc<Leadership>,
    writer: Arc<TermWriter>,
    clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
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
            leadership: Arc::clone(&term.leadership),
            writer: Arc::clone(&term.writer),
            clock: Arc::clone(&term.clock),
            metrics: Arc::clone(&term.metrics),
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
        let targets = self.opening_targets(node, regions);
        if targets.is_empty() {
            return;
        }
        let payload =
            mailbox_message::Payload::Instruction(wire::open_regions(self.leadership.term(), targets));
        let message = mailbox.new_message(node, OPEN_REGIONS, payload);
        let header = wire::response_header(node, self.leadership.term(), self.leadership.installation());
        let outcome = match mailbox.push(node, header, message) {
            Ok(()) => "sent",
            Err(error) => {
                tracing::debug!(%error, "failed to send an instruction; the next heartbeat response will carry it");
                "not_sent"
            }
        };
        self.metrics.count_instruction("open_regions", outcome);
    }

    /// Records the failures in a node's reply to an instruction to open regions.
    pub fn record_open_outcomes(&self, node: &NodeKey, process: Incarnation, outcomes: &[RegionOutcome]) {
        if outcomes.iter().all(|outcome| outcome.error.is_empty()) {
            return;
        }
        let now = self.clock.now();
        let Some(mut entry) = self.nodes.get_mut(node) else { return };
        if entry.holder.current() != Some(process) {
            return;
        }
        let mut ahead = Vec::new();
        for outcome in outcomes.iter().filter(|outcome| !outcome.error.is_empty()) {
            let (region, epoch) = (RegionId(outcome.region_id), Epoch(outcome.storage_epoch));
            self.record_failure((node, &mut entry), region, &outcome.error, None, now);
            let Some(route) = entry.regions.get(&region).filter(|route| !route.awaits_recovery()) else {
                continue;
            };
            // The failure may be that of an instruction for an earlier epoch, so an equal epoch proves nothing.
            if epoch > route.epoch {
                ahead.push(Reported { region, epoch });
            }
            if outcome.storage_is_behind {
                self.recovery.record_behind(region, outcome.error.chars().take(MAX_ERROR_BYTES).collect());
            }
        }
        self.recovery.catch_up(node, &mut entry, ahead);
        drop(entry);
        self.nodes.mark_unserved(node);
    }

    /// Records that a process has given up regions and stopped writing to them under the reported epochs.
    pub fn record_given_up(&self, node: &NodeKey, process: Incarnation, given_up: &[GivenUpRegion]) {
        let now = self.clock.now();
        let Some(mut entry) = self.nodes.get_mut(node) else { return };
        if entry.holder.current() != Some(process) {
            return;
        }
        for GivenUpRegion { region_id, epoch, why } in given_up.iter().take(MAX_TRACKED_FAILURES) {
            let region = RegionId(*region_id);
            if entry.regions.get(&region).is_some_and(|known| known.epoch == Epoch(*epoch)) {
                // Withhold the lease, so that the process cannot resume writing to the region.
                entry.regions.withhold(region);
                self.record_failure((node, &mut entry), region, why, Some(process), now);
            }
        }
        drop(entry);
        self.nodes.mark_unserved(node);
    }

    /// Returns the targets of an instruction to open these regions. Omits regions that wait for recovery
    /// after a restore, or are quarantined. Also omits keyspace regions whose epoch has changed, because their current range
    /// belongs to another epoch.
    pub fn opening_targets(&self, node: &NodeKey, regions: &[Reported]) -> Vec<RegionTarget> {
        let entry = self.nodes.get(node);
        let may_waive_lease =
            entry.as_ref().is_some_and(|entry| self.fencing.allows_writes_past_lease(&entry.storage));
        let (quarantine, now) = (self.quarantine.suspects(), self.clock.now());
        let target = |wanted: &Reported| {
            if entry.as_ref().is_some_and(|entry| quarantine.delays_open(entry, wanted.region, now)) {
                return None;
            }
            let known = entry.as_ref().and_then(|entry| entry.regions.get(&wanted.region));
            // The stored key range is valid only for the region's current epoch.
            let about = known.filter(|region| region.epoch == wanted.epoch).map(|region| &region.attributes);
            // A region is known to be empty only as long as it was never granted, so an empty region must
            // wait for a lease before it writes.
            let has_data = known.is_some_and(|region| !region.is_loss_accepted())
                && entry.as_ref().is_some_and(|entry| {
                    !entry.storage.is_empty() && *entry.storage_of(wanted.region) == *entry.storage
                });
            if known.is_some_and(|region| {
                region.awaits_recovery() || (about.is_none() && region.range().is_some())
            }) {
                return None;
            }
            // The first write to keys taken over in a split or merge needs a lease. Restore and undo rely on
            // this: without a lease from this leader, no node can start writing under a range that the
            // storage has not recorded.
            let needs_lease =
                about.is_none_or(|about| about.takes_over.is_some() && enabled(Rule::TakeOverNeedsLease));
            let has_catalog = entry.as_ref().is_some_and(|entry| entry.storage_info.has_catalog);
            let name = known.filter(|region| has_catalog && region.range().is_some()).and_then(Region::group);
            Some(RegionTarget {
                until_refused: has_data && !needs_lease && may_waive_lease,
                region_id: wanted.region.0,
                epoch: wanted.epoch.0,
                loss_accepted: known.is_some_and(Region::is_loss_accepted),
                range: about.and_then(|about| Some(about.range.as_ref()?.unpack())),
                takes_over: about.and_then(|about| about.takes_over.as_deref().cloned()),
                served: entry
                    .as_ref()
                    .and_then(|entry| about.and(entry.served_of(wanted.region)))
                    .map(served_to_proto),
                source_served: about.and_then(|about| about.source_served()).map(served_to_proto),
                keyspace: name.map(|name| name.to_string()).unwrap_or_default(),
                ..RegionTarget::default()
            })
        };
        regions.iter().filter_map(target).collect()
    }

    fn record_failure(
        &self,
        (key, node): (&NodeKey, &mut Node),
        region: RegionId,
        why: &str,
        by: Option<Incarnation>,
        now: BootTime,
    ) {
        let Some(epoch) = node.regions.get(&region).map(|known| known.epoch) else { return };
        let cut = why.char_indices().map(|(at, _)| at).find(|at| *at >= MAX_ERROR_BYTES);
        let why = cut.and_then(|at| why.get(..at)).unwrap_or(why).to_owned();
        if node.failure(region).is_none() {
            if node.failures.len() >= MAX_TRACKED_FAILURES {
                node.prune_stale_entries();
            }
            if node.failures.len() >= MAX_TRACKED_FAILURES {
                return;
            }
            self.writer.queue_rate_limited(event::region_open_failed(key, region, &why), now);
            let failure = RegionFailure {
                why,
                epoch,
                since: now,
                last: now,
                count: 1,
                given_up_by: by,
                blame: Blame::Node,
            };
            node.failures.insert(region, failure);
        } else if let Some(failure) = node.failures.get_mut(&region) {
            failure.count = failure.count.saturating_add(u32::from(now.since(failure.last) >= SAME_ATTEMPT));
            (failure.why, failure.last) = (why, now);
            // Each heartbeat repeats the regions that were given up.
            if failure.given_up_by.is_some() {
                return;
            }
            failure.given_up_by = by;
        }
        self.quarantine.assign_blame((key, node), region, now);
    }

    /// Raises or clears the health conditions for missing storages and regions that fail to open. Also prunes
    /// obsolete failure reports.
    pub fn report_unserved(&self, now: BootTime) {
        let found = &self.metrics.found;
        self.quarantine.review_quarantine(now);
        let (mut unnamed, mut some_named) = (Vec::new(), false);
        let has_conditions =
            found.current(now).iter().any(|it| matches!(it.kind, Kind::StorageMissing | Kind::OpeningsFail));
        for mut entry in self.nodes.iter_mut() {
            let key = *entry.key();
            entry.prune_stale_entries();
            if entry.regions.is_empty() {
                if has_conditions {
                    self.nodes.clear_unserved(&key);
                }
                continue;
            }
            if !entry.seen_in_term {
                continue;
            }
            some_named |= !entry.storage.is_empty();
            if entry.storage.is_empty() {
                unnamed.push(key.id);
            }
            if let Some(region) = entry.without_data.first() {
                self.nodes.list_unserved(&key);
                let what = format!(
                    "the datanode has {}, but the data of {} is in another one. Region {region} needs {}",
                    entry.storage_name(),
                    format_count(entry.without_data.len(), "region"),
                    entry.storage_name_of(*region),
                );
                found.raise(Kind::StorageMissing, &key.to_string(), &what, now);
            } else {
                found.clear(Kind::StorageMissing, &key.to_string());
            }
            self.quarantine.report_quarantined(&entry, now);
            let reported =
                |region| entry.failure(region).filter(|it| !matches!(it.blame, Blame::Crashes { .. }));
            let failing = entry.failures.keys().find_map(|region| Some((region, reported(*region)?)));
            if let Some((region, failure)) = failing {
                let what = format!(
                    "the datanode cannot open or write to {}, such as region {region}: {}",
                    format_count(entry.failures.len(), "region"),
                    failure.why
                );
                found.raise(Kind::OpeningsFail, &key.to_string(), &what, now);
            } else {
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
