//! A transactional store in memory with injectable faults, and a shard of counters on it.

mod change_log;
mod serials;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::sleep;

use self::change_log::Log;
use self::serials::StoredSerial;
use crate::fencing::{self, Case, TestedStore};
use crate::shard::{ChangeLog, Claim, Codec, Error, KeyRange, Result, Serial, Serials, Shard, Store};
use crate::{Epoch, RegionError, RegionId, StorageCheck};

/// `apply` panics when a counter with this key changes.
pub const PANICS_IN_APPLY: &str = "apply panics";

/// A change of the counter with this key is encoded as bytes that cannot be decoded.
pub const UNDECODABLE: &str = "an undecodable key";

#[derive(Clone, Default)]
pub struct Database {
    installation: Option<u64>,
    /// The owner of each region, and the number of its commits.
    regions: HashMap<RegionId, (Claim, u64)>,
    rows: BTreeMap<Vec<u8>, u64>,
    logs: HashMap<RegionId, Log>,
    serials: HashMap<RegionId, StoredSerial>,
}

/// The faults and counters of one node's connection.
#[derive(Clone, Default)]
pub struct Link {
    pub is_down: bool,
    /// The error of every call.
    pub failure: Option<Error>,
    /// Makes the next commit return `Unknown`, after it is stored (`true`) or without being stored (`false`).
    pub lose_commit: Option<bool>,
    pub commit_time: Duration,
    pub load_time: Duration,
    pub panics_in_load: bool,
    /// An injected bug: the commit does not check the region's owner.
    pub skips_fence: bool,
    /// An injected bug: a raise inherits the log of any earlier epoch.
    pub inherits_any_log: bool,
    pub loads: u32,
    pub epoch_queries: u32,
}

#[derive(Clone, Default)]
pub struct Memory {
    database: Arc<Mutex<Database>>,
    link: Arc<Mutex<Link>>,
    /// Whether nodes may write past their leases.
    fences: bool,
    has_check: bool,
    has_log: bool,
    /// Whether the store adopts rewinds, or `None` if it has no serials.
    adopts_rewinds: Option<bool>,
}

pub struct Tx {
    store: Memory,
    claim: Claim,
    commits: u64,
    writes: Mutex<Vec<(Vec<u8>, u64)>>,
    /// The rows that a snapshot sees.
    snapshot: Option<BTreeMap<Vec<u8>, u64>>,
    /// Whether the transaction found its log not tailed.
    is_unlogged: bool,
    /// The change to append, or `Some(None)` for a break.
    append: Option<Option<Vec<u8>>>,
    serial_at_begin: Serial,
    new_serial: Option<u64>,
}

impl Memory {
    pub fn fencing(self, fences: bool) -> Memory {
        Memory { fences, ..self }
    }

    pub fn with_check() -> Memory {
        Memory { has_check: true, ..Memory::default() }
    }

    pub fn with_log() -> Memory {
        Memory { has_log: true, ..Memory::default() }
    }

    /// Returns a store with a log and serials.
    pub fn with_serials(adopts_rewinds: bool) -> Memory {
        Memory { adopts_rewinds: Some(adopts_rewinds), ..Memory::with_log() }
    }

    /// Returns a connection that ignores the change log, as an older node would.
    pub fn without_log(&self) -> Memory {
        Memory { has_log: false, ..self.connect() }
    }

    pub fn backup(&self) -> Database {
        self.database.lock().clone()
    }

    pub fn restore(&self, backup: Database) {
        *self.database.lock() = backup;
    }

    /// Returns another connection to the same database.
    pub fn connect(&self) -> Memory {
        Memory { link: Arc::default(), ..self.clone() }
    }

    pub fn link(&self) -> MutexGuard<'_, Link> {
        self.link.lock()
    }

    pub fn row(&self, key: &str) -> u64 {
        self.database.lock().rows.get(key.as_bytes()).copied().unwrap_or(0)
    }

    fn database(&self) -> Result<MutexGuard<'_, Database>> {
        if let Some(error) = self.link().failure.clone() {
            return Err(error);
        }
        if self.link().is_down {
            Err(Error::Retry("the link is down".to_owned()))
        } else {
            Ok(self.database.lock())
        }
    }
}

impl Store for Memory {
    type Tx = Tx;

    fn id(&self) -> String {
        "memory".to_owned()
    }

    fn writes_until_refused(&self) -> bool {
        self.fences
    }

    async fn raise(&self, claim: Claim) -> Result<()> {
        let mut database = self.database()?;
        if *database.installation.get_or_insert(claim.installation) != claim.installation {
            return Err(Error::failed("another installation"));
        }
        let (owner, _) = database.regions.entry(claim.region).or_insert((claim, 0));
        if owner.epoch < claim.epoch {
            *owner = claim;
        }
        if *owner == claim { Ok(()) } else { Err(Error::Fenced { newest: owner.epoch }) }
    }

    async fn begin(&self, claim: Claim) -> Result<Tx> {
        let stored = self.database()?.regions.get(&claim.region).copied();
        let (owner, commits) = stored.ok_or(Error::Fenced { newest: Epoch(0) })?;
        if owner != claim {
            return Err(Error::Fenced { newest: owner.epoch });
        }
        Ok(Tx { serial_at_begin: self.database()?.serial(claim), ..Tx::new(self, claim, commits) })
    }

    async fn commit(&self, tx: Tx) -> Result<()> {
        let link = self.link().clone();
        self.link().lose_commit = None;
        sleep(link.commit_time).await;
        let mut database = self.database()?;
        let (owner, commits) = database.regions[&tx.claim.region];
        if owner != tx.claim && !link.skips_fence {
            return Err(Error::Fenced { newest: owner.epoch });
        } else if commits != tx.commits && !link.skips_fence {
            return Err(Error::Retry("another transaction committed first".to_owned()));
        }
        if link.lose_commit != Some(false) {
            tx.new_serial.map_or(Ok(()), |number| database.advance_serial(tx.claim, number))?;
            // This store has no locks, so a write that missed the start of the tailing breaks the log.
            let append = tx.append.or(tx.is_unlogged.then_some(None));
            if let Some((log, change)) = database.logs.get_mut(&tx.claim.region).zip(append) {
                log.append(change);
            }
            database.regions.insert(tx.claim.region, (owner, commits + 1));
            database.rows.extend(tx.writes.into_inner());
        }
        link.lose_commit.map_or(Ok(()), |_| Err(Error::Unknown("the answer was lost".to_owned())))
    }

    async fn newest_epoch(&self, region: RegionId) -> Result<Epoch> {
        self.link().epoch_queries += u32::from(region != RegionId(0));
        Ok(self.database()?.regions.get(&region).map_or(Epoch(0), |(owner, _)| owner.epoch))
    }

    fn storage_check(&self) -> Option<&dyn StorageCheck> {
        self.has_check.then_some(self)
    }

    fn change_log(&self) -> Option<&dyn ChangeLog<Tx>> {
        self.has_log.then_some(self)
    }

    fn serials(&self) -> Option<&dyn Serials<Tx>> {
        self.adopts_rewinds.is_some().then_some(self)
    }
}

#[async_trait::async_trait]
impl StorageCheck for Memory {
    async fn check_storage(&self) -> Result<(), RegionError> {
        Ok(self.database().map(drop)?)
    }
}

impl Tx {
    fn new(store: &Memory, claim: Claim, commits: u64) -> Tx {
        let (writes, snapshot, is_unlogged, append, new_serial) = Default::default();
        let serial_at_begin = Serial::NONE;
        Tx {
            store: store.clone(),
            claim,
            commits,
            writes,
            snapshot,
            is_unlogged,
            append,
            serial_at_begin,
            new_serial,
        }
    }

    pub fn set(&self, place: &[u8], value: u64) {
        self.writes.lock().push((place.to_vec(), value));
    }

    fn rows(&self, keys: &KeyRange) -> Result<Vec<(String, u64)>> {
        let database = self.store.database()?;
        let rows =
            self.snapshot.as_ref().unwrap_or(&database.rows).iter().filter(|(place, _)| keys.has(place));
        Ok(rows.map(|(place, value)| (String::from_utf8(place.clone()).unwrap(), *value)).collect())
    }
}

impl TestedStore for Memory {
    async fn put(tx: &Tx, key: &str, value: &str) -> Result<()> {
        tx.set(key.as_bytes(), value.parse().unwrap());
        Ok(())
    }

    async fn scan(tx: &Tx, keys: &KeyRange) -> Result<Vec<(String, String)>> {
        Ok(tx.rows(keys)?.into_iter().map(|(key, value)| (key, value.to_string())).collect())
    }
}

#[derive(PartialEq, Debug)]
pub struct Counters(pub BTreeMap<String, u64>);

impl Counters {
    pub fn get(&self, key: &str) -> u64 {
        self.0.get(key).copied().unwrap_or(0)
    }
}

impl Shard for Counters {
    const KEYSPACE: &'static str = "counters";
    type Store = Memory;
    type Change = (String, u64);
    const CODEC: Codec<(String, u64)> = Codec::new(
        |(key, count)| Ok(format!("{count} {key}").into_bytes()),
        |bytes| match str::from_utf8(bytes).unwrap().split_once(' ').unwrap() {
            (_, UNDECODABLE) => Err(Error::failed("unknown variant")),
            (count, key) => Ok((key.to_owned(), count.parse().unwrap())),
        },
    );

    async fn load(tx: &Tx, keys: &KeyRange) -> Result<Counters> {
        let link = tx.store.link().clone();
        tx.store.link().loads += 1;
        assert!(!link.panics_in_load, "planted panic in load");
        sleep(link.load_time).await;
        Ok(Counters(tx.rows(keys)?.into_iter().collect()))
    }

    fn apply(&mut self, (key, count): (String, u64)) {
        if key == PANICS_IN_APPLY {
            self.0.clear();
            panic!("planted panic in apply");
        }
        self.0.insert(key, count);
    }

    fn approximate_bytes(&self) -> u64 {
        100 * self.0.len() as u64
    }
}

#[tokio::test(start_paused = true)]
async fn one_call_tests_any_store_and_finds_a_missing_fence() {
    let options = fencing::TestOptions { opens: 50, ..Default::default() };
    let database = Memory::default();
    let report = fencing::test_store_with(options, async || database.connect()).await.unwrap();
    let untried: Vec<Case> = report.untried.iter().map(|untried| untried.case).collect();
    assert_eq!(untried, [Case::Restart, Case::HeldCompaction]);

    database.link().skips_fence = true;
    let violation = fencing::test_store(async || database.clone()).await.unwrap_err();
    assert_eq!(violation.case, Case::HeldWriter, "{violation}");
}

#[tokio::test(start_paused = true)]
async fn the_contract_test_checks_a_change_log_and_finds_an_unnoticed_owner() {
    let options = fencing::TestOptions { opens: 5, ..Default::default() };
    let database = Memory::with_log();
    let report = fencing::test_store_with(options, async || database.connect()).await.unwrap();
    assert_eq!(report.untried.len(), 2);

    database.link().inherits_any_log = true;
    let violation = fencing::test_store_with(options, async || database.clone()).await.unwrap_err();
    assert!(violation.expected.contains("an owner that did not log"), "{violation}");
}
