//! Serves the web console on a replica's HTTP port. The TLS settings determine who may access it.

use axum::Router;
use metasrv_base::config::{Config, ConsoleMode};
use metasrv_console::{Access, Options, Replicas};
use metasrv_settings::address::certified_host;
use metasrv_tls::Clients;
use tokio::sync::watch;
use tonic::service::Routes;

use super::parts::ReplicaParts;

/// Starts the console's background task and returns its HTTP routes. Returns an empty router if the console
/// is off.
pub fn start(parts: &mut ReplicaParts, services: &Routes, closed: watch::Receiver<bool>) -> Router {
    let Config { console, tls, name, advertise_addr, .. } = &parts.config;
    let certified = tls.as_ref().filter(|tls| tls.clients == Clients::Required);
    let access = match (console.mode, certified) {
        (ConsoleMode::Off, _) => return Router::new(),
        (_, None) => Access::ReadOnly,
        (mode, Some(tls)) if tls.http => Access::Certificate(mode),
        (_, Some(_)) => Access::Denied,
    };
    let advertised = certified_host(advertise_addr).unwrap_or_default().to_owned();
    let machine = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let hosts = console.hosts.iter().cloned().chain([name.clone(), advertised, machine]).collect();
    let replicas = Replicas {
        pin: None,
        peers: parts.peers.clone(),
        seeds: vec![advertise_addr.clone()],
        local_services: Some(services.clone()),
    };
    let has_readers = !matches!(access, Access::Denied);
    let (routes, following) =
        metasrv_console::new(Options { replicas, access, hosts, playground: None, closed });
    if has_readers {
        parts.tasks.spawn("the console", following);
    }
    routes
}
