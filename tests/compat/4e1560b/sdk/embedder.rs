//! An embedder that keeps each region's pairs apart, and so depends on `open`, `set_range` and `take_over` of the released trait.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use datanode::prelude::*;
use datanode::testing::TestMetasrv;

const LIMIT: Duration = Duration::from_secs(30);

type Pairs = BTreeMap<Vec<u8>, u32>;

#[derive(Default)]
struct Stored {
    epoch: Epoch,
    range: KeyRange,
    pairs: Pairs,
    /// The regions that were taken over. A repeated take-over must not overwrite later writes.
    taken: Vec<RegionId>,
}

/// The storage that all datanodes share.
#[derive(Default)]
struct Shared(Mutex<BTreeMap<RegionId, Stored>>);

#[async_trait]
impl RegionServer for Shared {
    async fn open(
        &self,
        region: RegionId,
        OpenOptions { epoch, kind }: OpenOptions,
    ) -> Result<(), RegionError> {
        let mut regions = self.0.lock().unwrap();
        let stored = regions.entry(region).or_default();
        match kind {
            OpenAs::Leader if stored.epoch > epoch => return Err(RegionError::fenced(stored.epoch)),
            OpenAs::Leader => stored.epoch = epoch,
            OpenAs::Candidate => {}
        }
        Ok(())
    }

    async fn close(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }

    async fn set_role(&self, _: RegionId, _: Epoch, _: RegionRole) {}

    async fn flush(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }

    fn stats(&self) -> Vec<RegionStat> {
        Vec::new()
    }

    fn storage(&self) -> Option<Storage> {
        Some(Storage { id: "shared".to_owned(), fences: true })
    }

    fn takes_ranges(&self) -> bool {
        true
    }

    fn writes_until_refused(&self) -> bool {
        true
    }

    async fn set_range(&self, region: RegionId, epoch: Epoch, range: &KeyRange) {
        let mut regions = self.0.lock().unwrap();
        let stored = regions.get_mut(&region).expect("open is called before set_range");
        assert_eq!(stored.epoch, epoch);
        stored.range = range.clone();
    }

    async fn take_over(&self, region: RegionId, epoch: Epoch, part: &RegionPart) -> Result<(), RegionError> {
        let RegionPart { from, epoch: raised, range } = part;
        let mut regions = self.0.lock().unwrap();
        let source = regions.get_mut(from).unwrap();
        source.epoch = source.epoch.max(*raised);
        let mut pairs = source.pairs.clone();
        pairs.retain(|key, _| range.has_key(key));
        let target = regions.get_mut(&region).expect("open is called before take_over");
        assert_eq!(target.epoch, epoch);
        if !target.taken.contains(from) {
            target.taken.push(*from);
            target.pairs.retain(|key, _| !range.has_key(key));
            target.pairs.extend(pairs);
        }
        Ok(())
    }
}

impl Shared {
    /// Checks that the key has the value of the previous round, and writes that of this round.
    async fn advance(&self, task: &HeartbeatTask, region: RegionId, key: &[u8], round: u32) {
        let guard = task.keeper().admit(region, key, LIMIT).await.unwrap();
        let mut regions = self.0.lock().unwrap();
        let stored = regions.get_mut(&region).unwrap();
        assert_eq!(stored.epoch, guard.epoch());
        assert!(stored.range.has_key(key), "set_range is called before the first write");
        assert_eq!(stored.pairs.insert(key.to_vec(), round), round.checked_sub(1));
        guard.check().unwrap();
    }
}

/// Goal: an embedder of the released SDK keeps its data, with leases and with fencing. Method: it overwrites a key on each side of
/// a boundary after a split, a merge, a migration and a failover.
#[tokio::test(start_paused = true)]
async fn an_embedder_of_the_released_sdk_keeps_its_keys() {
    for fencing in [false, true] {
        let (metasrv, storage) = (TestMetasrv::start(), Arc::new(Shared::default()));
        if fencing {
            metasrv.enable_fencing();
        }
        let first = metasrv.datanode(1, Arc::clone(&storage) as _).await.unwrap();
        let left = metasrv.create_keyspace("users", &[]).await.unwrap()[0];
        let advance = async |task: &HeartbeatTask, right, round| {
            storage.advance(task, left, b"alice", round).await;
            storage.advance(task, right, b"zoe", round).await;
        };
        advance(&first, left, 0).await;
        let right = metasrv.split(left, b"m").await.unwrap();
        advance(&first, right, 1).await;
        metasrv.merge(left, right).await.unwrap();
        advance(&first, left, 2).await;
        let second = metasrv.datanode(2, Arc::clone(&storage) as _).await.unwrap();
        metasrv.move_region(left, 2).await.unwrap();
        advance(&second, left, 3).await;
        metasrv.disconnect(2);
        metasrv.advance(LIMIT).await;
        advance(&first, left, 4).await;
    }
}
