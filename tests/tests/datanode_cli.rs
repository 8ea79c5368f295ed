//! The command line of the program `datanode`: keys, addresses, logs, and the errors of a misconfigured
//! connection.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use futures_util::future::join_all;
use metasrv_tests::binaries::binary;
use metasrv_tests::machine;
use metasrv_tests::metactl::{Run, bare, run};
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;
use metasrv_tests::wait::eventually;
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::Command;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Fragments of transport errors that must not reach the user.
const RAW_ERRORS: [&str; 6] =
    ["frame with invalid size", "roken pipe", "os error", "h2 protocol", "transport error", "dns error"];

/// One replica with an embedded store.
struct Replica {
    grpc: String,
    http: String,
    _process: Process,
}

impl Replica {
    async fn start(directory: &Path, port: u16, tls: bool) -> Replica {
        let (grpc, http) = (format!("127.0.0.1:{port}"), format!("127.0.0.1:{}", free_port()));
        let flags = |name| if tls { tls_flags(directory, name) } else { String::new() };
        let store = directory.join(format!("store-{port}"));
        let line = format!(
            "serve --embedded {} --grpc-addr {grpc} --http-addr {http} {}",
            store.display(),
            flags("replica")
        );
        let process = Process::start(
            &format!("metasrv-{port}"),
            &binary("metasrv"),
            line.split_whitespace(),
            directory,
        );
        eventually(TIMEOUT, "the replica is the leader", async || {
            let listed = bare(&format!("node list --metasrv {grpc} {}", flags("admin"))).await;
            if listed.code == 0 { Ok(()) } else { Err(listed.said) }
        })
        .await;
        Replica { grpc, http, _process: process }
    }

    /// Creates the range keyspace `users` as soon as a datanode can host it.
    async fn create_keyspace(&self, flags: &str) {
        eventually(TIMEOUT, "the keyspace is created", async || {
            let line = format!("keyspace create users --range --wait --yes --metasrv {} {flags}", self.grpc);
            let created = bare(&line).await;
            if created.code == 0 { Ok(()) } else { Err(created.said) }
        })
        .await;
    }
}

/// Returns a temporary directory with the certificates of `metactl cert dev`.
async fn directory_with_certificates() -> TempDir {
    let directory = machine::disks().unwrap();
    let created = bare(&format!("cert dev --directory {}", directory.path().display())).await;
    assert_eq!(created.code, 0, "{created:?}");
    directory
}

fn tls_flags(directory: &Path, name: &str) -> String {
    let path = directory.display();
    format!("--tls-ca {path}/ca.pem --tls-certificate {path}/{name}.pem --tls-key {path}/{name}.key")
}

/// Starts datanode 1 with a new port and data directory.
fn start_datanode(directory: &Path, flags: &str) -> Process {
    let (path, port) = (directory.display(), free_port());
    let line = format!(
        "run --node-id 1 --grpc-addr 127.0.0.1:{port} --data {path}/data-{port} --shared {path}/regions {flags}"
    );
    Process::start(&format!("datanode-{port}"), &binary("datanode"), line.split_whitespace(), directory)
}

/// Returns a `datanode` command that inherits no variables.
fn command(line: &str) -> Command {
    let mut command = Command::new(binary("datanode"));
    command
        .args(line.split_whitespace())
        .env_clear()
        .env("XDG_CONFIG_HOME", "/nonexistent")
        .stdin(Stdio::null())
        .kill_on_drop(true);
    command
}

async fn datanode(line: &str) -> Run {
    run(command(line)).await
}

/// Goal: each misconfigured connection is reported with its cause and its cure, and is logged only once.
/// Method: a plaintext and a TLS replica; `datanode get` and `datanode run` with each mistake.
#[tokio::test]
async fn a_misconfigured_connection_is_reported_with_its_cause_and_cure() {
    let (directory, strangers) = (directory_with_certificates().await, directory_with_certificates().await);
    let path = directory.path();
    let (plain, secure) =
        tokio::join!(Replica::start(path, free_port(), false), Replica::start(path, free_port(), true));
    let (tls, only_ca) = (tls_flags(path, "datanode-1"), format!("--tls-ca {}/ca.pem", path.display()));
    let foreign_ca = tls_flags(strangers.path(), "datanode-1");
    let foreign_certificate =
        format!("{only_ca} --tls-cert{}", foreign_ca.split_once("--tls-cert").unwrap().1);
    // A label of more than 63 bytes fails in the resolver, so the test sends no DNS query.
    let unknown_host = format!("{}.invalid:3002", "x".repeat(64));
    let closed_port = format!("127.0.0.1:{}", free_port());
    let mistakes = [
        (&secure.grpc, "", "the server requires TLS (set --tls-ca, --tls-certificate and --tls-key)"),
        (
            &plain.grpc,
            &*tls,
            "the server does not use TLS (remove --tls-ca, --tls-certificate and --tls-key)",
        ),
        (&plain.http, "", "the port serves HTTP, not gRPC (use the replica's gRPC port"),
        (&plain.http, &*tls, "the port serves HTTP, not gRPC (use the replica's gRPC port"),
        (&secure.http, &*tls, "not gRPC (use the replica's gRPC port"),
        (&secure.grpc, &*foreign_ca, "the server's certificate is not signed by a trusted CA (set --tls-ca"),
        (&secure.grpc, &*only_ca, "the server requires a client certificate (set --tls-certificate"),
        (&secure.grpc, &*foreign_certificate, "the server rejected the client certificate (set --tls-cert"),
        (&closed_port, "", "connection refused (start metasrv there, or correct the address)"),
        (&unknown_host, "", "the host name does not resolve (correct the address, or check DNS)"),
    ];
    join_all(mistakes.map(async |(addr, flags, expected)| {
        let process = start_datanode(path, &format!("--metasrv {addr} {flags} --log-level datanode=debug"));
        let get = datanode(&format!("get --keyspace users ada --timeout 5s --metasrv {addr} {flags}")).await;
        get.fails(1, &[addr, expected]);
        assert_eq!(get.said.lines().count(), 1, "{get:?}");
        // Retries repeat the cause at the debug level.
        let log = process.wait_until_log(expected, |log| log.matches(expected).count() >= 3).await;
        let warnings = log.lines().filter(|line| line.contains("WARN") && line.contains(expected));
        assert_eq!(warnings.count(), 1, "{log}");
        for raw in RAW_ERRORS {
            assert!(!get.said.contains(raw) && !log.contains(raw), "{raw}: {get:?}\n{log}");
        }
    }))
    .await;
}

/// Goal: a datanode that starts before its replica also logs the second cause. Method: a closed port, on which
/// a TLS replica then starts.
#[tokio::test]
async fn a_new_cause_is_logged_again() {
    let (directory, port) = (directory_with_certificates().await, free_port());
    let process = start_datanode(directory.path(), &format!("--metasrv 127.0.0.1:{port}"));
    process.wait_for_log("connection refused").await;
    let _replica = Replica::start(directory.path(), port, true).await;
    process.wait_for_log("the server requires TLS").await;
}

/// Goal: the variables of `metactl` also serve `datanode`, unless a flag names another address. Method: a TLS
/// replica and a datanode with a plaintext port, which also shows the cure for that mismatch.
#[tokio::test]
async fn the_variables_of_metactl_are_the_fallback() {
    let directory = directory_with_certificates().await;
    let path = directory.path();
    let replica = Replica::start(path, free_port(), true).await;
    let flags = format!("--metasrv {} {} --tls-clients false", replica.grpc, tls_flags(path, "datanode-1"));
    let _datanode = start_datanode(path, &flags);
    replica.create_keyspace(&tls_flags(path, "admin")).await;
    let with_variables = async |line: &str| {
        let mut command = command(line);
        command.env("METACTL_METASRV", &replica.grpc).env("METACTL_TLS_CA", path.join("ca.pem"));
        command.env("METACTL_TLS_CERTIFICATE", path.join("admin.pem"));
        command.env("METACTL_TLS_KEY", path.join("admin.key"));
        run(command).await
    };
    with_variables("put -k users ada 1815").await.fails(1, &["does not use TLS (add --plain-datanodes)"]);
    let put = with_variables("put -k users ada 1815 --plain-datanodes").await;
    assert_eq!(put.code, 0, "{put:?}");
    assert_eq!(with_variables("get -k users ada --plain-datanodes").await.data, "1815\n");
    let explicit = with_variables(&format!("get -k users ada --metasrv {}", replica.grpc)).await;
    explicit.fails(1, &["the server requires TLS"]);
}

/// Goal: printed keys can be typed back, and errors name the cure. Method: keys that need each notation, an
/// unknown keyspace, and then a region whose only datanode was killed.
#[tokio::test]
async fn keys_round_trip_and_errors_name_the_cure() {
    let directory = machine::disks().unwrap();
    let replica = Replica::start(directory.path(), free_port(), false).await;
    let metasrv = format!("--metasrv {}", replica.grpc);
    let process = start_datanode(directory.path(), &metasrv);
    replica.create_keyspace("").await;
    let on_key = async |line: &str, key: &str, value: Option<&str>| {
        let mut command = command(&format!("{line} --keyspace users {metasrv}"));
        command.arg(key).args(value);
        run(command).await
    };
    let keys = [("put", "0x00ff"), ("put", "0x2d76"), ("put --text", "0x41"), ("put", "Müller & Co")];
    for (value, (line, key)) in keys.into_iter().enumerate() {
        let put = on_key(line, key, Some(&value.to_string())).await;
        assert_eq!(put.code, 0, "{put:?}");
    }
    let scanned = datanode(&format!("scan --keyspace users {metasrv}")).await.data;
    assert_eq!(scanned, "0x00ff\t0\n0x2d76\t1\n0x30783431\t2\nMüller & Co\t3\n");
    for (key, value) in scanned.lines().filter_map(|line| line.split_once('\t')) {
        assert_eq!(on_key("get --raw", key, None).await.data, value);
    }
    assert_eq!(on_key("scan --text", "--prefix=0x", None).await.data, "0x30783431\t2\n");
    on_key("get", "0xyz", None).await.fails(64, &["--text"]);
    on_key("get", "new york", None).await.fails(4, &["keyspace users has no key 'new york'"]);

    let create = format!("metactl keyspace create usres --hash {metasrv}");
    datanode(&format!("get -k usres ada {metasrv}"))
        .await
        .fails(4, &["The only keyspace is users.", &create]);

    process.kill();
    on_key("scan --timeout 5s", "--limit=1", None).await.fails(1, &["datanode 1 at", "connection refused"]);
    eventually(TIMEOUT, "the error has metasrv's explanation", async || {
        let put = on_key("put --timeout 5s", "ada", Some("1815")).await;
        let is_explained = put.code == 1 && put.said.contains("\nregion 1 has no writer: ");
        if is_explained { Ok(()) } else { Err(put.said) }
    })
    .await;
}

/// Goal: with `--log-format json` every line is JSON, and the commit is logged and reported to metasrv.
/// Method: a supervised datanode, so that both of its processes log.
#[tokio::test]
async fn the_commit_is_logged_as_json_and_reported() {
    let directory = machine::disks().unwrap();
    let replica = Replica::start(directory.path(), free_port(), false).await;
    let process = start_datanode(
        directory.path(),
        &format!("--metasrv {} --supervised --log-format json", replica.grpc),
    );
    let log = process.wait_for_log("found the metasrv leader").await;
    let whole_lines = log.rsplit_once('\n').unwrap().0.lines();
    let lines: Vec<Value> = whole_lines.map(|line| serde_json::from_str(line).expect(line)).collect();
    let start = lines.iter().find(|line| line["message"] == "starting the datanode").unwrap();
    let (version, commit) = (start["version"].as_str().unwrap(), start["commit"].as_str().unwrap());
    let expected = if commit.is_empty() { version.to_owned() } else { format!("{version} ({commit})") };
    assert_eq!(datanode("--version").await.data, format!("datanode {expected}\n"));
    let admin = metasrv_client::MetaClient::frontend([&replica.grpc]).unwrap().admin();
    eventually(TIMEOUT, "metasrv knows the commit", async || {
        let nodes = admin.list_nodes().await.map_err(|error| error.to_string())?.nodes;
        if nodes.iter().any(|node| node.commit == commit) { Ok(()) } else { Err(format!("{nodes:?}")) }
    })
    .await;
}
