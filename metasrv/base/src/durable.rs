//! Makes the names of new files and directories survive a power failure.
//!
//! Syncing a file does not persist its directory entry. That needs a sync of the directory, and of each new directory's parent.

use std::fs::{DirBuilder, File};
use std::io::{ErrorKind, Result};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::Path;

/// Creates a directory with its missing parents, all closed to other users, and syncs the directories above it on the
/// same file system.
///
/// Directories that already existed keep their modes. They are synced too: an earlier process may have created them and
/// crashed.
///
/// # Errors
/// A directory cannot be created, or the disk fails.
pub fn create_dir_all(directory: &Path) -> Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let directory = Path::new(".").join(directory).canonicalize()?;
    let device = directory.metadata()?.dev();
    for parent in directory.ancestors().skip(1) {
        if parent.metadata()?.dev() != device {
            break;
        }
        sync_dir(parent)?;
    }
    Ok(())
}

/// Syncs the entries of a directory. Does nothing if the directory may not be read, or its file system cannot sync directories.
///
/// # Errors
/// The directory does not exist, or the disk fails.
pub fn sync_dir(directory: &Path) -> Result<()> {
    use ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem, Unsupported};
    #[cfg(any(test, feature = "testing"))]
    SYNCED.with_borrow_mut(|synced| synced.push(directory.to_owned()));
    match File::open(Path::new(".").join(directory)).and_then(|opened| opened.sync_all()) {
        Err(error)
            if matches!(error.kind(), PermissionDenied | InvalidInput | Unsupported | ReadOnlyFilesystem) =>
        {
            Ok(())
        }
        result => result,
    }
}

#[cfg(any(test, feature = "testing"))]
thread_local! {
    /// The directories that this thread has synced.
    pub static SYNCED: std::cell::RefCell<Vec<std::path::PathBuf>> = const { std::cell::RefCell::new(Vec::new()) };
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::certificates::{self, CertificateSet};

    /// Runs `create` on a directory two levels below an existing one, and checks that all three are synced, the innermost last.
    fn assert_synced(create: impl FnOnce(&Path)) {
        let place = tempfile::tempdir().unwrap();
        let top = place.path().canonicalize().unwrap();
        let directory = top.join("a/b");
        create(&directory);
        let synced = SYNCED.take();
        assert!(synced.contains(&top) && synced.contains(&top.join("a")), "{synced:?}");
        assert_eq!(synced.last(), Some(&directory));
    }

    #[test]
    fn new_certificates_sync_their_directory_and_the_new_parents() {
        let valid_for = Duration::from_secs(60);
        let set = CertificateSet { domain: "test", cluster: 0, nodes: &[], hosts: &[], valid_for };
        assert_synced(|directory| assert!(certificates::write(directory, &set).is_ok()));
    }
}
