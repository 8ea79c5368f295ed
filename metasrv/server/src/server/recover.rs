//! Serves `Recover` and `OfferStorage`.
//!
//! If the store has regions, or the datanodes are connected, the leader lists the storages through its streams. After the
//! store was erased, the datanodes belong to an installation that nobody leads. The replica then collects the listings
//! from their offers, and returns the store to that installation together with the plan.
//!
//! Sidecars may have created their keyspaces in the erased store meanwhile. Those are dropped, which deletes no data, and
//! the sidecars create them again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_base::format::{format_count, format_list};
use metasrv_base::limits;
use metasrv_control::ActiveLeader;
use metasrv_control::recover::{self, Metadata, StorageContent};
use metasrv_core::health_verdict::OPEN_TIMEOUT;
use metasrv_core::id::{ClusterId, NodeId, NodeKey, RegionId};
use metasrv_core::older_leases::unrecorded_wait;
use metasrv_core::recovery::is_recovered;
use metasrv_core::timing::{MAX_LEASE, grant_wait};
use metasrv_leader::Node;
use metasrv_proto::admin::{
    OfferStorageRequest, OfferStorageResponse, RecoverRequest, RecoverResponse, RecoveryRecord,
};
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record;
use metasrv_store::snapshot::floors::HighWaterMarks;
use metasrv_store::snapshot::rejoin::{RejoinError, rejoin};
use metasrv_store::store::Store;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::grpc_status;
use crate::heartbeat::service::ReplicaState;

/// Time for which offers are collected. A datanode makes one each second, from two seconds after it has lost its leader.
const OFFER_WINDOW: Duration = Duration::from_millis(3_500);

/// Time for which the first offer is awaited while no datanode is connected.
const FIRST_OFFER_TIMEOUT: Duration = Duration::from_secs(8);

/// Time limit for one page of a listing. A datanode sends one within 30 s, if only with an error.
const PAGE_TIMEOUT: Duration = Duration::from_secs(35);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum number of storages in a recovery.
const MAX_STORAGES: usize = 1_000;

/// Maximum number of keyspaces that a request names.
const MAX_NAMES: usize = 1_000;

/// Recovers the metadata from the storages.
pub struct Recoverer {
    shared: Arc<ReplicaState>,
    store: Arc<dyn Store>,
    keys: Keys,
    /// Held by the running command.
    turn: tokio::sync::Mutex<()>,
    /// The offered storages by id. `None` unless a command collects them.
    offers: Mutex<Option<BTreeMap<String, Offer>>>,
}

/// The listing of one storage so far.
struct Offer {
    content: StorageContent,
    installation: u64,
    term: u64,
    is_sidecar: bool,
    /// `None` while pages are missing.
    outcome: Option<Result<(), String>>,
    progressed_at: Instant,
}

impl Offer {
    fn last_region_id(&self) -> u64 {
        self.content.listing.keys().next_back().map_or(0, |last| last.0)
    }
}

/// Ends the collection of offers, also if the caller has gone.
struct Collecting<'a>(&'a Recoverer);

impl Drop for Collecting<'_> {
    fn drop(&mut self) {
        *self.0.offers.lock() = None;
    }
}

impl Recoverer {
    /// Creates the handler from the replica's shared state and its store.
    pub fn new(shared: Arc<ReplicaState>, store: Arc<dyn Store>, keys: Keys) -> Recoverer {
        Recoverer { shared, store, keys, turn: tokio::sync::Mutex::default(), offers: Mutex::default() }
    }

    /// Takes a datanode's offer, and requests the next page while a command collects the storages.
    pub fn offer(&self, request: OfferStorageRequest) -> Result<OfferStorageResponse, Status> {
        let storage = request.storage.unwrap_or_default();
        limits::check_storage(&storage)?;
        let leader = self.shared.leading();
        let mut response = OfferStorageResponse {
            list_after_region_id: None,
            leader: grpc_status::current_other_leader(&self.shared).map(|it| it.addr).unwrap_or_default(),
            installation: leader.as_ref().map_or(0, |leader| leader.leadership().installation()),
            is_recoverable: self.is_empty(leader.as_deref()),
            replaces: self.shared.installations.replaced_id(),
        };
        if request.is_sidecar && request.installation == response.replaces {
            let node = NodeKey::datanode(ClusterId(request.cluster_id), NodeId(request.node_id));
            self.shared.metrics.found.clear(Kind::OtherInstallation, &node.to_string());
        }
        let mut offers = self.offers.lock();
        // A repeated command must not return the store to the installation that the first one has replaced.
        let is_foreign = ![0, response.installation, response.replaces].contains(&request.installation);
        let Some(offers) = offers.as_mut().filter(|_| is_foreign && !storage.id.is_empty()) else {
            return Ok(response);
        };
        if offers.len() >= MAX_STORAGES && !offers.contains_key(&storage.id) {
            return Ok(response);
        }
        let offer = offers.entry(storage.id.clone()).or_insert_with(|| Offer {
            content: StorageContent {
                id: storage.id,
                location: storage.location,
                ..StorageContent::default()
            },
            installation: request.installation,
            term: 0,
            is_sidecar: request.is_sidecar,
            outcome: request.is_sidecar.then_some(Ok(())),
            progressed_at: Instant::now(),
        });
        offer.term = offer.term.max(request.term);
        let is_next = |after| offer.outcome.is_none() && after == offer.last_region_id();
        if let Some(page) = request.page.filter(|page| is_next(page.after_region_id)) {
            if page.after_region_id == 0 {
                offer.content.catalog = page.catalog;
            }
            offer.progressed_at = Instant::now();
            offer.outcome = match recover::add_page(&mut offer.content.listing, page.regions) {
                Ok(has_more) => (!has_more).then_some(Ok(())),
                Err(why) => Some(Err(format!("datanode {} {why}", request.node_id))),
            };
        }
        response.list_after_region_id = offer.outcome.is_none().then(|| offer.last_region_id());
        Ok(response)
    }

    /// Returns whether the store is known to have no regions, other than those of sidecars.
    fn is_empty(&self, leader: Option<&ActiveLeader>) -> bool {
        match leader {
            Some(leader) => {
                leader.nodes().iter().all(|node| node.regions.is_empty() || node.is_sidecar(node.key()))
            }
            None => self.shared.installations.is_missing(),
        }
    }

    /// Plans a recovery, and stores the plan unless it is a dry run.
    pub async fn recover(&self, request: RecoverRequest) -> Result<RecoverResponse, Status> {
        grpc_status::check_reason(&request.reason)?;
        if request.names.len() > MAX_NAMES {
            return Err(Status::invalid_argument(format!("names: must have at most {MAX_NAMES} entries")));
        }
        let least_wait = least_wait(&request)?;
        let leader = self.shared.leading();
        if leader.is_none() && (request.progress_only || !self.is_empty(None)) {
            grpc_status::require_leader(&self.shared)?;
        }
        if let Some(leader) = leader.as_ref().filter(|_| request.progress_only) {
            return self.progress(leader).await;
        }
        let _turn = self.turn.lock().await;
        let has_only_sidecars =
            |leader: &Arc<ActiveLeader>| leader.nodes().iter().all(|node| node.is_sidecar(node.key()));
        let is_alone =
            self.shared.group.pushers().is_empty() || leader.as_ref().is_some_and(has_only_sidecars);
        if self.is_empty(leader.as_deref()) {
            let offers = self.collect_offers(leader.is_none() || is_alone).await?;
            if !offers.is_empty() || leader.is_none() {
                return self.return_to_installation(offers, leader.as_deref(), &request, least_wait).await;
            }
        }
        let leader = grpc_status::require_leader(&self.shared)?;
        if !request.dry_run && !least_wait.is_zero() {
            leader.leases().hold_for(least_wait);
        }
        let response = recover::recover(&leader, self.shared.group.mailbox(), &request).await;
        response.map_err(grpc_status::from_control_error)
    }

    /// Describes what a stored plan waits for. Once it is carried out, describes the regions that are still being
    /// opened, and warns of recovered ones that stay closed.
    async fn progress(&self, leader: &ActiveLeader) -> Result<RecoverResponse, Status> {
        let stored = self
            .store
            .get(&self.keys.recovery())
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        if stored.and_then(|stored| record::decode::<RecoveryRecord>(&stored).ok()?.rebuild).is_some() {
            let status = leader.recovery().status();
            let error = Some(status.error.clone()).filter(|error| !error.is_empty());
            let pending =
                error.or(status.pending.clone()).unwrap_or_else(|| "waiting for the next leader".to_owned());
            return Ok(RecoverResponse { pending, ..RecoverResponse::default() });
        }
        let (now, nodes) = (leader.clock().now(), leader.nodes());
        let live = || nodes.iter().filter(|entry| nodes.is_alive(entry, now));
        let storages: BTreeSet<Arc<str>> = live().map(|entry| Arc::clone(entry.storage.id())).collect();
        let (mut opening, mut is_on_hold, mut closed) = (0_usize, false, BTreeMap::new());
        // No storage records the regions of sidecars, which create them again after the recovery.
        for entry in live().filter(|entry| !entry.is_sidecar(entry.key())) {
            for (id, route) in entry.regions.iter().filter(|(id, _)| !nodes.is_leased(&entry, **id, now)) {
                let is_own = is_recovered(route.epoch);
                match why_closed(leader, &entry, *id, is_own) {
                    Some(why) => drop(closed.insert(*id, why)),
                    None if route.awaits_recovery() => {}
                    // A region moves by itself from a datanode that still runs on the former storage.
                    None if entry.regions.lacks_data_of(*id)
                        && !(is_own && storages.contains(entry.storage_of(*id))) => {}
                    None if entry.regions.failure(*id).is_some() && !is_own => {}
                    None if leader.fencing().is_on_hold(&entry, now) => is_on_hold = true,
                    None => opening = opening.saturating_add(1),
                }
            }
        }
        let warning = |(id, why)| {
            format!("{} cannot be served, such as region {id}: {why}", format_count(closed.len(), "region"))
        };
        Ok(RecoverResponse {
            pending: match opening {
                _ if is_on_hold => recover::waiting_for_leases(leader.leadership().hold().remaining(now)),
                0 => String::new(),
                _ => format!("opening {}", format_count(opening, "region")),
            },
            warnings: Vec::from_iter(closed.first_key_value().map(warning)),
            ..RecoverResponse::default()
        })
    }

    /// Returns the storages of the datanodes that belong to another installation.
    async fn collect_offers(&self, is_one_expected: bool) -> Result<Vec<Offer>, Status> {
        *self.offers.lock() = Some(BTreeMap::new());
        let (_collecting, began) = (Collecting(self), Instant::now());
        let mut until = began + if is_one_expected { FIRST_OFFER_TIMEOUT } else { OFFER_WINDOW };
        loop {
            sleep(POLL_INTERVAL).await;
            let mut guard = self.offers.lock();
            let offers = guard.get_or_insert_default();
            if offers.values().any(|offer| !offer.is_sidecar) {
                until = until.min(Instant::now() + OFFER_WINDOW);
            }
            for offer in offers.values() {
                match &offer.outcome {
                    Some(Err(why)) => return Err(Status::failed_precondition(why.clone())),
                    None if offer.progressed_at.elapsed() > PAGE_TIMEOUT => {
                        let why =
                            format!("the datanodes of storage {} have stopped listing it", offer.content.id);
                        return Err(Status::failed_precondition(why));
                    }
                    _ => {}
                }
            }
            if Instant::now() >= until && offers.values().all(|offer| offer.outcome.is_some()) {
                return Ok(std::mem::take(offers).into_values().collect());
            }
        }
    }

    async fn return_to_installation(
        &self,
        offers: Vec<Offer>,
        leader: Option<&ActiveLeader>,
        request: &RecoverRequest,
        least_wait: Duration,
    ) -> Result<RecoverResponse, Status> {
        let installation = only_installation(&offers)?;
        self.shared.installations.check_pin(installation).map_err(Status::failed_precondition)?;
        let mut seen = HighWaterMarks {
            term: offers.iter().map(|offer| offer.term).max().unwrap_or(0),
            ..Default::default()
        };
        for Offer { content, .. } in &offers {
            // The id of a keyspace begins with the term that created it.
            let terms = recover::ranges(&content.listing).map(|(.., range)| range.keyspace_id >> u32::BITS);
            let region = content.listing.keys().next_back().map_or(0, |last| last.0);
            seen = seen.merge(HighWaterMarks { term: terms.max().unwrap_or(0), epoch: 0, region });
        }
        let (sidecars, offers): (Vec<Offer>, Vec<Offer>) =
            offers.into_iter().partition(|offer| offer.is_sidecar);
        let contents: Vec<StorageContent> = offers.into_iter().map(|offer| offer.content).collect();
        let mut plan = recover::plan(&contents, &Metadata::default(), request)
            .map_err(grpc_status::from_control_error)?;
        let keyspaces = leader.map(|leader| leader.keyspaces().ready_keyspaces()).unwrap_or_default();
        // Another keyspace may have been created while the offers were collected, and must not be dropped.
        if leader.is_some() && !self.is_empty(leader) {
            return Err(Status::failed_precondition(RejoinError::NotEmpty.to_string()));
        }
        let interim = || keyspaces.values().map(|keyspace| &keyspace.name);
        let of_sidecars: BTreeSet<&String> =
            sidecars.iter().map(|offer| &offer.content.id).chain(interim()).collect();
        plan.response.warnings.extend(of_sidecars.into_iter().map(|name| recover::sidecar_warning(name)));
        let is_blocked = plan.response.keyspaces.iter().any(|keyspace| keyspace.action == "blocked");
        // Without any route, the leader would only close the regions that datanodes on storages that fence still serve.
        if !request.dry_run && (plan.has_work() || !is_blocked) {
            for (leader, name) in leader.into_iter().cycle().zip(interim()) {
                let dropped = leader
                    .keyspaces()
                    .drop_keyspace(name, "the store returns to an earlier installation")
                    .await;
                dropped.map_err(|error| Status::unavailable(error.to_string()))?;
            }
            let term =
                rejoin(self.store.as_ref(), &self.keys, installation, seen, plan.rebuild, least_wait).await;
            let term = term.map_err(|error| match error {
                RejoinError::Store(_) | RejoinError::Changed => Status::unavailable(error.to_string()),
                _ => Status::failed_precondition(error.to_string()),
            })?;
            self.shared.installations.adopt(installation, true);
            leader.iter().for_each(|leader| leader.writer().yield_to(term));
        }
        Ok(RecoverResponse { installation, ..plan.response })
    }
}

/// Returns why a region that a recovery should have opened stays closed. `is_own` means that a recovery or a restore
/// has adopted it.
fn why_closed(leader: &ActiveLeader, node: &Node, region: RegionId, is_own: bool) -> Option<String> {
    let status = leader.recovery().status();
    let known = status
        .behind
        .get(&region)
        .filter(|_| !node.regions.lacks_data_of(region))
        .or(status.held.get(&region))
        .cloned();
    drop(status);
    let now = leader.clock().now();
    let quarantined = || leader.quarantine().quarantined(node, region, now).map(|it| it.describe(now));
    let failing = || {
        Some(node.regions.failure(region).filter(|it| now.since(it.since) > OPEN_TIMEOUT)?.why.to_string())
    };
    known.or_else(|| is_own.then(|| quarantined().or_else(failing)).flatten())
}

/// Returns the wait that the operator has asked for. Other machines time the leases, so it includes the margin for clock drift.
fn least_wait(request: &RecoverRequest) -> Result<Duration, Status> {
    let (wait, longest) =
        (Duration::from_millis(request.least_wait_ms), unrecorded_wait(MAX_LEASE, MAX_LEASE));
    if wait > longest {
        let seconds = longest.as_secs();
        return Err(Status::invalid_argument(format!(
            "the wait must be at most {seconds}s, because no lease lasts longer"
        )));
    }
    Ok(grant_wait(wait))
}

fn only_installation(offers: &[Offer]) -> Result<u64, Status> {
    let installations: BTreeSet<u64> = offers.iter().map(|offer| offer.installation).collect();
    match (installations.first(), installations.len()) {
        (Some(installation), 1) => Ok(*installation),
        (None, _) => Err(Status::failed_precondition(
            "no datanode has offered its storage to this replica. Start a datanode of each storage, with this replica in \
             its list of addresses",
        )),
        (Some(_), _) => {
            let each =
                offers.iter().map(|it| format!("storage {} of {:016x}", it.content.id, it.installation));
            Err(Status::failed_precondition(format!(
                "the datanodes belong to several installations: {}. Stop those of all but one",
                format_list(each)
            )))
        }
    }
}
