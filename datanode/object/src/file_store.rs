//! A directory as a bucket, for trials on one machine. Adds compare-and-swap and private files to `object_store`'s local
//! file system.

use std::fmt;
use std::fs::{File, TryLockError};
use std::hash::{DefaultHasher, Hasher as _};
use std::io::{ErrorKind, Write as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use datanode::private_fs;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, ObjectStoreExt as _, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult,
    Result,
};

use crate::diagnosis::{permanent, transient};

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
        create_durably(directory)?;
        let files = LocalFileSystem::new_with_prefix(directory).map_err(std::io::Error::other)?;
        Ok(FileStore { files: Arc::new(files.with_fsync(true)), locks: directory.join(LOCKS) })
    }

    async fn lock(&self, path: &Path) -> std::io::Result<File> {
        // Every version of the program must choose the same file, so this is no `Hasher`.
        let number = path.as_ref().bytes().fold(0_u8, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte));
        private_fs::create_dir(&self.locks)?;
        let file = private_fs::open_append(self.locks.join(number.to_string()))?;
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

    async fn swap(self, path: Path, payload: PutPayload, expected: Option<String>) -> Result<()> {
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
        self.write(&path, payload, true).await
    }

    /// Writes an object atomically and durably. The inner store would leave the modes of new files to the umask.
    async fn write(&self, path: &Path, payload: PutPayload, may_replace: bool) -> Result<()> {
        let file = self.files.path_to_filesystem(path)?;
        match tokio::task::spawn_blocking(move || write_file(&file, &payload, may_replace)).await? {
            Err(error) if error.kind() == ErrorKind::AlreadyExists && !may_replace => {
                Err(Error::AlreadyExists { path: path.to_string(), source: error.into() })
            }
            written => written.map_err(|error| Error::Generic { store: "directory", source: error.into() }),
        }
    }
}

fn write_file(path: &std::path::Path, payload: &PutPayload, may_replace: bool) -> std::io::Result<()> {
    let folder = path.parent().ok_or(ErrorKind::InvalidInput)?;
    create_durably(folder)?;
    // The inner store does not list a name that ends with `#` and digits.
    let mut draft = path.as_os_str().to_owned();
    draft.push(format!("#{}", rand::random::<u64>()));
    let mut file = private_fs::create_new(&draft)?;
    let written = payload.iter().try_for_each(|part| file.write_all(part)).and_then(|()| file.sync_all());
    // Unlike a rename, a link fails if the name is taken.
    let published = written.and_then(|()| {
        if may_replace { std::fs::rename(&draft, path) } else { std::fs::hard_link(&draft, path) }
    });
    if published.is_err() || !may_replace {
        // A draft that is left behind is never read.
        let _ = std::fs::remove_file(&draft);
    }
    published.and_then(|()| File::open(folder)?.sync_all())
}

/// Creates a directory and its missing parents, and syncs their entries.
fn create_durably(directory: &std::path::Path) -> std::io::Result<()> {
    let Some(parent) = directory.parent().filter(|_| !directory.is_dir()) else { return Ok(()) };
    create_durably(parent)?;
    match private_fs::create_dir(directory) {
        // A file in the place of a folder must not pass for an existing object.
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Err(ErrorKind::NotADirectory.into()),
        created => created.and_then(|_| File::open(parent)?.sync_all()),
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
        match options.mode {
            // A task keeps the lock until the file is replaced, also if the caller gives up.
            PutMode::Update(expected) => {
                tokio::spawn(self.clone().swap(path.clone(), payload, expected.e_tag)).await??
            }
            // Files have no user metadata. The engine needs it only after a lost answer.
            mode => self.write(path, payload, mode == PutMode::Overwrite).await?,
        }
        Ok(PutResult { e_tag: tag, version: None, extensions: Default::default() })
    }

    async fn put_multipart_opts(&self, _: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        Err(permanent("this storage does not support multipart uploads"))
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

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        Err(permanent("this storage does not support copying objects"))
    }
}

impl fmt::Display for FileStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.files.fmt(f)
    }
}
