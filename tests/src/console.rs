//! The web console as a script meets it: requests, server-sent events, and `metactl console`.

use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::Response;
use hyper::body::Incoming;
use metasrv_tls::ClientTls;
use serde_json::Value;
use tokio::net::TcpStream;

use crate::binaries::binary;
use crate::cluster::Cluster;
use crate::http::{Client, Reply};
use crate::process::Process;
use crate::wait::{eventually, within};

/// What takes seconds has failed after so long, also on a loaded machine.
pub const LONG: Duration = Duration::from_secs(50);

/// A client of the console's API. Waits for the server to listen, and panics if a request gets no response.
#[derive(Clone)]
pub struct Http(Client);

impl Http {
    /// At `127.0.0.1:PORT`, with the headers that the page sends.
    pub fn at(addr: &str) -> Http {
        Http(Client::new(addr)).with("content-type", "application/json").with("metasrv-console", "1")
    }

    /// Behind a link with a key.
    pub fn behind(link: &str) -> Http {
        let (addr, key) = link.trim_start_matches("http://").split_once("/#key=").expect("a link with a key");
        Http::at(addr).with("authorization", &format!("Bearer {key}"))
    }

    /// The same with this header, or without it if the value is empty.
    pub fn with(&self, name: &'static str, value: &str) -> Http {
        Http(self.0.clone().with_header(name, value))
    }

    /// The same over TLS.
    pub fn secured(self, tls: ClientTls) -> Http {
        Http(self.0.with_tls(tls))
    }

    /// Sends a request, and returns as soon as the headers of the answer are there.
    pub async fn send(&self, method: &str, path: &str, body: String) -> Response<Incoming> {
        let addr = self.0.addr();
        let what = format!("{method} {path} at {addr}");
        let socket = eventually(LONG, &what, async || TcpStream::connect(addr).await).await;
        within(LONG, &what, self.0.send_on(socket, method, path, body)).await.expect(&what)
    }

    /// The status of the answer and its JSON; a string if it is no JSON.
    pub async fn exchange(&self, method: &str, path: &str, body: String) -> (u16, Value) {
        let response = self.send(method, path, body).await;
        let Reply { status, body } = within(LONG, path, Reply::read(response)).await.expect(path);
        (status, serde_json::from_str(&body).unwrap_or_else(|_| body.as_str().into()))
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
