//! The reference datanode's own port, with certificates.

use std::time::Duration;

use metasrv_base::peer::PeerConnector;
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{DatanodeStatusRequest, PutRequest};
use metasrv_tests::binaries::binary;
use metasrv_tests::machine;
use metasrv_tests::metactl::bare;
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;
use metasrv_tests::secured::{Secured, certificates, channel, files};
use metasrv_tests::wait::eventually;
use metasrv_tls::{ClientTls, Dialer, TlsFiles};

const SOON: Duration = Duration::from_secs(30);

/// Puts a pair; says why it was not put.
async fn put(port: u16, tls: Option<&TlsFiles>, region_id: u64) -> Result<(), String> {
    let tls = tls.map(|files| ClientTls::new(files.clone()).unwrap());
    let mut request = tonic::Request::new(PutRequest { region_id, key: b"k".into(), value: b"v".into() });
    request.set_timeout(SOON);
    let put = KeyValueClient::new(channel(port, tls)).put(request).await;
    put.map(drop).map_err(|status| format!("{:?}: {}", status.code(), status.message()))
}

/// Goal: regions are written to over TLS by whoever has a certificate, and by nobody else; a port that was left plain stays so.
/// Method: two datanodes, the second with a plain port; a put in each way, and the health command as a container runs it.
#[tokio::test]
async fn regions_are_written_to_by_whoever_has_a_certificate() {
    let secured = Secured::start(1, 0).await;
    let (port, plain_port) = (free_port(), free_port());
    let first = secured.datanode_at(1, "datanode-1", port, &[]);
    let _second = secured.datanode_at(2, "datanode-2", plain_port, &["--tls-clients=off"]);
    secured.connected(2).await;
    let region = async |node: u64| {
        let line = format!("region create --count 1 --on {node} --wait --timeout 30s -o json");
        secured.metactl("admin", &line).await.rows()[0]["region_id"].as_u64().unwrap()
    };
    let (region, plain_region) = (region(1).await, region(2).await);
    let frontend = secured.files("frontend");
    eventually(SOON, "a put with a certificate", async || put(port, Some(&frontend), region).await).await;
    eventually(SOON, "a put to a plain port", async || put(plain_port, None, plain_region).await).await;

    certificates(secured.directory(), "strangers").await;
    let strangers = files(&secured.directory().join("strangers"), "frontend");
    let wrong = [
        ("plain", None),
        ("no certificate", Some(TlsFiles { own: None, ..frontend.clone() })),
        ("a stranger's", Some(TlsFiles { ca: frontend.ca.clone(), own: strangers.own })),
    ];
    for (what, files) in wrong {
        put(port, files.as_ref(), region).await.expect_err(what);
    }
    eventually(SOON, "the datanode says whom it refused", async || {
        let log = first.log();
        let said = |reason: &&str| log.contains(&format!("reason=\"{reason}\""));
        match ["not_tls", "no_certificate", "unknown_issuer"].iter().find(|reason| !said(reason)) {
            None => Ok(()),
            Some(reason) => Err(format!("not {reason}: {log}")),
        }
    })
    .await;

    let own = secured.files("datanode-1");
    let health = |certificate: bool| {
        let mut command = std::process::Command::new(binary("datanode"));
        command.args(["health", "--grpc-addr", &format!("127.0.0.1:{port}")]);
        if let (true, Some(files)) = (certificate, &own.own) {
            command.env("DATANODE_TLS_CA", &own.ca).env("DATANODE_TLS_CERTIFICATE", &files.certificate);
            command.env("DATANODE_TLS_KEY", &files.key);
        }
        command.output().unwrap()
    };
    assert!(health(true).status.success(), "{:?}", health(true));
    assert!(!health(false).status.success(), "it is answered without a certificate");
}

/// Goal: `NAME@IP:PORT` is dialed by its address and checked by its name. Method: a replica and a datanode whose certificates have no address, and a
/// name that nothing resolves; then the same address with another name, and with none.
#[tokio::test]
async fn an_address_is_dialed_and_its_name_is_checked() {
    let directory = machine::disks().unwrap();
    let (path, [replica, http, port]) = (directory.path().display(), [(); 3].map(|()| free_port()));
    assert_eq!(bare(&format!("cert dev --directory {path} --hosts pod.invalid")).await.code, 0);
    let tls = |name| {
        format!("--tls-ca {path}/ca.pem --tls-certificate {path}/{name}.pem --tls-key {path}/{name}.key")
    };
    let at = |port| format!("--grpc-addr 127.0.0.1:{port} --advertise-addr pod.invalid@[127.0.0.1]:{port}");
    let start = |name, line: String| Process::start(name, &binary(name), line.split(' '), directory.path());
    let metasrv = format!("--metasrv pod.invalid@[127.0.0.1]:{replica}");
    let _running = [
        start(
            "metasrv",
            format!(
                "serve --embedded {path}/m --http-addr 127.0.0.1:{http} {} {}",
                at(replica),
                tls("replica")
            ),
        ),
        start(
            "datanode",
            format!(
                "run --node-id 1 --data {path}/d --shared {path}/r {metasrv} {} {}",
                at(port),
                tls("datanode-1")
            ),
        ),
    ];
    let metactl =
        async |line| bare(&format!("{line} -o json --timeout 30s {metasrv} {}", tls("admin"))).await;
    eventually(SOON, "the datanode renews by UDP", async || {
        let status = metactl("status").await;
        let said: serde_json::Value = serde_json::from_str(&status.data).unwrap_or_default();
        if said["nodes_on_lane"] == 1 { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
    let advertised = format!("pod.invalid@127.0.0.1:{port}");
    assert_eq!(metactl("node list").await.rows()[0]["addr"], advertised);
    let peers = PeerConnector::new(
        Dialer::default().secured(ClientTls::new(files(directory.path(), "frontend")).ok()),
    );
    KeyValueClient::new(peers.connect(&advertised).await.unwrap())
        .status(DatanodeStatusRequest {})
        .await
        .unwrap();
    for name in ["other.invalid@", ""] {
        let why = peers.connect(&format!("{name}127.0.0.1:{port}")).await.unwrap_err();
        assert!(why.contains("not valid for name"), "{why}");
    }
}
