//! The `doctor` check of TLS, and of the certificates' expiry.
//!
//! The replicas watch the certificates of datanodes and etcd, and report them as `certificate_expires`.

use std::net::SocketAddr;
use std::time::{Duration, UNIX_EPOCH};

use metasrv_base::conditions::Kind;
use metasrv_base::format::format_list;

use super::CheckOutcome;
use super::evidence::Evidence;
use super::replicas::filter_by_metric;

const CHECK: &str = "certificates";

/// Remaining certificate lifetime below which `doctor` warns. A week leaves time to replace the certificate.
const EXPIRES_SOON_S: f64 = 7.0 * 24.0 * 60.0 * 60.0;

const RENEW: &str = "With bundles, run `metactl cert renew`, and install them. Otherwise replace the certificate and key \
                     files (docs/deploy/security.md). No process needs a restart.";

/// Checks the certificates of the replicas and of this command, and that a reachable cluster requires some.
pub fn check_certificates(evidence: &Evidence, now_ms: u64) -> CheckOutcome {
    let now = Duration::from_millis(now_ms).as_secs_f64();
    let mut ends =
        filter_by_metric(evidence, "metasrv_tls_certificate_expiry_timestamp_seconds", |end| end > 0.0);
    let has_tls = !ends.is_empty();
    let own = evidence.own_certificates.iter();
    ends.extend(
        own.map(|(name, end)| (*name, end.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64())),
    );
    let ending_by =
        |time: f64| format_list(ends.iter().filter(|(_, end)| *end <= time).map(|(name, _)| name));
    let (expired, soon) = (ending_by(now), ending_by(now + EXPIRES_SOON_S));
    if !expired.is_empty() {
        return CheckOutcome::bad(CHECK, format!("expired on {expired}"), RENEW);
    }
    if !soon.is_empty() {
        return CheckOutcome::warning(CHECK, format!("expiring within a week on {soon}"), RENEW);
    }
    let listening = evidence.setting("grpc-addr").and_then(|addr| addr.parse::<SocketAddr>().ok());
    let is_open = !has_tls || evidence.setting("tls-clients") == Some("none");
    if is_open && listening.is_some_and(|addr| !addr.ip().is_loopback()) {
        return CheckOutcome::warning(
            CHECK,
            "the replicas require no client certificate, so anyone who reaches their port controls the cluster",
            "Turn on TLS with client certificates (docs/deploy/security.md), or restrict the ports with a firewall.",
        );
    }
    let conditions = evidence.survey.conditions();
    let what = match has_tls {
        _ if conditions.iter().any(|(_, it)| it.name == Kind::CertificateExpires.name()) => {
            "the warning certificate_expires names those that expire soon"
        }
        false => "TLS is off",
        true => "valid for more than a week",
    };
    CheckOutcome::ok(CHECK, what)
}
