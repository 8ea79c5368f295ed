//! gRPC by hand: one stream on one HTTP/2 connection, or several in a [`SharedConnection`], over a socket, with nothing between that costs anything.
//!
//! A client made of the usual parts takes as much processor time for a heartbeat as the server does, and on a machine that
//! both share half of what is measured would be the client. This one writes a frame and reads a frame. It keeps to the protocol
//! (windows, settings, pings), and knows of headers only that they come: a status with which a stream ends is not read.

use std::collections::HashMap;
use std::io;
use std::time::Duration;

use tokio::net::TcpStream;

/// What a client says first, with its settings: no pushes, and a window that answers never fill.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Of our side. Larger than all that is received on a stream between two updates.
const WINDOW: u32 = 1 << 30;

/// The window that both sides begin with, of a connection and of a stream.
const FIRST_WINDOW: i64 = 65_535;

/// The largest frame that everybody takes.
const FRAME: usize = 16_384;

/// Bytes before a frame's payload, and before a message.
const FRAME_HEAD: usize = 9;
const MESSAGE_HEAD: usize = 5;

/// No answer of any server here is larger.
const LARGEST_MESSAGE: usize = 64 << 20;

/// A connection that is not there by then never will be.
const CONNECT: Duration = Duration::from_secs(20);

/// An answer that has not come by then never will.
const ANSWER: Duration = Duration::from_secs(30);

/// Kinds of frames.
mod kind {
    pub const DATA: u8 = 0;
    pub const HEADERS: u8 = 1;
    pub const RST_STREAM: u8 = 3;
    pub const SETTINGS: u8 = 4;
    pub const PING: u8 = 6;
    pub const GOAWAY: u8 = 7;
    pub const WINDOW_UPDATE: u8 = 8;
}

const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;
const INITIAL_WINDOW_SIZE: u16 = 4;

/// See the module.
pub struct GrpcStream {
    socket: TcpStream,
    authority: String,
    /// The stream that is open.
    stream: u32,
    /// What came and was not looked at yet.
    input: Vec<u8>,
    /// What belongs to a message that is not whole yet.
    message: Vec<u8>,
    output: Vec<u8>,
    /// What the other side takes now: of the connection, of the stream, and of a new stream.
    windows: (i64, i64, i64),
    /// Bytes of answers that the other side was not told were taken up.
    taken: u32,
    ended: bool,
    /// The input of each stream of a [`SharedConnection`].
    shared: Option<HashMap<u32, Inbox>>,
    /// Bytes written to the socket, and read from it.
    pub bytes: (u64, u64),
}

fn broken(why: impl Into<String>) -> io::Error {
    io::Error::other(why.into())
}

impl GrpcStream {
    /// Connects; no stream is open yet.
    ///
    /// # Errors
    /// Nobody listens there.
    pub async fn connect(addr: &str) -> io::Result<GrpcStream> {
        let connecting = tokio::time::timeout(CONNECT, TcpStream::connect(addr)).await;
        let socket = connecting.map_err(|_| broken("no connection in time"))??;
        socket.set_nodelay(true)?;
        let mut connection = GrpcStream {
            socket,
            authority: addr.to_owned(),
            stream: 0,
            input: Vec::new(),
            message: Vec::new(),
            output: PREFACE.to_vec(),
            windows: (FIRST_WINDOW, FIRST_WINDOW, FIRST_WINDOW),
            taken: 0,
            ended: false,
            shared: None,
            bytes: (0, 0),
        };
        let mut settings = vec![0, 2, 0, 0, 0, 0];
        settings.extend(INITIAL_WINDOW_SIZE.to_be_bytes());
        settings.extend(WINDOW.to_be_bytes());
        connection.frame(kind::SETTINGS, 0, 0, &settings);
        connection.frame(kind::WINDOW_UPDATE, 0, 0, &WINDOW.to_be_bytes());
        connection.flush().await?;
        Ok(connection)
    }

    /// Opens the next stream: a call of this method. One that was open is left to itself.
    pub fn call(&mut self, path: &str) {
        self.stream = if self.stream == 0 { 1 } else { self.stream + 2 };
        self.windows.1 = self.windows.2;
        self.message.clear();
        self.ended = false;
        // RFC 7541: whole entries of the static table, then names from it with values of our own, then both of our own.
        let mut block = vec![0x83, 0x86];
        let mut literal = |head: &[u8], value: &[u8]| {
            block.extend(head);
            block.push(u8::try_from(value.len()).unwrap_or(u8::MAX).min(0x7e));
            block.extend(&value[..value.len().min(0x7e)]);
        };
        literal(&[0x04], path.as_bytes());
        literal(&[0x01], self.authority.as_bytes());
        literal(&[0x0f, 0x10], b"application/grpc");
        literal(&[0x00, 2, b't', b'e'], b"trailers");
        let stream = self.stream;
        self.frame(kind::HEADERS, END_HEADERS, stream, &block);
    }

    /// Sends a message on the open stream.
    ///
    /// # Errors
    /// The connection or the stream has ended.
    pub async fn send(&mut self, message: &[u8]) -> io::Result<()> {
        self.put(message, 0).await
    }

    /// Sends a message, and that none follows.
    ///
    /// # Errors
    /// The connection or the stream has ended.
    pub async fn send_last(&mut self, message: &[u8]) -> io::Result<()> {
        self.put(message, END_STREAM).await
    }

    async fn put(&mut self, message: &[u8], flags: u8) -> io::Result<()> {
        let length = u32::try_from(message.len()).map_err(|_| broken("too large a message"))?;
        let mut whole = Vec::with_capacity(MESSAGE_HEAD + message.len());
        whole.push(0);
        whole.extend(length.to_be_bytes());
        whole.extend(message);
        let mut rest = whole.as_slice();
        while !rest.is_empty() {
            let room = usize::try_from(self.windows.0.min(self.windows.1)).unwrap_or(0).min(FRAME);
            if room == 0 {
                self.flush().await?;
                self.read().await?;
                self.control()?;
                continue;
            }
            let (part, after) = rest.split_at(room.min(rest.len()));
            let flags = if after.is_empty() { flags } else { 0 };
            let stream = self.stream;
            self.frame(kind::DATA, flags, stream, part);
            let sent = i64::try_from(part.len()).unwrap_or(i64::MAX);
            self.windows.0 -= sent;
            self.windows.1 -= sent;
            rest = after;
        }
        self.flush().await
    }

    /// The next message on the open stream, read by `take`; `None` where the stream has ended.
    ///
    /// # Errors
    /// The connection has ended, the stream was reset, or nothing came in time.
    pub async fn next<T>(&mut self, take: impl FnOnce(&[u8]) -> T) -> io::Result<Option<T>> {
        let coming = async {
            loop {
                self.control()?;
                if let Some(length) = self.whole_message()? {
                    return Ok(Some(length));
                }
                if self.ended {
                    return Ok(None);
                }
                self.flush().await?;
                self.read().await?;
            }
        };
        match tokio::time::timeout(ANSWER, coming).await {
            Err(_) => Err(broken("no answer came in time")),
            Ok(Err(error)) => Err(error),
            Ok(Ok(None)) => Ok(None),
            Ok(Ok(Some(length))) => {
                let end = MESSAGE_HEAD + length;
                let taken = take(&self.message[MESSAGE_HEAD..end]);
                self.message.drain(..end);
                Ok(Some(taken))
            }
        }
    }

    /// Answers pings for as long as nothing is said; returns when a message has begun, or the stream has ended. Dropping the
    /// future loses nothing.
    ///
    /// # Errors
    /// The connection has ended.
    pub async fn rest(&mut self) -> io::Result<()> {
        loop {
            self.control()?;
            self.flush().await?;
            if !self.message.is_empty() || self.ended {
                return Ok(());
            }
            self.read().await?;
        }
    }

    /// The length of the message at the front, where it is whole.
    fn whole_message(&self) -> io::Result<Option<usize>> {
        let Some(head) = self.message.first_chunk::<MESSAGE_HEAD>() else { return Ok(None) };
        let length = usize::try_from(u32::from_be_bytes([head[1], head[2], head[3], head[4]])).unwrap_or(0);
        if head[0] != 0 || length > LARGEST_MESSAGE {
            return Err(broken(format!("no message begins with {head:?}")));
        }
        Ok((self.message.len() >= MESSAGE_HEAD + length).then_some(length))
    }

    /// Looks at every frame that is whole.
    fn control(&mut self) -> io::Result<()> {
        let input = std::mem::take(&mut self.input);
        let mut rest = input.as_slice();
        while let Some(head) = rest.first_chunk::<FRAME_HEAD>() {
            let length = usize::try_from(u32::from_be_bytes([0, head[0], head[1], head[2]])).unwrap_or(0);
            let Some(payload) = rest.get(FRAME_HEAD..FRAME_HEAD + length) else { break };
            let stream = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
            self.take(head[3], head[4], stream, payload)?;
            rest = &rest[FRAME_HEAD + length..];
        }
        let left = input.len() - rest.len();
        self.input = input;
        self.input.drain(..left);
        Ok(())
    }

    fn take(&mut self, what: u8, flags: u8, stream: u32, payload: &[u8]) -> io::Result<()> {
        let is_ours = stream == self.stream && self.shared.is_none();
        if let Some(inbox) = self.shared.as_mut().and_then(|inboxes| inboxes.get_mut(&stream)) {
            inbox.bytes.extend(if what == kind::DATA { payload } else { &[] });
            inbox.has_ended |= what == kind::RST_STREAM || (what <= kind::HEADERS && flags & END_STREAM != 0);
        }
        match what {
            kind::DATA if flags & PADDED != 0 => return Err(broken("padding is not understood here")),
            kind::DATA => {
                if is_ours {
                    self.message.extend(payload);
                }
                self.taken += u32::try_from(payload.len()).unwrap_or(u32::MAX);
                if self.taken > WINDOW / 2 {
                    let taken = std::mem::take(&mut self.taken).to_be_bytes();
                    self.frame(kind::WINDOW_UPDATE, 0, 0, &taken);
                    self.frame(kind::WINDOW_UPDATE, 0, stream, &taken);
                }
            }
            kind::SETTINGS if flags & ACK == 0 => {
                for setting in payload.as_chunks::<6>().0 {
                    if setting[..2] == INITIAL_WINDOW_SIZE.to_be_bytes() {
                        let window =
                            i64::from(u32::from_be_bytes([setting[2], setting[3], setting[4], setting[5]]));
                        self.windows.1 += window - self.windows.2;
                        self.windows.2 = window;
                    }
                }
                self.frame(kind::SETTINGS, ACK, 0, &[]);
            }
            kind::PING if flags & ACK == 0 => self.frame(kind::PING, ACK, 0, payload),
            kind::WINDOW_UPDATE => {
                let more = payload.first_chunk::<4>().map_or(0, |more| i64::from(u32::from_be_bytes(*more)));
                if stream == 0 {
                    self.windows.0 += more;
                } else if is_ours {
                    self.windows.1 += more;
                }
            }
            kind::RST_STREAM if is_ours => return Err(broken("the stream was reset")),
            kind::GOAWAY => return Err(broken("the server goes away")),
            _ => {}
        }
        if is_ours && matches!(what, kind::DATA | kind::HEADERS) && flags & END_STREAM != 0 {
            self.ended = true;
        }
        Ok(())
    }

    fn frame(&mut self, what: u8, flags: u8, stream: u32, payload: &[u8]) {
        let length = u32::try_from(payload.len()).unwrap_or(u32::MAX).to_be_bytes();
        self.output.extend(&length[1..]);
        self.output.extend([what, flags]);
        self.output.extend(stream.to_be_bytes());
        self.output.extend(payload);
    }

    async fn flush(&mut self) -> io::Result<()> {
        while !self.output.is_empty() {
            match self.socket.try_write(&self.output) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    self.bytes.0 += u64::try_from(written).unwrap_or(0);
                    self.output.drain(..written);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.socket.writable().await?,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn read(&mut self) -> io::Result<()> {
        loop {
            self.socket.readable().await?;
            let mut buffer = [0; 4096];
            match self.socket.try_read(&mut buffer) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(read) => {
                    self.bytes.1 += u64::try_from(read).unwrap_or(0);
                    self.input.extend(&buffer[..read]);
                    return Ok(());
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
        }
    }
}

/// The received bytes of one stream.
#[derive(Default)]
struct Inbox {
    bytes: Vec<u8>,
    has_ended: bool,
}

/// A connection with several streams. Each may have one small request in flight, so no window of the server ever fills.
pub struct SharedConnection(GrpcStream);

impl SharedConnection {
    /// Connects, without opening a stream.
    ///
    /// # Errors
    /// Nothing listens at `addr`.
    pub async fn connect(addr: &str) -> io::Result<SharedConnection> {
        let connection = GrpcStream::connect(addr).await?;
        Ok(SharedConnection(GrpcStream { shared: Some(HashMap::new()), ..connection }))
    }

    /// Opens a stream, and returns its id.
    pub fn open(&mut self, path: &str) -> u32 {
        self.0.call(path);
        self.0.shared.get_or_insert_default().insert(self.0.stream, Inbox::default());
        self.0.stream
    }

    /// Cancels a stream.
    pub fn close(&mut self, stream: u32) {
        const CANCEL: u32 = 8;
        self.0.shared.get_or_insert_default().remove(&stream);
        self.0.frame(kind::RST_STREAM, 0, stream, &CANCEL.to_be_bytes());
    }

    /// Queues a message that fits into one frame.
    pub fn send(&mut self, stream: u32, message: &[u8]) {
        assert!(MESSAGE_HEAD + message.len() <= FRAME, "a message of {} bytes", message.len());
        self.0.frame(
            kind::DATA,
            0,
            stream,
            &[&[0], &(message.len() as u32).to_be_bytes()[..], message].concat(),
        );
    }

    /// Writes all that is queued, and then waits for input. Dropping the future loses nothing.
    ///
    /// # Errors
    /// The connection has ended.
    pub async fn exchange(&mut self) -> io::Result<()> {
        self.0.flush().await?;
        self.0.read().await?;
        self.0.control()
    }

    /// Returns the next message that a stream has received, if it is complete.
    ///
    /// # Errors
    /// The stream has ended.
    pub fn receive(&mut self, stream: u32) -> io::Result<Option<Vec<u8>>> {
        let Inbox { bytes, has_ended } = self.0.shared.get_or_insert_default().entry(stream).or_default();
        let length = bytes.first_chunk().map(|[_, a, b, c, d]| u32::from_be_bytes([*a, *b, *c, *d]) as usize);
        match length.map(|length| MESSAGE_HEAD + length).filter(|end| *end <= bytes.len()) {
            Some(end) => Ok(Some(bytes.drain(..end).skip(MESSAGE_HEAD).collect())),
            None if *has_ended => Err(broken("the stream has ended")),
            None => Ok(None),
        }
    }
}

/// A client of a server.
pub trait Caller: Send + 'static {
    /// Says something and waits for the answer. An error ends the client.
    fn call(&mut self) -> impl Future<Output = Result<(), String>> + Send;

    /// Answers what the server asks for, for as long as the client has nothing to say. Dropping the future loses nothing.
    fn rest(&mut self) -> impl Future<Output = Result<(), String>> + Send;

    /// Bytes that it has sent and received.
    fn bytes(&self) -> (u64, u64);
}
