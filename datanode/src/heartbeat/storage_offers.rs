//! Offers the storage to the replicas while no leader accepts this datanode.
//!
//! After etcd has lost its data, no replica leads this datanode's installation, so no instruction can list the storage.
//! `metactl recover` makes its plan from these offers instead.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use metasrv_core::id::RegionId;
use metasrv_proto::admin::{OfferStorageRequest, RegionOutcome, StoragePage};
use tokio::time::sleep;

use crate::heartbeat::shared::HeartbeatState;
use crate::instructions::queries::{list_catalog, list_stored_regions};

/// Interval between two offers to one replica.
const OFFER_INTERVAL: Duration = Duration::from_secs(1);

/// Time limit of an offer without a page. A replica that hangs delays the next offer to the others by this time.
const OFFER_TIMEOUT: Duration = Duration::from_secs(1);

/// Time limit of an offer with a page.
const PAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The installation of a leader that does not accept this datanode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Rejection {
    /// The metadata store has no regions, so `metactl recover` can adopt the storage.
    Recoverable,
    /// The leader belongs to this other installation, which has regions.
    OtherInstallation(u64),
}

/// Runs until the task ends.
pub(crate) async fn run(shared: Arc<HeartbeatState>) {
    let mut leaders = BTreeSet::new();
    let mut was_alone = false;
    loop {
        sleep(OFFER_INTERVAL).await;
        let is_alone = !shared.has_stream.load(Ordering::Relaxed);
        // An ordinary change of the leader ends within one interval, and needs no offer.
        if !std::mem::replace(&mut was_alone, is_alone) || !is_alone || shared.client.installation() == 0 {
            continue;
        }
        leaders.extend(shared.client.replicas());
        let offers = join_all(leaders.iter().map(|addr| offer(&shared, addr))).await;
        leaders = offers.into_iter().flatten().collect();
    }
}

/// Makes one offer, and sends the pages that the replica requests. Returns the leader that the replica names.
async fn offer(shared: &HeartbeatState, addr: &str) -> Option<String> {
    let (client, mut page) = (&shared.client, None);
    let stores_no_regions = shared.keeper.server.abilities().stores_no_regions;
    loop {
        let limit = if page.is_some() { PAGE_TIMEOUT } else { OFFER_TIMEOUT };
        let request = OfferStorageRequest {
            cluster_id: client.config().cluster_id,
            node_id: client.member_id(),
            storage: shared.storage.clone(),
            installation: client.installation(),
            term: client.highest_term(),
            page,
            is_sidecar: stores_no_regions,
        };
        let response = client.offer_storage(addr, request, limit).await.ok()?;
        if stores_no_regions {
            client.follow_installation(response.replaces, response.installation);
        }
        let rejection = match response.installation {
            own if own == client.installation() => None,
            _ if response.is_recoverable => Some(Rejection::Recoverable),
            0 => None,
            other => Some(Rejection::OtherInstallation(other)),
        };
        if rejection.is_some() {
            *shared.rejection.lock() = rejection;
        }
        let Some(after) = response.list_after_region_id else {
            return Some(response.leader).filter(|leader| !leader.is_empty());
        };
        page = Some(list(shared, after).await);
    }
}

async fn list(shared: &HeartbeatState, after_region_id: u64) -> StoragePage {
    let server = &*shared.keeper.server;
    let listed = async {
        let catalog = if after_region_id == 0 { list_catalog(server).await? } else { Vec::new() };
        Ok((list_stored_regions(server, RegionId(after_region_id)).await?, catalog))
    };
    let (regions, catalog) = listed.await.unwrap_or_else(|error: crate::RegionError| {
        (vec![RegionOutcome { error: error.into_message(), ..RegionOutcome::default() }], Vec::new())
    });
    StoragePage { after_region_id, regions, catalog }
}
