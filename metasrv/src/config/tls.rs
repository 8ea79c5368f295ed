//! The settings of TLS: which files, for which connections, and that they can be used.

use std::path::PathBuf;
use std::time::SystemTime;

use metasrv_settings::address::certified_host;
use metasrv_settings::value;
use metasrv_tls::{ClientTls, Clients, FaultKind, ServerTls, TlsFiles, Use};

use super::check::Checker;
use super::{StoreConfig, TlsConfig};

/// The settings of replicas' own connections, in the order of [`TlsFiles::of`].
const OWN: [&str; 3] = ["tls-ca", "tls-certificate", "tls-key"];

/// Those of connections to etcd.
const ETCD: [&str; 3] = ["etcd-tls-ca", "etcd-tls-certificate", "etcd-tls-key"];

/// TLS of a replica's ports and of its way to other replicas.
pub(super) fn of_replicas(
    checker: &mut Checker<'_>,
    advertised: Option<&str>,
    store: Option<&StoreConfig>,
) -> Option<TlsConfig> {
    let clients = match value::word(&checker.text("tls-clients")?, &["required", "none"]) {
        Some("required") => Clients::Required,
        Some(_) => Clients::None,
        None => {
            checker.wrong("tls-clients", "must be required or none");
            return None;
        }
    };
    let Ok(http) = value::boolean(&checker.text("tls-http")?) else {
        checker.wrong("tls-http", "must be on or off");
        return None;
    };
    let files = files(checker, OWN)?;
    if files.own.is_none() {
        checker.wrong(
            "tls-certificate",
            "must be set, because tls-ca is: a replica needs a certificate of its own",
        );
        return None;
    }
    if let Err(error) = ServerTls::new(files.clone(), clients, b"h2") {
        checker.wrong("tls-certificate", error.to_string());
        return None;
    }
    let is_alone = matches!(store, Some(StoreConfig::Embedded { .. }));
    examine(checker, &files, advertised, clients, is_alone);
    Some(TlsConfig { files, clients, http })
}

/// Looks at the replica's certificate as another replica will: as its server's, and as its client's.
fn examine(
    checker: &mut Checker<'_>,
    files: &TlsFiles,
    advertised: Option<&str>,
    clients: Clients,
    is_alone: bool,
) {
    let host = advertised.and_then(certified_host);
    let is_client = clients == Clients::Required;
    let used = Use { host, is_client, name: is_client.then_some("replica") };
    for fault in files.faults(&used, SystemTime::now()).unwrap_or_default() {
        match fault.kind {
            // Nobody but other replicas looks at these, and there are none.
            FaultKind::Client | FaultKind::Name if is_alone => checker.doubtful("tls-certificate", fault.why),
            _ => checker.unfit("tls-certificate", fault.why),
        }
    }
}

/// TLS of connections to etcd: wanted where, and only where, its addresses are of TLS.
pub(super) fn of_etcd(checker: &mut Checker<'_>, store: Option<&StoreConfig>) -> Option<TlsFiles> {
    let files = files(checker, ETCD);
    let secured = match store {
        Some(StoreConfig::Etcd { endpoints }) => {
            let secured = endpoints.iter().filter(|endpoint| endpoint.starts_with("https://")).count();
            if secured != 0 && secured != endpoints.len() {
                checker.wrong("etcd-endpoints", "must all begin with https://, or all with http://");
            }
            secured != 0
        }
        _ => false,
    };
    match (&files, secured) {
        (None, true) => {
            checker.wrong("etcd-tls-ca", "must be set, because etcd-endpoints begin with https://")
        }
        (Some(_), false) => {
            checker.wrong("etcd-tls-ca", "is for etcd-endpoints that begin with https://, and none does")
        }
        (Some(files), true) => {
            if let Err(error) = ClientTls::new(files.clone()) {
                checker.wrong("etcd-tls-ca", error.to_string());
            }
            // etcd may know other authorities than those of its own certificate.
            let used = Use { is_client: true, ..Use::default() };
            let faults = files.faults(&used, SystemTime::now()).unwrap_or_default();
            for fault in faults.into_iter().filter(|fault| fault.kind != FaultKind::Authority) {
                checker.unfit("etcd-tls-certificate", fault.why);
            }
        }
        (None, false) => {}
    }
    files
}

fn files(checker: &mut Checker<'_>, names: [&str; 3]) -> Option<TlsFiles> {
    let path = |name: &str| checker.text(name).filter(|text| !text.is_empty()).map(PathBuf::from);
    let [ca, certificate, key] = names.map(path);
    match TlsFiles::of(ca, certificate, key) {
        Ok(files) => files,
        Err(missing) => {
            let rule = format!("must be set together with the others of {}", names.join(", "));
            checker.wrong(names.get(missing).copied().unwrap_or_default(), rule);
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use super::super::setting::Flags;
    use super::super::{Loaded, load};
    use crate::certificates::{Authority, Wanted};

    const DAY: Duration = Duration::from_secs(24 * 60 * 60);

    /// What is said of a replica at 10.0.0.1 whose certificate is for this host and names this holder, valid up to some days from now.
    fn loaded(
        directory: &Path,
        host: &str,
        holder: &str,
        days: u32,
        more: &[(&'static str, &str)],
    ) -> Loaded {
        let now = std::time::SystemTime::now();
        let (authority, ca) = Authority::new(now - 30 * DAY..now + 30 * DAY).unwrap();
        let (hosts, uris) = ([host.to_owned()], [format!("spiffe://example.org/metasrv/{holder}")]);
        let valid = now - 30 * DAY..now + days * DAY - 10 * DAY;
        let own = authority.issue(&Wanted { name: "m1", hosts: &hosts, uris: &uris, valid }).unwrap();
        let put = |name: &str, text: &str| {
            std::fs::write(directory.join(name), text).unwrap();
            directory.join(name).display().to_string()
        };
        let mut values = vec![
            ("advertise-addr", "10.0.0.1:3002".to_owned()),
            ("tls-ca", put("ca.pem", &ca.certificate)),
            ("tls-certificate", put("own.pem", &own.certificate)),
            ("tls-key", put("own.key", &own.key)),
        ];
        values.extend(more.iter().map(|(name, value)| (*name, (*value).to_owned())));
        load(&Flags { config: None, values: values.into_iter().collect() }, [])
    }

    /// Goal: a certificate that other replicas refuse is found before they do, and does not keep a replica from starting, since it may be
    /// renewed. Method: one reason each, with an etcd; and where nobody looks at it.
    #[test]
    fn a_certificate_is_looked_at_as_other_replicas_do() {
        let directory = tempfile::tempdir().unwrap();
        let etcd = ("etcd-endpoints", "http://10.0.0.9:2379");
        let unfit = |host, holder, days, more: &[(&'static str, &str)]| {
            let loaded = loaded(directory.path(), host, holder, days, more);
            assert!(loaded.config.is_ok(), "{:?}", loaded.config);
            loaded.unfit.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(unfit("10.0.0.1", "replica", 20, &[etcd]), Vec::<String>::new());
        for (host, holder, days, why) in [
            ("10.0.0.2", "replica", 20, "10.0.0.1"),
            ("10.0.0.1", "admin", 20, "metasrv/replica"),
            ("10.0.0.1", "replica", 5, "expired 5 days ago"),
        ] {
            let found = unfit(host, holder, days, &[etcd]);
            assert!(
                matches!(found.as_slice(), [one] if one.starts_with("tls-certificate") && one.contains(why)),
                "{found:?}"
            );
        }
        assert!(unfit("10.0.0.1", "admin", 20, &[etcd, ("tls-clients", "none")]).is_empty());
        assert!(unfit("10.0.0.1", "admin", 20, &[("embedded", "/data")]).is_empty());
    }
}
