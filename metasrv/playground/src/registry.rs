//! The directory in which a user's playgrounds register, so that commands in a second terminal can find them.
//!
//! ```text
//! DIR                          --dir, METASRV_PLAYGROUND_DIR, or metasrv-playground-UID in the temporary directory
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
use std::fs::{DirBuilder, File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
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
                DataRetention::Removed => own.join("data"),
                DataRetention::Kept => {
                    let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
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
            let Some(pid) = pid else { continue };
            let socket = entry.path().join(SOCKET);
            match std::fs::symlink_metadata(&socket) {
                Ok(metadata) if has_listener(&socket).await => {
                    let since = metadata.modified().unwrap_or(SystemTime::UNIX_EPOCH);
                    found.push(RunningPlayground { pid, socket, since });
                }
                // If the removal fails, the next sweep retries it.
                Ok(_) => drop(std::fs::remove_dir_all(entry.path())),
                // A directory without a socket may belong to another program, so remove it only if it is
                // empty.
                Err(_) => drop(std::fs::remove_dir(entry.path())),
            }
        }
        found.sort_by_key(|found: &RunningPlayground| Reverse((found.since, found.pid)));
        found
    }
}

impl PlaygroundHome {
    /// Removes the playground's directory, and the registry directory if it is then empty. Returns an error
    /// if the playground's directory cannot be removed.
    pub async fn deregister(self) -> Result<(), String> {
        let lock = self.registry.lock().await?;
        let removed = std::fs::remove_dir_all(&self.own);
        // This fails harmlessly if the registry still holds other playgrounds or kept data.
        let _ = std::fs::remove_dir(&self.registry.dir);
        drop(lock);
        match removed {
            // The control socket is already closed, so another process may have removed the directory as
            // stale.
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(format!("cannot remove {}: {error}", self.own.display()))
            }
            _ => Ok(()),
        }
    }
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
        std::fs::create_dir_all(parent).map_err(failed)?;
    }
    match DirBuilder::new().mode(0o700).create(dir) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(failed(error)),
        _ => {}
    }
    let metadata = match std::fs::symlink_metadata(dir) {
        // The directory was removed concurrently. The caller retries.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        read => read.map_err(failed)?,
    };
    let ours = metadata.uid() == rustix::process::getuid().as_raw();
    if !metadata.is_dir() || !ours {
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

    /// Checks that a sweep removes a directory with a dead socket and an empty directory, but leaves
    /// unrelated files alone.
    #[tokio::test]
    async fn only_what_killed_playgrounds_left_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["playground-1/data", "playground-2", "playground-3/theirs", "playground-x", "7"] {
            std::fs::create_dir_all(dir.path().join(name)).unwrap();
        }
        drop(UnixListener::bind(dir.path().join("playground-1").join(SOCKET)).unwrap());
        assert_eq!(Registry::new(Some(dir.path())).unwrap().running().await.unwrap(), []);
        let mut left: Vec<_> =
            std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        left.sort();
        assert_eq!(left, ["7", "playground-3", "playground-x"]);
    }

    #[tokio::test]
    async fn a_path_too_long_for_a_socket_is_a_clear_error() {
        let dir = std::env::temp_dir().join("x".repeat(100));
        let error = Registry::new(Some(&dir)).unwrap().register(DataRetention::Removed).await.err().unwrap();
        assert!(error.contains("--dir"), "{error}");
        assert!(!dir.exists());
    }
}
