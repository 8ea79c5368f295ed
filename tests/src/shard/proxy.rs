//! A TCP proxy in front of PostgreSQL that loses commits or their answers, and stalls large results.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::database::url_at;

/// The end of the message with which the store commits.
const COMMIT: &[u8] = b"; COMMIT\0";

/// The fate of one commit. In each case the client's connection is closed without an answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Loss {
    /// The server commits.
    Answer,
    /// The server never gets the commit, and keeps the transaction open.
    Request,
    /// The server gets the commit 300 ms after the client has given up.
    Delayed,
}

/// A single read of this size is part of a large result.
const LARGE_READ: usize = 4 << 10;

#[derive(Default)]
struct Faults {
    losses: Mutex<VecDeque<Loss>>,
    stalls_large_results: AtomicBool,
}

/// Runs until it is dropped.
pub struct Proxy {
    port: u16,
    faults: Arc<Faults>,
    _task: JoinSet<()>,
}

impl Proxy {
    /// Starts a proxy for the server at this port of 127.0.0.1.
    pub async fn start(server_port: u16) -> Proxy {
        let listener =
            TcpListener::bind(("127.0.0.1", crate::ports::free_port())).await.expect("a free port");
        let port = listener.local_addr().expect("a bound address").port();
        let (faults, mut task) = (Arc::default(), JoinSet::new());
        let shared = Arc::clone(&faults);
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                connections.spawn(relay(client, server_port, Arc::clone(&shared)));
            }
        });
        Proxy { port, faults, _task: task }
    }

    /// Returns the URL of the database behind this proxy.
    pub fn url(&self) -> String {
        url_at(self.port)
    }

    /// Returns the fates of the next commits.
    pub fn losses(&self) -> MutexGuard<'_, VecDeque<Loss>> {
        self.faults.losses.lock().expect("no holder panics")
    }

    /// While this is on, large results wait in the proxy. That gives a test time to pause their receiver.
    pub fn stall_large_results(&self, is_on: bool) {
        self.faults.stalls_large_results.store(is_on, Ordering::SeqCst);
    }
}

async fn relay(mut client: TcpStream, server_port: u16, faults: Arc<Faults>) -> io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", server_port)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut request, mut answer) = (vec![0; 64 << 10], vec![0; 64 << 10]);
    let (loss, length) = loop {
        tokio::select! {
            read = client.read(&mut request) => {
                let length @ 1.. = read? else { return Ok(()) };
                let is_commit = request[..length].ends_with(COMMIT);
                let loss = if is_commit { faults.losses.lock().expect("no holder panics").pop_front() } else { None };
                match loss {
                    Some(loss) => break (loss, length),
                    None => server.write_all(&request[..length]).await?,
                }
            }
            read = server.read(&mut answer) => {
                let length @ 1.. = read? else { return Ok(()) };
                while length >= LARGE_READ && faults.stalls_large_results.load(Ordering::SeqCst) {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                client.write_all(&answer[..length]).await?;
            }
        }
    };
    drop(client);
    if loss == Loss::Delayed {
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    if loss != Loss::Request {
        server.write_all(&request[..length]).await?;
    }
    server.read(&mut answer).await.map(drop)
}
