//! A mock in front of an S3 server, on the loopback address. A rule answers some requests, and the server gets the others.

use std::sync::Arc;

use metasrv_tls::ServerTls;
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::ports::free_port;

/// The head of a request.
pub struct Head(String);

impl Head {
    /// Returns the method.
    pub fn method(&self) -> &str {
        self.0.split(' ').next().unwrap_or_default()
    }

    /// Returns the path with the query.
    pub fn target(&self) -> &str {
        self.0.split(' ').nth(1).unwrap_or_default()
    }

    /// Returns the value of a header.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.0
            .lines()
            .filter_map(|line| line.split_once(':'))
            .find(|(it, _)| it.eq_ignore_ascii_case(name))
            .map(|(_, it)| it.trim())
    }
}

/// What happens to a request.
pub enum Answer {
    /// The server gets it.
    Forward,
    /// The gateway responds with this status and body.
    Respond(u16, String),
    /// The server gets it, and its response is never sent.
    Swallow,
    /// The server never gets it, and no response is sent.
    Drop,
}

impl Answer {
    /// Returns an S3 error.
    pub fn error(status: u16, code: &str) -> Answer {
        Answer::Respond(status, format!("<Error><Code>{code}</Code></Error>"))
    }
}

type Rule = Arc<dyn Fn(&Head) -> Answer + Send + Sync>;

/// A running gateway. It stops on drop.
pub struct Gateway {
    /// The gateway's URL.
    pub endpoint: String,
    _task: JoinSet<()>,
}

impl Gateway {
    /// Starts a gateway for `server`, which is `host:port`.
    pub async fn start(
        server: String,
        tls: Option<ServerTls>,
        rule: impl Fn(&Head) -> Answer + Send + Sync + 'static,
    ) -> Gateway {
        let (port, rule): (u16, Rule) = (free_port(), Arc::new(rule));
        let endpoint = format!("{}://127.0.0.1:{port}", if tls.is_some() { "https" } else { "http" });
        let listener = TcpListener::bind(("127.0.0.1", port)).await.expect("a free port");
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                let (server, tls, rule) = (server.clone(), tls.clone(), Arc::clone(&rule));
                connections.spawn(async move {
                    match tls {
                        Some(tls) => serve(tls.accept(client).await?.0, &server, rule).await,
                        None => serve(client, &server, rule).await,
                    }
                });
                while connections.try_join_next().is_some() {}
            }
        });
        Gateway { endpoint, _task: task }
    }
}

/// Serves one request, and closes the connection.
async fn serve(client: impl AsyncRead + AsyncWrite + Unpin, server: &str, rule: Rule) -> std::io::Result<()> {
    let (mut client, mut head) = (BufReader::new(client), String::new());
    while client.read_line(&mut head).await? > 2 {}
    let head = Head(head.trim_end().to_owned());
    let mut body = vec![0; head.header("content-length").and_then(|length| length.parse().ok()).unwrap_or(0)];
    client.read_exact(&mut body).await?;
    match rule(&head) {
        Answer::Respond(status, body) => {
            let response = format!(
                "HTTP/1.1 {status} Mock\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            );
            client.write_all(response.as_bytes()).await?;
        }
        Answer::Drop => _ = client.read_u8().await?,
        answer => {
            let mut server = TcpStream::connect(server).await?;
            server.write_all(&[head.0.as_bytes(), b"\r\nconnection: close\r\n\r\n", &body].concat()).await?;
            if matches!(answer, Answer::Swallow) {
                std::future::pending::<()>().await;
            }
            tokio::io::copy(&mut server, &mut client).await?;
        }
    }
    client.shutdown().await
}
