//! A service on the shard layer, with a store that has only the required methods of the released trait.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use datanode::shard::{Claim, Error, KeyRange, Node, Result, Shard, Store, Turn};
use datanode::testing::TestMetasrv;
use datanode::{Epoch, RegionId};

type Rows = BTreeMap<Vec<u8>, u32>;

/// The database that all nodes share.
#[derive(Clone, Default)]
struct Memory {
    owners: Arc<Mutex<BTreeMap<RegionId, Claim>>>,
    rows: Arc<Mutex<Rows>>,
}

struct Tx {
    claim: Claim,
    snapshot: Rows,
    written: Mutex<Rows>,
}

impl Memory {
    fn fence(&self, claim: Claim) -> Result<()> {
        let owner = *self.owners.lock().unwrap().get(&claim.region).expect("raise is called first");
        if owner == claim { Ok(()) } else { Err(Error::Fenced { newest: owner.epoch }) }
    }
}

impl Store for Memory {
    type Tx = Tx;

    fn id(&self) -> String {
        "memory".to_owned()
    }

    async fn raise(&self, claim: Claim) -> Result<()> {
        if self.newest_epoch(claim.region).await? < claim.epoch {
            self.owners.lock().unwrap().insert(claim.region, claim);
        }
        self.fence(claim)
    }

    async fn begin(&self, claim: Claim) -> Result<Tx> {
        self.fence(claim)?;
        Ok(Tx { claim, snapshot: self.rows.lock().unwrap().clone(), written: Mutex::default() })
    }

    async fn commit(&self, tx: Tx) -> Result<()> {
        self.fence(tx.claim)?;
        self.rows.lock().unwrap().extend(tx.written.into_inner().unwrap());
        Ok(())
    }

    async fn newest_epoch(&self, region: RegionId) -> Result<Epoch> {
        Ok(self.owners.lock().unwrap().get(&region).map_or(Epoch(0), |owner| owner.epoch))
    }
}

#[derive(PartialEq, Debug)]
struct Counters(Rows);

impl Shard for Counters {
    const KEYSPACE: &'static str = "counters";
    type Store = Memory;
    type Change = (Vec<u8>, u32);

    async fn load(tx: &Tx, keys: &KeyRange) -> Result<Self> {
        Ok(Counters(tx.snapshot.clone().into_iter().filter(|(key, _)| keys.has_key(key)).collect()))
    }

    fn apply(&mut self, (key, count): Self::Change) {
        self.0.insert(key, count);
    }
}

/// Increments a counter on each side of the boundary, and checks that both reach `expected`. A rejected write must change nothing.
async fn increment(node: &Node<Counters>, expected: u32) {
    for key in ["alice", "zoe"] {
        for is_rejected in [true, false] {
            let written = node.write(key, async |Turn { state, tx, place, .. }| {
                let count = state.0.get(place).unwrap_or(&0) + 1;
                tx.written.lock().unwrap().insert(place.to_vec(), count);
                if is_rejected {
                    Err(Error::rejected("no"))
                } else {
                    Ok((Some((place.to_vec(), count)), count))
                }
            });
            assert_eq!(written.await, if is_rejected { Err(Error::rejected("no")) } else { Ok(expected) });
        }
        assert_eq!(node.read(key, |state| state.0[key.as_bytes()]).await, Ok(expected));
    }
}

/// Goal: a service on the released shard layer keeps its state, with leases and with fencing. Method: it increments counters after
/// a split, a merge, a migration and a crash.
#[tokio::test(start_paused = true)]
async fn a_service_on_the_released_shard_layer_keeps_its_state() {
    for fencing in [false, true] {
        let (metasrv, store) = (TestMetasrv::start(), Memory::default());
        if fencing {
            metasrv.enable_fencing();
        }
        let first = metasrv.node(1, store.clone()).await.unwrap();
        let left = metasrv.create_keyspace("counters", &[]).await.unwrap()[0];
        increment(&first, 1).await;
        let right = metasrv.split(left, b"m").await.unwrap();
        increment(&first, 2).await;
        metasrv.merge(left, right).await.unwrap();
        increment(&first, 3).await;
        let second = metasrv.node(2, store.clone()).await.unwrap();
        metasrv.move_region(left, 2).await.unwrap();
        increment(&second, 4).await;
        assert!(matches!(first.read("alice", |_| ()).await, Err(Error::Retry(_))));
        drop(second);
        metasrv.advance(Duration::from_secs(30)).await;
        increment(&first, 5).await;
    }
}
