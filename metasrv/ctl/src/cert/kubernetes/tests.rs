//! Tests of the Secrets that `metactl cert kubernetes` prints.

use std::ffi::OsString;
use std::os::unix::fs::PermissionsExt as _;

use metasrv_tls::{CertificateUsage, FaultKind, OwnCertificate, TlsFiles};

use super::*;
use crate::cli::{CertCommand, Command, parse};

/// Runs a subcommand, and returns the files of each Secret by `NAMESPACE/NAME`.
fn run_in(directory: &Path, line: &str) -> Result<BTreeMap<String, Value>, Failure> {
    let line = format!("metactl cert kubernetes {line} --directory {}", directory.display());
    let parsed = parse(line.split(' ').map(OsString::from).collect()).unwrap();
    let Command::Cert { command: CertCommand::Kubernetes { command } } = parsed.cli.command else {
        panic!("{line} is another command")
    };
    let entry = |secret: Value| {
        let [namespace, name] = ["namespace", "name"].map(|it| secret["metadata"][it].as_str().unwrap());
        (format!("{namespace}/{name}"), secret["stringData"].clone())
    };
    Ok(secrets(&command)?.into_iter().map(entry).collect())
}

/// Returns the reasons for which the holder of `peer` would reject the certificate `file` of `secret`.
fn faults(
    secret: &Value,
    file: &str,
    peer: &Value,
    name: Option<&str>,
    host: Option<&str>,
) -> Vec<FaultKind> {
    let directory = tempfile::tempdir().unwrap();
    let put = |secret: &Value, name: &str| {
        std::fs::write(directory.path().join(name), secret[name].as_str().unwrap()).unwrap();
        directory.path().join(name)
    };
    let [certificate, key] = ["crt", "key"].map(|ending| put(secret, &format!("{file}.{ending}")));
    let files = TlsFiles { ca: put(peer, "ca.crt"), own: Some(OwnCertificate { certificate, key }) };
    let faults = files.faults(&CertificateUsage { host, is_client: true, name }, SystemTime::now());
    faults.unwrap().iter().map(|fault| fault.kind).collect()
}

fn contents(directory: &Path) -> BTreeMap<OsString, String> {
    let entries = directory.read_dir().unwrap().map(Result::unwrap);
    entries.map(|entry| (entry.file_name(), std::fs::read_to_string(entry.path()).unwrap())).collect()
}

#[test]
fn a_renewal_prints_every_secret_with_its_identity_and_no_key_of_a_ca() {
    let directory = tempfile::tempdir().unwrap();
    let run = |line| run_in(directory.path(), line).unwrap();
    let first = run("init --namespace db --datanodes 1");
    run("issue shop --role viewer --namespace web");
    assert_eq!(Vec::from_iter(run("issue shop --role client --namespace web").keys()), ["web/shop-tls"]);
    run("issue ada --role operator");
    run("issue feeds --role sidecar --keyspace feeds");
    run("issue pairs --role datanode --nodes 7,8 --hosts pairs.db.svc");
    run("renew --datanodes 2");
    let all = run("renew");
    assert_eq!(all.len(), 9);
    for (secret, file, name, host) in [
        ("db/metasrv-tls", "tls", "replica", Some("metasrv-4.metasrv-peers.db.svc")),
        ("db/metasrv-admin-tls", "tls", "admin", None),
        ("db/metasrv-scrape-tls", "tls", "viewer", None),
        ("db/datanode-tls", "2", "datanode/0/2", Some("datanode-2.datanode-peers.db.svc")),
        ("web/shop-tls", "tls", "frontend", None),
        ("db/ada-tls", "tls", "operator/ada", None),
        ("db/feeds-tls", "tls", "sidecar/0/feeds", Some("feeds.sidecar.metasrv.internal")),
        ("db/pairs-tls", "8", "datanode/0/8", Some("pairs.db.svc")),
    ] {
        let faults_at = |peer: &str| faults(&all[secret], file, &first[peer], Some(name), host);
        assert_eq!(faults_at("db/metasrv-tls"), [], "{secret}");
        assert_eq!(faults_at("db/etcd-tls"), [FaultKind::Authority], "{secret}");
    }
    assert_eq!(faults(&all["db/etcd-tls"], "tls", &first["db/etcd-tls"], None, Some("etcd-2")), []);
    for (name, content) in contents(directory.path()) {
        let path = directory.path().join(name);
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o077, 0, "{path:?}");
        if content.contains("PRIVATE KEY") {
            assert!(!json!(all).to_string().contains(content.lines().nth(2).unwrap()), "{path:?}");
        }
    }
}

#[test]
fn a_mistake_changes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let refuses = |cases: &[(&str, &str)]| {
        let before = contents(directory.path());
        for (line, message) in cases {
            let failure = format!("{:?}", run_in(directory.path(), line).unwrap_err());
            assert!(failure.contains(message), "{line}: {failure}");
            assert_eq!(contents(directory.path()), before, "{line}");
        }
    };
    refuses(&[
        ("renew", "does not exist"),
        ("issue shop --role client", "does not exist"),
        ("init --namespace My_Space", "lower-case"),
        ("init --datanodes 18446744073709551615", "at most 200"),
        ("init --valid-for 0s", "more than zero"),
    ]);
    std::fs::write(directory.path().join("ca.pem"), "foreign").unwrap();
    refuses(&[("init", "not empty")]);
    std::fs::remove_file(directory.path().join("ca.pem")).unwrap();
    run_in(directory.path(), "init --datanodes 0").unwrap();
    refuses(&[
        ("init", "not empty"),
        ("renew --datanodes 201", "at most 200"),
        ("issue metasrv-admin --role viewer", "itself uses"),
        ("issue Shop --role client", "lower-case"),
        ("issue shop --role client --hosts a", "only datanodes and sidecars"),
        ("issue shop --role client --nodes 1", "no other role"),
        ("issue pairs --role datanode", "needs --nodes"),
        ("issue feeds --role sidecar", "needs --keyspace"),
    ]);
    std::fs::copy(directory.path().join("etcd-ca.key"), directory.path().join("ca.key")).unwrap();
    refuses(&[("renew --datanodes 5", "no certificate for ca.key")]);
}
