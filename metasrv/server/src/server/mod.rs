//! Builds a replica from its configuration, runs its services, and shuts it down gracefully.

mod admin;
mod console;
mod coordination;
mod environment;
mod error;
mod fleet;
mod fleet_counts;
mod grpc_status;
mod health;
mod history;
mod inspection;
mod intake;
mod keyspaces;
mod leased;
mod listener;
mod node_records;
mod nodes;
mod operations;
mod overview;
mod parts;
mod process;
mod recover;
mod regions;
mod replica;
mod routes;
mod shutdown;
mod standby_view;
mod store_report;
mod store_wrapper;
mod supervisor;
mod tasks;
mod threads;
pub mod tls;
mod verdict;

use std::sync::Arc;
use std::time::Duration;

use metasrv_base::actor::ActorService;
use metasrv_base::config::{Config, StoreConfig};
use metasrv_base::faults::Faults;
use metasrv_base::lag::place_on;
use metasrv_base::peer::PeerConnector;
use metasrv_proto::admin::admin_server::AdminServer;
use metasrv_proto::admin::inspection_server::InspectionServer;
use metasrv_proto::admin::keyspaces_server::KeyspacesServer;
use metasrv_proto::admin::operations_server::OperationsServer;
use metasrv_proto::admin::overview_server::OverviewServer;
use metasrv_proto::admin::replica_server::ReplicaServer;
use metasrv_proto::admin::routes_server::RoutesServer;
use metasrv_proto::admin::supervisor_server::SupervisorServer;
use metasrv_proto::udp_renewal::Key;
use metasrv_store::store::Store;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_stream::Stream;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::server::Connected;

use crate::heartbeat::handlers::HeartbeatHandlerGroup;
use crate::heartbeat::lag::LagMonitor;
use crate::heartbeat::service::{HeartbeatService, ReplicaState};
use crate::heartbeat::udp_renewal;
use admin::AdminService;
pub use environment::{Environment, serve, serve_with_wrapper};
pub use error::ServeError;
use health::ReplicaHealth;
use inspection::InspectionService;
use keyspaces::KeyspacesService;
pub use listener::transport;
use operations::OperationsService;
use overview::OverviewService;
use parts::{ReplicaParts, StartedReplica};
pub use process::{ProcessContext, run};
use replica::ReplicaService;
use routes::RoutesService;
use shutdown::wait_for;
pub use store_wrapper::StoreWrapper;
use supervisor::SupervisorService;
use verdict::Assessor;

/// Maximum duration of a graceful shutdown. If etcd is unresponsive, the final flush, the resignation, the
/// lease revocation and open calls take 2 s each. The rest is margin.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Time that open calls get to finish after leadership is given up. Heartbeat streams are closed by the
/// server.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs a replica in `environment` until `shutdown` becomes true.
///
/// # Errors
/// Returns [`ServeError`] if the replica fails to start or stops abnormally.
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
    let Environment {
        clock,
        metrics,
        dialer,
        secure,
        incoming,
        connections,
        udp_socket,
        http,
        process,
        store_wrapper: lens,
    } = environment;
    let peers = PeerConnector::new(dialer.secured(secure.peers.clone()));
    let group = HeartbeatHandlerGroup::standard().with_embedded(&process.handlers);
    let (mailbox, pushers) = (Arc::clone(group.mailbox()), Arc::clone(group.pushers()));
    let suffers = faults.clone().unwrap_or_default();
    let mut parts = ReplicaParts::new(config, (clock, metrics), peers, mailbox, (suffers, process.asked));
    let joined = parts.start(&dialer, secure.etcd.clone(), lens.as_ref(), &shutdown).await?;
    let Some(StartedReplica { store, mut coordination, replica, probing }) = joined else { return Ok(()) };

    let (clock, metrics) = (Arc::clone(&parts.clock), Arc::clone(&parts.metrics));
    let connections = connections.unwrap_or_else(Handle::current);
    let shared = Arc::new(ReplicaState {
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
        slow_consumers: Arc::default(),
        lag: LagMonitor::new(Arc::clone(&clock), Arc::clone(&metrics), parts.faults.clone()),
        installations: Arc::clone(&parts.installations),
        advertised: Arc::clone(&parts.advertised),
        disruption: Arc::clone(&parts.disruption),
        udp_secret: udp_socket.is_some().then(|| Key(rand::random())),
    });
    let health = Arc::new(ReplicaHealth::new(Arc::clone(&shared), shutdown.clone()));
    let (reporter, grpc_health) = tonic_health::server::health_reporter();
    let (close, closed) = watch::channel(false);
    let tasks = &mut parts.tasks;
    spawn_heartbeat_tasks(tasks, &shared, udp_socket, &connections);
    tasks.spawn("log filter expiry", process.logs.clone().expire_overrides(Arc::clone(&clock)));
    tasks.spawn("health report", health::report(Arc::clone(&health), reporter));
    if let (Some(tls), StoreConfig::Etcd { endpoints }) = (secure.etcd, &parts.config.store) {
        let check = tls::watch_etcd_certificates(tls, endpoints.clone(), clock, Arc::clone(&metrics));
        tasks.spawn("the check of etcd's certificates", check);
    }
    if let Some(tls) = secure.grpc {
        tasks.spawn("certificate reload", tls::watch_certificates(tls, Arc::clone(&metrics)));
    }
    let services =
        build_services(&mut parts, shared, (store, replica), (Arc::clone(&health), process), closed.clone());
    if let Some(http) = http {
        let console = console::start(&mut parts, &services, closed.clone());
        let served =
            metasrv_base::http::serve(http, health, metrics, faults, console, wait_for(closed.clone()));
        parts.tasks.spawn("HTTP server", served);
    }
    log_start(&parts);
    let server = transport()
        .layer(ActorService(()))
        .trace_fn(metasrv_trace::call_span)
        .add_routes(services)
        .add_service(grpc_health)
        .serve_with_incoming_shutdown(incoming, wait_for(closed));
    let mut server = std::pin::pin!(place_on(&connections, server));

    tokio::select! {
        biased;
        () = wait_for(shutdown) => {}
        error = coordination.wait_for_failure() => return Err(error),
        name = parts.tasks.wait_for_exit() => return Err(ServeError::Task(name)),
        result = &mut server => result?,
    }
    let left = tokio::time::timeout(SHUTDOWN_TIMEOUT, async {
        coordination.leave(SHUTDOWN_TIMEOUT / 2).await;
        // Stop the self-probes. Otherwise the graceful shutdown would wait for their streams.
        if let Some(probing) = &probing {
            probing.abort();
        }
        crate::heartbeat::stream_close::wait_until_closed(&pushers).await;
        close.send_replace(true);
        tokio::time::timeout(CLOSE_TIMEOUT, server).await
    });
    let result = left.await;
    parts.tasks.shutdown().await;
    match result {
        Ok(Ok(result)) => result?,
        // A long-lived call, such as a health watch, is still open. Its client will reconnect to another
        // replica.
        Ok(Err(_)) => tracing::warn!(after = ?CLOSE_TIMEOUT, "exiting although calls are still open"),
        Err(_) => return Err(ServeError::Hung(SHUTDOWN_TIMEOUT, "the leadership handover")),
    }
    tracing::info!("shutdown complete");
    Ok(())
}

fn spawn_heartbeat_tasks(
    tasks: &mut tasks::BackgroundTasks,
    shared: &Arc<ReplicaState>,
    udp_socket: Option<udp_renewal::RenewalSocket>,
    connections: &Handle,
) {
    if let Some((serve, secret)) = udp_socket.zip(shared.udp_secret) {
        let _entered = connections.enter();
        tasks.spawn("renewal lane", serve(udp_renewal::responder(Arc::clone(shared), secret)));
    }
    tasks.spawn("lag monitor", Arc::clone(&shared.lag).run(connections.clone()));
    tasks.spawn(
        "slow consumer monitor",
        Arc::clone(&shared.slow_consumers).watch(Arc::clone(&shared.metrics)),
    );
}

fn log_start(parts: &ReplicaParts) {
    let Config { name, grpc_addr, http_addr, advertise_addr, prefix, .. } = &parts.config;
    tracing::info!(
        name, grpc = %grpc_addr, http = %http_addr, advertised = advertise_addr, prefix,
        version = parts.record.version, commit = parts.record.commit, "serving"
    );
}

/// Builds all gRPC services except health, and spawns their background tasks. Route and overview streams end
/// when `closed` becomes true.
fn build_services(
    parts: &mut ReplicaParts,
    shared: Arc<ReplicaState>,
    (store, replica): (Arc<dyn Store>, Option<ReplicaService>),
    (health, process): (Arc<ReplicaHealth>, ProcessContext),
    closed: watch::Receiver<bool>,
) -> Routes {
    let assessor = Arc::new(Assessor::new(Arc::clone(&shared), Arc::clone(&store), &parts.config));
    parts.tasks.spawn("health assessment", Arc::clone(&assessor).watch());
    let (name, keys) = (&parts.config.name, &parts.keys);
    let (admins, replicas) = (shared.admission.admins(), shared.admission.replicas());
    let admin =
        AdminService::new(Arc::clone(&shared), name.clone(), Arc::clone(&store), keys.clone(), assessor);
    let admin = Arc::new(admin);
    let overview =
        OverviewService::new(Arc::clone(&shared), Arc::clone(&store), keys.clone(), closed.clone());
    parts.tasks.spawn("overview publisher", overview.publish(Arc::clone(&admin)));
    let overview = OverviewServer::with_interceptor(overview, shared.admission.readers());
    let recoverer = Arc::new(recover::Recoverer::new(Arc::clone(&shared), Arc::clone(&store), keys.clone()));
    let operations = OperationsService::new(
        Arc::clone(&shared),
        (store, parts.etcd.clone()),
        keys.clone(),
        Arc::clone(&recoverer),
    );
    let inspection = InspectionService::new(name.clone(), Arc::clone(&shared), health, process);
    let supervisor = SupervisorService::new(Arc::clone(&shared), recoverer);
    parts.tasks.spawn("stop notice relay", supervisor.relay());
    let keyspaces = KeyspacesService::new(Arc::clone(&shared), parts.routes.clone());
    let services = Routes::new(HeartbeatService::new(shared))
        .add_service(InterceptedService::new(AdminServer::from_arc(admin), admins.clone()))
        .add_service(overview)
        .add_service(OperationsServer::with_interceptor(operations, admins.clone()))
        .add_service(InspectionServer::with_interceptor(inspection, admins))
        .add_service(
            SupervisorServer::new(supervisor)
                .max_decoding_message_size(metasrv_base::limits::MAX_MESSAGE_BYTES),
        )
        .add_service(KeyspacesServer::new(keyspaces))
        .add_service(RoutesServer::new(RoutesService::new(parts.routes.clone(), closed)))
        .add_service(listener::reflection());
    match replica {
        Some(replica) => services.add_service(ReplicaServer::with_interceptor(replica, replicas)),
        None => services,
    }
}
