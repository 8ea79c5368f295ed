//! Faults of a sidecar's connections: to a leader that stays alive, to another sidecar, and from clients.

use std::time::Duration;

use metasrv_chaos::world::network::Network;
use metasrv_tests::etcd::Etcd;
use metasrv_tests::http::{Client, get};
use metasrv_tests::metactl::{self, Run};
use metasrv_tests::place::Place;
use metasrv_tests::replica::Replica;
use metasrv_tests::sidecar::{Apps, Sidecar};
use metasrv_tests::wait::{eventually, within};
use metasrv_tests::websocket::WebSocket;
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::sync::{Mutex, MutexGuard};

const LONG: Duration = Duration::from_secs(40);

/// Three replicas, and sidecars in a namespace of their own. Dropping it kills the processes in the order of the fields.
struct Site {
    apps: Apps,
    replicas: Vec<Replica>,
    etcd: Etcd,
    network: Network,
    directory: TempDir,
    _only_network: MutexGuard<'static, ()>,
}

impl Site {
    async fn start() -> Site {
        static NETWORK: Mutex<()> = Mutex::const_new(());
        let (_only_network, directory) = (NETWORK.lock().await, metasrv_tests::machine::disks().unwrap());
        let (etcd, network) = (Etcd::start(1, directory.path()).await, Network::isolated().unwrap());
        let apps = Apps::new(directory.path(), "");
        let mut site = Site { apps, replicas: Vec::new(), etcd, network, directory, _only_network };
        for _ in 0..3 {
            site.add_replica().await;
        }
        site.apps = Apps::new(site.directory.path(), &format!("--metasrv {}", site.addrs()));
        site.apps.place = site.network.place("sidecars").unwrap();
        site
    }

    fn addrs(&self) -> String {
        let running = self.replicas.iter().filter(|replica| replica.process.is_some());
        running.map(Replica::addr).collect::<Vec<_>>().join(",")
    }

    fn host(&self) -> Place {
        Place { host: self.network.host(), namespace: None }
    }

    async fn add_replica(&mut self) {
        let flags = vec!["--etcd-endpoints".to_owned(), self.etcd.endpoints().join(",")];
        let name = format!("metasrv-{}", self.replicas.len());
        let mut replica = Replica::new_at(self.host(), &name, flags);
        replica.start(self.directory.path());
        self.replicas.push(replica);
        self.shows("members", &name).await;
    }

    async fn metactl(&self, line: &str) -> Run {
        metactl::bare(&format!("--metasrv {} {line}", self.addrs())).await
    }

    /// Waits until the output of a command contains `text`, whatever its exit code.
    async fn shows(&self, line: &str, text: &str) {
        eventually(LONG, &format!("`{line}` shows {text:?}"), async || {
            let run = self.metactl(line).await;
            if run.data.contains(text) { Ok(()) } else { Err(format!("{run:?}")) }
        })
        .await;
    }
}

fn has_lost_lease(log: &str) -> bool {
    log.contains("about to expire")
        || log.split_once("began under").is_some_and(|(_, it)| it.contains("is read-only"))
}

/// Loses all connections of ten singletons five times. Each sidecar starts before its keyspace exists, and so gets a refusal.
async fn singletons_survive(has_udp: bool) {
    if crate::lacks_namespaces() {
        return;
    }
    let mut site = Site::start().await;
    let mut sidecars: Vec<Sidecar> = Vec::new();
    for index in 0..10 {
        let flags = format!("--keyspace singleton-{index} --regions 1 --while-owner");
        let sidecar = site
            .apps
            .spawn_command(&flags, &["sh", "-c", "echo \"began under $METASRV_EPOCH\"; exec sleep 600"]);
        sidecar.process.wait_for_log("began under 1").await;
        sidecars.push(sidecar);
    }
    if has_udp {
        site.shows("status", "used by 10 datanodes").await;
    }
    let streams = |log: &str| log.matches("heartbeat stream opened").count();
    for round in 1..=5 {
        // Each sidecar connects to the standby within 4 s of its new stream. That connection must be lost too.
        tokio::time::sleep(Duration::from_millis(if round % 2 == 1 { 4_500 } else { 500 })).await;
        let before: Vec<usize> = sidecars.iter().map(|it| streams(&it.process.log())).collect();
        site.network.lose_connections(&site.apps.place, round, has_udp).unwrap();
        for (sidecar, before) in sidecars.iter().zip(before) {
            let is_decided = |log: &str| streams(log) > before || has_lost_lease(log);
            let log = sidecar.process.wait_until_log("a new stream", is_decided).await;
            assert!(!has_lost_lease(&log), "round {round}: {log}");
        }
    }
    if has_udp {
        // No new connection works either, for longer than a lease.
        tokio::time::sleep(Duration::from_secs(1)).await;
        site.network.drop_tcp(&site.apps.place).unwrap();
        tokio::time::sleep(Duration::from_secs(8)).await;
        site.network.heal(&site.apps.place).unwrap();
    }
    site.shows("status", "every region has a writer").await;
    for sidecar in &mut sidecars {
        assert!(sidecar.process.is_running(), "{}", sidecar.process.log());
        assert_eq!(sidecar.process.log().matches("began under 1").count(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn singletons_survive_the_loss_of_all_connections() {
    singletons_survive(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn singletons_survive_the_loss_of_all_connections_without_udp() {
    singletons_survive(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_resume_after_all_replicas_were_replaced_and_the_network_was_cut() {
    if crate::lacks_namespaces() {
        return;
    }
    let mut site = Site::start().await;
    let _sidecar = site.apps.start("--work --regions 1").await;
    for old in 0..3 {
        site.shows("status", "every region has a writer").await;
        assert!(!site.metactl("doctor").await.data.contains("after a restart"));
        site.add_replica().await;
        site.replicas[old].terminate(LONG).await;
    }
    site.shows("doctor", "would not find metasrv after a restart").await;

    site.network.partition(&site.apps.place, &[site.host()]).unwrap();
    tokio::time::sleep(Duration::from_secs(8)).await;
    site.shows("status", "no writer").await;
    assert!(site.network.heal(&site.apps.place).unwrap() > 0);
    let healed = metasrv_tests::sidecar::seconds();
    site.apps.call("work", LONG, |call| call.began > healed).await.unwrap();
    site.shows("status", "every region has a writer").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_connections_of_peers_and_clients_end_and_quiet_ones_stay() {
    if crate::lacks_namespaces() {
        return;
    }
    let mut site = Site::start().await;
    // With this limit, only the end of its connection ends a request.
    let flags = "--route /keys/{key} --regions 1 --call-timeout 10m";
    let (owner, place) = (site.apps.start(flags).await, site.apps.place.clone());
    site.shows("status", "every region has a writer").await;
    site.apps.place = site.network.place("other").unwrap();
    let other = site.apps.start(flags).await;
    let join = async |sidecar: &Sidecar, key: &str| {
        let mut socket = WebSocket::connect(&sidecar.addr, &format!("/keys/{key}/socket")).await.unwrap();
        socket.exchange("hello").await.unwrap();
        socket
    };
    let (mut idle, mut busy, _vanished) =
        (join(&other, "a").await, join(&other, "a").await, join(&owner, "a").await);
    assert_eq!(get(&other.addr, "/keys/a").await.unwrap().status, 200);

    site.network.lose_connections(&place, 1, true).unwrap();
    let mut quiet = join(&owner, "b").await;
    // `get` would give up after 10 s, which is also the silence that ends a connection to a peer.
    let (client, socket) = (Client::new(&other.addr), TcpStream::connect(&other.addr).await.unwrap());
    let request = client.send_on(socket, "GET", "/keys/a", String::new());
    let ends = async { tokio::join!(idle.receive(), busy.exchange("hello"), request) };
    let (idle, busy, request) = within(LONG, "the other sidecar notices", ends).await;
    assert_eq!((idle, busy, request.unwrap().status().as_u16()), (None, None, 504));
    assert_eq!(get(&other.addr, "/keys/a").await.unwrap().status, 200);

    let mut relayed = join(&other, "b").await;
    eventually(5 * LONG, "the application notices", async || {
        let calls = site.apps.calls("request");
        calls
            .iter()
            .find(|it| it.body == "/keys/a/socket" && !it.has_ended)
            .map_or(Ok(()), |it| Err(format!("{it:?}")))
    })
    .await;
    for socket in [&mut quiet, &mut relayed] {
        socket.exchange("hello").await.expect("a quiet connection stays");
    }
}
