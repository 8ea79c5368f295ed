//! Copies objects to a backup, and verifies each copy.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use datanode::RegionId;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::{GetOptions, ObjectStore as _, ObjectStoreExt as _};
use parking_lot::Mutex;

use super::cut::Wanted;
use super::index::{self, DATA, Entry, Index};
use super::{BackupOptions, BackupProgress, list};
use crate::bucket::Bucket;
use crate::error::Error;
use crate::{check, names};

/// Attempts of one request, about 1.4 s apart.
const ATTEMPTS: u32 = 20;

/// The size of one read. A request's time limit depends on its size, which is unknown for a whole object.
const CHUNK_BYTES: u64 = 16 << 20;

/// Concurrent copies of small objects, and of tables. Each is held in memory, and a table has up to 64 MiB.
pub(super) const CONCURRENT_OBJECTS: usize = 16;
pub(super) const CONCURRENT_TABLES: usize = 4;

/// Repeats a request through a short outage.
pub(super) async fn persist<T, F>(bucket: &Bucket, request: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    check::retry_up_to(ATTEMPTS, bucket, request).await
}

/// Reads an object that is not empty. Returns `None` if it does not exist.
pub(super) async fn read(bucket: &Bucket, path: &str) -> Result<Option<Bytes>, Error> {
    let mut all = Vec::new();
    loop {
        let start = all.len() as u64;
        let chunk = || async {
            match bucket
                .get_opts(&path.into(), GetOptions::new().with_range(Some(start..start + CHUNK_BYTES)))
                .await
            {
                Ok(found) => Ok(Some((found.meta.size, found.bytes().await?))),
                Err(object_store::Error::NotFound { .. }) => Ok(None),
                // No range of an empty object can be read.
                Err(_) if bucket.head(&path.into()).await.is_ok_and(|found| found.size <= start) => {
                    Ok(Some((0, Bytes::new())))
                }
                Err(error) => Err(error.into()),
            }
        };
        let Some((size, bytes)) = persist(bucket, chunk).await? else { return Ok(None) };
        if start == 0 && bytes.len() as u64 >= size {
            return Ok(Some(bytes));
        }
        all.extend_from_slice(&bytes);
        if all.len() as u64 >= size || bytes.is_empty() {
            return Ok(Some(all.into()));
        }
    }
}

pub(super) async fn read_text(bucket: &Bucket, path: &str) -> Result<Option<String>, Error> {
    Ok(read(bucket, path).await?.map(|bytes| encoding_rs::UTF_8.decode(&bytes).0.into_owned()))
}

pub(super) async fn write(bucket: &Bucket, path: &str, bytes: Bytes) -> Result<(), Error> {
    persist(bucket, || async { Ok(bucket.put(&path.into(), bytes.clone().into()).await.map(drop)?) }).await
}

/// Counts the objects of a backup or a restore, and tells the caller.
pub(super) struct Meter<'a> {
    options: &'a BackupOptions,
    progress: Mutex<BackupProgress>,
}

impl<'a> Meter<'a> {
    pub fn new(options: &'a BackupOptions) -> Meter<'a> {
        Meter { options, progress: Mutex::default() }
    }

    pub fn expect(&self, objects: usize) {
        self.progress.lock().total_objects += objects as u64;
    }

    pub fn count(&self, copied_bytes: u64) {
        let mut progress = self.progress.lock();
        (progress.objects, progress.copied_bytes) =
            (progress.objects + 1, progress.copied_bytes + copied_bytes);
        self.options.progress.iter().for_each(|report| report(*progress));
    }

    pub fn copied_bytes(&self) -> u64 {
        self.progress.lock().copied_bytes
    }
}

type Key = (String, u64);

pub(super) struct Copier<'a> {
    from: Bucket,
    to: Bucket,
    meter: Meter<'a>,
    /// The copies that the last backup has verified.
    trusted: BTreeSet<Entry>,
    /// The databases whose copies are in `listed`.
    listed_folders: BTreeSet<String>,
    listed: BTreeMap<Key, Entry>,
    done: BTreeMap<Key, Entry>,
}

impl<'a> Copier<'a> {
    pub async fn new(from: Bucket, to: Bucket, options: &'a BackupOptions) -> Result<Copier<'a>, Error> {
        let mut trusted = BTreeSet::new();
        if let Some(name) = index::names(&to).await?.pop().filter(|_| !options.verify_all) {
            match Index::load(&to, &name).await {
                Err(Error::Invalid(why)) => tracing::warn!("verifying all copies, because {why}"),
                last => trusted.extend(last?.objects),
            }
        }
        let (listed_folders, listed, done) = Default::default();
        Ok(Copier { from, to, meter: Meter::new(options), trusted, listed_folders, listed, done })
    }

    /// Copies the objects that the destination lacks. Returns those that the source no longer has.
    pub async fn copy(&mut self, objects: &[Wanted]) -> Result<Vec<(RegionId, String)>, Error> {
        let new: BTreeMap<Key, &Wanted> =
            objects.iter().map(|wanted| ((wanted.path.clone(), wanted.tag), wanted)).collect();
        let new: Vec<Wanted> = new
            .into_iter()
            .filter(|(key, _)| !self.done.contains_key(key))
            .map(|(_, it)| it.clone())
            .collect();
        self.list_copies(&new).await?;
        self.meter.expect(new.len());
        // Logs and manifests are replaced soonest.
        let (tables, others): (Vec<Wanted>, Vec<Wanted>) =
            new.into_iter().partition(|wanted| wanted.tag == 0);
        let mut missing = BTreeSet::new();
        for (batch, concurrency) in [(others, CONCURRENT_OBJECTS), (tables, CONCURRENT_TABLES)] {
            let this = &*self;
            let copy =
                |wanted: Wanted| async move { this.copy_one(&wanted).await.map(|entry| (wanted, entry)) };
            let results: Vec<_> =
                stream::iter(batch).map(copy).buffer_unordered(concurrency).try_collect().await?;
            for (Wanted { path, tag, .. }, entry) in results {
                match entry {
                    Some(entry) => drop(self.done.insert((path, tag), entry)),
                    None => drop(missing.insert(path)),
                }
            }
        }
        Ok(objects
            .iter()
            .filter(|wanted| missing.remove(&wanted.path))
            .map(|it| (it.region, it.path.clone()))
            .collect())
    }

    async fn list_copies(&mut self, objects: &[Wanted]) -> Result<(), Error> {
        let database = |wanted: &Wanted| names::database_of(&wanted.path).to_owned();
        let folders: Vec<String> =
            objects.iter().map(database).filter(|it| self.listed_folders.insert(it.clone())).collect();
        let to = &self.to;
        let list = |folder: String| async move { list(to, &format!("{DATA}/{folder}")).await };
        let copies: Vec<_> =
            stream::iter(folders).map(list).buffer_unordered(CONCURRENT_OBJECTS).try_collect().await?;
        let entries =
            copies.iter().flatten().filter_map(|copy| Entry::from_blob(copy.location.as_ref(), copy.size));
        self.listed.extend(entries.map(|entry| ((entry.path.clone(), entry.tag), entry)));
        Ok(())
    }

    async fn copy_one(&self, wanted: &Wanted) -> Result<Option<Entry>, Error> {
        if let Some(entry) = self.listed.get(&(wanted.path.clone(), wanted.tag))
            && (self.trusted.contains(entry) || self.is_intact(entry).await?)
        {
            self.meter.count(0);
            return Ok(Some(entry.clone()));
        }
        let Some(bytes) = read(&self.from, &wanted.path).await?.filter(|bytes| !bytes.is_empty()) else {
            self.meter.count(0);
            return Ok(None);
        };
        let entry = Entry {
            path: wanted.path.clone(),
            tag: wanted.tag,
            size: bytes.len() as u64,
            crc: crc32fast::hash(&bytes),
        };
        write(&self.to, &entry.blob(), bytes).await?;
        if !self.is_intact(&entry).await? {
            return Err(Error::Invalid(format!(
                "the destination does not return {} as it was written",
                entry.blob()
            )));
        }
        self.meter.count(entry.size);
        Ok(Some(entry))
    }

    async fn is_intact(&self, entry: &Entry) -> Result<bool, Error> {
        Ok(read(&self.to, &entry.blob()).await?.is_some_and(|bytes| entry.matches(&bytes)))
    }

    /// Returns the copies of these objects.
    pub fn entries(&self, objects: &[Wanted]) -> Result<Vec<Entry>, Error> {
        let find = |wanted: &Wanted| {
            let entry = self.done.get(&(wanted.path.clone(), wanted.tag)).cloned();
            entry.ok_or_else(|| Error::Invalid(format!("{} was not copied, which is a bug", wanted.path)))
        };
        Ok(objects.iter().map(find).collect::<Result<BTreeSet<Entry>, Error>>()?.into_iter().collect())
    }

    pub fn copied_bytes(&self) -> u64 {
        self.meter.copied_bytes()
    }
}
