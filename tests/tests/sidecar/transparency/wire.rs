//! Sends and receives single frames of HTTP/1 and HTTP/2. hyper would avoid some shapes that other programs send.

use std::future::poll_fn;
use std::io::ErrorKind;
use std::net::Shutdown;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use hyper::http::{HeaderMap, HeaderName};
use socket2::SockRef;
use tokio::net::TcpStream;

use super::exchange::{Fields, Framing, Leaving, Message, abridged, value};

/// What one end has received of a message.
#[derive(Clone, Default)]
pub struct Seen {
    /// The method and the target, or the status. It is empty if no head has arrived.
    pub line: String,
    pub headers: Fields,
    pub body: Vec<Bytes>,
    pub trailers: Fields,
    /// Whether status 103 has preceded the head.
    pub has_hints: bool,
    pub is_complete: bool,
    /// Counts the bytes of the body as they arrive. Both ends of an exchange share it.
    pub moved: Arc<AtomicUsize>,
}

impl Seen {
    fn receive(&mut self, part: Bytes) {
        self.moved.fetch_add(part.len(), Relaxed);
        self.body.push(part);
    }
}

impl std::fmt::Debug for Seen {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Seen { line, headers, body, trailers, is_complete, .. } = self;
        let body = body.concat();
        let text = std::str::from_utf8(&body).unwrap_or_default();
        let (headers, length) = (abridged(headers), body.len());
        write!(f, "{line:?} {headers}, {length} bytes {text:.200?}, {trailers:?}, complete: {is_complete}")
    }
}

pub fn to_map(fields: &Fields) -> HeaderMap {
    fields.iter().map(|(name, value)| (name.parse::<HeaderName>().unwrap(), value.parse().unwrap())).collect()
}

pub fn to_fields(map: &HeaderMap) -> Fields {
    map.iter().map(|(name, value)| (name.to_string(), value.to_str().unwrap().to_owned())).collect()
}

fn to_lines(fields: &Fields) -> String {
    fields.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect::<String>() + "\r\n"
}

/// Returns a message's headers, together with those of its framing.
pub fn framed(message: &Message, is_chunked: bool) -> Fields {
    let mut headers = message.headers.clone();
    match message.framing {
        Framing::Length => headers.push(("content-length".to_owned(), message.length().to_string())),
        Framing::Chunks if is_chunked => headers.push(("transfer-encoding".to_owned(), "chunked".to_owned())),
        _ => {}
    }
    headers
}

async fn write(socket: &TcpStream, mut bytes: &[u8]) -> Option<()> {
    while !bytes.is_empty() {
        socket.writable().await.ok()?;
        match socket.try_write(bytes) {
            Ok(written) => bytes = &bytes[written..],
            Err(error) => (error.kind() == ErrorKind::WouldBlock).then_some(())?,
        }
    }
    Some(())
}

/// The sending half of an exchange.
pub enum Sender {
    Http1 { socket: Arc<TcpStream>, is_chunked: bool },
    Unanswered(SendResponse<Bytes>),
    Http2(SendStream<Bytes>),
}

impl Sender {
    /// Sends a head in HTTP/1.
    pub async fn head(&mut self, line: &str, headers: &Fields) -> Option<()> {
        let Sender::Http1 { socket, is_chunked } = self else { panic!("not HTTP/1") };
        *is_chunked = value(headers, "transfer-encoding").is_some();
        write(socket, format!("{line}\r\n{}", to_lines(headers)).as_bytes()).await
    }

    /// Sends the body of a message. After the first part, it awaits `midway`.
    pub async fn body(
        &mut self,
        message: &Message,
        midway: impl AsyncFnOnce(&mut Sender) -> Option<()>,
    ) -> Option<()> {
        if message.framing == Framing::NoBody {
            return Some(());
        }
        let ends_with_data =
            message.trailers.is_empty() && !message.has_empty_frame && !message.parts.is_empty();
        let mut midway = Some(midway);
        for (index, part) in message.parts.iter().enumerate() {
            match self {
                Sender::Http1 { socket, is_chunked: true } => {
                    write(socket, &[format!("{:x}\r\n", part.len()).as_bytes(), part, b"\r\n"].concat())
                        .await?
                }
                Sender::Http1 { socket, .. } => write(socket, part).await?,
                Sender::Http2(stream) => {
                    stream.send_data(part.clone(), ends_with_data && index + 1 == message.parts.len()).ok()?
                }
                Sender::Unanswered(_) => panic!("a body without a head"),
            }
            if let Some(midway) = midway.take() {
                midway(self).await?;
            }
        }
        match self {
            Sender::Http1 { socket, is_chunked: true } => {
                write(socket, format!("0\r\n{}", to_lines(&message.trailers)).as_bytes()).await
            }
            Sender::Http2(stream) if !message.trailers.is_empty() => {
                stream.send_trailers(to_map(&message.trailers)).ok()
            }
            Sender::Http2(stream) if !ends_with_data => stream.send_data(Bytes::new(), true).ok(),
            _ => Some(()),
        }
    }

    /// Resolves when the other end has closed the connection, or reset the stream.
    pub async fn closed(&mut self) {
        match self {
            Sender::Http1 { socket, .. } => while Inbox::new(socket).fill().await == Some(true) {},
            Sender::Unanswered(stream) => drop(poll_fn(|cx| stream.poll_reset(cx)).await),
            Sender::Http2(stream) => drop(poll_fn(|cx| stream.poll_reset(cx)).await),
        }
    }

    /// Leaves the exchange. In HTTP/1, the caller must then drop the connection.
    pub fn leave(&mut self, leaving: Leaving) {
        let reason = [Reason::CANCEL, Reason::INTERNAL_ERROR, Reason::NO_ERROR][leaving as usize];
        match (self, leaving) {
            (Sender::Http1 { socket, .. }, Leaving::Reset) => {
                SockRef::from(&**socket).set_linger(Some(Duration::ZERO)).unwrap()
            }
            (Sender::Http1 { socket, .. }, Leaving::Softly) => {
                drop(SockRef::from(&**socket).shutdown(Shutdown::Write))
            }
            (Sender::Http1 { .. }, Leaving::Close) => {}
            (Sender::Unanswered(stream), _) => stream.send_reset(reason),
            (Sender::Http2(stream), _) => stream.send_reset(reason),
        }
    }
}

/// The receiving half of an HTTP/1 connection.
pub struct Inbox {
    pub socket: Arc<TcpStream>,
    buffer: BytesMut,
}

impl Inbox {
    pub fn new(socket: &Arc<TcpStream>) -> Inbox {
        Inbox { socket: Arc::clone(socket), buffer: BytesMut::new() }
    }

    pub fn sender(&self) -> Sender {
        Sender::Http1 { socket: Arc::clone(&self.socket), is_chunked: false }
    }

    /// Reads more. Returns false after a close, and `None` after a reset.
    pub async fn fill(&mut self) -> Option<bool> {
        self.buffer.reserve(32 << 10);
        loop {
            self.socket.readable().await.ok()?;
            match self.socket.try_read_buf(&mut self.buffer) {
                Ok(read) => return Some(read > 0),
                Err(error) => (error.kind() == ErrorKind::WouldBlock).then_some(())?,
            }
        }
    }

    async fn line(&mut self) -> Option<String> {
        loop {
            let mut line = Vec::new();
            if std::io::BufRead::read_until(&mut &self.buffer[..], b'\n', &mut line).is_ok()
                && line.ends_with(b"\n")
            {
                drop(self.buffer.split_to(line.len()));
                return Some(String::from_utf8_lossy(line.trim_ascii()).into_owned());
            }
            self.fill().await?.then_some(())?;
        }
    }

    async fn fields(&mut self) -> Option<Fields> {
        let mut fields = Vec::new();
        while let Some((name, value)) = self.line().await?.split_once(':') {
            fields.push((name.to_ascii_lowercase(), value.trim_ascii().to_owned()));
        }
        Some(fields)
    }

    /// Returns the words of the first line, and the headers.
    pub async fn head(&mut self) -> Option<(Vec<String>, Fields)> {
        Some((self.line().await?.split(' ').map(str::to_owned).collect(), self.fields().await?))
    }

    async fn bytes(&mut self, mut length: usize, seen: &mut Seen) -> Option<()> {
        loop {
            let part = self.buffer.split_to(length.min(self.buffer.len())).freeze();
            length -= part.len();
            seen.receive(part);
            if length == 0 {
                return Some(());
            }
            self.fill().await?.then_some(())?;
        }
    }

    /// Reads a body. `length` applies if the headers declare none, and `None` means until the connection closes.
    pub async fn body(&mut self, length: Option<usize>, seen: &mut Seen) -> Option<()> {
        if value(&seen.headers, "transfer-encoding").is_some() {
            while let length @ 1.. = usize::from_str_radix(&self.line().await?, 16).unwrap() {
                self.bytes(length, seen).await?;
                self.line().await?;
            }
            seen.trailers = self.fields().await?;
        } else if let Some(length) =
            value(&seen.headers, "content-length").map(|it| it.parse().unwrap()).or(length)
        {
            self.bytes(length, seen).await?;
        } else {
            seen.receive(self.buffer.split().freeze());
            while self.fill().await? {
                seen.receive(self.buffer.split().freeze());
            }
        }
        seen.is_complete = true;
        Some(())
    }
}

/// Reads a body in HTTP/2.
pub async fn read_stream(stream: &mut RecvStream, seen: &mut Seen) -> Option<()> {
    while let Some(part) = stream.data().await.transpose().ok()? {
        let _ = stream.flow_control().release_capacity(part.len());
        seen.receive(part);
    }
    seen.trailers = stream.trailers().await.ok()?.as_ref().map(to_fields).unwrap_or_default();
    seen.is_complete = true;
    Some(())
}
