//! Creates files and directories that other users cannot read, whatever the umask.
//!
//! A new file has mode 0600, and a new directory 0700. The exception is a directory that is setgid and writable by
//! its group, as Kubernetes leaves a volume with `fsGroup`. It is shared on purpose, so the group keeps its access to
//! everything below it. Nothing here changes the mode of an existing file or directory, or the process's umask.
//!
//! ```
//! # let directory = tempfile::tempdir()?;
//! use std::io::Write as _;
//!
//! let region = directory.path().join("regions/1");
//! datanode::private_fs::create_dir_all(&region)?;
//! datanode::private_fs::create_new(region.join("log"))?.write_all(b"ada=1815\n")?;
//! # Ok::<(), std::io::Error>(())
//! ```

use std::fs::{DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io::{ErrorKind, Result};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

const OWNER: u32 = 0o700;
const GROUP: u32 = 0o070;
const GROUP_WRITE: u32 = 0o020;
const READ_WRITE: u32 = 0o666;
const SETGID: u32 = 0o2000;

/// Creates a directory, unless it exists. Returns whether this call created it.
///
/// # Errors
/// The parent is missing or not writable, or `path` is another kind of file.
pub fn create_dir(path: impl AsRef<Path>) -> Result<bool> {
    let path = path.as_ref();
    let mode = mode_for(path);
    match DirBuilder::new().mode(mode).create(path) {
        Err(_) if path.is_dir() => return Ok(false),
        created => created?,
    }
    if let Ok(directory) = File::open(path) {
        undo_umask(&directory, mode);
    }
    Ok(true)
}

/// Creates a directory and its missing parents.
///
/// # Errors
/// One of the directories cannot be created.
pub fn create_dir_all(path: impl AsRef<Path>) -> Result<()> {
    let is_missing = |path: &&Path| !path.as_os_str().is_empty() && !path.is_dir();
    // `components` drops a trailing `/.`, which `mkdir` would refuse.
    let path: PathBuf = path.as_ref().components().collect();
    let missing: Vec<&Path> = path.ancestors().take_while(is_missing).collect();
    missing.into_iter().rev().try_for_each(|directory| create_dir(directory).map(drop))
}

/// Creates a file, and opens it for reading and appending.
///
/// # Errors
/// Fails with [`ErrorKind::AlreadyExists`] if the name is taken, even by a dangling link.
pub fn create_new(path: impl AsRef<Path>) -> Result<File> {
    let mode = mode_for(path.as_ref()) & READ_WRITE;
    let file = OpenOptions::new().read(true).append(true).create_new(true).mode(mode).open(path)?;
    undo_umask(&file, mode);
    Ok(file)
}

/// Opens a file for reading and appending, and creates it if it is missing.
///
/// # Errors
/// The file cannot be opened or created.
pub fn open_append(path: impl AsRef<Path>) -> Result<File> {
    let open = || OpenOptions::new().read(true).append(true).open(&path);
    match open() {
        Err(error) if error.kind() == ErrorKind::NotFound => match create_new(&path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => open(),
            created => created,
        },
        opened => opened,
    }
}

/// Creates a file with the content that `write` gives it, unless the name is taken. No reader sees a partial file, and
/// of several processes only one succeeds. The content is durable, but the caller has to sync the directory.
///
/// # Errors
/// The file cannot be written or linked. An existing file is no error, and stays unchanged.
pub fn publish(path: impl AsRef<Path>, write: impl FnOnce(&mut File) -> Result<()>) -> Result<()> {
    // Unlike a rename, a link fails if the name is taken.
    with_draft(path.as_ref(), write, |draft| match std::fs::hard_link(draft, &path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        linked => linked,
    })
}

/// Writes and syncs a new file beside `path`, and passes its temporary name to `finish`.
pub(crate) fn with_draft(
    path: &Path,
    write: impl FnOnce(&mut File) -> Result<()>,
    finish: impl FnOnce(&Path) -> Result<()>,
) -> Result<()> {
    let draft = path.with_added_extension(format!("{:016x}.new", rand::random::<u64>()));
    let mut file = create_new(&draft)?;
    let finished = write(&mut file).and_then(|()| file.sync_all()).and_then(|()| finish(&draft));
    // A draft that is left behind is never read.
    let _ = std::fs::remove_file(&draft);
    finished
}

/// Returns the mode for a new directory at `path`.
fn mode_for(path: &Path) -> u32 {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let setgid = |directory: &Path| directory.metadata().ok().filter(|found| found.mode() & SETGID != 0);
    let Some(own) = setgid(parent) else { return OWNER };
    let is_writable = |found: &Metadata| found.mode() & GROUP_WRITE != 0;
    // A directory that was created below a shared one with the umask 022 is setgid, but its group can only read it.
    let is_below_shared = || {
        let parent = parent.canonicalize().unwrap_or_default();
        let same_group = |directory| setgid(directory).filter(|found| found.gid() == own.gid());
        parent.ancestors().map_while(same_group).any(|found| is_writable(&found))
    };
    if is_writable(&own) || is_below_shared() { OWNER | (own.mode() & GROUP) } else { OWNER }
}

/// Gives a new file the permissions of `mode` that the umask has removed.
fn undo_umask(file: &File, mode: u32) {
    if let Ok(found) = file.metadata()
        && found.mode() & mode != mode
    {
        // Some file systems have fixed modes. After a failure, the file is only more private.
        let _ = file.set_permissions(Permissions::from_mode(mode | (found.mode() & SETGID)));
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    fn mode(path: impl AsRef<Path>) -> u32 {
        path.as_ref().metadata().unwrap().mode() & 0o7777
    }

    fn set_mode(path: &Path, mode: u32) {
        std::fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }

    #[test]
    fn only_a_shared_directory_passes_access_on_to_its_group() {
        for (given, directory, file) in [
            (0o755, 0o700, 0o600),
            (0o777, 0o700, 0o600),
            (0o2755, 0o2700, 0o600),
            (0o2775, 0o2770, 0o660),
            (0o3777, 0o2770, 0o660),
        ] {
            let place = tempfile::tempdir().unwrap();
            set_mode(place.path(), given);
            let inner = place.path().join("a/b");
            create_dir_all(inner.join(".")).unwrap();
            assert!(!create_dir(place.path()).unwrap());
            create_new(inner.join("new")).unwrap();
            open_append(inner.join("appended")).unwrap();
            publish(inner.join("published"), |file| file.write_all(b"1")).unwrap();
            assert_eq!(
                [place.path(), &place.path().join("a"), &inner].map(mode),
                [given, directory, directory]
            );
            let files: Vec<u32> =
                inner.read_dir().unwrap().map(|entry| mode(entry.unwrap().path())).collect();
            assert_eq!(files, [file; 3], "{given:o}");
        }
    }

    #[test]
    fn the_group_still_reads_an_older_folder_of_a_shared_directory() {
        let place = tempfile::tempdir().unwrap();
        let older = place.path().join("1");
        std::fs::create_dir(&older).unwrap();
        set_mode(place.path(), 0o2775);
        set_mode(&older, 0o2755);
        create_new(older.join("log")).unwrap();
        assert_eq!(mode(older.join("log")), 0o640);
    }

    #[test]
    fn an_existing_file_keeps_its_content_and_mode() {
        let place = tempfile::tempdir().unwrap();
        let path = place.path().join("file");
        std::fs::write(&path, "theirs").unwrap();
        set_mode(&path, 0o644);
        publish(&path, |file| file.write_all(b"ours")).unwrap();
        open_append(&path).unwrap();
        assert_eq!(create_new(&path).unwrap_err().kind(), ErrorKind::AlreadyExists);
        assert!(create_dir_all(&path).is_err());
        assert_eq!((std::fs::read_to_string(&path).unwrap().as_str(), mode(&path)), ("theirs", 0o644));
        assert_eq!(place.path().read_dir().unwrap().count(), 1, "no draft is left behind");
    }
}
