//! The directory in which a user's playgrounds register, so that commands in a second terminal can find them.
//!
//! ```text
//! DIR                          --dir, METASRV_PLAYGROUND_DIR, or metasrv-playground-UID in the temporary directory
//! ├── .created-by-playground   lets the last playground remove DIR
//! ├── playground-PID/          one per playground; removed when the playground exits
//! │   ├── control.sock         control socket; has no listener if the playground was killed
//! │   └── data/                logs and data
//! └── kept-TIME-PID/           logs and data of a playground run with --keep; never removed
//! ```
//!
//! Registering and listing both lock DIR and clean up after killed playgrounds. Under the lock, a directory
//! whose socket has no listener is stale. Process ids serve only as names, and are never used to check
//! liveness.

use std::cmp::Reverse;
use std::fs::{DirBuilder, File, Metadata, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use tokio::net::{UnixListener, UnixStream};

/// Maximum time to wait for the lock on the registry directory. The lock is only held briefly.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between attempts to lock the registry directory.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of attempts to register. An exiting playground may remove the registry directory while
/// another waits for its lock.
const MAX_REGISTER_ATTEMPTS: usize = 5;
/// Prefix of the name of a playground's directory. The process id follows.
const PREFIX: &str = "playground-";
/// File name of the control socket in a playground's directory.
const SOCKET: &str = "control.sock";
/// Name of the directory of logs and data in a playground's directory.
const DATA: &str = "data";
/// Name of the empty file that marks a registry directory which a playground has created, and may remove.
const MARKER: &str = ".created-by-playground";
/// Maximum length in bytes of a Unix socket path, limited by the size of `sockaddr_un`.
const MAX_SOCKET_PATH_BYTES: usize = 107;

/// Whether logs and data are kept when the playground exits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DataRetention {
    /// Logs and data are removed at exit.
    Removed,
    /// Logs and data are kept after exit.
    Kept,
}

/// The directory in which all playgrounds of a user register.
pub struct Registry {
    dir: PathBuf,
}

/// A running playground found in the registry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RunningPlayground {
    /// Process id of the playground.
    pub pid: u32,
    /// Path of the playground's control socket.
    pub socket: PathBuf,
    since: SystemTime,
}

/// The registry entry of the playground that runs in this process.
pub struct PlaygroundHome {
    registry: Registry,
    own: PathBuf,
    /// Directory for logs and data.
    pub data: PathBuf,
    /// Listener of the control socket, until the control server takes it.
    pub listener: Option<UnixListener>,
}

impl Registry {
    /// Returns the registry at `dir`, or at the user's default directory if `dir` is `None`.
    ///
    /// # Errors
    /// Fails if `dir` is relative and the working directory cannot be determined.
    pub fn new(dir: Option<&Path>) -> Result<Registry, String> {
        let dir = match dir {
            Some(dir) => std::path::absolute(dir)
                .map_err(|error| format!("cannot resolve the directory {}: {error}", dir.display()))?,
            None => std::env::temp_dir()
                .join(format!("metasrv-playground-{}", rustix::process::getuid().as_raw())),
        };
        Ok(Registry { dir })
    }

    /// Creates the directory of this process's playground and binds its control socket.
    ///
    /// # Errors
    /// Returns a message that names the unusable directory and the reason.
    pub async fn register(self, data: DataRetention) -> Result<PlaygroundHome, String> {
        let pid = std::process::id();
        let own = self.dir.join(format!("{PREFIX}{pid}"));
        let socket = own.join(SOCKET);
        if socket.as_os_str().len() > MAX_SOCKET_PATH_BYTES {
            return Err(format!(
                "the socket path {} is longer than {MAX_SOCKET_PATH_BYTES} bytes. Choose a shorter directory with --dir",
                socket.display()
            ));
        }
        for _ in 0..MAX_REGISTER_ATTEMPTS {
            make_private(&self.dir)?;
            let Some(_lock) = self.lock().await? else { continue };
            self.sweep().await;
            match DirBuilder::new().mode(0o700).create(&own) {
                // The registry directory was removed before the lock was acquired.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                Err(error) => return Err(format!("cannot create {}: {error}", own.display())),
                Ok(()) => {}
            }
            let cannot = |error: std::io::Error| format!("cannot use {}: {error}", own.display());
            let listener = UnixListener::bind(&socket).map_err(cannot)?;
            let data = match data {
                DataRetention::Removed => own.join(DATA),
                DataRetention::Kept => {
                    // The registry directory now outlives all playgrounds. It may never have had the marker.
                    let _ = std::fs::remove_file(self.dir.join(MARKER));
                    let now = format!("{:.0}", jiff::Timestamp::now());
                    self.dir.join(format!("kept-{}-{pid}", now.replace(':', "-")))
                }
            };
            DirBuilder::new().mode(0o700).create(&data).map_err(cannot)?;
            return Ok(PlaygroundHome { registry: self, own, data, listener: Some(listener) });
        }
        Err(format!(
            "another process keeps removing {}. Choose another directory with --dir",
            self.dir.display()
        ))
    }

    /// Returns the running playgrounds, newest first. Removes the directories of killed playgrounds.
    ///
    /// # Errors
    /// Fails if the registry directory cannot be opened or locked.
    pub async fn running(&self) -> Result<Vec<RunningPlayground>, String> {
        match self.lock().await? {
            Some(_lock) => Ok(self.sweep().await),
            None => Ok(Vec::new()),
        }
    }

    /// Locks the registry directory. Returns `None` if it does not exist. Locking the directory itself avoids
    /// a lock file that would need cleanup.
    async fn lock(&self) -> Result<Option<File>, String> {
        let failed = |error: std::io::Error| format!("cannot use {}: {error}", self.dir.display());
        let dir = match File::open(&self.dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(failed)?,
        };
        let taking = async {
            loop {
                match dir.try_lock() {
                    Ok(()) => return Ok(()),
                    Err(TryLockError::WouldBlock) => tokio::time::sleep(LOCK_RETRY_INTERVAL).await,
                    Err(TryLockError::Error(error)) => return Err(failed(error)),
                }
            }
        };
        let taken = tokio::time::timeout(LOCK_TIMEOUT, taking).await;
        taken.map_err(|_| {
            format!(
                "{} is locked by another playground. Retry, or choose another directory with --dir",
                self.dir.display()
            )
        })??;
        Ok(Some(dir))
    }

    /// Removes stale playground directories and returns the running playgrounds. The caller must hold the
    /// lock.
    async fn sweep(&self) -> Vec<RunningPlayground> {
        let mut found = Vec::new();
        let Ok(entries) = std::fs::read_dir(&self.dir) else { return found };
        for entry in entries.flatten() {
            let name = entry.file_name();
            let pid =
                name.to_str().and_then(|name| name.strip_prefix(PREFIX)).and_then(|pid| pid.parse().ok());
            let Some(pid) = pid.filter(|_| entry.metadata().is_ok_and(|it| is_own_directory(&it))) else {
                continue;
            };
            let socket = entry.path().join(SOCKET);
            // A directory without the socket may belong to another program.
            let Some(metadata) = socket.symlink_metadata().ok().filter(|it| it.file_type().is_socket())
            else {
                continue;
            };
            if has_listener(&socket).await {
                let since = metadata.modified().unwrap_or(SystemTime::UNIX_EPOCH);
                found.push(RunningPlayground { pid, socket, since });
            } else {
                // If the removal fails, the next sweep retries it.
                let _ = remove_playground(&entry.path());
            }
        }
        found.sort_by_key(|found: &RunningPlayground| Reverse((found.since, found.pid)));
        found
    }
}

impl PlaygroundHome {
    /// Removes the playground's files, and the registry directory if a playground has created it and it is then
    /// empty. Returns an error if the playground's files cannot be removed.
    pub async fn deregister(self) -> Result<(), String> {
        let lock = self.registry.lock().await?;
        let (removed, dir) = (remove_playground(&self.own), &self.registry.dir);
        if dir.read_dir().is_ok_and(|entries| entries.count() == 1)
            && std::fs::remove_file(dir.join(MARKER)).is_ok()
        {
            // This fails harmlessly if another program has just added a file.
            let _ = std::fs::remove_dir(dir);
        }
        drop(lock);
        removed.map_err(|error| format!("cannot remove {}: {error}", self.own.display()))
    }
}

/// Removes the data and the socket of the playground in `dir`, and `dir` itself unless it has other files.
fn remove_playground(dir: &Path) -> std::io::Result<()> {
    // Once the socket has no listener, another process may have removed the files as stale.
    let ignore = |kinds: &[ErrorKind], removed: std::io::Result<()>| match removed {
        Err(error) if kinds.contains(&error.kind()) => Ok(()),
        removed => removed,
    };
    ignore(&[ErrorKind::NotFound], std::fs::remove_dir_all(dir.join(DATA)))?;
    // The socket goes last, because it is the proof of ownership for a later sweep.
    ignore(&[ErrorKind::NotFound], std::fs::remove_file(dir.join(SOCKET)))?;
    ignore(&[ErrorKind::NotFound, ErrorKind::DirectoryNotEmpty], std::fs::remove_dir(dir))
}

/// Returns whether this is a directory of the current user, and not a link to one.
fn is_own_directory(metadata: &Metadata) -> bool {
    metadata.is_dir() && metadata.uid() == rustix::process::getuid().as_raw()
}

/// Returns whether the socket has a listener. Only a refused connection or a missing socket counts as no
/// listener, so a busy playground is not mistaken for a dead one.
async fn has_listener(socket: &Path) -> bool {
    match UnixStream::connect(socket).await {
        Ok(_) => true,
        Err(error) => !matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::NotFound),
    }
}

/// Creates a directory with mode 0700, or checks that the existing one belongs to this user. In a shared
/// temporary directory, another user could have created it first to intercept control requests.
fn make_private(dir: &Path) -> Result<(), String> {
    let failed = |error: std::io::Error| format!("cannot use {}: {error}", dir.display());
    if let Some(parent) = dir.parent() {
        DirBuilder::new().recursive(true).mode(0o700).create(parent).map_err(failed)?;
    }
    match DirBuilder::new().mode(0o700).create(dir) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(failed(error)),
        Err(_) => {}
        // Without the marker, an empty directory merely stays behind.
        Ok(()) => drop(File::options().write(true).create_new(true).mode(0o600).open(dir.join(MARKER))),
    }
    let metadata = match std::fs::symlink_metadata(dir) {
        // The directory was removed concurrently. The caller retries.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        read => read.map_err(failed)?,
    };
    if !is_own_directory(&metadata) {
        return Err(format!(
            "{} is not a directory that you own. Choose another one with --dir",
            dir.display()
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that a registered playground is found, and that deregistering leaves no files behind.
    #[tokio::test]
    async fn who_enters_is_found_and_who_leaves_leaves_nothing() {
        let top = tempfile::tempdir().unwrap();
        let dir = top.path().join("below").join("playgrounds");
        let looking = Registry::new(Some(&dir)).unwrap();
        assert_eq!(looking.running().await.unwrap(), [], "looking makes no directory");
        assert!(!dir.exists());
        let home = Registry::new(Some(&dir)).unwrap().register(DataRetention::Removed).await.unwrap();
        let found = looking.running().await.unwrap();
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].pid, std::process::id());
        std::fs::write(home.data.join("m1.log"), "text").unwrap();
        home.deregister().await.unwrap();
        assert!(!dir.exists());
    }

    /// Checks that kept data survives deregistration and a later sweep.
    #[tokio::test]
    async fn what_is_kept_stays_and_is_not_taken_for_a_playground() {
        let dir = tempfile::tempdir().unwrap();
        let home = Registry::new(Some(dir.path())).unwrap().register(DataRetention::Kept).await.unwrap();
        let data = home.data.clone();
        home.deregister().await.unwrap();
        assert!(data.is_dir());
        assert_eq!(Registry::new(Some(dir.path())).unwrap().running().await.unwrap(), []);
        assert!(data.is_dir());
    }

    #[tokio::test]
    async fn a_directory_that_the_user_has_created_stays() {
        let dir = tempfile::tempdir().unwrap();
        let home = Registry::new(Some(dir.path())).unwrap().register(DataRetention::Removed).await.unwrap();
        home.deregister().await.unwrap();
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    }

    /// Checks that a sweep removes only the data and the socket of a playground whose socket has no listener.
    #[tokio::test]
    async fn only_what_killed_playgrounds_left_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let foreign =
            ["playground-2", "playground-3/data", "playground-4/theirs", "playground-x/data", "7/data"];
        for name in foreign.iter().chain(&["playground-1/data", "playground-4/data"]) {
            std::fs::create_dir_all(path(name)).unwrap();
        }
        for name in ["playground-1", "playground-4", "playground-x", "7"] {
            drop(UnixListener::bind(path(name).join(SOCKET)).unwrap());
        }
        std::fs::write(path("playground-3").join(SOCKET), "").unwrap();
        std::os::unix::fs::symlink("7", path("playground-5")).unwrap();
        assert_eq!(Registry::new(Some(dir.path())).unwrap().running().await.unwrap(), []);
        assert!(!path("playground-1").exists() && !path("playground-4/data").exists());
        for name in foreign.iter().chain(&["playground-5"]) {
            assert!(path(name).exists(), "{name}");
        }
    }

    #[tokio::test]
    async fn a_path_too_long_for_a_socket_is_a_clear_error() {
        let dir = std::env::temp_dir().join("x".repeat(100));
        let error = Registry::new(Some(&dir)).unwrap().register(DataRetention::Removed).await.err().unwrap();
        assert!(error.contains("--dir"), "{error}");
        assert!(!dir.exists());
    }
}
