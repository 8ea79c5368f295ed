//! Verifies a server's certificate. rustls applies the rules of the public web, which reject what the recipes in PostgreSQL's manual
//! produce. Below an authority from `sslrootcert`, these certificates are therefore accepted too, as in libpq:
//!
//! - a certificate that is itself in `sslrootcert`
//! - a certificate of X.509 version 1
//! - a certificate that has its host name only in the common name

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use tokio_rustls::rustls::pki_types::{
    CertificateDer, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime,
};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use x509_cert::der::oid::AssociatedOid as _;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::{Decode as _, Encode as _};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage, KeyUsage, NameConstraints, SubjectAltName};
use x509_cert::{Certificate, Version};

/// Largest number of intermediate authorities above a certificate of version 1.
const MAX_INTERMEDIATES: u8 = 4;

#[derive(Debug)]
pub(super) struct Trust {
    pub roots: RootCertStore,
    /// The certificates of `roots`, unless they are the system's.
    pub private_roots: Vec<CertificateDer<'static>>,
    pub checks_name: bool,
}

#[derive(Debug)]
pub(super) struct Verifier {
    /// `None` accepts any certificate whose key the server holds.
    pub trust: Option<Trust>,
    pub algorithms: WebPkiSupportedAlgorithms,
    pub is_used: Arc<AtomicBool>,
}

impl Verifier {
    fn verify_chain(
        &self,
        trust: &Trust,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let is_root = trust.private_roots.iter().any(|root| root == certificate);
        let lenient =
            parse(certificate).ok().filter(|it| is_root || it.tbs_certificate().version() == Version::V1);
        let Some(mut subject) = lenient else {
            let parsed = ParsedCertificate::try_from(certificate)?;
            return verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &trust.roots,
                intermediates,
                now,
                self.algorithms.all,
            );
        };
        check_validity(&subject, now)?;
        if is_root {
            return Ok(());
        }
        for below in 0..=MAX_INTERMEDIATES {
            let issuers = |candidates: &[CertificateDer<'_>]| {
                let parsed = candidates.iter().filter_map(|candidate| parse(candidate).ok());
                parsed.filter(|issuer| self.has_issued(issuer, &subject)).collect::<Vec<_>>()
            };
            if !issuers(&trust.private_roots).is_empty() {
                return Ok(());
            }
            let is_usable =
                |issuer: &Certificate| is_authority(issuer, below) && check_validity(issuer, now).is_ok();
            subject =
                issuers(intermediates).into_iter().find(is_usable).ok_or(CertificateError::UnknownIssuer)?;
        }
        Err(CertificateError::UnknownIssuer.into())
    }

    /// An issuer with name constraints does not count, because they are not checked here.
    fn has_issued(&self, issuer: &Certificate, subject: &Certificate) -> bool {
        let (Ok(signed), Some(signature)) =
            (subject.tbs_certificate().to_der(), subject.signature().as_bytes())
        else {
            return false;
        };
        issuer.tbs_certificate().subject() == subject.tbs_certificate().issuer()
            && matches!(issuer.tbs_certificate().get_extension::<NameConstraints>(), Ok(None))
            && public_key(issuer).is_ok_and(|key| is_signed(&key, self.algorithms.all, &signed, signature))
    }
}

fn parse(certificate: &CertificateDer<'_>) -> Result<Certificate, Error> {
    Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding.into())
}

fn public_key(certificate: &Certificate) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    let key = certificate.tbs_certificate().subject_public_key_info().to_der();
    key.map(Into::into).map_err(|_| CertificateError::BadEncoding.into())
}

/// Returns the key of a server's certificate. Each of the two parsers accepts certificates that the other rejects.
fn server_key(certificate: &CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    let parsed = ParsedCertificate::try_from(certificate);
    parsed.map(|parsed| parsed.subject_public_key_info()).or_else(|_| public_key(&parse(certificate)?))
}

fn is_signed(
    key: &SubjectPublicKeyInfoDer<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    webpki::RawPublicKeyEntity::try_from(key).is_ok_and(|key| {
        algorithms.iter().any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok())
    })
}

fn check_validity(certificate: &Certificate, now: UnixTime) -> Result<(), CertificateError> {
    let validity = certificate.tbs_certificate().validity();
    match now.as_secs() {
        now if now < validity.not_before.to_unix_duration().as_secs() => Err(CertificateError::NotValidYet),
        now if now > validity.not_after.to_unix_duration().as_secs() => Err(CertificateError::Expired),
        _ => Ok(()),
    }
}

/// Returns whether a certificate may sign with `below` intermediate authorities under it, and has no restriction beyond that.
fn is_authority(certificate: &Certificate, below: u8) -> bool {
    let fields = certificate.tbs_certificate();
    let mut extensions = fields.extensions().into_iter().flatten();
    matches!(fields.get_extension::<BasicConstraints>(), Ok(Some((_, it))) if it.ca && it.path_len_constraint.is_none_or(|max| below <= max))
        && fields
            .get_extension::<KeyUsage>()
            .is_ok_and(|usage| usage.is_none_or(|(_, usage)| usage.key_cert_sign()))
        && extensions.all(|it| {
            [BasicConstraints::OID, KeyUsage::OID].contains(&it.extn_id)
                || !(it.critical || it.extn_id == ExtendedKeyUsage::OID)
        })
}

/// Returns whether the common name is the host's. It counts only without an alternative name of the host's type.
fn has_common_name(certificate: &Certificate, host: &ServerName<'_>) -> bool {
    let fields = certificate.tbs_certificate();
    let Ok(alternatives) = fields.get_extension::<SubjectAltName>() else { return false };
    let is_dns = matches!(host, ServerName::DnsName(_));
    let is_same_type = |name: &GeneralName| match name {
        GeneralName::DnsName(_) => is_dns,
        GeneralName::IpAddress(_) => !is_dns,
        _ => false,
    };
    if alternatives.is_some_and(|(_, names)| names.0.iter().any(is_same_type)) {
        return false;
    }
    let common = fields.subject().iter().find(|part| part.oid == COMMON_NAME);
    let Some(common) = common.and_then(|part| str::from_utf8(part.value.value()).ok()) else { return false };
    let host = host.to_str();
    let wildcard = common.strip_prefix("*.").zip(host.split_once('.')).filter(|_| is_dns);
    common.eq_ignore_ascii_case(&host)
        || wildcard.is_some_and(|(domain, (_, rest))| domain.eq_ignore_ascii_case(rest))
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.is_used.store(true, Ordering::Relaxed);
        let Some(trust) = &self.trust else { return Ok(ServerCertVerified::assertion()) };
        self.verify_chain(trust, certificate, intermediates, now)?;
        // Name constraints cover only alternative names.
        let is_unconstrained = |it| {
            parse(it)
                .is_ok_and(|it| matches!(it.tbs_certificate().get_extension::<NameConstraints>(), Ok(None)))
        };
        let is_common_name = || {
            !trust.private_roots.is_empty()
                && parse(certificate).is_ok_and(|parsed| has_common_name(&parsed, name))
                && trust.private_roots.iter().chain(intermediates).all(is_unconstrained)
        };
        if trust.checks_name && !is_common_name() {
            let parsed =
                ParsedCertificate::try_from(certificate).map_err(|_| CertificateError::NotValidForName)?;
            verify_server_name(&parsed, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = server_key(certificate)?;
        let mut schemes = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signature.scheme);
        match schemes.any(|(_, algorithms)| is_signed(&key, algorithms, message, signature.signature())) {
            true => Ok(HandshakeSignatureValid::assertion()),
            false => Err(CertificateError::BadSignature.into()),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(message, &server_key(certificate)?, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
