//! Checks a process's own certificate for problems that would make peers reject it.
//!
//! A rejected certificate looks like a network failure: handshakes fail, and only the peer logs the reason.
//! This module finds such problems locally, with the verification code that peers use.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

use crate::files::{TlsError, TlsFiles, TlsMaterial};
use crate::identity::Identity;

/// The intended use of a certificate, which determines the checks in [`TlsFiles::faults`].
#[derive(Clone, Debug, Default)]
pub struct CertificateUsage<'a> {
    /// Host name or IP address that clients connect to. `None` if the certificate is not used by a server.
    pub host: Option<&'a str>,
    /// Whether the certificate is presented as a client certificate.
    pub is_client: bool,
    /// Identity that the certificate must carry for peers to authorize its calls: the URI part after
    /// `spiffe://DOMAIN/metasrv/`.
    pub name: Option<&'a str>,
}

/// A problem that would make peers reject a certificate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fault {
    /// The check that the certificate fails.
    pub kind: FaultKind,
    /// Message that describes the problem and how to fix it.
    pub why: String,
}

/// The category of a problem with a certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FaultKind {
    /// The certificate has expired, or is not valid yet.
    Time,
    /// The certificate does not chain to a trusted authority.
    Authority,
    /// The certificate's extended key usage does not allow server authentication.
    Server,
    /// The certificate's extended key usage does not allow client authentication.
    Client,
    /// The certificate is not valid for the host name.
    Host,
    /// The certificate lacks the required identity URI.
    Name,
    /// The certificate is unusable for any purpose, for example because it is malformed or is a CA
    /// certificate.
    Form,
}

impl TlsFiles {
    /// Returns every problem that would make peers reject this side's certificate at time `now`. The list is
    /// empty if no certificate is configured.
    ///
    /// # Errors
    /// The files cannot be read.
    pub fn faults(&self, used: &CertificateUsage<'_>, now: SystemTime) -> Result<Vec<Fault>, TlsError> {
        let material = self.load()?;
        let Some((first, between)) = material.own.as_ref().and_then(|(chain, _)| chain.split_first()) else {
            return Ok(Vec::new());
        };
        let certificate = match EndEntityCert::try_from(first) {
            Ok(certificate) => certificate,
            Err(error) => {
                return Ok(vec![Fault { kind: FaultKind::Form, why: format!("cannot be used: {error}") }]);
            }
        };
        let mut faults = Vec::new();
        let usages = [
            (used.host.is_some(), KeyUsage::server_auth(), FaultKind::Server),
            (used.is_client, KeyUsage::client_auth(), FaultKind::Client),
        ];
        for (_, usage, kind) in usages.into_iter().filter(|(is_wanted, ..)| *is_wanted) {
            for fault in chain_faults(&certificate, between, &material, now, &usage, kind) {
                if !faults.contains(&fault) {
                    faults.push(fault);
                }
            }
        }
        if let Some(host) = used.host {
            faults.extend(host_fault(&certificate, host));
        }
        let identity = Identity::from_certificate(first);
        if let Some(name) = used.name.filter(|name| !identity.has(name)) {
            let why = format!(
                "names {identity}, but replicas require spiffe://DOMAIN/metasrv/{name}. \
                 Add that URI to the certificate's subject alternative names"
            );
            faults.push(Fault { kind: FaultKind::Name, why });
        }
        Ok(faults)
    }
}

/// Checks a certificate's validity period, chain and key usage. Outside the validity period, the remaining
/// checks run as of the nearest valid second.
fn chain_faults(
    certificate: &EndEntityCert<'_>,
    between: &[CertificateDer<'_>],
    material: &TlsMaterial,
    now: SystemTime,
    usage: &KeyUsage,
    kind: FaultKind,
) -> Vec<Fault> {
    let algorithms = crate::provider().signature_verification_algorithms.all;
    let now = UnixTime::since_unix_epoch(now.duration_since(UNIX_EPOCH).unwrap_or_default());
    let mut faults = Vec::new();
    let mut at = now;
    // Three passes allow for two time errors: one in the certificate and one in an authority.
    for _ in 0..3 {
        let verified =
            certificate.verify_for_usage(algorithms, &material.roots.roots, between, at, *usage, None, None);
        let Err(error) = verified.map(drop) else { break };
        let (fault, next) = match error {
            webpki::Error::CertExpired { not_after, .. } => {
                let why =
                    format!("expired {} ago. Renew the certificate", format_time_between(now, not_after));
                ((FaultKind::Time, why), Some(not_after))
            }
            webpki::Error::CertNotValidYet { not_before, .. } => {
                let why = format!(
                    "is not valid for another {}. Check this machine's clock",
                    format_time_between(not_before, now)
                );
                ((FaultKind::Time, why), Some(not_before))
            }
            webpki::Error::RequiredEkuNotFoundContext(_) => {
                let (who, usage) = if kind == FaultKind::Client {
                    ("clients", "clientAuth")
                } else {
                    ("servers", "serverAuth")
                };
                let why = format!("is not valid for {who}. Add {usage} to its extended key usage");
                ((kind, why), None)
            }
            webpki::Error::UnknownIssuer | webpki::Error::InvalidSignatureForPublicKey => {
                let why = "was not signed by any authority in the CA file. Use the right CA file, or append the intermediate certificates to the certificate file".to_owned();
                ((FaultKind::Authority, why), None)
            }
            webpki::Error::CaUsedAsEndEntity => {
                let why =
                    "is a CA certificate. Use it to sign a separate certificate for this program".to_owned();
                ((FaultKind::Form, why), None)
            }
            error => ((FaultKind::Form, format!("would be rejected by peers: {error}")), None),
        };
        faults.push(Fault { kind: fault.0, why: fault.1 });
        match next {
            Some(next) if next != at => at = next,
            _ => break,
        }
    }
    faults
}

/// Returns the fault of a loaded certificate that is not valid for `host`.
pub(crate) fn material_host_fault(material: &TlsMaterial, host: &str) -> Option<Fault> {
    let (chain, _) = material.own.as_ref()?;
    host_fault(&EndEntityCert::try_from(chain.first()?).ok()?, host)
}

fn host_fault(certificate: &EndEntityCert<'_>, host: &str) -> Option<Fault> {
    let bare = host.trim_matches(['[', ']']);
    let Ok(name) = ServerName::try_from(bare) else {
        return Some(Fault {
            kind: FaultKind::Host,
            why: format!("cannot be valid for {bare:?}, which is not a valid host name"),
        });
    };
    let error = certificate.verify_is_valid_for_subject_name(&name).err()?;
    let has = match error {
        webpki::Error::CertNotValidForName(context) => {
            // webpki formats the names as `DnsName("m1")` or `IpAddress(10.0.0.1)`. Other kinds of name are
            // skipped.
            let names = context.presented.iter().filter_map(|name| {
                let inner = name.strip_prefix("DnsName(").or(name.strip_prefix("IpAddress("))?;
                Some(inner.trim_end_matches(')').trim_matches('"'))
            });
            let names: Vec<&str> = names.collect();
            if names.is_empty() { "names no host".to_owned() } else { format!("is for {}", names.join(", ")) }
        }
        error => format!("is invalid: {error}"),
    };
    let why = format!(
        "{has}, but peers connect to {bare}. Add that host to the certificate's subject alternative names"
    );
    Some(Fault { kind: FaultKind::Host, why })
}

/// Formats the time between two instants in a single unit, such as "3 days".
fn format_time_between(later: UnixTime, earlier: UnixTime) -> String {
    let seconds = Duration::from_secs(later.as_secs().saturating_sub(earlier.as_secs())).as_secs();
    let (count, unit) = match seconds {
        0..120 => (seconds, "seconds"),
        120..7_200 => (seconds / 60, "minutes"),
        7_200..172_800 => (seconds / 3_600, "hours"),
        _ => (seconds / 86_400, "days"),
    };
    format!("{count} {unit}")
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose as Usage, IsCa, Issuer, KeyPair, SanType,
    };

    use super::*;
    use crate::files::OwnCertificate;

    const REPLICA: CertificateUsage<'static> =
        CertificateUsage { host: Some("m1.example"), is_client: true, name: Some("replica") };

    /// Issues a certificate with the changed parameters. Returns its faults when its own CA is trusted, and
    /// when only another CA is.
    fn faults(change: impl Fn(&mut CertificateParams), used: &CertificateUsage<'_>) -> [Vec<Fault>; 2] {
        let directory = tempfile::tempdir().unwrap();
        let mut authority = CertificateParams::default();
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let (of_authority, of_other) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
        let ca = authority.self_signed(&of_authority).unwrap();
        let other = authority.self_signed(&of_other).unwrap();
        let mut own = CertificateParams::new(vec!["m1.example".to_owned(), "10.0.0.1".to_owned()]).unwrap();
        let uri = "spiffe://example.org/metasrv/replica".try_into().unwrap();
        own.subject_alt_names.push(SanType::URI(uri));
        own.extended_key_usages = vec![Usage::ServerAuth, Usage::ClientAuth];
        change(&mut own);
        let key = KeyPair::generate().unwrap();
        let made = own.signed_by(&key, &Issuer::new(authority, of_authority)).unwrap();
        let put = |name: &str, text: String| {
            let path = directory.path().join(name);
            std::fs::write(&path, text).unwrap();
            path
        };
        let own = OwnCertificate {
            certificate: put("own.pem", made.pem()),
            key: put("own.key", key.serialize_pem()),
        };
        [ca.pem(), other.pem()].map(|authority| {
            let files = TlsFiles { ca: put("ca.pem", authority), own: Some(own.clone()) };
            files.faults(used, SystemTime::now()).unwrap()
        })
    }

    fn kinds(faults: &[Fault]) -> Vec<FaultKind> {
        faults.iter().map(|fault| fault.kind).collect()
    }

    /// Checks that each reason for rejecting a certificate is detected, and that a valid certificate has no
    /// faults.
    #[test]
    fn what_others_refuse_is_found() {
        use FaultKind::{Authority, Client, Host, Name, Server, Time};
        let [right, of_others] = faults(|_| {}, &REPLICA);
        assert_eq!(right, []);
        let [elsewhere, _] = faults(|_| {}, &CertificateUsage { host: Some("m2.example"), ..REPLICA });
        assert!(
            elsewhere[0].why.starts_with("is for m1.example, 10.0.0.1, but peers connect to m2.example"),
            "{elsewhere:?}"
        );
        assert_eq!(kinds(&of_others), [Authority]);
        type Change = fn(&mut CertificateParams);
        let wrong: [(Change, &[FaultKind]); 7] = [
            (|own| own.extended_key_usages = vec![Usage::ServerAuth], &[Client]),
            (|own| own.extended_key_usages = vec![Usage::ClientAuth], &[Server]),
            (|own| own.extended_key_usages.clear(), &[]),
            (|own| drop(own.subject_alt_names.pop()), &[Name]),
            (|own| drop(own.subject_alt_names.remove(0)), &[Host]),
            (|own| own.not_after = rcgen::date_time_ymd(2020, 1, 1), &[Time]),
            (|own| own.not_before = rcgen::date_time_ymd(3000, 1, 1), &[Time]),
        ];
        for (number, (change, found)) in wrong.into_iter().enumerate() {
            let [by_others, _] = faults(change, &REPLICA);
            assert_eq!(kinds(&by_others), found, "{number}: {by_others:?}");
        }
        let several: Change = |own| {
            own.not_after = rcgen::date_time_ymd(2020, 1, 1);
            own.extended_key_usages = vec![Usage::ServerAuth];
            own.subject_alt_names.clear();
        };
        let [several, _] = faults(several, &REPLICA);
        assert_eq!(kinds(&several), [Time, Client, Host, Name], "{several:?}");
    }

    #[test]
    fn only_what_it_is_used_for_counts() {
        let change = |own: &mut CertificateParams| {
            own.extended_key_usages = vec![Usage::ServerAuth];
            drop(own.subject_alt_names.pop());
        };
        let server = CertificateUsage { host: Some("10.0.0.1"), ..CertificateUsage::default() };
        assert_eq!(faults(change, &server)[0], []);
    }
}
