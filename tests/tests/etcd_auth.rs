//! An etcd with users: a token that ends, a role for one prefix and nothing else, and what is said of a user who may not.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::config::EtcdLogin;
use metasrv_store::etcd::connection::Members;
use metasrv_store::etcd::election::{EtcdElection, KeepAliveResult, RevokeResult};
use metasrv_store::etcd::login::Login;
use metasrv_store::etcd::store::EtcdStore;
use metasrv_store::etcd::watch::EtcdSource;
use metasrv_store::store::reflector::ReflectorSource as _;
use metasrv_store::store::{Change, Outcome, Store as _, StoreError, Txn};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::etcd::Etcd;
use metasrv_tests::fleet::Fleet;
use metasrv_tests::http;
use metasrv_tests::machine;
use metasrv_tests::metactl;
use metasrv_tests::place::Place;
use metasrv_tests::proxy::Proxy;
use metasrv_tests::users::{self, METASRV, PASSWORD, ROOT};
use metasrv_tests::wait::{eventually, within};

const LONG: Duration = Duration::from_secs(30);

/// etcd forgets a token that is unused for a second. The cheapest password hash keeps logins quick on a busy host.
const AUTH_FLAGS: [&str; 2] = ["--auth-token-ttl=1", "--bcrypt-cost=4"];

/// Time after which an unused token has expired, including etcd's interval between two checks.
const EXPIRED: Duration = Duration::from_millis(3_500);

async fn etcd_with_users(directory: &Path) -> Etcd {
    let arguments = AUTH_FLAGS.iter().map(|argument| (*argument).to_owned()).collect();
    let etcd = Etcd::start_at(vec![Place::here()], arguments, directory).await;
    users::enable(&etcd).await;
    etcd
}

fn password_file(directory: &Path, password: &str) -> PathBuf {
    let file = directory.join("password");
    std::fs::write(&file, format!("{password}\n")).unwrap();
    file
}

fn members(etcd: &Etcd, user: &str, file: &Path) -> Members {
    let login = EtcdLogin { user: user.to_owned(), password_file: file.to_owned() };
    Members { endpoints: etcd.endpoints(), login: Some(Arc::new(Login::new(login))), ..Members::default() }
}

fn put(value: u8) -> Txn {
    let change = Change::Put { key: "/metasrv/v1/region/1".to_owned(), value: vec![value] };
    Txn { compares: vec![], changes: vec![change] }
}

/// Goal: whatever becomes of a token, nothing is refused for it: no read, write, lease, campaign or watch. Method: root, and a user whose role ends
/// with the prefix; everything is done once more after the tokens have expired, after etcd was started again, and after the password was changed. A
/// candidate waits in the queue all the while, and wins at the end.
#[tokio::test(flavor = "multi_thread")]
async fn a_token_that_ends_costs_nothing() {
    let directory = machine::disks().unwrap();
    let mut etcd = etcd_with_users(directory.path()).await;
    for user in [ROOT, METASRV] {
        let file = password_file(directory.path(), PASSWORD);
        let members = members(&etcd, user, &file);
        let store = EtcdStore::new(&members).unwrap();
        let election = Arc::new(EtcdElection::new(&members).unwrap());
        let (from, end) = ("/metasrv/v1/region/".to_owned(), "/metasrv/v1/region0".to_owned());
        let source = EtcdSource::with_range(&members, (from, end)).unwrap();
        let name = format!("/metasrv/v1/election-{user}");
        let lasting = Duration::from_secs(600);
        let (first, _) = election.grant(lasting).await.unwrap();
        let (second, _) = election.grant(lasting).await.unwrap();
        let won = election.campaign(&name, first, b"first".to_vec()).await.unwrap();
        let (api, queue) = (Arc::clone(&election), name.clone());
        let waiting = tokio::spawn(async move { api.campaign(&queue, second, b"second".to_vec()).await });
        eventually(LONG, "the second one queues", async || {
            let queued = election.candidates(&name).await.map_err(|error| error.to_string())?.records.len();
            if queued == 2 { Ok(()) } else { Err(queued.to_string()) }
        })
        .await;
        for (value, event) in (0..).zip(["expired", "password"]) {
            match event {
                "password" if user == METASRV => {
                    users::change_password(&etcd, METASRV, "battery staple").await;
                    let refused = store.get("/metasrv/v1/region/1").await;
                    assert!(matches!(refused, Err(StoreError::Refused { .. })), "{refused:?}");
                    password_file(directory.path(), "battery staple");
                    eventually(LONG, "the file is read again", async || {
                        store.get("/metasrv/v1/region/1").await
                    })
                    .await;
                }
                _ => tokio::time::sleep(EXPIRED).await,
            }
            let what = format!("{user}, {event}");
            assert_eq!(election.keep_alive_once(first, LONG).await, Ok(KeepAliveResult::Renewed), "{what}");
            let Ok(Outcome::Done { revision }) = store.commit(put(value)).await else {
                panic!("{what}: no write")
            };
            tokio::time::sleep(EXPIRED).await;
            let mut watch = source.watch(revision - 1).await.unwrap();
            let heard = within(LONG, "the write is seen", async {
                loop {
                    let heard = watch.next().await.unwrap();
                    if !heard.events.is_empty() {
                        return heard.events.len();
                    }
                }
            });
            assert_eq!(heard.await, 1, "{what}");
            assert!(election.grant(lasting).await.is_ok(), "{what}");
            assert_eq!(election.read_key(&won.key).await.unwrap().unwrap().value, b"first", "{what}");
        }
        tokio::time::sleep(EXPIRED).await;
        assert!(!waiting.is_finished(), "{user}: {:?}", waiting.await);
        // A leader that hands over writes the next term into the successor's key.
        let key = format!("{name}/{second:x}");
        let changes = vec![Change::Update { key: key.clone(), value: b"a term".to_vec() }];
        store.commit(Txn { compares: vec![], changes }).await.unwrap();
        assert_eq!(election.revoke(first).await.unwrap(), RevokeResult::Revoked);
        let next = within(LONG, "the second one wins", waiting).await.unwrap().unwrap();
        assert_eq!(next.key, key, "{user}");
        assert_eq!(election.read_key(&key).await.unwrap().unwrap().value, b"a term", "{user}");
    }
    // Started again, etcd knows no token.
    let file = password_file(directory.path(), PASSWORD);
    let store = EtcdStore::new(members(&etcd, ROOT, &file)).unwrap();
    store.get("/metasrv/v1/region/1").await.unwrap();
    etcd.terminate_member(0).await;
    etcd.start_member(0);
    etcd.ready().await;
    eventually(LONG, "a write is done", async || store.commit(put(9)).await).await;
}

/// Returns the number of reads, writes and logins that etcd has received.
async fn requests(etcd: &Etcd) -> f64 {
    let page = http::get(&etcd.addr(0), "/metrics").await.unwrap().body;
    let started = page.lines().filter(|line| line.starts_with("grpc_server_started_total"));
    let counted =
        started.filter(|line| line.contains("etcdserverpb.KV") || line.contains("etcdserverpb.Auth"));
    let sum: f64 = counted.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum();
    assert!(sum > 0.0, "etcd counts no requests");
    sum
}

/// Goal: a request that etcd denies fails with etcd's reason, and is neither retried nor reported as unknown.
/// Method: reads and a write without a user, with a wrong password, and on a key outside the role. etcd counts the requests.
#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_is_certain_and_comes_at_once() {
    let directory = machine::disks().unwrap();
    let etcd = etcd_with_users(directory.path()).await;
    let wrong = directory.path().join("wrong");
    std::fs::write(&wrong, "tr0ub4dor").unwrap();
    let right = password_file(directory.path(), PASSWORD);
    for (members, key, words) in [
        (Members::from(&etcd.endpoints()), "/metasrv/v1/a", "user name is empty"),
        (members(&etcd, METASRV, &wrong), "/metasrv/v1/a", "authentication failed"),
        (members(&etcd, METASRV, &directory.path().join("none")), "/metasrv/v1/a", "cannot be read"),
        (members(&etcd, METASRV, &right), "/other/a", "permission denied"),
    ] {
        let store = EtcdStore::new(&members).unwrap();
        let change = Change::Put { key: key.to_owned(), value: vec![] };
        let before = requests(&etcd).await;
        let errors = [
            store.get(key).await.err(),
            store.list(key).await.err(),
            store.commit(Txn { compares: vec![], changes: vec![change] }).await.err(),
        ];

        for error in errors {
            assert!(
                matches!(&error, Some(StoreError::Refused { why, .. }) if why.contains(words)),
                "{words}: {error:?}"
            );
        }
        // Each call may log in, and repeat its request once with the new token. Retries until the deadline would make dozens.
        let sent = requests(&etcd).await - before;
        assert!(sent <= 3.0 * 4.0, "{words}: {sent} requests");
    }
}

/// Goal: a role that ends with the prefix is enough for everything that metasrv does, also where etcd begins to want users while it runs. Method: three
/// replicas; tokens that expire; a new leader; a backup, a check of the store and a restore by metactl, which without the user names what is missing.
#[tokio::test(flavor = "multi_thread")]
async fn a_role_for_the_prefix_is_enough() {
    let directory = machine::disks().unwrap();
    let mut cluster = cluster_with_users(directory.path(), 1, &AUTH_FLAGS).await;
    let file = directory.path().join("password").display().to_string();
    let fleet = Fleet::start(1..=2, &cluster.addrs(), Duration::from_millis(500));
    cluster.connected(&[1, 2]).await;
    cluster.create_regions(4, None).await;
    for _ in 0..2 {
        let leader = cluster.leader().await;
        fleet.wait_leased(2, leader.term).await;
        cluster.undisturbed(leader, &fleet, 2, EXPIRED).await;
        cluster.replicas[leader.replica].kill();
        let next = cluster.leader_after(leader.term).await;
        fleet.wait_leased(2, next.term).await;
        cluster.start_replica(leader.replica);
        cluster.queue(next).await;
    }
    cluster.create_regions(2, None).await;
    let status = metactl::on(&cluster, "status -o json").await.document();
    assert!(!status.to_string().contains("store_refuses"), "{status:#}");

    let endpoints = cluster.etcd.as_ref().unwrap().endpoints().join(",");
    let snapshot = directory.path().join("a.snapshot").display().to_string();
    let nobody = metactl::bare(&format!("snapshot save {snapshot} --etcd-endpoints {endpoints}")).await;
    nobody.fails(5, &["user name is empty", "--etcd-user"]);
    let store = format!("--etcd-endpoints {endpoints} --etcd-user {METASRV} --etcd-password-file {file}");
    let saved = metactl::bare(&format!("snapshot save {snapshot} -o json {store}")).await;
    assert_eq!(saved.code, 0, "{saved:?}");
    let checked = metactl::bare(&format!("fsck -o json {store}")).await.json();
    assert_eq!(checked["findings"].as_array().map(Vec::len), Some(0), "{checked:#}");
    for replica in &mut cluster.replicas {
        replica.terminate(LONG).await;
    }
    let restored =
        metactl::bare(&format!("snapshot restore {snapshot} --replace --yes -o json {store}")).await;
    assert_eq!(restored.code, 0, "{restored:?}");
}

/// Starts three replicas that log in to an etcd with these flags.
async fn cluster_with_users(directory: &Path, members: usize, flags: &[&str]) -> Cluster {
    let file = password_file(directory, PASSWORD).display().to_string();
    let builder = Cluster::steady().etcd(members).replicas(3).etcd_arguments(flags);
    let cluster =
        builder.argument("--etcd-user", METASRV).argument("--etcd-password-file", &file).start().await;
    users::enable(cluster.etcd.as_ref().unwrap()).await;
    cluster
}

async fn cluster_with_jwt(directory: &Path, ttl: &str) -> Cluster {
    let key = directory.join("jwt.key");
    std::fs::write(&key, "a made-up secret").unwrap();
    let flag = format!("--auth-token=jwt,sign-method=HS256,priv-key={},ttl={ttl}", key.display());
    cluster_with_users(directory, 1, &[&flag, "--bcrypt-cost=4"]).await
}

/// Restarts the leader ten times, each after `invalidate` has outdated the tokens of the waiting campaigns. Every replica must
/// then name the new leader, and be ready.
async fn hand_over_ten_times(mut cluster: Cluster, invalidate: impl AsyncFn(&Etcd, u32)) {
    for round in 0..10 {
        cluster.queue(cluster.leader().await).await;
        invalidate(cluster.etcd.as_ref().unwrap(), round).await;
        let old = cluster.leader().await;
        assert!(cluster.replicas[old.replica].terminate(LONG).await.success());
        let next = cluster.leader_after(old.term).await;
        cluster.start_replica(old.replica);
        assert_eq!(cluster.queue(next).await[0], cluster.replicas[next.replica].name);
        for replica in &cluster.replicas {
            eventually(LONG, "the replica names the leader, and is ready", async || {
                let named = replica.ask_leader().await.map_err(|status| status.to_string())?.leader;
                let found = (named.map(|peer| peer.addr), replica.http("/readyz").await?.status);
                if found == (Some(cluster.replicas[next.replica].addr()), 200) {
                    Ok(())
                } else {
                    Err(format!("{found:?}"))
                }
            })
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_replica_names_the_leader_after_simple_tokens_expire() {
    let directory = machine::disks().unwrap();
    // A simple token expires on each member that does not receive it.
    let cluster = cluster_with_users(directory.path(), 3, &AUTH_FLAGS).await;
    hand_over_ten_times(cluster, async |_, _| tokio::time::sleep(EXPIRED).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_replica_names_the_leader_after_jwts_expire() {
    let directory = machine::disks().unwrap();
    let cluster = cluster_with_jwt(directory.path(), "2s").await;
    hand_over_ten_times(cluster, async |_, _| tokio::time::sleep(EXPIRED).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_replica_names_the_leader_after_roles_change() {
    let directory = machine::disks().unwrap();
    let cluster = cluster_with_jwt(directory.path(), "1h").await;
    hand_over_ten_times(cluster, async |etcd, round| users::add_role(etcd, &format!("role-{round}")).await)
        .await;
}

/// Goal: a slow login succeeds, and is sent once to each endpoint. `status` names one that does not finish. Method: proxies
/// delay each message with the password by 5 s, for a replica and for `metactl`, and then for longer.
#[tokio::test(flavor = "multi_thread")]
async fn a_login_of_five_seconds_succeeds() {
    let directory = machine::disks().unwrap();
    let mut cluster = cluster_with_users(directory.path(), 1, &[]).await;
    let (etcd, file) = (cluster.etcd.as_ref().unwrap().addr(0), directory.path().join("password"));
    for count in [1, 3] {
        for replica in cluster.replicas.iter_mut().filter(|replica| replica.process.is_some()) {
            replica.kill();
        }
        let mut proxies = Vec::new();
        for _ in 0..count {
            let proxy = Proxy::start(etcd.clone()).await.matching(PASSWORD);
            proxy.set_delay(Duration::from_secs(5));
            proxies.push(proxy);
        }
        let endpoints = proxies.iter().map(Proxy::endpoint).collect::<Vec<_>>().join(",");
        cluster.replicas[0].set_flag("--etcd-endpoints", &endpoints);
        cluster.start_replica(0);
        cluster.leader().await;
        let store = format!(
            "--etcd-endpoints {endpoints} --etcd-user {METASRV} --etcd-password-file {}",
            file.display()
        );
        metactl::bare(&format!("fsck -o json {store}")).await.json();
        assert_eq!(proxies.iter().map(Proxy::requests).collect::<Vec<_>>(), vec![2; count]);
    }
    let stuck = Proxy::start(etcd).await.matching(PASSWORD);
    stuck.set_delay(LONG);
    cluster.replicas[0].kill();
    cluster.replicas[0].set_flag("--etcd-endpoints", &stuck.endpoint());
    cluster.start_replica(0);
    eventually(LONG, "status names the login", async || {
        let status = metactl::on(&cluster, "status -o json").await.data;
        if status.contains("the login has not finished") && status.contains("--etcd-user") {
            Ok(())
        } else {
            Err(status)
        }
    })
    .await;
}
