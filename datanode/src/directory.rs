//! The data directory: one process at a time, and one installation for ever.
//!
//! | name | what |
//! | --- | --- |
//! | `LOCK` | held by the running process; the kernel frees it at its end, whatever the end was |
//! | `identity` | random, written once: sixteen hexadecimal digits |
//! | `installation` | identity of the metasrv installation that this node belongs to, sixteen hexadecimal digits |
//! | `last-storage` | identity of the storage that the regions were in last, and where that was mounted |
//!
//! The lock is evidence: a process that holds it proves that every earlier process of this directory has ended. That
//! takes a kernel that keeps the lock itself, so it is claimed on file systems only that are known to be local.

use std::fs::{File, OpenOptions};
use std::io::{Error, ErrorKind, Result, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use metasrv_proto::admin::DirectoryLock;
use rustix::fs::{FlockOperation, flock, fstatfs};

/// File systems whose locks the kernel of this machine keeps: ext, xfs, btrfs, tmpfs, overlayfs, zfs, f2fs.
const LOCAL: [u64; 7] =
    [0xEF53, 0x5846_5342, 0x9123_683E, 0x0102_1994, 0x794C_7630, 0x2FC1_2FC1, 0xF2F5_2010];

/// Names the running kernel: another one after each start of the machine.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

const LOCK: &str = "LOCK";
const LAST_STORAGE: &str = "last-storage";

/// A directory that is ours until this is dropped.
#[derive(Debug)]
pub struct DataDirectory {
    path: PathBuf,
    lock: File,
    identity: u64,
}

impl DataDirectory {
    /// Takes the directory; makes it where it is missing.
    ///
    /// # Errors
    /// It cannot be used, or another process uses it.
    pub fn open(path: impl AsRef<Path>) -> Result<DataDirectory> {
        let path = path.as_ref();
        let named = |error: Error| Error::new(error.kind(), format!("{}: {error}", path.display()));
        create_durably(path).map_err(named)?;
        // Never unlinked: a lock on a file that somebody replaced excludes nobody.
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(path.join(LOCK))
            .map_err(named)?;
        flock(&lock, FlockOperation::NonBlockingLockExclusive).map_err(|_| {
            named(Error::new(
                ErrorKind::ResourceBusy,
                "another datanode uses this directory: stop it, or give each its own",
            ))
        })?;
        let mut directory = DataDirectory { path: path.to_owned(), lock, identity: 0 };
        directory.identity = match number(path, "identity")? {
            0 => {
                let identity = rand::random::<u64>().max(1);
                directory.write("identity", &format!("{identity:016x}"))?;
                identity
            }
            identity => identity,
        };
        Ok(directory)
    }

    /// Identity of this directory: random, written once.
    pub fn identity(&self) -> u64 {
        self.identity
    }

    /// What proves to a later holder of this lock that this process has ended; `None` where that cannot be relied upon.
    pub fn evidence(&self) -> Option<DirectoryLock> {
        if !is_local(&self.path.join(LOCK)) {
            return None;
        }
        let file = self.lock.metadata().ok()?;
        let boot_id = boot_id()?;
        Some(DirectoryLock { directory_id: self.identity, device: file.dev(), inode: file.ino(), boot_id })
    }

    /// Where it is. Other files than those of the table above are its user's.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The installation that this node belongs to; 0 where it was not told yet.
    ///
    /// # Errors
    /// The file cannot be read, or is no installation.
    pub fn installation(&self) -> Result<u64> {
        installation_in(&self.path)
    }

    /// Writes down the installation that this node belongs to.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn remember(&self, installation: u64) -> Result<()> {
        if self.installation()? == installation {
            return Ok(());
        }
        self.write("installation", &format!("{installation:016x}"))
    }

    /// The storage that the regions were in when this directory was used last, and where it was mounted; `None`: it was not used
    /// yet, or by a version that did not say.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn last_storage(&self) -> Result<Option<(String, PathBuf)>> {
        let path = self.last_storage_file();
        match std::fs::read_to_string(&path) {
            Ok(text) => {
                let (id, mount) = text.split_once('\n').unwrap_or((&text, ""));
                Ok(Some((id.to_owned(), PathBuf::from(mount.strip_suffix('\n').unwrap_or(mount)))))
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(Error::new(error.kind(), format!("{}: {error}", path.display()))),
        }
    }

    /// Where that is written.
    pub fn last_storage_file(&self) -> PathBuf {
        self.path.join(LAST_STORAGE)
    }

    /// Writes down which storage the regions are in, and where it is mounted.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn remember_storage(&self, id: &str, mount: &Path) -> Result<()> {
        if self.last_storage()?.is_some_and(|(last, at)| last == id && at == mount) {
            return Ok(());
        }
        self.write(LAST_STORAGE, &format!("{id}\n{}", mount.display()))
    }

    /// Writes something down. A crash leaves the old file or the new one, and none that is half written.
    fn write(&self, name: &str, text: &str) -> Result<()> {
        let next = self.path.join(format!("{name}.new"));
        let mut file = File::create(&next)?;
        writeln!(file, "{text}")?;
        file.sync_all()?;
        std::fs::rename(&next, self.path.join(name))?;
        File::open(&self.path)?.sync_all()
    }
}

/// Creates a directory and its parents, and syncs their names. It also syncs those that exist: their creator may have died before its sync.
pub(crate) fn create_durably(path: &Path) -> Result<()> {
    std::fs::create_dir_all(path)?;
    let path = path.canonicalize()?;
    let device = path.metadata()?.dev();
    let is_on_device = |parent: &&Path| parent.metadata().is_ok_and(|found| found.dev() == device);
    for parent in path.ancestors().skip(1).take_while(is_on_device) {
        match File::open(parent).and_then(|opened| opened.sync_all()) {
            // This process may not read the parent, or the file system cannot sync directories.
            Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::InvalidInput) => {}
            synced => synced?,
        }
    }
    Ok(())
}

/// Returns the id of the running kernel, which changes with each boot.
pub(crate) fn boot_id() -> Option<String> {
    let id = std::fs::read_to_string(BOOT_ID).ok()?.trim().to_owned();
    (!id.is_empty()).then_some(id)
}

/// Whether this is on a file system that the kernel of this machine keeps by itself.
pub fn is_local(path: &Path) -> bool {
    let kind = File::open(path).ok().and_then(|file| u64::try_from(fstatfs(&file).ok()?.f_type).ok());
    kind.is_some_and(|kind| LOCAL.contains(&kind))
}

/// The installation that the node of this directory belongs to, also while its process runs; 0: it was not told yet.
///
/// # Errors
/// The file cannot be read, or is no installation.
pub fn installation_in(directory: &Path) -> Result<u64> {
    number(directory, "installation")
}

/// A number that was written down; 0: none was.
fn number(directory: &Path, name: &str) -> Result<u64> {
    let path = directory.join(name);
    let text = match std::fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(0),
        Err(error) => return Err(Error::new(error.kind(), format!("{}: {error}", path.display()))),
    };
    let parsed = u64::from_str_radix(text.trim(), 16).ok().filter(|_| text.trim().len() == 16);
    parsed.filter(|number| *number != 0).ok_or_else(|| {
        let why = format!("{}: {:?} is not sixteen hexadecimal digits", path.display(), text.trim());
        Error::new(ErrorKind::InvalidData, why)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_for_one_process_at_a_time_and_remembers_its_installation() {
        let place = tempfile::tempdir().unwrap();
        let first = DataDirectory::open(place.path()).unwrap();
        assert_eq!(DataDirectory::open(place.path()).unwrap_err().kind(), ErrorKind::ResourceBusy);
        assert_eq!(first.installation().unwrap(), 0);
        first.remember(0xfeed).unwrap();
        drop(first);
        let second = DataDirectory::open(place.path()).unwrap();
        assert_eq!(second.installation().unwrap(), 0xfeed);
        std::fs::write(place.path().join("installation"), "nonsense").unwrap();
        assert_eq!(second.installation().unwrap_err().kind(), ErrorKind::InvalidData);
    }
    /// Goal: the evidence of two processes that held the same lock is the same, and of another directory it is not.
    /// Method: a directory that is opened twice, one after the other, and a second one.
    #[test]
    fn the_lock_is_evidence_for_its_directory() {
        let (place, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let first = DataDirectory::open(place.path()).unwrap().evidence();
        let second = DataDirectory::open(place.path()).unwrap().evidence();
        let other = DataDirectory::open(other.path()).unwrap().evidence();
        assert_eq!(first, second);
        if let (Some(first), Some(other)) = (first, other) {
            assert_ne!(first.directory_id, other.directory_id);
            assert_ne!(first.inode, other.inode);
            assert_eq!(first.boot_id.len(), 36, "{}", first.boot_id);
        }
    }
}
