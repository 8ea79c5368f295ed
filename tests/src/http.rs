//! The HTTP/1.1 client of the tests. Each request uses a connection of its own.

use std::error::Error;
use std::fmt;
use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::TokioIo;
use metasrv_tls::ClientTls;
use metasrv_tls::dial::Connection;
use tokio::net::TcpStream;

/// Time limit of [`Client::request`], from connecting to the end of the body.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A complete response. Displays as the status code followed by the body.
#[derive(Debug)]
pub struct Reply {
    /// The status code.
    pub status: u16,
    /// The body, with invalid UTF-8 replaced.
    pub body: String,
}

impl Reply {
    /// Reads the body of `response` to its end.
    ///
    /// # Errors
    /// The connection ended before the body did.
    pub async fn read(response: Response<Incoming>) -> hyper::Result<Reply> {
        let status = response.status().as_u16();
        let body = response.into_body().collect().await?.to_bytes();
        Ok(Reply { status, body: String::from_utf8_lossy(&body).into_owned() })
    }
}

impl fmt::Display for Reply {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.status, self.body)
    }
}

/// The address of a server, and the headers and TLS settings of each request to it.
#[derive(Clone)]
pub struct Client {
    addr: String,
    headers: HeaderMap,
    tls: Option<ClientTls>,
}

impl Client {
    /// Returns a plain-text client of `HOST:PORT` that sends a `Host` header.
    pub fn new(addr: &str) -> Client {
        Client { addr: addr.to_owned(), headers: HeaderMap::new(), tls: None }.with_header("host", addr)
    }

    /// Sets a header, or removes it if `value` is empty.
    pub fn with_header(mut self, name: &'static str, value: &str) -> Client {
        match value {
            "" => self.headers.remove(name),
            _ => self.headers.insert(name, value.parse().expect("a valid header value")),
        };
        self
    }

    /// Switches to TLS. The server's certificate must be valid for 127.0.0.1.
    pub fn with_tls(self, tls: ClientTls) -> Client {
        Client { tls: Some(tls), ..self }
    }

    /// Returns the server's `HOST:PORT`.
    pub fn addr(&self) -> &str {
        &self.addr
    }

    /// Connects once, sends a request and reads the whole response.
    ///
    /// # Errors
    /// No complete response arrived in time. A status other than 200 is not an error.
    pub async fn request(&self, method: &str, path: &str, body: &str) -> Result<Reply, String> {
        let (addr, client) = (&self.addr, self.clone().with_header("connection", "close"));
        let exchange = async {
            let socket = TcpStream::connect(addr).await?;
            let response = client.send_on(socket, method, path, body.to_owned()).await?;
            Ok::<_, Box<dyn Error + Send + Sync>>(Reply::read(response).await?)
        };
        match tokio::time::timeout(REQUEST_TIMEOUT, exchange).await {
            Ok(Ok(reply)) => Ok(reply),
            // hyper's own message leaves out the I/O error.
            Ok(Err(error)) => Err(match error.source() {
                Some(cause) => format!("{addr}: {error}: {cause}"),
                None => format!("{addr}: {error}"),
            }),
            Err(_) => Err(format!("{addr}: no answer within {REQUEST_TIMEOUT:?}")),
        }
    }

    /// Sends a request on `socket`, and returns when the response's headers have arrived. The caller sets the time limit.
    ///
    /// # Errors
    /// The request is malformed, or the TLS handshake or the connection failed.
    pub async fn send_on(
        &self,
        socket: TcpStream,
        method: &str,
        path: &str,
        body: String,
    ) -> Result<Response<Incoming>, Box<dyn Error + Send + Sync>> {
        let mut request = Request::builder().method(method).uri(path).body(body)?;
        *request.headers_mut() = self.headers.clone();
        let socket: Connection = match &self.tls {
            Some(tls) => Box::new(tls.connect("127.0.0.1", socket).await?),
            None => Box::new(socket),
        };
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
        tokio::spawn(connection);
        Ok(sender.send_request(request).await?)
    }
}

/// Sends a GET request in plain text.
///
/// # Errors
/// No complete response arrived in time.
pub async fn get(addr: &str, path: &str) -> Result<Reply, String> {
    Client::new(addr).request("GET", path, "").await
}

/// Sends a POST request in plain text.
///
/// # Errors
/// No complete response arrived in time.
pub async fn post(addr: &str, path: &str, body: &str) -> Result<Reply, String> {
    Client::new(addr).request("POST", path, body).await
}
