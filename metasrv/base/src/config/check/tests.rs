//! Tests of each validation rule, and that all errors are reported at once.

use std::ffi::OsString;

use super::super::setting::Flags;
use super::super::{Config, load, load_for};
use super::*;

fn checked(values: &[(&'static str, &str)]) -> Result<Config, ConfigErrors> {
    let values = values.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
    load(&Flags { config: None, values }, Vec::<(OsString, OsString)>::new()).config
}

fn problems(values: &[(&'static str, &str)]) -> Vec<String> {
    checked(values).unwrap_err().0.iter().map(Problem::to_string).collect()
}

/// Returns the error for one invalid setting in an otherwise valid configuration.
fn problem(name: &'static str, value: &str) -> String {
    let mut values = vec![(name, value)];
    if name != "etcd-endpoints" {
        values.push(("embedded", "/data"));
    }
    match problems(&values).as_slice() {
        [one] => one.clone(),
        other => panic!("{name} = {value}: {other:?}"),
    }
}

#[test]
fn little_is_enough() {
    let config = checked(&[("embedded", "/data"), ("name", "one")]).unwrap();
    assert_eq!(
        config,
        Config {
            name: "one".to_owned(),
            grpc_addr: "127.0.0.1:3002".parse().unwrap(),
            http_addr: "127.0.0.1:3003".parse().unwrap(),
            advertise_addr: "127.0.0.1:3002".to_owned(),
            store: StoreConfig::Embedded { dir: PathBuf::from("/data") },
            prefix: "/metasrv".to_owned(),
            timing: Timing::default(),
            sharding_round: ROUND,
            balance_delay: None,
            follower_replace_after: None,
            renewal_lane: true,
            etcd_compaction: false,
            adaptive_lease: true,
            installation: None,
            unnamed_storage: None,
            console: Default::default(),
            tls: None,
            etcd_tls: None,
            etcd_login: None,
            otlp_endpoint: None,
            log: LogConfig { level: "info".to_owned(), format: LogFormat::Text },
        }
    );
    assert!(checked(&[("embedded", "/data")]).unwrap().name.ends_with("-3002"));
}

#[test]
fn endpoints_are_split() {
    let config = checked(&[("etcd-endpoints", "http://a:2379, http://[::1]:2379/")]).unwrap();
    let endpoints = vec!["http://a:2379".to_owned(), "http://[::1]:2379".to_owned()];
    assert_eq!(config.store, StoreConfig::Etcd { endpoints });
    for wrong in
        ["", "a:2379", "ftp://a:2379", "http://a", "http://:1", "http://a:0", "http://a:1/x", "http://a b:1"]
    {
        assert!(problem("etcd-endpoints", wrong).contains("must be http://HOST:PORT"), "{wrong}");
    }
    for (wrong, meant) in [
        ("a:2379", "write http://a:2379"),
        ("https://a", "write https://a:2379"),
        ("http://fd00::1:2379", "write http://[fd00::1]:2379"),
    ] {
        assert!(problem("etcd-endpoints", wrong).contains(meant), "{}", problem("etcd-endpoints", wrong));
    }
}

/// Checks that the error for a password in an etcd URL hides the password, and points to
/// `etcd-password-file`.
#[test]
fn a_password_in_an_address_is_not_shown() {
    let why = problem("etcd-endpoints", "http://metasrv:hunter2@a:2379");
    assert!(!why.contains("hunter2") && why.contains("etcd-password-file"), "{why}");
}

#[test]
fn exactly_one_store() {
    assert!(problems(&[])[0].contains("must be set"));
    let both = problems(&[("embedded", "/data"), ("etcd-endpoints", "http://a:1")]);
    assert_eq!(both.len(), 1);
    assert!(both[0].contains("conflicts with embedded = \"/data\" (flag)"), "{both:?}");
    assert!(problems(&[("embedded", "")])[0].contains("must be a directory"));
}

#[test]
fn addresses_are_usable_by_others() {
    assert!(problem("grpc-addr", "localhost").contains("must be IP:PORT"));
    assert!(problem("grpc-addr", "127.0.0.1:0").contains("other than 0"));
    let wildcard = [("embedded", "/d"), ("grpc-addr", "0.0.0.0:3002"), ("allow-plaintext", "true")];
    assert!(matches!(&problems(&wildcard)[..], [one] if one.contains("advertise-addr: must be set")));
    assert!(problem("http-addr", "127.0.0.1:3002").contains("must differ"));
    assert!(problem("advertise-addr", "[::]:3002").contains("not a wildcard address"));
    assert!(problem("advertise-addr", "0.0.0.0:3002").contains("not a wildcard address"));
    assert!(problem("advertise-addr", "host").contains("must be HOST:PORT"));
    let config = checked(&[&wildcard[..], &[("advertise-addr", "meta-0.svc:3002")]].concat());
    assert_eq!(config.unwrap().advertise_addr, "meta-0.svc:3002");
    assert!(problem("advertise-addr", "fd00::1:3002").ends_with("write [fd00::1]:3002"));
}

/// Checks that a loopback advertise address causes a warning only if etcd is on another host.
#[test]
fn a_loopback_address_beside_an_etcd_elsewhere_is_a_warning() {
    let warned = |etcd: &str, advertised: &str| {
        let values = [("etcd-endpoints", etcd.to_owned()), ("advertise-addr", advertised.to_owned())].into();
        let loaded = load(&Flags { config: None, values }, []);
        assert!(loaded.config.is_ok());
        loaded.warnings.iter().any(|warning| warning.rule.contains("is a loopback address"))
    };
    assert!(warned("http://etcd.example:2379", "127.0.0.1:3002"));
    assert!(warned("http://127.0.0.1:2379,http://[fd00::1]:2379", "localhost:3002"));
    assert!(!warned("http://localhost:2379,http://[::1]:2379", "127.0.0.1:3002"));
    assert!(!warned("http://etcd.example:2379", "10.0.0.1:3002"));
    let by_default =
        load(&Flags { config: None, values: [("etcd-endpoints", "http://a:1".to_owned())].into() }, []);
    assert!(by_default.warnings[0].to_string().starts_with("advertise-addr = \"127.0.0.1:3002\" (default)"));
}

#[test]
fn names_and_prefixes() {
    for wrong in ["", "a b", "-a", "ä", &"x".repeat(64)] {
        assert!(problem("name", wrong).contains("must be 1 to 63"), "{wrong}");
    }
    for wrong in ["", "/", "metasrv", "/a/", "/a//b", "/a b", "/ä", &format!("/{}", "x".repeat(128))] {
        assert!(problem("prefix", wrong).contains("must begin with '/'"), "{wrong}");
    }
    assert_eq!(checked(&[("embedded", "/d"), ("prefix", "/a/b")]).unwrap().prefix, "/a/b");
    // Keys under these prefixes would fall inside the key range of another installation, such as /db.
    for (wrong, other) in [
        ("/db/v1", "the prefix /db."),
        ("/db/v10/v1/region", "the prefix /db/v10."),
        ("/v1", "the prefix /."),
    ] {
        assert!(problem("prefix", wrong).contains(other), "{}", problem("prefix", wrong));
    }
    assert!(checked(&[("embedded", "/d"), ("prefix", "/db/v10")]).is_ok());
    let values = [("embedded", "/d".to_owned()), ("prefix", "/db/v1".to_owned())].into();
    let to_read = load_for(ConfigPurpose::Read, &Flags { config: None, values }, []);
    assert_eq!(to_read.config.unwrap().prefix, "/db/v1", "what is there can be saved and restored elsewhere");
}

#[test]
fn durations_and_logs() {
    assert!(problem("region-lease", "5").contains("with its unit"));
    assert!(problem("etcd-lease-ttl", "1s").contains("at least 2s"));
    assert!(problem("log-level", "inof").contains("did you mean info?"));
    assert!(problem("log-format", "xml").contains("text or json"));
    let config = checked(&[("embedded", "/d"), ("log-level", "warn,metasrv=debug")]).unwrap();
    assert_eq!(config.log.level, "warn,metasrv=debug");
    let spaced =
        checked(&[("embedded", "/d"), ("log-level", "warn, metasrv = DEBUG "), ("log-format", "JSON")]);
    assert_eq!(
        spaced.unwrap().log,
        LogConfig { level: "warn,metasrv=debug".to_owned(), format: LogFormat::Json }
    );
}

#[test]
fn everything_wrong_is_reported_at_once() {
    let problems = problems(&[
        ("name", "a b"),
        ("grpc-addr", "x"),
        ("http-addr", "y"),
        ("advertise-addr", "z"),
        ("etcd-endpoints", "a,b"),
        ("prefix", "p"),
        ("etcd-lease-ttl", "1500ms"),
        ("heartbeat-interval", "1ms"),
        ("region-lease", "1ms"),
        ("log-level", "loud"),
        ("log-format", "yaml"),
    ]);
    // Each invalid setting must appear in at least one error.
    for name in [
        "name",
        "grpc-addr",
        "http-addr",
        "advertise-addr",
        "etcd-endpoints",
        "prefix",
        "etcd-lease-ttl",
        "heartbeat-interval",
        "region-lease",
        "log-level",
        "log-format",
    ] {
        assert!(
            problems.iter().any(|problem| problem.starts_with(&format!("{name} = "))),
            "{name}: {problems:#?}"
        );
    }
}

#[test]
fn every_address_is_reached_over_loopback() {
    let reached = |text: &str| local_address(text.parse().unwrap()).to_string();
    assert_eq!(reached("0.0.0.0:1"), "127.0.0.1:1");
    assert_eq!(reached("[::]:1"), "127.0.0.1:1");
    assert_eq!(reached("10.0.0.1:1"), "10.0.0.1:1");
}
