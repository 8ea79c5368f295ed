//! Without TLS, nothing listens beyond loopback unless `allow-plaintext` is set.

use std::path::Path;

use metasrv_tests::binaries::binary;
use metasrv_tests::manifests::tools::top;
use metasrv_tests::metactl::{self, Run};
use metasrv_tests::ports::free_port;
use metasrv_tests::secured::certificates;

/// An address that is reserved for documentation. A program that gets past the check fails to bind it, so these tests
/// open no port.
const FOREIGN: &str = "192.0.2.1";

async fn run(directory: &Path, line: &str, allowing_variable: Option<&str>) -> Run {
    let (program, arguments) = line.split_once(' ').unwrap();
    let mut command = tokio::process::Command::new(binary(program));
    command.args(arguments.split_whitespace()).current_dir(directory).kill_on_drop(true);
    command.envs(allowing_variable.map(|name| (name, "true")));
    metactl::run(command).await
}

/// Starts each program with each port beyond loopback. It must create nothing, and try to bind only with the setting.
#[tokio::test]
async fn a_program_refuses_before_it_creates_or_binds_anything() {
    let (port, http) = (free_port(), free_port());
    let replica = ("metasrv serve --embedded data".to_owned(), "METASRV_ALLOW_PLAINTEXT");
    let datanode = format!("datanode run --node-id 1 --metasrv 127.0.0.1:{} --data data", free_port());
    let datanode = (datanode, "DATANODE_ALLOW_PLAINTEXT");
    for (start, variable) in [replica, datanode] {
        for (flag, grpc_ip, http_ip) in
            [("grpc-addr", FOREIGN, "127.0.0.1"), ("http-addr", "127.0.0.1", FOREIGN)]
        {
            let directory = tempfile::tempdir().unwrap();
            let line = format!("{start} --grpc-addr {grpc_ip}:{port} --http-addr {http_ip}:{http}");
            run(directory.path(), &line, None)
                .await
                .fails(64, &[flag, "--allow-plaintext", variable, "tls-ca"]);
            assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0, "{line}");
            run(directory.path(), &line, Some(variable)).await.fails(1, &["cannot listen on", FOREIGN]);
        }
    }
}

/// A certificate for the connection to metasrv does not protect a port on which TLS is switched off.
#[tokio::test]
async fn a_datanode_needs_tls_on_its_own_port() {
    let directory = tempfile::tempdir().unwrap();
    certificates(directory.path(), "tls").await;
    let start = format!(
        "datanode run --node-id 1 --metasrv 127.0.0.1:{} --data data --grpc-addr {FOREIGN}:4001 --tls-ca tls/ca.pem",
        free_port()
    );
    let certified = format!("{start} --tls-certificate tls/datanode-1.pem --tls-key tls/datanode-1.key");
    for line in [start, format!("{certified} --tls-clients off")] {
        run(directory.path(), &line, None).await.fails(64, &["--allow-plaintext"]);
    }
    run(directory.path(), &certified, None).await.fails(1, &["cannot listen on"]);
}

/// The sample listens on all addresses. Each source of the setting makes it valid, and so does TLS.
#[tokio::test]
async fn config_check_refuses_the_sample_until_it_has_tls_or_the_setting() {
    let directory = tempfile::tempdir().unwrap();
    let (path, sample) =
        (directory.path(), std::fs::read_to_string(top().join("deploy/metasrv.toml")).unwrap());
    std::fs::write(path.join("sample.toml"), &sample).unwrap();
    std::fs::write(path.join("allowed.toml"), sample.replace("# allow-plaintext", "allow-plaintext"))
        .unwrap();
    certificates(path, "tls").await;
    let check = "metasrv config check --config";
    run(path, &format!("{check} sample.toml"), None)
        .await
        .fails(64, &["grpc-addr", "allow-plaintext", "tls-ca"]);
    let tls = "sample.toml --advertise-addr localhost:3002 --tls-ca tls/ca.pem --tls-certificate tls/replica.pem \
               --tls-key tls/replica.key";
    for (arguments, variable) in [
        ("allowed.toml", None),
        ("sample.toml --allow-plaintext", None),
        ("sample.toml", Some("METASRV_ALLOW_PLAINTEXT")),
        (tls, None),
    ] {
        let checked = run(path, &format!("{check} {arguments}"), variable).await;
        assert_eq!((checked.code, checked.data.as_str()), (0, "ok\n"), "{arguments}: {checked:?}");
    }
}
