//! A TCP proxy that can hold, delay, throttle, lose and count traffic.
//!
//! While the proxy holds traffic, it still accepts connections. Held requests reach the server after [`Proxy::release`], even if
//! their sender has given up. These are the late writes that a storage must fence.
//!
//! A *request* begins with the first bytes that a client sends after a response. That fits HTTP/1.1.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::ports::free_port;

const BUFFER_BYTES: usize = 64 << 10;

/// Limit on open connections; further ones wait in the listener's queue. Eight regions and a storage check that each
/// reconnect once a second for two minutes open 1,080.
const MAX_CONNECTIONS: usize = 2_048;

/// A single read of this size is part of a large message.
const LARGE_CHUNK_BYTES: usize = 4 << 10;

/// The fate of a lost request. In each case the client's connection is closed without an answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Loss {
    /// The server gets the request.
    Answer,
    /// The server never gets the request, and its connection stays open.
    Request,
    /// The server gets the request 300 ms after the client has given up.
    Delayed,
}

/// The traffic that the proxy holds.
#[derive(Clone, Copy, Default)]
enum Held {
    #[default]
    None,
    All,
    /// The first connections, up to this number.
    First(u64),
    /// The connections of the process with this id.
    Process(u32),
    /// Chunks of at least [`LARGE_CHUNK_BYTES`].
    LargeChunks,
}

#[derive(Default)]
struct State {
    server: watch::Sender<String>,
    held: watch::Sender<Held>,
    delay_ms: AtomicU64,
    /// The link that all clients share for sending, if its bandwidth is limited.
    link: std::sync::Mutex<Option<Link>>,
    /// If set, only chunks that contain this text count as requests.
    marker: std::sync::OnceLock<&'static str>,
    /// The last bytes of the next request to lose, and its fate.
    loss: std::sync::Mutex<Option<(&'static [u8], Loss)>>,
    connections: AtomicU64,
    requests: AtomicU64,
    writes: AtomicU64,
    sent: AtomicU64,
}

struct Link {
    bytes_per_second: u32,
    /// Time at which the link has carried all chunks so far.
    free_at: Instant,
}

impl State {
    /// Queues a client's chunk on the link, and returns the time at which it has passed.
    fn queue_on_link(&self, bytes: usize) -> Instant {
        let mut link = self.link.lock().expect("no holder panics");
        let Some(link) = link.as_mut() else { return Instant::now() };
        let time = Duration::from_secs(bytes as u64) / link.bytes_per_second;
        link.free_at = link.free_at.max(Instant::now()) + time;
        link.free_at
    }
}

/// The proxy. It stops on drop.
pub struct Proxy {
    addr: SocketAddr,
    state: Arc<State>,
    task: JoinSet<()>,
}

impl Proxy {
    /// Starts a proxy on 127.0.0.1 for `server`, which is `host:port`.
    pub async fn start(server: String) -> Proxy {
        Proxy::start_at("127.0.0.1", free_port(), server).await
    }

    /// Starts a proxy for `server` at this address.
    pub async fn start_at(host: &str, port: u16, server: String) -> Proxy {
        let listener = TcpListener::bind((host, port)).await.expect("a free port");
        let addr = listener.local_addr().expect("the listener is bound");
        let (state, mut task) = (Arc::<State>::default(), JoinSet::new());
        state.server.send_replace(server);
        let shared = Arc::clone(&state);
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, peer)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                let (number, held) = (shared.connections.fetch_add(1, SeqCst), shared.held.subscribe());
                let passage = Passage { held, number, ports: (peer.port(), port), known: None };
                connections.spawn(relay(client, Arc::clone(&shared), passage));
                if connections.len() >= MAX_CONNECTIONS {
                    connections.join_next().await;
                }
            }
        });
        Proxy { addr, state, task }
    }

    /// Makes the proxy delay and count only the requests that contain `marker`.
    pub fn matching(self, marker: &'static str) -> Proxy {
        self.state.marker.get_or_init(|| marker);
        self
    }

    /// Returns the proxy's `host:port`.
    pub fn addr(&self) -> String {
        self.addr.to_string()
    }

    /// Returns the proxy's port.
    pub fn port(&self) -> u16 {
        self.addr.port()
    }

    /// Sends new connections to another server, as a name does that has moved. Open connections stay.
    pub fn retarget(&self, server: String) {
        self.state.server.send_replace(server);
    }

    /// Stops the proxy, and closes its connections. Held traffic is lost.
    pub fn disconnect(&mut self) {
        self.task.abort_all();
    }

    /// Returns the proxy's address as an HTTP URL.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.addr)
    }

    /// Holds all traffic from now on.
    pub fn hold(&self) {
        self.state.held.send_replace(Held::All);
    }

    /// Holds the traffic of one local process, and relays all other traffic.
    pub fn hold_process(&self, pid: u32) {
        self.state.held.send_replace(Held::Process(pid));
    }

    /// Holds the traffic of the open connections, like a firewall that has lost its state. New connections work.
    pub fn forget(&self) {
        self.state.held.send_replace(Held::First(self.state.connections.load(SeqCst)));
    }

    /// Holds each connection at its next large message, and relays small messages.
    pub fn hold_large_chunks(&self) {
        self.state.held.send_replace(Held::LargeChunks);
    }

    /// Loses the next request that ends with `ending`.
    pub fn lose_next(&self, ending: &'static [u8], loss: Loss) {
        *self.state.loss.lock().expect("no holder panics") = Some((ending, loss));
    }

    /// Returns whether the request of [`Proxy::lose_next`] is still to come.
    pub fn is_loss_pending(&self) -> bool {
        self.state.loss.lock().expect("no holder panics").is_some()
    }

    /// Delivers the held traffic, and relays again.
    pub fn release(&self) {
        self.state.held.send_replace(Held::None);
    }

    /// Sets the delay of later requests.
    pub fn set_delay(&self, delay: Duration) {
        self.state.delay_ms.store(u64::try_from(delay.as_millis()).unwrap_or(u64::MAX), SeqCst);
    }

    /// Limits the rate at which all clients together send.
    pub fn set_bandwidth(&self, bytes_per_second: u32) {
        *self.state.link.lock().expect("no holder panics") =
            Some(Link { bytes_per_second, free_at: Instant::now() });
    }

    /// Returns the number of requests so far.
    pub fn requests(&self) -> u64 {
        self.state.requests.load(SeqCst)
    }

    /// Returns the number of requests so far other than `GET` and `HEAD`.
    pub fn writes(&self) -> u64 {
        self.state.writes.load(SeqCst)
    }

    /// Returns the number of bytes that clients have sent.
    pub fn sent(&self) -> u64 {
        self.state.sent.load(SeqCst)
    }
}

async fn relay(mut client: TcpStream, state: Arc<State>, mut passage: Passage) -> io::Result<()> {
    passage.wait_until_open(0).await?;
    let server = state.server.borrow().clone();
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.split());
    let is_answered = AtomicBool::new(true);
    let (lose, mut lost) = mpsc::channel(1);
    let requests = copy(from_client, to_server, passage.clone(), |bytes| {
        let loss = state.loss.lock().expect("no holder panics").take_if(|(end, _)| bytes.ends_with(end));
        if let Some((_, loss)) = loss {
            lose.try_send((loss, bytes.to_vec())).expect("a connection loses only one request");
            return None;
        }
        state.sent.fetch_add(bytes.len() as u64, SeqCst);
        let is_request = match state.marker.get() {
            Some(marker) => String::from_utf8_lossy(bytes).contains(marker),
            None => is_answered.swap(false, SeqCst),
        };
        let passed_at = state.queue_on_link(bytes.len());
        if !is_request {
            return Some(passed_at);
        }
        state.requests.fetch_add(1, SeqCst);
        state.writes.fetch_add(u64::from(!bytes.starts_with(b"GET") && !bytes.starts_with(b"HEAD")), SeqCst);
        Some(passed_at + Duration::from_millis(state.delay_ms.load(SeqCst)))
    });
    let responses = copy(from_server, to_client, passage, |_| {
        is_answered.store(true, SeqCst);
        Some(Instant::now())
    });
    // A failure of one direction must not discard the bytes that the other still holds.
    let (loss, request) = tokio::select! {
        (requests, responses) = async { tokio::join!(requests, responses) } => return requests.and(responses),
        Some(lost) = lost.recv() => lost,
    };
    drop(client);
    if loss == Loss::Delayed {
        sleep(Duration::from_millis(300)).await;
    }
    if loss != Loss::Request {
        server.write_all(&request).await?;
    }
    server.read(&mut vec![0; BUFFER_BYTES]).await.map(drop)
}

/// Copies one direction. `inspect` sees each chunk, and returns the time at which to send it, or `None` to send nothing more. The end
/// of the stream is held too, so a server keeps the locks of a client that is cut off.
async fn copy(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    mut passage: Passage,
    inspect: impl Fn(&[u8]) -> Option<Instant>,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let read = from.read(&mut buffer).await;
        passage.wait_until_open(*read.as_ref().unwrap_or(&0)).await?;
        let Ok(length @ 1..) = read else { return to.shutdown().await };
        let Some(due) = inspect(&buffer[..length]) else { return std::future::pending().await };
        if due > Instant::now() {
            sleep_until(due).await;
        }
        to.write_all(&buffer[..length]).await?;
    }
}

/// Decides whether one connection's traffic is held.
#[derive(Clone)]
struct Passage {
    held: watch::Receiver<Held>,
    /// Number of connections that were accepted before this one.
    number: u64,
    /// The ports of the client and of the proxy.
    ports: (u16, u16),
    /// The process that was last looked up, and whether it owns this connection. A lookup takes milliseconds.
    known: Option<(u32, bool)>,
}

impl Passage {
    async fn wait_until_open(&mut self, chunk_bytes: usize) -> io::Result<()> {
        loop {
            let held = *self.held.borrow_and_update();
            match held {
                Held::None => return Ok(()),
                Held::First(count) if self.number >= count => return Ok(()),
                Held::Process(pid) if !self.belongs_to(pid).await? => return Ok(()),
                Held::LargeChunks if chunk_bytes < LARGE_CHUNK_BYTES => return Ok(()),
                _ => self.held.changed().await.map_err(io::Error::other)?,
            }
        }
    }

    async fn belongs_to(&mut self, pid: u32) -> io::Result<bool> {
        if self.known.is_none_or(|(known, _)| known != pid) {
            let (from, to) = self.ports;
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
