//! Compares the routes of keyspaces with their storages before any of those regions is opened: after a restore,
//! after a rollback (`rollback.rs`), and for the plans that `rebuild.rs` carries out.
//!
//! A restore marks each such route with the snapshot's epoch, and a marked region is never opened. For each
//! storage the leader then:
//!
//! 1. lists the stored regions through a datanode;
//! 2. changes the marked routes to the ranges that [`metasrv_core::recovery`] finds;
//! 3. fences the stored regions that have no route;
//! 4. stores its warnings, and clears the marks of the routes that the listing confirms.
//!
//! The other routes are *held*: they keep their marks until a later listing or an operator confirms them. So are all
//! routes of a storage that no datanode can list.
//!
//! The marks are the only progress that is stored, so the next leader starts again at step 1. One listing is
//! enough: a region accepts writes for keys that it took over only after it has recorded its range and got a lease, and a
//! marked route gets no lease.

mod access;
mod id_checks;
pub mod plan;
pub mod rebuild;
mod reroute;
mod reshape;
mod rollback;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::actor;
use metasrv_base::conditions::Kind;
use metasrv_base::event_kind::EventKind;
use metasrv_base::format::{format_count, format_list};
use metasrv_core::catalog::Index;
use metasrv_core::guard::Rule;
use metasrv_core::id::{Epoch, NodeKey, RegionId};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{ConfirmRestoreRequest, ConfirmRestoreResponse, RecoveryRecord, StuckRegion};
use metasrv_store::schema::event;
use metasrv_store::schema::record::Versioned;
use tokio::sync::Mutex;

use crate::context::Context;
use crate::context::storage_calls::{self, StorageListing};
use crate::context::tasks::Tasks;
use access::{StorageAccess, StorageStates, storage_states};
use metasrv_leader::mailbox::HeartbeatMailbox;
use metasrv_leader::{ControlError, Leader, Reply, answer};
use reshape::{Evidence, MarkedRoute};

/// Interval between rounds while marked regions wait for a datanode.
const PENDING_INTERVAL: Duration = Duration::from_millis(100);

/// Interval between rounds after a failure.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Interval between rounds while nothing is pending. Each round renews the conditions, and lists the storages
/// of held regions again.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// Rounds in which a fence may fail before the leader warns and continues without it.
const FENCE_ATTEMPTS: u32 = 5;

/// Maximum number of warnings in the recovery record. Each has a few hundred bytes.
const MAX_WARNINGS: usize = 32;

/// Maximum number of storages in the recovery record. Each id has up to 256 bytes.
const MAX_STORAGES: usize = 1_000;

/// Maximum number of held regions that a response lists.
const MAX_LISTED_REGIONS: usize = 1_000;

/// The end of the warning about stored regions without a route.
const RECOVER_ADVICE: &str = "`metactl recover` brings them back";

/// The schedule of the rounds that compare restored routes with their storages.
#[derive(Default)]
pub struct RecoveryMonitor {
    /// When the next round starts. [`BootTime::MAX`] if the store was never restored.
    due_at: BootTime,
    is_running: bool,
    /// Locked by a round or a confirmation, so that the two never overlap.
    progress: Arc<Mutex<RecoveryProgress>>,
    /// The running round. Its result is the time until the next one.
    rounds: Tasks<Option<Duration>>,
    confirmations: Tasks<()>,
    id_checks: id_checks::IdChecker,
}

#[derive(Default)]
struct RecoveryProgress {
    /// No route is marked. Only a restore, a rollback or a plan adds marks, so the routes need no further scan.
    is_released: bool,
    failed_fences: u32,
    /// The time until which regions that this leader has marked may have leases.
    leased_until: BootTime,
}

impl RecoveryMonitor {
    /// Starts a round if one is due.
    pub fn tick(&mut self, cx: &Context, now: BootTime) {
        self.confirmations.take_results();
        self.id_checks.tick(cx, now);
        if let Some(next) = self.rounds.take_results().pop() {
            (self.due_at, self.is_running) = (next.map_or(BootTime::MAX, |wait| now + wait), false);
        }
        if self.is_running {
            return;
        }
        if !std::mem::take(&mut cx.leader.recovery().status().is_round_wanted) && now < self.due_at {
            return;
        }
        self.is_running = true;
        let (leader, mailbox) = (Arc::clone(&cx.leader), Arc::clone(&cx.mailbox));
        let progress = Arc::clone(&self.progress);
        self.rounds.spawn(&cx.leader, async move {
        let next = run_round(&leader, &mailbox, &mut *progress.lock().await).await;
        let error = next.as_ref().err().cloned().unwrap_or_default();
        if std::mem::replace(&mut leader.recovery().status().error, error.clone()) != error && !error.is_empty() {
            tracing::warn!(term = %leader.leadership().term(), error, "the check for restored routes failed; retrying");
        }
        report_conditions(&leader);
        next.unwrap_or(Some(RETRY_INTERVAL))
    });
    }
}

/// Compares every storage that needs it and has a datanode. Returns the time until the next round.
async fn run_round(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    progress: &mut RecoveryProgress,
) -> Result<Option<Duration>, String> {
    let stored = leader.recovery().read_recovery().await.map_err(|error| error.to_string())?;
    leader.recovery().status().is_complete = stored.is_none();
    let mut record = match stored {
        Some(record) => record,
        None => rebuild::first_record(leader).await,
    };
    if rollback::raise(leader, &mut record).await? {
        progress.is_released = false;
        progress.leased_until = leader.clock().now() + leader.leadership().lease_lengths().grant_wait();
    }
    let states = storage_states(leader, mailbox);
    if record.value.rebuild.is_some() {
        progress.is_released = false;
        if !rebuild::prepare(leader, mailbox, &states, &mut record, &mut progress.leased_until).await? {
            return Ok(Some(PENDING_INTERVAL));
        }
    } else {
        report_pending(leader, &states, &record.value);
        reroute::adopt_copies(leader, &states, &record.value).await.map_err(|error| error.to_string())?;
    }
    let mut marked = if progress.is_released { BTreeMap::new() } else { reshape::marked_routes(leader) };
    rollback::record_doubts(leader, &mut record, !marked.is_empty()).await?;
    if record.revision == 0 && marked.is_empty() {
        return Ok(None);
    }
    // A scan can miss a route that moves between two nodes, so one empty scan at the start of a term is not
    // trusted.
    let listened = leader.nodes().silence_clock().elapsed(leader.clock().now());
    progress.is_released = marked.is_empty() && listened > IDLE_INTERVAL.saturating_mul(12);
    let ids: BTreeSet<RegionId> = marked.values().flatten().map(|route| route.id).collect();
    {
        let mut status = leader.recovery().status();
        status.warnings.clone_from(&record.value.warnings);
        status.held.retain(|region, _| ids.contains(region));
    }
    let is_early = listened < IDLE_INTERVAL.saturating_mul(6);
    let (mut next, mut failure, is_rolled_back) = (IDLE_INTERVAL, None, record.value.is_rolled_back);
    let is_leased =
        leader.clock().now() < progress.leased_until.max(leader.leadership().old_leases_expired_at());
    for (storage, state) in &states {
        let routes = marked.remove(storage).unwrap_or_default();
        let is_compared = is_compared(&record.value, storage);
        // The datanodes that are still missing may come back on a copy of the bucket, and outvote this one.
        let may_be_replaced =
            !is_rolled_back && !is_compared && state.is_bucket && state.is_awaited && is_early;
        // The regions had leases until they were marked, and the comparison may give their keys to others.
        let has_writers = |fences: bool| {
            is_rolled_back
                && is_leased
                && !(fences && leader.fencing().needs_no_leases(|id| id == &**storage))
        };
        let mut comparison = StorageComparison { leader, mailbox, storage, record: &mut record };
        let result = match state.access {
            _ if routes.is_empty() && is_compared => continue,
            StorageAccess::Lists { node, fences }
                if !may_be_replaced && (routes.is_empty() || !has_writers(fences)) =>
            {
                comparison.compare((node, fences), routes, progress).await
            }
            StorageAccess::CannotList | StorageAccess::Sidecars if routes.is_empty() => continue,
            StorageAccess::CannotList if !is_rolled_back => comparison.hold_unlisted(routes).await,
            StorageAccess::CannotList if !state.is_reporting => comparison.judge_unlisted(routes).await,
            StorageAccess::Sidecars => comparison.release_unlisted(routes).await,
            StorageAccess::Lists { .. } | StorageAccess::CannotList | StorageAccess::Awaited => {
                marked.insert(Arc::clone(storage), routes);
                continue;
            }
        };
        failure = failure.or(result.err());
    }
    if marked.values().any(|routes| !routes.is_empty()) {
        next = if is_early { PENDING_INTERVAL } else { RETRY_INTERVAL };
    }
    if record.value.rebuild.is_some() && failure.is_none() {
        failure = rebuild::finish(leader, &mut record).await.err();
        next = next.min(RETRY_INTERVAL);
    }
    if record.value.rebuild.is_none() && report_pending(leader, &states, &record.value) {
        next = next.min(RETRY_INTERVAL);
    }
    failure.map_or(Ok(Some(next)), Err)
}

fn is_compared(record: &RecoveryRecord, storage: &str) -> bool {
    record.compared_storages.len() >= MAX_STORAGES || record.compared_storages.iter().any(|id| id == storage)
}

/// Shows the recovery from a rollback as pending while a storage that can be listed may have lost regions. Returns whether
/// it is pending.
fn report_pending(leader: &Leader, states: &StorageStates, record: &RecoveryRecord) -> bool {
    let listed = states.iter().filter(|(_, state)| record.is_rolled_back && state.lister().is_some());
    let mut status = leader.recovery().status();
    status.unfenced = listed.map(|(id, _)| Arc::clone(id)).filter(|id| !is_compared(record, id)).collect();
    let is_pending = !status.unfenced.is_empty();
    status.pending = is_pending.then(|| rollback::PENDING.to_owned());
    is_pending
}

/// The comparison of one storage with the restored routes.
struct StorageComparison<'a> {
    leader: &'a Leader,
    mailbox: &'a HeartbeatMailbox,
    storage: &'a str,
    record: &'a mut Versioned<RecoveryRecord>,
}

impl StorageComparison<'_> {
    async fn compare(
        &mut self,
        (node, fences): (NodeKey, bool),
        routes: Vec<MarkedRoute>,
        progress: &mut RecoveryProgress,
    ) -> Result<(), String> {
        let (leader, mailbox) = (self.leader, self.mailbox);
        let listing = storage_calls::list(leader, mailbox, &node).await?;
        let keyspaces: BTreeSet<u64> = routes.iter().map(|route| route.range.keyspace_id).collect();
        let is_new = !self.record.value.compared_storages.iter().any(|id| id == self.storage);
        let mut warnings = Vec::new();
        let catalog = if is_new { storage_calls::catalog(leader, mailbox, &node).await? } else { Vec::new() };
        let (record, storage) = (&self.record.value, self.storage);
        let is_confirmed = record.rebuild.as_ref().is_some_and(rebuild::is_confirmed);
        let evidence = Evidence {
            listing: &listing,
            has_stray: listing
                .iter()
                .any(|(id, it)| id.0 > record.saved_region_id && it.stored_ranges.is_empty()),
            is_rolled_back: record.is_rolled_back,
            is_confirmed: &|route| {
                record.rebuild.as_ref().is_some_and(|it| rebuild::covers(it, storage, route))
            },
        };
        let outcome = reshape::reshape(leader, routes, &evidence).await;
        let mut outcome = outcome.map_err(|error| error.to_string())?;
        let (ended, orphans) = self.unrouted_regions(&listing, &catalog, &keyspaces);
        if is_new && !orphans.is_empty() {
            let origin = match is_confirmed {
                true => "",
                false if self.record.value.is_rolled_back => {
                    " created after the state to which the store was rolled back,"
                }
                false => " created after the snapshot,",
            };
            warnings.push(format!(
                "storage {} has {}{origin} with no route to their data: {}{}. {RECOVER_ADVICE}",
                self.storage,
                format_count(orphans.len(), "region"),
                format_list(orphans.iter().take(10)),
                name_keyspaces(&listing, &catalog, &orphans),
            ));
        }
        if fences && Rule::RestoreFencesRegions.is_enabled() {
            let orphans = orphans.into_iter().filter(|id| is_new && !reroute::is_routed(leader, *id));
            let regions: Vec<RegionId> = ended.into_iter().chain(orphans).collect();
            let failed = storage_calls::fence(leader, mailbox, &node, &regions, outcome.next_epoch()).await?;
            if let Some((region, error)) = failed.first_key_value().filter(|_| is_new) {
                let what = format!(
                    "region {region} has no route and cannot be fenced, so its last datanode may still write to it"
                );
                progress.failed_fences = progress.failed_fences.saturating_add(1);
                if progress.failed_fences < FENCE_ATTEMPTS {
                    return Err(format!("{what}: {error}"));
                }
                warnings.push(format!("{what}: {}", error.chars().take(200).collect::<String>()));
            }
        }
        self.record_compared(warnings).await?;
        leader.recovery().status().unfenced.remove(self.storage);
        leader.leases().ask_for_heartbeats(mailbox);
        let epoch = outcome.next_epoch();
        self.hold(outcome.held, epoch).await?;
        reshape::release(leader, self.mailbox, outcome.ready, epoch).await.map_err(|error| error.to_string())
    }

    async fn hold(&self, routes: Vec<(MarkedRoute, String)>, epoch: Epoch) -> Result<(), String> {
        let done = match Rule::UncheckedRoutesAreHeld.is_enabled() {
            true => reshape::hold(self.leader, routes, epoch).await,
            false => {
                let routes = routes.into_iter().map(|(route, _)| route).collect();
                reshape::release(self.leader, self.mailbox, routes, epoch).await
            }
        };
        done.map_err(|error| error.to_string())
    }

    /// Holds the routes of a storage that no running datanode can list. A route that is held already keeps its reason.
    async fn hold_unlisted(&self, mut routes: Vec<MarkedRoute>) -> Result<(), String> {
        routes.retain(|route| !self.leader.recovery().status().held.contains_key(&route.id));
        let cause = match self.storage {
            "" => "no running datanode can list the regions of the unnamed storage".to_owned(),
            storage => format!("no running datanode can list the regions of storage {storage}"),
        };
        let explain = |route: MarkedRoute| {
            let why = reshape::unchecked_reason(&route, &cause);
            (route, why)
        };
        self.hold(routes.into_iter().map(explain).collect(), Epoch(0)).await
    }

    /// After a rollback, holds the keyspaces that may have lost a split, and serves the others.
    async fn judge_unlisted(&self, routes: Vec<MarkedRoute>) -> Result<(), String> {
        let (suspects, others) =
            rollback::divide_unlisted(self.leader, &self.record.value, self.storage, routes);
        self.hold_unlisted(suspects).await?;
        reshape::release_unchecked(self.leader, self.mailbox, others).await.map_err(|error| error.to_string())
    }

    /// Serves the snapshot's ranges, on a storage in which regions have no data.
    async fn release_unlisted(&mut self, routes: Vec<MarkedRoute>) -> Result<(), String> {
        self.record_compared(Vec::new()).await?;
        reshape::release(self.leader, self.mailbox, routes, Epoch(0)).await.map_err(|error| error.to_string())
    }

    /// Returns the stored regions without a route: those of `keyspaces` or of a later drop that are not fenced yet, and
    /// those that were created after the snapshot outside of any known keyspace.
    fn unrouted_regions(
        &self,
        listing: &StorageListing,
        catalog: &[String],
        keyspaces: &BTreeSet<u64>,
    ) -> (Vec<RegionId>, Vec<RegionId>) {
        let RecoveryRecord { saved_region_id, floor_region_id, .. } = self.record.value;
        let (mut routed, mut known) = (BTreeSet::new(), keyspaces.clone());
        for entry in self.leader.nodes().iter() {
            routed.extend(entry.regions.keys().copied());
            known.extend(entry.regions.values().filter_map(|region| Some(region.range()?.keyspace_id())));
        }
        let dropped = plan::dropped_regions(listing, &Index::new(catalog));
        let (mut ended, mut orphans) = (Vec::new(), Vec::new());
        for (id, stored) in listing {
            let newest = stored.stored_ranges.iter().max_by_key(|range| range.epoch);
            let keyspace = newest.and_then(|newest| Some(newest.range.as_ref()?.keyspace_id));
            // The take-over of a merge raises the epoch of the region that ends, and records no range for it.
            let is_fenced =
                !stored.unrecorded_writes && newest.is_some_and(|it| it.epoch < stored.storage_epoch);
            // Ids above the floor are from after an earlier restore of the same snapshot, or were dropped since this
            // one. Only a catalog tells the two apart.
            let is_later = saved_region_id < id.0
                && (id.0 <= floor_region_id || !catalog.is_empty())
                && !dropped.contains(id);
            let list = match keyspace {
                // The id was issued again while the storage had no datanode.
                Some(keyspace) if is_later && routed.contains(id) && !known.contains(&keyspace) => {
                    orphans.push(*id);
                    continue;
                }
                _ if routed.contains(id) => continue,
                Some(keyspace) if keyspaces.contains(&keyspace) && !is_fenced => &mut ended,
                Some(keyspace) if known.contains(&keyspace) => continue,
                // No leader may have waited for the last writer of this region, or fenced it.
                Some(_) if saved_region_id < id.0 && dropped.contains(id) && !is_fenced => &mut ended,
                _ if is_later && (keyspace.is_some() || stored.unrecorded_writes) => &mut orphans,
                _ => continue,
            };
            // The scan above can miss a route that was moving.
            if self.leader.nodes().route_of(*id).is_none() {
                list.push(*id);
            }
        }
        (ended, orphans)
    }

    /// Stores that this storage was compared, with new warnings.
    async fn record_compared(&mut self, warnings: Vec<String>) -> Result<(), String> {
        let mut value = self.record.value.clone();
        add_compared(&mut value, self.storage);
        for warning in warnings {
            if value.warnings.len() < MAX_WARNINGS && !value.warnings.contains(&warning) {
                value.warnings.push(warning);
            }
        }
        if value == self.record.value {
            return Ok(());
        }
        self.leader
            .recovery()
            .write_recovery(self.record, value, Vec::new())
            .await
            .map_err(|error| error.to_string())
    }
}

/// Names the keyspaces of stored regions, as the end of a sentence. Returns an empty text if the catalog names none.
fn name_keyspaces(listing: &StorageListing, catalog: &[String], regions: &[RegionId]) -> String {
    let (catalog, regions) = (Index::new(catalog), BTreeSet::from_iter(regions));
    let ranges = plan::ranges(listing).filter(|(id, ..)| regions.contains(id));
    let names: BTreeSet<&String> = ranges.flat_map(|(.., range)| catalog.names(range.keyspace_id)).collect();
    match names.len() {
        0 => String::new(),
        1 => format!(", of keyspace {}", format_list(names)),
        _ => format!(", of the keyspaces {}", format_list(names.into_iter().take(10))),
    }
}

fn add_compared(record: &mut RecoveryRecord, storage: &str) {
    if !record.compared_storages.iter().any(|id| id == storage) {
        record.compared_storages.push(storage.to_owned());
    }
}

/// Raises the conditions of held regions and of warnings, and clears those that have ended.
fn report_conditions(leader: &Leader) {
    let (now, found) = (leader.clock().now(), &leader.metrics().found);
    let status = leader.recovery().status();
    match status.held.values().next() {
        Some(why) => found.raise(
            Kind::RestoreHeld,
            "",
            &format!("{} held; {why}", format_count(status.held.len(), "region")),
            now,
        ),
        None => found.clear(Kind::RestoreHeld, ""),
    }
    match &status.pending {
        Some(pending) if status.error.is_empty() => found.raise(Kind::RecoveryPending, "", pending, now),
        Some(_) => found.raise(Kind::RecoveryPending, "", &status.error, now),
        None => found.clear(Kind::RecoveryPending, ""),
    }
    match status.warnings.is_empty() {
        false => found.raise(Kind::RestoreUnconfirmed, "", &status.warnings.join("; "), now),
        true => found.clear(Kind::RestoreUnconfirmed, ""),
    }
}

impl RecoveryMonitor {
    /// Releases the held regions and clears the warnings. Replies when that is stored.
    pub fn confirm(
        &mut self,
        cx: &Context,
        request: ConfirmRestoreRequest,
        reply: Reply<ConfirmRestoreResponse>,
    ) {
        let (leader, mailbox) = (Arc::clone(&cx.leader), Arc::clone(&cx.mailbox));
        let progress = Arc::clone(&self.progress);
        self.confirmations.spawn(
            &cx.leader,
            actor::inherit(async move {
                let _no_round = progress.lock().await;
                let confirmed = confirm_now(&leader, &mailbox, &request).await;
                report_conditions(&leader);
                answer(reply, confirmed);
            }),
        );
    }
}

async fn confirm_now(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    request: &ConfirmRestoreRequest,
) -> Result<ConfirmRestoreResponse, ControlError> {
    let record = leader.recovery().read_recovery().await;
    let record = record.map_err(|error| ControlError::Refused(format!("cannot read the store: {error}")))?;
    let reasons = leader.recovery().status().held.clone();
    let marked = reshape::marked_routes(leader);
    let is_held = |route: &MarkedRoute| reasons.contains_key(&route.id);
    let storages: Vec<String> = marked
        .iter()
        .filter(|(_, routes)| routes.iter().any(is_held))
        .map(|(id, _)| id.to_string())
        .collect();
    let (held, pending): (Vec<MarkedRoute>, Vec<MarkedRoute>) =
        marked.into_values().flatten().partition(is_held);
    let released =
        reasons.into_iter().take(MAX_LISTED_REGIONS).map(|(id, why)| StuckRegion { region_id: id.0, why });
    let response = ConfirmRestoreResponse {
        released: released.collect(),
        warnings: record.as_ref().map(|record| record.value.warnings.clone()).unwrap_or_default(),
        pending_regions: u64::try_from(pending.len()).unwrap_or(u64::MAX),
    };
    let Some(mut record) = record.filter(|_| !request.dry_run) else { return Ok(response) };
    let waiting = record.value.rebuild.as_ref().is_some_and(|rebuild| !rebuild.is_marked);
    if held.is_empty() && response.warnings.is_empty() && !waiting {
        return Ok(response);
    }
    let why = format!(
        "{} released, {} cleared: {}",
        format_count(held.len(), "held region"),
        format_count(response.warnings.len(), "warning"),
        request.reason
    );
    reshape::release(leader, mailbox, held, Epoch(0)).await.map_err(ControlError::from)?;
    let rebuild = record.value.rebuild.clone().filter(|_| !waiting);
    let mut value = RecoveryRecord { warnings: Vec::new(), rebuild, ..record.value.clone() };
    // No copy may replace a storage that serves again.
    storages.iter().for_each(|storage| add_compared(&mut value, storage));
    let events = vec![event::new_event(EventKind::RestoreConfirmed, &why)];
    leader.recovery().write_recovery(&mut record, value, events).await?;
    Ok(response)
}
