//! Runs the SDK's fencing contract test against the region store.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use datanode::fencing::{self, Case, Connection, Failure, Part, Process, Record, TestOptions};
use datanode::{KeyRange, OpenRequest, RegionPart};

use super::super::*;

/// A simulated datanode process with one store per region, as in `regions.rs`.
struct Node {
    shared: Arc<tempfile::TempDir>,
    process: Process,
    stores: Mutex<BTreeMap<RegionId, Arc<RegionStore>>>,
    /// The epoch under which this process last opened each region.
    led: Mutex<BTreeMap<RegionId, Epoch>>,
}

impl Node {
    fn store(&self, region: RegionId) -> Arc<RegionStore> {
        let mut stores = self.stores.lock();
        let new = || {
            let owner = Owner { node: self.process.number, directory: self.process.number };
            let pauses = self.process.pauses.clone();
            Arc::new(RegionStore { pauses, ..RegionStore::new(self.shared.path(), region, owner) })
        };
        Arc::clone(stores.entry(region).or_insert_with(new))
    }

    async fn on_store<T: Send + 'static>(
        &self,
        region: RegionId,
        work: impl FnOnce(&RegionStore) -> Result<T, KeyValueError> + Send + 'static,
    ) -> Result<T, Failure> {
        let store = self.store(region);
        let done = tokio::task::spawn_blocking(move || work(&store)).await.unwrap();
        done.map_err(|error| match error {
            KeyValueError::Fenced { stored, .. } => Failure::Refused { newest: stored },
            error => Failure::Unknown(error.to_string()),
        })
    }
}

/// Returns all pairs of the region as test records.
fn records(store: &RegionStore) -> Vec<Record> {
    let (mut records, mut start) = (Vec::new(), Vec::new());
    loop {
        let scanned = store.scan(&start, 0, None);
        let number = |bytes: &[u8]| u64::from_be_bytes(bytes.try_into().unwrap());
        records.extend(
            scanned.pairs.iter().map(|(key, value)| Record { key: number(key), value: number(value) }),
        );
        let Some((last, _)) = scanned.pairs.last().filter(|_| scanned.more) else { return records };
        start = [last, &[0][..]].concat();
    }
}

#[async_trait]
impl Connection for Node {
    async fn open(&self, region: RegionId, epoch: Epoch) -> Result<Vec<Record>, Failure> {
        let found = self.on_store(region, move |store| store.lead(epoch).map(|()| records(store))).await?;
        self.led.lock().insert(region, epoch);
        Ok(found)
    }

    async fn open_range(
        &self,
        region: RegionId,
        epoch: Epoch,
        keys: Range<u64>,
        part: Option<Part>,
    ) -> Result<Vec<Record>, Failure> {
        let range = |keys: Range<u64>| {
            let [start, end] = [keys.start, keys.end].map(|key| key.to_be_bytes().to_vec());
            KeyRange { keyspace_id: 1, start, end, hashed: false }
        };
        let source = part.as_ref().map(|part| self.store(part.from));
        let mut request = OpenRequest::new(region, epoch).with_range(range(keys));
        if let Some(Part { from, epoch, keys, .. }) = part {
            request = request.with_take_over(RegionPart { from, epoch, range: range(keys) });
        }
        let open = move |store: &RegionStore| {
            store.lead(epoch)?;
            store.finish_open(&request, source.as_deref()).map(|()| records(store))
        };
        let found = self.on_store(region, open).await?;
        self.led.lock().insert(region, epoch);
        Ok(found)
    }

    async fn append(&self, region: RegionId, epoch: Epoch, batch: Vec<Record>) -> Result<(), Failure> {
        self.on_store(region, move |store| {
            for (index, record) in batch.iter().enumerate() {
                let put =
                    store.put_without_lease(epoch, &record.key.to_be_bytes(), &record.value.to_be_bytes());
                // Earlier records of the batch stay written, so a later failure is an unknown outcome.
                put.map_err(|error| if index == 0 { error } else { KeyValueError::Unknown })?;
            }
            Ok(())
        })
        .await
    }

    async fn read(&self, region: RegionId) -> Result<Vec<Record>, Failure> {
        // Read first and confirm the epoch afterwards, as a `ReadGuard` does.
        let epoch = self.led.lock().get(&region).copied().unwrap_or_default();
        let found = self.on_store(region, |store| Ok(records(store))).await?;
        let newest = self.newest_epoch(region).await?;
        if newest == epoch { Ok(found) } else { Err(Failure::Refused { newest }) }
    }

    async fn newest_epoch(&self, region: RegionId) -> Result<Epoch, Failure> {
        self.on_store(region, RegionStore::newest_epoch).await
    }
}

/// Runs the contract test on files. Three cases stay untried: the test cannot discard unsynced data, the
/// store has no compaction, and a region's files name no installation.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn the_store_of_a_region_keeps_the_contract_of_fencing() {
    let shared = Arc::new(tempfile::tempdir().unwrap());
    let options = TestOptions { opens: 100, patience: Duration::from_millis(100), ..TestOptions::default() };
    let report = fencing::test_with(options, async |process| Node {
        shared: Arc::clone(&shared),
        process,
        stores: Mutex::default(),
        led: Mutex::default(),
    })
    .await
    .unwrap_or_else(|violation| panic!("{violation}"));
    println!("{report}");
    let untried: Vec<Case> = report.untried.iter().map(|untried| untried.case).collect();
    assert_eq!(untried, [Case::Restart, Case::HeldCompaction, Case::OtherInstallation], "{report}");
}
