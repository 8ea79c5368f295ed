//! A replica: built from its configuration, run until it is told to end.
//!
//! | file | what |
//! | --- | --- |
//! | `mod.rs` | build, run, drain |
//! | `process.rs` | as a process: its signals |
//! | `environment.rs` | the machine's clock, ports and network, or what a simulation makes of them |
//! | `parts.rs` | what it is made of, joined over etcd or alone |
//! | `tasks.rs` | what runs beside its services, by name |
//! | `coordination.rs` | how it comes to lead, and how it stops |
//! | `predecessor.rs` | embedded mode: what the end of a killed process spares the next one |
//! | `heartbeat.rs` | the `Heartbeat` service |
//! | `stream.rs`, `session.rs` | the loop of one stream, and what is kept for it |
//! | `stream_close.rs` | how a stream ends, and its last word |
//! | `slow_consumer.rs` | where its responses are taken; what becomes of a node that does not read |
//! | `limits.rs` | what is refused before anything is done with it |
//! | `intake.rs` | large messages, a few at a time |
//! | `admin.rs` | the `Admin` service |
//! | `nodes.rs`, `regions.rs` | what its lists say; those of regions, a message at a time |
//! | `operations.rs`, `operations/` | the `Operations` service |
//! | `keyspaces.rs` | the `Keyspaces` service |
//! | `overview.rs`, `fleet.rs` | the `Overview` service, and what a leader says there of its nodes |
//! | `console.rs` | the web console on the HTTP port |
//! | `inspection.rs` | the `Inspection` service |
//! | `verdict.rs` | what it says of the whole, with a leader and without |
//! | `secure.rs` | TLS: ports, the way to others, who is admitted |
//! | `listener.rs` | the ports, and why their descriptors are high |
//! | `admission.rs` | who may do what, by certificate |
//! | `status.rs` | what both services refuse in the same words |
//! | `routes.rs` | the `Routes` service |
//! | `follower.rs` | what they say where this replica does not lead |
//! | `replica.rs` | what replicas ask one another |
//! | `supervisor.rs` | the `Supervisor` service: death certificates |
//! | `traced.rs` | spans of messages that are made for a trace |

mod admin;
mod console;
mod coordination;
mod environment;
mod fleet;
mod follower;
mod health;
mod history;
mod inspection;
mod intake;
mod keyspaces;
mod listener;
mod nodes;
mod operations;
mod overview;
mod parts;
mod process;
mod regions;
mod replica;
mod routes;
mod status;
mod supervisor;
mod tasks;
pub mod tls;
mod verdict;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::id::Term;
use metasrv_proto::admin::admin_server::AdminServer;
use metasrv_proto::admin::inspection_server::InspectionServer;
use metasrv_proto::admin::keyspaces_server::KeyspacesServer;
use metasrv_proto::admin::operations_server::OperationsServer;
use metasrv_proto::admin::overview_server::OverviewServer;
use metasrv_proto::admin::replica_server::ReplicaServer;
use metasrv_proto::admin::routes_server::RoutesServer;
use metasrv_proto::admin::supervisor_server::SupervisorServer;
use metasrv_proto::lane::Key;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio_stream::Stream;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::server::Connected;

use crate::actor::Named;
use crate::config::Config;
use crate::faults::Faults;
use crate::heartbeat::handlers::HeartbeatHandlerGroup;
use crate::heartbeat::lane;
use crate::heartbeat::service::{HeartbeatService, Shared};
use crate::leader::TakeoverError;
use crate::peer::Peers;
use crate::store::{Store, StoreError};
use admin::AdminService;
pub use environment::{Environment, StoreWrapper, serve, serve_through};
use health::ReplicaHealth;
use inspection::InspectionService;
use keyspaces::KeyspacesService;
pub use listener::transport;
use operations::OperationsService;
use overview::OverviewService;
use parts::{Joined, Parts};
pub use process::{Process, run};
use replica::ReplicaService;
use routes::RoutesService;
use supervisor::SupervisorService;
use verdict::Assessor;

/// A replica that was told to end does so within this time. Where etcd does not answer, the last drain, the resignation
/// and the release of the lease take 2 s each, open calls 2 s more; and room.
const SHUTDOWN: Duration = Duration::from_secs(10);

/// Open calls have so long to end by themselves once leadership is given up. Heartbeat streams are told, and end.
const CLOSING: Duration = Duration::from_secs(2);

/// Why a replica did not run, or did not end well.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// A port is not to be had.
    #[error("cannot listen on {addr} ({flag}): {source}; is another process using it?")]
    Listen {
        /// The flag that asked for it.
        flag: &'static str,
        /// The address.
        addr: SocketAddr,
        /// What the system said.
        source: std::io::Error,
    },
    /// The embedded store does not open.
    #[error("cannot open the embedded store in {dir}: {source}")]
    Open {
        /// Its directory.
        dir: PathBuf,
        /// What it said.
        source: StoreError,
    },
    /// The store is not usable.
    #[error("cannot use the store: {0}")]
    Store(#[from] StoreError),
    /// etcd's endpoints do not parse.
    #[error("cannot use the etcd endpoints: {0}")]
    Endpoints(String),
    /// The embedded replica could not take over.
    #[error("cannot take over: {0}")]
    Takeover(#[from] TakeoverError),
    /// The gRPC server failed.
    #[error("the gRPC server failed: {0}")]
    Grpc(#[from] tonic::transport::Error),
    /// Certificates cannot be used.
    #[error("cannot use the certificates: {0}")]
    Tls(#[from] metasrv_tls::TlsError),
    /// Signals cannot be received.
    #[error("cannot receive signals: {0}")]
    Signals(std::io::Error),
    /// A task that runs as long as the replica does has ended. Without it the replica would be half of one.
    #[error("{0} ended by itself")]
    Task(&'static str),
    /// The embedded store was set back. A start is a new term, and the counter of terms stands where it has to.
    #[error(
        "a node has seen a higher term than {0}: the embedded store was set back; start again, to lead above it"
    )]
    Outranked(Term),
    /// Something did not end in time.
    #[error("not everything ended within {0:?}: {1}")]
    Hung(Duration, &'static str),
}

/// Runs a replica in this environment until `shutdown` turns true.
///
/// # Errors
/// [`ServeError`].
pub async fn serve_in<I, IO>(
    environment: Environment<I>,
    config: Config,
    faults: Option<Faults>,
    shutdown: watch::Receiver<bool>,
) -> Result<(), ServeError>
where
    I: Stream<Item = std::io::Result<IO>>,
    IO: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
{
    let Environment { clock, metrics, dialer, secure, incoming, lanes, http, process, lens } = environment;
    let peers = Peers::new(dialer.secured(secure.peers.clone()));
    let group = HeartbeatHandlerGroup::standard();
    let (mailbox, pushers) = (Arc::clone(group.mailbox()), Arc::clone(group.pushers()));
    let suffers = faults.clone().unwrap_or_default();
    let mut parts = Parts::new(config, (clock, metrics), peers, mailbox, (suffers, process.asked));
    let joined = parts.join(&dialer, secure.etcd.clone(), lens.as_ref(), &shutdown).await?;
    let Some(Joined { store, mut coordination, replica, probing }) = joined else { return Ok(()) };

    let (clock, metrics) = (Arc::clone(&parts.clock), Arc::clone(&parts.metrics));
    let secret = Key(rand::random());
    let shared = Arc::new(Shared {
        group,
        leader: parts.leader.clone(),
        view: parts.view.clone(),
        mirror: parts.mirror.clone(),
        clock: Arc::clone(&clock),
        metrics: Arc::clone(&metrics),
        election: coordination.handle(),
        faults: parts.faults.clone(),
        peers: parts.peers.clone(),
        admission: secure.admission,
        readers: Arc::default(),
        installations: Arc::clone(&parts.installations),
        advertised: Arc::clone(&parts.advertised),
        lane_secret: (!lanes.is_empty()).then_some(secret),
    });
    let health = Arc::new(ReplicaHealth::new(Arc::clone(&shared), shutdown.clone()));
    let (reporter, grpc_health) = tonic_health::server::health_reporter();
    let (close, closed) = watch::channel(false);
    let tasks = &mut parts.tasks;
    for serve in lanes {
        tasks.spawn("the renewal lane", serve(lane::responder(Arc::clone(&shared), secret)));
    }
    tasks.spawn("the watch over readers", Arc::clone(&shared.readers).watch(Arc::clone(&metrics)));
    tasks.spawn("the keeper of the log filter", process.logs.clone().keep(clock));
    tasks.spawn("the health report", health::report(Arc::clone(&health), reporter));
    if let Some(tls) = secure.grpc {
        tasks.spawn("what accepts connections", tls::keep(tls, Arc::clone(&metrics)));
    }
    let services =
        services(&mut parts, shared, (store, replica), (Arc::clone(&health), process), closed.clone());
    if let Some(http) = http {
        let console = console::start(&mut parts, &services, closed.clone());
        let served = crate::http::serve(http, health, metrics, faults, console, wait_for(closed.clone()));
        parts.tasks.spawn("the HTTP server", served);
    }
    let Config { name, grpc_addr, http_addr, advertise_addr, prefix, .. } = &parts.config;
    tracing::info!(
        name, grpc = %grpc_addr, http = %http_addr, advertised = advertise_addr, prefix,
        version = parts.record.version, "serving"
    );
    let server = transport()
        .layer(Named(()))
        .trace_fn(metasrv_trace::of_call)
        .add_routes(services)
        .add_service(grpc_health)
        .serve_with_incoming_shutdown(incoming, wait_for(closed));
    tokio::pin!(server);

    tokio::select! {
        biased;
        () = wait_for(shutdown) => {}
        error = coordination.ended() => return Err(error),
        name = parts.tasks.ended() => return Err(ServeError::Task(name)),
        result = &mut server => result?,
    }
    let left = tokio::time::timeout(SHUTDOWN, async {
        coordination.leave().await;
        // Its own streams would be the last ones, and be waited for.
        if let Some(probing) = &probing {
            probing.abort();
        }
        crate::heartbeat::stream_close::all_told(&pushers).await;
        close.send_replace(true);
        tokio::time::timeout(CLOSING, server).await
    });
    let result = left.await;
    parts.tasks.shutdown().await;
    match result {
        Ok(Ok(result)) => result?,
        // Such as a client that watches the health service: it finds another replica.
        Ok(Err(_)) => tracing::warn!(after = ?CLOSING, "calls are still open; ending without them"),
        Err(_) => return Err(ServeError::Hung(SHUTDOWN, "handing over")),
    }
    tracing::info!("ended");
    Ok(())
}

/// All that it answers over gRPC, but for its health. Streams of routes end when it closes.
fn services(
    parts: &mut Parts,
    shared: Arc<Shared>,
    (store, replica): (Arc<dyn Store>, Option<ReplicaService>),
    (health, process): (Arc<ReplicaHealth>, Process),
    closed: watch::Receiver<bool>,
) -> Routes {
    let assessor = Arc::new(Assessor::new(Arc::clone(&shared), Arc::clone(&store), &parts.config));
    parts.tasks.spawn("the keeper of the verdict", Arc::clone(&assessor).watch());
    let (name, keys) = (&parts.config.name, &parts.keys);
    let (admins, replicas) = (shared.admission.admins(), shared.admission.replicas());
    let admin =
        AdminService::new(Arc::clone(&shared), name.clone(), Arc::clone(&store), keys.clone(), assessor);
    let admin = Arc::new(admin);
    let overview =
        OverviewService::new(Arc::clone(&shared), Arc::clone(&store), keys.clone(), closed.clone());
    parts.tasks.spawn("the maker of the overview", overview.publish(Arc::clone(&admin)));
    let overview = OverviewServer::with_interceptor(overview, shared.admission.admins_and_replicas());
    let operations = OperationsService::new(Arc::clone(&shared), store, keys.clone());
    let inspection = InspectionService::new(name.clone(), Arc::clone(&shared), health, process);
    let supervisor = SupervisorService::new(Arc::clone(&shared));
    parts.tasks.spawn("the relay of datanodes' notices", supervisor.relay());
    let keyspaces = KeyspacesService::new(Arc::clone(&shared), parts.routes.clone());
    let services = Routes::new(HeartbeatService::new(shared))
        .add_service(InterceptedService::new(AdminServer::from_arc(admin), admins.clone()))
        .add_service(overview)
        .add_service(OperationsServer::with_interceptor(operations, admins.clone()))
        .add_service(InspectionServer::with_interceptor(inspection, admins))
        .add_service(SupervisorServer::new(supervisor))
        .add_service(KeyspacesServer::new(keyspaces))
        .add_service(RoutesServer::new(RoutesService::new(parts.routes.clone(), closed)))
        .add_service(listener::reflection());
    match replica {
        Some(replica) => services.add_service(ReplicaServer::with_interceptor(replica, replicas)),
        None => services,
    }
}

async fn wait_for(mut told: watch::Receiver<bool>) {
    // The sender is gone only when the replica is.
    let _ = told.wait_for(|told| *told).await.map(|told| *told);
}
