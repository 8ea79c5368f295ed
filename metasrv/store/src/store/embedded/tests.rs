//! Tests the embedded store on a real file with injected disk faults. Acknowledged writes must persist,
//! rejected writes must not, and the store must recover when the disk does.

use std::collections::BTreeSet;
use std::io::{Error as IoError, ErrorKind};
use std::ops::Bound;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use metasrv_base::clock::VirtualClock;
use metasrv_base::conditions::Kind;
use metasrv_base::metrics::Metrics;
use metasrv_core::time::Clock;
use parking_lot::Mutex;
use redb::backends::FileBackend;
use redb::{BackendError, StorageBackend};

use super::*;
use crate::store::Change;

/// Allocation unit of the simulated disk, in bytes.
const BLOCK: u64 = 4_096;

/// A failure mode of the simulated disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    /// A single write or sync fails.
    Once(ErrorKind),
    /// Writes to unallocated blocks fail, as on a full disk.
    Full(ErrorKind),
    /// All writes fail, as on a full copy-on-write file system.
    Writes(ErrorKind),
    /// All reads and writes fail.
    All(ErrorKind),
}

#[derive(Default, Debug)]
struct Disk {
    fault: Mutex<Option<Fault>>,
    /// Number of write calls that succeed before the fault starts.
    after: AtomicUsize,
    /// Indexes of the blocks allocated to the file.
    blocks: Mutex<BTreeSet<u64>>,
}

impl Disk {
    fn fail(&self, fault: Fault, after: usize) {
        self.after.store(after, Ordering::SeqCst);
        *self.fault.lock() = Some(fault);
    }

    fn heal(&self) {
        *self.fault.lock() = None;
    }

    fn call(&self, call: Call) -> Result<(), IoError> {
        let mut fault = self.fault.lock();
        let Some(present) = *fault else { return Ok(()) };
        let writes = call != Call::Read;
        let counted = |left: usize| left.checked_sub(usize::from(writes));
        if self.after.load(Ordering::SeqCst) > 0 {
            self.after.try_update(Ordering::SeqCst, Ordering::SeqCst, counted).unwrap();
            return Ok(());
        }
        match present {
            Fault::Once(kind) if writes => {
                *fault = None;
                Err(kind.into())
            }
            Fault::Full(kind) if call == Call::Grow => Err(kind.into()),
            Fault::Writes(kind) if writes => Err(kind.into()),
            Fault::All(kind) => Err(kind.into()),
            _ => Ok(()),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Call {
    Read,
    Write,
    Grow,
}

#[derive(Debug)]
struct FaultyBackend {
    inner: FileBackend,
    disk: Arc<Disk>,
}

impl StorageBackend for FaultyBackend {
    fn len(&self) -> Result<u64, BackendError> {
        self.inner.len()
    }
    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.disk.call(Call::Read)?;
        self.inner.read(offset, out)
    }
    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.disk.blocks.lock().retain(|block| *block < len / BLOCK);
        self.inner.set_len(len)
    }
    fn sync_data(&self) -> Result<(), BackendError> {
        self.disk.call(Call::Write)?;
        self.inner.sync_data()
    }
    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let written = offset / BLOCK..(offset + data.len() as u64).div_ceil(BLOCK);
        let grows = written.clone().any(|block| !self.disk.blocks.lock().contains(&block));
        self.disk.call(if grows { Call::Grow } else { Call::Write })?;
        self.disk.blocks.lock().extend(written);
        self.inner.write(offset, data)
    }
    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.inner.try_lock_range(start, end)
    }
    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.inner.unlock_range(start, end)
    }
}

fn open(dir: &Path) -> (Arc<Disk>, Result<EmbeddedStore, StoreError>) {
    let disk = Arc::<Disk>::default();
    let store = reopen(dir, &disk);
    (disk, store)
}

fn reopen(dir: &Path, disk: &Arc<Disk>) -> Result<EmbeddedStore, StoreError> {
    let path = dir.join("metadata.redb");
    let file = std::fs::OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path);
    let inner = FileBackend::new(file.unwrap());
    EmbeddedStore::from_file(LockedFile::from_backend(
        Box::new(FaultyBackend { inner, disk: Arc::clone(disk) }),
        None,
    ))
}

async fn put(store: &EmbeddedStore, key: &str) -> Result<Outcome, StoreError> {
    let changes = vec![Change::Put { key: key.to_owned(), value: vec![7; 3_000] }];
    store.commit(Txn { compares: vec![], changes }).await
}

async fn keys(store: &EmbeddedStore) -> Vec<String> {
    store.list("").await.unwrap().records.into_iter().map(|record| record.key).collect()
}

/// Injects a fault at each disk call of a transaction in turn. Checks that the result matches the stored
/// data, and that subscribers receive exactly the applied transactions.
#[tokio::test]
async fn a_transaction_that_meets_a_fault_is_done_once_or_not_at_all() {
    use ErrorKind::{Other, StorageFull};
    for fault in [
        Fault::Once(Other),
        Fault::Once(StorageFull),
        Fault::Full(StorageFull),
        Fault::Writes(StorageFull),
        Fault::All(Other),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let (disk, store) = open(directory.path());
        let store = store.unwrap();
        let mut heard = store.subscribe_commits();
        let (mut expected, mut outcomes) = (Vec::new(), [0; 4]);
        for round in 0..100 {
            let key = format!("/{round:03}");
            disk.fail(fault, round);
            let outcome = put(&store, &key).await;
            let has_failed = store.subscribe_failure().borrow().is_some();
            let refused = put(&store, "/refused").await;
            if has_failed {
                assert!(
                    matches!(refused, Err(StoreError::OutOfSpace | StoreError::Unavailable { .. })),
                    "{refused:?}"
                );
            }
            disk.heal();
            assert_eq!(store.recover().await, Ok(()), "{fault:?} {round}");
            let is_there = store.get(&key).await.unwrap().is_some();
            let at = match outcome {
                Ok(Outcome::Done { .. }) if has_failed => 0,
                Ok(Outcome::Done { .. }) => 1,
                Err(StoreError::Unknown { .. }) => 2,
                Err(StoreError::OutOfSpace | StoreError::Unavailable { .. }) => 3,
                other => panic!("{other:?}"),
            };
            outcomes[at] += 1;
            assert!(
                at == 2 || is_there == (at < 2),
                "{fault:?} {round}: {outcome:?}, and it is there: {is_there}"
            );
            if is_there {
                expected.push(key);
            }
            if !has_failed {
                expected.extend(refused.is_ok().then(|| "/refused".to_owned()));
                break;
            }
        }
        let mut told = Vec::new();
        while let Ok(committed) = heard.try_recv() {
            told.extend(committed.puts.iter().map(|record| record.key.clone()));
        }
        assert_eq!(told, expected, "{fault:?}");
        assert!(outcomes[1] == 1 && outcomes[2] + outcomes[3] > 2, "{fault:?}: it met nothing: {outcomes:?}");
        expected.sort_unstable();
        assert_eq!(keys(&store).await, expected);
        drop(store);
        assert_eq!(keys(&reopen(directory.path(), &disk).unwrap()).await, expected, "it is on disk");
    }
}

#[tokio::test]
async fn a_full_disk_can_be_read_and_takes_writes_when_it_has_room() {
    let directory = tempfile::tempdir().unwrap();
    let (disk, store) = open(directory.path());
    let store = store.unwrap();
    put(&store, "/a").await.unwrap();
    disk.fail(Fault::Full(ErrorKind::QuotaExceeded), 0);
    for _ in 0..3 {
        assert_eq!(put(&store, "/b").await, Err(StoreError::OutOfSpace));
        assert_eq!(keys(&store).await, ["/a"]);
        assert_eq!(store.recover().await, Err(StoreError::OutOfSpace));
    }
    assert_eq!(
        store.subscribe_failure().borrow().as_ref().map(|trouble| trouble.error.clone()),
        Some(StoreError::OutOfSpace)
    );
    disk.heal();
    assert_eq!(store.recover().await, Ok(()));
    put(&store, "/b").await.unwrap();
    assert_eq!(keys(&store).await, ["/a", "/b"]);
}

/// Checks that a second opener cannot take the file lock while the disk repeatedly fails and recovers. It
/// would become a second leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_file_stays_locked_while_the_database_is_opened_again() {
    let directory = tempfile::tempdir().unwrap();
    let (disk, store) = open(directory.path());
    let store = store.unwrap();
    let (place, over) = (directory.path().to_owned(), Arc::new(AtomicUsize::new(0)));
    let told = Arc::clone(&over);
    let other = tokio::task::spawn_blocking(move || {
        let mut attempts = 0;
        while told.load(Ordering::SeqCst) == 0 || attempts < 10 {
            let refused = EmbeddedStore::open(&place).map(drop);
            assert!(matches!(refused, Err(StoreError::Locked { .. })), "it got in: {refused:?}");
            attempts += 1;
        }
    });
    for round in 0..20 {
        disk.fail(Fault::Once(ErrorKind::Other), round);
        let _ = put(&store, "/a").await;
        disk.heal();
        store.recover().await.unwrap();
    }
    over.store(1, Ordering::SeqCst);
    other.await.unwrap();
    drop(store);
    EmbeddedStore::open(directory.path()).unwrap();
}

/// Checks that a start on a full disk reports the lack of space, and leaves no file that the next start sees
/// as corrupt.
#[tokio::test]
async fn a_start_on_a_full_disk_can_be_repeated_when_it_has_room() {
    for after in 0..8 {
        let directory = tempfile::tempdir().unwrap();
        let disk = Arc::<Disk>::default();
        disk.fail(Fault::Full(ErrorKind::StorageFull), after);
        let refused = reopen(directory.path(), &disk).map(drop);
        assert!(matches!(refused, Ok(()) | Err(StoreError::OutOfSpace)), "{after}: {refused:?}");
        disk.heal();
        put(&reopen(directory.path(), &disk).unwrap(), "/a").await.unwrap();
    }
}

/// Checks that overwritten, truncated and foreign files are reported as corrupt, and that a failing disk is
/// not.
#[tokio::test]
async fn damage_is_found_by_the_start() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("metadata.redb");
    let store = EmbeddedStore::open(directory.path()).unwrap();
    for round in 0..30 {
        put(&store, &format!("/{round}")).await.unwrap();
    }
    let before = keys(&store).await;
    drop(store);
    let whole = std::fs::read(&path).unwrap();
    let (mut found, mut harmless) = (0, 0);
    for at in (0..whole.len()).step_by(4_096).take(64) {
        let mut damaged = whole.clone();
        damaged[at + 16..at + 1_000].fill(0xa5);
        std::fs::write(&path, &damaged).unwrap();
        match EmbeddedStore::open(directory.path()) {
            Ok(store) => {
                assert_eq!(keys(&store).await, before, "damaged at {at}, and nothing was said");
                harmless += 1;
            }
            Err(StoreError::Corrupt { .. }) => found += 1,
            Err(other) => panic!("damaged at {at}: {other}"),
        }
    }
    assert!(found >= 10, "{found} found, {harmless} harmless");
    for bytes in [&whole[..whole.len() / 2], &[7; 100]] {
        std::fs::write(&path, bytes).unwrap();
        let refused = EmbeddedStore::open(directory.path()).map(drop);
        assert!(matches!(refused, Err(StoreError::Corrupt { .. })), "{refused:?}");
    }
    std::fs::write(&path, &whole).unwrap();
    let disk = Arc::<Disk>::default();
    disk.fail(Fault::All(ErrorKind::Other), 0);
    let refused = reopen(directory.path(), &disk).map(drop);
    assert!(matches!(refused, Err(StoreError::Unavailable { .. })), "{refused:?}");
    disk.heal();
    assert_eq!(keys(&reopen(directory.path(), &disk).unwrap()).await, before);
}

/// Checks that the recovery task reports a failure, recovers from it, and gives up once the store has been
/// unreadable for minutes.
#[tokio::test(start_paused = true)]
async fn the_store_is_opened_again_by_itself_and_given_up_in_the_end() {
    let directory = tempfile::tempdir().unwrap();
    let (disk, store) = open(directory.path());
    let store = Arc::new(store.unwrap());
    let (metrics, place) = (Arc::new(Metrics::new()), directory.path().to_owned());
    let clock: Arc<dyn Clock> = Arc::new(VirtualClock(tokio::time::Instant::now()));
    let (kept, now, counted) = (Arc::clone(&store), Arc::clone(&clock), Arc::clone(&metrics));
    let mut keeping = tokio::spawn(async move { recovery::run_recovery(kept, &place, now, counted).await });
    let found = || {
        metrics.found.current(clock.now()).into_iter().map(|it| (it.kind, it.description)).collect::<Vec<_>>()
    };

    disk.fail(Fault::Full(ErrorKind::StorageFull), 0);
    assert_eq!(put(&store, "/a").await, Err(StoreError::OutOfSpace));
    tokio::time::sleep(Duration::from_secs(100)).await;
    assert_eq!(metrics.store_out_of_space.get(), 1);
    assert!(
        matches!(found().as_slice(), [(Kind::StoreFailed, what)] if what.contains("no space")),
        "{:?}",
        found()
    );
    disk.heal();
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!((metrics.store_out_of_space.get(), found()), (0, vec![]));
    put(&store, "/a").await.unwrap();

    disk.fail(Fault::All(ErrorKind::Other), 0);
    assert!(put(&store, "/b").await.is_err());
    assert!(
        tokio::time::timeout(Duration::from_secs(250), &mut keeping).await.is_err(),
        "given up too early"
    );
    let given_up = tokio::time::timeout(Duration::from_secs(100), keeping).await.unwrap().unwrap();
    assert!(matches!(given_up, StoreError::Unavailable { .. }), "{given_up:?}");
}

#[test]
fn a_new_embedded_store_syncs_its_directory_and_the_new_parents() {
    let place = tempfile::tempdir().unwrap();
    let top = place.path().canonicalize().unwrap();
    let directory = top.join("a/b");
    drop(EmbeddedStore::open(&directory).unwrap());
    let synced = metasrv_base::durable::SYNCED.take();
    assert!(synced.contains(&top) && synced.contains(&top.join("a")), "{synced:?}");
    assert_eq!(synced.last(), Some(&directory));
}
