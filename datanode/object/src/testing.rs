//! Tools for tests: a store that counts, delays, holds and fails requests, and the adapter for the contract test.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use datanode::fencing::{Failure, Point, TestedServer};
use datanode::{Epoch, RegionId, RegionServer as _};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;

use crate::compaction::{self, Scope};
use crate::error::Error;
use crate::queue::Change;
use crate::server::ObjectRegions;
use crate::{commit, diagnosis};

/// The time limit of [`compact`] and [`collect_garbage`].
const JOB_TIMEOUT: Duration = Duration::from_secs(600);

/// One request to a store.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Request {
    /// `GET`, `HEAD`, `PUT`, `LIST` or `DELETE`.
    pub method: &'static str,
    /// The object, or the prefix of a listing.
    pub path: String,
}

/// The outcome that a [`FaultyStore`] hook chooses for one request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Verdict {
    /// The request is carried out.
    Pass,
    /// The request fails without an effect.
    Fail,
    /// The request takes effect, and then fails.
    LoseAnswer,
    /// The request fails without an effect, as after HTTP status 409.
    Conflict,
    /// The request fails without an effect, as on a full bucket.
    Full,
}

type Hook = Arc<dyn Fn(Request) -> BoxFuture<'static, Verdict> + Send + Sync>;

/// Wraps a store. Clones share their log and their hook.
#[derive(Clone)]
pub struct FaultyStore {
    inner: Arc<dyn ObjectStore>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    log: Vec<Request>,
    delay: Duration,
    hook: Option<Hook>,
}

impl FaultyStore {
    /// Passes every request to `inner`. Give each simulated process its own wrapper around one shared store.
    pub fn new(inner: Arc<dyn ObjectStore>) -> FaultyStore {
        FaultyStore { inner, state: Arc::default() }
    }

    /// Adds this time to every request.
    pub fn set_delay(&self, delay: Duration) {
        self.state.lock().delay = delay;
    }

    /// Lets `hook` decide on each request. The request waits as long as the hook does.
    pub fn set_hook<F: Future<Output = Verdict> + Send + 'static>(
        &self,
        hook: impl Fn(Request) -> F + Send + Sync + 'static,
    ) {
        self.state.lock().hook = Some(Arc::new(move |request| hook(request).boxed()));
    }

    /// Lets all later requests pass.
    pub fn clear_hook(&self) {
        self.state.lock().hook = None;
    }

    /// Returns the requests since the last call.
    pub fn take_requests(&self) -> Vec<Request> {
        std::mem::take(&mut self.state.lock().log)
    }

    async fn call<T>(
        &self,
        method: &'static str,
        path: Option<&Path>,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let request = Request { method, path: path.map(ToString::to_string).unwrap_or_default() };
        let (delay, hook) = {
            let mut state = self.state.lock();
            state.log.push(request.clone());
            (state.delay, state.hook.clone())
        };
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        let verdict = match hook {
            Some(hook) => hook(request.clone()).await,
            None => Verdict::Pass,
        };
        match verdict {
            Verdict::Pass => work.await,
            Verdict::Fail => Err(diagnosis::transient("the test failed this request")),
            Verdict::Full => Err(diagnosis::full()),
            Verdict::LoseAnswer => {
                work.await.and(Err(diagnosis::transient("the test dropped this response")))
            }
            Verdict::Conflict => {
                Err(object_store::Error::AlreadyExists { path: request.path, source: "status 409".into() })
            }
        }
    }
}

#[async_trait]
impl ObjectStore for FaultyStore {
    async fn put_opts(&self, path: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.call("PUT", Some(path), self.inner.put_opts(path, payload, options)).await
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.call("PUT", Some(path), self.inner.put_multipart_opts(path, options)).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.call(if options.head { "HEAD" } else { "GET" }, Some(path), self.inner.get_opts(path, options))
            .await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let this = self.clone();
        let all = async move {
            let paths: Vec<Path> = paths.try_collect().await?;
            let first = paths.first().cloned();
            let delete = async {
                this.inner.delete_stream(stream::iter(paths).map(Ok).boxed()).try_collect::<Vec<_>>().await
            };
            this.call("DELETE", first.as_ref(), delete).await.map(|paths| stream::iter(paths).map(Ok))
        };
        stream::once(all).try_flatten().boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let (this, prefix) = (self.clone(), prefix.cloned());
        let all = async move {
            let list = async { this.inner.list(prefix.as_ref()).try_collect::<Vec<_>>().await };
            this.call("LIST", prefix.as_ref(), list).await.map(|objects| stream::iter(objects).map(Ok))
        };
        stream::once(all).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.call("LIST", prefix, self.inner.list_with_delimiter(prefix)).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.call("PUT", Some(to), self.inner.copy_opts(from, to, options)).await
    }
}

impl fmt::Debug for FaultyStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FaultyStore")
    }
}

impl fmt::Display for FaultyStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("faulty store")
    }
}

/// Writes under `epoch` without a lease, so that only the storage decides.
///
/// # Errors
/// As for [`ObjectRegions::write`].
pub async fn write(
    regions: &ObjectRegions,
    region: RegionId,
    epoch: Epoch,
    changes: Vec<Change>,
) -> Result<(), Error> {
    commit::write(&regions.node, region, epoch, None, changes).await
}

/// Flushes a region and compacts it fully.
///
/// # Errors
/// The region is not open, or another process has opened it.
pub async fn compact(regions: &ObjectRegions, region: RegionId) -> Result<(), Error> {
    let claim = regions.node.region(region)?.claim();
    let job = move |node: Arc<crate::node::Node>| async move {
        let Some((engine, retained)) =
            claim.and_then(|claim| Some((claim.engine.clone()?, claim.record().retained())))
        else {
            return Ok(());
        };
        engine.flush().await?;
        compaction::compact(&node, region, &engine, Scope::Full, retained).await
    };
    regions.run(JOB_TIMEOUT, "the compaction", job).await
}

/// Deletes a region's objects that were replaced at least `gc_delay` ago.
///
/// # Errors
/// As for [`compact`].
pub async fn collect_garbage(regions: &ObjectRegions, region: RegionId) -> Result<(), Error> {
    let Some(engine) = regions.node.region(region)?.engine() else { return Ok(()) };
    regions
        .run(JOB_TIMEOUT, "the garbage collection", |node| async move {
            compaction::collect_garbage(&node, region, &engine).await
        })
        .await
}

/// Restarts the server that has the bucket, for [`ContractServer::with_restart`].
pub type Restart = Arc<dyn Fn() -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// Runs [`datanode::fencing::test`] on [`ObjectRegions`]: wrap it in a [`ServerConnection`](datanode::fencing::ServerConnection).
pub struct ContractServer {
    regions: ObjectRegions,
    restart: Option<Restart>,
}

impl ContractServer {
    /// The regions must have the pauses of the test's process. Their `gc_delay` should be short, because one case waits for it.
    pub fn new(regions: ObjectRegions) -> ContractServer {
        ContractServer { regions, restart: None }
    }

    /// Enables the case that restarts the storage.
    #[must_use]
    pub fn with_restart(self, restart: Restart) -> ContractServer {
        ContractServer { restart: Some(restart), ..self }
    }

    async fn failure(&self, region: RegionId, error: Error) -> Failure {
        match error {
            Error::Fenced { stored, .. } => Failure::Refused { newest: stored },
            Error::NotWritable(_) => match self.regions.newest_epoch(region).await {
                Ok(newest) => Failure::Refused { newest },
                Err(error) => Failure::Unknown(error.message),
            },
            error => Failure::Unknown(error.to_string()),
        }
    }
}

#[async_trait]
impl datanode::RegionServer for ContractServer {
    async fn open(
        &self,
        region: RegionId,
        options: datanode::OpenOptions,
    ) -> Result<(), datanode::RegionError> {
        self.regions.open(region, options).await
    }

    async fn open_for_writing(&self, request: &datanode::OpenRequest) -> Result<(), datanode::RegionError> {
        self.regions.open_for_writing(request).await
    }

    async fn close(&self, region: RegionId) -> Result<(), datanode::RegionError> {
        self.regions.close(region).await
    }

    async fn set_role(&self, region: RegionId, epoch: Epoch, role: datanode::RegionRole) {
        self.regions.set_role(region, epoch, role).await;
    }

    async fn flush(&self, region: RegionId) -> Result<(), datanode::RegionError> {
        self.regions.flush(region).await
    }

    fn stats(&self) -> Vec<datanode::RegionStat> {
        self.regions.stats()
    }

    fn takes_ranges(&self) -> bool {
        true
    }

    async fn newest_epoch(&self, region: RegionId) -> Result<Epoch, datanode::RegionError> {
        self.regions.newest_epoch(region).await
    }
}

#[async_trait]
impl TestedServer for ContractServer {
    async fn put(&self, region: RegionId, epoch: Epoch, pairs: Vec<(String, String)>) -> Result<(), Failure> {
        let changes = pairs.into_iter().map(|(key, value)| Change::put(key.as_bytes(), value)).collect();
        match write(&self.regions, region, epoch, changes).await {
            Ok(()) => Ok(()),
            Err(error) => Err(self.failure(region, error).await),
        }
    }

    async fn scan(&self, region: RegionId) -> Result<Vec<(String, String)>, Failure> {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let (mut pairs, mut start) = (Vec::new(), String::new());
        loop {
            let page = match self.regions.scan(region, start.as_bytes(), 0).await {
                Ok(page) => page,
                Err(error) => return Err(self.failure(region, error).await),
            };
            pairs.extend(page.pairs.iter().map(|(key, value)| (text(key), text(value))));
            match pairs.last().filter(|_| page.more) {
                Some((last, _)) => start = format!("{last}\0"),
                None => return Ok(pairs),
            }
        }
    }

    fn checks_installation(&self) -> bool {
        true
    }

    async fn restart_storage(&self) -> Result<(), Failure> {
        let restart = self
            .restart
            .as_ref()
            .ok_or_else(|| Failure::Unsupported("this store has no server".to_owned()))?;
        restart().await.map_err(Failure::Unknown)
    }

    async fn compact(&self, region: RegionId, _: Epoch) -> Result<(), Failure> {
        let options = &self.regions.node.options;
        let compacted = async {
            compact(&self.regions, region).await?;
            tokio::time::sleep(options.gc_delay).await;
            options.pauses.reach(Point::BeforeDelete).await;
            collect_garbage(&self.regions, region).await
        };
        compacted.await.map_err(|error| Failure::Unknown(error.to_string()))
    }
}
