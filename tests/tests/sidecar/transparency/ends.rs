//! The client and the application, which play an [`Exchange`] and record what they see. Both speak HTTP/1 and HTTP/2.

use std::collections::HashMap;
use std::future::pending;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use h2::RecvStream;
use h2::client::SendRequest;
use hyper::http::{Request, Response};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::exchange::{Exchange, Fields, Framing, Leaving, Protocol, Step, Timing, value};
use super::wire::{Inbox, Seen, Sender, framed, read_stream, to_fields, to_map};

/// The length of a pause. It exceeds the time for which a sidecar holds a response back.
const PAUSE: Duration = Duration::from_millis(70);

const HOST: &str = "rooms.example";

/// How far the application has come.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Progress {
    NotCalled,
    Called,
    HasRequest,
    Responds,
    Done,
}

/// One exchange on one path.
pub struct Run {
    pub exchange: Arc<Exchange>,
    pub target: String,
    /// Number of times that an application has got the request.
    pub deliveries: AtomicUsize,
    /// The request, as the application saw it.
    pub request: Mutex<Seen>,
    pub progress: watch::Sender<Progress>,
    /// Ends [`Timing::Waits`].
    pub is_released: watch::Sender<bool>,
    /// Number of body bytes that the two ends have received.
    moved: Arc<AtomicUsize>,
}

impl Run {
    fn nothing_seen(&self) -> Seen {
        Seen { moved: Arc::clone(&self.moved), ..Seen::default() }
    }

    /// Resolves after a period of `limit` in which neither end has received a byte of a body.
    async fn stalled(&self, limit: Duration) {
        let mut before = None;
        while before.replace(self.moved.load(SeqCst)) != before {
            sleep(limit).await;
        }
    }

    /// Waits until the application has come as far as it can before `step`.
    pub async fn reached(&self, step: Step) {
        let wanted = [Progress::Called, Progress::HasRequest, Progress::Responds][step as usize];
        let mut progress = self.progress.subscribe();
        // A sidecar may wait for the whole request before it calls the application.
        let limit = if step == Step::Request { PAUSE } else { Duration::MAX };
        let _ = timeout(limit, progress.wait_for(|it| *it >= wanted)).await;
    }

    async fn released(&self) {
        let _ = self.is_released.subscribe().wait_for(|it| *it).await;
    }

    async fn linger(&self) {
        if self.exchange.lingers {
            sleep(PAUSE).await;
        }
    }
}

/// The runs that the applications expect, by their targets.
#[derive(Clone, Default)]
pub struct Runs {
    count: Arc<AtomicU64>,
    expected: Arc<Mutex<HashMap<String, Arc<Run>>>>,
}

impl Runs {
    pub fn add(&self, key: &str, exchange: &Arc<Exchange>) -> Arc<Run> {
        let target = format!("/keys/{key}/{:08}{}", self.count.fetch_add(1, SeqCst), exchange.suffix);
        let (deliveries, request, is_released, moved) = Default::default();
        let (exchange, progress) = (Arc::clone(exchange), watch::Sender::new(Progress::NotCalled));
        let run = Arc::new(Run {
            exchange,
            target: target.clone(),
            deliveries,
            request,
            progress,
            is_released,
            moved,
        });
        self.expected.lock().unwrap().insert(target, Arc::clone(&run));
        run
    }

    pub fn remove(&self, run: &Run) {
        self.expected.lock().unwrap().remove(&run.target);
    }

    /// Serves an application's port.
    pub async fn serve(self, listener: TcpListener) {
        while let Ok((socket, _)) = listener.accept().await {
            let runs = self.clone();
            tokio::spawn(async move {
                let mut start = [0; 3];
                socket.set_nodelay(true).ok().and(socket.peek(&mut start).await.ok())?;
                if &start == b"PRI" { runs.serve_http2(socket).await } else { runs.serve_http1(socket).await }
            });
        }
    }

    async fn serve_http1(&self, socket: TcpStream) -> Option<()> {
        let mut inbox = Inbox::new(&Arc::new(socket));
        loop {
            let ((words, headers), sender) = (inbox.head().await?, inbox.sender());
            let is_last = words[2] == "HTTP/1.0" || value(&headers, "connection") == Some("close");
            let receiver = Receiver::Http1 { inbox: &mut inbox, has_chunks: words[2] != "HTTP/1.0", is_last };
            self.handle(&words[0], &words[1], headers, receiver, sender).await?;
        }
    }

    async fn serve_http2(&self, socket: TcpStream) -> Option<()> {
        let mut builder = h2::server::Builder::new();
        builder.initial_window_size(1 << 20).initial_connection_window_size(1 << 30);
        builder.max_pending_accept_reset_streams(10_000).max_local_error_reset_streams(None);
        let mut connection = builder.handshake(socket).await.ok()?;
        loop {
            let ((request, respond), runs) = (connection.accept().await?.ok()?, self.clone());
            tokio::spawn(async move {
                let (parts, body) = request.into_parts();
                let mut headers = to_fields(&parts.headers);
                headers.push(("host".to_owned(), parts.uri.authority()?.to_string()));
                let (method, target) = (parts.method.as_str(), parts.uri.path_and_query()?.as_str());
                runs.handle(method, target, headers, Receiver::Http2(body), Sender::Unanswered(respond)).await
            });
        }
    }

    /// Returns `None` if the connection must close.
    async fn handle(
        &self,
        method: &str,
        target: &str,
        headers: Fields,
        receiver: Receiver<'_>,
        mut sender: Sender,
    ) -> Option<()> {
        let Some(run) = self.expected.lock().unwrap().get(target).cloned() else {
            // This is a ping.
            match &mut sender {
                Sender::Unanswered(stream) => drop(stream.send_response(Response::new(()), true)),
                _ => sender.head("HTTP/1.1 404 Not Found", &vec![field("connection", "close")]).await?,
            }
            return None;
        };
        run.deliveries.fetch_add(1, SeqCst);
        run.progress.send_replace(Progress::Called);
        let mut seen = Seen { line: format!("{method} {target}"), headers, ..run.nothing_seen() };
        let is_reusable = Handler { run: &run, receiver }.play(&mut sender, &mut seen).await;
        *run.request.lock().unwrap() = seen;
        run.progress.send_replace(Progress::Done);
        is_reusable
    }
}

fn field(name: &str, value: &str) -> (String, String) {
    (name.to_owned(), value.to_owned())
}

enum Receiver<'a> {
    Http1 { inbox: &'a mut Inbox, has_chunks: bool, is_last: bool },
    Http2(RecvStream),
}

/// The application's part in one run.
struct Handler<'a> {
    run: &'a Run,
    receiver: Receiver<'a>,
}

impl Handler<'_> {
    async fn play(mut self, sender: &mut Sender, seen: &mut Seen) -> Option<()> {
        let exchange = &*self.run.exchange;
        let is_upgrade = exchange.protocol == Protocol::Upgrade;
        if is_upgrade {
            let switch = [field("connection", "upgrade"), field("upgrade", "websocket")];
            sender
                .head("HTTP/1.1 101 Switching", &[&exchange.response.headers[..], &switch].concat())
                .await?;
        }
        if exchange.timing == Timing::AppLeaves(Step::Request) {
            return self.at(Step::Request, sender).await;
        }
        match &mut self.receiver {
            _ if exchange.timing == Timing::Early => {}
            Receiver::Http1 { inbox, .. } => {
                inbox.body(Some(if is_upgrade { exchange.request.length() } else { 0 }), seen).await?
            }
            Receiver::Http2(stream) => read_stream(stream, seen).await?,
        }
        self.run.progress.send_replace(Progress::HasRequest);
        self.at(Step::Head, sender).await?;
        let is_last = is_upgrade || self.respond(sender).await?;
        let midway = async |sender: &mut Sender| {
            self.run.progress.send_replace(Progress::Responds);
            self.at(Step::Response, sender).await
        };
        sender.body(&exchange.response, midway).await.filter(|()| !is_last)
    }

    /// Returns whether the body of the response ends with its connection.
    fn is_close_delimited(&self) -> bool {
        let Receiver::Http1 { has_chunks, .. } = self.receiver else { return false };
        let framing = self.run.exchange.response.framing;
        framing == Framing::UntilClose || (framing == Framing::Chunks && !has_chunks)
    }

    /// Sends the response's head. Returns whether the connection closes after the response.
    async fn respond(&mut self, sender: &mut Sender) -> Option<bool> {
        let exchange @ Exchange { status, response, .. } = &*self.run.exchange;
        let Receiver::Http1 { has_chunks, is_last, .. } = self.receiver else {
            let Sender::Unanswered(stream) = sender else { panic!("two responses") };
            let mut head = Response::builder().status(*status).body(()).unwrap();
            *head.headers_mut() = to_map(&framed(response, false));
            *sender = Sender::Http2(stream.send_response(head, response.framing == Framing::NoBody).ok()?);
            return Some(false);
        };
        if exchange.sends_hints && has_chunks {
            sender.head("HTTP/1.1 103 Early Hints", &vec![field("link", "</a.css>")]).await?;
        }
        let (mut headers, has_no_body) = (framed(response, has_chunks), [204, 304].contains(status));
        if response.framing == Framing::NoBody && !has_no_body && exchange.method != "HEAD" {
            headers.push(field("content-length", "0"));
        }
        let is_last = is_last || exchange.timing == Timing::Early || self.is_close_delimited();
        headers.extend(is_last.then(|| field("connection", "close")));
        sender.head(&format!("HTTP/1.1 {status} Status"), &headers).await.map(|()| is_last)
    }

    /// Does what the exchange's timing asks of the application at `step`. Returns `None` if the exchange is over.
    async fn at(&self, step: Step, sender: &mut Sender) -> Option<()> {
        let exchange = &self.run.exchange;
        match exchange.timing {
            Timing::Pause(at) if at == step => sleep(PAUSE).await,
            Timing::Waits(at) if at == step => self.run.released().await,
            Timing::ClientLeaves(at) if at == step => {
                sender.closed().await;
                return None;
            }
            Timing::AppLeaves(at) if at == step => {
                self.run.linger().await;
                sender.leave(if self.is_close_delimited() { Leaving::Reset } else { exchange.leaving });
                return None;
            }
            _ => {}
        }
        Some(())
    }
}

/// The response as the client saw it. The error has the part that had arrived when the exchange stalled.
pub type Outcome = Result<Seen, Seen>;

/// The long-lived connections of the clients of one address.
pub struct Client {
    addr: String,
    idle: Mutex<Vec<Inbox>>,
    http2: tokio::sync::Mutex<Option<SendRequest<Bytes>>>,
}

async fn connect(addr: &str) -> TcpStream {
    let socket = TcpStream::connect(addr).await.unwrap();
    socket.set_nodelay(true).unwrap();
    socket
}

/// Sends a request's body, and pauses as the exchange's timing asks.
async fn upload(run: &Run, sender: &mut Sender) -> Option<()> {
    let midway = async |_: &mut Sender| {
        match run.exchange.timing {
            Timing::Pause(Step::Request) => sleep(PAUSE).await,
            Timing::Waits(Step::Request) => run.released().await,
            Timing::ClientLeaves(Step::Request) => pending().await,
            Timing::Early if run.exchange.lingers => pending().await,
            _ => {}
        }
        Some(())
    };
    sender.body(&run.exchange.request, midway).await
}

/// Sends and receives until the response has ended. Returns false if the client is to leave before that.
async fn converse(run: &Run, send: impl Future, receive: impl Future) -> bool {
    let leave = async {
        let Timing::ClientLeaves(step) = run.exchange.timing else { return pending().await };
        run.reached(step).await;
        run.linger().await;
    };
    tokio::select! {
        biased;
        () = async { drop(send.await); pending().await } => true,
        _ = receive => true,
        () = leave => false,
    }
}

async fn pause_reader(run: &Run) {
    match run.exchange.timing {
        Timing::SlowReader => sleep(PAUSE).await,
        Timing::StopsReading => run.released().await,
        _ => {}
    }
}

impl Client {
    pub fn new(addr: &str) -> Client {
        Client { addr: addr.to_owned(), idle: Mutex::default(), http2: None.into() }
    }

    /// Returns the HTTP/2 connection. If a sidecar closes it, the exchanges that it has carried report that.
    async fn shared_connection(&self) -> Option<SendRequest<Bytes>> {
        let mut shared = self.http2.lock().await;
        if let Some(connection) = shared.clone()
            && let Ok(connection) = connection.ready().await
        {
            return Some(connection);
        }
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(1 << 19).initial_connection_window_size(1 << 30);
        builder.max_local_error_reset_streams(None);
        let (connection, driver) = builder.handshake(connect(&self.addr).await).await.ok()?;
        tokio::spawn(driver);
        shared.insert(connection).clone().ready().await.ok()
    }

    /// Plays the client's part until the exchange ends, or stalls for `limit`.
    pub async fn play(&self, run: &Run, limit: Duration) -> Outcome {
        let mut seen = run.nothing_seen();
        let play = async {
            match run.exchange.is_http2() {
                true => self.http2(run, &mut seen).await,
                false => self.http1(run, &mut seen).await,
            }
        };
        let has_ended = tokio::select! {
            biased;
            _ = play => true,
            () = run.stalled(limit) => false,
        };
        if has_ended { Ok(seen) } else { Err(seen) }
    }

    async fn http2(&self, run: &Run, seen: &mut Seen) -> Option<()> {
        let Exchange { method, request, leaving, .. } = &*run.exchange;
        let mut head =
            Request::builder().method(*method).uri(format!("http://{HOST}{}", run.target)).body(()).unwrap();
        *head.headers_mut() = to_map(&framed(request, false));
        let mut connection = self.shared_connection().await?;
        let (response, stream) = connection.send_request(head, request.framing == Framing::NoBody).ok()?;
        let mut sender = Sender::Http2(stream);
        let receive = async {
            let (parts, mut body) = response.await.ok()?.into_parts();
            (seen.line, seen.headers) = (parts.status.as_str().to_owned(), to_fields(&parts.headers));
            pause_reader(run).await;
            read_stream(&mut body, seen).await
        };
        if !converse(run, upload(run, &mut sender), receive).await {
            sender.leave(*leaving);
        }
        Some(())
    }

    async fn http1(&self, run: &Run, seen: &mut Seen) -> Option<()> {
        let Exchange { protocol, method, request, response, leaving, .. } = &*run.exchange;
        let idle = self.idle.lock().unwrap().pop();
        let mut inbox = match idle {
            Some(inbox) => inbox,
            None => Inbox::new(&Arc::new(connect(&self.addr).await)),
        };
        let (mut sender, is_upgrade) = (inbox.sender(), *protocol == Protocol::Upgrade);
        let mut headers = if is_upgrade { request.headers.clone() } else { framed(request, true) };
        headers.push(field("host", HOST));
        let version = if *protocol == Protocol::Http10 { "1.0" } else { "1.1" };
        let (has_switched, has_sent) = (watch::Sender::new(!is_upgrade), AtomicBool::new(false));
        let send = async {
            sender.head(&format!("{method} {} HTTP/{version}", run.target), &headers).await?;
            has_switched.subscribe().wait_for(|it| *it).await.ok()?;
            upload(run, &mut sender).await.map(|()| has_sent.store(true, SeqCst))
        };
        let receive = async {
            while ["", "100", "103"].contains(&seen.line.as_str()) {
                seen.has_hints |= std::mem::take(&mut seen.line) == "103";
                let (mut words, headers) = inbox.head().await?;
                (seen.line, seen.headers) = (words.remove(1), headers);
            }
            if *method == "HEAD" || ["204", "304"].contains(&seen.line.as_str()) {
                seen.is_complete = true;
                return Some(());
            }
            has_switched.send_if_modified(|it| !std::mem::replace(it, *it || seen.line == "101"));
            pause_reader(run).await;
            inbox.body((seen.line == "101").then(|| response.length()), seen).await
        };
        if !converse(run, send, receive).await {
            sender.leave(*leaving);
            while *leaving == Leaving::Softly && inbox.fill().await == Some(true) {}
        } else if seen.line == "101" && seen.is_complete {
            // The application's close must arrive.
            sender.closed().await;
        } else if *protocol == Protocol::Http11
            && seen.is_complete
            && has_sent.load(SeqCst)
            && [&headers, &seen.headers].iter().all(|it| value(it, "connection") != Some("close"))
        {
            self.idle.lock().unwrap().push(inbox);
        }
        Some(())
    }
}
