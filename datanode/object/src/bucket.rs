//! The store through which every request goes, ours and the engine's.
//!
//! The store adds a time limit, tracks the bucket's health, removes response bodies from errors, and verifies "already exists". Each database
//! gets a handle of its own that can be cancelled, because the engine otherwise retries for ever.
//!
//! Its recursive listings show only a storage's own objects. So no code that acts on a listing, including the engine's collector, can
//! read or delete an object of someone else.

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::select;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use metasrv_core::guard::Rule;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetRange, GetResult, GetResultPayload, ListResult, MultipartUpload,
    ObjectMeta, ObjectStore, ObjectStoreExt as _, PutMode, PutMultipartOptions, PutOptions, PutPayload,
    PutResult, Result, UpdateVersion, UploadPart,
};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::diagnosis::{self, SILENT, permanent, transient};
use crate::health::{Access, Health};
use crate::location::Location;
use crate::names::Kind;

/// A small request that takes longer counts against the bucket's health. On S3, it is also sent a second time.
const SLOW: Duration = Duration::from_secs(2);

/// A small request is abandoned after this time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Both limits grow by one second for this many bytes.
const SLOWEST_BYTES_PER_SECOND: u64 = 512 << 10;

/// A backup's copies share a link that may be slow, so each gets this many times as long, and at most as long as for this size.
/// That is an hour for the largest table.
const TRANSFER_SLOWDOWN: u64 = 128;
const MAX_TRANSFER_BYTES: u64 = 3_600 * SLOWEST_BYTES_PER_SECOND;

/// The size that is assumed for a listing or a whole log object.
const UNKNOWN_BYTES: u64 = 8 << 20;

/// Attempts to create an object while the server reports a conflict and has no such object.
const CREATE_ATTEMPTS: u32 = 5;

/// Attempts of a request whose connection breaks, and the pause in which the client notices other closed connections.
const RESEND_ATTEMPTS: u32 = 3;
const RESEND_PAUSE: Duration = Duration::from_millis(50);

/// Attempts of a write that the server throttles. Some services take only one write a second for each object.
const THROTTLED_ATTEMPTS: u32 = 5;
const THROTTLED_PAUSE: Duration = Duration::from_millis(400);

/// The outcome of the last log write through one handle.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) enum LogWrite {
    #[default]
    None,
    Sent,
    /// A successor's fence has the object's number, so the write can never land.
    Fenced,
}

#[derive(Clone)]
pub(crate) struct Bucket {
    store: Arc<dyn ObjectStore>,
    health: Arc<Health>,
    /// Whether a request that has no answer is sent a second time.
    resends: bool,
    /// Whether the time limit of a body allows for a slow link.
    is_for_transfers: bool,
    /// Whether the server needs the ETag of `If-Match` without quotes.
    bare_etags: Arc<AtomicBool>,
    /// The number of the last log object with writes that this handle has stored.
    last_log: Arc<AtomicU64>,
    cancelled: watch::Sender<bool>,
    log_write: Arc<Mutex<LogWrite>>,
    /// The path of a database that is being built through this handle, and that no other process knows yet.
    private_path: Arc<Mutex<Option<Path>>>,
}

/// Cancels a handle when it is dropped.
pub(crate) struct CancelOnDrop(pub Bucket);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

impl Bucket {
    /// Builds the client. Sends no request.
    pub fn open(location: &Location) -> Result<Bucket, crate::Error> {
        Ok(Bucket {
            store: location.store()?,
            health: Arc::default(),
            resends: location.is_s3(),
            is_for_transfers: false,
            bare_etags: Arc::default(),
            last_log: Arc::default(),
            cancelled: watch::Sender::new(false),
            log_write: Arc::default(),
            private_path: Arc::default(),
        })
    }

    /// Builds a client for a backup or a restore. It never sends a request twice at once, and waits long for a body.
    pub fn open_for_transfers(location: &Location) -> Result<Bucket, crate::Error> {
        Ok(Bucket { resends: false, is_for_transfers: true, ..Bucket::open(location)? })
    }

    /// Returns the size from which the time limit of a body of `bytes` is computed.
    fn weigh(&self, bytes: u64) -> u64 {
        if self.is_for_transfers {
            bytes.saturating_mul(TRANSFER_SLOWDOWN).min(MAX_TRANSFER_BYTES)
        } else {
            bytes
        }
    }

    /// Returns a handle that is cancelled independently of this one.
    pub fn scoped(&self) -> CancelOnDrop {
        CancelOnDrop(Bucket {
            last_log: Arc::default(),
            cancelled: watch::Sender::new(false),
            log_write: Arc::default(),
            private_path: Arc::default(),
            ..self.clone()
        })
    }

    /// Sends all later ETags without quotes. Returns `false` if that was already the case.
    pub fn switch_to_bare_etags(&self) -> bool {
        !self.bare_etags.swap(true, Relaxed)
    }

    /// Returns the number of the last log object with writes that this handle has stored, or 0.
    pub fn last_log(&self) -> u64 {
        self.last_log.load(Relaxed)
    }

    /// Sends one put, without resending it or waiting after a throttled one.
    pub async fn put_once(
        &self,
        path: &Path,
        body: Bytes,
        mode: PutMode,
        limit: Duration,
    ) -> Result<PutResult> {
        let transfer = limit.saturating_sub(REQUEST_TIMEOUT).as_secs() * SLOWEST_BYTES_PER_SECOND;
        self.call(Access::Write, transfer, self.store.put_opts(path, body.into(), self.adapt(mode.into())))
            .await
    }

    fn adapt(&self, mut options: PutOptions) -> PutOptions {
        if let PutMode::Update(UpdateVersion { e_tag: Some(tag), .. }) = &mut options.mode
            && self.bare_etags.load(Relaxed)
        {
            *tag = tag.trim_matches('"').to_owned();
        }
        options
    }

    /// Sends a put, and waits while the server throttles it.
    async fn put_patiently(
        &self,
        path: &Path,
        payload: &PutPayload,
        options: &PutOptions,
    ) -> Result<PutResult> {
        let (bytes, mut attempt) = (self.weigh(payload.content_length() as u64), 1);
        loop {
            let send = || self.store.put_opts(path, payload.clone(), options.clone());
            match self.call(Access::Write, bytes, self.resend_if_silent(bytes, send)).await {
                Err(error) if attempt < THROTTLED_ATTEMPTS && diagnosis::is_throttled(&error) => {
                    sleep(THROTTLED_PAUSE.mul_f64(f64::from(attempt) + rand::random::<f64>())).await
                }
                result => return result,
            }
            attempt += 1;
        }
    }

    /// Returns the first answer to a request or to its repetition. A conditional put can then fail because of its own first copy, as
    /// after any lost answer.
    async fn resend_if_silent<T, F: Future<Output = Result<T>>>(
        &self,
        bytes: u64,
        send: impl Fn() -> F,
    ) -> Result<T> {
        let mut first = pin!(send());
        if !self.resends {
            return first.await;
        }
        if let Ok(result) =
            timeout(SLOW + Duration::from_secs(bytes / SLOWEST_BYTES_PER_SECOND), &mut first).await
        {
            return result;
        }
        let (result, other) = select(first, Box::pin(send())).await.factor_first();
        if result.as_ref().is_err_and(|error| !diagnosis::is_answer(error)) { other.await } else { result }
    }

    pub fn as_store(&self) -> Arc<dyn ObjectStore> {
        Arc::new(self.clone())
    }

    pub fn health(&self) -> &Health {
        &self.health
    }

    /// Fails all running and later requests of this handle. A request that was sent may still take effect.
    pub fn cancel(&self) {
        self.cancelled.send_replace(true);
    }

    pub fn is_cancelled(&self) -> bool {
        *self.cancelled.borrow()
    }

    pub async fn cancelled(&self) {
        // `self` owns a sender, so the channel stays open.
        let _ = self.cancelled.subscribe().wait_for(|cancelled| *cancelled).await;
    }

    /// Returns the outcome of the last log write, and resets it.
    pub fn take_log_write(&self) -> LogWrite {
        std::mem::take(&mut self.log_write.lock())
    }

    /// Declares a path private, or ends that. The engine's probes for the work of other processes are then answered without a request.
    pub fn set_private_path(&self, path: Option<&str>) {
        *self.private_path.lock() = path.map(Path::from);
    }

    /// Puts a small object whose body no other writer uses. After a broken connection it reads the object back, and resends if necessary.
    ///
    /// The S3 client does not resend a conditional put after a reset. But MinIO closes a connection without notice after a failed condition,
    /// so the next request on that connection can be reset.
    pub async fn put_unique(&self, path: &Path, body: Bytes, options: PutOptions) -> Result<PutResult> {
        let (began, mut attempt) = (Instant::now(), 1);
        loop {
            let error = match self.put_opts(path, body.clone().into(), options.clone()).await {
                Err(error @ Error::Generic { .. }) if began.elapsed() < SLOW => error,
                result => return result,
            };
            sleep(RESEND_PAUSE).await;
            match self.get(path).await {
                Ok(found) => {
                    let ObjectMeta { e_tag, version, .. } = found.meta.clone();
                    if found.bytes().await? == body {
                        return Ok(PutResult { e_tag, version, extensions: Default::default() });
                    }
                }
                Err(Error::NotFound { .. }) => {}
                Err(_) => return Err(error),
            }
            if attempt == RESEND_ATTEMPTS {
                return Err(error);
            }
            attempt += 1;
        }
    }

    /// Deletes objects, and resends the request after a broken connection. It is a POST, which the S3 client does not resend either.
    async fn delete_batch(&self, batch: Vec<Path>) -> Result<Vec<Path>> {
        let (began, mut attempt) = (Instant::now(), 1);
        loop {
            let request = self.store.delete_stream(stream::iter(batch.clone()).map(Ok).boxed()).try_collect();
            match self.call(Access::Write, UNKNOWN_BYTES, request).await {
                Err(Error::Generic { .. }) if attempt < RESEND_ATTEMPTS && began.elapsed() < SLOW => {
                    sleep(RESEND_PAUSE).await
                }
                result => return result,
            }
            attempt += 1;
        }
    }

    /// A private database has no boundary file, and no log object before its own fence.
    fn is_known_absent(&self, path: &Path) -> bool {
        self.private_path.lock().as_ref().is_some_and(|private| path.prefix_matches(private))
            && (path.extension() == Some("boundary")
                || (is_log(path) && *self.log_write.lock() == LogWrite::None))
    }

    /// Runs one request that transfers about `bytes`.
    async fn call<T>(
        &self,
        access: Access,
        bytes: u64,
        request: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let (began, transfer) = (Instant::now(), Duration::from_secs(bytes / SLOWEST_BYTES_PER_SECOND));
        let limited = async {
            let mut request = pin!(request);
            if let Ok(result) = timeout(SLOW + transfer, &mut request).await {
                return result;
            }
            self.health.failed(access, SILENT.to_owned());
            timeout(REQUEST_TIMEOUT - SLOW, request).await.unwrap_or_else(|_| Err(transient(SILENT)))
        };
        let result = tokio::select! {
            biased;
            () = self.cancelled() => return Err(permanent("the database was closed")),
            result = limited => result.map_err(diagnosis::redact),
        };
        match &result {
            Err(error) if !diagnosis::is_answer(error) => {
                self.health.failed(access, diagnosis::message(error))
            }
            _ => self.health.succeeded(access, (bytes < 64 << 10).then(|| began.elapsed())),
        }
        result
    }

    /// Lists the objects below `folder`, including foreign ones. Stops after the first object that matches `is_last`.
    pub async fn list_any(
        &self,
        folder: &Path,
        is_last: impl Fn(&ObjectMeta) -> bool,
    ) -> Result<Vec<ObjectMeta>> {
        let list = async {
            let (mut listing, mut objects) = (self.store.list(Some(folder)), Vec::new());
            while !objects.last().is_some_and(&is_last)
                && let Some(object) = listing.try_next().await?
            {
                objects.push(object);
            }
            Ok(objects)
        };
        self.call(Access::Read, UNKNOWN_BYTES, list).await
    }

    fn listing(
        &self,
        listing: impl FnOnce(&dyn ObjectStore) -> BoxStream<'static, Result<ObjectMeta>>,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        let (this, objects) = (self.clone(), listing(&*self.store));
        let all = async move {
            let mut objects: Vec<_> = this.call(Access::Read, UNKNOWN_BYTES, objects.try_collect()).await?;
            objects.retain(|object| Kind::of_object(object).is_some());
            Ok::<_, Error>(stream::iter(objects).map(Ok))
        };
        stream::once(all).try_flatten().boxed()
    }
}

/// Reads the body of a response into memory.
async fn with_body(found: GetResult) -> Result<GetResult> {
    let (meta, range) = (found.meta.clone(), found.range.clone());
    let (attributes, extensions) = (found.attributes.clone(), found.extensions.clone());
    let payload = GetResultPayload::Stream(stream::iter([Ok(found.bytes().await?)]).boxed());
    Ok(GetResult { payload, meta, range, attributes, extensions })
}

/// Returns the number in the name of a log object or a manifest.
pub(crate) fn number(path: &Path) -> Option<u64> {
    path.filename()?.split('.').next()?.parse().ok()
}

fn is_log(path: &Path) -> bool {
    path.as_ref().contains("/wal/")
}

#[async_trait]
impl ObjectStore for Bucket {
    async fn put_opts(&self, path: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let options = self.adapt(options);
        if is_log(path) {
            *self.log_write.lock() = LogWrite::Sent;
        }
        for attempt in 1..=CREATE_ATTEMPTS {
            let result = self.put_patiently(path, &payload, &options).await;
            if is_log(path) && result.is_ok() && payload.content_length() > 0 {
                self.last_log.fetch_max(number(path).unwrap_or(0), Relaxed);
            }
            let is_conflict =
                options.mode == PutMode::Create && matches!(result, Err(Error::AlreadyExists { .. }));
            if !is_conflict || !Rule::BucketVerifiesConflict.is_enabled() {
                return result;
            }
            // Status 409 is reported as "already exists", though the competing write may have failed too. The engine would then skip
            // a log number, and later opens would fail on the gap.
            match self.head(path).await {
                Ok(found) => {
                    if is_log(path) && found.size == 0 {
                        *self.log_write.lock() = LogWrite::Fenced;
                    }
                    return result;
                }
                Err(Error::NotFound { .. }) => sleep(Duration::from_millis(10) * attempt).await,
                Err(error) => return Err(error),
            }
        }
        Err(transient("the S3 server keeps reporting a conflict for an object that does not exist"))
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        _: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        if is_log(path) {
            return Err(permanent("a log object must be written with one conditional request"));
        }
        Ok(Box::new(SingleUpload { bucket: self.clone(), path: path.clone(), parts: Vec::new() }))
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        if self.is_known_absent(path) {
            return Err(Error::NotFound { path: path.to_string(), source: "the database is new".into() });
        }
        let is_head = options.head;
        let bytes = match &options.range {
            Some(GetRange::Bounded(range)) => range.end.saturating_sub(range.start),
            _ if is_log(path) && !is_head => UNKNOWN_BYTES,
            _ => 0,
        };
        if self.is_for_transfers && !is_head {
            let found = self.call(Access::Read, bytes, self.store.get_opts(path, options)).await?;
            return self
                .call(Access::Read, self.weigh(found.range.end - found.range.start), with_body(found))
                .await;
        }
        // The body is read here, so that the time limit covers it.
        let send = || async {
            let found = self.store.get_opts(path, options.clone()).await?;
            if is_head { Ok(found) } else { with_body(found).await }
        };
        // The size of a whole log object is only an upper bound, so it does not delay the repetition.
        let expected = if options.range.is_some() { bytes } else { 0 };
        self.call(Access::Read, bytes, self.resend_if_silent(expected, send)).await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let this = self.clone();
        let delete = move |batch: Vec<Result<Path>>| {
            let this = this.clone();
            async move {
                let batch: Vec<Path> = batch.into_iter().collect::<Result<_>>()?;
                this.delete_batch(batch).await.map(|paths| stream::iter(paths).map(Ok))
            }
        };
        paths.chunks(1_000).then(delete).try_flatten().boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.listing(|store| store.list(prefix))
    }

    fn list_with_offset(
        &self,
        prefix: Option<&Path>,
        offset: &Path,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        self.listing(|store| store.list_with_offset(prefix, offset))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.call(Access::Read, UNKNOWN_BYTES, self.store.list_with_delimiter(prefix)).await
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        Err(permanent("this storage does not support copying objects"))
    }
}

/// Uploads a table with one request. Tables are small, and an abandoned multipart upload would stay in the bucket unseen.
#[derive(Debug)]
struct SingleUpload {
    bucket: Bucket,
    path: Path,
    parts: Vec<bytes::Bytes>,
}

#[async_trait]
impl MultipartUpload for SingleUpload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        self.parts.extend(data);
        Box::pin(std::future::ready(Ok(())))
    }

    /// Retries until the handle is cancelled, as the engine does for its other requests.
    async fn complete(&mut self) -> Result<PutResult> {
        let payload: PutPayload = std::mem::take(&mut self.parts).into_iter().collect();
        loop {
            match self.bucket.put(&self.path, payload.clone()).await {
                Err(Error::Generic { .. }) => sleep(Duration::from_secs(1)).await,
                result => return result,
            }
        }
    }

    async fn abort(&mut self) -> Result<()> {
        self.parts.clear();
        Ok(())
    }
}

// Neither prints the inner store, whose settings include the access key.
impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Bucket")
    }
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("bucket")
    }
}
