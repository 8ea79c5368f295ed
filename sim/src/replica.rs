//! A replica: the real server, on a simulated listener and network.

use std::cell::RefCell;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use metasrv_base::config::{Config, LogConfig, LogFormat, StoreConfig};
use metasrv_base::faults::Faults;
use metasrv_base::metrics::Metrics;
use metasrv_core::sharding::ROUND;
use metasrv_core::timing::Timing;
use metasrv_server::server::{Environment, serve_in};
use metasrv_tls::Dialer;
use tokio::sync::watch;

use crate::etcd::MEMBERS;
use crate::host::HostClock;
use crate::net::NetworkOf;
use crate::trace::Trace;

/// The gRPC port of each replica.
pub const PORT: u16 = 3002;

/// The client port of each etcd member.
pub const ETCD_PORT: u16 = 2379;

/// The prefix of all the installation's keys in etcd.
pub const PREFIX: &str = "/sim";

thread_local! {
    /// The metrics of every replica process that the run on this thread has started.
    pub static METRICS: RefCell<Vec<Arc<Metrics>>> = const { RefCell::new(Vec::new()) };
}

/// Returns the configuration of the replica on `host`.
pub fn config(host: &str, timing: Timing) -> Config {
    let at = |port| SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
    Config {
        name: host.to_owned(),
        grpc_addr: at(PORT),
        http_addr: at(PORT + 1),
        advertise_addr: format!("{host}:{PORT}"),
        store: StoreConfig::Etcd {
            endpoints: (0..MEMBERS).map(|member| format!("http://e{member}:{ETCD_PORT}")).collect(),
        },
        prefix: PREFIX.to_owned(),
        timing,
        sharding_round: ROUND,
        balance_delay: None,
        follower_replace_after: None,
        renewal_lane: true,
        etcd_compaction: false,
        adaptive_lease: true,
        installation: None,
        unnamed_storage: Some("unnamed".to_owned()),
        console: Default::default(),
        log: LogConfig { level: "info".to_owned(), format: LogFormat::Text },
        tls: None,
        etcd_tls: None,
        etcd_login: None,
        otlp_endpoint: None,
    }
}

/// The main function of a replica's process. Runs the production server until it ends.
pub async fn run(
    network: NetworkOf,
    clock: Arc<HostClock>,
    config: Config,
    faults: Faults,
    shutdown: watch::Receiver<bool>,
    trace: Trace,
) {
    let name = config.name.clone();
    let incoming = network.listen(PORT);
    let udp_socket = Some(network.lane(PORT));
    let dialer = Dialer::over(Arc::new(network));
    let environment = Environment { udp_socket, ..Environment::plain(clock, dialer, incoming) };
    METRICS.with_borrow_mut(|all| all.push(Arc::clone(&environment.metrics)));
    match serve_in(environment, config, Some(faults), shutdown).await {
        Ok(()) => trace.say(&name, "the replica has ended"),
        Err(error) => trace.say(&name, &format!("the replica has ended: {error}")),
    }
}
