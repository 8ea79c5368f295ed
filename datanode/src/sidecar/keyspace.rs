//! Creates the sidecar's keyspace on request, and says in the log why a sidecar will get no regions.

use std::time::Duration;

use metasrv_core::automatic_id::belongs_to;
use metasrv_core::id::NodeId;
use metasrv_proto::admin::CreateKeyspaceRequest;
use tokio::time::sleep;

use super::Config;
use crate::ClientError;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Waits until the keyspace has regions. Call this after metasrv has accepted the sidecar, so that new regions go to
/// its storage.
pub(super) async fn prepare(config: &Config) {
    let (name, keyspaces) = (config.keyspace.as_str(), config.client.keyspaces());
    let (mut regions, mut has_warned) = (config.initial_regions, false);
    let owner = loop {
        let located = keyspaces.locate(name, vec![Vec::new()]).await;
        if let Some(route) = located.as_ref().ok().and_then(|located| located.routes.first()) {
            break NodeId(route.node_id);
        }
        if let Err(ClientError::NotFound(_)) = located {
            let why = match regions {
                Some(count) => match keyspaces.create(request(config, count)).await {
                    Ok(_) => continue,
                    Err(error) => {
                        regions = regions.filter(|_| {
                            !matches!(error, ClientError::InvalidArgument(_) | ClientError::Refused(_))
                        });
                        format!("cannot create keyspace {name}: {error}")
                    }
                },
                None => format!("keyspace {name} does not exist"),
            };
            // Another sidecar may have created it meanwhile.
            if !has_warned && matches!(keyspaces.show(name).await, Err(ClientError::NotFound(_))) {
                has_warned = true;
                tracing::warn!("{why}. Run `metactl keyspace create {name} --hash`");
            }
        }
        sleep(RETRY_INTERVAL).await;
    };
    if belongs_to(NodeId(config.client.member_id()), name) && !belongs_to(owner, name) {
        tracing::warn!(
            "keyspace {name} has regions on datanode {owner}. If that is no sidecar, they can never move here. To \
             discard their data and start again, run `metactl keyspace drop {name}`, and then `metactl keyspace create \
             {name} --hash` while this sidecar runs"
        );
    }
}

fn request(config: &Config, regions: u32) -> CreateKeyspaceRequest {
    CreateKeyspaceRequest {
        name: config.keyspace.clone(),
        hashed: true,
        regions,
        cluster_id: config.client.config().cluster_id,
        reason: "a sidecar has started with --regions".to_owned(),
        ..CreateKeyspaceRequest::default()
    }
}
