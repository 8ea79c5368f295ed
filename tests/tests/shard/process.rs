//! `examples/accounts` with the standard settings: TLS, metrics and readiness.

use metasrv_tests::binaries::binary;
use metasrv_tests::http::{Client, get};
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;
use metasrv_tests::secured::Secured;
use metasrv_tests::shard::database::Database;
use metasrv_tests::shard::service::RECOVERY;
use metasrv_tests::wait::eventually;
use metasrv_tls::{ClientTls, TlsFiles};
use rustix::process::Signal;

async fn expect(client: &Client, method: &str, path: &str, expected: &str) {
    eventually(RECOVERY, path, async || match client.request(method, path, "1").await?.to_string() {
        reply if reply.contains(expected) => Ok(()),
        reply => Err(reply),
    })
    .await;
}

/// Node 2 starts with a plain port.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_forward_with_tls_exactly_to_those_that_announce_it() {
    let (database, cluster) = (Database::start(), Secured::start(1, 0).await);
    let addrs = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
    let start = |id: usize, flags: &str| {
        let TlsFiles { ca, own } = cluster.files(&format!("datanode-{id}"));
        let own = own.unwrap();
        let line = format!(
            "--node-id {id} --addr {} --metasrv {} --database {} --tls-ca {} --tls-certificate {} --tls-key {} {flags}",
            addrs[id - 1],
            cluster.addrs(),
            database.url(),
            ca.display(),
            own.certificate.display(),
            own.key.display()
        );
        Process::start(
            &format!("accounts-{id}"),
            &binary("accounts"),
            line.split_whitespace(),
            cluster.directory(),
        )
    };
    let metactl = async |line: &str| {
        eventually(RECOVERY, line, async || match cluster.metactl("admin", line).await {
            run if run.code == 0 => Ok(()),
            run => Err(format!("{run:?}")),
        })
        .await;
    };
    let secure =
        |addr: &str, files| Client::new(addr).with_tls(ClientTls::with_protocol(files, b"http/1.1").unwrap());
    let [first, second] = addrs.each_ref().map(|addr| secure(addr, cluster.files("frontend")));

    let _first = start(1, "");
    cluster.connected(1).await;
    metactl("keyspace create accounts --range --wait").await;
    let mut plain = start(2, "--tls-clients off --linger 3s");
    expect(&Client::new(&addrs[1]), "PUT", "/accounts/ada/deposits/1", "200 1").await;
    assert!(get(&addrs[0], "/accounts/ada").await.is_err(), "plaintext is refused");
    let anonymous = secure(&addrs[0], TlsFiles { own: None, ..cluster.files("frontend") });
    assert!(anonymous.request("GET", "/accounts/ada", "").await.is_err(), "a certificate is required");
    metactl("region migrate 1 --to 2 --wait").await;
    expect(&first, "PUT", "/accounts/ada/deposits/2", "200 2").await;

    expect(&Client::new(&addrs[1]), "GET", "/ready", "200 ready").await;
    plain.signal(Signal::TERM);
    expect(&Client::new(&addrs[1]), "GET", "/ready", "503 the node is stopping").await;
    assert!(plain.ended(RECOVERY).await.success());
    let _second = start(2, "");
    cluster.connected(2).await;
    metactl("region migrate 1 --to 2 --wait").await;
    expect(&first, "PUT", "/accounts/ada/deposits/3", "200 3").await;
    expect(&second, "PUT", "/accounts/ada/deposits/3", "200 3").await;

    crate::roles::issue(&cluster, "viewer", &["viewer"]);
    let viewer = secure(&addrs[0], cluster.files("viewer"));
    for (method, path) in [("GET", "/accounts/ada"), ("PUT", "/accounts/ada/deposits/4"), ("PUT", "/metrics")]
    {
        expect(&viewer, method, path, "403 a viewer's certificate").await;
    }
    expect(&viewer, "GET", "/metrics", "datanode_shard_regions").await;

    let metrics = second.request("GET", "/metrics", "").await.unwrap().body;
    let page =
        std::fs::read_to_string(metasrv_tests::manifests::tools::top().join("docs/build/shard-layer.md"))
            .unwrap();
    for name in metrics.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()) {
        assert!(page.contains(&format!("`{name}`")), "the manual lacks {name}");
    }
    for series in ["regions 1", "pool_max_connections 14", "duration_seconds_count{operation=\"load\"}"] {
        assert!(metrics.contains(&format!("datanode_shard_{series}")), "{series}: {metrics}");
    }
}
