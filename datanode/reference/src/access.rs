//! Decides whether a client may use a region's data. A sidecar's certificate covers only its own keyspace.
//!
//! A request names a region, a region's range has its keyspace's id, and a certificate has a keyspace's name. The names
//! come from metasrv, and only a sidecar's request fetches them.

use std::collections::BTreeMap;
use std::time::Duration;

use datanode::{NotWritable, RegionAliveKeeper, RegionId};
use metasrv_client::MetaClient;
use metasrv_tls::incoming::Peer;
use parking_lot::Mutex;
use tonic::{Request, Status};

/// Time limit for listing the keyspaces.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// Authorizes the requests of the key-value store.
#[derive(Default)]
pub struct DataAccess {
    /// `None` refuses all sidecars.
    client: Option<MetaClient>,
    names: Mutex<KeyspaceNames>,
    /// Held while the keyspaces are listed, so that concurrent requests share one call.
    listing: tokio::sync::Mutex<()>,
}

/// The names of keyspaces by id. They count only for one leader's term, because restored metadata can reuse an id.
#[derive(Default)]
struct KeyspaceNames {
    term: u64,
    by_id: BTreeMap<u64, String>,
}

/// Returns the client that has sent a request.
pub fn peer<T>(request: &Request<T>) -> Peer {
    request.extensions().get::<Peer>().cloned().unwrap_or_default()
}

impl DataAccess {
    /// Returns a check that fetches the names of keyspaces through `client`.
    pub fn new(client: MetaClient) -> DataAccess {
        DataAccess { client: Some(client), ..DataAccess::default() }
    }

    /// Checks that `peer` may use the data of some keyspace.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` for any other client.
    pub fn require_any(&self, peer: &Peer) -> Result<(), Status> {
        match self.client.as_ref().zip(peer.0.as_deref()) {
            Some((client, identity))
                if identity.sidecar_keyspaces(client.config().cluster_id).count() > 0 =>
            {
                Ok(())
            }
            _ => peer.require_data_access(),
        }
    }

    /// Checks that `peer` may use the data of a region. The result stays true, because a region never changes its keyspace.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` if it may not. If the region's keyspace is unknown here, a status that lets the client retry.
    pub async fn require(
        &self,
        peer: &Peer,
        keeper: &RegionAliveKeeper,
        region: RegionId,
    ) -> Result<(), Status> {
        let Err(refusal) = peer.require_data_access() else { return Ok(()) };
        self.require_any(peer)?;
        let Some(client) = &self.client else { return Err(refusal) };
        match keeper.keyspace_id(region) {
            Some(id) => {
                peer.require_keyspace_access(client.config().cluster_id, &self.name(client, id).await?)
            }
            None if region.0 == 0 || keeper.region(region).is_some() || keeper.is_follower(region) => {
                Err(refusal)
            }
            None => Err(NotWritable::NotOpen(region).refusal()),
        }
    }

    async fn name(&self, client: &MetaClient, id: u64) -> Result<String, Status> {
        let (term, names) = (client.highest_term(), || self.names.lock());
        let known = || Some(names()).filter(|names| names.term == term)?.by_id.get(&id).cloned();
        if let Some(name) = known() {
            return Ok(name);
        }
        let fetch = async {
            let _listing = self.listing.lock().await;
            if let Some(name) = known() {
                return Ok(name);
            }
            let listed = client.keyspaces().list().await.map_err(|error| error.to_string())?;
            let by_id = listed.keyspaces.into_iter().map(|keyspace| (keyspace.id, keyspace.name)).collect();
            *names() = KeyspaceNames { term, by_id };
            known().ok_or_else(|| "metasrv does not list it".to_owned())
        };
        let name = tokio::time::timeout(LIST_TIMEOUT, fetch).await;
        name.unwrap_or_else(|_| Err("metasrv does not respond".to_owned())).map_err(|why| {
            Status::unavailable(format!("cannot check the certificate against the region's keyspace: {why}"))
        })
    }
}
