//! The kinds of [`Crowd`], and the [`Conversation`] of a well-behaved client.

use std::future::pending;
use std::time::Duration;

use tokio::io::{AsyncWriteExt as _, BufReader};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::application::skip_body;
use crate::websocket::read_head;

static FILLER: [u8; 1_700_000] = [b'x'; 1_700_000];

/// The sizes of the responses that nobody reads.
const UNREAD: [&str; 4] = ["1500000", "5000000", "400000", "chunks-1000000000"];

/// Many clients of one kind. Each has its own key and connection, unless its kind says otherwise.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Crowd {
    /// Each requests a large response, and reads nothing.
    StopsReading,
    /// The same on one HTTP/2 connection, whose window is one byte. Some responses are small.
    StopsReadingHttp2,
    /// Each sends a part of its body, and then a byte every 3 s.
    UploadsSlowly,
    /// Each sends nothing, half a head, or one request.
    Idles,
    /// Each sends a slow request for the same key.
    WaitsForOneKey,
}

impl Crowd {
    /// Starts `count` clients, which leave when the result is dropped.
    pub fn gather(self, addr: &str, count: usize) -> JoinSet<Option<()>> {
        let connections = if self == Crowd::StopsReadingHttp2 { 1 } else { count };
        (0..connections).map(|index| self.play(addr.to_owned(), index, count)).collect()
    }

    async fn play(self, addr: String, index: usize, count: usize) -> Option<()> {
        let socket = TcpSocket::new_v4().expect("a descriptor; raise `ulimit -n`");
        // This bounds the kernel's memory for the whole crowd.
        socket.set_recv_buffer_size(8 << 10).and(socket.set_send_buffer_size(32 << 10)).ok()?;
        let mut socket = BufReader::with_capacity(512, socket.connect(addr.parse().ok()?).await.ok()?);
        let head =
            |line: &str, rest: &str| format!("{line} HTTP/1.1\r\nhost: crowd\r\n{rest}\r\n").into_bytes();
        let bytes = match (self, index % 3) {
            (Crowd::StopsReading, _) => {
                head(&format!("GET /k/reader-{index}/{}", UNREAD[index % UNREAD.len()]), "")
            }
            (Crowd::StopsReadingHttp2, _) => http2_requests(count),
            (Crowd::UploadsSlowly, _) => {
                let (length, sent) =
                    [(1_900_000, FILLER.len()), (1_000, 1), (5_000_000, 100_000), (100_000, 50_000)]
                        [index % 4];
                let head =
                    head(&format!("PUT /k/writer-{index}/0"), &format!("content-length: {length}\r\n"));
                socket.write_all(&head).await.and(socket.write_all(&FILLER[..sent]).await).ok()?;
                loop {
                    sleep(Duration::from_secs(3)).await;
                    socket.write_all(b"x").await.ok()?;
                }
            }
            (Crowd::Idles, 0) => Vec::new(),
            (Crowd::Idles, 1) => b"GET /k/".to_vec(),
            (Crowd::Idles, _) => head(&format!("GET /k/idler-{index}/1"), ""),
            (Crowd::WaitsForOneKey, _) => head("GET /k/busy/slow", ""),
        };
        socket.write_all(&bytes).await.ok()?;
        pending().await
    }
}

/// Returns the start of an HTTP/2 connection with a window of one byte, and `count` requests.
fn http2_requests(count: usize) -> Vec<u8> {
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\x06\x04\0\0\0\0\0\0\x04\0\0\0\x01".to_vec();
    for index in 0..count {
        let path = format!("/k/stream-{index}/{}", ["200000", "9000", "5000000"][index % 3]);
        // GET, http, the authority `a`, and the path.
        let block = [b"\x82\x86\x01\x01a\x04", &[path.len() as u8][..], path.as_bytes()].concat();
        bytes.extend(
            [&[0, 0, block.len() as u8, 1, 5], &(2 * index as u32 + 1).to_be_bytes()[..], &block].concat(),
        );
    }
    bytes
}

/// A client that uses one key over one connection, with bodies of several sizes.
pub struct Conversation {
    addr: String,
    key: String,
    socket: Option<BufReader<TcpStream>>,
}

impl Conversation {
    /// Returns a client that connects at its first turn, and after each failure.
    pub fn new(addr: &str, key: &str) -> Conversation {
        Conversation { addr: addr.to_owned(), key: key.to_owned(), socket: None }
    }

    /// Sends a request, and checks both bodies.
    ///
    /// # Errors
    /// The response, or the failure of the connection.
    pub async fn take_turn(&mut self, turn: usize) -> Result<(), String> {
        let (sent, form, wanted) = match turn % 8 {
            2 => (0, "", 100_000),
            4 => (100_000, "", 10),
            6 => (0, "chunks-", 50_000),
            turn => (turn % 2 * 500, "", 500),
        };
        self.exchange(sent, form, wanted).await
    }

    /// Uploads 32 MB. With `is_read_late`, the application computes for a while before it reads them.
    ///
    /// # Errors
    /// The response, or the failure of the connection.
    pub async fn upload(&mut self, is_read_late: bool) -> Result<(), String> {
        self.exchange(32_000_000, if is_read_late { "late/" } else { "" }, 10).await
    }

    async fn exchange(&mut self, sent: usize, form: &str, wanted: u64) -> Result<(), String> {
        let mut socket = match self.socket.take() {
            Some(socket) => socket,
            None => BufReader::new(TcpStream::connect(&self.addr).await.map_err(|error| error.to_string())?),
        };
        let line = format!("{} /k/{}/{form}{wanted}", if sent > 0 { "PUT" } else { "GET" }, self.key);
        let head = format!("{line} HTTP/1.1\r\nhost: crowd\r\ncontent-length: {sent}\r\n\r\n");
        // Allocating a whole upload would block the thread that the other clients and the application share.
        let part = vec![b'x'; sent.min(1 << 16)];
        socket.write_all(&[head.as_bytes(), &part].concat()).await.map_err(|error| error.to_string())?;
        let mut left = sent - part.len();
        while left > 0 {
            let length = left.min(part.len());
            socket.write_all(&part[..length]).await.map_err(|error| error.to_string())?;
            left -= length;
        }
        let head = read_head(&mut socket).await?;
        let length = skip_body(&mut socket, &head).await;
        if !head.starts_with("HTTP/1.1 200")
            || !head.contains(&format!("x-received: {sent}\r"))
            || length != Some(wanted)
        {
            return Err(format!("{line}: {length:?} bytes after {head:?}"));
        }
        self.socket = Some(socket);
        Ok(())
    }
}
