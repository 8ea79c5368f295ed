//! The way to one replica. A replica's console calls that replica's services within the process, and those of the others over the network.

use std::sync::Arc;
use std::task::{Context, Poll};

use axum::http::{HeaderValue, Request, Response};
use futures_util::TryFutureExt as _;
use futures_util::future::BoxFuture;
use metasrv_proto::admin::admin_client::AdminClient;
use metasrv_proto::admin::keyspaces_client::KeyspacesClient;
use metasrv_proto::admin::operations_client::OperationsClient;
use metasrv_proto::admin::overview_client::OverviewClient;
use metasrv_proto::{ACTOR_KEY, VIA_KEY};
use metasrv_tls::{ClientTls, Dialer, Identity};
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::transport::Channel;
use tower::{Service, ServiceExt as _};

use crate::actor::{CONSOLE, Named};
use crate::authorization::Peer;
use crate::peer::Peers;

/// The largest answer: a keyspace of a million routes, of 60 bytes each.
const ANSWER_BYTES: usize = 64 << 20;

/// How a console reaches the replicas.
#[derive(Clone)]
pub struct Replicas {
    /// Opens connections.
    pub peers: Peers,
    /// The replicas to begin with. They name the others.
    pub seeds: Vec<String>,
    /// The services of the first seed, where that is this process.
    pub own: Option<Routes>,
    /// Replicas without `Overview` answer its other calls. They refuse a replica's certificate, and count that as an alarm.
    pub may_ask_older: bool,
}

impl Replicas {
    /// For a tool with the rights of an operator.
    pub fn at(seeds: Vec<String>, tls: Option<ClientTls>) -> Replicas {
        Replicas { peers: Peers::new(Dialer::default().secured(tls)), seeds, own: None, may_ask_older: true }
    }

    pub(super) async fn connect(&self, addr: &str) -> Result<Link, Status> {
        let transport = match self.own.as_ref().filter(|_| self.seeds.first().is_some_and(|own| own == addr))
        {
            Some(services) => Transport::Own(services.clone()),
            None => Transport::Network(self.peers.connect(addr).await.map_err(Status::unavailable)?),
        };
        Ok(Link { transport, actor: None })
    }
}

/// Carries calls to one replica. The caller bounds the time that they take.
#[derive(Clone)]
pub struct Link {
    transport: Transport,
    actor: Option<HeaderValue>,
}

#[derive(Clone)]
enum Transport {
    Own(Routes),
    Network(Channel),
}

impl Link {
    /// The same for calls in this operator's name.
    pub fn acting_for(&self, actor: &str) -> Link {
        let printable = actor.replace(|c: char| !c.is_ascii_graphic() && c != ' ', "?");
        Link { actor: HeaderValue::try_from(printable).ok(), ..self.clone() }
    }

    /// Its `Admin` service.
    pub fn admin(&self) -> AdminClient<Link> {
        AdminClient::new(self.clone()).max_decoding_message_size(ANSWER_BYTES)
    }

    /// Its `Operations` service.
    pub fn operations(&self) -> OperationsClient<Link> {
        OperationsClient::new(self.clone()).max_decoding_message_size(ANSWER_BYTES)
    }

    /// Its `Keyspaces` service.
    pub fn keyspaces(&self) -> KeyspacesClient<Link> {
        KeyspacesClient::new(self.clone()).max_decoding_message_size(ANSWER_BYTES)
    }

    /// Its `Overview` service.
    pub fn overview(&self) -> OverviewClient<Link> {
        OverviewClient::new(self.clone()).max_decoding_message_size(ANSWER_BYTES)
    }
}

impl Service<Request<Body>> for Link {
    type Response = Response<Body>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Response<Body>, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        request.headers_mut().insert(VIA_KEY, HeaderValue::from_static(CONSOLE));
        if let Some(actor) = &self.actor {
            request.headers_mut().insert(ACTOR_KEY, actor.clone());
        }
        match self.transport.clone() {
            Transport::Own(services) => {
                let replica = Identity::named([Identity::uri("localhost", "replica").as_str()].into_iter());
                request.extensions_mut().insert(Peer(Some(Arc::new(replica))));
                Box::pin(Named(services).oneshot(request).map_err(|never| match never {}))
            }
            Transport::Network(channel) => {
                let broken = |_| Status::unknown("the connection to the replica broke");
                Box::pin(channel.oneshot(request).map_err(broken))
            }
        }
    }
}
