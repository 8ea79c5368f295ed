//! Requests to a storage, sent through one of its datanodes: list the stored regions, raise their epochs, and use
//! the catalog.

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_base::wire;
use metasrv_core::id::{Epoch, NodeKey, RegionId};
use metasrv_proto::admin::{
    Instruction, ListStoredRegions, RegionOutcome, RegionTarget, UseCatalog, instruction,
};
use metasrv_proto::meta::mailbox_message::Payload;

use metasrv_leader::Leader;
use metasrv_leader::mailbox::HeartbeatMailbox;

/// Time limit for one page of a listing. A datanode replies within 30 s, if only with an error.
const LIST_TIMEOUT: Duration = Duration::from_secs(35);

/// Time limit for one batch of fences. A datanode replies within 5 s with the regions that are done.
const FENCE_TIMEOUT: Duration = Duration::from_secs(6);

/// Time limit for adding entries to a catalog. An operator's command waits for it.
const ADD_TIMEOUT: Duration = Duration::from_secs(2);

/// Number of regions that one instruction fences.
const FENCE_BATCH_SIZE: usize = 100;

/// Maximum number of regions in a listing: ten times the largest measured installation.
const MAX_LISTED: usize = 1_000_000;

/// Interval at which a pending request checks that its datanode still sends heartbeats.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(50);

/// The regions that a storage holds, by id.
pub type StorageListing = BTreeMap<RegionId, RegionOutcome>;

/// Sends an instruction and returns the outcomes of its reply. Fails early if the datanode goes silent.
pub async fn call(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    node: &NodeKey,
    (subject, timeout): (&str, Duration),
    action: Option<instruction::Action>,
) -> Result<Vec<RegionOutcome>, String> {
    let instruction = Instruction { term: leader.leadership().term().0, action, ..Instruction::default() };
    let message = mailbox.new_message(node, subject, Payload::Instruction(instruction));
    let header = leader.leadership().header(node);
    let is_alive = || {
        let nodes = leader.nodes();
        mailbox.pushers().is_connected(node)
            && nodes.get(node).is_some_and(|entry| nodes.is_alive(&entry, leader.clock().now()))
    };
    let silent = async {
        while is_alive() {
            tokio::time::sleep(LIVENESS_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        sent = mailbox.send(node, header, message, timeout) => match sent.map(|message| message.payload) {
            Ok(Some(Payload::InstructionReply(reply))) => Ok(reply.outcomes),
            Ok(_) => Err(format!("{node:#} sent an unexpected reply")),
            Err(error) => Err(error.to_string()),
        },
        () = silent => Err(format!("{node:#} stopped sending heartbeats")),
    }
}

/// Lists the regions in a datanode's storage, page by page. The datanode must support listing.
pub async fn list(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    node: &NodeKey,
) -> Result<StorageListing, String> {
    list_after(leader, mailbox, node, 0).await
}

/// Like [`list`], for the regions whose ids are above `after`.
pub async fn list_after(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    node: &NodeKey,
    after: u64,
) -> Result<StorageListing, String> {
    let mut listing = StorageListing::new();
    loop {
        let after_region_id = listing.keys().next_back().map_or(after, |last| last.0);
        let action = instruction::Action::ListStoredRegions(ListStoredRegions { after_region_id });
        let page = call(leader, mailbox, node, ("list_stored_regions", LIST_TIMEOUT), Some(action)).await?;
        if !add_page(&mut listing, page).map_err(|why| format!("{node:#} {why}"))? {
            return Ok(listing);
        }
    }
}

/// Appends a page to a listing. Returns whether more may follow. The error continues a sentence about the datanode.
pub fn add_page(listing: &mut StorageListing, page: Vec<RegionOutcome>) -> Result<bool, String> {
    let (after, has_regions) = (listing.keys().next_back().map_or(0, |last| last.0), !page.is_empty());
    for stored in page {
        if !stored.error.is_empty() {
            return Err(format!("cannot list its storage: {}", stored.error));
        }
        if stored.region_id <= after || listing.len() >= MAX_LISTED {
            return Err(format!("listed its regions out of order, or listed more than {MAX_LISTED}"));
        }
        listing.insert(RegionId(stored.region_id), stored);
    }
    Ok(has_regions)
}

/// Returns the entries of the catalog in a datanode's storage. A datanode without a catalog has none.
pub async fn catalog(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    node: &NodeKey,
) -> Result<Vec<String>, String> {
    if !leader.nodes().get(node).is_some_and(|entry| entry.storage.info().has_catalog) {
        return Ok(Vec::new());
    }
    use_catalog(leader, mailbox, node, Vec::new(), LIST_TIMEOUT).await
}

/// Adds entries to the catalog in a datanode's storage.
pub async fn add_to_catalog(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    node: &NodeKey,
    entries: Vec<String>,
) -> Result<(), String> {
    use_catalog(leader, mailbox, node, entries, ADD_TIMEOUT).await.map(drop)
}

async fn use_catalog(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    node: &NodeKey,
    add: Vec<String>,
    timeout: Duration,
) -> Result<Vec<String>, String> {
    let action = Some(instruction::Action::UseCatalog(UseCatalog { add }));
    match call(leader, mailbox, node, ("use_catalog", timeout), action).await?.pop() {
        Some(outcome) if outcome.error.is_empty() => Ok(outcome.catalog),
        Some(outcome) => Err(format!("{node:#} cannot use its storage's catalog: {}", outcome.error)),
        None => Err(format!("{node:#} has no catalog")),
    }
}

/// Returns whether an open has left the storage with the offered epoch or a higher one.
pub fn is_fenced(outcome: &RegionOutcome) -> bool {
    outcome.error.is_empty() || outcome.storage_epoch != 0
}

/// Opens regions without a route under `epoch`, so that the storage refuses their earlier writers. Returns
/// the regions that failed, each with its error. The next heartbeat closes them again.
pub async fn fence(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    node: &NodeKey,
    regions: &[RegionId],
    epoch: Epoch,
) -> Result<BTreeMap<RegionId, String>, String> {
    let mut failed = BTreeMap::new();
    for batch in regions.chunks(FENCE_BATCH_SIZE) {
        let target = |region: &RegionId| RegionTarget {
            region_id: region.0,
            epoch: epoch.0,
            ..RegionTarget::default()
        };
        let action =
            wire::open_regions(leader.leadership().term(), batch.iter().map(target).collect()).action;
        let outcomes = call(leader, mailbox, node, ("fence_unrouted", FENCE_TIMEOUT), action).await?;
        if outcomes.len() < batch.len() {
            return Err(format!("{node:#} is still fencing regions that have no route"));
        }
        let errors = outcomes.into_iter().filter(|outcome| !is_fenced(outcome));
        failed.extend(errors.map(|it| (RegionId(it.region_id), it.error)));
    }
    Ok(failed)
}
