//! Writes the routes of a fleet straight to etcd. Each node gets a run of consecutive region ids.

use std::ops::Range;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _};
use metasrv_core::id::RegionId;
use metasrv_core::keyspace::ranges;
use metasrv_proto::admin::{CounterRecord, KeyRange, KeyspaceRecord, KeyspaceState, RouteRecord};
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record;
use metasrv_store::store::{Change, MAX_CHANGES, Outcome, Store, StoreError, Txn};

use super::node::EPOCH;
use crate::etcd::Etcd;
use crate::space::store;
use crate::wait::within;

/// Transactions at the same time while routes are written.
const WRITING: usize = 16;

/// A million of them take ten seconds.
const WRITTEN: Duration = Duration::from_secs(300);

/// The regions of the node with this id, from 1.
pub fn of_node(id: u64, regions: u64) -> Range<u64> {
    (id - 1) * regions + 1..id * regions + 1
}

/// Returns the encoded route of a region on this node.
pub fn route(node: u64) -> Vec<u8> {
    record::encode(&record_of(node))
}

fn record_of(node: u64) -> RouteRecord {
    RouteRecord {
        node_id: node,
        epoch: EPOCH,
        term: 1,
        created_at_ms: 1_767_225_600_000,
        reason: "for make bench".to_owned(),
        ..RouteRecord::default()
    }
}

/// Writes them under a prefix where there is nothing yet.
pub async fn write(etcd: &Etcd, prefix: &str, nodes: u64, regions: u64) {
    let keys = Keys::new(prefix);
    let put = |region: u64| Change::Put {
        key: keys.region(RegionId(region)),
        value: route((region - 1) / regions + 1),
    };
    put_all(etcd, (1..=nodes * regions).map(put)).await;
    count_ids(etcd, &keys, nodes * regions).await;
}

/// Writes the regions of one hash keyspace under a prefix where there is nothing yet, so many for each node.
pub async fn write_keyspace(etcd: &Etcd, prefix: &str, name: &str, nodes: u64, each: u64) {
    let regions = nodes * each;
    let (keys, id) = (Keys::new(prefix), regions + 1);
    let bounds: Vec<_> = (1..regions).map(|at| (u64::MAX / regions * at).to_be_bytes().to_vec()).collect();
    let put = |(region, (start, end)): (u64, _)| {
        let range = KeyRange { keyspace_id: id, start, end, hashed: true };
        let route =
            RouteRecord { group: name.to_owned(), range: Some(range), ..record_of((region - 1) / each + 1) };
        Change::Put { key: keys.region(RegionId(region)), value: record::encode_route(&route) }
    };
    put_all(etcd, (1..).zip(ranges(&bounds)).map(put)).await;
    let keyspace =
        KeyspaceRecord { id, hashed: true, state: KeyspaceState::Ready.into(), ..Default::default() };
    put_all(etcd, [Change::Put { key: keys.keyspace(name), value: record::encode(&keyspace) }]).await;
    count_ids(etcd, &keys, id).await;
}

/// The next region gets a higher id.
async fn count_ids(etcd: &Etcd, keys: &Keys, last: u64) {
    let value = record::encode(&CounterRecord { value: last });
    put_all(etcd, [Change::Put { key: keys.region_sequence(), value }]).await;
}

async fn put_all(etcd: &Etcd, changes: impl IntoIterator<Item = Change>) {
    let (store, mut changes) = (store(etcd), changes.into_iter());
    let batches = std::iter::from_fn(|| {
        let batch: Vec<Change> = changes.by_ref().take(MAX_CHANGES).collect();
        (!batch.is_empty()).then_some(batch)
    });
    let commits = batches.map(|changes| store.commit(Txn { compares: Vec::new(), changes }));
    let written = futures_util::stream::iter(commits).buffer_unordered(WRITING);
    let written: Result<Vec<Outcome>, StoreError> =
        within(WRITTEN, "the routes are written", written.try_collect()).await;
    if let Err(error) = written {
        panic!("the routes cannot be written: {error}");
    }
}
