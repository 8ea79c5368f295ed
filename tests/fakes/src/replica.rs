//! A fake replica that gives scripted `AskLeader` replies and hands each heartbeat stream to the test, plus
//! TCP proxies that inject faults.
//!
//! Each fake replica has its own runtime, so killing it resets its connections as a process crash would.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use metasrv_proto::admin::RenewedSet;
use metasrv_proto::meta::heartbeat_server::{Heartbeat, HeartbeatServer};
use metasrv_proto::meta::{
    AskLeaderRequest, AskLeaderResponse, Error, HeartbeatRequest, HeartbeatResponse, Peer, RegionLease,
    ResponseHeader,
};
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::service::RoutesBuilder;
use tonic::{Request, Response, Status, Streaming};

/// Time limit for any wait in a test. A longer wait counts as a hang.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
/// The installation id that fake replicas report by default.
pub const INSTALLATION: u64 = 0xfeed;

/// A fake metasrv replica that serves the heartbeat service on a loopback port.
pub struct FakeMetasrv {
    pub addr: String,
    shared: Arc<Shared>,
    streams: mpsc::Receiver<FakeStream>,
    runtime: Option<Runtime>,
}

struct Shared {
    leader_reply: Mutex<LeaderReply>,
    leader_queries: AtomicUsize,
    /// The `failed_term` of the latest `AskLeader` request.
    failed_term: AtomicU64,
    wait_ms: AtomicU64,
    streams: mpsc::Sender<FakeStream>,
}

/// The scripted reply to `AskLeader`, and its delay.
#[derive(Clone, Debug)]
struct LeaderReply {
    leader: Option<(String, u64)>,
    installation: u64,
    /// The lineage, and the age of the term in milliseconds.
    lineage: (u64, u64),
    delay: Duration,
}

impl FakeMetasrv {
    /// Starts a fake replica that reports itself as the leader of term 1.
    pub async fn start() -> FakeMetasrv {
        FakeMetasrv::start_with(|_| {}).await
    }

    /// Starts a fake replica like [`FakeMetasrv::start`], with the extra services that `add` registers.
    pub async fn start_with(add: impl FnOnce(&mut RoutesBuilder)) -> FakeMetasrv {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let (sender, streams) = mpsc::channel(64);
        let says =
            LeaderReply { leader: None, installation: INSTALLATION, lineage: (0, 0), delay: Duration::ZERO };
        let shared = Arc::new(Shared {
            leader_reply: Mutex::new(says),
            leader_queries: AtomicUsize::new(0),
            failed_term: AtomicU64::new(0),
            wait_ms: AtomicU64::new(0),
            streams: sender,
        });
        let service = HeartbeatServer::new(Service(Arc::clone(&shared)))
            .max_decoding_message_size(64 << 20)
            .max_encoding_message_size(64 << 20);
        let mut routes = RoutesBuilder::default();
        routes.add_service(service);
        add(&mut routes);
        // The port must stay reserved, because clients keep connecting to a replica after it is killed.
        let addr = reserved_addr();
        let listener = runtime.spawn(TcpListener::bind(addr.clone())).await.unwrap().unwrap();
        let server = tonic::transport::Server::builder().add_routes(routes.routes());
        runtime.spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        let fake = FakeMetasrv { addr: addr.clone(), shared, streams, runtime: Some(runtime) };
        fake.set_leader(Some((&addr, 1)));
        fake
    }

    fn update_leader_reply(&self, change: impl FnOnce(&mut LeaderReply)) {
        change(&mut self.shared.leader_reply.lock());
    }

    /// Sets the leader's address and term that `AskLeader` returns.
    pub fn set_leader(&self, leader: Option<(&str, u64)>) {
        self.update_leader_reply(|says| says.leader = leader.map(|(addr, term)| (addr.to_owned(), term)));
    }

    /// Sets the installation id that `AskLeader` returns.
    pub fn set_installation(&self, installation: u64) {
        self.update_leader_reply(|says| says.installation = installation);
    }

    /// Sets the lineage and the age of the term that `AskLeader` returns.
    pub fn set_lineage(&self, lineage: u64, term_age_ms: u64) {
        self.update_leader_reply(|says| says.lineage = (lineage, term_age_ms));
    }

    /// Sets the delay before each `AskLeader` reply.
    pub fn set_reply_delay(&self, after: Duration) {
        self.update_leader_reply(|says| says.delay = after);
    }

    /// Returns the `failed_term` of the latest `AskLeader` request.
    pub fn failed_term(&self) -> u64 {
        self.shared.failed_term.load(Ordering::SeqCst)
    }

    /// Returns the `wait_ms` of the latest `AskLeader` request.
    pub fn wait_ms(&self) -> u64 {
        self.shared.wait_ms.load(Ordering::SeqCst)
    }

    /// Returns the number of `AskLeader` requests received.
    pub fn leader_queries(&self) -> usize {
        self.shared.leader_queries.load(Ordering::SeqCst)
    }

    /// Waits for the next heartbeat stream that a client opens.
    pub async fn stream(&mut self) -> FakeStream {
        within("a stream is opened", self.streams.recv()).await.expect("the service lives")
    }

    /// Waits for the next heartbeat stream. Returns `None` if no client opens one within `limit`.
    pub async fn stream_within(&mut self, limit: Duration) -> Option<FakeStream> {
        tokio::time::timeout(limit, self.streams.recv()).await.ok().flatten()
    }

    /// Stops the replica and resets its connections.
    pub fn kill(self) {}
}

impl Drop for FakeMetasrv {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// The server's end of one heartbeat stream.
pub struct FakeStream {
    pub requests: Streaming<HeartbeatRequest>,
    pub responses: mpsc::Sender<Result<HeartbeatResponse, Status>>,
}

impl FakeStream {
    /// Waits for the next heartbeat request.
    pub async fn request(&mut self) -> HeartbeatRequest {
        let received = within("a request comes", self.requests.message()).await;
        received.expect("the stream lives").expect("the stream has not ended")
    }

    /// Waits until the client has closed or reset the stream.
    pub async fn ended(&mut self) {
        within("the stream ends", async { while let Ok(Some(_)) = self.requests.message().await {} }).await;
    }

    /// Sends a heartbeat response to the client.
    pub async fn respond(&self, response: HeartbeatResponse) {
        within("the response is taken", self.responses.send(Ok(response))).await.expect("the stream lives");
    }

    /// Replies to `request` with only a header for `term`, granting no lease.
    pub async fn acknowledge(&self, request: &HeartbeatRequest, term: u64) {
        self.respond(answer(request, term)).await;
    }

    /// Receives the stream's first request (the handshake), acknowledges it and returns it.
    pub async fn welcome(&mut self, term: u64) -> HeartbeatRequest {
        let handshake = self.request().await;
        self.acknowledge(&handshake, term).await;
        handshake
    }

    /// Sends a response whose header has `error` and, optionally, the leader's address.
    pub async fn refuse(&self, term: u64, error: Error, leader: Option<&str>) {
        let leader = leader.map(|addr| Peer { id: 0, addr: addr.to_owned() });
        let header = ResponseHeader { error: Some(error), leader, ..header(term) };
        self.respond(HeartbeatResponse { header: Some(header), ..Default::default() }).await;
    }

    /// Ends the stream with a gRPC error status.
    pub async fn fail(self, status: Status) {
        let _ = self.responses.send(Err(status)).await;
    }
}

/// Returns a response header with `term` and the default installation id.
pub fn header(term: u64) -> ResponseHeader {
    ResponseHeader { protocol_version: 1, term, installation: INSTALLATION, ..Default::default() }
}

/// Returns a response that acknowledges `request` and grants no lease.
pub fn answer(request: &HeartbeatRequest, term: u64) -> HeartbeatResponse {
    HeartbeatResponse { header: Some(header(term)), sequence: request.sequence, ..Default::default() }
}

/// Returns a protocol error to put into a response header.
pub fn error(code: i32, known_node_epoch: u64) -> Error {
    Error { code, err_msg: "said by the fake".to_owned(), known_node_epoch }
}

struct Service(Arc<Shared>);

#[tonic::async_trait]
impl Heartbeat for Service {
    type HeartbeatStream = ReceiverStream<Result<HeartbeatResponse, Status>>;

    async fn heartbeat(
        &self,
        request: Request<Streaming<HeartbeatRequest>>,
    ) -> Result<Response<Self::HeartbeatStream>, Status> {
        let (responses, receiver) = mpsc::channel(64);
        let stream = FakeStream { requests: request.into_inner(), responses };
        self.0.streams.send(stream).await.map_err(|_| Status::unavailable("the test is over"))?;
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn ask_leader(
        &self,
        request: Request<AskLeaderRequest>,
    ) -> Result<Response<AskLeaderResponse>, Status> {
        self.0.failed_term.store(request.get_ref().failed_term, Ordering::SeqCst);
        self.0.wait_ms.store(request.get_ref().wait_ms, Ordering::SeqCst);
        self.0.leader_queries.fetch_add(1, Ordering::SeqCst);
        let says = self.0.leader_reply.lock().clone();
        tokio::time::sleep(says.delay).await;
        let term = says.leader.as_ref().map_or(0, |(_, term)| *term);
        let (lineage, term_age_ms) = says.lineage;
        let header = ResponseHeader { installation: says.installation, lineage, term_age_ms, ..header(term) };
        let leader = says.leader.map(|(addr, _)| Peer { id: 0, addr });
        Ok(Response::new(AskLeaderResponse { header: Some(header), leader, revision: 0 }))
    }
}

/// Returns a response that renews the leases of the region set in `request` for one minute.
pub fn renewal(request: &HeartbeatRequest, term: u64) -> HeartbeatResponse {
    let renewed_set = request.region_set.as_ref().map(|set| RenewedSet {
        digest: set.digest,
        count: set.count,
        version: set.version,
        ..RenewedSet::default()
    });
    let lease = RegionLease {
        renewed_set,
        duration_since_epoch: request.duration_since_epoch,
        lease_ms: 60_000,
        ..RegionLease::default()
    };
    HeartbeatResponse { region_lease: Some(lease), ..answer(request, term) }
}

/// Awaits `future`, and panics with the description `what` if it takes longer than [`WAIT_TIMEOUT`].
pub async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(WAIT_TIMEOUT, future).await {
        Ok(value) => value,
        Err(_) => panic!("waited {WAIT_TIMEOUT:?} for this: {what}"),
    }
}

/// Polls `condition` until it is true. Panics after [`WAIT_TIMEOUT`].
pub async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    within(what, async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}

/// A TCP listener whose connections succeed but never get a response, like those to a stopped process.
pub struct SilentPeer {
    pub addr: String,
    _listener: std::net::TcpListener,
}

impl SilentPeer {
    pub fn start() -> SilentPeer {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        SilentPeer { addr: listener.local_addr().unwrap().to_string(), _listener: listener }
    }
}

/// Reserves a loopback port until the process ends. Connections to it are refused unless the test starts a server there.
///
/// Tests run in parallel processes. The kernel may assign a released port to a server of another test, which would then
/// answer and count this test's requests.
pub fn reserved_addr() -> String {
    static RESERVED: Mutex<Vec<TcpSocket>> = Mutex::new(Vec::new());
    let socket = TcpSocket::new_v4().unwrap();
    // Lets a server bind this address by name. Binding port 0 never returns it.
    socket.set_reuseaddr(true).unwrap();
    socket.bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
    let addr = socket.local_addr().unwrap().to_string();
    RESERVED.lock().push(socket);
    addr
}

/// A TCP proxy that can stall its connections without resetting them, or close them all.
pub struct CuttableProxy {
    pub addr: String,
    cut: Arc<AtomicBool>,
    forwarding: Arc<Mutex<JoinSet<()>>>,
}

impl CuttableProxy {
    pub async fn to(target: &str) -> CuttableProxy {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let target: SocketAddr = target.parse().unwrap();
        let cut = Arc::new(AtomicBool::new(false));
        let is_cut = Arc::clone(&cut);
        let forwarding: Arc<Mutex<JoinSet<()>>> = Arc::default();
        let connections = Arc::clone(&forwarding);
        tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                let Ok(far) = TcpStream::connect(target).await else { continue };
                let (near_read, near_write) = near.into_split();
                let (far_read, far_write) = far.into_split();
                let mut connections = connections.lock();
                connections.spawn(forward(near_read, far_write, Arc::clone(&is_cut)));
                connections.spawn(forward(far_read, near_write, Arc::clone(&is_cut)));
            }
        });
        CuttableProxy { addr, cut, forwarding }
    }

    /// Closes all current connections. New connections are still forwarded.
    pub fn end_connections(&self) {
        self.forwarding.lock().abort_all();
    }

    pub fn cut(&self) {
        self.cut.store(true, Ordering::SeqCst);
    }

    /// Resumes forwarding. A connection that carried data while the proxy was cut stays stalled.
    pub fn heal(&self) {
        self.cut.store(false, Ordering::SeqCst);
    }
}

/// A TCP proxy that resets a given number of connections at their first byte, and forwards all later ones.
pub struct ResettingProxy {
    pub addr: String,
    left: Arc<AtomicUsize>,
}

impl ResettingProxy {
    pub async fn before(target: &str, connections: usize) -> ResettingProxy {
        use tokio::io::AsyncReadExt as _;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let target: SocketAddr = target.parse().unwrap();
        let left = Arc::new(AtomicUsize::new(connections));
        let counted = Arc::clone(&left);
        tokio::spawn(async move {
            while let Ok((mut near, _)) = listener.accept().await {
                if counted.load(Ordering::SeqCst) > 0 {
                    // Closing a socket with unread data makes the kernel send a reset.
                    let _ = near.read(&mut [0; 1]).await;
                    counted.fetch_sub(1, Ordering::SeqCst);
                    continue;
                }
                let Ok(far) = TcpStream::connect(target).await else { continue };
                let (near_read, near_write) = near.into_split();
                let (far_read, far_write) = far.into_split();
                tokio::spawn(forward(near_read, far_write, Arc::default()));
                tokio::spawn(forward(far_read, near_write, Arc::default()));
            }
        });
        ResettingProxy { addr, left }
    }

    pub fn left(&self) -> usize {
        self.left.load(Ordering::SeqCst)
    }
}

async fn forward(
    mut from: tokio::net::tcp::OwnedReadHalf,
    mut to: tokio::net::tcp::OwnedWriteHalf,
    cut: Arc<AtomicBool>,
) {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let mut buffer = vec![0; 1 << 16];
    loop {
        let Ok(read @ 1..) = from.read(&mut buffer).await else { return };
        if cut.load(Ordering::SeqCst) {
            std::future::pending::<()>().await;
        }
        if to.write_all(&buffer[..read]).await.is_err() {
            return;
        }
    }
}
