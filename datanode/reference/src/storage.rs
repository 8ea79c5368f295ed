//! The storage that the regions are in: the directory `--shared`, or `DATA/regions`; and its identity.
//!
//! | name | what |
//! | --- | --- |
//! | `storage` | the identity: random, written once by whichever datanode came first; thirty-two hexadecimal digits. And which file that was |
//! | `installation` | the installation whose regions are here: sixteen hexadecimal digits, written by the first datanode that opened one. Others are refused: their regions have the same numbers |
//! | `REGION/` | the segments of a region |
//! | `led/REGION` | the newest epoch under which it was led: `marker.rs` |
//! | `ranges/REGION` | the key ranges that it has had: `range_log.rs` |
//!
//! A copy of the directory is another storage: what is written to the one is missing in the other. It is known by its file `storage`, which
//! is another file than the one that was written, and has an identity of its own that follows from both.
//!
//! metasrv moves regions only between datanodes whose storage has the same identity. A datanode also remembers, in its own
//! directory, which storage it used last and where that was mounted. Without that, a mount point that is not mounted would
//! be taken for a new storage.

use std::fs::File;
use std::io::{Error, ErrorKind, Result, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use datanode::{DataDirectory, Storage, StorageId, is_local};

/// Name of the file that has the identity.
const IDENTITY: &str = "storage";

/// Name of the file that has the installation.
const INSTALLATION: &str = "installation";

/// A storage whose identity is known.
#[derive(Clone, Debug)]
pub struct StorageDirectory {
    path: PathBuf,
    id: String,
    instance: Option<String>,
}

impl StorageDirectory {
    /// The storage at this path, which is made where there is none.
    ///
    /// # Errors
    /// It cannot be used; or it is not there, and `data` remembers another one that was mounted at this path.
    pub fn open(path: &Path, data: &DataDirectory) -> Result<StorageDirectory> {
        let used = data.last_storage()?;
        let known = identity(path)?;
        if let (None, Some((id, mount))) = (&known, &used)
            && mount_point(path) != *mount
            && std::path::absolute(path)?.starts_with(mount)
        {
            let why = format!(
                "{}: {} is not mounted, and this datanode's regions are in storage {id}, which was there. Mount it, and start the \
                 datanode again. Where that storage is gone for good, delete {}",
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
        if let Some(original) = copy_of {
            tracing::warn!(
                path = %path.display(),
                storage = id,
                original,
                "this directory was copied: what was written to the original since is missing here, so it counts as another storage. Where \
                 the original is not used any more, give the copy its identity, and start its datanodes again: echo {original} > {}",
                path.join(IDENTITY).display()
            );
        } else if let Some((last, _)) = used.filter(|(last, _)| *last != id) {
            tracing::warn!(
                path = %path.display(),
                storage = id,
                last,
                "this datanode used another storage until now: regions of that one are not opened here. If this is a mistake, start the \
                 datanode with the former --shared"
            );
        }
        data.remember_storage(&id, &mount_point(path))?;
        Ok(StorageDirectory { path: path.to_owned(), id, instance })
    }

    /// Whether this is still the storage that it was. A file system may be unmounted while a datanode runs, and a directory emptied: what
    /// is opened there would begin anew.
    ///
    /// # Errors
    /// It is not; or nobody can tell.
    pub fn is_there(&self) -> Result<()> {
        super::interception::before("read the storage id", &self.path)?;
        let found = identity(&self.path)?.map(|found| found.id);
        if found.as_ref() == Some(&self.id) {
            return Ok(());
        }
        let why = format!(
            "{} was storage {} when this datanode was started, and is {} now. Mount it again, or restore its files; or start the \
             datanode again",
            self.path.display(),
            self.id,
            found.map_or_else(|| "none".to_owned(), |id| format!("storage {id}"))
        );
        Err(Error::new(ErrorKind::NotFound, why))
    }

    /// The regions of this installation are here, and of no other one: who comes first decides.
    ///
    /// # Errors
    /// It is another one's; or nobody can tell.
    pub fn belong_to(&self, installation: u64) -> Result<()> {
        let file = self.path.join(INSTALLATION);
        let wanted = format!("{installation:016x}");
        let found = match std::fs::read_to_string(&file) {
            Ok(found) => found,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                publish(&self.path, INSTALLATION, |file| writeln!(file, "{wanted}"))?;
                std::fs::read_to_string(&file)?
            }
            Err(error) => return Err(error),
        };
        if found.trim() == wanted {
            return Ok(());
        }
        let why = format!(
            "{} has regions of installation {}, and this datanode belongs to installation {wanted}. Start it with a --shared of its own. If \
             the other installation is gone for good and its regions are to be opened here, delete {}",
            self.path.display(),
            found.trim(),
            file.display()
        );
        Err(Error::new(ErrorKind::InvalidData, why))
    }

    /// Where the regions' files are.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The boot id and device of the file system, if it is local.
    pub fn instance(&self) -> Option<&str> {
        self.instance.as_deref()
    }

    /// What metasrv is told. Segments fence an older writer where every process sees a new name at once: names that another
    /// machine made may be seen late.
    pub fn describe(&self) -> Storage {
        Storage { id: self.id.clone(), fences: is_local(&self.path) }
    }
}

/// Returns the identity of the storage at this path, or `None` if it has none yet.
fn identity(path: &Path) -> Result<Option<StorageId>> {
    StorageId::read(path).map_err(|error| match error.kind() {
        ErrorKind::InvalidData => {
            let why =
                format!("{error}. The file last-storage of a datanode that used this directory has the id");
            Error::new(ErrorKind::InvalidData, why)
        }
        _ => error,
    })
}

/// Writes a file of this name, unless there is one: for all who look it is there whole, from its first moment on.
fn publish(folder: &Path, name: &str, write: impl FnOnce(&mut File) -> Result<()>) -> Result<()> {
    let own = folder.join(format!("{name}.{:016x}.new", rand::random::<u64>()));
    let written = File::create_new(&own).and_then(|mut file| {
        write(&mut file)?;
        file.sync_all()?;
        // Fails where the name is taken.
        match std::fs::hard_link(&own, folder.join(name)) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    });
    // Where it cannot be removed it is in nobody's way.
    let _ = std::fs::remove_file(&own);
    written?;
    // Also where another process made it, which may have ended before this line.
    File::open(folder)?.sync_all()
}

/// The highest directory above this path, or the path itself, that is on the same file system.
fn mount_point(path: &Path) -> PathBuf {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let mut found: Option<(u64, PathBuf)> = None;
    for place in absolute.ancestors() {
        // What does not exist yet will be made where its parent is.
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
    use super::*;

    fn make(path: &Path) -> Result<StorageId> {
        StorageId::open(path)
    }

    /// Goal: datanodes that begin at the same moment on one new directory agree on its identity. Method: eight threads, again and
    /// again.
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

    /// Goal: a storage keeps its identity, another one has another, and one that is damaged is none. Method: two directories.
    #[test]
    fn a_storage_has_one_identity_for_ever() {
        let place = tempfile::tempdir().unwrap();
        let data = DataDirectory::open(place.path().join("data")).unwrap();
        let open = |name: &str| StorageDirectory::open(&place.path().join(name), &data);
        let first = open("a").unwrap().describe();
        assert_eq!(open("a").unwrap().describe(), first);
        assert_ne!(open("b").unwrap().describe().id, first.id);
        let running = open("a").unwrap();
        running.is_there().unwrap();
        std::fs::rename(place.path().join("a/storage"), place.path().join("kept")).unwrap();
        let gone = running.is_there().unwrap_err().to_string();
        assert!(gone.contains("is none now") && gone.contains(&first.id), "{gone}");
        std::fs::write(place.path().join("a/storage"), "\n").unwrap();
        let damaged = open("a").unwrap_err().to_string();
        assert!(damaged.contains("a/storage") && damaged.contains("last-storage"), "{damaged}");
    }

    /// Goal: regions of two installations, which have the same numbers, are never taken for each other. Method: the second one comes, also to a storage
    /// that was used before installations were written down.
    #[test]
    fn a_storage_belongs_to_one_installation() {
        let place = tempfile::tempdir().unwrap();
        let data = DataDirectory::open(place.path().join("data")).unwrap();
        let storage = StorageDirectory::open(&place.path().join("a"), &data).unwrap();
        storage.belong_to(0xfeed).unwrap();
        storage.belong_to(0xfeed).unwrap();
        let refused = storage.belong_to(0xbeef).unwrap_err().to_string();
        assert!(refused.contains("000000000000feed") && refused.contains("delete"), "{refused}");
    }

    /// Goal: a copy of a storage is another one, the same for all who use it, until somebody vouches for it; a storage that was renamed is the
    /// same. Method: the file is copied, renamed, and written by hand.
    #[test]
    fn a_copy_is_another_storage() {
        let place = tempfile::tempdir().unwrap();
        let [original, copy, moved] = ["a", "b", "c"].map(|name| place.path().join(name));
        let made = make(&original).unwrap();
        std::fs::create_dir(&copy).unwrap();
        std::fs::copy(original.join(IDENTITY), copy.join(IDENTITY)).unwrap();
        let found = identity(&copy).unwrap().unwrap();
        assert_eq!(identity(&copy).unwrap().as_ref(), Some(&found));
        assert_eq!(found.copy_of.as_ref(), Some(&made.id));
        assert!(found.id != made.id && found.id.len() == 32, "{found:?}");
        std::fs::rename(&original, &moved).unwrap();
        assert_eq!(identity(&moved).unwrap().as_ref(), Some(&made));
        std::fs::write(copy.join(IDENTITY), format!("{}\n", made.id)).unwrap();
        assert_eq!(identity(&copy).unwrap(), Some(made));
    }

    /// Goal: a mount point that is not mounted is no new storage, and an emptied directory is one. Method: what a datanode remembers
    /// of a storage that was on a file system of its own.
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
        let anew = StorageDirectory::open(&shared, &data).unwrap();
        assert_eq!(data.last_storage().unwrap(), Some((anew.id, mount_point(&mount))));
    }
}
