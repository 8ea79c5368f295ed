//! Reads certificates and private keys from PEM files.

use std::path::Path;

use tokio_rustls::rustls::pki_types::pem::{Error, PemObject as _};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::files::TlsError;

/// The first line of a PEM certificate.
const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----";

/// Reads every certificate in a file.
///
/// # Errors
/// The file cannot be read, or has no certificate.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let text = read(path)?;
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let found = found.map_err(|error| file_error(path, error))?;
    if !found.is_empty() {
        return Ok(found);
    }
    let why = match labels(&text).as_slice() {
        [] => format!("the file contains no PEM certificate: no line is {CERTIFICATE}"),
        [label, ..] if label.ends_with("PRIVATE KEY") => {
            "the file contains a private key instead of a certificate. Check whether the certificate and key files are swapped".to_owned()
        }
        labels => format!("the file contains no PEM certificate ({CERTIFICATE}), only {}", labels.join(", ")),
    };
    Err(file_error(path, why))
}

/// Reads the first private key in a file.
///
/// # Errors
/// The file cannot be read, or has no unencrypted key.
pub fn key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let text = read(path)?;
    let labels = labels(&text);
    let is_encrypted = labels.contains(&"ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED");
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| match error {
        _ if is_encrypted => {
            let why = "the private key is encrypted, and passphrases are not supported. Decrypt it with \
                       `openssl pkey -in FILE -out FILE.plain`";
            file_error(path, why.to_owned())
        }
        Error::NoItemsFound if labels.contains(&"CERTIFICATE") => {
            file_error(path, "the file contains a certificate instead of a private key. Check whether the certificate and key files are swapped")
        }
        Error::NoItemsFound => file_error(path, "the file contains no PEM private key (-----BEGIN PRIVATE KEY-----)"),
        error => file_error(path, error),
    })
}

fn read(path: &Path) -> Result<String, TlsError> {
    let bytes = std::fs::read(path).map_err(|error| file_error(path, error))?;
    let (text, ..) = encoding_rs::UTF_8.decode(&bytes);
    if text.trim().is_empty() {
        let why = "the file is empty. If it is a mounted secret, check that the secret has this key";
        return Err(file_error(path, why));
    }
    Ok(text.into_owned())
}

/// Returns the label of each PEM block, such as `CERTIFICATE`.
fn labels(text: &str) -> Vec<&str> {
    text.lines().filter_map(|line| line.strip_prefix("-----BEGIN ")?.strip_suffix("-----")).collect()
}

fn file_error(path: &Path, why: impl ToString) -> TlsError {
    TlsError::File { path: path.to_owned(), why: why.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(bytes: &[u8]) -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), bytes).unwrap();
        file
    }

    /// Checks that the encoding and the line endings of a PEM file do not change the parsed result.
    #[test]
    fn a_file_may_be_saved_in_many_ways() {
        let key_pair = rcgen::KeyPair::generate().unwrap();
        let made =
            rcgen::CertificateParams::new(vec!["a".to_owned()]).unwrap().self_signed(&key_pair).unwrap();
        let both = format!("{}{}", made.pem(), key_pair.serialize_pem()).replace("\r\n", "\n");
        let utf16: Vec<u8> = format!("\u{feff}{both}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [
            both.clone().into_bytes(),
            both.replace('\n', "\r\n").into_bytes(),
            format!("\u{feff}{both}").into_bytes(),
            utf16,
            format!("Subject: CN = é\n{both}\nthe end").into_bytes(),
        ] {
            let file = file(&bytes);
            assert_eq!(
                certificates(file.path()).unwrap(),
                [made.der().clone()],
                "{}",
                String::from_utf8_lossy(&bytes)
            );
            assert_eq!(key(file.path()).unwrap().secret_der(), key_pair.serialize_der());
        }
    }

    #[test]
    fn what_is_no_such_file_is_named() {
        let key_pair = rcgen::KeyPair::generate().unwrap();
        let made =
            rcgen::CertificateParams::new(vec!["a".to_owned()]).unwrap().self_signed(&key_pair).unwrap();
        let no_certificate = [
            (key_pair.serialize_pem().into_bytes(), "are swapped"),
            (made.der().to_vec(), "no PEM certificate"),
            (
                b"-----BEGIN CERTIFICATE REQUEST-----\nAAAA\n-----END CERTIFICATE REQUEST-----\n".to_vec(),
                "only CERTIFICATE REQUEST",
            ),
            (b"".to_vec(), "is empty"),
            (b"\xef\xbb\xbf\r\n".to_vec(), "is empty"),
            (b"x".to_vec(), "no PEM certificate"),
        ];
        for (bytes, part) in no_certificate {
            let why = certificates(file(&bytes).path()).unwrap_err().to_string();
            assert!(why.contains(part), "{why}");
        }
        let legacy = "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,00\n\nAAAA\n-----END RSA PRIVATE KEY-----\n";
        let no_key = [
            (made.pem().into_bytes(), "are swapped"),
            (
                b"-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n"
                    .to_vec(),
                "is encrypted",
            ),
            (legacy.as_bytes().to_vec(), "is encrypted"),
            (b"x".to_vec(), "no PEM private key"),
        ];
        for (bytes, part) in no_key {
            let why = key(file(&bytes).path()).unwrap_err().to_string();
            assert!(why.contains(part), "{why}");
        }
    }
}
