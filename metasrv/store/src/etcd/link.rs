//! One connection to one etcd endpoint. It is verified before its first request, and each response is checked for its cluster id.
//!
//! A link never reconnects, because the address could lead to another cluster by then. The responses are checked below the etcd
//! client, which discards the header of some of them.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use etcd_client::{Channel, Client, Error};
use hyper::body::{Body, Bytes, Frame};
use prost::encoding::decode_varint;
use tokio::sync::OnceCell;
use tonic::Status;
use tonic::codegen::http::Response;
use tonic::transport::Endpoint;
use tower::ServiceExt as _;
use tower::util::BoxCloneSyncService;

use super::cluster::Cluster;
use super::connection::Members;
use super::error::classify;
use super::login;
use crate::store::StoreError;

/// Length of the prefix of a gRPC message: a compression flag, and the length of the message.
const GRPC_PREFIX: usize = 5;

/// Maximum number of bytes of a gRPC message up to the end of the cluster id: the prefix, the header's tag
/// and length, the id's tag, and a varint of up to ten bytes.
const MAX_HEAD_BYTES: usize = GRPC_PREFIX + 2 + 1 + 10;

/// A single connection to an etcd endpoint, which rejects responses from the wrong etcd cluster.
pub(super) struct Link {
    client: Client,
    /// Index of the endpoint in the configured list.
    endpoint: usize,
    peer: Arc<Peer>,
}

/// The etcd cluster that a link must reach, and the result of verifying it.
struct Peer {
    cluster: Arc<Cluster>,
    /// Id of the etcd cluster that the connection reached, once verified.
    verified: OnceCell<u64>,
    /// Whether a response came from another etcd cluster.
    has_changed: AtomicBool,
}

impl Peer {
    /// Returns whether a response with this cluster id may be used, and marks the link otherwise. Proxies
    /// send id 0 in responses that they generate themselves.
    fn accepts(&self, id: u64) -> bool {
        let is_ours = id == 0 || !self.verified.initialized() || Some(id) == self.cluster.id();
        self.has_changed.fetch_or(!is_ours, Ordering::Relaxed);
        is_ours
    }
}

impl Link {
    /// Creates a link to the endpoint with this index. It connects when it is used.
    pub(super) async fn new(members: &Members, index: usize, endpoint: &Endpoint) -> Result<Link, Error> {
        let cluster = Arc::clone(&members.cluster);
        let peer = Arc::new(Peer { cluster, verified: OnceCell::new(), has_changed: AtomicBool::new(false) });
        let checked = Arc::clone(&peer);
        let channel = members.dialer.single_connection(endpoint).map_err(Into::into).map_response(
            move |response: Response<tonic::body::Body>| {
                let (peer, scanner) = (Arc::clone(&checked), Scanner::default());
                response.map(|body| tonic::body::Body::new(CheckedBody { body, peer, scanner }))
            },
        );
        let channel = login::with_auth_token(
            members.login.as_ref(),
            Channel::Custom(BoxCloneSyncService::new(channel)),
        );
        Ok(Link { client: Client::from_channel(channel, None).await?, endpoint: index, peer })
    }

    /// Returns whether the link must be replaced: its etcd cluster is no longer the chosen one, or a response
    /// came from another cluster.
    pub(super) fn is_outdated(&self) -> bool {
        let Peer { cluster, verified, has_changed } = &*self.peer;
        has_changed.load(Ordering::Relaxed) || verified.get().is_some_and(|id| Some(*id) != cluster.id())
    }

    /// Returns the client, after verifying once that the connection leads to the chosen cluster.
    ///
    /// # Errors
    /// Never [`StoreError::Unknown`]: the caller's request was not sent.
    pub(super) async fn verified(
        &self,
        members: &Members,
        operation: &'static str,
    ) -> Result<Client, StoreError> {
        let verify = async || {
            let identify = |client| members.cluster.identify(client);
            let found =
                login::call_with_auth(members.login.as_ref(), self.endpoint, self.client.clone(), identify)
                    .await;
            let found = found.map_err(|error| match classify(operation, &error) {
                StoreError::Unknown { operation, why } => StoreError::Unavailable { operation, why },
                certain => certain,
            })?;
            if members.cluster.id() != Some(found) {
                // Probe the endpoints again, because etcd may have been rebuilt with a new cluster id.
                members.probe().await;
            }
            match members.cluster_id().await? {
                chosen if chosen == found => {
                    members.cluster.confirm(self.endpoint);
                    Ok(found)
                }
                chosen => Err(members.reject(self.endpoint, found, chosen)),
            }
        };
        self.peer.verified.get_or_try_init(|| Box::pin(verify())).await?;
        Ok(self.client.clone())
    }
}

/// A response body that fails before it completes a message of another cluster.
struct CheckedBody {
    body: tonic::body::Body,
    peer: Arc<Peer>,
    scanner: Scanner,
}

impl Body for CheckedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let CheckedBody { body, peer, scanner } = self.get_mut();
        let frame = ready!(Pin::new(body).poll_frame(cx));
        let data = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());
        if let Some(id) = data.and_then(|data| scanner.scan(data).into_iter().find(|id| !peer.accepts(*id))) {
            let why = format!("the response is from another etcd cluster, {id:016x}");
            return Poll::Ready(Some(Err(Status::unavailable(why))));
        }
        Poll::Ready(frame)
    }
}

/// Extracts the cluster ids from a stream of gRPC messages, however the stream is cut into frames.
#[derive(Default)]
struct Scanner {
    /// The first bytes of the current message, with its prefix.
    head: Vec<u8>,
    /// Bytes of the current message that follow its head and have not arrived yet.
    skip: usize,
}

impl Scanner {
    /// Consumes a chunk of the stream, and returns the etcd cluster ids that it completes.
    fn scan(&mut self, mut data: &[u8]) -> Vec<u64> {
        let mut ids = Vec::new();
        loop {
            let skipped = self.skip.min(data.len());
            self.skip -= skipped;
            let Some((byte, rest)) = data[skipped..].split_first() else { return ids };
            data = rest;
            self.head.push(*byte);
            let [_, a, b, c, d, message @ ..] = self.head.as_slice() else { continue };
            let length = usize::try_from(u32::from_be_bytes([*a, *b, *c, *d])).unwrap_or(usize::MAX);
            if message.len() == length || self.head.len() == MAX_HEAD_BYTES {
                ids.extend(cluster_id(message));
                self.skip = length - message.len();
                self.head.clear();
            }
        }
    }
}

/// Extracts the cluster id from the start of an etcd response. The header is field 1 of every response, the
/// id is field 1 of the header, and etcd encodes fields in order.
fn cluster_id(message: &[u8]) -> Option<u64> {
    let [0x0a, 1..0x80, 0x08, id @ ..] = message else { return None };
    decode_varint(&mut &*id).ok()
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt as _, Full};
    use prost::Message as _;

    use super::*;

    #[derive(prost::Message)]
    struct Header {
        #[prost(uint64, tag = "1")]
        cluster_id: u64,
        #[prost(uint64, tag = "2")]
        member_id: u64,
    }

    #[derive(prost::Message)]
    struct Reply {
        #[prost(message, optional, tag = "1")]
        header: Option<Header>,
        #[prost(bytes = "vec", tag = "2")]
        value: Vec<u8>,
    }

    fn framed(cluster_id: Option<u64>, value: &[u8]) -> Vec<u8> {
        let header = cluster_id.map(|cluster_id| Header { cluster_id, member_id: 3 });
        let message = Reply { header, value: value.to_vec() }.encode_to_vec();
        [&[0], &u32::try_from(message.len()).unwrap().to_be_bytes()[..], &message].concat()
    }

    #[test]
    fn each_message_yields_its_id_wherever_the_stream_is_cut() {
        let stream = [
            framed(Some(u64::MAX), &framed(Some(9), b"a value that looks like a message")),
            framed(None, b""),
            framed(Some(1), b""),
            framed(Some(0), b"a proxy"),
            framed(Some(1 << 40), &[7; 300]),
        ]
        .concat();
        for size in 1..=stream.len() {
            let mut scanner = Scanner::default();
            let ids: Vec<u64> = stream.chunks(size).flat_map(|chunk| scanner.scan(chunk)).collect();
            assert_eq!(ids, [u64::MAX, 1, 1 << 40], "in frames of {size} bytes");
        }
    }

    #[tokio::test]
    async fn a_response_of_another_cluster_fails_and_marks_the_link() {
        let verified = OnceCell::new_with(Some(1));
        let peer = Arc::new(Peer { cluster: Arc::default(), verified, has_changed: AtomicBool::new(false) });
        let body = tonic::body::Body::new(Full::new(Bytes::from(framed(Some(2), b""))));
        let checked = CheckedBody { body, peer: Arc::clone(&peer), scanner: Scanner::default() };
        let error = checked.collect().await.unwrap_err();
        assert!(error.message().contains("another etcd cluster, 0000000000000002"), "{error}");
        assert!(peer.has_changed.load(Ordering::Relaxed));
    }
}
