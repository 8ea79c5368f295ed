//! The commands that write files, directories or etcd leave what is not their own unchanged, and close what they create
//! to other users.
//!
//! Each command runs with the umask 0, in a directory with foreign files at its target and around it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use metasrv_proto::admin::{CounterRecord, InstallationRecord};
use metasrv_settings::shell::quote;
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record;
use metasrv_store::store::embedded::EmbeddedStore;
use metasrv_store::store::{Change, Store, Txn};
use metasrv_tests::binaries::binary;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::metactl::{self, Run};
use metasrv_tests::process::Process;
use metasrv_tests::{http, space};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const LONG: Duration = Duration::from_secs(60);
const INIT: &str = "init --hosts db1 --storage s3://bucket/prefix --storage-endpoint https://127.0.0.1:1";

/// Runs its arguments with the umask that closes nothing.
const OPEN_UMASK: [&str; 3] = ["-c", r#"umask 0; exec "$@""#, "sh"];

/// A kind of entry that another program has left.
#[derive(Clone, Copy, Debug)]
enum Foreign {
    File,
    EmptyFile,
    /// A directory whose files have the names of a bundle's files.
    Directory,
    Link,
    DanglingLink,
}

const KINDS: [Foreign; 5] =
    [Foreign::File, Foreign::EmptyFile, Foreign::Directory, Foreign::Link, Foreign::DanglingLink];

/// The inode, mode and content of each entry below a directory.
type Inventory = BTreeMap<PathBuf, (u64, u32, Vec<u8>)>;

/// A working directory and home, which knows its foreign entries.
struct Place {
    top: TempDir,
    foreign: Inventory,
}

impl Place {
    fn new() -> Place {
        let mut place = Place { top: tempfile::tempdir().unwrap(), foreign: Inventory::new() };
        place.plant("linked", Foreign::File);
        place
    }

    fn path(&self, name: &str) -> PathBuf {
        self.top.path().join(name)
    }

    fn inventory(&self) -> Inventory {
        let (mut found, mut pending) = (Inventory::new(), vec![self.path("")]);
        while let Some(directory) = pending.pop() {
            for entry in directory.read_dir().unwrap().map(Result::unwrap) {
                let (path, metadata) = (entry.path(), entry.metadata().unwrap());
                let content = if metadata.is_file() { fs::read(&path).unwrap() } else { Vec::new() };
                pending.extend(metadata.is_dir().then(|| path.clone()));
                found.insert(path, (metadata.ino(), metadata.mode(), content));
            }
        }
        found
    }

    /// Counts the entries that `create` adds as foreign.
    fn adopt(&mut self, create: impl FnOnce(&Place)) {
        let before = self.inventory();
        create(self);
        self.foreign.extend(self.inventory().into_iter().filter(|(path, _)| !before.contains_key(path)));
    }

    fn plant(&mut self, name: &str, kind: Foreign) {
        self.adopt(|place| {
            let path = place.path(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            match kind {
                Foreign::File => fs::write(path, name),
                Foreign::EmptyFile => fs::write(path, ""),
                Foreign::Directory => fs::create_dir(&path).and_then(|()| {
                    ["ca.pem", "client.key", "datanode.env"]
                        .iter()
                        .try_for_each(|it| fs::write(path.join(it), name))
                }),
                Foreign::Link => symlink(place.path("linked"), path),
                Foreign::DanglingLink => symlink(place.path("absent"), path),
            }
            .unwrap();
        });
    }

    /// Plants every kind of entry in `directory`.
    fn surround(&mut self, directory: &str) {
        for kind in KINDS {
            self.plant(&format!("{directory}/{kind:?}"), kind);
            self.plant(&format!("{directory}/.tmp{kind:?}"), kind);
        }
    }

    /// Panics if a foreign entry has changed, or if other users may use an entry that is not foreign.
    fn check(&self, what: &str) {
        let now = self.inventory();
        for (path, planted) in &self.foreign {
            assert_eq!(now.get(path), Some(planted), "`{what}` has changed {path:?}");
        }
        for (path, (_, mode, _)) in now.iter().filter(|(path, _)| !self.foreign.contains_key(*path)) {
            assert_eq!(mode & 0o077, 0, "after `{what}`, other users may use {path:?}");
        }
    }

    async fn run(&self, line: &str, variables: &[(&str, &str)]) -> Run {
        let mut command = tokio::process::Command::new("/bin/sh");
        command.args(OPEN_UMASK).arg(binary("metactl")).args(line.split(' ')).current_dir(self.path(""));
        command.env_clear().env("HOME", self.path("")).envs(variables.iter().copied()).kill_on_drop(true);
        let ran = metactl::run(command).await;
        self.check(line);
        ran
    }

    async fn done(&self, line: &str) -> Run {
        let ran = self.run(line, &[]).await;
        assert_eq!(ran.code, 0, "{line}: {ran:?}");
        ran
    }

    /// Runs a command that must fail with `message`, and change nothing at all.
    async fn refused(&self, line: &str, message: &str) {
        // redb writes to its file whenever it opens it.
        let files = || {
            Vec::from_iter(self.inventory().into_iter().filter(|(path, _)| !path.ends_with("metadata.redb")))
        };
        let before = files();
        let ran = self.run(line, &[]).await;
        assert!(ran.code != 0 && ran.said.contains(message), "{line}: {ran:?}");
        assert!(files() == before, "`{line}` has failed after a change");
    }

    /// Creates an embedded store of `installation`, at the revision `revision`.
    async fn create_store(&self, name: &str, installation: u64, revision: usize) {
        let (store, keys) = (EmbeddedStore::open(&self.path(name)).unwrap(), Keys::new("/metasrv"));
        let id = record::encode(&InstallationRecord { installation, created_at_ms: 1, ..Default::default() });
        let counter = record::encode(&CounterRecord { value: 1 });
        for _ in 0..revision {
            put(&store, &[(keys.installation(), &id), (keys.region_sequence(), &counter)]).await;
        }
    }
}

async fn put(store: &dyn Store, records: &[(String, &[u8])]) {
    let changes = records.iter().map(|(key, value)| Change::Put { key: key.clone(), value: value.to_vec() });
    store.commit(Txn { compares: Vec::new(), changes: changes.collect() }).await.unwrap();
}

#[tokio::test]
async fn a_snapshot_replaces_only_an_earlier_one_of_its_installation() {
    let mut place = Place::new();
    place.surround("saved");
    for (name, installation, revision) in
        [("new/own", 1, 2), ("later", 1, 3), ("older", 1, 1), ("other", 2, 3)]
    {
        place.create_store(name, installation, revision).await;
    }
    place.done("snapshot save saved/a --embedded new/own").await;
    let saved = fs::read(place.path("saved/a")).unwrap();
    place.adopt(|place| {
        fs::write(place.path("saved/cut"), &saved[..saved.len() - 1]).unwrap();
        fs::write(place.path("saved/newer"), [b"metasrv-snapshot: 2", &saved[19..]].concat()).unwrap();
        symlink("a", place.path("saved/latest")).unwrap();
    });
    let names = KINDS.map(|kind| format!("{kind:?}"));
    for name in names.iter().map(String::as_str).chain(["cut", "newer", "latest"]) {
        place.refused(&format!("snapshot save saved/{name} --embedded later"), "nothing was saved").await;
    }
    for (line, message) in [
        ("a --embedded other", "snapshot of installation 0000000000000001"),
        ("a --embedded older", "later state"),
        ("Directory --embedded later --replace", "not a regular file"),
        ("Link --embedded later --replace", "symbolic link"),
    ] {
        place.refused(&format!("snapshot save saved/{line}"), message).await;
    }
    for (flags, installation) in [("later", "0000000000000001"), ("other --replace", "0000000000000002")] {
        place.done(&format!("snapshot save saved/a --embedded {flags}")).await;
        let shown = place.done("snapshot show saved/a -o json").await.json();
        assert!(shown["installation"] == installation && shown["revision"] == 3, "{shown}");
    }
    place.plant("taken/metadata.redb", Foreign::File);
    place.refused("snapshot restore saved/a --embedded taken", "taken").await;
}

#[tokio::test]
async fn a_schedule_deletes_only_its_own_expired_snapshots() {
    let mut place = Place::new();
    place.surround("saved");
    for (name, installation, revision) in [("own", 1, 1), ("later", 1, 99), ("other", 2, 1)] {
        place.create_store(name, installation, revision).await;
    }
    for (name, store) in
        [("10Z", "other"), ("11Z", "later"), ("manual", "own"), ("12Z", "own"), ("13Z", "own")]
    {
        place.done(&format!("snapshot save saved/{name}.snapshot --embedded {store}")).await;
    }
    for (index, kind) in KINDS.into_iter().enumerate() {
        place.plant(&format!("saved/0{index}Z.snapshot"), kind);
    }
    let expired = SystemTime::now() - Duration::from_hours(7 * 24);
    for name in ["00Z", "01Z", "02Z", "03Z", "10Z", "11Z", "manual", "12Z"] {
        File::open(place.path(&format!("saved/{name}.snapshot"))).unwrap().set_modified(expired).unwrap();
    }
    let before = place.inventory();
    place.done("snapshot save saved/14Z.snapshot --scheduled --keep 7d --embedded own").await;
    let deleted: Vec<PathBuf> = before.into_keys().filter(|path| path.symlink_metadata().is_err()).collect();
    assert_eq!(deleted, [place.path("saved/12Z.snapshot")]);
}

#[tokio::test]
async fn no_command_takes_a_foreign_entry_for_its_target() {
    for kind in KINDS {
        let mut place = Place::new();
        for name in ["cluster.toml", "authority", "hosts", "clients", "files"] {
            place.plant(&format!("in-{name}/{name}"), kind);
            place.refused(&format!("{INIT} --directory in-{name}"), "already").await;
        }
        for name in ["ca.pem", "admin.key", "replica.pem"] {
            place.plant(&format!("in-{name}/{name}"), kind);
            place.refused(&format!("cert dev --directory in-{name}"), name).await;
        }
        place.done(INIT).await;
        place.plant("cluster/hosts/db2", kind);
        place.plant("cluster/clients/eve", kind);
        for line in ["host add db2", "host replace db1 --with db2", "cert issue eve --role viewer"] {
            place.refused(line, "Move it to another place").await;
        }
        place.plant(".config/metasrv/client.key", kind);
        place.refused("install cluster/clients/admin", "--replace").await;
        place.plant("bundle", kind);
        place.refused("debug bundle --directory bundle --metasrv 127.0.0.1:1", "--directory").await;
    }
}

#[tokio::test]
async fn the_commands_for_bundles_leave_their_neighbours_alone() {
    let mut place = Place::new();
    for directory in ["cluster", "certificates", ".config", ".config/metasrv"] {
        place.surround(directory);
    }
    for line in [INIT, "init --hosts db1 --directory new/other", "cert dev --directory certificates"] {
        place.done(line).await;
    }
    for directory in
        ["hosts", "hosts/db1", "hosts/db1/tls", "clients", "clients/admin", "authority", "removed"]
    {
        place.surround(&format!("cluster/{directory}"));
    }
    place.plant("cluster/removed/db2.old", Foreign::DanglingLink);
    place.plant(".config/metasrv.old", Foreign::Directory);
    for (from, to) in [("cluster/clients/admin", "copy"), ("new/other/clients/admin", "theirs")] {
        place.adopt(|place| {
            let copy = place.path("cluster/clients").join(to);
            fs::create_dir(&copy).unwrap();
            fs::copy(place.path(from).join("bundle.toml"), copy.join("bundle.toml")).unwrap();
        });
    }
    for line in [
        "host add db2",
        "host remove db2",
        "host update",
        "cert issue eve --role viewer",
        "cert issue orders --role datanode --hosts app1",
        "cert issue rooms --role sidecar --keyspace rooms",
        "cert renew",
        "install cluster/clients/admin",
        "install cluster/clients/eve --replace",
        "completions bash",
    ] {
        place.done(line).await;
    }
    assert!(place.path("cluster/removed/db2.old.1/bundle.toml").exists());
    assert!(place.path(".config/metasrv.old.1/client.key").exists());
    for name in ["ca.key", "etcd-ca.key"] {
        let key = fs::read_to_string(place.path("cluster/authority").join(name)).unwrap();
        let inventory = place.inventory().into_iter();
        let holders =
            inventory.filter(|(_, (_, _, content))| String::from_utf8_lossy(content).contains(&key));
        assert_eq!(holders.count(), 1, "a bundle has {name}");
    }
}

#[tokio::test]
async fn no_bundle_gets_a_key_from_a_file_of_ca_certificates() {
    let place = Place::new();
    place.done(INIT).await;
    let [certificate, key] = ["pem", "key"].map(|it| place.path(&format!("cluster/authority/ca.{it}")));
    fs::write(&certificate, [fs::read(&certificate).unwrap(), fs::read(key).unwrap()].concat()).unwrap();
    place.refused("host update", "has a private key").await;
    let existing = "--etcd-endpoints https://127.0.0.1:1 --etcd-tls-ca cluster/authority/ca.pem";
    place.refused(&format!("{INIT} --directory new {existing}"), "has a private key").await;
    let variables = [("AWS_CA_BUNDLE", "cluster/authority/ca.pem")];
    place.run(&format!("{INIT} --directory new"), &variables).await.fails(5, &["has a private key"]);
}

/// Lets `sh` read generated values from `datanode.env`. The tests of `quote` show that systemd reads its output alike.
#[tokio::test]
async fn the_values_of_an_environment_file_stay_text() {
    let place = Place::new();
    let variables = |secret| [("AWS_ACCESS_KEY_ID", "made-up"), ("AWS_SECRET_ACCESS_KEY", secret)];
    for secret in ["a\nLD_PRELOAD=b", "a\rb", "a\u{1b}b"] {
        place.run(INIT, &variables(secret)).await.fails(2, &["one line of text"]);
    }
    assert_eq!(place.run(INIT, &variables("it's-made-up")).await.code, 0);
    let parts = ["a", "'", "\"", "\\", "$HOME", "`id`", "%h", " ", "#", ";", "~", "=", "ü", ""];
    let values: Vec<String> =
        parts.iter().flat_map(|first| parts.map(|second| format!("{first}{second}"))).collect();
    let mut expected: BTreeMap<String, &str> =
        values.iter().enumerate().map(|(index, value)| (format!("V{index}"), value.as_str())).collect();
    let lines: String =
        expected.iter().map(|(name, value)| format!("{name} = {}\n", serde_json::json!(value))).collect();
    expected.insert("AWS_SECRET_ACCESS_KEY".to_owned(), "it's-made-up");
    let plan = fs::read_to_string(place.path("cluster/cluster.toml")).unwrap();
    let edit = |table: &str, lines: &str| {
        let edited = plan.replace(&format!("\n[{table}]\n"), &format!("\n[{table}]\n{lines}"));
        fs::write(place.path("cluster/cluster.toml"), edited).unwrap();
    };
    edit("replica", "console-hosts = \"a\\nb\"\n");
    place.refused("host update", "one line of text").await;
    edit("datanode", &lines);
    place.done("host update").await;

    let file = place.path("cluster/hosts/db1/datanode.env");
    let sourced =
        std::process::Command::new("sh").args(["-ac", r#". "$0"; env"#]).arg(&file).output().unwrap();
    let (written, read) = (fs::read_to_string(file).unwrap(), String::from_utf8(sourced.stdout).unwrap());
    for (name, value) in expected {
        assert!(written.contains(&format!("\n{name}={}\n", quote(value))), "{name}: {value}");
        assert!(read.lines().any(|line| line == format!("{name}={value}")), "{name}: {value}");
    }
}

/// Puts foreign keys above, beside and below the prefix, and runs every command that works on etcd.
#[tokio::test(flavor = "multi_thread")]
async fn foreign_keys_in_etcd_stay_unchanged() {
    let mut cluster = Cluster::builder().datanodes(1).timing("2s", "2s", "200ms").start().await;
    cluster.connected(&[1]).await;
    cluster.create_regions(1, None).await;
    let (place, etcd) = (Place::new(), cluster.etcd.as_ref().unwrap());
    let (store, flag) = (space::store(etcd), format!("--etcd-endpoints {}", etcd.endpoints().join(",")));
    place.done(&format!("debug bundle --directory=-bundle --metasrv {}", cluster.addrs().join(","))).await;
    place.done(&format!("snapshot save saved {flag}")).await;
    place.done(&format!("etcd reclaim-space --prefix /elsewhere {flag}")).await;

    let roots =
        ["", "/", "/metasrv", "/metasrv2", "/metasrv/other", "/metasrv/v1x", "/metasrv/v2", "/a/metasrv"];
    let ends = ["", "/v1", "/v10", "/key", "/v1/installation", "/v1/region/00000000000000000001"];
    let keys: BTreeSet<String> =
        roots.iter().flat_map(|root| ends.map(|end| format!("{root}{end}"))).collect();
    let keys = keys.into_iter().filter(|key| !key.is_empty() && !key.starts_with("/metasrv/v1/"));
    put(&store, &Vec::from_iter(keys.map(|key| (key, b"foreign".as_slice())))).await;
    let foreign = async || {
        let records = store.list("/").await.unwrap().records.into_iter();
        Vec::from_iter(records.filter(|record| record.value == b"foreign"))
    };
    let before = foreign().await;
    assert!(before.len() > 40, "{before:?}");
    place.refused(&format!("etcd reclaim-space {flag}"), "another application").await;
    cluster.replicas[0].terminate(LONG).await;
    for line in
        ["etcd reclaim-space --yes", "fsck", "snapshot save saved", "snapshot restore saved --replace --yes"]
    {
        place.done(&format!("{line} {flag}")).await;
        assert_eq!(foreign().await, before, "{line}");
    }

    for key in ["unknown", "region/unknown", "term/unknown", "nested/v1/installation"] {
        let key = format!("/metasrv/v1/{key}");
        put(&store, &[(key.clone(), b"foreign")]).await;
        let before = store.list("/").await.unwrap().records;
        place.refused(&format!("snapshot restore saved --replace --yes {flag}"), &key).await;
        assert_eq!(store.list("/").await.unwrap().records, before);
        store.commit(Txn { compares: Vec::new(), changes: vec![Change::Delete { key }] }).await.unwrap();
    }
}

/// Runs a playground with `--keep` among foreign entries, and sends its etcd the requests of a foreign web page.
#[tokio::test(flavor = "multi_thread")]
async fn a_playground_is_closed_to_other_users_and_to_web_pages() {
    let (mut place, logs) = (Place::new(), tempfile::tempdir().unwrap());
    place.surround("p");
    for (index, kind) in KINDS.into_iter().enumerate() {
        place.plant(&format!("p/playground-400000000{index}"), kind);
        place.plant(&format!("p/playground-410000000{index}/control.sock"), kind);
    }
    fs::set_permissions(place.path("p"), Permissions::from_mode(0o755)).unwrap();
    place.foreign = place.inventory();
    let [program, directory, etcd] = [binary("metasrv"), place.path("p"), metasrv_tests::etcd::program()]
        .map(|it| it.display().to_string());
    let mut words = OPEN_UMASK.to_vec();
    words.extend([
        &*program,
        "playground",
        "--dir",
        &directory,
        "--keep",
        "--replicas",
        "1",
        "--datanodes",
        "1",
    ]);
    words.extend(["--etcd", &etcd].into_iter().filter(|_| etcd.contains('/')));
    let playground = Process::start("playground", Path::new("sh"), words, logs.path());
    playground.wait_until_log("it serves", |log| log.contains("every region is writable")).await;

    let listed =
        std::process::Command::new(&program).args(["playground", "ls", "--dir", &directory]).output();
    let listed = String::from_utf8(listed.unwrap().stdout).unwrap();
    let row = listed.lines().find(|row| row.trim_start().starts_with("e1")).expect(&listed);
    let addr = row.split_whitespace().find(|cell| cell.starts_with("127.0.0.1:")).expect(row);
    assert_eq!(http::post(addr, "/v3/kv/range", "{}").await.unwrap().status, 404);
    for (host, status) in [(addr, "200"), ("rebound.invalid", "421")] {
        let (mut socket, mut reply) = (tokio::net::TcpStream::connect(addr).await.unwrap(), String::new());
        let request = format!(
            "GET /version HTTP/1.1\r\nHost: {host}\r\nOrigin: http://page.invalid\r\nConnection: close\r\n\r\n"
        );
        socket.write_all(request.as_bytes()).await.unwrap();
        socket.read_to_string(&mut reply).await.unwrap();
        assert!(
            reply.starts_with(&format!("HTTP/1.1 {status}")) && !reply.contains("Allow-Origin"),
            "{reply}"
        );
    }
    assert!(playground.terminate(LONG).await.success());
    place.check("playground");
}
