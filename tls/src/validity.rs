//! Reads a certificate's expiry time, for metrics and logs. Validation is left to rustls.

use std::time::SystemTime;

use x509_cert::Certificate;
use x509_cert::der::Decode as _;

/// Returns the `notAfter` time of a DER certificate, or `None` if it cannot be parsed.
pub(crate) fn expiry_time(certificate: &[u8]) -> Option<SystemTime> {
    Some(Certificate::from_der(certificate).ok()?.tbs_certificate().validity().not_after.to_system_time())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_what_the_certificate_was_made_with() {
        let mut parameters = rcgen::CertificateParams::new(vec!["a".to_owned()]).unwrap();
        for year in [2031, 2051] {
            parameters.not_after = rcgen::date_time_ymd(year, 2, 3);
            let made = parameters.clone().self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
            let ends =
                expiry_time(made.der()).unwrap().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
            assert_eq!(i64::try_from(ends).unwrap(), parameters.not_after.unix_timestamp());
        }
    }
}
