//! Ends streamed responses and upgraded connections from outside their handler.

use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::{Body, Bytes, HttpBody};
use axum::http::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, UPGRADE};
use axum::http::{Request, StatusCode};
use axum::response::Response;
use futures_util::future::BoxFuture;
use hyper::body::Frame;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream};

/// Capacity of the pipe to the handler of an upgraded connection, in each direction.
const PIPE_BYTES: usize = 64 << 10;

/// Makes a response of unknown length end when the future from `ended` resolves.
pub(super) fn end_with(response: Response, ended: impl FnOnce() -> BoxFuture<'static, ()>) -> Response {
    if response.body().size_hint().exact().is_some() || response.headers().contains_key(CONTENT_LENGTH) {
        return response;
    }
    let content_type = response.headers().get(CONTENT_TYPE);
    let is_events = content_type.is_some_and(|it| it.as_bytes().starts_with(b"text/event-stream"));
    response.map(|body| Body::new(EndingBody { body, ended: Some(ended()), is_events }))
}

struct EndingBody {
    body: Body,
    /// `None` once it has resolved.
    ended: Option<BoxFuture<'static, ()>>,
    /// Server-sent events may end anywhere. Any other body ends with an error, so that it does not seem complete.
    is_events: bool,
}

impl HttpBody for EndingBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        self.ended.take_if(|ended| ended.as_mut().poll(cx).is_ready());
        match (&self.ended, self.is_events) {
            (Some(_), _) => Pin::new(&mut self.body).poll_frame(cx),
            (None, true) => Poll::Ready(None),
            (None, false) => Poll::Ready(Some(Err(axum::Error::new("the key has another owner")))),
        }
    }
}

/// Copies between the client's upgraded connection and `server`, until both have closed or `ended` resolves.
pub(super) async fn relay(
    client: OnUpgrade,
    mut server: impl AsyncRead + AsyncWrite + Unpin,
    ended: BoxFuture<'static, ()>,
) {
    let copy = async {
        if let Ok(client) = client.await {
            // Either peer sees the failure as the end of its connection.
            let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut server).await;
        }
    };
    tokio::select! {
        () = copy => {}
        () = ended => {}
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
