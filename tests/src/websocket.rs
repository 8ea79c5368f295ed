//! The WebSocket client of the tests. It supports text messages of up to 125 bytes.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

/// The key of every handshake, from the example in RFC 6455.
const KEY: &str = "dGhlIHNhbXBsZSBub25jZQ==";

/// The response of a server to [`KEY`].
pub const ACCEPTED: &str = "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
                            sec-websocket-accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n";

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

/// One end of a connection.
pub struct WebSocket {
    socket: BufReader<TcpStream>,
    is_client: bool,
}

/// Reads the head of an HTTP message.
///
/// # Errors
/// The connection ended first.
pub async fn read_head(socket: &mut BufReader<TcpStream>) -> Result<String, String> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(socket.read_u8().await.map_err(|error| error.to_string())?);
    }
    Ok(String::from_utf8_lossy(&head).into_owned())
}

/// Connects, and sends a request's head. `rest` has further header lines.
///
/// # Errors
/// The connection failed.
pub async fn send_head(addr: &str, request: &str, rest: &str) -> Result<BufReader<TcpStream>, String> {
    let send = async {
        let mut socket = TcpStream::connect(addr).await?;
        socket.set_nodelay(true)?;
        socket.write_all(format!("{request} HTTP/1.1\r\nhost: {addr}\r\n{rest}\r\n").as_bytes()).await?;
        std::io::Result::Ok(BufReader::with_capacity(512, socket))
    };
    send.await.map_err(|error| error.to_string())
}

impl WebSocket {
    /// Opens a connection.
    ///
    /// # Errors
    /// The head of any response but 101, or the reason why there was none.
    pub async fn connect(addr: &str, path: &str) -> Result<WebSocket, String> {
        let lines = format!(
            "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\nsec-websocket-key: {KEY}\r\n"
        );
        let mut socket = send_head(addr, &format!("GET {path}"), &lines).await?;
        let head = tokio::time::timeout(HANDSHAKE_TIMEOUT, read_head(&mut socket)).await;
        match head.map_err(|_| "no response".to_owned())?? {
            head if head.starts_with("HTTP/1.1 101") => Ok(WebSocket { socket, is_client: true }),
            head => Err(head),
        }
    }

    /// Returns the server's end of a connection that has sent [`ACCEPTED`].
    pub fn accepted(socket: BufReader<TcpStream>) -> WebSocket {
        WebSocket { socket, is_client: false }
    }

    /// Sends a message. Returns `None` if the connection has ended.
    pub async fn send(&mut self, text: &str) -> Option<()> {
        let length = u8::try_from(text.len()).ok().filter(|length| *length < 126).expect("a short message");
        // A client must mask its messages. A mask of zeros changes nothing.
        let head: &[u8] = if self.is_client { &[0x81, 0x80 | length, 0, 0, 0, 0] } else { &[0x81, length] };
        self.socket.write_all(&[head, text.as_bytes()].concat()).await.ok()
    }

    /// Waits for a message. Returns `None` if the connection has ended.
    pub async fn receive(&mut self) -> Option<String> {
        let mut head = [0; 6];
        self.socket.read_exact(&mut head[..if self.is_client { 2 } else { 6 }]).await.ok()?;
        let mut text = vec![0; usize::from(head[1] & 0x7f)];
        self.socket.read_exact(&mut text).await.ok()?;
        String::from_utf8(text).ok()
    }

    /// Sends a message, and waits for one.
    pub async fn exchange(&mut self, text: &str) -> Option<String> {
        self.send(text).await?;
        self.receive().await
    }
}
