//! The application of a crowd. It speaks HTTP/1.1, and the end of a path selects its response.

use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, copy, sink};
use tokio::net::{TcpListener, TcpStream};

use crate::websocket::read_head;

static FILLER: [u8; 1 << 15] = [b'x'; 1 << 15];

/// Time after which a slow request is answered.
const SLOW: Duration = Duration::from_secs(12);

/// Time after which the body of a request with the segment `late` is read.
const LATE: Duration = Duration::from_secs(4);

pub(super) async fn serve(listener: TcpListener) {
    while let Ok((socket, _)) = listener.accept().await {
        tokio::spawn(async move {
            let mut socket = BufReader::new(socket);
            while socket.get_ref().set_nodelay(true).is_ok() && respond(&mut socket).await.is_some() {}
        });
    }
}

/// Reads the body after `head`, and returns its length.
pub(super) async fn skip_body(socket: &mut BufReader<TcpStream>, head: &str) -> Option<u64> {
    let skip = async |socket: &mut BufReader<TcpStream>, length| {
        copy(&mut socket.take(length), &mut sink()).await.ok().filter(|read| *read == length)
    };
    if !head.contains("transfer-encoding: chunked") {
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        return skip(socket, length.unwrap_or(0)).await;
    }
    let mut total = 0;
    loop {
        let mut line = String::new();
        socket.read_line(&mut line).await.ok()?;
        match skip(socket, u64::from_str_radix(line.trim(), 16).ok()? + 2).await? - 2 {
            0 => return Some(total),
            length => total += length,
        }
    }
}

/// Responds with as many bytes as the path's last segment says, and in chunks if that begins with `chunks-`.
async fn respond(socket: &mut BufReader<TcpStream>) -> Option<()> {
    let head = read_head(socket).await.ok()?;
    if head.contains("/late/") {
        tokio::time::sleep(LATE).await;
    }
    let received = skip_body(socket, &head).await?;
    let action = head.split(' ').nth(1)?.rsplit('/').next()?;
    if action == "slow" {
        tokio::select! {
            () = tokio::time::sleep(SLOW) => {}
            _ = socket.fill_buf() => return None,
        }
    }
    let (mut left, has_chunks) =
        (action.trim_start_matches("chunks-").parse().unwrap_or(0), action.starts_with("chunks-"));
    let framing =
        if has_chunks { "transfer-encoding: chunked".to_owned() } else { format!("content-length: {left}") };
    socket
        .write_all(format!("HTTP/1.1 200 OK\r\nx-received: {received}\r\n{framing}\r\n\r\n").as_bytes())
        .await
        .ok()?;
    loop {
        let part = &FILLER[..FILLER.len().min(left)];
        left -= part.len();
        match has_chunks {
            true => socket
                .write_all(&[format!("{:x}\r\n", part.len()).as_bytes(), part, b"\r\n"].concat())
                .await
                .ok()?,
            false => socket.write_all(part).await.ok()?,
        }
        if part.is_empty() {
            return Some(());
        }
    }
}
