//! The calls of `metasrv.v1.Keyspaces`. Creating and dropping one are never repeated once they were sent: the second time there would be one
//! already, or none any more.
//!
//! Any replica says where keys are, and may be a little behind the store. One that does not know a keyspace is asked again for a moment: it may have been
//! created just now. A replica that is cut off from etcd answers with the age of its routes in `age_ms`; the other replicas are asked then, and the
//! youngest answer counts.

use std::time::Duration;

use metasrv_proto::admin::keyspaces_client::KeyspacesClient as Stub;
use metasrv_proto::admin::{
    AdviseRequest, AdviseResponse, ConfigureKeyspaceRequest, ConfigureKeyspaceResponse,
    CreateKeyspaceRequest, CreateKeyspaceResponse, DropKeyspaceRequest, Keyspace, ListKeyspacesRequest,
    ListKeyspacesResponse, LocateRequest, LocateResponse, MergeRequest, MergeResponse, SplitRequest,
    SplitResponse,
};
use tokio::time::Instant;
use tonic::transport::Channel;

use crate::call::{Caller, Repeat};
use crate::client::MetaClient;
use crate::error::ClientError;
use crate::trace::Carried;

/// A replica is behind the store by some milliseconds, mostly.
const BEHIND: Duration = Duration::from_millis(500);

/// Time between two questions for a keyspace that is not known.
const AGAIN: Duration = Duration::from_millis(20);

/// Asks again for a moment where a keyspace is not known.
async fn until_known<T, F: Future<Output = Result<T, ClientError>>>(
    ask: impl Fn() -> F,
) -> Result<T, ClientError> {
    let began = Instant::now();
    loop {
        match ask().await {
            Err(ClientError::NotFound(_)) if began.elapsed() < BEHIND => tokio::time::sleep(AGAIN).await,
            answer => return answer,
        }
    }
}

/// Calls to metasrv's `Keyspaces` service. Clones are cheap.
#[derive(Clone)]
pub struct KeyspacesClient {
    caller: Caller,
}

impl KeyspacesClient {
    pub(crate) fn new(client: MetaClient) -> KeyspacesClient {
        KeyspacesClient { caller: Caller::new(client) }
    }

    /// The same calls with another deadline, counted from the beginning of each.
    pub fn with_deadline(self, limit: Duration) -> KeyspacesClient {
        KeyspacesClient { caller: Caller { limit, ..self.caller } }
    }

    /// Creates a keyspace and its regions. Never repeated once it was sent.
    ///
    /// # Errors
    /// [`ClientError::Refused`] where there is one of this name, or no datanode can have its regions.
    pub async fn create(&self, request: CreateKeyspaceRequest) -> Result<Keyspace, ClientError> {
        Ok(self.create_with_warnings(request).await?.keyspace.unwrap_or_default())
    }

    /// Like [`KeyspacesClient::create`], and also returns the leader's warnings about the keyspace's placement.
    ///
    /// # Errors
    /// As for [`KeyspacesClient::create`].
    pub async fn create_with_warnings(
        &self,
        request: CreateKeyspaceRequest,
    ) -> Result<CreateKeyspaceResponse, ClientError> {
        let call = |channel| {
            let mut stub = self.stub(channel);
            let request = request.clone();
            async move { Ok(stub.create(request).await?.into_inner()) }
        };
        self.caller.on_leader("create a keyspace", Repeat::Never, call).await
    }

    /// Changes settings of a keyspace; those that are not set in the request stay.
    ///
    /// # Errors
    /// [`ClientError::NotFound`].
    pub async fn configure(&self, request: ConfigureKeyspaceRequest) -> Result<Keyspace, ClientError> {
        Ok(self.configure_with_warnings(request).await?.keyspace.unwrap_or_default())
    }

    /// Like [`KeyspacesClient::configure`], and also returns the leader's warnings about the keyspace's zones.
    ///
    /// # Errors
    /// [`ClientError::NotFound`].
    pub async fn configure_with_warnings(
        &self,
        request: ConfigureKeyspaceRequest,
    ) -> Result<ConfigureKeyspaceResponse, ClientError> {
        let call = |channel| {
            let mut stub = self.stub(channel);
            let request = request.clone();
            async move { Ok(stub.configure(request).await?.into_inner()) }
        };
        self.caller.on_leader("configure a keyspace", Repeat::Never, call).await
    }

    /// Says what sharding by load does next in this keyspace, or would do, and why not more; in all of them for an empty name.
    ///
    /// # Errors
    /// [`ClientError::NotFound`].
    pub async fn advise(&self, keyspace: &str) -> Result<AdviseResponse, ClientError> {
        let call = |channel| {
            let mut stub = self.stub(channel);
            let request = AdviseRequest { keyspace: keyspace.to_owned() };
            async move { Ok(stub.advise(request).await?.into_inner()) }
        };
        self.caller.on_leader("ask for advice", Repeat::Harmless, call).await
    }

    /// Splits a region in two. Never repeated once it was sent.
    ///
    /// # Errors
    /// [`ClientError::NotFound`]; [`ClientError::Refused`] where that cannot be done now, and why.
    pub async fn split(&self, request: SplitRequest) -> Result<SplitResponse, ClientError> {
        let call = |channel| {
            let mut stub = self.stub(channel);
            let request = request.clone();
            async move { Ok(stub.split(request).await?.into_inner()) }
        };
        self.caller.on_leader("split a region", Repeat::Never, call).await
    }

    /// Merges two neighbouring regions. Where they are on two datanodes, one of them is moved before. Never repeated once it was sent.
    ///
    /// # Errors
    /// As of [`KeyspacesClient::split`].
    pub async fn merge(&self, request: MergeRequest) -> Result<MergeResponse, ClientError> {
        let call = |channel| {
            let mut stub = self.stub(channel);
            let request = request.clone();
            async move { Ok(stub.merge(request).await?.into_inner()) }
        };
        self.caller.on_leader("merge regions", Repeat::Never, call).await
    }

    /// Drops a keyspace and its regions; says how many those were. Never repeated once it was sent.
    ///
    /// # Errors
    /// [`ClientError::NotFound`].
    pub async fn drop(&self, name: &str, reason: &str) -> Result<u64, ClientError> {
        let call = |channel| {
            let mut stub = self.stub(channel);
            let request = DropKeyspaceRequest { name: name.to_owned(), reason: reason.to_owned() };
            async move { Ok(stub.drop(request).await?.into_inner().regions) }
        };
        self.caller.on_leader("drop a keyspace", Repeat::Never, call).await
    }

    /// All keyspaces, in the order of their names. Needs no leader.
    pub async fn list(&self) -> Result<ListKeyspacesResponse, ClientError> {
        self.listed(String::new()).await
    }

    /// One keyspace, with the routes of its regions in the order of their keys. Needs no leader.
    ///
    /// # Errors
    /// [`ClientError::NotFound`].
    pub async fn show(&self, name: &str) -> Result<ListKeyspacesResponse, ClientError> {
        self.listed(name.to_owned()).await
    }

    /// The route of the region that has each of these keys, 1,000 at most. Needs no leader.
    ///
    /// # Errors
    /// [`ClientError::NotFound`] where there is no such keyspace.
    pub async fn locate(&self, keyspace: &str, keys: Vec<Vec<u8>>) -> Result<LocateResponse, ClientError> {
        let request = LocateRequest { keyspace: keyspace.to_owned(), keys };
        let call = |channel| {
            let mut stub = self.stub(channel);
            let request = request.clone();
            async move { Ok(stub.locate(request).await?.into_inner()) }
        };
        until_known(|| self.caller.on_freshest("locate keys", &call, |found: &LocateResponse| found.age_ms))
            .await
    }

    async fn listed(&self, name: String) -> Result<ListKeyspacesResponse, ClientError> {
        let call = |channel| {
            let mut stub = self.stub(channel);
            let request = ListKeyspacesRequest { name: name.clone() };
            async move { Ok(stub.list(request).await?.into_inner()) }
        };
        let age = |found: &ListKeyspacesResponse| found.age_ms;
        until_known(|| self.caller.on_freshest("list keyspaces", &call, age)).await
    }

    fn stub(&self, channel: Channel) -> Stub<Carried> {
        let largest = self.caller.largest_message();
        Stub::new(self.caller.client.config().trace.carried(channel))
            .max_decoding_message_size(largest)
            .max_encoding_message_size(largest)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Goal: a keyspace is there for whoever has just created it, and one that never was is told so soon. Method: a replica that learns of it with the third
    /// question, and one that never does.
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
        assert_eq!(until_known(|| ask(3)).await.unwrap(), 3);
        let began = Instant::now();
        assert!(matches!(until_known(|| ask(u32::MAX)).await, Err(ClientError::NotFound(_))));
        assert!(began.elapsed() < 2 * BEHIND, "{:?}", began.elapsed());
    }
}
