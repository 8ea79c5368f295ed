//! Client for the list of hot regions in the `metasrv.v1.Overview` service.

use std::time::Duration;

use metasrv_proto::admin::overview_client::OverviewClient as Stub;
use metasrv_proto::admin::{HotRegion, ListHotRegionsRequest};
use tonic::Code;

use crate::admin_call::{AdminCaller, Idempotency};
use crate::client::MetaClient;
use crate::error::ClientError;

/// Client for metasrv's `Overview` service, created by [`MetaClient::overview`]. Clones are cheap.
#[derive(Clone)]
#[non_exhaustive]
pub struct OverviewClient {
    caller: AdminCaller,
}

impl MetaClient {
    /// Returns a client for the current load of the cluster.
    pub fn overview(&self) -> OverviewClient {
        OverviewClient { caller: AdminCaller::new(self.clone()) }
    }
}

impl OverviewClient {
    /// Returns this client with a timeout of `limit` per call, including retries.
    pub fn with_deadline(self, limit: Duration) -> OverviewClient {
        OverviewClient { caller: AdminCaller { limit, ..self.caller } }
    }

    /// Returns the regions with the most reads and writes, busiest first, with their hottest keys. Returns
    /// `None` if the leader is too old to list them.
    ///
    /// # Errors
    /// [`ClientError::NotFound`] if the request names a keyspace that does not exist.
    pub async fn hot_regions(
        &self,
        request: ListHotRegionsRequest,
    ) -> Result<Option<Vec<HotRegion>>, ClientError> {
        let call = |channel| {
            let request = request.clone();
            async move {
                match Stub::new(channel).list_hot_regions(request).await {
                    Ok(response) => Ok(Some(response.into_inner().regions)),
                    Err(status) if status.code() == Code::Unimplemented => Ok(None),
                    Err(status) => Err(status),
                }
            }
        };
        self.caller.call_leader("list hot regions", Idempotency::Idempotent, call).await
    }
}
