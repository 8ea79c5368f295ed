//! Runs the contract test against a [`Store`] of the shard layer, through the layer's own code for opening
//! regions.

mod change_log;
mod serials;

use std::collections::HashMap;
use std::marker::PhantomData;
use std::sync::Arc;

use async_trait::async_trait;
use metasrv_core::id::{Epoch, RegionId};
use parking_lot::Mutex;

use super::server::INSTALLATION;
use super::{
    Failure, Pauses, Point, Report, ServerConnection, TestOptions, TestedServer, Violation, test_with,
};
use crate::shard::server::Server;
use crate::shard::{Claim, Error, KeyRange, NodeOptions, Result, Shard, Store};
use crate::{OpenOptions, OpenRequest, RegionError, RegionRole, RegionServer, RegionStat};

/// A scratch table of pairs in a [`Store`], which the contract test writes to. Keys and values are short
/// ASCII strings.
pub trait TestedStore: Store {
    /// Inserts or replaces a pair.
    ///
    /// # Errors
    /// The statement failed.
    fn put(tx: &Self::Tx, key: &str, value: &str) -> impl Future<Output = Result<()>> + Send;

    /// Returns the pairs whose key, as bytes, lies in `keys`.
    ///
    /// # Errors
    /// The statement failed.
    fn scan(tx: &Self::Tx, keys: &KeyRange) -> impl Future<Output = Result<Vec<(String, String)>>> + Send;

    /// Restarts the store as a power failure would, and returns when it is available again.
    ///
    /// # Errors
    /// [`Failure::Unsupported`], the default, skips that case.
    fn restart(&self) -> impl Future<Output = Result<(), Failure>> + Send {
        async { Err(Failure::Unsupported("TestedStore::restart is not implemented".to_owned())) }
    }
}

/// Tests a store against the contract. `connect` is called four times, and must return independent
/// connections to one scratch store. The test holds requests between the store's calls, so the store needs no
/// [`Pauses`].
///
/// If the store has a [`ChangeLog`](crate::shard::ChangeLog) or [`Serials`](crate::shard::Serials), the test checks
/// them through two of those connections, and reports a violation under [`Case::NextOpen`](super::Case::NextOpen).
///
/// # Errors
/// The first [`Violation`].
pub async fn test_store<St: TestedStore, F: Future<Output = St>>(
    connect: impl Fn() -> F,
) -> Result<Report, Violation> {
    test_store_with(TestOptions::default(), connect).await
}

/// Like [`test_store`], with other limits.
///
/// # Errors
/// The first [`Violation`].
pub async fn test_store_with<St: TestedStore, F: Future<Output = St>>(
    options: TestOptions,
    connect: impl Fn() -> F,
) -> Result<Report, Violation> {
    let (connect, connected) = (&connect, &Mutex::new(Vec::new()));
    let report = test_with(options, async |process| {
        let store = PausingStore { store: connect().await, pauses: process.pauses };
        let server = Arc::new(Server::new(store, NodeOptions::default()));
        connected.lock().push(Arc::clone(&server.store));
        ServerConnection::new(Adapter::<St> { server, opened: Mutex::default() })
    })
    .await?;
    let stores = std::mem::take(&mut *connected.lock());
    if let [first, second, ..] = stores.as_slice() {
        change_log::test(&first.store, &second.store, options).await?;
        if let Some(serials) = first.store.serials() {
            change_log::report(serials::test(&first.store, serials), "Serials", options).await?;
        }
    }
    Ok(report)
}

/// Wraps a store with pause points before and after each raise of an epoch.
struct PausingStore<St> {
    store: St,
    pauses: Pauses,
}

impl<St: Store> Store for PausingStore<St> {
    type Tx = St::Tx;

    fn id(&self) -> String {
        self.store.id()
    }

    async fn raise(&self, claim: Claim) -> Result<()> {
        self.pauses.reach(Point::BeforeRaise).await;
        self.store.raise(claim).await?;
        self.pauses.reach(Point::AfterRaise).await;
        Ok(())
    }

    async fn begin(&self, claim: Claim) -> Result<St::Tx> {
        self.store.begin(claim).await
    }

    async fn commit(&self, tx: St::Tx) -> Result<()> {
        self.store.commit(tx).await
    }

    async fn newest_epoch(&self, region: RegionId) -> Result<Epoch> {
        self.store.newest_epoch(region).await
    }

    async fn record_range(&self, claim: Claim, _: &str, range: &KeyRange) -> Result<()> {
        // The contract test uses many keyspaces at once, so each gets its own name.
        self.store.record_range(claim, &format!("contract-{}", range.keyspace_id), range).await
    }
}

struct Pairs<St>(Vec<(String, String)>, PhantomData<St>);

impl<St: TestedStore> Shard for Pairs<St> {
    const KEYSPACE: &'static str = "contract";
    type Store = PausingStore<St>;
    type Change = ();

    async fn load(tx: &St::Tx, keys: &KeyRange) -> Result<Self> {
        Ok(Pairs(St::scan(tx, keys).await?, PhantomData))
    }

    fn apply(&mut self, (): ()) {}
}

/// Sends each write and read straight to the store. The runtime's own queue would hide the store's faults.
struct Adapter<St: TestedStore> {
    server: Arc<Server<Pairs<St>>>,
    opened: Mutex<HashMap<RegionId, (Epoch, KeyRange)>>,
}

#[async_trait]
impl<St: TestedStore> RegionServer for Adapter<St> {
    async fn open(&self, region: RegionId, options: OpenOptions) -> Result<(), RegionError> {
        self.server.open(region, options).await
    }

    async fn open_for_writing(&self, request: &OpenRequest) -> Result<(), RegionError> {
        self.server.open_for_writing(request).await?;
        let opened = (request.epoch, request.range.clone().unwrap_or_default());
        self.opened.lock().insert(request.region, opened);
        Ok(())
    }

    async fn close(&self, region: RegionId) -> Result<(), RegionError> {
        self.server.close(region).await
    }

    async fn set_role(&self, _: RegionId, _: Epoch, _: RegionRole) {}

    async fn flush(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }

    fn stats(&self) -> Vec<RegionStat> {
        Vec::new()
    }

    fn takes_ranges(&self) -> bool {
        true
    }

    async fn newest_epoch(&self, region: RegionId) -> Result<Epoch, RegionError> {
        self.server.newest_epoch(region).await
    }
}

#[async_trait]
impl<St: TestedStore> TestedServer for Adapter<St> {
    async fn put(&self, region: RegionId, epoch: Epoch, pairs: Vec<(String, String)>) -> Result<(), Failure> {
        let server = Arc::clone(&self.server);
        // Commit in a separate task, so that a held commit can still complete after its caller is cancelled.
        let write = tokio::spawn(async move {
            let PausingStore { store, pauses } = &*server.store;
            pauses.reach(Point::BeforeSend).await;
            let tx = store.begin(server.claim(INSTALLATION, region, epoch)).await?;
            for (key, value) in &pairs {
                St::put(&tx, key, value).await?;
            }
            pauses.reach(Point::BeforeLand).await;
            store.commit(tx).await?;
            pauses.reach(Point::BeforeConfirm).await;
            Ok(())
        });
        write.await.map_err(|error| Failure::Unknown(error.to_string()))?.map_err(failure)
    }

    async fn scan(&self, region: RegionId) -> Result<Vec<(String, String)>, Failure> {
        let opened = self.opened.lock().get(&region).cloned();
        let (epoch, range) =
            opened.ok_or_else(|| Failure::Unknown(format!("region {region} is not open")))?;
        let loaded = self.server.load(self.server.claim(INSTALLATION, region, epoch), &range, 0).await;
        let pairs = loaded.and_then(|pairs| pairs.ok_or_else(|| Error::failed("the serial is stale")));
        pairs.map(|pairs| pairs.0).map_err(failure)
    }

    fn checks_installation(&self) -> bool {
        true
    }

    async fn restart_storage(&self) -> Result<(), Failure> {
        self.server.store.store.restart().await
    }

    async fn compact(&self, _: RegionId, _: Epoch) -> Result<(), Failure> {
        Err(Failure::Unsupported(
            "a transactional store has no compaction that deletes a region's files".to_owned(),
        ))
    }
}

fn failure(error: Error) -> Failure {
    match error {
        Error::Fenced { newest } => Failure::Refused { newest },
        other => Failure::Unknown(other.to_string()),
    }
}
