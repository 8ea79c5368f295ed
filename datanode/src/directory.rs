//! [`DataDirectory`]: a datanode's local directory, locked by one process at a time and bound to one metasrv installation.

use std::fs::File;
use std::io::{Error, ErrorKind, Result, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use metasrv_core::file_system;
use metasrv_core::identity::Identity;
use metasrv_proto::admin::DirectoryLock;
use rustix::fs::fstatfs;

use crate::private_fs;

/// File that holds the kernel's boot id, which changes with each boot.
const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";

const LOCK_FILE: &str = "LOCK";
const LAST_STORAGE_FILE: &str = "last-storage";

/// A datanode's local directory, locked exclusively until this value is dropped.
///
/// Holding the lock proves that every earlier process that used the directory has exited. Pass
/// [`evidence`](Self::evidence) to
/// [`HeartbeatTaskOptions::directory_lock`](crate::HeartbeatTaskOptions::directory_lock), so that a restart
/// on the same machine does not wait for the previous process's leases.
///
/// The SDK keeps these files in the directory. The application may add others. New files and directories
/// are [closed to other users](crate::private_fs).
///
/// | file | content |
/// | --- | --- |
/// | `LOCK` | Locked by the running process. The kernel releases the lock on any exit |
/// | `identity` | A random id, written once, as 16 hexadecimal digits |
/// | `installation` | Id of the metasrv installation that the datanode belongs to, as 16 hexadecimal digits |
/// | `lineage` | The lineage of that installation's cluster, as 16 hexadecimal digits |
/// | `last-storage` | Id and mount point of the storage that last held the regions |
#[derive(Debug)]
pub struct DataDirectory {
    path: PathBuf,
    lock: File,
    identity: u64,
}

impl DataDirectory {
    /// Opens and locks the directory, creating it if necessary.
    ///
    /// # Errors
    /// Fails with [`ErrorKind::ResourceBusy`] if another process holds the lock, or with the I/O error if the
    /// directory cannot be used.
    pub fn open(path: impl AsRef<Path>) -> Result<DataDirectory> {
        let path = path.as_ref();
        let named = |error: Error| Error::new(error.kind(), format!("{}: {error}", path.display()));
        create_durably(path).map_err(named)?;
        // The lock file is never deleted, because a lock on a replaced file would not exclude other
        // processes.
        let lock = private_fs::open_append(path.join(LOCK_FILE)).map_err(named)?;
        lock.try_lock().map_err(|_| {
            named(Error::new(
                ErrorKind::ResourceBusy,
                "another datanode is using this directory. Stop that datanode, or give each datanode its \
                 own directory",
            ))
        })?;
        let mut directory = DataDirectory { path: path.to_owned(), lock, identity: 0 };
        directory.identity = match read_hex_id(path, "identity")? {
            0 => {
                let identity = rand::random::<u64>().max(1);
                directory.write_atomically("identity", &format!("{identity:016x}"))?;
                identity
            }
            identity => identity,
        };
        Ok(directory)
    }

    /// Returns the directory's random id, which is generated on first use.
    pub fn identity(&self) -> u64 {
        self.identity
    }

    /// Returns a description of the lock, with which metasrv verifies that the previous holder has exited.
    ///
    /// Returns `None` unless the file system is known to be local ([`is_local`]), because the proof requires
    /// that the local kernel manages the lock.
    pub fn evidence(&self) -> Option<DirectoryLock> {
        if !is_local(&self.path.join(LOCK_FILE)) {
            return None;
        }
        let file = self.lock.metadata().ok()?;
        let boot_id = boot_id()?;
        Some(DirectoryLock { directory_id: self.identity, device: file.dev(), inode: file.ino(), boot_id })
    }

    /// Returns the directory's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the id of the metasrv installation that this datanode belongs to, or 0 if none is recorded
    /// yet.
    ///
    /// # Errors
    /// Fails if the file cannot be read or does not hold a valid id.
    pub fn installation(&self) -> Result<u64> {
        read_installation(&self.path)
    }

    /// Durably records the id of the metasrv installation that this datanode belongs to.
    ///
    /// # Errors
    /// Fails if the existing file is unreadable or invalid, or the new one cannot be written.
    pub fn remember(&self, installation: u64) -> Result<()> {
        if self.installation()? == installation {
            return Ok(());
        }
        self.write_atomically("installation", &format!("{installation:016x}"))
    }

    /// Returns the cluster that this datanode last belonged to. Pass it to
    /// [`MetaClient::expect_identity`](metasrv_client::MetaClient::expect_identity), so that a restart joins no copy.
    ///
    /// # Errors
    /// Fails if a file cannot be read or does not hold a valid id.
    pub fn cluster(&self) -> Result<Identity> {
        read_cluster(&self.path)
    }

    /// Durably records the cluster that this datanode belongs to. Call it again whenever the client's identity changes.
    ///
    /// # Errors
    /// As for [`DataDirectory::remember`].
    pub fn remember_cluster(&self, identity: Identity) -> Result<()> {
        // The lineage counts only beside an installation, so it is written first.
        if identity.lineage != 0 && read_hex_id(&self.path, "lineage")? != identity.lineage {
            self.write_atomically("lineage", &format!("{:016x}", identity.lineage))?;
        }
        self.remember(identity.installation)
    }

    /// Returns the id and mount point of the storage that last held the regions.
    ///
    /// Returns `None` if the directory is new, or was last used by a version that did not record the storage.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or has other content.
    pub fn last_storage(&self) -> Result<Option<(String, PathBuf)>> {
        let path = self.last_storage_file();
        match std::fs::read_to_string(&path) {
            Ok(text) => {
                let lines = text.strip_suffix('\n').and_then(|text| text.split_once('\n'));
                let Some((id, mount)) = lines.filter(|(_, mount)| mount.starts_with('/')) else {
                    let why = format!(
                        "{} does not hold a storage id and a mount point, so it is left unchanged. Move it away, or \
                         give the datanode a directory of its own",
                        path.display()
                    );
                    return Err(Error::new(ErrorKind::InvalidData, why));
                };
                Ok(Some((id.to_owned(), PathBuf::from(mount))))
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(Error::new(error.kind(), format!("{}: {error}", path.display()))),
        }
    }

    /// Returns the path of the file that [`last_storage`](Self::last_storage) reads.
    pub fn last_storage_file(&self) -> PathBuf {
        self.path.join(LAST_STORAGE_FILE)
    }

    /// Durably records the id and mount point of the storage that holds the regions.
    ///
    /// # Errors
    /// Fails if the file cannot be read or written, or has other content.
    pub fn remember_storage(&self, id: &str, mount: &Path) -> Result<()> {
        let mount = Path::new("/").join(mount);
        if self.last_storage()?.is_some_and(|(last, at)| last == id && at == mount) {
            return Ok(());
        }
        self.write_atomically(LAST_STORAGE_FILE, &format!("{id}\n{}", mount.display()))
    }

    /// Replaces a file in the directory. A crash leaves either the old content or the new one.
    fn write_atomically(&self, name: &str, text: &str) -> Result<()> {
        let path = self.path.join(name);
        private_fs::with_draft(
            &path,
            |file| writeln!(file, "{text}"),
            |draft| std::fs::rename(draft, &path),
        )?;
        File::open(&self.path)?.sync_all()
    }
}

/// Creates a directory and its parents, and syncs their directory entries. Existing directories are synced
/// too, because their creator may have died before its own sync.
pub(crate) fn create_durably(path: &Path) -> Result<()> {
    private_fs::create_dir_all(path)?;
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
    let id = std::fs::read_to_string(BOOT_ID_PATH).ok()?.trim().to_owned();
    (!id.is_empty()).then_some(id)
}

/// Returns whether `path` is on a file system that is known to be local: ext, xfs, btrfs, tmpfs, overlayfs,
/// zfs or f2fs. Returns `false` if the path cannot be opened.
pub fn is_local(path: &Path) -> bool {
    let kind = File::open(path).ok().and_then(|file| u64::try_from(fstatfs(&file).ok()?.f_type).ok());
    kind.is_some_and(file_system::is_local)
}

/// Reads the installation id from a data directory without locking it. Returns 0 if none is recorded yet.
///
/// # Errors
/// Fails if the file cannot be read or does not hold a valid id.
pub fn read_installation(directory: &Path) -> Result<u64> {
    read_hex_id(directory, "installation")
}

/// Reads the installation and the lineage from a data directory without locking it.
pub(crate) fn read_cluster(directory: &Path) -> Result<Identity> {
    match read_installation(directory)? {
        0 => Ok(Identity::UNKNOWN),
        installation => Ok(Identity::new(installation, read_hex_id(directory, "lineage")?)),
    }
}

/// Reads a non-zero id of 16 hexadecimal digits from a file. Returns 0 if the file does not exist.
fn read_hex_id(directory: &Path, name: &str) -> Result<u64> {
    let path = directory.join(name);
    let text = match std::fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(0),
        Err(error) => return Err(Error::new(error.kind(), format!("{}: {error}", path.display()))),
    };
    let parsed = u64::from_str_radix(text.trim(), 16).ok().filter(|_| text.trim().len() == 16);
    parsed.filter(|number| *number != 0).ok_or_else(|| {
        // The content may be a secret of another program.
        let why = format!(
            "{} is damaged, or belongs to another program: expected 16 hexadecimal digits",
            path.display()
        );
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
        assert_eq!(second.cluster().unwrap(), Identity::new(0xfeed, 0));
        second.remember_cluster(Identity::new(0xfeed, 7)).unwrap();
        assert_eq!(second.cluster().unwrap(), Identity::new(0xfeed, 7));
        std::fs::write(place.path().join("installation"), "nonsense").unwrap();
        assert_eq!(second.installation().unwrap_err().kind(), ErrorKind::InvalidData);
    }
    /// Checks that successive holders of one directory's lock produce equal evidence, and that another
    /// directory's evidence differs.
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
