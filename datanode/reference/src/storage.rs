//! The directory that stores the regions (`--shared`, or `DATA/regions`), and its identity.
//!
//! | name | content |
//! | --- | --- |
//! | `storage` | The storage id: 32 random hexadecimal digits, written once by the first datanode. Also identifies the file that it was written to. |
//! | `installation` | The metasrv installation that owns the regions: 16 hexadecimal digits, written by the first datanode that opens a region. Other installations are refused, because they use the same region ids. |
//! | `REGION/` | The segments of a region. |
//! | `led/REGION` | The epoch of the region's latest writer; see `marker.rs`. |
//! | `ranges/REGION` | The key ranges that the region has had; see `range_log.rs`. |
//! | `catalog/ENTRY` | An empty file for each entry of the [catalog](datanode::Catalog). |
//! | `checks/NODE` | The file that a datanode's storage check writes; see `check_file.rs`. |
//!
//! A copy of the directory is a different storage, because writes to one are missing in the other. A copy is
//! detected because its `storage` file is not the file that was originally written. Its id is derived from
//! the original id and the new file.
//!
//! metasrv moves regions only between datanodes with the same storage id. A datanode also records the id and
//! mount point of its last storage in its data directory. Otherwise it would mistake an unmounted mount point
//! for a new storage.

use std::fs::File;
use std::io::{Error, ErrorKind, Read as _, Result, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use datanode::{DataDirectory, Storage, StorageId, StorageOrigin, is_local, private_fs};

use super::segment::open_readable;

/// Name of the file that holds the id of the owning metasrv installation.
const INSTALLATION_FILE: &str = "installation";

/// Name of the folder that holds the catalog.
const CATALOG_FOLDER: &str = "catalog";

/// A directory of regions whose storage id has been read.
#[derive(Clone, Debug)]
pub struct StorageDirectory {
    path: PathBuf,
    id: String,
    instance: Option<String>,
    origin: StorageOrigin,
}

impl StorageDirectory {
    /// Opens the storage at `path`, and creates it if there is none.
    ///
    /// # Errors
    /// The directory cannot be used, or it has no storage and `data` records one on a file system that is no
    /// longer mounted there.
    pub fn open(path: &Path, data: &DataDirectory) -> Result<StorageDirectory> {
        let used = data.last_storage()?;
        let known = read_identity(path)?;
        if let (None, Some((id, mount))) = (&known, &used)
            && mount_point(path) != *mount
            && std::path::absolute(path)?.starts_with(mount)
        {
            let why = format!(
                "{}: {} is not mounted, but held storage {id} with this datanode's regions. Mount it, and \
                 restart the datanode. If that storage is permanently lost, delete {}",
                path.display(),
                mount.display(),
                data.last_storage_file().display()
            );
            return Err(Error::new(ErrorKind::NotFound, why));
        }
        let StorageId { id, copy_of, instance, .. } = match known {
            Some(known) => known,
            None => StorageId::open(path)?,
        };
        if let Some(original) = &copy_of {
            tracing::warn!(
                path = %path.display(),
                storage = id,
                original,
                "this directory was copied, so it lacks later writes to the original and counts as a \
                 different storage. If the original is no longer used, adopt the copy with `metactl recover`"
            );
        } else if let Some((last, _)) = used.filter(|(last, _)| *last != id) {
            tracing::warn!(
                path = %path.display(),
                storage = id,
                last,
                "this datanode used another storage before, and will not open the regions stored there. If \
                 this is a mistake, restart the datanode with the previous --shared"
            );
        }
        data.remember_storage(&id, &mount_point(path))?;
        let mut origin = StorageOrigin::new(path.display().to_string());
        origin.copy_of = copy_of;
        Ok(StorageDirectory { path: path.to_owned(), id, instance, origin })
    }

    /// Checks that the directory still has the storage id that it had at startup. If the file system was
    /// unmounted or the directory emptied, regions would otherwise open as empty.
    ///
    /// # Errors
    /// The id has changed, is missing, or cannot be read.
    pub fn verify_identity(&self) -> Result<()> {
        super::io_hooks::before("read the storage id", &self.path)?;
        self.check_identity()
    }

    /// Like [`StorageDirectory::verify_identity`], for work that runs beside an open. An interceptor needs the file
    /// operations of an open in a fixed order, so it does not see this one.
    ///
    /// # Errors
    /// As for [`StorageDirectory::verify_identity`].
    pub fn check_identity(&self) -> Result<()> {
        let found = read_identity(&self.path)?.map(|found| found.id);
        if found.as_ref() == Some(&self.id) {
            return Ok(());
        }
        let why = format!(
            "{} held storage {} when this datanode started, but now holds {}. Remount it or restore its \
             files, or restart the datanode to use the new storage",
            self.path.display(),
            self.id,
            found.map_or_else(|| "no storage".to_owned(), |id| format!("storage {id}"))
        );
        Err(Error::new(ErrorKind::NotFound, why))
    }

    /// Binds the storage to a metasrv installation. The first installation to call this owns the storage.
    ///
    /// # Errors
    /// The storage belongs to another installation, or the binding cannot be read or written.
    pub fn bind_installation(&self, installation: u64) -> Result<()> {
        let file = self.path.join(INSTALLATION_FILE);
        let wanted = format!("{installation:016x}");
        let found = match std::fs::read_to_string(&file) {
            Ok(found) => found,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                private_fs::publish(&file, |file| writeln!(file, "{wanted}"))?;
                // Sync even if another process created the file: it may have died before syncing.
                File::open(&self.path)?.sync_all()?;
                std::fs::read_to_string(&file)?
            }
            Err(error) => return Err(error),
        };
        if found.trim() == wanted {
            // The folder shows that the file has existed, also if no region belongs to a keyspace.
            return private_fs::create_dir_all(self.path.join(CATALOG_FOLDER));
        }
        let why = format!(
            "{} holds regions of installation {}, but this datanode belongs to installation {wanted}. Give \
             each installation its own --shared directory. If metasrv has lost its store, empty it and run \
             `metactl recover`",
            self.path.display(),
            found.trim()
        );
        Err(Error::new(ErrorKind::InvalidData, why))
    }

    /// Returns whether the storage has lost the record of its installation. The catalog's folder is created after that
    /// record. The regions alone prove nothing, because format 1 had no such record.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn is_unbound(&self) -> Result<bool> {
        Ok(self.path.join(CATALOG_FOLDER).try_exists()? && !self.path.join(INSTALLATION_FILE).try_exists()?)
    }

    /// Returns the installation that owns the storage, or 0 if there is none yet.
    ///
    /// # Errors
    /// The binding cannot be read, or is damaged.
    pub fn installation(&self) -> Result<u64> {
        let file = self.path.join(INSTALLATION_FILE);
        match std::fs::read_to_string(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(0),
            text => u64::from_str_radix(text?.trim(), 16)
                .map_err(|_| Error::new(ErrorKind::InvalidData, format!("{} is damaged", file.display()))),
        }
    }

    /// Returns the entries of the catalog.
    ///
    /// # Errors
    /// The folder cannot be listed.
    pub fn catalog(&self) -> Result<Vec<String>> {
        match std::fs::read_dir(self.path.join(CATALOG_FOLDER)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            files => files?.map(|file| Ok(file?.file_name().to_string_lossy().into_owned())).collect(),
        }
    }

    /// Adds an entry to the catalog durably.
    ///
    /// # Errors
    /// The file cannot be created or synced.
    pub fn add_to_catalog(&self, entry: &str) -> Result<()> {
        let folder = self.path.join(CATALOG_FOLDER);
        private_fs::create_dir(&folder)?;
        let file = private_fs::open_append(folder.join(entry))?;
        [file, File::open(folder)?, File::open(&self.path)?].iter().try_for_each(File::sync_all)
    }

    /// Checks that a name can be claimed only once, on which the fence relies. A full or read-only directory passes, because
    /// the storage check keeps regions away from it.
    ///
    /// # Errors
    /// A second claim has replaced the first.
    pub fn check_fence(&self) -> Result<()> {
        self.check_claims(|file, owner| private_fs::publish(file, |file| file.write_all(owner.as_bytes())))
    }

    fn check_claims(&self, claim: impl Fn(&Path, &str) -> Result<()>) -> Result<()> {
        let file = self.path.join(format!("fence.{:016x}.new", datanode::new_incarnation().nonce));
        let claimed = claim(&file, "first").and_then(|()| claim(&file, "second"));
        let owner = claimed.and_then(|()| std::fs::read_to_string(&file));
        // A file that is left behind is never read.
        let _ = std::fs::remove_file(&file);
        if owner.is_ok_and(|owner| owner != "first") {
            return Err(Error::other(
                "its file system lets a hard link replace a file. Use another file system",
            ));
        }
        Ok(())
    }

    /// Returns where the storage is, and whether it is a copy.
    pub fn origin(&self) -> &StorageOrigin {
        &self.origin
    }

    /// Returns the directory that holds the regions' files.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the boot id and device of the file system, if it is local.
    pub fn instance(&self) -> Option<&str> {
        self.instance.as_deref()
    }

    /// Returns the storage description that is sent to metasrv. Only a local file system counts as fencing,
    /// because a segment that another machine creates may become visible late.
    pub fn describe(&self) -> Storage {
        Storage { id: self.id.clone(), fences: is_local(&self.path) }
    }
}

/// Checks that a datanode may change `path` in place: it is missing, or is a regular file whose first `limit` bytes pass
/// `is_own`.
///
/// # Errors
/// The file belongs to someone else, or cannot be read.
pub fn check_own_file(path: &Path, limit: u64, is_own: impl FnOnce(&[u8]) -> bool) -> Result<()> {
    let is_file = match path.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        found => found?.is_file(),
    };
    let read = |file: File| {
        let mut bytes = Vec::new();
        file.take(limit).read_to_end(&mut bytes).map(|_| bytes)
    };
    if is_file && is_own(&open_readable(path).and_then(read)?) {
        return Ok(());
    }
    Err(Error::other(
        "no datanode has written this file, so it is left unchanged. Move it away, or give --shared a directory of \
         its own",
    ))
}

/// Returns the identity of the storage at this path, or `None` if it has none yet.
fn read_identity(path: &Path) -> Result<Option<StorageId>> {
    StorageId::read(path).map_err(|error| match error.kind() {
        ErrorKind::InvalidData => {
            let why = format!(
                "{error}. The id is also in the file last-storage in the data directory of each \
                     datanode that used this storage"
            );
            Error::new(ErrorKind::InvalidData, why)
        }
        _ => error,
    })
}

/// Returns the highest ancestor of `path`, or `path` itself, that is on the same file system.
fn mount_point(path: &Path) -> PathBuf {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let mut found: Option<(u64, PathBuf)> = None;
    for place in absolute.ancestors() {
        // A missing directory will be created on its parent's file system.
        let Ok(metadata) = std::fs::metadata(place) else { continue };
        if found.as_ref().is_some_and(|(device, _)| *device != metadata.dev()) {
            break;
        }
        found = Some((metadata.dev(), place.to_owned()));
    }
    found.map_or(absolute, |(_, place)| place)
}

#[cfg(test)]
mod tests {
    use datanode::{Epoch, KeyRange, RegionId};

    use super::*;
    use crate::marker::EpochMarker;
    use crate::range_log::RangeLog;
    use crate::record::{Header, Owner};
    use crate::segment::Segments;

    fn make(path: &Path) -> Result<StorageId> {
        StorageId::open(path)
    }

    #[test]
    fn a_directory_is_refused_if_a_second_claim_replaces_the_first() {
        let place = tempfile::tempdir().unwrap();
        let data = DataDirectory::open(place.path().join("data")).unwrap();
        let storage = StorageDirectory::open(&place.path().join("shared"), &data).unwrap();
        let files = || std::fs::read_dir(storage.path()).unwrap().count();
        let before = files();
        storage.check_fence().unwrap();
        let error = storage.check_claims(|file, owner| std::fs::write(file, owner)).unwrap_err();
        assert!(error.to_string().contains("Use another file system"), "{error}");
        assert_eq!(files(), before);
    }

    /// Checks that eight threads that initialize the same new directory concurrently agree on its storage id.
    #[test]
    fn whoever_begins_at_the_same_moment_finds_the_same_identity() {
        for _ in 0..20 {
            let place = tempfile::tempdir().unwrap();
            let shared = place.path().join("shared");
            let ids: Vec<StorageId> = std::thread::scope(|scope| {
                let threads: Vec<_> = (0..8).map(|_| scope.spawn(|| make(&shared).unwrap())).collect();
                threads.into_iter().map(|thread| thread.join().unwrap()).collect()
            });
            assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
            assert_eq!(std::fs::read_dir(&shared).unwrap().count(), 1, "nothing else is left behind");
        }
    }

    /// Checks that a storage keeps its id, that another directory gets a different one, and that a missing or
    /// damaged id is an error.
    #[test]
    fn a_storage_has_one_identity_for_ever() {
        let place = tempfile::tempdir().unwrap();
        let data = DataDirectory::open(place.path().join("data")).unwrap();
        let open = |name: &str| StorageDirectory::open(&place.path().join(name), &data);
        let first = open("a").unwrap().describe();
        assert_eq!(open("a").unwrap().describe(), first);
        assert_ne!(open("b").unwrap().describe().id, first.id);
        let running = open("a").unwrap();
        running.verify_identity().unwrap();
        std::fs::rename(place.path().join("a/storage"), place.path().join("kept")).unwrap();
        let gone = running.verify_identity().unwrap_err().to_string();
        assert!(gone.contains("now holds no storage") && gone.contains(&first.id), "{gone}");
        std::fs::write(place.path().join("a/storage"), "\n").unwrap();
        let damaged = open("a").unwrap_err().to_string();
        assert!(damaged.contains("a/storage") && damaged.contains("last-storage"), "{damaged}");
    }

    /// Checks that a storage refuses a second installation, whose region ids would collide with those of the
    /// first.
    #[test]
    fn a_storage_belongs_to_one_installation() {
        let place = tempfile::tempdir().unwrap();
        let data = DataDirectory::open(place.path().join("data")).unwrap();
        let storage = StorageDirectory::open(&place.path().join("a"), &data).unwrap();
        storage.bind_installation(0xfeed).unwrap();
        storage.bind_installation(0xfeed).unwrap();
        let refused = storage.bind_installation(0xbeef).unwrap_err().to_string();
        assert!(refused.contains("000000000000feed") && refused.contains("metactl recover"), "{refused}");
    }

    /// Checks that a copied storage gets a different, stable id until an operator writes the original id into
    /// it, and that a renamed storage keeps its id.
    #[test]
    fn a_copy_is_another_storage() {
        let place = tempfile::tempdir().unwrap();
        let [original, copy, moved] = ["a", "b", "c"].map(|name| place.path().join(name));
        let made = make(&original).unwrap();
        std::fs::create_dir(&copy).unwrap();
        std::fs::copy(original.join("storage"), copy.join("storage")).unwrap();
        let found = read_identity(&copy).unwrap().unwrap();
        assert_eq!(read_identity(&copy).unwrap().as_ref(), Some(&found));
        assert_eq!(found.copy_of.as_ref(), Some(&made.id));
        assert!(found.id != made.id && found.id.len() == 32, "{found:?}");
        std::fs::rename(&original, &moved).unwrap();
        assert_eq!(read_identity(&moved).unwrap().as_ref(), Some(&made));
        std::fs::write(copy.join("storage"), format!("{}\n", made.id)).unwrap();
        assert_eq!(read_identity(&copy).unwrap(), Some(made));
    }

    /// Checks that an unmounted mount point is refused, while an emptied directory becomes a new storage.
    #[test]
    fn a_mount_point_that_is_not_mounted_is_no_new_storage() {
        let place = tempfile::tempdir().unwrap();
        let data = DataDirectory::open(place.path().join("data")).unwrap();
        let mount = place.path().join("mount");
        std::fs::create_dir(&mount).unwrap();
        let shared = mount.join("regions");
        data.remember_storage("0123", &mount).unwrap();
        let refused = StorageDirectory::open(&shared, &data).unwrap_err().to_string();
        assert!(refused.contains("is not mounted") && refused.contains("storage 0123"), "{refused}");
        assert!(!shared.exists(), "nothing was made");
        data.remember_storage("0123", &mount_point(&mount)).unwrap();
        let reopened = StorageDirectory::open(&shared, &data).unwrap();
        assert_eq!(data.last_storage().unwrap(), Some((reopened.id, mount_point(&mount))));
    }

    /// Does what a datanode does when it starts, checks its storage, and opens region 1 under epoch 1.
    fn use_directories(place: &Path) -> Result<()> {
        let (shared, region, epoch) = (place.join("shared"), RegionId(1), Epoch(1));
        let data = DataDirectory::open(place.join("data"))?;
        data.remember(7)?;
        let storage = StorageDirectory::open(&shared, &data)?;
        storage.bind_installation(7)?;
        storage.add_to_catalog("1-name-1-users")?;
        (0..10).try_for_each(|_| crate::check_file::write(&shared, 1))?;
        let owner = Owner { node: 1, directory: data.identity() };
        let segments = Segments::new(&shared, region);
        segments.claim(Header { region, epoch, owner })?;
        EpochMarker::new(&shared, region).record_epoch(epoch)?;
        RangeLog::new(&shared, region).append(epoch, &KeyRange::default())
    }

    /// Puts each kind of foreign file, or a link to it, at each name that a datanode uses.
    #[test]
    fn a_foreign_file_with_one_of_our_names_is_never_changed() {
        let unwritten =
            ["data/LOCK", "data/identity.new", "data/last-storage.new", "shared/catalog/1-name-1-users"];
        let written = [
            "data/identity",
            "data/installation",
            "data/last-storage",
            "shared/storage",
            "shared/installation",
            "shared/1",
            "shared/1/00000000000000000001.log",
            "shared/led/1",
            "shared/ranges/1",
            "shared/checks/1",
        ];
        let contents: [&[u8]; 5] =
            [b"1815\n", b"1 apple\n2 pears\n", b"\n\nnotes\n", b"\0\0\x01\xff", &[b'x'; 1 << 16]];
        for name in unwritten.into_iter().chain(written) {
            for (content, is_link) in
                contents.map(|content| (content, false)).into_iter().chain([(contents[0], true)])
            {
                let place = tempfile::tempdir().unwrap();
                let path = place.path().join(name);
                std::fs::create_dir_all(path.parent().unwrap()).unwrap();
                if is_link {
                    std::os::unix::fs::symlink(place.path().join("elsewhere"), &path).unwrap();
                }
                std::fs::write(&path, content).unwrap();
                let used = use_directories(place.path());
                assert_eq!(used.is_ok(), unwritten.contains(&name), "{name}: {used:?}");
                assert!(std::fs::read(&path).unwrap() == content && path.is_symlink() == is_link, "{name}");
            }
        }
    }

    /// Cuts each file that is changed in place at every length, and also replaces its content with zeros.
    #[test]
    fn what_a_crash_leaves_is_not_foreign() {
        let place = tempfile::tempdir().unwrap();
        use_directories(place.path()).unwrap();
        let shared = place.path().join("shared");
        let write = |name| match name {
            "led/1" => EpochMarker::new(&shared, RegionId(1)).record_epoch(Epoch(2)),
            "ranges/1" => RangeLog::new(&shared, RegionId(1)).append(Epoch(2), &KeyRange::default()),
            _ => crate::check_file::write(&shared, 1),
        };
        for name in ["led/1", "ranges/1", "checks/1"] {
            let whole = std::fs::read(shared.join(name)).unwrap();
            for length in 0..=whole.len().min(21) {
                for left in [whole[..length].to_vec(), vec![0; length]] {
                    std::fs::write(shared.join(name), &left).unwrap();
                    write(name)
                        .and_then(|()| write(name))
                        .unwrap_or_else(|error| panic!("{left:?}: {error}"));
                }
            }
        }
    }
}
