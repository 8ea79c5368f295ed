//! Law: the storage deletes or replaces only its own objects, and other people's objects do not change what it does.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;

use bytes::Bytes;
use datanode::{Catalog as _, StorageCheck as _};
use object_store::prefix::PrefixStore;
use proptest::prelude::*;
use proptest::sample::select;

use super::backups::{back_up, filled, quick_world, recovered_content, restored};
use super::*;
use crate::{BackupOptions, BackupReport, backup, restore};

type Objects = BTreeMap<String, Bytes>;

/// `DB` stands for the path of each of the storage's databases.
const FOLDERS: [&str; 20] = [
    "",
    "db/",
    "db/1/",
    "db/7/",
    "db/01/",
    "db/00000000000000000001/",
    "db/2/1-backup/wal/",
    "db/2/1-backup/compacted/",
    "DB/",
    "DB/wal/",
    "DB/manifest/",
    "DB/compacted/",
    "DB/gc/",
    "regions/",
    "catalog/",
    "homes/",
    "sweep/",
    "backups/",
    "data/",
    "metasrv/",
];

/// The names of other people's objects. The last ones are those of a storage that is nested in the folder.
const NAMES: [&str; 14] = [
    "2027-01-07.sql.gz",
    "europe.csv",
    "notes.json",
    "7",
    "1.sst",
    "99.txt",
    "99.manifest",
    "00000000000000000099.sst.bak",
    "old/00000000000000000009",
    "old/storage",
    "old/catalog/1-dropped-1-1000",
    "old/regions/00000000000000000001",
    "old/backups/29990101T000000.000Z.json",
    "old/db/1/1-0123456789abcdef/wal/00000000000000000001.sst",
];

/// Names that the storage uses or has used, and that have no random part.
const EXACT_NAMES: [&str; 3] = ["sweep/state", "scratch/probe", "scratch/checks/1"];

fn foreign_objects() -> impl Strategy<Value = Objects> {
    let path =
        (select(&FOLDERS[..]), select(&NAMES[..])).prop_map(|(folder, name)| format!("{folder}{name}"));
    let path = prop_oneof![9 => path, 1 => select(&EXACT_NAMES[..]).prop_map(str::to_owned)];
    let content = select(&["", "theirs", r#"{"theirs":1}"#][..]).prop_map(Bytes::from);
    prop::collection::btree_map(path, content, 1..80)
}

fn in_virtual_time(test: impl Future<Output = ()>) {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .unwrap()
        .block_on(Box::pin(test));
}

async fn all_objects(world: &World) -> Objects {
    let mut all = Objects::new();
    for ObjectMeta { location, .. } in world.objects("").await {
        all.insert(location.to_string(), world.store.get(&location).await.unwrap().bytes().await.unwrap());
    }
    all
}

/// Puts the objects, and returns them under their real paths.
async fn plant(world: &World, objects: &Objects) -> Objects {
    let mut databases: Vec<String> =
        world.objects("db").await.iter().map(|it| it.location.to_string()).collect();
    databases.retain(|path| crate::names::Kind::of_path(path, 1).is_some());
    let mut planted = Objects::new();
    for (path, content) in objects {
        let paths = databases.iter().map(|own| path.replace("DB", crate::names::database_of(own)));
        planted.extend(paths.chain([path.clone()]).map(|path| (path, content.clone())));
    }
    for (path, content) in &planted {
        world.store.put(&path.as_str().into(), content.clone().into()).await.unwrap();
    }
    planted
}

async fn assert_unchanged(world: &World, planted: &Objects) {
    let now = all_objects(world).await;
    planted.iter().for_each(|(path, content)| assert_eq!(now.get(path), Some(content), "{path}"));
}

async fn restore_to(backups: &World, target: &Location) -> Result<BackupReport, Error> {
    restore(&backups.location(), target, &BackupOptions::default()).await
}

/// Runs a restore that fails when it writes its first record.
async fn interrupt_restore(backups: &World, target: &World) {
    let store = FaultyStore::new(target.store.clone());
    store.set_hook(|request| {
        let is_cut = request.method == "PUT" && request.path.starts_with("regions/");
        std::future::ready(if is_cut { Verdict::Full } else { Verdict::Pass })
    });
    restore_to(backups, &Location::from_store(Arc::new(store))).await.unwrap_err();
}

async fn backed_up() -> (World, World) {
    let (world, backups) = (quick_world(), World::new());
    filled(&world).await.crash();
    back_up(&world, &backups).await.unwrap();
    (world, backups)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, max_shrink_iters: 200, failure_persistence: None, ..ProptestConfig::default() })]

    /// The steps are a first start, the checks, an outage, a merge, collections, a drop, sweeps, backups and a restore.
    #[test]
    fn a_storage_and_its_backups_live_among_foreign_objects(foreign in foreign_objects()) {
        in_virtual_time(async {
            let (mut world, backups) = (quick_world(), World::new());
            world.options.node_id = Some(1);
            plant(&world, &foreign).await;
            crate::check(&world.location()).await.unwrap();
            let a = filled(&world).await;
            a.try_open(&request(3, 1, KeyRange { keyspace_id: 2, ..range("", "") })).await.unwrap();
            a.put(3, 1, "dropped", "1").await;
            let planted = plant(&world, &foreign).await;
            a.store.set_hook(|it| std::future::ready(if it.path.starts_with(crate::CHECK_FOLDER) { Verdict::Fail } else { Verdict::Pass }));
            a.regions.check_storage().await.unwrap_err();
            sleep(Duration::from_secs(2)).await;
            a.store.clear_hook();
            a.regions.check_storage().await.unwrap();
            back_up(&world, &backups).await.unwrap();
            let beside_backups = plant(&backups, &foreign).await;

            a.take_over(1, 3, ("", ""), 2, "m").await;
            a.grant(1, 3).await;
            a.put_letters(1, 3, "2").await;
            a.regions.close(RegionId(2)).await.unwrap();
            a.regions.add_entry(INSTALLATION, "1-dropped-2-1000").await.unwrap();
            sleep(Duration::from_secs(30)).await;
            assert!(sweep(&a, &[1], Duration::from_secs(1), true).await.regions.is_empty());
            sleep(Duration::from_secs(2)).await;
            let swept = sweep(&a, &[1], Duration::from_secs(1), true).await;
            assert_eq!((swept.regions, swept.problems), (vec![RegionId(2), RegionId(3)], vec![]));
            back_up(&world, &backups).await.unwrap();

            assert_unchanged(&world, &planted).await;
            assert_unchanged(&backups, &beside_backups).await;
            let target = restored(&backups.location(), &world).await;
            assert!(all_objects(&target).await.keys().all(|path| !planted.contains_key(path)));
            assert_eq!(recovered_content(&target).await, letters('a'..='z', "2"));
        });
    }

    /// Each object is tried alone, in a prefix that is empty, that a datanode has started on, or that has half a restore.
    #[test]
    fn a_restore_or_a_first_backup_refuses_any_foreign_object(foreign in foreign_objects(), state in 0..3) {
        in_virtual_time(async {
            let ((world, backups), original) = (backed_up().await, World::new());
            match state {
                1 => drop(ObjectRegions::connect(&original.location(), original.options()).await.unwrap()),
                2 => interrupt_restore(&backups, &original).await,
                _ => {}
            }
            let exact = ["storage", "regions/00000000000000000009"].map(|path| (path.to_owned(), Bytes::from("theirs")));
            // A restore passes over `scratch/`, and over an empty object that stands for a region's folder.
            let is_passed = |(path, content): &(String, Bytes)| {
                path.starts_with("scratch/") || (path == "db/7" && content.is_empty())
            };
            for object in foreign.into_iter().filter(|object| !is_passed(object)).chain(exact) {
                let target = original.copy();
                let planted = plant(&target, &Objects::from([object])).await;
                let before = all_objects(&target).await;
                let error = restore_to(&backups, &target.location()).await.unwrap_err().to_string();
                assert!(planted.keys().any(|path| error.contains(path)) && error.contains("empty prefix"), "{error}");
                back_up(&world, &target).await.unwrap_err();
                assert_eq!(all_objects(&target).await, before);
            }
        });
    }
}

#[tokio::test(start_paused = true)]
async fn a_restore_without_its_prefix_is_refused_and_one_beside_a_storage_is_not() {
    let ((_, backups), shop) = (backed_up().await, World::new());
    let below = |prefix| Location::from_store(Arc::new(PrefixStore::new(shop.store.clone(), prefix)));
    restore_to(&backups, &below("metasrv2")).await.unwrap();
    let before = all_objects(&shop).await;
    let error = restore_to(&backups, &shop.location()).await.unwrap_err().to_string();
    assert!(error.contains("other data, such as \"metasrv2/"), "{error}");
    assert_eq!(all_objects(&shop).await, before);
    restore_to(&backups, &below("metasrv")).await.unwrap();
    assert_unchanged(&shop, &before).await;
}

/// Erases each combination of a storage's parts. A restore then changes nothing, or keeps every log, table and record.
#[tokio::test(start_paused = true)]
async fn a_restore_keeps_what_is_left_of_a_storage() {
    let (world, backups) = backed_up().await;
    let parts = ["storage", "regions/", "/manifest/", "/compacted/", "/wal/"];
    for erased in 0..1 << parts.len() {
        let target = world.copy();
        target.store.put(&"catalog/1-dropped-1-1000".into(), "".into()).await.unwrap();
        let erased: Vec<&str> =
            (0..parts.len()).filter(|bit| erased >> bit & 1 == 1).map(|bit| parts[bit]).collect();
        for part in &erased {
            target.delete("", part).await;
        }
        let before = all_objects(&target).await;
        let result = restore_to(&backups, &target.location()).await;
        let after = all_objects(&target).await;
        let has_only_logs = ["storage", "/manifest/", "/compacted/"].iter().all(|part| erased.contains(part));
        let Ok(BackupReport { moved_to: Some(folder), .. }) = result else {
            assert!(result.is_err() && !has_only_logs && after == before, "{erased:?}: {result:?}");
            continue;
        };
        assert!(erased.contains(&"/manifest/") || erased.contains(&"/wal/"), "{erased:?} leaves a database");
        for (path, content) in
            before.iter().filter(|(path, _)| *path != "storage" && !path.starts_with("homes/"))
        {
            assert_eq!(after.get(&format!("{folder}/{path}")), Some(content), "{erased:?}: {path}");
        }
        assert!(!after.contains_key("catalog/1-dropped-1-1000"), "the drop would hide the restored keyspace");
    }
}

#[tokio::test(start_paused = true)]
async fn a_restore_keeps_the_identity_of_another_storage() {
    let ((_, backups), other) = (backed_up().await, World::new());
    other.process().await;
    let error = restore_to(&backups, &other.location()).await.unwrap_err().to_string();
    assert!(error.contains("another storage"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_restore_deletes_what_an_interrupted_restore_of_another_backup_has_written() {
    let ((world, backups), target) = (backed_up().await, quick_world());
    interrupt_restore(&backups, &target).await;
    let b = world.process().await;
    b.take_over(1, 3, ("", ""), 2, "m").await;
    b.put_letters(1, 3, "2").await;
    let elsewhere = World::new();
    back_up(&world, &elsewhere).await.unwrap();
    let error = restore_to(&elsewhere, &target.location()).await.unwrap_err().to_string();
    assert!(error.contains("unfinished restore"), "{error}");

    back_up(&world, &backups).await.unwrap();
    assert_eq!(restore_to(&backups, &target.location()).await.unwrap().moved_to, None);
    assert_eq!(target.sizes("").await, restored(&backups.location(), &world).await.sizes("").await);
}

#[tokio::test]
async fn a_directory_gets_private_files_and_keeps_foreign_ones() {
    let place = tempfile::tempdir().unwrap();
    let url = |name: &str| format!("file://{}/{name}", place.path().display()).parse::<Location>().unwrap();
    let find = |arguments: &str| {
        let found =
            std::process::Command::new("find").args(arguments.split(' ')).current_dir(place.path()).output();
        String::from_utf8(found.unwrap().stdout).unwrap()
    };
    std::fs::create_dir_all(place.path().join("shop/db")).unwrap();
    for (path, mode) in
        [("shop", 0o755), ("shop/db", 0o755), ("shop/db/dump", 0o644), ("shop/storage#1", 0o644)]
    {
        if mode == 0o644 {
            std::fs::write(place.path().join(path), "theirs").unwrap();
        }
        std::fs::set_permissions(place.path().join(path), std::fs::Permissions::from_mode(mode)).unwrap();
    }
    let (foreign, options) = (find("shop"), BackupOptions::default());
    restore(&super::backups::fixture(), &url("shop"), &options).await.unwrap_err();
    assert_eq!(find("shop"), foreign);

    let regions = Arc::new(ObjectRegions::connect(&url("shop"), World::new().options()).await.unwrap());
    regions.open_for_writing(&request(1, 1, range("", ""))).await.unwrap();
    testing::write(&regions, RegionId(1), Epoch(1), vec![Change::put(b"ada", "1815")]).await.unwrap();
    backup(&url("shop"), &url("new/backups"), &options).await.unwrap();
    restore(&url("new/backups"), &url("new/restored"), &options).await.unwrap();
    let open = find("shop new -perm /077");
    assert_eq!(open.lines().collect::<BTreeSet<_>>(), foreign.lines().collect());
    assert_eq!(std::fs::read(place.path().join("shop/storage#1")).unwrap(), b"theirs");
}
