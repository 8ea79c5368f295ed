//! `metactl init` and the commands that change its bundles, and what `doctor` knows of backups and of etcd's members.
//! `make test-machines` installs the bundles of hosts.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use metasrv_tests::binaries::binary;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::metactl::{self, Run, run};
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;
use metasrv_tests::secured::files;
use metasrv_tests::wait::eventually;
use metasrv_tls::{CertificateUsage, TlsFiles};
use tempfile::TempDir;

const SOON: Duration = Duration::from_secs(60);
const INIT: &str =
    "init --hosts db1,db2,db3 --storage s3://bucket/prefix --storage-endpoint https://s3.invalid";

/// A user's working directory and home.
struct Workstation(TempDir);

impl Workstation {
    fn new() -> Workstation {
        Workstation(metasrv_tests::machine::disks().unwrap())
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    fn read(&self, path: &str) -> String {
        std::fs::read_to_string(self.path("cluster").join(path))
            .unwrap_or_else(|error| panic!("{path}: {error}"))
    }

    async fn run(&self, program: &str, line: &str, variables: &[(&str, &str)]) -> Run {
        let mut command = tokio::process::Command::new(binary(program));
        command.args(line.split(' ')).current_dir(self.0.path()).env_clear().env("HOME", self.0.path());
        command.envs(variables.iter().copied()).kill_on_drop(true);
        run(command).await
    }

    async fn metactl(&self, line: &str) -> Run {
        self.run(
            "metactl",
            line,
            &[("AWS_ACCESS_KEY_ID", "made-up"), ("AWS_SECRET_ACCESS_KEY", "it's $ecret")],
        )
        .await
    }

    async fn done(&self, line: &str) {
        let ran = self.metactl(line).await;
        assert_eq!(ran.code, 0, "{line}: {ran:?}");
    }

    /// Returns the content of each file below the cluster's directory whose path ends with `ending`.
    fn contents(&self, ending: &str) -> BTreeMap<PathBuf, String> {
        let (mut found, mut pending) = (BTreeMap::new(), vec![self.path("cluster")]);
        while let Some(path) = pending.pop() {
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o077, 0, "others may use {path:?}");
            if path.is_dir() {
                pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
            } else if path.to_str().unwrap().ends_with(ending) {
                found.insert(path.clone(), std::fs::read_to_string(path).unwrap());
            }
        }
        found
    }

    fn assert_names(&self, directory: &str, file: &str, host: Option<&str>, name: &str) {
        let used = CertificateUsage { host, is_client: true, name: Some(name) };
        let faults = files(&self.path("cluster").join(directory), file).faults(&used, SystemTime::now());
        assert_eq!(faults.unwrap(), [], "{directory}/{file}");
    }
}

#[tokio::test]
async fn init_writes_private_bundles_and_never_overwrites_them() {
    let user = Workstation::new();
    user.done(INIT).await;
    let written = user.contents("");
    for key in ["ca.key", "etcd-ca.key"].map(|name| user.read(&format!("authority/{name}"))) {
        assert_eq!(
            written.values().filter(|content| content.contains(&key)).count(),
            1,
            "a bundle has a CA's key"
        );
    }
    for (id, host) in [(1, "db1"), (2, "db2"), (3, "db3")] {
        let tls = format!("hosts/{host}/tls");
        user.assert_names(&tls, "replica", Some(host), "replica");
        user.assert_names(&tls, "datanode", Some(host), &format!("datanode/0/{id}"));
        user.assert_names(&tls, "client", None, "viewer");
        assert!(
            user.read(&format!("hosts/{host}/datanode.env")).contains(&format!("DATANODE_NODE_ID={id}\n"))
        );
    }
    user.assert_names("clients/admin", "client", None, "operator/admin");
    assert!(user.read("hosts/db1/etcd.env").contains("ETCD_AUTO_COMPACTION_MODE=periodic"));
    let script = ["-c", ". cluster/hosts/db1/datanode.env; printf %s \"$AWS_SECRET_ACCESS_KEY\""];
    let sourced = std::process::Command::new("sh").args(script).current_dir(user.0.path()).output().unwrap();
    assert_eq!(sourced.stdout, b"it's $ecret");

    user.metactl(INIT).await.fails(5, &["never overwritten"]);
    user.done("host update").await;
    assert_eq!(user.contents(""), written);
}

#[tokio::test]
async fn typed_host_lists_give_the_right_bundles_or_a_clear_error() {
    let user = Workstation::new();
    for (flags, message) in [
        ("--hosts db1,db2,DB1", "db1 is a duplicate"),
        ("--hosts a,b,c,d", "4 members, but needs an odd number"),
        ("--hosts a,b,c:3002", "has a port"),
        ("--hosts a,b,c --storage bucket", "must be s3://BUCKET/PREFIX"),
        ("--hosts a,b,c --valid-for 0s", "more than zero"),
        ("--hosts a,b --etcd-endpoints ftp://etcd", "etcd-endpoints"),
    ] {
        user.metactl(&format!("init {flags}")).await.fails(2, &[message]);
        assert!(!user.path("cluster").exists(), "{flags}");
    }
    user.done("init --hosts DB1.Example.com, 10.0.0.2 , [FD00:0::3],").await;
    assert_eq!(user.read("clients/admin/replicas"), "db1.example.com:3002,10.0.0.2:3002,[fd00::3]:3002\n");
    for (label, host) in
        [("db1.example.com", "db1.example.com"), ("10.0.0.2", "10.0.0.2"), ("ip6-fd00--3", "fd00::3")]
    {
        user.assert_names(&format!("hosts/{label}/tls"), "replica", Some(host), "replica");
        assert!(user.read(&format!("hosts/{label}/etcd.env")).contains("ip6-fd00--3=https://[fd00::3]:2380"));
        let settings = user.read(&format!("hosts/{label}/metasrv.toml"));
        std::fs::write(
            user.path("m.toml"),
            settings.replace("/etc/metasrv", &format!("cluster/hosts/{label}")),
        )
        .unwrap();
        let shown = user.run("metasrv", "config show --config m.toml", &[]).await;
        assert!(shown.code == 0 && shown.said.is_empty(), "{shown:?}");
    }
    assert!(user.contents("datanode.env").is_empty());
}

#[tokio::test]
async fn an_existing_etcd_takes_any_number_of_hosts() {
    let user = Workstation::new();
    user.done("cert dev --directory tls").await;
    let tls = "--etcd-tls-ca tls/ca.pem --etcd-tls-certificate tls/etcd.pem --etcd-tls-key tls/etcd.key";
    user.done(&format!(
        "init --hosts a,b --etcd-endpoints https://e1:2379,https://e2:2379 {tls} --prefix /cell"
    ))
    .await;
    let settings = user.read("hosts/b/metasrv.toml");
    for line in [
        "etcd-endpoints = \"https://e1:2379,https://e2:2379\"",
        "prefix = \"/cell\"",
        "/etc/metasrv/tls/etcd.key",
    ] {
        assert!(settings.contains(line), "{settings}");
    }
    assert_eq!(user.read("hosts/b/tls/etcd.key"), user.read("../tls/etcd.key"));
    assert!(user.contents("etcd.env").is_empty());
    user.metactl("host add c --services etcd").await.fails(2, &["uses an existing etcd"]);
    user.metactl("host add c --services datanode").await.fails(2, &["needs a bucket"]);
}

#[tokio::test]
async fn later_commands_keep_the_keys_and_never_reuse_an_id() {
    let user = Workstation::new();
    user.done(INIT).await;
    for line in ["host add db4", "host remove db4", "host add db4", "host replace db2 --with db6"] {
        user.done(line).await;
    }
    user.done("cert issue orders --role datanode --hosts app1").await;
    user.assert_names("hosts/db4/tls", "datanode", Some("db4"), "datanode/0/5");
    user.assert_names("hosts/db6/tls", "datanode", Some("db6"), "datanode/0/2");
    user.assert_names("clients/orders", "client", Some("app1"), "datanode/0/6");
    assert_eq!(user.read("hosts/db4/tls/replicas"), "db1:3002,db6:3002,db3:3002\n");
    assert!(
        !user.path("cluster/hosts/db2").exists() && !user.path("cluster/hosts/db4/tls/etcd.key").exists()
    );

    let before = user.contents("");
    for (line, code, message) in [
        ("host add db1", 5, "already a host"),
        ("host add db7 --services etcd", 2, "odd number"),
        ("host remove db1", 5, "can only be replaced"),
        ("host replace db9", 4, "db9"),
        ("host replace db1 --with db3", 2, "duplicate"),
        ("cert issue admin --role viewer", 2, "already has a bundle"),
        ("cert issue ../up --role viewer", 2, "letters, digits"),
        ("cert issue other --role datanode --hosts app2 --node-id 1", 2, "id 1 is not available"),
        ("cert renew --directory elsewhere", 4, "--directory"),
    ] {
        user.metactl(line).await.fails(code, &[message]);
    }
    assert_eq!(user.contents(""), before);

    let (keys, certificates) = (user.contents(".key"), user.contents(".pem"));
    user.done("cert renew").await;
    assert_eq!(user.contents(".key"), keys);
    for (path, renewed) in user.contents(".pem") {
        let is_kept = path
            .to_str()
            .is_some_and(|it| ["/ca.pem", "/etcd-ca.pem", "/removed/"].iter().any(|part| it.contains(part)));
        assert_eq!(certificates[&path] == renewed, is_kept, "{path:?}");
    }
}

/// The steps of docs/deploy/security.md. After each, a host that is one step behind still trusts the others.
#[tokio::test]
async fn a_ca_is_replaced_in_three_steps() {
    let user = Workstation::new();
    user.done(INIT).await;
    user.done("init --hosts db1 --directory new").await;
    let (old_key, new_ca) = (user.read("clients/admin/client.key"), user.read("../new/authority/ca.pem"));
    let step = async |script: &str| {
        let script = format!("cp -r cluster/clients/admin/. behind; {script}");
        assert!(
            std::process::Command::new("sh")
                .args(["-ec", &script])
                .current_dir(user.0.path())
                .status()
                .unwrap()
                .success()
        );
        user.done("host update").await;
        let [behind, ahead] = ["behind", "cluster/clients/admin"].map(|it| files(&user.path(it), "client"));
        for (ca, own) in [(&behind.ca, &ahead.own), (&ahead.ca, &behind.own)] {
            let used = CertificateUsage { is_client: true, ..CertificateUsage::default() };
            assert_eq!(
                TlsFiles { ca: ca.clone(), own: own.clone() }.faults(&used, SystemTime::now()).unwrap(),
                []
            );
        }
    };
    step("cat new/authority/ca.pem >>cluster/authority/ca.pem").await;
    step("cp new/authority/ca.key cluster/authority/; rm cluster/clients/*/*.key cluster/hosts/*/tls/*.key")
        .await;
    step("cp new/authority/ca.pem cluster/authority/").await;
    assert!(user.read("clients/admin/client.key") != old_key && user.read("hosts/db1/tls/ca.pem") == new_ca);
    std::fs::copy(user.path("cluster/authority/etcd-ca.key"), user.path("cluster/authority/ca.key")).unwrap();
    user.metactl("cert renew").await.fails(1, &["has no certificate", "backup"]);
}

#[tokio::test]
async fn a_directory_of_format_1_opens_and_a_newer_one_is_refused() {
    let user = Workstation::new();
    user.done(INIT).await;
    // The description is that of another cluster, whose commands leave these bundles alone.
    for bundles in ["cluster/hosts", "cluster/clients"] {
        std::fs::remove_dir_all(user.path(bundles)).unwrap();
    }
    let described = include_str!("../compat/cluster-1.toml");
    std::fs::write(user.path("cluster/cluster.toml"), described).unwrap();
    user.done("host update").await;
    user.assert_names("hosts/db5/tls", "datanode", Some("db5"), "datanode/0/3");
    user.assert_names("clients/orders", "client", Some("app1"), "datanode/0/9");
    assert!(user.read("hosts/db5/bundle.toml").contains("replaces = [\"db3\"]"));
    assert!(user.read("hosts/db1/metasrv.toml").contains("balance-delay = \"30s\""));
    for (from, to, message) in
        [("format = 1", "format = 2", "Upgrade metactl"), ("balance-delay", "balance-dealy", "balance-delay")]
    {
        std::fs::write(user.path("cluster/cluster.toml"), described.replace(from, to)).unwrap();
        let refused = user.metactl("host update").await;
        assert!(refused.code != 0 && refused.said.contains(message), "{refused:?}");
    }
}

/// Starts a replica and a datanode with the certificates of a host's bundle. Returns them with the replica's address.
fn start_host(user: &Workstation, storage: &Path) -> ([Process; 2], String) {
    let [grpc, http, node] = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
    let (tls, home) = (user.path("cluster/hosts/127.0.0.1/tls"), user.0.path().display());
    let start = |program: &str, name: &str, line: String| {
        let line = format!(
            "{line} --tls-ca {0}/ca.pem --tls-certificate {0}/{name}.pem --tls-key {0}/{name}.key",
            tls.display()
        );
        Process::start(name, &binary(program), line.split(' '), user.0.path())
    };
    let run = format!(
        "run --node-id 1 --metasrv {grpc} --grpc-addr {node} --data {home}/d --storage file://{}",
        storage.display()
    );
    let pin = std::fs::read_to_string(tls.join("installation")).unwrap();
    let serve = format!(
        "serve --embedded {home}/m --grpc-addr {grpc} --http-addr {http} --installation {}",
        pin.trim()
    );
    ([start("metasrv", "replica", serve), start("datanode", "datanode", run)], grpc)
}

async fn finding(doctor: impl AsyncFn() -> Run, check: &str, verdict: &str, text: &str) {
    eventually(SOON, &format!("{check} is {verdict}: {text}"), async || {
        let ran = doctor().await;
        let rows: Vec<serde_json::Value> = serde_json::from_str(&ran.data).unwrap_or_default();
        let row = rows.iter().find(|row| row["check"] == check);
        let is_found =
            row.is_some_and(|row| row["verdict"] == verdict && row["what"].as_str().unwrap().contains(text));
        if is_found { Ok(()) } else { Err(format!("{row:?} {}", ran.said)) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_need_no_variables_and_a_backup_is_reported() {
    let user = Workstation::new();
    user.done("init --hosts 127.0.0.1 --storage s3://bucket/prefix --storage-endpoint https://s3.invalid")
        .await;
    user.done("cert issue eve --role viewer --valid-for 2d").await;
    let (_processes, addr) = start_host(&user, &user.path("bucket"));
    for name in ["admin", "eve"] {
        std::fs::write(user.path(&format!("cluster/clients/{name}/replicas")), &addr).unwrap();
    }
    user.done("install cluster/clients/admin").await;
    user.metactl("install cluster/clients/eve").await.fails(5, &["--replace", "--bundle"]);
    let doctor = async || user.metactl("doctor -o json").await;
    finding(doctor, "backup", "warning", "none is on record").await;
    user.done("keyspace create users --hash --regions 1 --wait --timeout 25s").await;
    assert_eq!(user.run("datanode", "put --keyspace users ada 1815", &[]).await.code, 0);
    assert_eq!(
        user.run("datanode", &format!("get --keyspace users ada --metasrv {addr}"), &[]).await.data,
        "1815\n"
    );

    // A named bundle overrides the variables. An installed one is not sent to another cluster's address.
    let other = format!("127.0.0.1:{}", free_port());
    let variables = [("METACTL_METASRV", other.as_str())];
    assert_eq!(user.run("metactl", "status", &variables).await.code, 3);
    let viewer =
        async || user.run("metactl", "doctor -o json --bundle cluster/clients/eve", &variables).await;
    finding(viewer, "certificates", "warning", "your own certificate").await;
    user.run("datanode", "get --keyspace users ada --bundle cluster/clients/eve", &variables)
        .await
        .fails(1, &["viewer"]);
    user.metactl("status --bundle cluster").await.fails(2, &["no client's bundle"]);

    let backup = format!("storage backup --storage file://{} --to backups", user.path("bucket").display());
    let saved = user.run("datanode", &backup, &[]).await;
    assert!(saved.code == 0 && !saved.said.contains("will not know"), "{saved:?}");
    finding(doctor, "backup", "ok", "/backups").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_knows_the_latest_snapshot_and_every_member_of_etcd() {
    let mut cluster = Cluster::steady().etcd(3).start().await;
    cluster.leader().await;
    let endpoint = format!("http://{}", cluster.etcd.as_ref().unwrap().addr(0));
    let doctor = async || metactl::on(&cluster, "doctor -o json").await;
    finding(doctor, "etcd_members", "ok", "3 members serve").await;
    finding(doctor, "snapshot", "warning", "none is on record").await;
    let file = cluster.directory().join("now.snapshot");
    let saved = metactl::bare(&format!("snapshot save {} --etcd-endpoints {endpoint}", file.display())).await;
    assert_eq!(saved.code, 0, "{saved:?}");
    finding(doctor, "snapshot", "ok", "now.snapshot").await;
    finding(doctor, "stored", "ok", "all consistent").await;
    cluster.etcd.as_mut().unwrap().kill_member(2);
    finding(
        async || metactl::on(&cluster, "doctor -o json").await,
        "etcd_members",
        "warning",
        "does not serve",
    )
    .await;
}
