//! The web console of a replica: who may use it follows from the settings of TLS.

use axum::Router;
use metasrv_settings::address::certified_host;
use metasrv_tls::Clients;
use tokio::sync::watch;
use tonic::service::Routes;

use super::parts::Parts;
use crate::config::{Config, ConsoleMode};
use crate::console::{self, Access, Options, Replicas};

/// Begins to follow the cluster, and returns the routes for the HTTP port: none where the console is off.
pub fn start(parts: &mut Parts, services: &Routes, closed: watch::Receiver<bool>) -> Router {
    let Config { console, tls, name, advertise_addr, .. } = &parts.config;
    let certified = tls.as_ref().filter(|tls| tls.clients == Clients::Required);
    let access = match (console.mode, certified) {
        (ConsoleMode::Off, _) => return Router::new(),
        (_, None) => Access::Anybody,
        (mode, Some(tls)) if tls.http => Access::Certificate(mode),
        (_, Some(_)) => Access::Nobody,
    };
    let advertised = certified_host(advertise_addr).unwrap_or_default().to_owned();
    let machine = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let hosts = console.hosts.iter().cloned().chain([name.clone(), advertised, machine]).collect();
    let replicas = Replicas {
        peers: parts.peers.clone(),
        seeds: vec![advertise_addr.clone()],
        own: Some(services.clone()),
        may_ask_older: certified.is_none(),
    };
    let has_readers = !matches!(access, Access::Nobody);
    let (routes, following) = console::new(Options { replicas, access, hosts, playground: None, closed });
    if has_readers {
        parts.tasks.spawn("the console", following);
    }
    routes
}
