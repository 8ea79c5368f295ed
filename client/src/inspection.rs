//! Client for the `metasrv.v1.Inspection` service.

use std::time::Duration;

use metasrv_proto::admin::inspection_client::InspectionClient as Stub;
use metasrv_proto::admin::{
    InspectReplicaRequest, InspectReplicaResponse, ReadLogRequest, ReadLogResponse, SetLogFilterRequest,
    SetLogFilterResponse,
};

use crate::admin_call::AdminCaller;
use crate::client::MetaClient;
use crate::error::ClientError;

/// Client for metasrv's `Inspection` service, created by [`MetaClient::inspection`]. Each call goes to one
/// given replica, needs no leader, and is not retried. Clones are cheap.
#[derive(Clone)]
pub struct InspectionClient {
    caller: AdminCaller,
}

impl InspectionClient {
    pub(crate) fn new(client: MetaClient) -> InspectionClient {
        InspectionClient { caller: AdminCaller::new(client) }
    }

    /// Returns this client with a timeout of `limit` per call. The `ask` timeout of
    /// [`Timeouts`](crate::Timeouts) applies if it is shorter.
    pub fn with_deadline(self, limit: Duration) -> InspectionClient {
        InspectionClient { caller: AdminCaller { limit, ..self.caller } }
    }

    /// Returns the internal state of the replica at `addr`.
    pub async fn inspect(&self, addr: &str) -> Result<InspectReplicaResponse, ClientError> {
        let largest = self.caller.max_message_bytes();
        let call = |channel| async move {
            let mut stub = Stub::new(channel).max_decoding_message_size(largest);
            Ok(stub.inspect_replica(InspectReplicaRequest {}).await?.into_inner())
        };
        self.caller.call_replica("inspect a replica", addr, call).await
    }

    /// Returns one page of the recent log of the replica at `addr`.
    pub async fn read_log(
        &self,
        addr: &str,
        request: ReadLogRequest,
    ) -> Result<ReadLogResponse, ClientError> {
        let call = |channel| async move { Ok(Stub::new(channel).read_log(request).await?.into_inner()) };
        self.caller.call_replica("read the log", addr, call).await
    }

    /// Temporarily changes the log filter of the replica at `addr`. This call is idempotent.
    pub async fn set_log_filter(
        &self,
        addr: &str,
        request: SetLogFilterRequest,
    ) -> Result<SetLogFilterResponse, ClientError> {
        let call = |channel| async move {
            let channel = self.caller.client.config().trace.wrap_channel(channel);
            Ok(Stub::new(channel).set_log_filter(request).await?.into_inner())
        };
        self.caller.call_replica("set the log filter", addr, call).await
    }
}
