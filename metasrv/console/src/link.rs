//! gRPC connections from the console to the replicas. A console inside a replica calls that replica's
//! services in process, and the other replicas over the network.

use std::sync::Arc;
use std::task::{Context, Poll};

use axum::http::{HeaderMap, HeaderValue, Request, Response};
use futures_util::TryFutureExt as _;
use futures_util::future::BoxFuture;
use metasrv_base::actor::{self, ActorService, CONSOLE};
use metasrv_base::authorization::Peer;
use metasrv_base::peer::PeerConnector;
use metasrv_proto::VIA_KEY;
use metasrv_proto::admin::admin_client::AdminClient;
use metasrv_proto::admin::keyspaces_client::KeyspacesClient;
use metasrv_proto::admin::operations_client::OperationsClient;
use metasrv_proto::admin::overview_client::OverviewClient;
use metasrv_tls::{ClientTls, Dialer, Identity};
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::transport::Channel;
use tower::{Service, ServiceExt as _};

/// Maximum size of a gRPC response. Fits a keyspace of a million routes at 60 bytes each.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// Addresses and connection settings with which a console reaches the replicas.
#[derive(Clone)]
pub struct Replicas {
    /// Opens network connections to the replicas.
    pub peers: PeerConnector,
    /// Addresses of the replicas to contact first. The others are discovered from their member lists.
    pub seeds: Vec<String>,
    /// The in-process gRPC services of the first seed, if the console runs inside that replica.
    pub local_services: Option<Routes>,
    /// The expected installation. The replicas of all others are not shown.
    pub pin: Option<metasrv_core::identity::InstallationPin>,
}

impl Replicas {
    /// Creates the settings for a console that runs outside the replicas, with operator permissions.
    pub fn new(seeds: Vec<String>, tls: Option<ClientTls>) -> Replicas {
        Replicas {
            peers: PeerConnector::new(Dialer::default().secured(tls)),
            seeds,
            local_services: None,
            pin: None,
        }
    }

    pub(super) async fn connect(&self, addr: &str) -> Result<Link, Status> {
        let transport = match self
            .local_services
            .as_ref()
            .filter(|_| self.seeds.first().is_some_and(|own| own == addr))
        {
            Some(services) => Transport::InProcess(services.clone()),
            None => Transport::Network(self.peers.connect(addr).await.map_err(Status::unavailable)?),
        };
        Ok(Link { transport, actor: HeaderMap::new() })
    }
}

/// A gRPC transport to one replica. The caller is responsible for timeouts.
#[derive(Clone)]
pub struct Link {
    transport: Transport,
    /// The headers that name the operator. Empty for calls that change nothing.
    actor: HeaderMap,
}

#[derive(Clone)]
enum Transport {
    InProcess(Routes),
    Network(Channel),
}

impl Link {
    /// Returns a copy of this link whose calls are attributed to the operator `name`.
    pub fn with_actor(&self, name: &str) -> Link {
        Link { actor: actor::headers(name), ..self.clone() }
    }

    /// Returns a client for the replica's `Admin` service.
    pub fn admin(&self) -> AdminClient<Link> {
        AdminClient::new(self.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES)
    }

    /// Returns a client for the replica's `Operations` service.
    pub fn operations(&self) -> OperationsClient<Link> {
        OperationsClient::new(self.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES)
    }

    /// Returns a client for the replica's `Keyspaces` service.
    pub fn keyspaces(&self) -> KeyspacesClient<Link> {
        KeyspacesClient::new(self.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES)
    }

    /// Returns a client for the replica's `Overview` service.
    pub fn overview(&self) -> OverviewClient<Link> {
        OverviewClient::new(self.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES)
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
        request.headers_mut().extend(self.actor.clone());
        match self.transport.clone() {
            Transport::InProcess(services) => {
                let replica = Identity::named([Identity::uri("localhost", "replica").as_str()].into_iter());
                request.extensions_mut().insert(Peer(Some(Arc::new(replica))));
                Box::pin(ActorService(services).oneshot(request).map_err(|never| match never {}))
            }
            Transport::Network(channel) => {
                let broken = |_| Status::unknown("the connection to the replica was lost");
                Box::pin(channel.oneshot(request).map_err(broken))
            }
        }
    }
}
