//! Reads one node's records from the metadata store.

use metasrv_core::id::{ClusterId, NodeId, NodeKey, Role};
use metasrv_proto::admin::{ReadNodeRecordsRequest, ReadNodeRecordsResponse, StoredKey};
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record;
use metasrv_store::store::Store;
use tonic::Status;

/// Reads the node's keys from the store itself, and decodes its lease record and its stats.
pub(super) async fn read(
    store: &dyn Store,
    keys: &Keys,
    request: ReadNodeRecordsRequest,
) -> Result<ReadNodeRecordsResponse, Status> {
    let role = Role::from_name(&request.role)
        .ok_or_else(|| Status::invalid_argument("role must be datanode, frontend or flownode"))?;
    let node = NodeKey { role, cluster: ClusterId(request.cluster_id), id: NodeId(request.node_id) };
    let (lease, stats) = (keys.lease(&node), keys.stats(&node));
    let wanted = match role {
        Role::Datanode => vec![keys.node(&node), lease.clone(), stats.clone(), keys.node_settings(&node)],
        Role::Frontend | Role::Flownode => vec![lease.clone()],
    };
    let found = futures_util::future::try_join_all(wanted.iter().map(|key| store.get(key))).await;
    let found = found
        .map_err(|error| Status::unavailable(format!("cannot read the records of {node:#}: {error}")))?;
    let mut response = ReadNodeRecordsResponse::default();
    for stored in found.into_iter().flatten() {
        let decoded = match &stored.key {
            key if *key == lease => record::decode(&stored).map(|it| response.lease = Some(it)),
            key if *key == stats => record::decode(&stored).map(|it| response.stats = Some(it)),
            _ => Ok(()),
        };
        response.keys.push(StoredKey {
            mod_revision: stored.mod_revision,
            value_bytes: stored.value.len() as u64,
            error: decoded.err().map(|error| error.why).unwrap_or_default(),
            key: stored.key,
        });
    }
    Ok(response)
}
