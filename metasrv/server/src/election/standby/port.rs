//! Detects that the leader's process has exited, by watching its gRPC port.
//!
//! A standby holds an idle connection to the leader's port. If that connection closes **and** the port
//! refuses a new one, the leader's kernel has confirmed that no process listens there. A hung or partitioned
//! leader keeps the connection open or does not respond; `vote.rs` detects that case more slowly.
//!
//! Linux closes the file descriptors of a dead process from the highest down, which takes a while with
//! thousands of nodes. The standby therefore reconnects periodically, to get a higher descriptor than the
//! nodes. The listener's descriptor is higher still (`crate::server::listener`), so both are closed first.
//!
//! A false positive is possible, for example if a proxy refuses connections. It cannot repeat in a loop,
//! because each detection requires an earlier open connection to the same leader.

use std::io::ErrorKind;
use std::time::Duration;

use metasrv_base::peer::PeerConnector;
use metasrv_core::backoff::Backoff;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::time::Instant;

/// Timeout for one connection attempt. Without it, a port that drops packets would block the check for
/// minutes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval between connection attempts to a live leader. Prevents a busy loop behind a proxy that closes
/// every connection at once. A dead leader is detected sooner, [`INITIAL_BACKOFF`] after its connection
/// closes.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Interval at which the idle connection is replaced, to keep it newer than the connections of most nodes.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(3);

/// Delay before the first reconnect after a connection closes. A dying process may still hold its port.
const INITIAL_BACKOFF: Duration = Duration::from_millis(1);

/// A connection to the leader on which no data is sent.
type IdleConnection = Box<dyn AsyncRead + Send + Unpin>;

/// The result of a connection attempt.
enum ConnectOutcome {
    /// The port accepted the connection.
    Open(IdleConnection),
    /// The port refused the connection: no process listens there.
    Refused,
    /// The state of the port is unknown: the name did not resolve, or no response arrived.
    Unknown,
}

/// Returns once `addr` has accepted a connection, that connection has closed, and the port refuses new ones.
pub async fn wait_for_exit(peers: &PeerConnector, addr: &str) {
    let (mut was_open, mut pause) = (false, INITIAL_BACKOFF);
    loop {
        match connect(peers, addr).await {
            ConnectOutcome::Open(mut connection) => {
                was_open = true;
                let opened = Instant::now();
                while tokio::time::timeout(RECONNECT_INTERVAL, wait_for_close(&mut connection)).await.is_err()
                {
                    // Drop the old connection only after the new one is open.
                    if let ConnectOutcome::Open(next) = connect(peers, addr).await {
                        connection = next;
                    }
                }
                // Back off after a short-lived connection. A dying process may close its listener last, and a
                // proxy may close every connection at once.
                pause = if opened.elapsed() < RETRY_INTERVAL {
                    Backoff::new(INITIAL_BACKOFF, RETRY_INTERVAL).after(pause)
                } else {
                    INITIAL_BACKOFF
                };
                tokio::time::sleep(pause).await;
            }
            ConnectOutcome::Refused if was_open => return,
            ConnectOutcome::Refused | ConnectOutcome::Unknown => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
}

/// Waits until the idle connection closes or fails, discarding any data.
async fn wait_for_close(connection: &mut IdleConnection) {
    let mut nothing = [0_u8; 256];
    while connection.read(&mut nothing).await.is_ok_and(|read| read > 0) {}
}

/// Connects to `addr`, with a TLS handshake if replicas use TLS. The leader would time out a connection that
/// skips the handshake.
async fn connect(peers: &PeerConnector, addr: &str) -> ConnectOutcome {
    let connecting = async {
        let stream = peers.open(addr).await?;
        let Some(tls) = peers.tls() else { return Ok(ConnectOutcome::Open(Box::new(stream))) };
        let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host);
        // A failed TLS handshake does not show whether the leader is alive.
        Ok(tls
            .connect(host, stream)
            .await
            .map_or(ConnectOutcome::Unknown, |stream| ConnectOutcome::Open(Box::new(stream))))
    };
    match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
        Ok(Ok(port)) => port,
        // If a name resolves to several addresses, all of them failed and this is the last one's error.
        Ok::<Result<_, std::io::Error>, _>(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => {
            ConnectOutcome::Refused
        }
        Ok(Err(_)) | Err(_) => ConnectOutcome::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_port_that_refuses_is_told_from_one_that_listens() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        assert!(matches!(connect(&PeerConnector::default(), &addr).await, ConnectOutcome::Open(_)));
        drop(listener);
        assert!(matches!(connect(&PeerConnector::default(), &addr).await, ConnectOutcome::Refused));
        assert!(matches!(
            connect(&PeerConnector::default(), "no such name:1").await,
            ConnectOutcome::Unknown
        ));
    }
}
