//! The two calls of a recovery from the storage, which both work while no replica leads.

use std::time::Duration;

use metasrv_core::identity::Identity;
use metasrv_proto::admin::operations_client::OperationsClient as Stub;
use metasrv_proto::admin::supervisor_client::SupervisorClient;
use metasrv_proto::admin::{OfferStorageRequest, OfferStorageResponse, RecoverRequest, RecoverResponse};
use tokio::time::Instant;

use crate::admin_call::{AdminCaller, Idempotency};
use crate::client::MetaClient;
use crate::error::ClientError;

const WHAT: &str = "recover the metadata";

/// Time for which a call outlasts its limit, so that the error of a single attempt can name its replica.
const REPLY_GRACE: Duration = Duration::from_millis(100);

impl MetaClient {
    /// Sets the installation that this node belongs to, unless one is known already. Call it before the first request.
    #[doc(hidden)]
    pub fn expect_installation(&self, installation: u64) {
        self.expect_identity(Identity::new(installation, 0));
    }

    /// Describes this datanode's storage to the replica at `addr`. The SDK calls this while no leader accepts it.
    ///
    /// # Errors
    /// The replica does not respond within `limit`.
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
///
/// If the leader steps down meanwhile, both are retried. An ordinary leader gets a successor. The leader of an erased
/// store gets none, and the replicas take the request once they have noticed the loss.
pub(crate) async fn recover(
    caller: &AdminCaller,
    request: &RecoverRequest,
) -> Result<RecoverResponse, ClientError> {
    let attempts = tokio::time::timeout(caller.limit + REPLY_GRACE, try_replicas(caller, request));
    let why = "no replica has responded".to_owned();
    attempts.await.unwrap_or(Err(ClientError::TimedOut { what: WHAT, after: caller.limit, why }))
}

async fn try_replicas(
    caller: &AdminCaller,
    request: &RecoverRequest,
) -> Result<RecoverResponse, ClientError> {
    let call = |channel| async move {
        let stub = Stub::new(caller.client.config().trace.wrap_channel(channel));
        let mut stub = stub.max_decoding_message_size(caller.max_message_bytes());
        Ok(stub.recover(request.clone()).await?.into_inner())
    };
    caller.client.choose_cluster().await?;
    let leader = caller.client.ask_leader().await;
    if request.progress_only {
        leader?;
        return caller.call_leader(WHAT, Idempotency::Idempotent, call).await;
    }
    let (deadline, mut waits) = (Instant::now() + caller.limit, caller.client.config().back_off.start());
    loop {
        let mut failure = match &leader {
            Ok(_) => match caller.call_leader_once(WHAT, call).await {
                Ok(answer) => return answer,
                Err(error) => error,
            },
            Err(error) => error.clone(),
        };
        let mut is_refused = false;
        for addr in caller.client.peers() {
            match caller.call_replica_for_answer(WHAT, addr, call).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(refusal)) => (failure, is_refused) = (refusal, true),
                Err(ClientError::NotLeader { .. }) => {}
                Err(error) if caller.client.peers().len() == 1 => failure = error,
                Err(_) => {}
            }
        }
        let wait = waits.next_wait();
        if is_refused || leader.is_err() || Instant::now() + wait >= deadline {
            return Err(failure);
        }
        tokio::time::sleep(wait).await;
    }
}
