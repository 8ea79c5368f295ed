//! Client for the hot regions and the stored records of nodes in the `metasrv.v1.Overview` service.

use std::time::Duration;

use metasrv_proto::admin::overview_client::OverviewClient as Stub;
use metasrv_proto::admin::{
    HotRegion, ListHotRegionsRequest, ReadNodeRecordsRequest, ReadNodeRecordsResponse,
};
use tonic::Response;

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
    /// Returns a client for the current load of the cluster, and for the stored records of nodes.
    pub fn overview(&self) -> OverviewClient {
        OverviewClient { caller: AdminCaller::new(self.clone()) }
    }
}

impl OverviewClient {
    /// Returns this client with a timeout of `limit` per call, including retries.
    pub fn with_deadline(self, limit: Duration) -> OverviewClient {
        OverviewClient { caller: AdminCaller { limit, ..self.caller } }
    }

    /// Returns the regions with the most reads and writes, busiest first, with their hottest keys.
    ///
    /// # Errors
    /// [`ClientError::NotFound`] if the request names a keyspace that does not exist.
    pub async fn hot_regions(&self, request: ListHotRegionsRequest) -> Result<Vec<HotRegion>, ClientError> {
        let call = |channel| {
            let request = request.clone();
            async move { Ok(Stub::new(channel).list_hot_regions(request).await?.into_inner().regions) }
        };
        self.caller.call_leader("list hot regions", Idempotency::Idempotent, call).await
    }

    /// Returns a node's records in the metadata store. Any replica serves this call.
    ///
    /// # Errors
    /// [`ClientError`] if no replica can read the store.
    pub async fn node_records(
        &self,
        request: ReadNodeRecordsRequest,
    ) -> Result<ReadNodeRecordsResponse, ClientError> {
        let call = |channel| {
            let request = request.clone();
            async move { Stub::new(channel).read_node_records(request).await.map(Response::into_inner) }
        };
        self.caller.call_any_replica("read the node's records", call).await
    }
}
