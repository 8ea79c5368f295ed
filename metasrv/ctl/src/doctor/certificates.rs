//! The `doctor` check of TLS, and of the certificates' expiry.
//!
//! The replicas watch the certificates of datanodes and etcd, and report them as `certificate_expires`.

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
    let is_open = !has_tls || evidence.setting("tls-clients") == Some("none");
    let is_exposed =
        |name| evidence.setting(name).and_then(|addr| addr.parse().ok()).is_some_and(metasrv_tls::is_exposed);
    let risks = [("grpc-addr", "controls the cluster"), ("http-addr", "can read the console")];
    if let Some((_, risk)) = risks.into_iter().find(|(name, _)| is_open && is_exposed(name)) {
        return CheckOutcome::warning(
            CHECK,
            format!("the replicas require no client certificate, so anyone who reaches their port {risk}"),
            "Turn on TLS with client certificates (docs/deploy/security.md), and remove allow-plaintext.",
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
