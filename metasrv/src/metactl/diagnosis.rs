//! When a command has failed: its first cause, where the error itself shows only a consequence. That is etcd, or a mistake with TLS.

use std::io::ErrorKind;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use metasrv_proto::admin::Cause;
use metasrv_tls::dial::dialed;
use metasrv_tls::{ClientTls, TlsFiles, Use};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::cli::TlsFlags;
use crate::exit::{Exit, Failure};
use crate::session::Session;
use crate::survey;
use crate::text::cell;
use crate::verdict;

/// By so much a command may pass its deadline to find the cause: a little more than a dead replica is waited for.
const PATIENCE: Duration = Duration::from_millis(1_200);

/// What begins an HTTP/2 connection.
const GREETING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// The failure with its first cause, where one is found. Its exit code stays.
pub async fn explained(failure: Failure, session: &Session, flags: &TlsFlags) -> Failure {
    if matches!(failure.exit, Exit::Usage | Exit::NotFound | Exit::Refused) {
        return failure;
    }
    let tls = session.client.config().tls.as_ref();
    let silent = session.client.peers().iter().filter(|_| failure.exit == Exit::NobodyReachable);
    let mistakes = join_all(silent.map(|addr| timeout(PATIENCE, tls_mistake(addr, tls, flags))));
    let (etcd, mistakes) = tokio::join!(etcd(session), mistakes);
    match (etcd, mistakes.into_iter().find_map(|found| found.ok().flatten())) {
        (Some(cause), _) => failure.because(&cell(&cause.text), &cell(&cause.command)),
        (None, Some(mistake)) => Failure::new(failure.exit, mistake),
        (None, None) => failure,
    }
}

/// What the replicas find wrong with etcd.
pub async fn etcd(session: &Session) -> Option<Cause> {
    verdict::etcd(&timeout(PATIENCE, survey::take(&session.again())).await.ok()?.ok()?)
}

async fn tls_mistake(addr: &str, tls: Option<&ClientTls>, flags: &TlsFlags) -> Option<String> {
    const GIVE: &str = "give --tls-ca, --tls-certificate and --tls-key";
    let tls = match (greet(TcpStream::connect(dialed(addr)).await.ok()?).await.ok()?, tls) {
        // An alert of TLS.
        ([0x15, 3, ..], None) => return Some(format!("{addr} wants TLS: {GIVE}")),
        ([0x15, 3, ..], Some(tls)) => tls,
        // The settings of HTTP/2.
        ([0, _, _, 4], Some(_)) => {
            return Some(format!(
                "{addr} answers without TLS: leave out --tls-ca, --tls-certificate and --tls-key"
            ));
        }
        ([b'H', b'T', b'T', b'P'], _) => {
            return Some(format!("{addr} answers with HTTP/1: name the gRPC port of the replica"));
        }
        _ => return None,
    };
    let ca = flags.tls_ca.as_ref()?.display();
    let refusal = match tls
        .connect(addr.rsplit_once(':')?.0, TcpStream::connect(dialed(addr)).await.ok()?)
        .await
    {
        Ok(secured) => greet(secured).await.err()?,
        Err(error) if ["UnknownIssuer", "BadSignature"].iter().any(|it| error.to_string().contains(it)) => {
            return Some(format!(
                "{ca} did not sign the certificate of {addr}: give its authority by --tls-ca"
            ));
        }
        Err(error) if error.kind() == ErrorKind::InvalidData => {
            return Some(format!("{addr} answers, but TLS fails: {error}"));
        }
        Err(_) => return None,
    };
    let Some(own) = &flags.tls_certificate else {
        return Some(format!("{addr} wants a certificate: {GIVE}"));
    };
    let files = TlsFiles::of(flags.tls_ca.clone(), Some(own.clone()), flags.tls_key.clone()).ok()??;
    let faults =
        files.faults(&Use { is_client: true, ..Use::default() }, SystemTime::now()).unwrap_or_default();
    let why = faults.into_iter().next().map_or_else(|| refusal.to_string(), |fault| fault.why);
    Some(format!("{addr} refuses {}: {why}", own.display()))
}

/// The first bytes of the answer.
async fn greet(mut connection: impl AsyncRead + AsyncWrite + Unpin) -> std::io::Result<[u8; 4]> {
    let mut first = [0; 4];
    connection.write_all(GREETING).await?;
    connection.read_exact(&mut first).await.map(|_| first)
}
