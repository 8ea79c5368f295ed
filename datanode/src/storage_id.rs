//! [`StorageId`]: a random id that is stored in the directory that it identifies.
//!
//! A path cannot serve as an id, because two containers can have different disks at the same path. The id is
//! kept in the file `storage`, in one of three forms:
//!
//! | content | written by | meaning |
//! | --- | --- | --- |
//! | 32 hexadecimal digits, then `INODE-BIRTH` | the first process | the id, and the file that it was written to. A copy of the file gets another id |
//! | 32 hexadecimal digits | an operator | the id, even if the file is a copy |
//! | `name TEXT` | an operator | an id that the storage had before it used this file |

use std::fs::{File, Metadata};
use std::io::{Error, ErrorKind, Read as _, Result, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::UNIX_EPOCH;

use rustix::fs::{Mode, OFlags};

use crate::directory::{boot_id, create_durably, is_local};
use crate::private_fs;
use crate::region_server::Storage;

/// Name of the file that holds the id.
const FILE: &str = "storage";

/// Largest valid file: `name `, an id of 256 bytes, and generous white space.
const MAX_FILE_BYTES: u64 = 1_024;

/// The identity of a directory that holds regions.
///
/// ```
/// # let directory = tempfile::tempdir()?;
/// let id = datanode::StorageId::open(directory.path())?;
/// assert_eq!(datanode::StorageId::open(directory.path())?, id);
/// // Return this from `RegionServer::storage`.
/// let storage = datanode::Storage { id: id.id, fences: id.is_local };
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct StorageId {
    /// The value for [`Storage::id`]. It is the same for all processes that use the directory, wherever they mount it.
    pub id: String,
    /// The boot id and device of a local file system; `None` for any other. A disk snapshot has the id of its original but another
    /// instance. The instance changes with each reboot.
    pub instance: Option<String>,
    /// Whether the directory is on a local file system, where all processes see a new file at once.
    pub is_local: bool,
    /// The id of the original, if this directory is a file-by-file copy. A copy lacks later writes, so it has an id of its own.
    pub copy_of: Option<String>,
}

impl StorageId {
    /// Returns the id stored in `directory`. The first call durably creates the directory and a random id.
    ///
    /// Processes that race get the same id, and none waits for another. This call does blocking file I/O.
    ///
    /// # Errors
    /// Fails if the directory cannot be used, or with [`ErrorKind::InvalidData`] if the id file is damaged. A
    /// damaged file is never replaced.
    pub fn open(directory: impl AsRef<Path>) -> Result<StorageId> {
        let directory = directory.as_ref();
        if StorageId::read(directory)?.is_none() {
            create(directory).map_err(|error| with_path(directory, &error))?;
        }
        // The process that created the file may have died before this sync.
        File::open(directory)
            .and_then(|opened| opened.sync_all())
            .map_err(|error| with_path(directory, &error))?;
        let deleted = || Error::new(ErrorKind::NotFound, "the file was deleted while it was being created");
        StorageId::read(directory)?.ok_or_else(|| with_path(&directory.join(FILE), &deleted()))
    }

    /// Returns the id that is kept in `directory`, or `None` if there is none. Creates nothing.
    ///
    /// # Errors
    /// The file cannot be read, or is damaged ([`ErrorKind::InvalidData`]).
    pub fn read(directory: impl AsRef<Path>) -> Result<Option<StorageId>> {
        let path = directory.as_ref().join(FILE);
        let (bytes, metadata) = match read_file(&path) {
            Ok(found) => found,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(with_path(&path, &error)),
        };
        let is_local = is_local(directory.as_ref());
        let (id, copy_of) = match parse(&bytes).ok_or_else(|| damaged_file_error(&path))? {
            IdFileContent::Name(name) => (name, None),
            // Inode numbers are stable on local file systems only.
            IdFileContent::Random(id, Some(written))
                if is_local && !written.matches(FileId::from_metadata(&metadata)) =>
            {
                // Derived without a write, so that all processes on the copy agree.
                let FileId { inode, birth } = FileId::from_metadata(&metadata);
                let own = id ^ (u128::from(inode) << 64) ^ u128::from(birth);
                (format!("{own:032x}"), Some(format!("{id:032x}")))
            }
            IdFileContent::Random(id, _) => (format!("{id:032x}"), None),
        };
        let instance = boot_id().filter(|_| is_local).map(|boot| format!("{boot}/{}", metadata.dev()));
        Ok(Some(StorageId { id, instance, is_local, copy_of }))
    }
}

/// The content of a valid file.
enum IdFileContent {
    Random(u128, Option<FileId>),
    Name(String),
}

/// The properties that distinguish a file from its copies.
#[derive(Clone, Copy)]
struct FileId {
    inode: u64,
    /// Creation time in nanoseconds since 1970; 0 if the file system does not record it.
    birth: u64,
}

impl FileId {
    fn from_metadata(metadata: &Metadata) -> FileId {
        let birth = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        let birth = birth.and_then(|time| u64::try_from(time.as_nanos()).ok()).unwrap_or(0);
        FileId { inode: metadata.ino(), birth }
    }

    fn matches(self, other: FileId) -> bool {
        self.inode == other.inode && (self.birth == other.birth || self.birth == 0 || other.birth == 0)
    }
}

fn read_file(path: &Path) -> Result<(Vec<u8>, Metadata)> {
    // Without NONBLOCK, opening a named pipe would wait for a writer.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let (mut bytes, metadata) = (Vec::new(), file.metadata()?);
    if !metadata.is_file() {
        return Err(Error::new(ErrorKind::InvalidData, "the storage id must be in a regular file"));
    }
    file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    Ok((bytes, metadata))
}

fn parse(bytes: &[u8]) -> Option<IdFileContent> {
    let (text, ..) = encoding_rs::UTF_8.decode(bytes);
    let text = (bytes.len() as u64 <= MAX_FILE_BYTES).then(|| text.trim())?;
    if let Some(name) = text.strip_prefix("name ") {
        let storage = Storage { id: name.trim().to_owned(), fences: false };
        return storage.id_violation().is_none().then_some(IdFileContent::Name(storage.id));
    }
    let mut words = text.split_whitespace();
    let digits = words.next().filter(|id| id.len() == 32 && id.bytes().all(|it| it.is_ascii_hexdigit()))?;
    let written = match words.next() {
        Some(word) => {
            let (inode, birth) = word.split_once('-')?;
            Some(FileId { inode: inode.parse().ok()?, birth: birth.parse().ok()? })
        }
        None => None,
    };
    let id = u128::from_str_radix(digits, 16).ok()?;
    words.next().is_none().then_some(IdFileContent::Random(id, written))
}

/// Creates the file, unless another process does so first. No reader sees a partial file.
fn create(directory: &Path) -> Result<()> {
    create_durably(directory)?;
    private_fs::publish(directory.join(FILE), |file| {
        let FileId { inode, birth } = FileId::from_metadata(&file.metadata()?);
        file.write_all(format!("{:032x}\n{inode}-{birth}\n", rand::random::<u128>()).as_bytes())
    })
}

fn damaged_file_error(path: &Path) -> Error {
    let path = path.display();
    let message = format!(
        "{path} does not hold a storage id (32 hexadecimal digits, or `name ID`). If it belongs to another program, \
         use another directory. Otherwise write the id into it again, which `metactl node list -o json` shows"
    );
    Error::new(ErrorKind::InvalidData, message)
}

fn with_path(path: &Path, error: &Error) -> Error {
    Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn racing_processes_get_the_same_storage_id() {
        for _ in 0..10 {
            let place = tempfile::tempdir().unwrap();
            let shared = place.path().join("new/shared");
            let ids: Vec<StorageId> = std::thread::scope(|scope| {
                let threads: Vec<_> = (0..8).map(|_| scope.spawn(|| StorageId::open(&shared))).collect();
                threads.into_iter().map(|thread| thread.join().unwrap().unwrap()).collect()
            });
            assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
            assert_eq!(std::fs::read_dir(&shared).unwrap().count(), 1, "no draft is left behind");
        }
    }

    #[test]
    fn the_storage_id_follows_the_data_and_not_the_path() {
        let place = tempfile::tempdir().unwrap();
        let [path, moved] = ["a", "b"].map(|name| place.path().join(name));
        assert_eq!(StorageId::read(&path).unwrap(), None);
        let first = StorageId::open(&path).unwrap();
        std::fs::rename(&path, &moved).unwrap();
        assert_eq!(StorageId::open(&moved).unwrap(), first);
        let second = StorageId::open(&path).unwrap();
        assert_ne!(second.id, first.id);
        assert_eq!(second.instance, first.instance, "both are on one file system");
        assert_eq!(first.instance.is_some(), is_local(&moved));
    }

    #[test]
    fn a_copied_directory_has_its_own_id_until_an_operator_overrides_it() {
        let place = tempfile::tempdir().unwrap();
        let [original, copy] = ["a", "b"].map(|name| place.path().join(name));
        let made = StorageId::open(&original).unwrap();
        std::fs::create_dir(&copy).unwrap();
        std::fs::copy(original.join(FILE), copy.join(FILE)).unwrap();
        let found = StorageId::open(&copy).unwrap();
        assert_eq!(StorageId::open(&copy).unwrap(), found);
        assert_eq!((found.id != made.id, found.copy_of), (true, Some(made.id.clone())));
        std::fs::write(copy.join(FILE), format!("\u{feff}{}\r\n", made.id)).unwrap();
        assert_eq!(StorageId::open(&copy).unwrap(), made);
        std::fs::write(copy.join(FILE), "name /mnt/my pairs\n").unwrap();
        assert_eq!(StorageId::open(&copy).unwrap().id, "/mnt/my pairs");
    }

    #[test]
    fn a_damaged_storage_id_is_reported_and_kept() {
        let place = tempfile::tempdir().unwrap();
        let (path, id) = (place.path().join(FILE), "0123456789abcdef".repeat(2));
        let texts = [
            String::new(),
            id[..31].to_owned(),
            format!("+{}", &id[..31]),
            format!("{id}\n12"),
            format!("{id}\n1-2\nmore"),
            format!("{id}{}", " ".repeat(2_000)),
            "name \n".to_owned(),
            "name a\nb".to_owned(),
        ];
        for bytes in texts.map(String::into_bytes).into_iter().chain([vec![0xff; 32]]) {
            std::fs::write(&path, &bytes).unwrap();
            let error = StorageId::open(place.path()).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidData, "{bytes:?}");
            assert!(error.to_string().starts_with(&format!("{} does not hold", path.display())), "{error}");
            assert_eq!(std::fs::read(&path).unwrap(), bytes);
        }
        std::fs::remove_file(&path).unwrap();
        rustix::fs::mkfifoat(rustix::fs::CWD, &path, Mode::RUSR).unwrap();
        assert!(StorageId::open(place.path()).unwrap_err().to_string().contains("regular file"));
    }
}
