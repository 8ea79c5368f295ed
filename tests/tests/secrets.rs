//! A key from a header, a cookie or a query is never shown or stored, and no hot key is stored.

use std::path::Path;
use std::time::Duration;

use metasrv_proto::admin::{EventsRecord, StoredEvent};
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record;
use metasrv_store::store::{Change, Store as _, Txn};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::http::{Client, get};
use metasrv_tests::ports::free_port;
use metasrv_tests::sidecar::Apps;
use metasrv_tests::wait::eventually;
use metasrv_tests::{metactl, space};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const LIMIT: Duration = Duration::from_secs(30);

/// The beginning of each secret.
const SECRET: &str = "s3cret";

/// A hot key from a path, which operators may see while its load lasts.
const ROOM: &str = "lobby";

/// The hot keys that `metactl top` must show. The digests are the output of `sha256sum`.
const SHOWN: [&str; 4] = [
    "sha256:0a5f4f9089a7616c11c440ad4ec6d7da4ad5750cf41dd208e68b2c30ec917b0f",
    "sha256:5fa5114ca9634aa628aed7d5be5fab9b94b2974b647c0cc158a12be02b55be77",
    "2ada92e80cefb2ef606d0d35b2b9feb6cd0cb8ce50ecdf4562dd9acf99024d95",
    ROOM,
];

/// Sends requests with a key from each source. Never returns.
async fn keep_sending(addrs: [&str; 2]) {
    // Each stream counts as one read a second, so these cause an event on a machine of any speed.
    let mut streams = Vec::new();
    for addr in addrs.iter().cycle().take(40) {
        let mut stream = TcpStream::connect(addr).await.unwrap();
        let upgrade = "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-key: a";
        let head = format!("GET /socket HTTP/1.1\r\nx-api-key: {SECRET}-header\r\n{upgrade}\r\n\r\n");
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut status = [0; 12];
        stream.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 101");
        streams.push(stream);
    }
    let mut pace = tokio::time::interval(Duration::from_millis(25));
    for client in addrs.map(Client::new).iter().cycle() {
        for (client, path) in [
            (client.clone(), format!("/?token={SECRET}-query")),
            (client.clone().with_header("cookie", &format!("sid={SECRET}-cookie")), "/".to_owned()),
            (client.clone(), format!("/keys/{ROOM}")),
        ] {
            pace.tick().await;
            assert_eq!(client.request("GET", &path, "").await.unwrap().status, 200);
        }
    }
}

/// Stores an event as release 0.1.4 did.
async fn store_old_event(cluster: &Cluster) {
    let why = format!("key '{SECRET} of old' has 97 % of the region's load. A split cannot spread one key");
    let event =
        StoredEvent { kind: "region_hot_key".to_owned(), region_id: 1, why, ..StoredEvent::default() };
    let value = record::encode(&EventsRecord { term: 1, at_ms: 1, events: vec![event] });
    let changes =
        vec![Change::Put { key: Keys::new("/metasrv").timeline_entry((1 << 32) + 1_000_000), value }];
    let store = space::store(cluster.etcd.as_ref().unwrap());
    store.commit(Txn { compares: Vec::new(), changes }).await.unwrap();
}

/// Returns the name and the contents of each file at or below `path`.
fn read_all(path: &Path) -> Vec<(String, String)> {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|entry| read_all(&entry.unwrap().path())).collect(),
        Err(_) => {
            vec![(path.display().to_string(), String::from_utf8_lossy(&std::fs::read(path).unwrap()).into())]
        }
    }
}

fn assert_absent(outputs: &[(String, String)], word: &str) {
    let hex: String = word.bytes().map(|byte| format!("{byte:02x}")).collect();
    for (name, text) in outputs {
        let line = text.lines().find(|line| line.contains(word) || line.contains(&hex));
        assert_eq!(line, None, "{name} has {word}");
    }
}

/// Goal: no output has a secret key, and nothing that is kept has any hot key. Method: four keys are hot behind two
/// sidecars that log everything, and the history has an event of an earlier release. Every output is searched.
#[tokio::test(flavor = "multi_thread")]
async fn no_output_has_a_secret_key() {
    let cluster = Cluster::steady().start().await;
    let sources = "--route /keys/{key} --key header:X-Api-Key --key query:token --key cookie:sid";
    let flags = format!("--metasrv {} {sources} --regions 16 --log-level trace", cluster.addrs().join(","));
    let (mut apps, status) = (Apps::new(cluster.directory(), &flags), format!("127.0.0.1:{}", free_port()));
    let owner = apps.start(&format!("--http-addr {status}")).await;
    cluster.all_writable(16, LIMIT).await;
    let other = apps.start("").await;
    let run = async |line: &str| {
        let run = metactl::on(&cluster, line).await;
        (line.to_owned(), run.data + &run.said)
    };
    let inspect = async {
        let mut shown = Vec::new();
        for (line, parts) in
            [("top -o json", &SHOWN[..]), ("events --kind region_hot_key", &["one key has 100 %"])]
        {
            shown.push(
                eventually(LIMIT, line, async || {
                    let output = run(line).await;
                    if parts.iter().all(|part| output.1.contains(part)) { Ok(output) } else { Err(output.1) }
                })
                .await,
            );
        }
        let store = space::store(cluster.etcd.as_ref().unwrap());
        let records = store.list("/metasrv").await.unwrap().records.into_iter();
        let mut kept: Vec<_> =
            records.map(|it| (it.key, String::from_utf8_lossy(&it.value).into())).collect();

        store_old_event(&cluster).await;
        let (snapshot, bundle) = (cluster.directory().join("a.snapshot"), cluster.directory().join("bundle"));
        let etcd = cluster.etcd.as_ref().unwrap().endpoints().join(",");
        shown.push(run(&format!("snapshot save {} --etcd-endpoints {etcd}", snapshot.display())).await);
        shown.push(run(&format!("debug bundle --directory {}", bundle.display())).await);
        let console = async |path: &str| {
            let reply = cluster.replicas[0].http(&format!("/api/v1/{path}")).await.unwrap();
            assert_eq!(reply.status, 200, "{path}: {reply}");
            (path.to_owned(), reply.body)
        };
        let copies = [snapshot, bundle.join("events.jsonl")].into_iter().flat_map(|file| read_all(&file));
        for history in copies.chain([run("events -o json").await, console("events").await]) {
            assert!(history.1.contains("one key has 97 %"), "{history:?}");
            kept.push(history);
        }
        kept.extend(read_all(&bundle));
        kept.push(run("logs").await);

        let node = format!("node show {}", owner.id);
        for line in
            ["top --once", "keyspace show jobs", "keyspace advise jobs", "why region 1", "status", &node]
        {
            shown.push(run(line).await);
        }
        let node = format!("nodes/{}", owner.id);
        for path in
            ["overview", "keyspaces/jobs", "keyspaces/jobs/map", "keyspaces/jobs/advice", "regions/1", &node]
        {
            shown.push(console(path).await);
        }
        for (addr, path) in
            [(&status, "/metrics"), (&status, "/ready"), (&cluster.replicas[0].http_addr(), "/metrics")]
        {
            shown.push((path.to_owned(), get(addr, path).await.unwrap().body));
        }
        let refusal = get(&other.addr, &format!("/?token={SECRET}-1&token={SECRET}-2")).await.unwrap();
        assert_eq!(refusal.status, 400);
        shown.push(("a refusal".to_owned(), refusal.body));
        (shown, kept)
    };
    let (mut shown, kept) = tokio::select! {
        outputs = inspect => outputs,
        () = keep_sending([&owner.addr, &other.addr]) => unreachable!(),
    };
    shown.extend([&owner, &other].map(|sidecar| ("a sidecar's log".to_owned(), sidecar.process.log())));
    assert_absent(&shown, SECRET);
    SHOWN.into_iter().chain([SECRET]).for_each(|word| assert_absent(&kept, word));
}
