//! Routes that a replica sees as if they were in its etcd. Writing ten million routes would take minutes, and is not what is measured.

use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use metasrv_core::id::RegionId;
use metasrv_server::server::StoreWrapper;
use metasrv_store::schema::keys::Keys;
use metasrv_store::store::reflector::{ReflectorSource, Watch};
use metasrv_store::store::{ListPosition, Outcome, Page, PageVisitor, Record, Store, StoreError, Txn};
use metasrv_tests::etcd::Etcd;
use metasrv_tests::load::replicas::{arguments, replica};
use metasrv_tests::load::routes::{of_node, route};
use metasrv_tests::process::Process;
use metasrv_tests::replica::Replica;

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

    /// Passes the routes to `visit`, in pages of the size that etcd returns.
    fn visit(&self, visit: PageVisitor<'_>) {
        let mut records = self.records().peekable();
        while records.peek().is_some() {
            visit(records.by_ref().take(5_000).collect());
        }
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
        let mut records = Vec::new();
        let revision = self.list_pages(prefix, &mut |page| records.extend(page)).await?;
        Ok(Page { records, revision })
    }

    async fn list_pages(&self, prefix: &str, visit: PageVisitor<'_>) -> Result<i64, StoreError> {
        let revision = self.of.list_pages(prefix, visit).await?;
        if prefix == self.routes.keys.regions() {
            self.routes.visit(visit);
        }
        Ok(revision)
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
    async fn list(&self, visit: PageVisitor<'_>) -> Result<i64, StoreError> {
        let revision = self.of.list(visit).await?;
        self.routes.visit(visit);
        Ok(revision)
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

/// A replica that is shown routes which stand in no store.
pub struct Shown {
    /// Its process.
    pub process: Process,
    /// How it is asked.
    pub replica: Replica,
}

impl Shown {
    /// Starts it.
    pub fn start(etcd: &Etcd, prefix: &str, fleet: &InMemory, directory: &Path) -> Shown {
        let replica = replica(etcd, "in-memory", prefix);
        let mut arguments = arguments(etcd, prefix);
        let own = [
            ("--name", replica.name.clone()),
            ("--grpc-addr", replica.addr()),
            ("--http-addr", replica.http_addr()),
            ("--nodes", fleet.nodes.to_string()),
            ("--regions-per-node", fleet.regions.to_string()),
        ];
        arguments.extend(own.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]));
        let program = super::program("routes-in-memory");
        let process = Process::start(&replica.name, &program, arguments, directory);
        Shown { process, replica }
    }
}
