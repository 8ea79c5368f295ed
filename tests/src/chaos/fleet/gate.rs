//! A TCP proxy between datanodes and a server, which can hang.
//!
//! A closed gate accepts connections, and holds all bytes in both directions. Held requests reach the storage when the gate
//! opens, even if their sender has given up. These are the late writes that a storage must fence.

use std::io;
use std::net::SocketAddr;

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

/// The connections whose traffic a gate holds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Held {
    None,
    All,
    /// Those of the process with this id.
    Process(u32),
}

/// The proxy. It starts open, and stops on drop.
pub struct Gate {
    port: u16,
    held: watch::Sender<Held>,
    _task: JoinSet<()>,
}

impl Gate {
    /// Starts a proxy on 127.0.0.1 for `server`, which is `host:port`.
    pub async fn start(server: String) -> Gate {
        Gate::start_at(free_port(), server).await
    }

    /// Starts a proxy for `server` at this port of 127.0.0.1.
    pub async fn start_at(port: u16, server: String) -> Gate {
        let listener = TcpListener::bind(("127.0.0.1", port)).await.expect("a free port");
        let (held, state) = watch::channel(Held::None);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, peer)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                let passage = Passage { held: state.clone(), peer, port, known: None };
                connections.spawn(relay(client, server.clone(), passage));
                if connections.len() >= MAX_CONNECTIONS {
                    connections.join_next().await;
                }
            }
        });
        Gate { port, held, _task: task }
    }

    /// Returns the port at which the proxy listens.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Holds all traffic from now on.
    pub fn close(&self) {
        self.held.send_replace(Held::All);
    }

    /// Holds the traffic of one local process from now on, and relays all other traffic.
    pub fn close_for(&self, pid: u32) {
        self.held.send_replace(Held::Process(pid));
    }

    /// Delivers the held traffic, and relays again.
    pub fn open(&self) {
        self.held.send_replace(Held::None);
    }
}

async fn relay(mut client: TcpStream, server: String, mut passage: Passage) -> io::Result<()> {
    passage.wait_until_open().await?;
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.split());
    // A failure of one direction must not discard the bytes that the other still holds.
    let (requests, responses) =
        tokio::join!(copy(from_client, to_server, passage.clone()), copy(from_server, to_client, passage));
    requests.and(responses)
}

/// Copies one direction. The end of the stream also waits for the gate, so a server keeps a cut-off client's locks.
async fn copy(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, mut passage: Passage) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let read = from.read(&mut buffer).await;
        passage.wait_until_open().await?;
        match read {
            Ok(length @ 1..) => to.write_all(&buffer[..length]).await?,
            Ok(0) | Err(_) => return to.shutdown().await,
        }
    }
}

/// The gate as one connection sees it.
#[derive(Clone)]
struct Passage {
    held: watch::Receiver<Held>,
    peer: SocketAddr,
    port: u16,
    /// The process that was last looked up, and whether it owns this connection. A lookup takes milliseconds.
    known: Option<(u32, bool)>,
}

impl Passage {
    async fn wait_until_open(&mut self) -> io::Result<()> {
        loop {
            let held = *self.held.borrow_and_update();
            match held {
                Held::None => return Ok(()),
                Held::Process(pid) if !self.belongs_to(pid).await? => return Ok(()),
                Held::Process(_) | Held::All => self.held.changed().await.map_err(io::Error::other)?,
            }
        }
    }

    async fn belongs_to(&mut self, pid: u32) -> io::Result<bool> {
        if self.known.is_none_or(|(known, _)| known != pid) {
            let (from, to) = (self.peer.port(), self.port);
            let is_owner = tokio::task::spawn_blocking(move || owns_connection(pid, from, to)).await??;
            self.known = Some((pid, is_owner));
        }
        Ok(self.known == Some((pid, true)))
    }
}

/// Returns whether a process has the loopback connection from port `from` to port `to`.
fn owns_connection(pid: u32, from: u16, to: u16) -> io::Result<bool> {
    let (from, to) = (format!(":{from:04X}"), format!(":{to:04X}"));
    let table = std::fs::read_to_string("/proc/net/tcp")?;
    let socket = table.lines().find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, local, remote, _, _, _, _, _, _, inode, ..]
            if local.ends_with(&from) && remote.ends_with(&to) =>
        {
            Some(format!("socket:[{inode}]"))
        }
        _ => None,
    });
    let Some(socket) = socket else { return Ok(false) };
    let mut files = std::fs::read_dir(format!("/proc/{pid}/fd"))?.flatten();
    Ok(files.any(|file| {
        std::fs::read_link(file.path()).is_ok_and(|target| target.as_os_str() == socket.as_str())
    }))
}
