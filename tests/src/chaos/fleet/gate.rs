//! A TCP proxy between one datanode and its storage, which can hang.
//!
//! A closed gate accepts connections, and holds all bytes in both directions. Held requests reach the storage when the gate
//! opens, even if their sender has given up. These are the late writes that a storage must fence.

use std::io;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::ports::free_port;

const BUFFER_BYTES: usize = 16 << 10;

/// Limit on open connections; further ones wait in the listener's queue. Eight regions and a storage check that each
/// reconnect once a second for two minutes open 1,080.
const MAX_CONNECTIONS: usize = 2_048;

/// The proxy. It starts open, and stops on drop.
pub struct Gate {
    port: u16,
    is_open: watch::Sender<bool>,
    _task: JoinSet<()>,
}

impl Gate {
    /// Starts a proxy on 127.0.0.1 for `server`, which is `host:port`.
    pub async fn start(server: String) -> Gate {
        let port = free_port();
        let listener = TcpListener::bind(("127.0.0.1", port)).await.expect("a free port");
        let (is_open, state) = watch::channel(true);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                connections.spawn(relay(client, server.clone(), state.clone()));
                if connections.len() >= MAX_CONNECTIONS {
                    connections.join_next().await;
                }
            }
        });
        Gate { port, is_open, _task: task }
    }

    /// Returns the port at which the proxy listens.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Holds all traffic from now on.
    pub fn close(&self) {
        self.is_open.send_replace(false);
    }

    /// Delivers the held traffic, and relays again.
    pub fn open(&self) {
        self.is_open.send_replace(true);
    }
}

async fn relay(mut client: TcpStream, server: String, mut is_open: watch::Receiver<bool>) -> io::Result<()> {
    wait_until_open(&mut is_open).await?;
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.split());
    // A failure of one direction must not discard the bytes that the other still holds.
    let (requests, responses) =
        tokio::join!(copy(from_client, to_server, is_open.clone()), copy(from_server, to_client, is_open));
    requests.and(responses)
}

/// Copies one direction. The end of the stream also waits for the gate, so a server keeps a cut-off client's locks.
async fn copy(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    mut is_open: watch::Receiver<bool>,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let read = from.read(&mut buffer).await;
        wait_until_open(&mut is_open).await?;
        match read {
            Ok(length @ 1..) => to.write_all(&buffer[..length]).await?,
            Ok(0) | Err(_) => return to.shutdown().await,
        }
    }
}

async fn wait_until_open(is_open: &mut watch::Receiver<bool>) -> io::Result<()> {
    is_open.wait_for(|is_open| *is_open).await.map(drop).map_err(io::Error::other)
}
