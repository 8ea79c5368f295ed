//! Ends streamed responses and upgraded connections from outside their handler.

use std::any::Any;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::{Body, HttpBody as _};
use axum::http::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, UPGRADE};
use axum::http::{HeaderMap, HeaderValue, Method, Request, StatusCode, Version};
use axum::response::Response;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, ReadBuf};
use tokio::sync::oneshot;
use tokio::time::sleep;
use tonic::Code;

use super::body::{Reading, Source, WhenCut};
use super::connection::HALF_CLOSED_TIMEOUT;
use super::headers::wants_upgrade;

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
    // The response to a HEAD request declares a length, and has no body.
    let empty = response.body().is_end_stream().then_some(0);
    let declared = || response.headers().get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok();
    empty.or_else(|| response.body().size_hint().exact()).or_else(declared)
}

/// The parts of a request that decide how its client learns of a cut.
#[derive(Clone, Copy)]
pub struct Asked {
    is_get: bool,
    is_http2: bool,
}

impl Asked {
    /// Describes a request as it was received.
    pub fn new(method: &Method, version: Version) -> Asked {
        Asked { is_get: method == Method::GET, is_http2: version == Version::HTTP_2 }
    }

    fn when_cut(self, response: &HeaderMap) -> WhenCut {
        match response {
            // `EventSource` reconnects after a normal end. It can only send a GET.
            headers if self.is_get && is_events(headers) => WhenCut::End,
            headers if self.is_http2 && is_grpc(headers) => {
                WhenCut::Trailers(|| grpc_status(Code::Unknown, ENDED))
            }
            _ => WhenCut::Fail,
        }
    }
}

/// Makes a response end early. That drops its body, also if the client has stopped reading.
pub fn end_with(response: Response<Source>, asked: Asked, Ending { mut ended, gate }: Ending) -> Response {
    let when_cut = asked.when_cut(response.headers());
    response.map(|source| {
        let (pipe, (is_read, dropped)) = (source.share(), oneshot::channel::<()>());
        let cut = pipe.cutter();
        tokio::spawn(async move {
            tokio::select! {
                () = &mut ended => cut(),
                _ = dropped => {}
            }
        });
        let gate = gate.map(|gate| (gate, Direction::ToClient));
        pipe.read_once(Reading { gate, when_cut, flow: None, kept: Some(Box::new(is_read)) })
    })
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

/// Copies between the client's upgraded connection and `server`, until both have closed or the stream is ended. Once the
/// server has closed, the client has [`HALF_CLOSED_TIMEOUT`] to do so.
pub async fn relay(upgrade: Upgrade, server: impl AsyncRead + AsyncWrite + Unpin, ending: Ending) {
    let (Ending { mut ended, gate }, (is_open, closed)) = (ending, oneshot::channel::<()>());
    let copy = async move {
        let (Upgrade { client, _kept }, mut server) =
            (upgrade, Gated { server, gate, is_open: Some(is_open) });
        if let Ok(client) = client.await {
            // Either peer sees the failure as the end of its connection.
            let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut server).await;
        }
    };
    tokio::select! {
        biased;
        () = &mut ended => {}
        () = copy => {}
        () = closed.then(|_| sleep(HALF_CLOSED_TIMEOUT)) => {}
    }
}

/// A connection to a server that fails once its gate is closed.
struct Gated<Server> {
    server: Server,
    gate: Option<Gate>,
    /// Dropped after the server's last byte.
    is_open: Option<oneshot::Sender<()>>,
}

impl<Server> Gated<Server> {
    fn check(&self, direction: Direction) -> io::Result<()> {
        let passes = self.gate.as_ref().is_none_or(|gate| gate(direction));
        if passes { Ok(()) } else { Err(io::Error::other(ENDED)) }
    }
}

impl<Server: AsyncRead + Unpin> AsyncRead for Gated<Server> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        // A failure counts as a close, so that the client still gets the bytes before it.
        let _ = ready!(Pin::new(&mut self.server).poll_read(cx, buffer));
        if buffer.filled().len() == before {
            self.is_open = None;
        }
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::duplex;
    use tokio::time::timeout;

    use super::*;

    /// Closes one end of a relayed connection, and returns whether the relay ends within `limit`.
    async fn ends_within(limit: Duration, server_closes: bool) -> bool {
        let ((upgraded, mut client), (near, mut server)) = (upgrade_pipe().await.unwrap(), duplex(64));
        let (closing, other) =
            if server_closes { (&mut server, &mut client) } else { (&mut client, &mut server) };
        closing.write_all(b"bye").await.unwrap();
        closing.shutdown().await.unwrap();
        let relay =
            relay(Upgrade { client: upgraded, _kept: None }, near, Ending::at(std::future::pending()));
        let has_ended = timeout(limit, relay).await.is_ok();
        let mut received = String::new();
        other.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "bye");
        has_ended
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_server_s_close_limits_the_life_of_a_stream() {
        assert!(ends_within(Duration::from_secs(30), true).await);
        assert!(!ends_within(Duration::from_secs(3_600), false).await);
    }
}
