//! A lost or rolled back etcd, and a storage that is older, copied or mistyped. Each test starts from what `metactl status` says.
//!
//! `make chaos FAULT=disaster-` repeats the disasters under writers, and on PostgreSQL.

use std::path::{Path, PathBuf};
use std::time::Duration;

use metasrv_tests::cluster::{Builder, Cluster};
use metasrv_tests::metactl::{self, Run};
use metasrv_tests::object::ledger::Ledger;
use metasrv_tests::object::s3;
use metasrv_tests::wait::{eventually, now};

use crate::object_storage::{datanode, operate, server, with};

const LIMIT: Duration = Duration::from_secs(60);

/// Two datanodes on one storage in a directory, and the keyspace `users`.
struct Site {
    cluster: Cluster,
    users: Ledger,
    is_bucket: bool,
}

fn builder() -> Builder {
    Cluster::builder().timing("5s", "3s", "500ms")
}

fn shell(directory: &Path, script: &str) {
    assert!(
        std::process::Command::new("sh")
            .args(["-ec", script])
            .current_dir(directory)
            .status()
            .unwrap()
            .success(),
        "{script}"
    );
}

impl Site {
    async fn start(builder: Builder, is_bucket: bool) -> Site {
        let mut site = Site { cluster: builder.start().await, users: Ledger::new("users"), is_bucket };
        site.start_datanodes("regions").await;
        site.create(&site.users, "--range").await;
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.directory().join(name)
    }

    fn storage(&self, name: &str) -> Vec<(String, String)> {
        let path = self.path(name).display().to_string();
        let (variable, value) = if self.is_bucket {
            ("DATANODE_STORAGE", format!("file://{path}"))
        } else {
            ("DATANODE_SHARED", path)
        };
        with(with(Vec::new(), variable, &value), "DATANODE_METASRV", &self.cluster.addrs().join(","))
    }

    fn start_datanode(&mut self, id: u64, storage: &str) {
        if self.cluster.datanodes.iter().all(|node| node.id != id) {
            self.cluster.datanodes.push(metasrv_tests::datanode::Datanode::new(id, Default::default()));
        }
        self.cluster.datanode(id).bucket = self.storage(storage);
        self.cluster.start_datanode(id);
    }

    async fn start_datanodes(&mut self, storage: &str) {
        [1, 2].into_iter().for_each(|id| self.start_datanode(id, storage));
        self.cluster.connected(&[1, 2]).await;
    }

    async fn stop_datanode(&mut self, id: u64) {
        self.cluster.datanode(id).process.take().unwrap().terminate(LIMIT).await;
    }

    async fn stop_datanodes(&mut self) {
        self.stop_datanode(1).await;
        self.stop_datanode(2).await;
    }

    async fn create(&self, ledger: &Ledger, shape: &str) {
        operate(&self.cluster, &format!("keyspace create {} {shape} --yes", ledger.name())).await;
        self.write(ledger).await;
    }

    async fn write(&self, ledger: &Ledger) {
        ledger.write_all(&self.cluster.addrs()).await.unwrap();
    }

    async fn reshape(&self, line: &str) {
        operate(&self.cluster, &format!("keyspace {line}")).await;
        self.write(&self.users).await;
    }

    async fn run(&self, line: &str) -> Run {
        metactl::on(&self.cluster, line).await
    }

    /// Waits until `metactl status` exits with `code` and says all of `parts`. Returns its text.
    async fn status(&self, code: i32, parts: &[&str]) -> String {
        eventually(LIMIT, "the status", async || {
            let run = self.run("status").await;
            let text = format!("{} {}", run.data, run.said).split_whitespace().collect::<Vec<_>>().join(" ");
            if run.code == code && parts.iter().all(|part| text.contains(part)) {
                Ok(text)
            } else {
                Err(format!("{run:?}"))
            }
        })
        .await
    }

    async fn recover(&self, flags: &str) {
        let run = self.run(&format!("recover --yes {flags}")).await;
        assert_eq!(run.code, 0, "{run:?}");
        self.status(0, &["HEALTHY"]).await;
    }

    fn store_flags(&self) -> String {
        format!("--etcd-endpoints {}", self.cluster.etcd.as_ref().unwrap().endpoints().join(","))
    }

    async fn save_snapshot(&self) {
        operate(
            &self.cluster,
            &format!("snapshot save {} {}", self.path("snapshot").display(), self.store_flags()),
        )
        .await;
    }

    async fn restore_snapshot(&mut self) {
        self.cluster.replicas[0].terminate(LIMIT).await;
        let line = format!(
            "snapshot restore {} {} --replace --yes",
            self.path("snapshot").display(),
            self.store_flags()
        );
        operate(&self.cluster, &line).await;
        self.cluster.start_replica(0);
    }

    /// Kills the datanodes, and deletes their directories and the storage's record of its id and installation.
    fn lose_identity(&mut self) {
        [1, 2].into_iter().for_each(|id| self.cluster.datanode(id).process.take().unwrap().kill());
        shell(self.cluster.directory(), "rm -rf datanode-1 datanode-2 regions/storage regions/installation");
    }

    /// Requires that no key is served with an outdated value.
    async fn assert_nothing_wrong(&self) {
        let keyspace = self.users.connect(&self.cluster.addrs()).await.unwrap();
        assert_eq!(self.users.check(&keyspace, now(), Duration::from_secs(2)).await.wrong, [""; 0]);
    }
}

/// Defines one test for the directory and one for the bucket.
macro_rules! on_both_storages {
    ($($name:ident)*) => {$(
        mod $name {
            #[tokio::test(flavor = "multi_thread")]
            async fn in_a_directory() {
                super::$name(false).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn on_a_bucket() {
                super::$name(true).await;
            }
        }
    )*};
}

on_both_storages! {
    an_erased_etcd_is_recovered
    an_older_storage_is_refused_until_it_is_adopted
    a_copy_is_not_served_beside_its_original
    a_rolled_back_etcd_catches_up
    a_snapshot_restore_adopts_a_copy
    a_new_region_does_not_open_earlier_data
    a_storage_that_lost_its_identity_is_adopted
    a_recovery_fails_if_a_region_stays_closed
}

async fn an_erased_etcd_is_recovered(is_bucket: bool) {
    let mut site = Site::start(builder(), is_bucket).await;
    let [orders, dropped, unnamed] = ["orders", "dropped", "unnamed"].map(Ledger::new);
    for ledger in [&orders, &dropped, &unnamed] {
        site.create(ledger, "--hash --regions 3").await;
    }
    for line in ["split users --at m", "split users --at t", "merge users --at m", "drop dropped --yes"] {
        site.reshape(line).await;
    }
    // The data of a released version has no name.
    shell(&site.path("regions/catalog"), "rm 1-name-*-unnamed");
    site.cluster.replicas[0].kill();
    site.cluster.etcd.as_mut().unwrap().erase().await;
    site.cluster.datanode(2).process.take().unwrap().kill();
    std::fs::remove_dir_all(site.path("datanode-2")).unwrap();
    site.cluster.start_replica(0);
    site.start_datanode(2, "regions");

    site.status(10, &["metactl recover"]).await;
    let unconfirmed = site.run("recover -o json").await;
    assert!(unconfirmed.code == 2 && unconfirmed.said.contains("--yes"), "{unconfirmed:?}");
    let plan = unconfirmed.document();
    let rows = plan["keyspaces"].as_array().unwrap();
    let actions: Vec<String> = rows
        .iter()
        .map(|row| format!("{} {} {}", row["name"], row["kind"], row["action"]).replace('"', ""))
        .collect();
    assert_eq!(
        actions,
        [" hash blocked", "dropped hash dropped", "orders hash recover", "users range recover"]
    );
    let partly = site.run("recover --yes").await;
    assert!(
        partly.code == 5 && partly.said.contains(&format!("--name {}=NAME", rows[0]["id"])),
        "{partly:?}"
    );
    site.recover(&format!("--name {}=unnamed", rows[0]["id"])).await;
    assert!(site.run("recover").await.said.contains("nothing to recover"));
    assert_eq!(site.run("keyspace list -o json").await.rows().len(), 3);
    for ledger in [&site.users, &orders, &unnamed] {
        ledger.assert_intact(&site.cluster.addrs(), now()).await;
    }
    site.create(&Ledger::new("dropped"), "--range").await;
    site.reshape("merge users --at t").await;
    assert_eq!(site.run("fsck").await.code, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_erased_embedded_store_is_recovered() {
    let mut site = Site::start(builder().etcd(0), false).await;
    site.cluster.create_regions(2, None).await;
    site.cluster.replicas[0].kill();
    std::fs::remove_dir_all(site.path("embedded")).unwrap();
    site.cluster.start_replica(0);
    site.status(10, &["metactl recover"]).await;
    site.recover("").await;
    site.users.assert_intact(&site.cluster.addrs(), now()).await;
}

async fn an_older_storage_is_refused_until_it_is_adopted(is_bucket: bool) {
    let mut site = Site::start(builder(), is_bucket).await;
    site.reshape("split users --at f").await;
    site.stop_datanodes().await;
    let copied_at = now();
    shell(site.cluster.directory(), "cp -r regions older");
    site.start_datanodes("regions").await;
    site.reshape("split users --at m").await;
    site.reshape("merge users --at f").await;
    site.stop_datanodes().await;
    // The storage keeps its id.
    shell(
        site.cluster.directory(),
        "rm older/storage; mv regions/storage older; rm -r regions; mv older regions",
    );
    site.start_datanodes("regions").await;

    site.status(10, &["older than metasrv's metadata", "metactl recover"]).await;
    site.assert_nothing_wrong().await;
    site.recover("").await;
    site.users.assert_intact(&site.cluster.addrs(), copied_at).await;
    site.reshape("split users --at m").await;
}

async fn a_copy_is_not_served_beside_its_original(is_bucket: bool) {
    let mut site = Site::start(builder(), is_bucket).await;
    site.reshape("split users --at m").await;
    site.stop_datanodes().await;
    let copied_at = now();
    shell(site.cluster.directory(), "cp -r regions copy");
    site.start_datanodes("regions").await;
    for storage in ["typo", "copy"] {
        site.stop_datanode(2).await;
        site.start_datanode(2, storage);
        let ready = format!("health --ready --grpc-addr {}", site.cluster.datanode(2).addr());
        // `metactl install` looks for these words.
        eventually(LIMIT, "the datanode is not ready", async || {
            Some(datanode(&[], &ready).await)
                .filter(|run| run.code == 1 && run.said.contains("has another storage than before"))
                .ok_or("not yet")
        })
        .await;
    }
    site.write(&site.users).await;
    site.cluster.datanode(1).process.take().unwrap().kill();
    site.status(10, &[&site.path("regions").display().to_string()]).await;
    site.assert_nothing_wrong().await;

    site.start_datanode(1, "copy");
    let status = site.status(10, &["metactl recover", &site.path("copy").display().to_string()]).await;
    assert!(
        !site.run("status -o json").await.data.contains(r#""command": "metactl region accept-loss"#),
        "{status}"
    );
    site.recover("").await;
    site.users.assert_intact(&site.cluster.addrs(), copied_at).await;
    let ready = format!("health --ready --grpc-addr {}", site.cluster.datanode(2).addr());
    eventually(LIMIT, "the datanode is ready", async || {
        Some(datanode(&[], &ready).await).filter(|run| run.code == 0).ok_or("not yet")
    })
    .await;
}

async fn a_rolled_back_etcd_catches_up(is_bucket: bool) {
    let mut site = Site::start(builder(), is_bucket).await;
    let moved = Ledger::new("moved");
    site.create(&moved, "--range").await;
    let swap_etcd = async |site: &mut Site, script: &str| {
        site.cluster.replicas[0].terminate(LIMIT).await;
        let etcd = site.cluster.etcd.as_mut().unwrap();
        etcd.terminate_member(0).await;
        shell(
            etcd.data_directory(0).parent().unwrap(),
            &script.replace("DATA", etcd.data_directory(0).to_str().unwrap()),
        );
        etcd.start_member(0);
        site.cluster.start_replica(0);
    };
    swap_etcd(&mut site, "cp -r DATA older").await;
    site.status(0, &["HEALTHY"]).await;
    let region = moved.connect(&site.cluster.addrs()).await.unwrap().locate("a").region_id;
    for _ in 0..8 {
        operate(&site.cluster, &format!("region migrate {region} --wait")).await;
    }
    site.write(&moved).await;
    site.reshape("split users --at m").await;
    [1, 2].into_iter().for_each(|id| site.cluster.datanode(id).process.take().unwrap().kill());
    swap_etcd(&mut site, "rm -r DATA; mv older DATA").await;
    site.start_datanodes("regions").await;

    for ledger in [&moved, &site.users] {
        ledger.assert_intact(&site.cluster.addrs(), now()).await;
    }
    let raises =
        site.run(&format!("events --region {region} --kind region_epoch_raised -o json")).await.rows();
    assert!((1..=3).contains(&raises.len()), "{raises:?}");
}

async fn a_new_region_does_not_open_earlier_data(is_bucket: bool) {
    let mut site = Site::start(builder(), is_bucket).await;
    site.reshape("split users --at m").await;
    site.cluster.replicas[0].kill();
    site.lose_identity();
    site.cluster.etcd.as_mut().unwrap().erase().await;
    site.cluster.start_replica(0);
    site.start_datanodes("regions").await;
    assert_eq!(site.run("keyspace create new --range --at g --at t --yes").await.code, 0);

    site.status(10, &["may belong to another installation", "metactl recover"]).await;
    site.run("recover --yes").await.fails(5, &["keyspace new", "Drop them"]);
    let recoveries = site.run("events --kind recovery_started -o json").await.rows();
    assert!(recoveries.is_empty(), "{recoveries:?}");
    assert_eq!(site.run("keyspace drop new --yes").await.code, 0);
    site.recover("").await;
    site.users.assert_intact(&site.cluster.addrs(), now()).await;
}

async fn a_storage_that_lost_its_identity_is_adopted(is_bucket: bool) {
    let mut site = Site::start(builder(), is_bucket).await;
    site.reshape("split users --at m").await;
    site.lose_identity();
    site.start_datanodes("regions").await;
    site.status(10, &["cannot open region"]).await;
    site.recover("").await;
    site.users.assert_intact(&site.cluster.addrs(), now()).await;
}

async fn a_recovery_fails_if_a_region_stays_closed(is_bucket: bool) {
    let mut site = Site::start(builder(), is_bucket).await;
    site.stop_datanodes().await;
    shell(site.cluster.directory(), "cp -r regions copy; rm -r copy/db/1 || rm -r copy/1/*");
    site.start_datanodes("copy").await;
    site.status(10, &["metactl recover"]).await;
    let run = site.run("recover --yes").await;
    assert!(run.code == 10 && run.said.contains("cannot be served, such as region 1"), "{run:?}");
}

/// Goal: the three commands of the manual restore a bucket in place. Method: it is erased under a writer.
#[tokio::test(flavor = "multi_thread")]
async fn an_erased_bucket_is_restored_in_place() {
    let mut site = Site { cluster: builder().start().await, users: Ledger::new("users"), is_bucket: true };
    for id in [1, 2] {
        let bucket = with(site.storage("regions"), "DATANODE_SUPERVISED", "true");
        site.cluster.datanodes.push(metasrv_tests::datanode::Datanode::new(id, Default::default()));
        site.cluster.datanode(id).bucket = bucket;
        site.cluster.start_datanode(id);
    }
    site.cluster.connected(&[1, 2]).await;
    site.create(&site.users, "--range --at g --at m --at t").await;
    let (began, storage, backups) = (now(), site.storage("regions"), site.path("backups"));
    assert_eq!(datanode(&storage, &format!("storage backup --to {}", backups.display())).await.code, 0);
    shell(&backups, "test -z \"$(find . -perm /077)\"");
    shell(site.cluster.directory(), "cp -r regions gapped; rm -r gapped/regions/*02 gapped/db/2");
    let gapped =
        datanode(&site.storage("gapped"), &format!("storage backup --to {}", backups.display())).await;
    gapped.fails(1, &["--without-region 2"]);
    site.reshape("split users --at c").await;
    shell(&site.path("regions"), "find . -type f ! -path './locks/*' -delete");
    for key in ["a", "d", "h", "n", "u"].repeat(2) {
        datanode(&storage, &format!("put --keyspace users {key} lost --timeout 1s")).await;
    }

    site.status(10, &["docs/operate/backup.md#restore-the-bucket"]).await;
    site.stop_datanodes().await;
    [1, 2].into_iter().for_each(|id| site.cluster.start_datanode(id));
    site.cluster.connected(&[1, 2]).await;
    let restored = datanode(&storage, &format!("storage restore --from {}", backups.display())).await;
    assert_eq!(restored.code, 0, "{restored:?}");
    site.status(10, &["metactl recover"]).await;
    site.recover("").await;
    site.users.assert_intact(&site.cluster.addrs(), began).await;
}

/// The restore of the released manual: the copy and its snapshot go to a new place together.
async fn a_snapshot_restore_adopts_a_copy(is_bucket: bool) {
    let mut site = Site::start(builder(), is_bucket).await;
    site.reshape("split users --at m").await;
    site.stop_datanodes().await;
    site.save_snapshot().await;
    shell(site.cluster.directory(), "cp -r regions restored");
    site.restore_snapshot().await;
    site.start_datanodes("restored").await;
    site.users.assert_intact(&site.cluster.addrs(), now()).await;
    site.status(0, &["HEALTHY"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_that_is_newer_than_the_snapshot_is_neither_swept_nor_lost() {
    let mut site = Site::start(builder(), true).await;
    let [newer, dropped] = ["newer", "dropped"].map(Ledger::new);
    site.save_snapshot().await;
    for ledger in [&newer, &dropped] {
        site.create(ledger, "--hash --regions 2").await;
    }
    operate(&site.cluster, "keyspace drop dropped --yes").await;
    site.cluster.replicas[0].terminate(LIMIT).await;
    [1, 2].into_iter().for_each(|id| site.cluster.datanode(id).process.take().unwrap().kill());
    shell(&site.path("regions/regions"), "truncate -s 10 $(ls | tail -1)");
    site.cluster.start_replica(0);
    site.cluster.leader().await;
    site.restore_snapshot().await;
    site.start_datanodes("regions").await;
    site.users.assert_intact(&site.cluster.addrs(), now()).await;

    let swept = datanode(&site.storage("regions"), "storage sweep --keep 0s --yes").await;
    let counts =
        ["deleted region", "`metactl recover` brings it back"].map(|part| swept.data.matches(part).count());
    assert!(swept.code == 0 && counts == [1, 2] && swept.said.contains("is damaged"), "{swept:?}");
    site.status(10, &["metactl recover"]).await;
    site.recover("").await;
    newer.assert_intact(&site.cluster.addrs(), now()).await;
    assert_eq!(site.run("keyspace list -o json").await.rows().len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_goes_to_a_directory_or_a_bucket_and_comes_back() {
    let Some((server, directory)) = server().await else { return };
    let environment = |prefix| s3::datanode_environment(&server.endpoint(), prefix);
    let mut cluster = builder().datanodes(2).bucket(environment("live")).start().await;
    cluster.connected(&[1, 2]).await;
    let (users, addrs) = (Ledger::new("users"), cluster.addrs());
    operate(&cluster, "keyspace create users --range --at m").await;
    users.write_all(&addrs).await.unwrap();
    let (began, folder) = (now(), directory.path().join("backups").display().to_string());
    for to in [&folder, "s3://metasrv-test/backups"] {
        for copied in ["Copied ", "Copied 0.0 MiB"] {
            let run = datanode(&environment("live"), &format!("storage backup --to {to}")).await;
            assert!(run.code == 0 && run.data.contains(copied) && run.said.contains(" objects, "), "{run:?}");
        }
        assert!(
            datanode(&environment("live"), &format!("storage restore --from {to} --dry-run"))
                .await
                .data
                .contains("is intact")
        );
    }
    let other_keys = with(environment("live"), "BACKUP_AWS_SECRET_ACCESS_KEY", "wrong");
    datanode(&other_keys, "storage backup --to s3://metasrv-test/backups")
        .await
        .fails(1, &["backups at", "secret key"]);
    datanode(&environment("live"), "storage backup --to s3:/typo").await.fails(64, &["--to"]);
    datanode(&environment("live"), "storage backup --to s3://typo/a").await.fails(1, &["its name in --to"]);
    datanode(&environment("live"), &format!("storage restore --from {folder}"))
        .await
        .fails(1, &["it holds regions"]);
    datanode(&environment("new"), &format!("storage restore --from {folder}-typo"))
        .await
        .fails(1, &["does not exist"]);
    operate(&cluster, "keyspace split users --at t").await;
    users.write_all(&addrs).await.unwrap();

    let restored = datanode(&environment("new"), &format!("storage restore --from {folder}")).await;
    assert!(restored.code == 0 && restored.data.contains("metactl recover"), "{restored:?}");
    [1, 2].into_iter().for_each(|id| cluster.datanode(id).process.take().unwrap().kill());
    for id in [1, 2] {
        cluster.datanode(id).bucket = environment("new");
        cluster.start_datanode(id);
    }
    eventually(LIMIT, "the status offers the recovery", async || {
        Some(metactl::on(&cluster, "status").await)
            .filter(|run| run.data.contains("metactl recover"))
            .ok_or("not yet")
    })
    .await;
    assert_eq!(metactl::on(&cluster, "recover --yes").await.code, 0);
    users.assert_intact(&addrs, began).await;
}
