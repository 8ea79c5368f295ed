//! Finds the root cause of a failed command when the error shows only a symptom: an etcd problem, a wrong
//! address, or a TLS misconfiguration.

use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use metasrv_base::format::format_list;
use metasrv_client::{ClientError, ConnectionFault};
use metasrv_proto::admin::Cause;
use metasrv_report::text::cell;
use metasrv_report::verdict;
use metasrv_tls::{CertificateUsage, Dialer, TlsFiles};
use tokio::time::timeout;

use crate::cli::{Format, TlsFlags};
use crate::exit::{Exit, Failure};
use crate::session::Session;
use crate::survey;

/// Time by which the diagnosis may exceed the command's deadline. Slightly longer than the timeout for a dead
/// replica.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_millis(1_200);

const TLS_FLAGS: &str = "--tls-ca, --tls-certificate and --tls-key";

const GRPC_PORT_CURE: &str =
    "Pass a replica's gRPC port to --metasrv: its --grpc-addr, with port 3002 by default.";

/// The reason why one address is unusable.
#[derive(PartialEq)]
struct AddressFault {
    /// The cause, as a phrase that follows the address.
    cause: String,
    cure: String,
}

/// Adds the root cause to `failure` if one is found. The exit code does not change.
pub async fn add_root_cause(failure: Failure, session: &Session, flags: &TlsFlags) -> Failure {
    if matches!(failure.exit, Exit::Usage | Exit::NotFound | Exit::Refused) {
        return failure;
    }
    let silent = session.client.peers().iter().filter(|_| failure.exit == Exit::Unreachable);
    let faults = join_all(silent.map(async |addr| {
        let fault = timeout(DIAGNOSIS_TIMEOUT, diagnose(session, addr, flags)).await;
        (addr.as_str(), fault.unwrap_or_else(|_| Some(no_response())))
    }));
    let (etcd, faults) = tokio::join!(find_etcd_cause(session), faults);
    if let Some(cause) = etcd {
        return failure.with_root_cause(cause);
    }
    // An address that works now leaves the original error as the better description.
    let faults: Option<Vec<_>> = faults.into_iter().map(|(addr, fault)| Some((addr, fault?))).collect();
    let Some((mut message, cure)) = faults.and_then(describe_faults) else { return failure };
    if session.format == Format::Wide {
        let details = failure.to_string();
        let details = details.lines().next().unwrap_or_default().trim_start_matches("error: ");
        message.push_str(&format!("\n       Details: {details}"));
    }
    Failure::new(failure.exit, message).with_advice(cure)
}

/// Returns the etcd problem that the replicas report, if any.
pub async fn find_etcd_cause(session: &Session) -> Option<Cause> {
    verdict::etcd_cause(
        &timeout(DIAGNOSIS_TIMEOUT, survey::query_all(&session.with_new_deadline())).await.ok()?.ok()?,
    )
}

/// Returns a message that groups the addresses by cause, and one cure. A server that responds wrongly decides
/// the cure, because correcting that mistake makes the command work even if other replicas are down.
fn describe_faults(faults: Vec<(&str, AddressFault)>) -> Option<(String, String)> {
    let mut groups: Vec<(Vec<&str>, AddressFault)> = Vec::new();
    for (addr, fault) in faults {
        match groups.iter_mut().find(|(_, known)| *known == fault) {
            Some((addrs, _)) => addrs.push(addr),
            None => groups.push((vec![addr], fault)),
        }
    }
    groups.sort_by_key(|(_, fault)| *fault == nothing_listens() || *fault == no_response());
    let causes: Vec<String> =
        groups.iter().map(|(addrs, fault)| format!("{}: {}", format_list(addrs), fault.cause)).collect();
    let (_, first) = groups.into_iter().next()?;
    Some((cell(&format!("cannot reach metasrv at {}", causes.join("; at "))), first.cure))
}

/// Probes an address. Returns `None` if a replica responds there.
async fn diagnose(session: &Session, addr: &str, flags: &TlsFlags) -> Option<AddressFault> {
    let dialer = Dialer::default().secured(session.client.config().tls.clone());
    if let Some(fault) = ConnectionFault::probe(&dialer, addr).await {
        return Some(explain(&fault, flags));
    }
    match session.with_new_deadline().admin().status_of(addr).await.err()? {
        // The client keeps only the text of a gRPC status, which starts with its code.
        ClientError::Transport { why, .. } if why.starts_with("Unimplemented") => Some(AddressFault {
            cause: "the port serves another gRPC service, such as etcd or a datanode".to_owned(),
            cure: GRPC_PORT_CURE.to_owned(),
        }),
        _ => Some(no_response()),
    }
}

fn explain(fault: &ConnectionFault, flags: &TlsFlags) -> AddressFault {
    let path =
        |file: &Option<std::path::PathBuf>| file.as_deref().unwrap_or("".as_ref()).display().to_string();
    let (cause, cure) = match fault {
        ConnectionFault::Refused => return nothing_listens(),
        ConnectionFault::UnknownHost => {
            (fault.to_string(), "Correct the host name in --metasrv or METACTL_METASRV.".to_owned())
        }
        ConnectionFault::OtherProtocol(_) => (fault.to_string(), GRPC_PORT_CURE.to_owned()),
        ConnectionFault::TlsRequired | ConnectionFault::CertificateRequired => {
            (fault.to_string(), format!("Pass {TLS_FLAGS}, or set the METACTL_TLS_* variables."))
        }
        ConnectionFault::TlsUnsupported => {
            (fault.to_string(), format!("Remove {TLS_FLAGS}, and unset the METACTL_TLS_* variables."))
        }
        ConnectionFault::UnknownIssuer => (
            format!("the CA in {} did not sign the server's certificate", path(&flags.tls_ca)),
            "Pass the certificate of the cluster's CA to --tls-ca.".to_owned(),
        ),
        ConnectionFault::CertificateRejected => {
            let why = find_certificate_fault(flags).map(|why| format!(": {why}")).unwrap_or_default();
            (
                format!("the server rejects the client certificate {}{why}", path(&flags.tls_certificate)),
                "Pass an unexpired certificate from the cluster's CA to --tls-certificate.".to_owned(),
            )
        }
        _ => (fault.to_string(), format!("To fix this, {}.", fault.advice())),
    };
    AddressFault { cause, cure }
}

/// Returns the first problem that a local check finds in the client certificate.
fn find_certificate_fault(flags: &TlsFlags) -> Option<String> {
    let TlsFlags { tls_ca, tls_certificate, tls_key } = flags.clone();
    let files = TlsFiles::from_paths(tls_ca, tls_certificate, tls_key).ok()??;
    let usage = CertificateUsage { is_client: true, ..CertificateUsage::default() };
    Some(files.faults(&usage, SystemTime::now()).ok()?.into_iter().next()?.why)
}

fn nothing_listens() -> AddressFault {
    AddressFault {
        cause: "nothing listens there".to_owned(),
        cure: "Start a replica there, or pass the address of a running one in --metasrv or METACTL_METASRV."
            .to_owned(),
    }
}

fn no_response() -> AddressFault {
    AddressFault {
        cause: "no response".to_owned(),
        cure: "Check the address in --metasrv, the network and firewall, and that the replica is not frozen."
            .to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_causes_are_grouped_and_a_responding_server_decides_the_cure() {
        let fault = |fault| explain(&fault, &TlsFlags::default());
        let faults = vec![
            ("a:1", fault(ConnectionFault::Refused)),
            ("b:1", fault(ConnectionFault::TlsRequired)),
            ("c:1", fault(ConnectionFault::TlsRequired)),
        ];
        let (message, cure) = describe_faults(faults).unwrap();
        assert_eq!(
            message,
            "cannot reach metasrv at b:1 and c:1: the server requires TLS; at a:1: nothing listens there"
        );
        assert!(cure.starts_with("Pass --tls-ca"), "{cure}");
    }

    #[test]
    fn an_unknown_host_names_the_flag_to_correct() {
        let fault = explain(&ConnectionFault::UnknownHost, &TlsFlags::default());
        assert!(fault.cause.contains("host name") && fault.cure.contains("--metasrv"));
    }
}
