//! A directory as a bucket, for trials on one machine. Adds compare-and-swap to `object_store`'s local file system.

use std::fmt;
use std::fs::{File, TryLockError};
use std::hash::{DefaultHasher, Hasher as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, ObjectStoreExt as _, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult,
    Result,
};

use crate::diagnosis::transient;

/// The folder of the lock files. Objects share 256 of them.
pub(crate) const LOCKS: &str = "locks";

/// The time for which a swap waits for a lock. Its holder may be a stopped process.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub(crate) struct FileStore {
    files: Arc<LocalFileSystem>,
    locks: PathBuf,
}

impl FileStore {
    pub fn open(directory: &std::path::Path) -> std::io::Result<FileStore> {
        let locks = directory.join(LOCKS);
        std::fs::create_dir_all(&locks)?;
        let files = LocalFileSystem::new_with_prefix(directory).map_err(std::io::Error::other)?;
        Ok(FileStore { files: Arc::new(files.with_fsync(true)), locks })
    }

    async fn lock(&self, path: &Path) -> std::io::Result<File> {
        // Every version of the program must choose the same file, so this is no `Hasher`.
        let number = path.as_ref().bytes().fold(0_u8, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte));
        let file = File::options().create(true).append(true).open(self.locks.join(number.to_string()))?;
        let began = tokio::time::Instant::now();
        loop {
            match file.try_lock() {
                Err(TryLockError::WouldBlock) if began.elapsed() < LOCK_TIMEOUT => {
                    tokio::time::sleep(Duration::from_millis(1)).await
                }
                locked => return locked.map(|()| file).map_err(Into::into),
            }
        }
    }

    async fn swap(self, path: Path, payload: PutPayload, expected: Option<String>) -> Result<PutResult> {
        let _lock =
            self.lock(&path).await.map_err(|error| transient(format!("{path} cannot be locked: {error}")))?;
        let current = match self.get(&path).await {
            Err(Error::NotFound { .. }) => None,
            found => found?.meta.e_tag,
        };
        if current.is_none() || current != expected {
            return Err(Error::Precondition {
                path: path.to_string(),
                source: "another process has changed the object".into(),
            });
        }
        self.files.put(&path, payload).await
    }
}

/// Whether the object is ever replaced. Tables, logs and manifests are not.
fn is_mutable(path: &Path) -> bool {
    !matches!(path.extension(), Some("sst" | "manifest" | "compactions"))
}

/// The file system's own ETag consists of inode, size and time, which two quick versions of a file can share.
fn content_tag(content: &[u8]) -> String {
    let mut hasher = DefaultHasher::new();
    hasher.write(content);
    format!("\"{:016x}\"", hasher.finish())
}

#[async_trait]
impl ObjectStore for FileStore {
    async fn put_opts(&self, path: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let tag = is_mutable(path).then(|| content_tag(&bytes::Bytes::from(payload.clone())));
        let mut result = match options.mode {
            // A task keeps the lock until the file is replaced, also if the caller gives up.
            PutMode::Update(expected) => {
                tokio::spawn(self.clone().swap(path.clone(), payload, expected.e_tag)).await??
            }
            // Files have no user metadata. The engine needs it only after a lost answer.
            mode => self.files.put_opts(path, payload, mode.into()).await?,
        };
        result.e_tag = tag.or(result.e_tag);
        Ok(result)
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        _: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.files.put_multipart(path).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        if !is_mutable(path) || options.range.is_some() {
            return self.files.get_opts(path, options).await;
        }
        let found = self.files.get(path).await?;
        let (mut meta, range) = (found.meta.clone(), found.range.clone());
        let content = found.bytes().await?;
        meta.e_tag = Some(content_tag(&content));
        options.check_preconditions(&meta)?;
        let payload = GetResultPayload::Stream(stream::iter([Ok(content)]).boxed());
        Ok(GetResult { payload, meta, range, attributes: Default::default(), extensions: Default::default() })
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        self.files.delete_stream(paths)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.files.list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.files.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.files.copy_opts(from, to, options).await
    }
}

impl fmt::Display for FileStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.files.fmt(f)
    }
}
