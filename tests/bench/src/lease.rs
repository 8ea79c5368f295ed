//! Clients of etcd that keep a lease alive: what a heartbeat is there, from the wire's description in etcd's `rpc.proto`.

use std::path::Path;

use prost::Message;

use super::wire::{Caller, GrpcStream};

/// Seconds of a lease; none runs out while its client is silent here.
const TTL: i64 = 600;

#[derive(Clone, PartialEq, Message)]
struct Grant {
    #[prost(int64, tag = "1")]
    ttl: i64,
}

#[derive(Clone, PartialEq, Message)]
struct Granted {
    #[prost(int64, tag = "2")]
    id: i64,
    #[prost(int64, tag = "3")]
    ttl: i64,
    #[prost(string, tag = "4")]
    error: String,
}

#[derive(Clone, PartialEq, Message)]
struct KeepAlive {
    #[prost(int64, tag = "1")]
    id: i64,
}

/// A lease, and the stream that keeps it.
pub struct LeaseClient {
    stream: GrpcStream,
    lease: i64,
    /// The question, which is always the same.
    question: Vec<u8>,
}

impl LeaseClient {
    /// Connects to a member, has a lease granted, and opens the stream.
    ///
    /// # Errors
    /// etcd does not answer, or grants none.
    pub async fn connect(addr: &str) -> Result<LeaseClient, String> {
        let text = |error: std::io::Error| format!("etcd: {error}");
        let mut stream = GrpcStream::connect(addr).await.map_err(text)?;
        stream.call("/etcdserverpb.Lease/LeaseGrant");
        stream.send_last(&Grant { ttl: TTL }.encode_to_vec()).await.map_err(text)?;
        let granted = stream.next(|message| Granted::decode(message)).await.map_err(text)?;
        let lease = match granted {
            Some(Ok(granted)) if granted.error.is_empty() && granted.id != 0 => granted.id,
            other => return Err(format!("etcd grants no lease: {other:?}")),
        };
        stream.call("/etcdserverpb.Lease/LeaseKeepAlive");
        let question = KeepAlive { id: lease }.encode_to_vec();
        let mut client = LeaseClient { stream, lease, question };
        client.call().await?;
        Ok(client)
    }
}

impl Caller for LeaseClient {
    async fn call(&mut self) -> Result<(), String> {
        let said = async {
            self.stream.send(&self.question).await?;
            self.stream.next(|message| Granted::decode(message)).await
        };
        match said.await {
            Ok(Some(Ok(kept))) if kept.id == self.lease && kept.ttl > 0 => Ok(()),
            other => Err(format!("etcd: the lease is not kept: {other:?}")),
        }
    }

    async fn rest(&mut self) -> Result<(), String> {
        match self.stream.rest().await {
            Ok(()) => Err("etcd: something was said, or the stream ended".to_owned()),
            Err(error) => Err(format!("etcd: {error}")),
        }
    }

    fn bytes(&self) -> (u64, u64) {
        self.stream.bytes
    }
}

/// An etcd of one member with its defaults, for leases alone.
pub async fn etcd(directory: &Path) -> metasrv_tests::etcd::Etcd {
    let directory = directory.join("leases");
    std::fs::create_dir_all(&directory).unwrap_or_else(|error| panic!("{}: {error}", directory.display()));
    metasrv_tests::etcd::Etcd::start(1, &directory).await
}
