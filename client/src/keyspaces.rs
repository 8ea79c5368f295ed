//! Client for the `metasrv.v1.Keyspaces` service.

use std::time::Duration;

use metasrv_proto::admin::keyspaces_client::KeyspacesClient as Stub;
use metasrv_proto::admin::{
    AdviseRequest, AdviseResponse, ConfigureKeyspaceRequest, ConfigureKeyspaceResponse,
    CreateKeyspaceRequest, CreateKeyspaceResponse, DropKeyspaceRequest, ListKeyspacesRequest,
    ListKeyspacesResponse, LocateRequest, LocateResponse, MergeRequest, MergeResponse, SplitRequest,
    SplitResponse,
};
use tokio::time::Instant;
use tonic::transport::Channel;

use crate::admin_call::{AdminCaller, Idempotency};
use crate::client::MetaClient;
use crate::error::ClientError;
use crate::trace::TracedChannel;

/// Time for which a lookup of an unknown keyspace is retried. A replica usually lags behind the store by only
/// a few milliseconds.
const MAX_REPLICA_LAG: Duration = Duration::from_millis(500);

/// Interval between lookups of an unknown keyspace.
const NOT_FOUND_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Runs a lookup, and retries it briefly while it fails with `NotFound`.
async fn retry_not_found<T, F: Future<Output = Result<T, ClientError>>>(
    ask: impl Fn() -> F,
) -> Result<T, ClientError> {
    let began = Instant::now();
    loop {
        match ask().await {
            Err(ClientError::NotFound(_)) if began.elapsed() < MAX_REPLICA_LAG => {
                tokio::time::sleep(NOT_FOUND_RETRY_INTERVAL).await
            }
            answer => return answer,
        }
    }
}

/// Client for metasrv's `Keyspaces` service, created by [`MetaClient::keyspaces`]. Clones are cheap.
///
/// Changes go to the leader, and follow the [retry rules](crate::AdminClient#retries) for non-idempotent
/// calls.
///
/// Any replica can serve [`list`](Self::list), [`show`](Self::show) and [`locate`](Self::locate), and may lag
/// slightly behind the store. A lookup of an unknown keyspace is therefore retried for 500 ms, in case it was
/// just created. A replica that is cut off from etcd reports the age of its routes in `age_ms`. The client
/// then queries the other replicas too, and returns the freshest response.
#[derive(Clone)]
pub struct KeyspacesClient {
    caller: AdminCaller,
}

impl KeyspacesClient {
    pub(crate) fn new(client: MetaClient) -> KeyspacesClient {
        KeyspacesClient { caller: AdminCaller::new(client) }
    }

    /// Returns this client with a timeout of `limit` per call, including retries.
    pub fn with_deadline(self, limit: Duration) -> KeyspacesClient {
        KeyspacesClient { caller: AdminCaller { limit, ..self.caller } }
    }

    /// Creates a keyspace and its regions. The response has any warnings about their placement. Not retried once the request has been sent.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if the name is taken, or no datanode can host the regions.
    pub async fn create(
        &self,
        request: CreateKeyspaceRequest,
    ) -> Result<CreateKeyspaceResponse, ClientError> {
        let call = |channel| {
            let mut stub = self.stub(channel);
            let request = request.clone();
            async move { Ok(stub.create(request).await?.into_inner()) }
        };
        self.caller.call_leader("create a keyspace", Idempotency::NonIdempotent, call).await
    }

    /// Changes the settings of a keyspace. Settings that the request leaves unset keep their values.
    ///
    /// # Errors
    /// [`ClientError::NotFound`] if the keyspace does not exist.
    pub async fn configure(
        &self,
        request: ConfigureKeyspaceRequest,
    ) -> Result<ConfigureKeyspaceResponse, ClientError> {
        let call = |channel| {
            let mut stub = self.stub(channel);
            let request = request.clone();
            async move { Ok(stub.configure(request).await?.into_inner()) }
        };
        self.caller.call_leader("configure a keyspace", Idempotency::NonIdempotent, call).await
    }

    /// Returns the steps that load-based sharding will take or recommends for a keyspace, and what blocks
    /// further steps. An empty name selects all keyspaces.
    ///
    /// # Errors
    /// [`ClientError::NotFound`] if the keyspace does not exist.
    pub async fn advise(&self, keyspace: &str) -> Result<AdviseResponse, ClientError> {
        let call = |channel| {
            let mut stub = self.stub(channel);
            let request = AdviseRequest { keyspace: keyspace.to_owned() };
            async move { Ok(stub.advise(request).await?.into_inner()) }
        };
        self.caller.call_leader("get sharding advice", Idempotency::Idempotent, call).await
    }

    /// Splits a region in two. Not retried once the request has been sent.
    ///
    /// # Errors
    /// [`ClientError::NotFound`] if the region does not exist. [`ClientError::Refused`], with the reason, if
    /// the operation is not possible now.
    pub async fn split(&self, request: SplitRequest) -> Result<SplitResponse, ClientError> {
        let call = |channel| {
            let mut stub = self.stub(channel);
            let request = request.clone();
            async move { Ok(stub.split(request).await?.into_inner()) }
        };
        self.caller.call_leader("split a region", Idempotency::NonIdempotent, call).await
    }

    /// Merges two adjacent regions. If they are on different datanodes, one is migrated first. Not retried
    /// once the request has been sent.
    ///
    /// # Errors
    /// As for [`KeyspacesClient::split`].
    pub async fn merge(&self, request: MergeRequest) -> Result<MergeResponse, ClientError> {
        let call = |channel| {
            let mut stub = self.stub(channel);
            let request = request.clone();
            async move { Ok(stub.merge(request).await?.into_inner()) }
        };
        self.caller.call_leader("merge regions", Idempotency::NonIdempotent, call).await
    }

    /// Drops a keyspace and its regions, and returns the number of regions. Not retried once the request has
    /// been sent.
    ///
    /// # Errors
    /// [`ClientError::NotFound`] if the keyspace does not exist.
    pub async fn drop(&self, name: &str, reason: &str) -> Result<u64, ClientError> {
        let call = |channel| {
            let mut stub = self.stub(channel);
            let request = DropKeyspaceRequest { name: name.to_owned(), reason: reason.to_owned() };
            async move { Ok(stub.drop(request).await?.into_inner().regions) }
        };
        self.caller.call_leader("drop a keyspace", Idempotency::NonIdempotent, call).await
    }

    /// Lists all keyspaces, ordered by name. Needs no leader.
    pub async fn list(&self) -> Result<ListKeyspacesResponse, ClientError> {
        self.list_by_name(String::new()).await
    }

    /// Returns one keyspace with the routes of its regions, in key order. Needs no leader.
    ///
    /// # Errors
    /// [`ClientError::NotFound`] if the keyspace does not exist.
    pub async fn show(&self, name: &str) -> Result<ListKeyspacesResponse, ClientError> {
        self.list_by_name(name.to_owned()).await
    }

    /// Returns the route of the region that contains each key, for at most 1,000 keys. Needs no leader.
    ///
    /// # Errors
    /// [`ClientError::NotFound`] if the keyspace does not exist.
    pub async fn locate(&self, keyspace: &str, keys: Vec<Vec<u8>>) -> Result<LocateResponse, ClientError> {
        let request = LocateRequest { keyspace: keyspace.to_owned(), keys };
        let call = |channel| {
            let mut stub = self.stub(channel);
            let request = request.clone();
            async move { Ok(stub.locate(request).await?.into_inner()) }
        };
        retry_not_found(|| {
            self.caller.call_freshest_replica("locate keys", &call, |found: &LocateResponse| found.age_ms)
        })
        .await
    }

    async fn list_by_name(&self, name: String) -> Result<ListKeyspacesResponse, ClientError> {
        let call = |channel| {
            let mut stub = self.stub(channel);
            let request = ListKeyspacesRequest { name: name.clone() };
            async move { Ok(stub.list(request).await?.into_inner()) }
        };
        let age = |found: &ListKeyspacesResponse| found.age_ms;
        retry_not_found(|| self.caller.call_freshest_replica("list keyspaces", &call, age)).await
    }

    fn stub(&self, channel: Channel) -> Stub<TracedChannel> {
        let largest = self.caller.max_message_bytes();
        Stub::new(self.caller.client.config().trace.wrap_channel(channel))
            .max_decoding_message_size(largest)
            .max_encoding_message_size(largest)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Checks that a new keyspace is found on a lagging replica, and that a missing keyspace is still
    /// reported promptly.
    #[tokio::test(start_paused = true)]
    async fn a_replica_that_is_a_little_behind_is_asked_again() {
        let asked = Cell::new(0);
        let ask = async |known_from: u32| {
            asked.set(asked.get() + 1);
            if asked.get() < known_from {
                Err(ClientError::NotFound("none".to_owned()))
            } else {
                Ok(asked.get())
            }
        };
        assert_eq!(retry_not_found(|| ask(3)).await.unwrap(), 3);
        let began = Instant::now();
        assert!(matches!(retry_not_found(|| ask(u32::MAX)).await, Err(ClientError::NotFound(_))));
        assert!(began.elapsed() < 2 * MAX_REPLICA_LAG, "{:?}", began.elapsed());
    }
}
