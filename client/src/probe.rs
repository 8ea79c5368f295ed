//! [`ConnectionFault`]: finds out why connections to a gRPC port fail.
//!
//! A mismatch of protocols surfaces as an arbitrary transport error, such as a broken pipe or an invalid
//! frame. A probe opens one more connection and classifies the server by the first bytes of its response.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use metasrv_tls::dial::{Connection, dialed};
use metasrv_tls::server::reason;
use metasrv_tls::{ClientTls, Dialer};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// Time limit of a probe, which takes at most six round trips.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The HTTP/2 connection preface, followed by an empty SETTINGS frame.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// A request that every HTTP/1 server responds to.
const HTTP1_REQUEST: &[u8] = b"HEAD / HTTP/1.0\r\n\r\n";

/// The reason why a client cannot use a gRPC port. The message describes the cause, without the address.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectionFault {
    /// No process listens on the port.
    #[error("connection refused")]
    Refused,
    /// The host name has no address, or the name server is unavailable.
    #[error("the host name does not resolve")]
    UnknownHost,
    /// The server uses TLS, and the client does not.
    #[error("the server requires TLS")]
    TlsRequired,
    /// The client uses TLS, and the server does not.
    #[error("the server does not use TLS")]
    TlsUnsupported,
    /// The port serves HTTP/1 or another protocol.
    #[error("the port serves {0}, not gRPC")]
    OtherProtocol(&'static str),
    /// None of the client's authorities has signed the server's certificate.
    #[error("the server's certificate is not signed by a trusted CA")]
    UnknownIssuer,
    /// The server's certificate has expired, or is not valid for the host name. Holds the details.
    #[error("the server's certificate cannot be used: {0}")]
    InvalidCertificate(String),
    /// The server requires a client certificate, and the client has none.
    #[error("the server requires a client certificate")]
    CertificateRequired,
    /// The server does not accept the client's certificate.
    #[error("the server rejected the client certificate")]
    CertificateRejected,
}

impl ConnectionFault {
    /// Probes `addr` with the TLS settings of `dialer`, for at most 500 ms. Returns `None` if the port works,
    /// or if the cause remains unknown.
    pub async fn probe(dialer: &Dialer, addr: &str) -> Option<ConnectionFault> {
        let probe = async {
            let connection = match dialer.connect(addr).await {
                Ok(connection) => connection,
                Err(error) => return classify_connect_error(addr, &error),
            };
            match dialer.tls() {
                Some(tls) => probe_with_tls(dialer, tls, addr, connection).await,
                None => match Protocol::detect_in_plaintext(dialer, addr, connection).await? {
                    Protocol::Http2 => None,
                    Protocol::Tls => Some(ConnectionFault::TlsRequired),
                    Protocol::Other(name) => Some(ConnectionFault::OtherProtocol(name)),
                },
            }
        };
        tokio::time::timeout(PROBE_TIMEOUT, probe).await.ok().flatten()
    }

    /// Returns whether the fault can end without a change of settings, because the server is still starting.
    pub fn is_transient(&self) -> bool {
        matches!(self, ConnectionFault::Refused | ConnectionFault::UnknownHost)
    }

    /// Returns the cure for a client of a metasrv replica, as a phrase in lower case.
    pub fn advice(&self) -> &'static str {
        match self {
            ConnectionFault::Refused => "start metasrv there, or correct the address",
            ConnectionFault::UnknownHost => "correct the address, or check DNS",
            ConnectionFault::TlsRequired => "set --tls-ca, --tls-certificate and --tls-key",
            ConnectionFault::TlsUnsupported => "remove --tls-ca, --tls-certificate and --tls-key",
            ConnectionFault::OtherProtocol(_) => "use the replica's gRPC port, 3002 by default",
            ConnectionFault::UnknownIssuer => "set --tls-ca to the CA that signed it",
            ConnectionFault::InvalidCertificate(_) => "use a host name that it lists, or reissue it",
            ConnectionFault::CertificateRequired => "set --tls-certificate and --tls-key",
            ConnectionFault::CertificateRejected => {
                "set --tls-certificate to an unexpired certificate from a CA that the server trusts"
            }
        }
    }

    /// Formats the cause and the cure for a client of a metasrv replica.
    pub(crate) fn with_advice(&self) -> String {
        format!("{self} ({})", self.advice())
    }
}

/// The protocol in which a server responds.
enum Protocol {
    Http2,
    Tls,
    Other(&'static str),
}

impl Protocol {
    /// Sends the HTTP/2 preface on `connection`. Some HTTP/1 servers, including a replica's, close the
    /// connection without a response, so this then sends an HTTP/1 request on a new connection.
    async fn detect_in_plaintext(dialer: &Dialer, addr: &str, connection: Connection) -> Option<Protocol> {
        match Protocol::detect(connection, HTTP2_PREFACE).await {
            Ok(protocol) => Some(protocol),
            Err(_) => Protocol::detect(dialer.connect(addr).await.ok()?, HTTP1_REQUEST).await.ok(),
        }
    }

    async fn detect(
        mut connection: impl AsyncRead + AsyncWrite + Unpin,
        request: &[u8],
    ) -> io::Result<Protocol> {
        // The write fails if the server has already closed the connection. Its response is still readable.
        let _ = connection.write_all(request).await;
        let mut first = [0; 4];
        connection.read_exact(&mut first).await?;
        Ok(match &first {
            // The header of a SETTINGS frame.
            [0, _, _, 4] => Protocol::Http2,
            // The header of a TLS alert.
            [0x15, 3, ..] => Protocol::Tls,
            b"HTTP" => Protocol::Other("HTTP"),
            _ => Protocol::Other("another protocol"),
        })
    }
}

fn classify_connect_error(addr: &str, error: &io::Error) -> Option<ConnectionFault> {
    if error.kind() == ErrorKind::ConnectionRefused {
        return Some(ConnectionFault::Refused);
    }
    // A failed lookup has no error kind of its own. Unlike a failed `connect`, it has no OS error code.
    let is_name = dialed(addr).parse::<SocketAddr>().is_err();
    let is_network = matches!(error.kind(), ErrorKind::ConnectionReset | ErrorKind::TimedOut);
    (is_name && !is_network && error.raw_os_error().is_none()).then_some(ConnectionFault::UnknownHost)
}

async fn probe_with_tls(
    dialer: &Dialer,
    tls: &ClientTls,
    addr: &str,
    connection: impl AsyncRead + AsyncWrite + Unpin,
) -> Option<ConnectionFault> {
    let error = match tls.connect(addr.rsplit_once(':')?.0, connection).await {
        // In TLS 1.3 the server rejects a client certificate only after the client's handshake has finished.
        Ok(secured) => {
            return match Protocol::detect(secured, HTTP2_PREFACE).await {
                Ok(Protocol::Other(name)) => Some(ConnectionFault::OtherProtocol(name)),
                Err(error) if reason(&error) == Some("refused_by_peer") => Some(match tls.expires_at() {
                    Some(_) => ConnectionFault::CertificateRejected,
                    None => ConnectionFault::CertificateRequired,
                }),
                Ok(_) | Err(_) => None,
            };
        }
        Err(error) => error,
    };
    match reason(&error) {
        Some("unknown_issuer") => Some(ConnectionFault::UnknownIssuer),
        Some("expired" | "not_valid_yet" | "invalid_certificate") => {
            Some(ConnectionFault::InvalidCertificate(error.to_string()))
        }
        // The server shares no application protocol or TLS version with a gRPC client.
        Some("refused_by_peer") => Some(ConnectionFault::OtherProtocol("HTTPS or another TLS protocol")),
        _ => match Protocol::detect_in_plaintext(dialer, addr, dialer.connect(addr).await.ok()?).await? {
            Protocol::Http2 => Some(ConnectionFault::TlsUnsupported),
            Protocol::Other(name) => Some(ConnectionFault::OtherProtocol(name)),
            Protocol::Tls => None,
        },
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_server_is_classified_by_its_first_bytes() {
        let cases: [(&[&[u8]], _); 6] = [
            (&[b"\0\0\x12\x04\0"], None),
            (&[b"\x15\x03\x03\0\x02"], Some(ConnectionFault::TlsRequired)),
            (&[b"HTTP/1.1 400"], Some(ConnectionFault::OtherProtocol("HTTP"))),
            (&[b"", b"HTTP/1.0 200"], Some(ConnectionFault::OtherProtocol("HTTP"))),
            (&[b"SSH-2.0"], Some(ConnectionFault::OtherProtocol("another protocol"))),
            (&[b"", b""], None),
        ];
        for (responses, expected) in cases {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let (addr, dialer) = (listener.local_addr().unwrap().to_string(), Dialer::default());
            let serve = async {
                for response in responses {
                    listener.accept().await.unwrap().0.write_all(response).await.unwrap();
                }
            };
            let ((), fault) = tokio::join!(serve, ConnectionFault::probe(&dialer, &addr));
            assert_eq!(fault, expected, "{responses:?}");
        }
    }
}
