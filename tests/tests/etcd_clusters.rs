//! Endpoints of two separate etcd clusters in one list, and an etcd that is rebuilt with a new cluster id.

use std::path::Path;
use std::time::Duration;

use metasrv_store::etcd::store::EtcdStore;
use metasrv_store::store::{Change, Store as _, StoreError, Txn};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::etcd::Etcd;
use metasrv_tests::machine;
use metasrv_tests::metactl;
use metasrv_tests::replica::Replica;
use metasrv_tests::wait::eventually;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

const LONG: Duration = Duration::from_secs(30);

/// The revision of an etcd to which nothing was ever written.
const UNTOUCHED: i64 = 1;

async fn separate_etcd(directory: &Path, name: &str) -> Etcd {
    let directory = directory.join(name);
    std::fs::create_dir(&directory).unwrap();
    Etcd::start(1, &directory).await
}

async fn revision(etcd: &Etcd) -> i64 {
    EtcdStore::new(&etcd.endpoints()).unwrap().list("/").await.unwrap().revision
}

fn listed(etcds: [&Etcd; 2]) -> String {
    etcds.map(Etcd::endpoints).concat().join(",")
}

fn replica(name: &str, endpoints: String, directory: &Path) -> Replica {
    let mut replica = Replica::new(name, vec!["--etcd-endpoints".to_owned(), endpoints]);
    replica.start(directory);
    replica
}

/// Waits until `status` and `doctor` fail with the mismatch and these words.
async fn reports(replica: &Replica, words: &str) {
    for command in ["status", "doctor"] {
        eventually(LONG, "the mismatch is reported", async || {
            let run = metactl::bare(&format!("{command} --metasrv {}", replica.addr())).await;
            // Lines are wrapped at places that depend on the lengths of ports and cluster ids.
            let text = run.data.split_whitespace().collect::<Vec<_>>().join(" ");
            let is_named = text.contains("etcd_cluster_mismatch") && text.contains(words);
            if run.code != 0 && is_named { Ok(()) } else { Err(format!("{run:?}")) }
        })
        .await;
    }
}

fn put() -> Txn {
    Txn { compares: vec![], changes: vec![Change::Put { key: "/a".to_owned(), value: vec![] }] }
}

/// Goal: only the cluster with the installation is used, in any order of endpoints, and also while it is down. Method: two replicas and
/// `metactl` list an empty etcd too.
#[tokio::test(flavor = "multi_thread")]
async fn only_the_cluster_with_the_installation_is_used() {
    let mut cluster = Cluster::steady().start().await;
    let directory = cluster.directory().to_owned();
    let other = separate_etcd(&directory, "other").await;
    let own = cluster.etcd.as_ref().unwrap();
    let (forward, backward) = (listed([own, &other]), listed([&other, own]));
    let replicas = [replica("a", forward, &directory), replica("b", backward.clone(), &directory)];
    for replica in &replicas {
        reports(replica, "holds no installation").await;
    }
    eventually(LONG, "all replicas are in one queue", async || {
        let members = metactl::on(&cluster, "member list -o json").await;
        if members.document().as_array().map(Vec::len) == Some(3) { Ok(()) } else { Err(members.data) }
    })
    .await;

    let file = directory.join("a.snapshot").display().to_string();
    let saved = metactl::bare(&format!("snapshot save {file} --etcd-endpoints {backward}")).await;
    assert!(saved.code == 0 && saved.said.contains("different clusters"), "{saved:?}");
    metactl::bare(&format!("snapshot restore {file} --replace --yes --etcd-endpoints {backward}"))
        .await
        .fails(5, &["different clusters", &other.endpoints()[0]]);

    cluster.etcd.as_mut().unwrap().kill_member(0);
    for replica in &replicas {
        reports(replica, "etcd does not answer").await;
    }
    assert_eq!(revision(&other).await, UNTOUCHED);
}

/// Goal: if the right cluster cannot be told, none is used. Method: two empty clusters, listed in both orders.
#[tokio::test(flavor = "multi_thread")]
async fn neither_of_two_empty_clusters_is_used() {
    let place = machine::disks().unwrap();
    let (one, other) = tokio::join!(separate_etcd(place.path(), "one"), separate_etcd(place.path(), "other"));
    let replicas = [
        replica("a", listed([&one, &other]), place.path()),
        replica("b", listed([&other, &one]), place.path()),
    ];
    for replica in &replicas {
        reports(replica, "none is used").await;
    }
    let checked = metactl::bare(&format!("fsck --etcd-endpoints {}", listed([&one, &other]))).await;
    checked.fails(5, &["none is used", "--etcd-endpoints"]);
    assert_eq!((revision(&one).await, revision(&other).await), (UNTOUCHED, UNTOUCHED));
}

/// Starts a proxy that sends new connections to the current target, and closes all connections when the target changes.
async fn proxy(target: watch::Receiver<String>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut target = target.clone();
            let addr = target.borrow_and_update().clone();
            tokio::spawn(async move {
                let Ok(mut server) = TcpStream::connect(addr).await else { return };
                tokio::select! {
                    _ = tokio::io::copy_bidirectional(&mut client, &mut server) => {}
                    _ = target.changed() => {}
                }
            });
        }
    });
    endpoint
}

/// Goal: no write follows an address to another cluster, but a rebuilt cluster is adopted. Method: two addresses lead to one cluster. The
/// address in use moves to another cluster, and then the second address does too.
#[tokio::test(flavor = "multi_thread")]
async fn an_address_that_moves_is_followed_only_if_the_old_cluster_is_gone() {
    let place = machine::disks().unwrap();
    let (old, new) = tokio::join!(separate_etcd(place.path(), "old"), separate_etcd(place.path(), "new"));
    let targets = [watch::channel(old.addr(0)).0, watch::channel(old.addr(0)).0];
    let endpoints = vec![proxy(targets[0].subscribe()).await, proxy(targets[1].subscribe()).await];
    // Each store begins with a random endpoint.
    let stores: Vec<EtcdStore> = (0..12).map(|_| EtcdStore::new(&endpoints).unwrap()).collect();
    let write_with_all = async || {
        for store in &stores {
            let commit = async || -> Result<_, StoreError> { store.commit(put()).await };
            eventually(LONG, "a write succeeds", commit).await;
        }
    };
    write_with_all().await;
    targets[0].send_replace(new.addr(0));
    write_with_all().await;
    assert_eq!(revision(&new).await, UNTOUCHED);
    targets[1].send_replace(new.addr(0));
    write_with_all().await;
    assert!(revision(&new).await > UNTOUCHED);
}
