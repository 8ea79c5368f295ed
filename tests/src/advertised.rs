//! Addresses that simulated datanodes advertise. The leader probes each of them, so each belongs to this process.

use std::io;
use std::sync::OnceLock;
use std::time::Duration;

use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::ports::free_port;

/// Number of distinct closed ports. Each holds a file open, so a larger fleet shares them.
const CLOSED_PORTS: usize = 64;

/// Time for which a connection may stay silent. It also limits the number of open connections.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns a reserved loopback address at which nobody listens. It is the same for each call with this id.
pub fn closed_addr(node_id: u64) -> String {
    static PORTS: [OnceLock<u16>; CLOSED_PORTS] = [const { OnceLock::new() }; CLOSED_PORTS];
    let port = PORTS[node_id as usize % CLOSED_PORTS].get_or_init(free_port);
    format!("127.0.0.1:{port}")
}

/// Returns a loopback address that responds to probes until this process ends.
///
/// Measured fleets use it, because the leader probes a closed port ten times as often, and records an event for it.
pub fn open_addr() -> &'static str {
    static ADDR: OnceLock<String> = OnceLock::new();
    ADDR.get_or_init(|| {
        let listener = std::net::TcpListener::bind(("127.0.0.1", free_port())).expect("a free port");
        listener.set_nonblocking(true).expect("a socket takes its options");
        let addr = listener.local_addr().expect("a bound address").to_string();
        // The listener has its own thread, because it outlives the runtime of the test that asks first.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        std::thread::spawn(move || {
            runtime.block_on(async { answer_probes(TcpListener::from_std(listener)?).await })
        });
        addr
    })
}

/// Reads the first bytes of each connection and closes it, which a probe takes as a response.
///
/// # Errors
/// Accepting a connection fails.
pub async fn answer_probes(listener: TcpListener) -> io::Result<()> {
    let mut connections = JoinSet::new();
    loop {
        let (mut connection, _) = listener.accept().await?;
        while connections.try_join_next().is_some() {}
        connections
            .spawn(tokio::time::timeout(PROBE_TIMEOUT, async move { connection.read(&mut [0; 512]).await }));
    }
}
