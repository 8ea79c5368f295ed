//! Ends streamed responses and upgraded connections from outside their handler.

use std::any::Any;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};

use axum::body::{Body, Bytes, HttpBody};
use axum::http::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, UPGRADE};
use axum::http::{HeaderMap, HeaderValue, Request, StatusCode};
use axum::response::Response;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use hyper::body::Frame;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, ReadBuf};
use tokio::sync::oneshot;
use tonic::Code;

use super::headers::wants_upgrade;
use crate::mutex::lock;

/// Capacity of the pipe to the handler of an upgraded connection, in each direction.
const PIPE_BYTES: usize = 64 << 10;

/// The error with which a stream ends.
pub const ENDED: &str = "the stream has ended, because its key may have another owner";

/// The receiver of a chunk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// From the client to the server.
    ToServer,
    /// From the server to the client.
    ToClient,
}

/// Returns whether a chunk may pass now.
pub type Gate = Arc<dyn Fn(Direction) -> bool + Send + Sync>;

/// The conditions under which a stream ends early.
pub struct Ending {
    /// Resolves when the stream must end. It is dropped once the server's side is closed.
    pub ended: BoxFuture<'static, ()>,
    /// After a pause of the process, a socket can wake before `ended`. A closed gate ends the stream too.
    pub gate: Option<Gate>,
}

impl Ending {
    /// Returns an ending without a gate.
    pub fn at(ended: impl Future<Output = ()> + Send + 'static) -> Ending {
        Ending { ended: ended.boxed(), gate: None }
    }
}

fn passes(gate: Option<&Gate>, direction: Direction) -> bool {
    gate.is_none_or(|gate| gate(direction))
}

fn has_type(headers: &HeaderMap, prefix: &str) -> bool {
    let start = headers.get(CONTENT_TYPE).and_then(|value| value.as_bytes().get(..prefix.len()));
    start.is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
}

/// Returns whether a message carries server-sent events.
pub fn is_events(headers: &HeaderMap) -> bool {
    has_type(headers, "text/event-stream")
}

/// Returns whether a message belongs to a gRPC call.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    has_type(headers, "application/grpc") && !has_type(headers, "application/grpc-web")
}

/// Returns the fields that end a gRPC call with this status.
pub fn grpc_status(code: Code, message: &str) -> HeaderMap {
    let mut fields = HeaderMap::new();
    if tonic::Status::new(code, message).add_header(&mut fields).is_err() {
        fields.insert("grpc-status", HeaderValue::from(code as i32));
    }
    fields
}

/// Returns the length of a response's body, if it is known in advance.
pub fn declared_length(response: &Response) -> Option<u64> {
    let declared = || response.headers().get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok();
    response.body().size_hint().exact().or_else(declared)
}

/// Makes a response end early. That drops its body, also if the client has stopped reading.
pub fn end_with(response: Response, Ending { mut ended, gate }: Ending) -> Response {
    // Server-sent events may end anywhere. No other body must seem complete.
    let last = match response.headers() {
        headers if is_events(headers) => None,
        headers if is_grpc(headers) => Some(Ok(Frame::trailers(grpc_status(Code::Unknown, ENDED)))),
        _ => Some(Err(axum::Error::new(ENDED))),
    };
    response.map(|body| {
        let source = Arc::new(Mutex::new(Source { body: Some(body), reader: None }));
        let (shared, (is_read, dropped)) = (Arc::clone(&source), oneshot::channel::<()>());
        tokio::spawn(async move {
            tokio::select! {
                () = &mut ended => {}
                _ = dropped => {}
            }
            let Source { reader, .. } = std::mem::take(&mut *lock(&shared));
            reader.into_iter().for_each(Waker::wake);
        });
        Body::new(EndingBody { source, gate, last, _is_read: is_read })
    })
}

#[derive(Default)]
struct Source {
    /// `None` once the stream was ended.
    body: Option<Body>,
    reader: Option<Waker>,
}

struct EndingBody {
    source: Arc<Mutex<Source>>,
    gate: Option<Gate>,
    /// The last item of a stream that is ended early.
    last: Option<Result<Frame<Bytes>, axum::Error>>,
    _is_read: oneshot::Sender<()>,
}

impl HttpBody for EndingBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let EndingBody { source, gate, last, .. } = self.get_mut();
        let mut source = lock(source);
        source.reader = Some(cx.waker().clone());
        if let Some(body) = &mut source.body {
            match ready!(Pin::new(body).poll_frame(cx)) {
                Some(Ok(_)) if !passes(gate.as_ref(), Direction::ToClient) => source.body = None,
                frame => return Poll::Ready(frame),
            }
        }
        Poll::Ready(last.take())
    }
}

/// A request extension whose value lives as long as the request's upgraded connection.
#[derive(Clone)]
#[allow(dead_code)] // The value is only dropped.
pub struct Kept(pub Arc<dyn Any + Send + Sync>);

/// The connection of a client that asks for another protocol, such as WebSocket.
pub struct Upgrade {
    client: OnUpgrade,
    _kept: Option<Kept>,
}

impl Upgrade {
    /// Takes the client's connection out of a request, if that asks for an upgrade.
    pub fn take(request: &mut Request<Body>) -> Option<Upgrade> {
        let client = wants_upgrade(request.headers()).then(|| request.extensions_mut().remove())??;
        Some(Upgrade { client, _kept: request.extensions_mut().remove() })
    }
}

/// Copies between the client's upgraded connection and `server`, until both have closed or the stream is ended.
pub async fn relay(upgrade: Upgrade, server: impl AsyncRead + AsyncWrite + Unpin, ending: Ending) {
    let Ending { mut ended, gate } = ending;
    let copy = async move {
        let (Upgrade { client, _kept }, mut server) = (upgrade, Gated { server, gate });
        if let Ok(client) = client.await {
            // Either peer sees the failure as the end of its connection.
            let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut server).await;
        }
    };
    tokio::select! {
        biased;
        () = &mut ended => {}
        () = copy => {}
    }
}

/// A connection to a server that fails once its gate is closed.
struct Gated<Server> {
    server: Server,
    gate: Option<Gate>,
}

impl<Server> Gated<Server> {
    fn check(&self, direction: Direction) -> io::Result<()> {
        if passes(self.gate.as_ref(), direction) { Ok(()) } else { Err(io::Error::other(ENDED)) }
    }
}

impl<Server: AsyncRead + Unpin> AsyncRead for Gated<Server> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.server).poll_read(cx, buffer))?;
        Poll::Ready(self.check(Direction::ToClient).inspect_err(|_| buffer.set_filled(before)))
    }
}

impl<Server: AsyncWrite + Unpin> AsyncWrite for Gated<Server> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.check(Direction::ToServer)?;
        Pin::new(&mut self.server).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.server).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.server).poll_shutdown(cx)
    }
}

/// Returns the two ends of an in-memory pipe. The first has the type through which a handler gets an upgraded
/// connection. hyper creates that type only in an upgrade, so one is performed over the pipe.
pub(super) async fn upgrade_pipe() -> Result<(OnUpgrade, DuplexStream), String> {
    let (near, mut far) = tokio::io::duplex(PIPE_BYTES);
    let upgrade = async {
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(near)).await?;
        tokio::spawn(connection.with_upgrades());
        let request = Request::get("/").header(CONNECTION, "upgrade").header(UPGRADE, "pipe");
        let response = sender.send_request(request.body(Body::empty())?);
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(far.read_u8().await?);
        }
        far.write_all(format!("HTTP/1.1 {}\r\n\r\n", StatusCode::SWITCHING_PROTOCOLS).as_bytes()).await?;
        Ok::<_, axum::BoxError>(hyper::upgrade::on(response.await?))
    };
    let near = upgrade.await.map_err(|error| format!("could not prepare the upgrade: {error}"))?;
    Ok((near, far))
}
