//! What replicas say of themselves, one by one: `metasrv.v1.Inspection`. Needs no leader.

use std::time::Duration;

use metasrv_proto::admin::inspection_client::InspectionClient as Stub;
use metasrv_proto::admin::{
    InspectReplicaRequest, InspectReplicaResponse, ReadLogRequest, ReadLogResponse, SetLogFilterRequest,
    SetLogFilterResponse,
};

use crate::call::Caller;
use crate::client::MetaClient;
use crate::error::ClientError;

/// Calls to one replica's `Inspection` service. Clones are cheap.
#[derive(Clone)]
pub struct InspectionClient {
    caller: Caller,
}

impl InspectionClient {
    pub(crate) fn new(client: MetaClient) -> InspectionClient {
        InspectionClient { caller: Caller::new(client) }
    }

    /// The same calls with another deadline, counted from the beginning of each.
    pub fn with_deadline(self, limit: Duration) -> InspectionClient {
        InspectionClient { caller: Caller { limit, ..self.caller } }
    }

    /// What the replica at `addr` knows of itself.
    pub async fn inspect(&self, addr: &str) -> Result<InspectReplicaResponse, ClientError> {
        let largest = self.caller.largest_message();
        let call = |channel| async move {
            let mut stub = Stub::new(channel).max_decoding_message_size(largest);
            Ok(stub.inspect_replica(InspectReplicaRequest {}).await?.into_inner())
        };
        self.caller.on_replica("inspect a replica", addr, call).await
    }

    /// A part of what the replica at `addr` has logged lately.
    pub async fn read_log(
        &self,
        addr: &str,
        request: ReadLogRequest,
    ) -> Result<ReadLogResponse, ClientError> {
        let call = |channel| async move { Ok(Stub::new(channel).read_log(request).await?.into_inner()) };
        self.caller.on_replica("read the log", addr, call).await
    }

    /// Changes what the replica at `addr` logs, for a while. Twice is the same as once.
    pub async fn set_log_filter(
        &self,
        addr: &str,
        request: SetLogFilterRequest,
    ) -> Result<SetLogFilterResponse, ClientError> {
        let call = |channel| async move {
            let channel = self.caller.client.config().trace.carried(channel);
            Ok(Stub::new(channel).set_log_filter(request).await?.into_inner())
        };
        self.caller.on_replica("set the log filter", addr, call).await
    }
}
