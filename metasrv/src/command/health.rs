//! `metasrv health`, which probes the local replica. Container images without a shell use it as their health
//! check.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use axum::http::{Request, StatusCode, header};
use clap::Args;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use metasrv_base::config::local_address;
use metasrv_base::config::setting::HttpFlags;
use metasrv_base::config::source::{self, Settings};
use metasrv_settings::value;
use metasrv_tls::{ClientTls, TlsFiles};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::{EXIT_FAILURE, EXIT_USAGE};

/// Maximum size of a response body, in bytes. This is far more than a replica's checks need.
const MAX_RESPONSE_BYTES: usize = 64 * 1024;

/// The arguments of `metasrv health`.
#[derive(Args)]
pub struct Arguments {
    /// Check readiness for requests, not only liveness
    #[arg(long)]
    ready: bool,
    /// How long to wait for the response
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = value::duration)]
    timeout: Duration,
    #[command(flatten)]
    flags: HttpFlags,
}

/// Probes the replica once. Returns exit code 0 if the probe succeeds, and otherwise 1, with the reason on
/// stderr.
pub async fn run(arguments: Arguments) -> ExitCode {
    let settings = source::resolve(&arguments.flags.0, std::env::vars_os()).settings;
    let addr = settings.get("http-addr").map(|value| value.text.parse::<SocketAddr>());
    let Some(Ok(addr)) = addr else {
        eprintln!("error: {}: must be IP:PORT, such as 127.0.0.1:3003", settings.subject("http-addr"));
        return ExitCode::from(EXIT_USAGE);
    };
    let addr = local_address(addr);
    let tls = match probe_tls(&settings) {
        Ok(tls) => tls,
        Err(why) => {
            eprintln!("error: {why}");
            return ExitCode::from(EXIT_USAGE);
        }
    };
    let scheme = if tls.is_some() { "https" } else { "http" };
    let path = if arguments.ready { "/readyz?verbose" } else { "/livez" };
    let answer = match tokio::time::timeout(arguments.timeout, probe(addr, path, tls)).await {
        Ok(answer) => answer,
        Err(_) => Err(format!("no response within {}", value::format_duration(arguments.timeout))),
    };
    match answer {
        Ok((StatusCode::OK, body)) => {
            print!("{body}");
            ExitCode::SUCCESS
        }
        Ok((code, body)) => {
            eprintln!("error: {scheme}://{addr}{path} returned {code}:\n{}", body.trim_end());
            ExitCode::from(EXIT_FAILURE)
        }
        Err(error) => {
            eprintln!(
                "error: cannot probe {scheme}://{addr}{path}: {error}. Check that the replica is running, and that --http-addr is its HTTP address"
            );
            ExitCode::from(EXIT_FAILURE)
        }
    }
}

/// Derives the TLS settings for the probe from the replica's own settings. The certificate is verified
/// against the advertised host name. Returns `None` if the HTTP port uses plaintext.
fn probe_tls(settings: &Settings) -> Result<Option<ClientTls>, String> {
    let text =
        |name: &str| settings.get(name).map(|value| value.text.clone()).filter(|text| !text.is_empty());
    let path = |name: &str| text(name).map(PathBuf::from);
    if text("tls-http").is_some_and(|text| value::boolean(&text) == Ok(false)) {
        return Ok(None);
    }
    let files = TlsFiles::from_paths(path("tls-ca"), path("tls-certificate"), path("tls-key"))
        .map_err(|_| "tls-ca, tls-certificate and tls-key must be set together".to_owned())?;
    let Some(files) = files else { return Ok(None) };
    let advertised = text("advertise-addr").or_else(|| text("grpc-addr")).unwrap_or_default();
    let host = advertised.rsplit_once(':').map_or(advertised.as_str(), |(host, _)| host);
    let tls = ClientTls::with_protocol(files, b"http/1.1").map_err(|error| error.to_string())?;
    Ok(Some(tls.expecting(host)))
}

async fn probe(addr: SocketAddr, path: &str, tls: Option<ClientTls>) -> Result<(StatusCode, String), String> {
    let stream = TcpStream::connect(addr).await.map_err(|error| error.to_string())?;
    match tls {
        None => exchange(addr, path, stream).await,
        Some(tls) => {
            let stream = tls.connect(&addr.ip().to_string(), stream).await;
            exchange(addr, path, stream.map_err(|error| error.to_string())?).await
        }
    }
}

async fn exchange<IO: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    addr: SocketAddr,
    path: &str,
    stream: IO,
) -> Result<(StatusCode, String), String> {
    let (mut sender, connection) =
        http1::handshake::<_, Empty<Bytes>>(TokioIo::new(stream)).await.map_err(|error| error.to_string())?;
    let request = Request::get(path)
        .header(header::HOST, addr.to_string())
        .header(header::CONNECTION, "close")
        .body(Empty::new())
        .map_err(|error| error.to_string())?;
    // The connection makes progress only while it is polled, so poll it together with the response.
    let answer = async {
        let response = sender.send_request(request).await.map_err(|error| error.to_string())?;
        let code = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
        let body = body.map_err(|error| error.to_string())?.to_bytes();
        Ok((code, String::from_utf8_lossy(&body).into_owned()))
    };
    tokio::pin!(connection);
    tokio::pin!(answer);
    tokio::select! {
        biased;
        answer = &mut answer => answer,
        // The response may be complete even though the connection has closed.
        ended = &mut connection => match ended {
            Ok(()) => answer.await,
            Err(error) => Err(error.to_string()),
        },
    }
}
