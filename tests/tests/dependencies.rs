//! Dependencies that are slow, limited or about to fail: the log's reader, etcd, open files and certificates.

use std::path::Path;
use std::time::{Duration, SystemTime};

use metasrv_proto::admin::PutRequest;
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_tests::binaries::binary;
use metasrv_tests::cluster::{Builder, Cluster};
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;
use metasrv_tests::replica::channel;
use metasrv_tests::secured::Secured;
use metasrv_tests::wait::eventually;
use metasrv_tests::{http, metactl};

use crate::tls::sign;

const LONG: Duration = Duration::from_secs(60);

fn quick() -> Builder {
    Cluster::builder().timing("5s", "3s", "300ms")
}

async fn wait_for_metric(cluster: &Cluster, line: &str) {
    eventually(LONG, line, async || {
        cluster.replicas[0]
            .metrics()
            .await?
            .contains(line)
            .then_some(())
            .ok_or_else(|| "it is missing".to_owned())
    })
    .await;
}

/// Starts a datanode through `script`, which gets its command line as `"$@"`. Returns the address of its metrics.
fn start_wrapped(cluster: &Cluster, script: &str) -> (Process, String) {
    let (grpc, http) = (free_port(), format!("127.0.0.1:{}", free_port()));
    let line = format!(
        "run --node-id=1 --metasrv={} --grpc-addr=127.0.0.1:{grpc} --http-addr={http} --data=data --shared=regions",
        cluster.addrs()[0]
    );
    let program = binary("datanode").display().to_string();
    let arguments = ["-c", script, "sh", &program].into_iter().chain(line.split(' '));
    (Process::start("datanode-1", Path::new("sh"), arguments, cluster.directory()), http)
}

async fn put_to_each_region(cluster: &Cluster) {
    let regions = cluster.regions(0).await.unwrap();
    let mut datanode = KeyValueClient::new(channel(&regions[0].node_addr));
    for region in regions {
        let put = PutRequest { region_id: region.region_id, key: b"k".to_vec(), value: b"v".to_vec() };
        eventually(LONG, "a put succeeds", async || datanode.put(put.clone()).await).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_datanode_serves_requests_and_metrics_while_nobody_reads_its_log() {
    let cluster = quick().etcd(0).start().await;
    // The datanode inherits both ends of a pipe that is already full.
    let script = "mkfifo log; exec 3<>log; dd if=/dev/zero of=log bs=4096 oflag=nonblock; exec \"$@\" 2>log";
    let (_datanode, addr) = start_wrapped(&cluster, script);
    cluster.connected(&[1]).await;
    cluster.create_regions(2, None).await;
    put_to_each_region(&cluster).await;
    let metrics = http::get(&addr, "/metrics").await.unwrap().body;
    for line in ["datanode_regions_writable 2", "datanode_request_duration_seconds_count{operation=\"put\"}"]
    {
        assert!(metrics.contains(line), "{metrics}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_datanode_takes_only_the_regions_that_its_open_files_allow() {
    let cluster = quick().etcd(0).start().await;
    let _datanode = start_wrapped(&cluster, "ulimit -n 256; ulimit -Sn 100; exec \"$@\"");
    cluster.connected(&[1]).await;
    cluster.create_regions(96, None).await;
    assert_ne!(metactl::on(&cluster, "region create --count 1").await.code, 0);
    put_to_each_region(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_fits_the_limits_of_etcd_and_the_lost_datanode_stays_visible() {
    let mut cluster = quick().etcd_arguments(&["--max-txn-ops", "64"]).datanodes(2).start().await;
    cluster.connected(&[1, 2]).await;
    for _ in 0..8 {
        cluster.create_regions(20, None).await;
    }
    cluster.all_writable(160, LONG).await;
    cluster.datanode(1).process.take().unwrap().kill();
    eventually(LONG, "all regions have failed over", async || {
        let regions = cluster.regions(0).await.map_err(|status| status.to_string())?;
        regions.iter().find(|it| it.node_id == 1 || !it.writable).map_or(Ok(()), |it| Err(format!("{it:?}")))
    })
    .await;
    wait_for_metric(&cluster, "metasrv_conditions{condition=\"store_limits\"} 1").await;
    wait_for_metric(&cluster, "metasrv_nodes_missing 1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_dead_etcd_member_is_a_warning() {
    let mut cluster = Cluster::steady().etcd(3).start().await;
    cluster.leader().await;
    cluster.etcd.as_mut().unwrap().kill_member(2);
    wait_for_metric(&cluster, "metasrv_conditions{condition=\"etcd_member_down\"} 1").await;
    let status = metactl::on(&cluster, "status -o json").await;
    assert!(status.data.contains(&cluster.etcd.as_ref().unwrap().addr(2)), "{status:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_certificate_of_a_datanode_is_reported_before_and_after_it_expires() {
    let secured = Secured::start(1, 1).await;
    assert_eq!(secured.metactl("admin", "region create --count 2 --wait --timeout 30s").await.code, 0);
    let (now, hour) = (SystemTime::now(), Duration::from_secs(3_600));
    let renew = |end| {
        sign(&secured, "datanode-1", &["spiffe://x/metasrv/datanode/0/1".to_owned()], now - 2 * hour..end)
    };
    let shows = async |code: i32, text: &str| {
        eventually(LONG, &format!("status shows {text:?}"), async || {
            tokio::time::sleep(Duration::from_millis(500)).await;
            let status = secured.metactl("admin", "status -o json").await;
            if status.code == code && status.data.contains(text) {
                Ok(())
            } else {
                Err(format!("{status:?}"))
            }
        })
        .await;
    };
    renew(now - hour);
    secured.datanodes[0].wait_for_log("the new certificate has expired").await;
    renew(now + 24 * hour);
    shows(0, "the certificate expires within 24 hours").await;
    renew(SystemTime::now() + Duration::from_secs(10));
    shows(10, "rejects the certificate").await;
    renew(now + 1_000 * hour);
    shows(0, "healthy").await;
}
