//! Validates the TLS settings for the replica's own connections and for connections to etcd.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::SystemTime;

use metasrv_settings::address::certified_host;
use metasrv_settings::value;
use metasrv_tls::{CertificateUsage, ClientTls, Clients, FaultKind, ServerTls, TlsError, TlsFiles};

use super::check::ConfigChecker;
use super::{StoreConfig, TlsConfig};

/// Names of the replica's own TLS settings: authority, certificate and key, in the order that [`TlsFiles`]
/// takes them.
const REPLICA_TLS_SETTINGS: [&str; 3] = ["tls-ca", "tls-certificate", "tls-key"];

/// Names of the TLS settings for etcd: authority, certificate and key.
const ETCD_TLS_SETTINGS: [&str; 3] = ["etcd-tls-ca", "etcd-tls-certificate", "etcd-tls-key"];

/// Validates the TLS settings for the replica's ports and its connections to other replicas.
pub(super) fn check_replica_tls(
    checker: &mut ConfigChecker<'_>,
    advertised: Option<&str>,
    store: Option<&StoreConfig>,
) -> Option<TlsConfig> {
    let clients = match value::word(&checker.text("tls-clients")?, &["required", "none"]) {
        Some("required") => Clients::Required,
        Some(_) => Clients::None,
        None => {
            checker.add_error("tls-clients", "must be required or none");
            return None;
        }
    };
    let Ok(http) = value::boolean(&checker.text("tls-http")?) else {
        checker.add_error("tls-http", "must be on or off");
        return None;
    };
    let files = check_tls_files(checker, REPLICA_TLS_SETTINGS)?;
    if files.own.is_none() {
        checker.add_error(
            "tls-certificate",
            "must be set, because tls-ca is set. A replica needs its own certificate for TLS",
        );
        return None;
    }
    if let Err(error) = ServerTls::new(files.clone(), clients, b"h2") {
        add_tls_error(checker, REPLICA_TLS_SETTINGS, &error);
        return None;
    }
    let is_alone = matches!(store, Some(StoreConfig::Embedded { .. }));
    check_certificate(checker, &files, advertised, clients, is_alone);
    Some(TlsConfig { files, clients, http })
}

/// Refuses a plaintext port that other machines can reach. The UDP port has the address of the gRPC port.
pub(super) fn check_exposure(
    checker: &mut ConfigChecker<'_>,
    addrs: [Option<SocketAddr>; 2],
    tls: Option<&TlsConfig>,
    allows_plaintext: bool,
) {
    let [exposes_grpc, exposes_http] = addrs.map(|addr| addr.is_some_and(metasrv_tls::is_exposed));
    let set_up_tls = "Set tls-ca, tls-certificate and tls-key (docs/deploy/security.md)";
    let (name, risk, cure) = match tls {
        // With client certificates, a plaintext HTTP port serves only the probes and the metrics.
        Some(TlsConfig { clients: Clients::Required, .. }) => return,
        Some(tls) => {
            if exposes_grpc {
                let rule = "lets anyone who reaches grpc-addr control the cluster. Set it to required";
                checker.add_warning("tls-clients", rule);
            }
            if tls.http || !exposes_http {
                return;
            }
            ("http-addr", "read the console", "Set tls-http to on")
        }
        // The error in the TLS settings has been reported.
        None if REPLICA_TLS_SETTINGS
            .iter()
            .any(|name| checker.text(name).is_some_and(|it| !it.is_empty())) =>
        {
            return;
        }
        None if exposes_grpc => ("grpc-addr", "control the cluster", set_up_tls),
        None if exposes_http => ("http-addr", "read the console", set_up_tls),
        None => return,
    };
    if !allows_plaintext {
        let rule = format!(
            "is not a loopback address, and without TLS anyone who reaches it can {risk}. {cure}. On a network \
             that you trust, set allow-plaintext instead: --allow-plaintext, or METASRV_ALLOW_PLAINTEXT=true"
        );
        checker.add_error(name, rule);
    }
}

/// Checks the replica's certificate as another replica would, both as a server and as a client certificate.
fn check_certificate(
    checker: &mut ConfigChecker<'_>,
    files: &TlsFiles,
    advertised: Option<&str>,
    clients: Clients,
    is_alone: bool,
) {
    let host = advertised.and_then(certified_host);
    let is_client = clients == Clients::Required;
    let used = CertificateUsage { host, is_client, name: is_client.then_some("replica") };
    for fault in files.faults(&used, SystemTime::now()).unwrap_or_default() {
        match fault.kind {
            // Only other replicas check these properties, and the embedded store has no other replicas.
            FaultKind::Client | FaultKind::Name if is_alone => {
                checker.add_warning("tls-certificate", fault.why)
            }
            _ => checker.unfit("tls-certificate", fault.why),
        }
    }
}

/// Validates the TLS settings for etcd. They must be set if and only if the endpoints use `https://`.
pub(super) fn check_etcd_tls(
    checker: &mut ConfigChecker<'_>,
    store: Option<&StoreConfig>,
) -> Option<TlsFiles> {
    let files = check_tls_files(checker, ETCD_TLS_SETTINGS);
    let secured = match store {
        Some(StoreConfig::Etcd { endpoints }) => {
            let secured = endpoints.iter().filter(|endpoint| endpoint.starts_with("https://")).count();
            if secured != 0 && secured != endpoints.len() {
                checker.add_error("etcd-endpoints", "must all begin with https://, or all with http://");
            }
            secured != 0
        }
        _ => false,
    };
    match (&files, secured) {
        (None, true) => {
            checker.add_error("etcd-tls-ca", "must be set, because etcd-endpoints begin with https://")
        }
        (Some(_), false) => checker.add_error(
            "etcd-tls-ca",
            "has no effect, because etcd-endpoints use http://. Use https://, or remove it",
        ),
        (Some(files), true) => {
            if let Err(error) = ClientTls::new(files.clone()) {
                add_tls_error(checker, ETCD_TLS_SETTINGS, &error);
            }
            // Ignore authority faults, because etcd may trust other authorities for clients than the one that
            // signed its own certificate.
            let used = CertificateUsage { is_client: true, ..CertificateUsage::default() };
            let faults = files.faults(&used, SystemTime::now()).unwrap_or_default();
            for fault in faults.into_iter().filter(|fault| fault.kind != FaultKind::Authority) {
                checker.unfit("etcd-tls-certificate", fault.why);
            }
        }
        (None, false) => {}
    }
    files
}

/// Reports an error under the setting that names the unusable file. Any other error concerns the certificate.
fn add_tls_error(checker: &mut ConfigChecker<'_>, names: [&str; 3], error: &TlsError) {
    if let TlsError::File { path, why } = error
        && let Some(name) = names.into_iter().find(|name| checker.text(name).as_deref() == path.to_str())
    {
        return checker.add_error(name, why);
    }
    let [_, certificate, _] = names;
    checker.add_error(certificate, error.to_string());
}

fn check_tls_files(checker: &mut ConfigChecker<'_>, names: [&str; 3]) -> Option<TlsFiles> {
    let path = |name: &str| checker.text(name).filter(|text| !text.is_empty()).map(PathBuf::from);
    let [ca, certificate, key] = names.map(path);
    match TlsFiles::from_paths(ca, certificate, key) {
        Ok(files) => files,
        Err(missing) => {
            let rule =
                format!("must be set, because these settings work only together: {}", names.join(", "));
            checker.add_error(names.get(missing).copied().unwrap_or_default(), rule);
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use super::super::setting::Flags;
    use super::super::{ConfigPurpose, LoadedConfig, load, load_for};
    use crate::certificates::{Authority, CertificateSpec};

    const DAY: Duration = Duration::from_secs(24 * 60 * 60);

    /// Loads the configuration of a replica at 10.0.0.1, with a certificate for `host` and `holder` that
    /// expires in `days` minus 10 days.
    fn loaded(
        directory: &Path,
        host: &str,
        holder: &str,
        days: u32,
        more: &[(&'static str, &str)],
    ) -> LoadedConfig {
        let now = std::time::SystemTime::now();
        let (authority, ca) = Authority::new(now - 30 * DAY..now + 30 * DAY).unwrap();
        let (hosts, uris) = ([host.to_owned()], [format!("spiffe://example.org/metasrv/{holder}")]);
        let valid = now - 30 * DAY..now + days * DAY - 10 * DAY;
        let own =
            authority.issue(&CertificateSpec { name: "m1", hosts: &hosts, uris: &uris, valid }).unwrap();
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

    /// Tries each kind of address on each port, in each TLS mode, with and without `allow-plaintext`.
    #[test]
    fn a_plaintext_port_beyond_loopback_needs_the_setting() {
        let directory = tempfile::tempdir().unwrap();
        let near = ["127.0.0.1", "127.9.0.1", "[::1]", "[::ffff:127.0.0.1]"].map(|ip| (ip, false));
        let far = ["0.0.0.0", "[::]", "[::ffff:0.0.0.0]", "10.0.0.1", "[::ffff:10.0.0.1]", "[fd00::1]"];
        let ips = [&near[..], &far.map(|ip| (ip, true))].concat();
        // The settings of each mode, and whether it protects the gRPC port and the HTTP port.
        let modes: [(&[_], _, _); 5] = [
            (&super::REPLICA_TLS_SETTINGS.map(|name| (name, "")), false, false),
            (&[], true, true),
            (&[("tls-http", "off")], true, true),
            (&[("tls-clients", "none")], true, true),
            (&[("tls-clients", "none"), ("tls-http", "off")], true, false),
        ];
        let pairs = ips.into_iter().flat_map(|ip| [(ip, near[0]), (near[0], ip)]);
        for ((grpc, is_grpc_far), (http, is_http_far)) in pairs.chain([(("[::]", true), ("[::]", true))]) {
            let (grpc, http) = (format!("{grpc}:3002"), format!("{http}:3003"));
            for (mode, covers_grpc, covers_http) in modes {
                let error = |allow| {
                    let own = [("embedded", "/d"), ("grpc-addr", &grpc), ("http-addr", &http)];
                    let more = [&own, mode, &[("allow-plaintext", allow)]].concat();
                    loaded(directory.path(), "10.0.0.1", "replica", 20, &more).config.err()
                };
                let is_open = (is_grpc_far && !covers_grpc) || (is_http_far && !covers_http);
                let refusal = error("false").map(|error| error.to_string());
                assert_eq!(refusal.is_some(), is_open, "{grpc} {http} {mode:?}: {refusal:?}");
                if let Some(why) = refusal {
                    assert!(why.contains("--allow-plaintext") && why.contains("Set tls-"), "{why}");
                    assert_eq!(error("true"), None);
                }
            }
        }
    }

    #[test]
    fn a_tool_that_opens_only_the_store_accepts_any_listen_address() {
        let values = [("embedded", "/d".to_owned()), ("http-addr", "[::]:3003".to_owned())].into();
        let flags = Flags { config: None, values };
        let accepts = |purpose| load_for(purpose, &flags, []).config.is_ok();
        assert!(accepts(ConfigPurpose::Read) && accepts(ConfigPurpose::Write));
        assert!(!accepts(ConfigPurpose::Serve));
    }

    #[test]
    fn an_empty_file_is_reported_under_its_own_setting() {
        let directory = tempfile::tempdir().unwrap();
        let empty = tempfile::NamedTempFile::new().unwrap();
        for name in super::REPLICA_TLS_SETTINGS {
            let more = [("embedded", "/data"), (name, empty.path().to_str().unwrap())];
            let error =
                loaded(directory.path(), "10.0.0.1", "replica", 20, &more).config.unwrap_err().to_string();
            assert!(
                error.starts_with(&format!("{name} = ")) && error.contains("the file is empty"),
                "{error}"
            );
        }
    }

    /// Checks that a certificate that peers would reject is reported, but does not prevent startup. A wrong
    /// holder is accepted if no peer would check it.
    #[test]
    fn a_certificate_is_looked_at_as_other_replicas_do() {
        let directory = tempfile::tempdir().unwrap();
        let etcd = ("etcd-endpoints", "http://10.0.0.9:2379");
        let unfit = |host, holder, days, more: &[(&'static str, &str)]| {
            let loaded = loaded(directory.path(), host, holder, days, more);
            assert!(loaded.config.is_ok(), "{:?}", loaded.config);
            loaded.certificate_problems.iter().map(ToString::to_string).collect::<Vec<_>>()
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
