//! Finds the root cause of a failed command when the error shows only a symptom: an etcd problem, or a TLS
//! misconfiguration.

use std::io::ErrorKind;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use metasrv_proto::admin::Cause;
use metasrv_report::text::cell;
use metasrv_report::verdict;
use metasrv_tls::dial::dialed;
use metasrv_tls::{CertificateUsage, ClientTls, TlsFiles};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::cli::TlsFlags;
use crate::exit::{Exit, Failure};
use crate::session::Session;
use crate::survey;

/// Time by which the diagnosis may exceed the command's deadline. Slightly longer than the timeout for a dead
/// replica.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_millis(1_200);

/// The HTTP/2 connection preface, followed by an empty SETTINGS frame.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Adds the root cause to `failure` if one is found. The exit code does not change.
pub async fn add_root_cause(failure: Failure, session: &Session, flags: &TlsFlags) -> Failure {
    if matches!(failure.exit, Exit::Usage | Exit::NotFound | Exit::Refused) {
        return failure;
    }
    let tls = session.client.config().tls.as_ref();
    let silent = session.client.peers().iter().filter(|_| failure.exit == Exit::Unreachable);
    let mistakes = join_all(silent.map(|addr| timeout(DIAGNOSIS_TIMEOUT, diagnose_tls(addr, tls, flags))));
    let (etcd, mistakes) = tokio::join!(find_etcd_cause(session), mistakes);
    match (etcd, mistakes.into_iter().find_map(|found| found.ok().flatten())) {
        (Some(cause), _) => failure.with_cause(&cell(&cause.text), &cell(&cause.command)),
        (None, Some(mistake)) => Failure::new(failure.exit, mistake),
        (None, None) => failure,
    }
}

/// Returns the etcd problem that the replicas report, if any.
pub async fn find_etcd_cause(session: &Session) -> Option<Cause> {
    verdict::etcd_cause(
        &timeout(DIAGNOSIS_TIMEOUT, survey::query_all(&session.with_new_deadline())).await.ok()?.ok()?,
    )
}

async fn diagnose_tls(addr: &str, tls: Option<&ClientTls>, flags: &TlsFlags) -> Option<String> {
    const TLS_ADVICE: &str = "give --tls-ca, --tls-certificate and --tls-key";
    let tls = match (send_preface(TcpStream::connect(dialed(addr)).await.ok()?).await.ok()?, tls) {
        // The server replied with a TLS alert.
        ([0x15, 3, ..], None) => return Some(format!("{addr} wants TLS: {TLS_ADVICE}")),
        ([0x15, 3, ..], Some(tls)) => tls,
        // The server replied with a plaintext HTTP/2 SETTINGS frame.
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
        Ok(secured) => send_preface(secured).await.err()?,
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
        return Some(format!("{addr} wants a certificate: {TLS_ADVICE}"));
    };
    let files =
        TlsFiles::from_paths(flags.tls_ca.clone(), Some(own.clone()), flags.tls_key.clone()).ok()??;
    let faults = files
        .faults(&CertificateUsage { is_client: true, ..CertificateUsage::default() }, SystemTime::now())
        .unwrap_or_default();
    let why = faults.into_iter().next().map_or_else(|| refusal.to_string(), |fault| fault.why);
    Some(format!("{addr} refuses {}: {why}", own.display()))
}

/// Sends the HTTP/2 preface, and returns the first four bytes of the response.
async fn send_preface(mut connection: impl AsyncRead + AsyncWrite + Unpin) -> std::io::Result<[u8; 4]> {
    let mut first = [0; 4];
    connection.write_all(HTTP2_PREFACE).await?;
    connection.read_exact(&mut first).await.map(|_| first)
}
