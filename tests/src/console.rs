//! The web console as a script meets it: requests, server-sent events, and `metactl console`.

use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use metasrv_tls::ClientTls;
use metasrv_tls::dial::Connection;
use serde_json::Value;
use tokio::net::TcpStream;

use crate::binaries::binary;
use crate::cluster::Cluster;
use crate::process::Process;
use crate::wait::{eventually, within};

/// What takes seconds has failed after so long, also on a loaded machine.
pub const LONG: Duration = Duration::from_secs(50);

/// An HTTP server on this machine, and the headers that it is sent.
#[derive(Clone)]
pub struct Http {
    addr: String,
    headers: hyper::HeaderMap,
    tls: Option<ClientTls>,
}

impl Http {
    /// At `127.0.0.1:PORT`, with the headers that the page sends.
    pub fn at(addr: &str) -> Http {
        let bare = Http { addr: addr.to_owned(), headers: hyper::HeaderMap::new(), tls: None };
        bare.with("host", addr).with("content-type", "application/json").with("metasrv-console", "1")
    }

    /// Behind a link with a key.
    pub fn behind(link: &str) -> Http {
        let (addr, key) = link.trim_start_matches("http://").split_once("/#key=").expect("a link with a key");
        Http::at(addr).with("authorization", &format!("Bearer {key}"))
    }

    /// The same with this header, or without it if the value is empty.
    pub fn with(&self, name: &'static str, value: &str) -> Http {
        let mut other = self.clone();
        match value {
            "" => other.headers.remove(name),
            _ => other.headers.insert(name, value.parse().expect("a header")),
        };
        other
    }

    /// The same over TLS.
    pub fn secured(self, tls: ClientTls) -> Http {
        Http { tls: Some(tls), ..self }
    }

    /// Sends a request, and returns as soon as the headers of the answer are there.
    pub async fn send(&self, method: &str, path: &str, body: String) -> Response<Incoming> {
        let what = format!("{method} {path} at {}", self.addr);
        let socket = eventually(LONG, &what, async || TcpStream::connect(&self.addr).await).await;
        let socket: Connection = match &self.tls {
            Some(tls) => Box::new(tls.connect("127.0.0.1", socket).await.expect(&what)),
            None => Box::new(socket),
        };
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(socket)).await.expect(&what);
        tokio::spawn(connection);
        let mut request = Request::builder().method(method).uri(path).body(body).expect(&what);
        *request.headers_mut() = self.headers.clone();
        within(LONG, &what, sender.send_request(request)).await.expect(&what)
    }

    /// The status of the answer and its JSON; a string if it is no JSON.
    pub async fn exchange(&self, method: &str, path: &str, body: String) -> (u16, Value) {
        let (head, body) = self.send(method, path, body).await.into_parts();
        let body = within(LONG, path, body.collect()).await.expect(path).to_bytes();
        (
            head.status.as_u16(),
            serde_json::from_slice(&body).unwrap_or_else(|_| String::from_utf8_lossy(&body).into()),
        )
    }

    /// Reads a route of the API.
    pub async fn get(&self, route: &str) -> (u16, Value) {
        self.exchange("GET", &format!("/api/v1{route}"), String::new()).await
    }

    /// Reads it until it is answered, and the answer is as wanted.
    pub async fn until(&self, route: &str, holds: impl Fn(&Value) -> bool) -> Value {
        eventually(LONG, route, async || match self.get(route).await {
            (200, answer) if holds(&answer) => Ok(answer),
            (status, answer) => Err(format!("{status} {answer}")),
        })
        .await
    }

    /// Sends an action.
    pub async fn act(&self, action: &str, fields: Value) -> (u16, Value) {
        self.exchange("POST", &format!("/api/v1/actions/{action}"), fields.to_string()).await
    }

    /// Opens the stream, as the page does.
    ///
    /// # Errors
    /// The status of a refusal.
    pub async fn stream(&self) -> Result<Events, u16> {
        let response = self.send("GET", "/api/v1/stream?ids=text", String::new()).await;
        match response.status().as_u16() {
            200 => Ok(Events { body: response.into_body(), unread: Vec::new() }),
            refused => Err(refused),
        }
    }
}

/// A stream of server-sent events.
pub struct Events {
    body: Incoming,
    unread: Vec<u8>,
}

impl Events {
    /// Name, id and data of the next one. All three are empty for a comment.
    pub async fn next(&mut self) -> [String; 3] {
        loop {
            if let Some(end) = self.unread.windows(2).position(|pair| pair == b"\n\n") {
                let event = String::from_utf8(self.unread.drain(..end + 2).collect()).expect("UTF-8");
                let field = |name| event.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
                return ["event: ", "id: ", "data: "].map(field).map(str::to_owned);
            }
            let frame = within(LONG, "the next event", self.body.frame()).await.expect("the stream goes on");
            self.unread.extend(frame.expect("the stream is whole").into_data().unwrap_or_default());
        }
    }
}

/// Starts `metactl console` as the user `ops1`, and returns it with its link.
pub async fn metactl_console(cluster: &Cluster) -> (Process, String) {
    let (metactl, addrs) = (binary("metactl").display().to_string(), cluster.addrs().join(","));
    let words = ["USER=ops1", &metactl, "--metasrv", &addrs, "console"];
    let process = Process::start("metactl-console", "env".as_ref(), words, cluster.directory());
    let link = link_of(&process).await;
    (process, link)
}

/// Waits for the link that a process prints.
pub async fn link_of(process: &Process) -> String {
    eventually(LONG, "the link is printed", async || {
        let log = process.log();
        log.split_whitespace().find(|word| word.contains("/#key=")).map(str::to_owned).ok_or(log)
    })
    .await
}
