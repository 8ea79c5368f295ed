//! The routes of a fleet: so many regions for each node, in a row. They are written to an etcd, or are shown to a replica as
//! if they stood in its etcd: ten million of them would take it minutes, and are no part of what is measured with them.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::{StreamExt as _, TryStreamExt as _};
use metasrv::schema::keys::Keys;
use metasrv::schema::record;
use metasrv::server::StoreWrapper;
use metasrv::store::reflector::{ReflectorSource, Watch};
use metasrv::store::{Change, ListPosition, MAX_CHANGES, Outcome, Page, Record, Store, StoreError, Txn};
use metasrv_core::id::RegionId;
use metasrv_core::keyspace::ranges;
use metasrv_proto::admin::{CounterRecord, KeyRange, KeyspaceRecord, KeyspaceState, RouteRecord};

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

fn route(node: u64) -> Vec<u8> {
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

/// Routes that stand in no store.
#[derive(Clone)]
pub struct InMemory {
    /// Under which keys they seem to stand.
    pub keys: Keys,
    /// Of so many nodes.
    pub nodes: u64,
    /// With so many regions each.
    pub regions: u64,
}

impl InMemory {
    fn records(&self) -> impl Iterator<Item = Record> + '_ {
        (1..=self.nodes).flat_map(move |node| {
            let value = route(node);
            of_node(node, self.regions).map(move |region| Record {
                key: self.keys.region(RegionId(region)),
                value: value.clone(),
                create_revision: 1,
                mod_revision: 1,
            })
        })
    }

    fn add_to(&self, page: Page) -> Page {
        let revision = page.revision;
        Page { records: page.records.into_iter().chain(self.records()).collect(), revision }
    }
}

impl StoreWrapper for InMemory {
    fn store(&self, store: Arc<dyn Store>) -> Arc<dyn Store> {
        Arc::new(Seen { of: store, routes: self.clone() })
    }

    fn source(&self, source: Arc<dyn ReflectorSource>) -> Arc<dyn ReflectorSource> {
        Arc::new(Seen { of: source, routes: self.clone() })
    }
}

/// A store, or a range of one, in which the routes seem to stand as well.
struct Seen<T> {
    of: T,
    routes: InMemory,
}

#[async_trait]
impl Store for Seen<Arc<dyn Store>> {
    async fn get(&self, key: &str) -> Result<Option<Record>, StoreError> {
        self.of.get(key).await
    }

    async fn list(&self, prefix: &str) -> Result<Page, StoreError> {
        let page = self.of.list(prefix).await?;
        Ok(if prefix == self.routes.keys.regions() { self.routes.add_to(page) } else { page })
    }

    async fn list_part(
        &self,
        prefix: &str,
        place: ListPosition<'_>,
        most: usize,
    ) -> Result<Vec<Record>, StoreError> {
        self.of.list_part(prefix, place, most).await
    }

    async fn commit(&self, txn: Txn) -> Result<Outcome, StoreError> {
        self.of.commit(txn).await
    }
}

#[async_trait]
impl ReflectorSource for Seen<Arc<dyn ReflectorSource>> {
    async fn list(&self) -> Result<Page, StoreError> {
        Ok(self.routes.add_to(self.of.list().await?))
    }

    async fn watch(&self, after: i64) -> Result<Box<dyn Watch>, StoreError> {
        self.of.watch(after).await
    }

    async fn revision(&self) -> Result<i64, StoreError> {
        self.of.revision().await
    }

    fn rotate_endpoint(&self) {
        self.of.rotate_endpoint();
    }
}
