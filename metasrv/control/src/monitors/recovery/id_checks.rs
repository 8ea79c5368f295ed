//! Searches each storage, once in a term, for regions that the metadata store does not know.
//!
//! A check lists only the ids above the counter with which the term began, so it usually finds nothing, and takes one request
//! for the regions and one for the catalog.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::catalog::{Entry, Index, UNBOUND};
use metasrv_core::id::{NodeKey, RegionId};
use metasrv_core::time::BootTime;
use metasrv_leader::mailbox::HeartbeatMailbox;
use metasrv_leader::{IdCheck, Leader};
use metasrv_store::snapshot::floors::is_possible_region_id;

use super::plan;
use crate::context::Context;
use crate::context::storage_calls::{self, StorageListing};
use crate::context::tasks::Tasks;

/// Interval between searches for unchecked storages, and between attempts of a check.
const SCAN_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum number of storages that are checked at the same time.
const MAX_RUNNING: usize = 64;

/// Attempts after which a check goes on without a catalog that cannot be read. Only ids without data are missed then.
const CATALOG_ATTEMPTS: usize = 3;

/// The schedule of the checks.
#[derive(Default)]
pub struct IdChecker {
    due_at: BootTime,
    /// For each storage whose check has begun and not finished: the number of attempts, and when the next may start.
    attempts: BTreeMap<Arc<str>, (usize, BootTime)>,
    running: usize,
    tasks: Tasks<(Arc<str>, Result<(), String>)>,
}

impl IdChecker {
    /// Records the results of checks, and starts those that are due.
    pub fn tick(&mut self, cx: &Context, now: BootTime) {
        let recovery = cx.leader.recovery();
        for (storage, result) in self.tasks.take_results() {
            self.running = self.running.saturating_sub(1);
            let mut status = recovery.status();
            let check = status.id_checks.entry(Arc::clone(&storage)).or_default();
            match result {
                Ok(()) => check.is_done = self.attempts.remove(&storage).is_some(),
                Err(error) => {
                    if check.error.is_empty() {
                        tracing::warn!(%storage, error, "failed to check a storage for unknown region ids; retrying");
                    }
                    check.error = error;
                    self.attempts.entry(storage).or_default().1 = now + SCAN_INTERVAL;
                    continue;
                }
            }
            drop(status);
            if cx.leader.leadership().hold().is_open(now) {
                cx.leader.leases().ask_for_heartbeats(&cx.mailbox);
            }
        }
        if !std::mem::take(&mut recovery.status().is_check_wanted) && now < self.due_at {
            return;
        }
        self.due_at = now + cx.leader.nodes().walk_interval(SCAN_INTERVAL);
        for (storage, mut listers) in recovery.unchecked_storages() {
            let begun = || IdCheck { began_at: now, ..IdCheck::default() };
            recovery.status().id_checks.entry(Arc::clone(&storage)).or_insert_with(begun);
            let (attempts, due_at) = self.attempts.entry(Arc::clone(&storage)).or_default();
            listers.sort_unstable();
            let next = attempts.checked_rem(listers.len()).and_then(|index| listers.get(index));
            let Some(&node) = next.filter(|_| *due_at <= now && self.running < MAX_RUNNING) else { continue };
            (*attempts, *due_at) = (attempts.saturating_add(1), BootTime::MAX);
            self.running = self.running.saturating_add(1);
            let (leader, mailbox, attempt) = (Arc::clone(&cx.leader), Arc::clone(&cx.mailbox), *attempts);
            self.tasks
                .spawn(&cx.leader, async move { (storage, check(&leader, &mailbox, node, attempt).await) });
        }
    }
}

/// Checks the storage of `node`, and reports what shows a rollback.
async fn check(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    node: NodeKey,
    attempt: usize,
) -> Result<(), String> {
    let inherited = leader.recovery().inherited_region_id();
    let (listing, catalog) = tokio::join!(
        storage_calls::list_after(leader, mailbox, &node, inherited),
        storage_calls::catalog(leader, mailbox, &node)
    );
    let (listing, catalog) =
        (listing?, if attempt < CATALOG_ATTEMPTS { catalog? } else { catalog.unwrap_or_default() });
    let dropped = catalog.iter().filter_map(|word| match Entry::parse(word)? {
        Entry::RegionDropped(region, _) => Some(region),
        _ => None,
    });
    let known = listing.keys().copied().chain(dropped).map(|region| region.0);
    let Some(highest) = known.filter(|id| *id > inherited && is_possible_region_id(*id)).max() else {
        return Ok(());
    };
    let last = leader.routes().last_region_id().await;
    // Only a catalog binds a storage to an installation. Regions of another one prove nothing about this one's store.
    let has_catalog = leader.nodes().get(&node).is_some_and(|entry| entry.storage.info().has_catalog);
    if (last == 0 && !has_catalog) || catalog.iter().any(|word| word == UNBOUND) {
        let evidence = &mut leader.recovery().status().rollback;
        evidence.foreign_region_id = evidence.foreign_region_id.max(highest);
        return Ok(());
    }
    let unissued = (highest > last).then_some(RegionId(highest));
    let lost = unissued.or_else(|| issued_again(leader, &node, &listing, &catalog));
    let mut status = leader.recovery().status();
    let evidence = &mut status.rollback;
    evidence.region_id = evidence.region_id.max(highest);
    // The comparison after a raise reports the lost regions of a storage that connects later.
    let is_news = if unissued.is_some() { evidence.may_raise() } else { !evidence.has_raised() };
    status.is_round_wanted = true;
    drop(status);
    if let Some(region) = lost.filter(|_| is_news) {
        let why =
            format!("the storage of {node:#} has region {region}, which the store has never placed there");
        leader.recovery().report_lost_history(&why);
    }
    Ok(())
}

/// Finds a lost region whose id this term has issued before the storage could be checked. A copy of a storage has such ids
/// without any rollback.
fn issued_again(
    leader: &Leader,
    node: &NodeKey,
    listing: &StorageListing,
    catalog: &[String],
) -> Option<RegionId> {
    leader.nodes().get(node).filter(|entry| entry.storage.info().copy_of.is_empty())?;
    let (keyspaces, dropped) =
        (leader.keyspaces().ready_keyspaces(), plan::dropped_regions(listing, &Index::new(catalog)));
    let of_lost_keyspaces = plan::ranges(listing)
        .filter(|(.., range)| !keyspaces.contains_key(&range.keyspace_id))
        .map(|(id, ..)| id);
    let plain =
        listing.iter().filter(|(_, stored)| stored.stored_ranges.is_empty() && stored.unrecorded_writes);
    let unrouted = plain.map(|(id, _)| *id).filter(|id| leader.nodes().route_of(*id).is_none());
    of_lost_keyspaces.chain(unrouted).find(|id| !dropped.contains(id))
}
