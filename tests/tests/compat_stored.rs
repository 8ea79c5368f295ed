//! What the released version has stored opens with today's programs: an etcd in the middle of its work, a snapshot, an embedded store, the
//! directories of datanodes, a bucket and a PostgreSQL database. `tests/compat/README.md` says who wrote it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use datanode::RegionId;
use datanode::shard::ChangeLog as _;
use datanode_postgres::Postgres;
use metasrv_proto::admin::supervisor_client::SupervisorClient;
use metasrv_proto::admin::{EventsRecord, NodeOrderRecord, OfferStorageRequest, RouteRecord};
use metasrv_tests::binaries::{Programs, binary};
use metasrv_tests::etcd::Etcd;
use metasrv_tests::metactl::{self, Run};
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;
use metasrv_tests::replica::{Replica, channel};
use metasrv_tests::shard::database::Database;
use metasrv_tests::sidecar::{Apps, KEYSPACE};
use metasrv_tests::upgrade::stored::accounts::{Accounts, DEPOSITS};
use metasrv_tests::upgrade::stored::bundles::files;
use metasrv_tests::upgrade::stored::disk::{get, put, puts, unpack};
use metasrv_tests::upgrade::stored::etcd::states;
use metasrv_tests::upgrade::stored::keyspaces::PUTS;
use metasrv_tests::upgrade::stored::nodes::Nodes;
use metasrv_tests::upgrade::stored::{Records, disk::Put, long_leases, recovered};
use metasrv_tests::upgrade::user::User;
use metasrv_tests::wait::eventually;
use serde_json::Value;
use tempfile::TempDir;

/// What earlier terms granted ends, procedures end; room for a loaded machine.
const LONG: Duration = Duration::from_secs(60);

/// Defines a module with a release's tests. Each calls the function of the same name with the folder of the release's data.
macro_rules! release {
    ($module:ident, $folder:literal: $($test:ident),+) => {
        mod $module {
            $(#[tokio::test(flavor = "multi_thread")]
            async fn $test() {
                super::$test($folder).await;
            })+
        }
    };
}

release!(of_2e0ff25, "compat/stored":
    an_etcd_at_work_is_taken_over, a_half_undone_migration_is_undone, a_restore_is_finished, the_disks_open);
release!(of_4e1560b, "compat/4e1560b/stored":
    an_etcd_at_work_is_taken_over, a_half_undone_migration_is_undone, a_restore_is_finished, the_disks_open,
    keyspaces_in_an_embedded_store_open, keyspaces_in_an_etcd_open, keyspaces_in_a_snapshot_are_restored,
    a_restore_across_splits_holds_the_keys);
release!(of_0d3ef40, "compat/0d3ef40/stored":
    an_etcd_at_work_is_taken_over, a_half_undone_migration_is_undone, a_restore_is_finished, the_disks_open,
    keyspaces_in_an_embedded_store_open, keyspaces_in_an_etcd_open, keyspaces_in_a_snapshot_are_restored,
    a_restore_across_splits_recovers_them, keyspaces_in_a_bucket_open, accounts_in_postgres_open);
release!(of_ec2f32e, "compat/ec2f32e/stored":
    an_etcd_at_work_is_taken_over, a_half_undone_migration_is_undone, a_restore_is_finished, the_disks_open,
    keyspaces_in_an_embedded_store_open, keyspaces_in_an_etcd_open, keyspaces_in_a_snapshot_are_restored,
    a_restore_across_splits_recovers_them, keyspaces_in_a_bucket_open, accounts_in_postgres_open,
    a_backup_is_restored_and_recovered, a_directory_of_bundles_opens, an_exemption_and_a_quarantine_are_kept);
release!(of_6167c3c, "compat/6167c3c/stored":
    a_recovered_installation_opens, an_empty_catalog_protects_its_directory,
    an_etcd_at_work_is_taken_over, the_disks_open, accounts_in_postgres_open, a_directory_of_bundles_opens);
release!(of_0ae3b8ab, "compat/0ae3b8ab/stored": lengthened_leases_are_inherited);

fn kept(release: &str, name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(release).join(name)
}

/// A replica of today on a store of then.
struct Today {
    replica: Replica,
    directory: TempDir,
}

impl Today {
    fn start(store: &[&str], directory: TempDir) -> Today {
        let flags = ["--etcd-lease-ttl", "2s", "--region-lease", "2s", "--heartbeat-interval", "200ms"];
        let arguments = store.iter().chain(&flags).map(|word| (*word).to_owned()).collect();
        let mut replica = Replica::new("today", arguments);
        replica.start(directory.path());
        Today { replica, directory }
    }

    async fn say(&self, line: &str) -> Run {
        let mut command = metactl::command(line);
        command
            .args(["-o", "json"])
            .env("METACTL_METASRV", self.replica.addr())
            .current_dir(self.directory.path());
        metactl::run(command).await
    }

    async fn rows(&self, line: &str) -> Vec<Value> {
        eventually(LONG, &format!("{line} is answered"), async || {
            let said = self.say(line).await;
            if said.code == 0 { Ok(said.rows()) } else { Err(format!("{said:?}")) }
        })
        .await
    }

    async fn leads(&self) {
        eventually(LONG, "it leads", async || match self.replica.status().await {
            Ok(status) if status.role == "leader" => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
    }

    /// Until each region has its writer, and no procedure is at work.
    async fn settled(&self) {
        eventually(LONG, "regions are written to, and procedures have ended", async || {
            let (regions, at_work) = (self.rows("region list").await, self.rows("procedure list").await);
            let waiting: Vec<&Value> = regions.iter().filter(|region| region["writable"] != true).collect();
            if waiting.is_empty() && at_work.is_empty() {
                Ok(())
            } else {
                Err(format!("{waiting:?} {at_work:?}"))
            }
        })
        .await;
    }

    async fn is_sound(&self) {
        let found = self.say("fsck").await;
        assert_eq!(found.code, 0, "{found:?}");
        let balance = self.say("balance show").await;
        assert_eq!(balance.json()["mode"], "advise", "an upgrade does not change the balancing mode");
    }
}

async fn etcd_with(records: &Records) -> (Etcd, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let etcd = Etcd::start(1, directory.path()).await;
    records.put_into(&etcd).await;
    (etcd, directory)
}

/// The states of the procedures in `at-work.txt`.
const AT_WORK: [&str; 5] = ["preparing", "undoing", "downgrading", "upgrading", "drain"];

/// Takes over an installation whose replicas have ended in the middle of their work.
async fn take_over(release: &str, name: &str, at_work: &[&str]) {
    let records = Records::read(&kept(release, name));
    let found = states(&records);
    assert!(at_work.iter().all(|state| found.contains(*state)), "{name} has {found:?}");
    let (etcd, directory) = etcd_with(&records).await;
    let today = Today::start(&["--etcd-endpoints", &etcd.endpoints().join(",")], directory);
    today.leads().await;
    let orders: Vec<(String, NodeOrderRecord)> = records.messages("order/node/");
    let nodes = today.rows("node list").await;
    for (key, order) in &orders {
        let id: u64 = key.rsplit('/').next().unwrap().parse().unwrap();
        match nodes.iter().find(|node| node["role"] == "datanode" && node["node_id"] == id) {
            Some(node) => assert_eq!(node["duty"] != "open", order.cordoned, "{node}"),
            None => assert!(order.decommissioned, "datanode {id} is not listed: {order:?}"),
        }
    }
    assert!(
        ["frontend", "flownode"].iter().all(|role| nodes.iter().any(|node| node["role"] == *role)),
        "{nodes:?}"
    );

    let peers = [today.replica.addr()];
    let at_home = Nodes::start(&peers, [1, 2, 3, 4, 5, 8, 9, 10]);
    assert_eq!(today.say("failover resume").await.code, 0);
    today.settled().await;
    let regions = today.rows("region list").await;
    let regions: BTreeMap<u64, &Value> =
        regions.iter().map(|region| (region["region_id"].as_u64().unwrap(), region)).collect();
    let routes: Vec<(String, RouteRecord)> = records.messages("region/");
    assert!(routes.len() > 10, "{name} has {} regions only", routes.len());
    assert_eq!(regions.len(), routes.len());
    // The node that is drained gets empty; of the others, only what a migration had named may be elsewhere.
    let (mut moved, mut drained) = (0, 0);
    for (key, route) in &routes {
        let id: u64 = key.parse().unwrap();
        let region = regions[&id];
        assert!(region["epoch"].as_u64() >= Some(route.epoch), "region {id}: {region}, after {route:?}");
        assert_eq!(
            (region["group"].as_str(), region["reason"].as_str()),
            (Some(&*route.group), Some(&*route.reason))
        );
        moved += usize::from(region["node_id"] != route.node_id && route.node_id != 1);
        drained += usize::from(region["node_id"] == 1);
        assert!(at_home.writes(region["node_id"].as_u64().unwrap(), id), "region {id}: {region}");
    }
    assert!(
        moved <= 2 && drained == 0,
        "{moved} regions moved that need not, {drained} are on the drained node"
    );
    let told: Vec<(String, EventsRecord)> = records.messages("timeline/");
    let told: usize = told.iter().map(|(_, record)| record.events.len()).sum();
    assert!(today.rows("events --since 87600h --limit 10000").await.len() >= told);
    today.is_sound().await;
}

/// Goal: today's leader takes over whatever the released one had under way, finishes or undoes it, and moves nothing else. Method: all keys
/// of an etcd with every kind of record, written down at a moment at which migrations stood in each state that is stored.
async fn an_etcd_at_work_is_taken_over(release: &str) {
    take_over(release, "at-work.txt", &AT_WORK).await;
}

/// Goal: the same of a migration that is undone, and whose source still has to get its region back.
async fn a_half_undone_migration_is_undone(release: &str) {
    take_over(release, "half-undone.txt", &["undoing, owes an epoch"]).await;
}

/// Goal: a snapshot of the released version is whole, and today's `metactl` finishes a restore that the released one had begun.
async fn a_restore_is_finished(release: &str) {
    let snapshot = kept(release, "metasrv.snapshot").display().to_string();
    let shown = metactl::bare(&format!("snapshot show {snapshot} -o json")).await.json();
    assert_eq!(shown["findings"], Value::Array(Vec::new()), "{shown}");
    let (etcd, directory) = etcd_with(&Records::read(&kept(release, "half-restored.txt"))).await;
    let store = format!("--etcd-endpoints {}", etcd.endpoints().join(","));
    let found = metactl::bare(&format!("fsck {store}")).await;
    assert!(found.code == 10 && found.data.contains("a snapshot restore has not finished"), "{found:?}");
    let restored =
        metactl::bare(&format!("snapshot restore {snapshot} {store} --yes --wait 2s -o json")).await.json();
    assert_eq!(restored["resumed"], true, "{restored}");
    let today = Today::start(&["--etcd-endpoints", &etcd.endpoints().join(",")], directory);
    today.leads().await;
    assert_eq!(today.rows("region list").await.len() as u64, shown["regions"].as_u64().unwrap());
    today.is_sound().await;
}

/// Goal: after a power failure of the whole cluster, today's programs start on what the released ones left: the embedded store, and datanodes
/// with a shared directory and without. Every put that was acknowledged is found, and regions are written to again.
async fn the_disks_open(release: &str) {
    let directory = unpacked(release, "embedded.tar.gz").await;
    let acknowledged: Vec<Put> = puts(directory.path());
    assert!(acknowledged.len() > 30, "{} puts only", acknowledged.len());
    let today = Today::start(&["--embedded", "embedded"], directory);
    today.leads().await;
    let path = today.directory.path();
    let mut processes = Vec::new();
    for (id, shared) in [("1", &["--shared", "regions"][..]), ("2", &["--shared", "regions"]), ("3", &[])] {
        let (addr, metasrv, data) =
            (format!("127.0.0.1:{}", free_port()), today.replica.addr(), format!("datanode-{id}"));
        let mut arguments =
            vec!["run", "--node-id", id, "--metasrv", &metasrv, "--grpc-addr", &addr, "--data", &data];
        arguments.extend(shared);
        processes.push(Process::start(&data, &binary("datanode"), arguments, path));
    }
    today.settled().await;
    let regions = today.rows("region list").await;
    let addr_of = |region: u64| {
        let found = regions.iter().find(|row| row["region_id"] == region);
        found
            .and_then(|row| row["node_addr"].as_str())
            .unwrap_or_else(|| panic!("region {region}: {regions:?}"))
    };
    for Put { region, key, value } in &acknowledged {
        let found = get(addr_of(*region), *region, key).await.unwrap();
        assert_eq!(found.as_deref(), Some(value.as_str()), "region {region}, {key}");
    }
    for region in regions.iter().map(|row| row["region_id"].as_u64().unwrap()) {
        put(addr_of(region), &Put { region, key: "today".to_owned(), value: "new".to_owned() }).await;
    }
    let inspected = std::process::Command::new(binary("datanode"))
        .args(["inspect", "regions"])
        .current_dir(path)
        .output();
    assert!(inspected.unwrap().status.success());
    today.is_sound().await;
}

async fn unpacked(release: &str, archive: &str) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    unpack(&kept(release, archive), directory.path()).await;
    directory
}

/// Starts the three datanodes of an archive with keyspaces.
fn start_datanodes(today: &Today) -> [Process; 3] {
    let regions = today.directory.path().join("regions");
    let is_bucket = regions.join("db").exists();
    let storage =
        format!("{}{}", if is_bucket { "--storage file://" } else { "--shared " }, regions.display());
    [1, 2, 3].map(|id| {
        let (data, metasrv, port) = (format!("datanode-{id}"), today.replica.addr(), free_port());
        let line = format!(
            "run --node-id {id} --metasrv {metasrv} --grpc-addr 127.0.0.1:{port} --data {data} {storage}"
        );
        Process::start(&data, &binary("datanode"), line.split(' '), today.directory.path())
    })
}

/// Returns a user who expects the writes that the release has acknowledged.
fn user_of(today: &Today) -> User {
    let mut user = User::new(&Programs::default(), &[today.replica.addr()]);
    user.load(&today.directory.path().join(PUTS));
    assert!(user.acknowledged.values().map(BTreeMap::len).sum::<usize>() > 100);
    user
}

/// Checks the settings and every key of an archive with keyspaces. Then merges and splits across the old boundaries, restarts the
/// datanodes so that they read files with frames of both versions, and checks every key again.
async fn reshape_keyspaces(release: &str, today: Today) {
    today.leads().await;
    let datanodes = start_datanodes(&today);
    today.settled().await;
    let mut user = user_of(&today);
    let fencing = user.metactl("fencing show").await;
    assert_eq!(fencing["fencing_storages"], 1, "{fencing}");
    let keyspaces = today.rows("keyspace list").await;
    assert_eq!(keyspaces.len(), 2, "{keyspaces:?}");
    let users = keyspaces.iter().find(|keyspace| keyspace["name"] == "users").unwrap();
    assert!(
        users["auto"] == "advise" && users["weight"] == 150 && users["max_bytes"] == 10_u64 << 30,
        "{users}"
    );
    let starts: Vec<Value> =
        today.rows("keyspace show users").await.iter().map(|row| row["start"].clone()).collect();
    assert_eq!(starts, [Value::Null, "d".into(), "j".into()]);
    let deleted = user.acknowledged.values().flatten().filter(|(_, value)| value.is_none()).count();
    let has_followers = !release.contains("4e1560b");
    assert_eq!(deleted > 0, has_followers, "deletes and followers came with the same release");
    if has_followers {
        eventually(LONG, "the stored followers are warm again", async || {
            let regions = today.rows("region list").await;
            let followers = regions.iter().flat_map(|region| region["followers"].as_array().unwrap());
            // One for each of the three regions of `orders`, and two for each of the two regions in the group `logs`.
            let warm = followers.filter(|follower| follower["state"] == "warm").count();
            if warm == 7 { Ok(()) } else { Err(format!("{regions:?}")) }
        })
        .await;
    }
    user.check().await;
    user.write("opened").await;
    user.delete("split-g").await;
    user.move_all_to(3).await;
    user.reshape("merge", "j", 0x60).await;
    user.reshape("split", "m", 0x80).await;
    user.reshape("merge", "d", 0x30).await;
    drop(datanodes);
    let _datanodes = start_datanodes(&today);
    user.check().await;
    today.is_sound().await;
    let default = user.metactl("balance reset").await;
    assert_eq!(default["mode"], if has_followers { "on" } else { "advise" }, "{default}");
}

/// Goal: the keyspaces in an embedded store open whole, with their unfinished splits and merges, and can be split and merged again.
/// Method: [`reshape_keyspaces`].
async fn keyspaces_in_an_embedded_store_open(release: &str) {
    let directory = unpacked(release, "keyspaces-embedded.tar.gz").await;
    reshape_keyspaces(release, Today::start(&["--embedded", "embedded"], directory)).await;
}

/// Goal and method: the same for regions in a bucket.
async fn keyspaces_in_a_bucket_open(release: &str) {
    let directory = unpacked(release, "keyspaces-bucket.tar.gz").await;
    reshape_keyspaces(release, Today::start(&["--embedded", "embedded"], directory)).await;
}

/// Goal and method: the same for the records of an etcd.
async fn keyspaces_in_an_etcd_open(release: &str) {
    let directory = unpacked(release, "keyspaces-etcd.tar.gz").await;
    let (etcd, _etcd_directory) = etcd_with(&Records::read(&directory.path().join("records.txt"))).await;
    let today = Today::start(&["--etcd-endpoints", &etcd.endpoints().join(",")], directory);
    reshape_keyspaces(release, today).await;
}

/// Restores a snapshot of `keyspaces-etcd.tar.gz` into an embedded store, and starts a replica on it.
async fn restore_keyspaces(release: &str, snapshot: &str) -> Today {
    let directory = unpacked(release, "keyspaces-etcd.tar.gz").await;
    let top = directory.path().display();
    let line = format!("snapshot restore {top}/{snapshot} --embedded {top}/embedded --yes --wait 2s -o json");
    metactl::bare(&line).await.json();
    Today::start(&["--embedded", "embedded"], directory)
}

/// Goal and method: the same for a snapshot that has the latest ranges.
async fn keyspaces_in_a_snapshot_are_restored(release: &str) {
    reshape_keyspaces(release, restore_keyspaces(release, "latest.snapshot").await).await;
}

/// Goal: a restore finds later splits and merges in the ranges that the release recorded, and so loses no write. Method: the snapshot
/// that was saved after the first split.
async fn a_restore_across_splits_recovers_them(release: &str) {
    let today = restore_keyspaces(release, "early.snapshot").await;
    today.leads().await;
    let _datanodes = start_datanodes(&today);
    today.settled().await;
    let mut user = user_of(&today);
    user.check().await;
    user.reshape("split", "m", 0x80).await;
}

/// Goal: the example opens its database with every balance and deposit id, and both versions encode the change log alike. Method: a
/// deposit is repeated, and a new one is withdrawn again, which must log the same bytes as the release's last deposit.
async fn accounts_in_postgres_open(release: &str) {
    let (directory, database) = (unpacked(release, "accounts.tar.gz").await, Database::start());
    database.execute(&std::fs::read_to_string(directory.path().join("database.sql")).unwrap()).await;
    let store = Postgres::connect(&database.url(), "").await.unwrap();
    let today = Today::start(&["--embedded", "embedded"], directory);
    today.leads().await;
    let regions = today.rows("region list").await;
    let last_changes = async || {
        let mut changes = Vec::new();
        for region in regions.iter().map(|row| RegionId(row["region_id"].as_u64().unwrap())) {
            let end = store.read_log(region, None).await.unwrap().head.unwrap().end.unwrap();
            changes.push(store.read_log(region, Some(end.index - 1)).await.unwrap().entries.remove(0).change);
        }
        changes
    };
    let released = last_changes().await;
    assert_eq!(released.len(), 2);
    let accounts =
        Accounts::start(&Programs::default(), &today.replica.addr(), &database, today.directory.path());
    accounts.expect("GET", "?max_age_ms=5000", "", 10 * DEPOSITS).await;
    for id in 1..=DEPOSITS {
        accounts.expect("PUT", &format!("/deposits/{id}"), "10", 10 * DEPOSITS).await;
    }
    accounts.expect("PUT", "/deposits/new", "7", 10 * DEPOSITS + 7).await;
    assert_ne!(last_changes().await, released);
    accounts.expect("PUT", "/deposits/back", "-7", 10 * DEPOSITS).await;
    assert_eq!(last_changes().await, released);
    today.is_sound().await;
}

/// Goal: 4e1560b recorded no ranges, so a restore across its splits and merges cannot be checked, and must hold the keys. Method: the
/// snapshot that was saved after the first split.
async fn a_restore_across_splits_holds_the_keys(release: &str) {
    let today = restore_keyspaces(release, "early.snapshot").await;
    today.leads().await;
    let _datanodes = start_datanodes(&today);
    eventually(LONG, "both keyspaces are held", async || {
        let listed = today.say("snapshot confirm --dry-run").await;
        let is_held = |name: &&str| listed.data.contains(&format!("in keyspace {name}"));
        if listed.code == 0 && ["users", "orders"].iter().all(is_held) {
            Ok(())
        } else {
            Err(format!("{listed:?}"))
        }
    })
    .await;
    assert_eq!(today.say("snapshot confirm").await.code, 0);
    today.settled().await;
    today.is_sound().await;
}

/// Goal: a backup alone brings back every keyspace and key. Method: restore it, and recover the metadata from its catalog.
async fn a_backup_is_restored_and_recovered(release: &str) {
    let directory = unpacked(release, "backup.tar.gz").await;
    let line = format!(
        "datanode storage restore --from backups --storage file://{}/regions",
        directory.path().display()
    );
    Programs::default().succeed(directory.path(), &line).await;
    let today = Today::start(&["--embedded", "embedded"], directory);
    today.leads().await;
    let _datanodes = start_datanodes(&today);
    let mut user = user_of(&today);
    user.metactl("recover --yes").await;
    user.check().await;
    user.reshape("split", "m", 0x80).await;
}

/// Goal: the directory of `metactl init` can still be changed, and keeps its files, keys and ids. Method: renew it, and add a host.
async fn a_directory_of_bundles_opens(release: &str) {
    let home = unpacked(release, "cluster.tar.gz").await;
    let before = files(home.path());
    for line in ["install cluster/clients/admin", "host update", "cert renew", "host add db6"] {
        Programs::default().succeed(home.path(), &format!("metactl {line}")).await;
    }
    let after = files(home.path());
    for (path, content) in &before {
        let is_fixed = [".key", "/ca.pem", "/etcd-ca.pem"].iter().any(|end| path.ends_with(end));
        assert!(after.get(path).is_some_and(|now| !is_fixed || now == content), "{path}");
    }
    for (host, id) in [("db1", 1), ("db4", 4), ("db5", 3), ("db6", 6)] {
        assert!(
            after[&format!("cluster/hosts/{host}/datanode.env")]
                .contains(&format!("DATANODE_NODE_ID={id}\n")),
            "{host}"
        );
    }
}

/// Goal: a new leader reads the stored exemption and quarantine. Method: ask for both before any sidecar can report again.
async fn an_exemption_and_a_quarantine_are_kept(release: &str) {
    let (etcd, directory) = etcd_with(&Records::read(&kept(release, "sidecars.txt"))).await;
    let today = Today::start(&["--etcd-endpoints", &etcd.endpoints().join(",")], directory);
    today.leads().await;
    let fencing = today.say("fencing show").await.json();
    assert!(
        fencing["storages"][0]["id"] == KEYSPACE && fencing["storages"][0]["kind"] == "leases",
        "{fencing}"
    );
    assert_eq!(today.say("fsck").await.code, 0);
    assert_eq!(today.say("region retry 2").await.json()[0]["was_quarantined"], true);
    let mut apps = Apps::new(today.directory.path(), &format!("--metasrv {} --work", today.replica.addr()));
    let _sidecars = [apps.start("").await, apps.start("").await, apps.start("").await];
    today.settled().await;
}

/// Goal: a new leader reads which installation a recovery has replaced, and the names of sidecars in events. A datanode opens a
/// directory whose catalog is empty. Method: compare the responses with the stored records, while no sidecar runs.
async fn a_recovered_installation_opens(release: &str) {
    let directory = unpacked(release, "recovered.tar.gz").await;
    assert_eq!(directory.path().join("regions/catalog").read_dir().unwrap().count(), 0);
    let records = Records::read(&directory.path().join("records.txt"));
    let (etcd, _etcd_directory) = etcd_with(&records).await;
    let today = Today::start(&["--etcd-endpoints", &etcd.endpoints().join(",")], directory);
    today.leads().await;
    let _datanodes = start_datanodes(&today);

    let stored = recovered::installation(&records);
    assert!(stored.replaces != 0 && stored.replaces != stored.installation, "{stored:?}");
    eventually(LONG, "a sidecar of the replaced installation learns its successor", async || {
        let offer = OfferStorageRequest {
            node_id: 9,
            installation: stored.replaces,
            is_sidecar: true,
            ..OfferStorageRequest::default()
        };
        let response = SupervisorClient::new(channel(&today.replica.addr())).offer_storage(offer).await;
        match response.map(tonic::Response::into_inner) {
            Ok(it) if (it.replaces, it.installation) == (stored.replaces, stored.installation) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;

    let events = today.rows("events --each --since 87600h --limit 10000").await;
    let is_move = |it: &Value| it["from_node_name"] == "jobs@web-1" && it["node_name"] == "jobs@web-2";
    assert!(events.iter().any(is_move), "{events:?}");

    today.settled().await;
    let [Put { region, key, value }] = &puts(today.directory.path())[..] else { panic!("not one put") };
    let addr = today.rows("region list").await[0]["node_addr"].as_str().unwrap().to_owned();
    assert_eq!(get(&addr, *region, key).await.unwrap().as_ref(), Some(value));
    today.is_sound().await;
}

/// Goal: an empty catalog still shows that its directory has belonged to an installation. Method: delete the file `installation`, and
/// give the directory to a new installation, which skips the id of the stored region.
async fn an_empty_catalog_protects_its_directory(release: &str) {
    let directory = unpacked(release, "recovered.tar.gz").await;
    std::fs::remove_file(directory.path().join("regions/installation")).unwrap();
    std::fs::remove_dir_all(directory.path().join("datanode-1")).unwrap();
    let today = Today::start(&["--embedded", "embedded"], directory);
    today.leads().await;
    let datanodes = start_datanodes(&today);
    let created = today.rows("region create --count 1 --on 1").await;
    assert_ne!(created[0]["region_id"], puts(today.directory.path())[0].region);
    datanodes[0].wait_for_log("may belong to another installation").await;
    assert!(!today.directory.path().join("regions/installation").exists());
}

/// Goal: a new leader reads the lease lengths that the release has stored. Method: it continues the long leases, up to four times its
/// own setting of 2 s.
async fn lengthened_leases_are_inherited(release: &str) {
    let records = Records::read(&kept(release, "long-leases.txt"));
    assert!(long_leases::has_lease_lengths(&records));
    let (etcd, directory) = etcd_with(&records).await;
    let today = Today::start(&["--etcd-endpoints", &etcd.endpoints().join(",")], directory);
    eventually(LONG, "the leases are long", async || match today.replica.status().await {
        Ok(status) if status.region_lease_ms == 8_000 => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    let _nodes = Nodes::start(&[today.replica.addr()], 1..=4);
    today.settled().await;
    assert_eq!(today.rows("region list").await[0]["node_id"], 1);
    assert_eq!(today.say("fsck").await.code, 0);
}

/// Goal: a settings file of a release means the same today. Method: each of its lines against `config show`.
#[test]
fn settings_files_mean_the_same() {
    for release in [".", "4e1560b", "0d3ef40", "ec2f32e", "6167c3c", "0ae3b8ab"] {
        means_the_same(&kept(&format!("compat/{release}/stored"), "metasrv.toml"));
    }
}

fn means_the_same(path: &Path) {
    let run = |words: &[&str]| {
        let mut command = std::process::Command::new(binary("metasrv"));
        let said = command.arg("config").args(words).arg("--config").arg(path).output().unwrap();
        assert!(said.status.success(), "{said:?}");
        said.stdout
    };
    run(&["check"]);
    let shown: Vec<Value> = serde_json::from_slice(&run(&["show", "-o", "json"])).unwrap();
    let text = std::fs::read_to_string(path).unwrap();
    let settings: Vec<(&str, &str)> = text.lines().filter_map(|line| line.split_once(" = ")).collect();
    assert!(settings.len() > 10);
    // The key `initial-fencing` is accepted, but is no setting.
    for (name, value) in settings.into_iter().filter(|(name, _)| *name != "initial-fencing") {
        let found = shown.iter().find(|setting| setting["name"] == name);
        assert_eq!(found.unwrap()["value"], value.trim_matches('"'), "{name}");
    }
}
