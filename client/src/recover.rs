//! The two calls of a recovery from the storage, which both work while no replica leads.

use std::time::Duration;

use metasrv_proto::admin::operations_client::OperationsClient as Stub;
use metasrv_proto::admin::supervisor_client::SupervisorClient;
use metasrv_proto::admin::{OfferStorageRequest, OfferStorageResponse, RecoverRequest, RecoverResponse};

use crate::admin_call::{AdminCaller, Idempotency};
use crate::client::MetaClient;
use crate::error::ClientError;

impl MetaClient {
    /// Sets the installation that this node belongs to, unless one is known already. Call it before the first request.
    #[doc(hidden)]
    pub fn expect_installation(&self, installation: u64) {
        // A client that knows another installation keeps that one.
        let _ = self.check_installation("", installation);
    }

    /// Describes this datanode's storage to the replica at `addr`. The SDK calls this while no leader accepts it.
    ///
    /// # Errors
    /// The replica does not respond within `limit`, or is too old for this call.
    #[doc(hidden)]
    pub async fn offer_storage(
        &self,
        addr: &str,
        request: OfferStorageRequest,
        limit: Duration,
    ) -> Result<OfferStorageResponse, ClientError> {
        let mut stub = SupervisorClient::new(self.channels().get(addr)?.channel);
        match tokio::time::timeout(limit, stub.offer_storage(request)).await {
            Ok(response) => {
                Ok(response.map_err(|status| ClientError::transport(addr, &status))?.into_inner())
            }
            Err(_) => {
                let why = format!("{addr} did not respond");
                Err(ClientError::TimedOut { what: "offer the storage", after: limit, why })
            }
        }
    }
}

/// Sends the request to the leader. If there is none, sends it to one replica after another.
pub(crate) async fn recover(
    caller: &AdminCaller,
    request: &RecoverRequest,
) -> Result<RecoverResponse, ClientError> {
    const WHAT: &str = "recover the metadata";
    let call = |channel| async move {
        let stub = Stub::new(caller.client.config().trace.wrap_channel(channel));
        let mut stub = stub.max_decoding_message_size(caller.max_message_bytes());
        Ok(stub.recover(request.clone()).await?.into_inner())
    };
    let leader = caller.client.ask_leader().await;
    let had_leader = leader.is_ok();
    let mut failure = match leader {
        Ok(_) if request.progress_only => {
            return caller.call_leader(WHAT, Idempotency::Idempotent, call).await;
        }
        // The leader of an erased store steps down and has no successor, so waiting for one would never end.
        Ok(_) => match caller.call_leader_once(WHAT, call).await {
            Ok(answer) => return answer,
            Err(error) => error,
        },
        Err(error) if request.progress_only => return Err(error),
        Err(error) => error,
    };
    let mut has_answer = false;
    for addr in caller.client.peers() {
        match caller.call_replica_for_answer(WHAT, addr, call).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(refusal)) => (failure, has_answer) = (refusal, true),
            Err(error) if !has_answer && caller.client.peers().len() == 1 => failure = error,
            Err(_) => {}
        }
    }
    if had_leader && !has_answer {
        // No replica took the request, as during an ordinary election.
        return caller.call_leader(WHAT, Idempotency::Idempotent, call).await;
    }
    Err(failure)
}
