//! Tests of the shard layer under `TestMetasrv`, in virtual time and on an in-memory store.
//! `tests/tests/shard/` repeats the faults on PostgreSQL.

mod followers;
mod forwarding;
mod guarantees;
#[cfg(feature = "http")]
mod http;
mod leaks;
mod lifecycle;
mod memory;
mod outages;
mod overload;
mod rewinds;
#[cfg(feature = "http")]
mod streams;

use std::time::Duration;

use self::memory::{Counters, Memory};
use super::{Error, Node, NodeOptions, Result};
use crate::RegionId;
use crate::testing::TestMetasrv;

const SECOND: Duration = Duration::from_secs(1);
const MILLISECOND: Duration = Duration::from_millis(1);

/// Two nodes on one database. Node 1 has both regions, which meet at "m".
struct World {
    metasrv: TestMetasrv,
    nodes: Vec<Node<Counters>>,
    stores: [Memory; 2],
    regions: Vec<RegionId>,
}

impl World {
    async fn start() -> World {
        World::start_with(NodeOptions::default()).await
    }

    async fn start_with(options: NodeOptions) -> World {
        World::start_on(Memory::default(), options).await
    }

    async fn start_on(first: Memory, options: NodeOptions) -> World {
        let metasrv = TestMetasrv::start();
        let stores = [first.connect(), first];
        let start = async |id: usize| {
            let (addr, store) = (format!("node-{id}:1"), stores[id - 1].clone());
            metasrv.unverified_node(id as u64, &addr, store, options.clone()).await.unwrap()
        };
        let first = start(1).await;
        let regions = metasrv.create_keyspace("counters", &[b"m"]).await.unwrap();
        let nodes = vec![first, start(2).await];
        World { metasrv, nodes, stores, regions }
    }

    fn owner(&self) -> u64 {
        self.metasrv.route(self.regions[0]).unwrap().0
    }
}

/// Adds one to the counter in memory, and stores the result. A stale state would therefore lose increments.
async fn increment(node: &Node<Counters>, key: &str) -> Result<u64> {
    increment_slowly(node, key, Duration::ZERO).await
}

async fn increment_slowly(node: &Node<Counters>, key: &str, delay: Duration) -> Result<u64> {
    node.write(key, async |turn| {
        let count = turn.state.get(key) + 1;
        turn.tx.set(turn.place, count);
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        Ok((Some((key.to_owned(), count)), count))
    })
    .await
}

async fn count(node: &Node<Counters>, key: &str) -> Result<u64> {
    node.read(key, |state| state.get(key)).await
}

fn spawn_increment(
    node: &Node<Counters>,
    key: &'static str,
    delay: Duration,
) -> tokio::task::JoinHandle<Result<u64>> {
    let node = node.clone();
    tokio::spawn(async move { increment_slowly(&node, key, delay).await })
}

#[track_caller]
fn assert_retry<T: std::fmt::Debug>(result: Result<T>, cause: &str) {
    assert!(matches!(&result, Err(Error::Retry(why)) if why.contains(cause)), "{result:?}");
}
