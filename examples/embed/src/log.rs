//! A fenced log for each region, in a directory that all processes share. This is the "numbered files" recipe of `docs/build/fencing.md`.
//!
//! Entry N of a region is the file `regions/REGION/N`. Its first line names its writer, and the writer of the last entry owns the region.
//! To append, a process reads to the end, checks the owner, and links a finished file to the next number. The link fails if another
//! process took that number first, so the check and the write act as one step. Processes share no lock, and a paused one delays nobody.
//!
//! The log is never compacted, and each entry costs a file and two syncs.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use datanode::fencing::{Pauses, Point, Process};
use datanode::prelude::*;
use datanode::{OpenRequest, StorageId, private_fs};

/// How often an append may lose the race for the next number before it fails.
const MAX_ATTEMPTS: usize = 10_000;

/// The process number in an entry that only raises the epoch. Any process may still open the region under that epoch.
const NO_PROCESS: u64 = 0;

/// The contents of a region, rebuilt in memory from its log.
pub trait State: Default + Send + 'static {
    /// Applies one line that was written under `epoch`. Returns `None` if the line is malformed.
    fn apply(&mut self, epoch: Epoch, line: &str) -> Option<()>;
}

#[derive(Debug)]
pub enum Error {
    /// Another process owns the region under this epoch. Nothing was written.
    Fenced(Epoch),
    /// A write may or may not be stored.
    Io(io::Error),
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        Error::Io(error)
    }
}

impl From<Error> for RegionError {
    fn from(error: Error) -> RegionError {
        match error {
            Error::Fenced(newest) => RegionError::fenced(newest),
            Error::Io(error) => error.into(),
        }
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Status {
        match error {
            Error::Fenced(newest) => Status::failed_precondition(format!("the region is at epoch {newest}")),
            Error::Io(error) => Status::unknown(error.to_string()),
        }
    }
}

/// The logs of one process.
pub struct Logs<S> {
    pub directory: PathBuf,
    pub id: StorageId,
    process: Process,
    open: Mutex<HashMap<RegionId, Arc<tokio::sync::Mutex<Log<S>>>>>,
}

impl<S: State> Logs<S> {
    /// Prepares the shared directory. Two processes of one node are different owners, so each draws a random number.
    pub fn new(directory: &Path) -> io::Result<Logs<S>> {
        let number = datanode::new_incarnation().nonce.max(1);
        Logs::for_process(directory, Process { number, pauses: Pauses::default() })
    }

    /// The same for a process of the contract test, which holds requests at the points that this file reports to `pauses`.
    pub fn for_process(directory: &Path, process: Process) -> io::Result<Logs<S>> {
        let id = StorageId::open(directory)?;
        if let Some(original) = &id.copy_of {
            let file = directory.join("storage").display().to_string();
            eprintln!(
                "warning: this directory is a copy. If it replaces the original, write {original} into {file}"
            );
        }
        for folder in ["regions", "opened"] {
            private_fs::create_dir_all(directory.join(folder))?;
        }
        sync(directory)?;
        Ok(Logs { directory: directory.to_owned(), id, process, open: Mutex::default() })
    }

    /// Other machines may see a new file late, so only a local file system counts as fencing.
    pub fn storage(&self) -> Storage {
        Storage { id: self.id.id.clone(), fences: self.id.is_local }
    }

    /// Keeps the region's state in memory until `close`.
    pub fn keep(&self, region: RegionId) {
        self.open.lock().unwrap().entry(region).or_insert_with(|| self.unread(region));
    }

    pub fn close(&self, region: RegionId) {
        self.open.lock().unwrap().remove(&region);
    }

    /// Runs `work` on a blocking thread: a slow disk must not delay heartbeats. Calls for one open region run one at a time.
    pub async fn with<T: Send + 'static>(
        &self,
        region: RegionId,
        work: impl FnOnce(&mut Log<S>) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let open = self.open.lock().unwrap().get(&region).cloned();
        let mut log = open.unwrap_or_else(|| self.unread(region)).lock_owned().await;
        tokio::task::spawn_blocking(move || work(&mut log)).await.map_err(io::Error::from)?
    }

    fn unread(&self, region: RegionId) -> Arc<tokio::sync::Mutex<Log<S>>> {
        Arc::new(tokio::sync::Mutex::new(Log {
            folder: self.directory.join(format!("regions/{region}")),
            marker: self.directory.join(format!("opened/{region}")),
            process: self.process.clone(),
            entries: 0,
            owner: Owner::default(),
            state: S::default(),
        }))
    }
}

/// The first line of an entry.
#[derive(Clone, Copy, PartialEq, Default)]
struct Owner {
    epoch: Epoch,
    process: u64,
    installation: u64,
}

/// One region's log, as far as this process has read it. All methods block.
pub struct Log<S> {
    folder: PathBuf,
    /// A file that exists once the region has entries. Without it, a deleted folder would look like a new region.
    marker: PathBuf,
    process: Process,
    entries: u64,
    owner: Owner,
    pub state: S,
}

impl<S: State> Log<S> {
    /// Reads to the end of the log, and returns its newest epoch.
    pub fn catch_up(&mut self) -> Result<Epoch, Error> {
        loop {
            match fs::read(self.next_path()) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(self.owner.epoch),
                entry => self.apply(&entry?)?,
            }
        }
    }

    /// Makes this process the owner. On return, older writers are refused and `state` has all that they were acknowledged.
    pub fn lead(&mut self, request: &OpenRequest) -> Result<(), Error> {
        self.raise(request, request.epoch, self.process.number)
    }

    /// Refuses writers below `epoch`, and reads to the end. Call this on the source of a take-over.
    pub fn fence(&mut self, request: &OpenRequest, epoch: Epoch) -> Result<(), Error> {
        match self.raise(request, epoch, NO_PROCESS) {
            // Another process has raised the epoch, and may not have synced its entry yet.
            Err(Error::Fenced(_)) => Ok(sync(&self.folder)?),
            raised => raised,
        }
    }

    /// Appends these lines durably, all or none, if this process owns the region under `epoch`.
    pub fn write(&mut self, epoch: Epoch, lines: &[String]) -> Result<(), Error> {
        self.process.pauses.reach_blocking(Point::BeforeSend);
        let writer = Owner { epoch, process: self.process.number, ..self.owner };
        self.append(writer, lines, Point::BeforeLand, |owner| match owner == writer {
            true => Ok(()),
            false => Err(Error::Fenced(owner.epoch)),
        })?;
        self.process.pauses.reach_blocking(Point::BeforeConfirm);
        Ok(())
    }

    fn raise(&mut self, request: &OpenRequest, epoch: Epoch, process: u64) -> Result<(), Error> {
        private_fs::create_dir_all(&self.folder)?;
        sync(&self.folder.join(".."))?;
        self.check_complete(request.loss_accepted)?;
        // An installation of 0 means "unknown".
        let installation =
            if request.installation == 0 { self.owner.installation } else { request.installation };
        self.append(Owner { epoch, process, installation }, &[], Point::BeforeRaise, |owner| {
            if ![0, installation].contains(&owner.installation) {
                let why = "the region belongs to another metasrv installation. Use another directory";
                return Err(io::Error::other(why).into());
            }
            let is_free = owner.epoch == epoch && [NO_PROCESS, process].contains(&owner.process);
            if owner.epoch < epoch || is_free { Ok(()) } else { Err(Error::Fenced(owner.epoch)) }
        })?;
        self.process.pauses.reach_blocking(Point::AfterRaise);
        private_fs::open_append(&self.marker)?;
        Ok(sync(&self.marker.with_file_name("."))?)
    }

    /// Fails if entries were deleted. Otherwise the region would silently continue without them.
    fn check_complete(&mut self, loss_accepted: bool) -> Result<(), Error> {
        let was_opened = self.marker.try_exists()? && !loss_accepted;
        let known = self.entries.max(u64::from(was_opened));
        let numbers = numbers_in(&self.folder)?;
        self.catch_up()?;
        if numbers.len() as u64 >= known && numbers.last().is_none_or(|last| *last <= self.entries) {
            return Ok(());
        }
        let folder = self.folder.display();
        let why = format!(
            "log entries are missing from {folder}. Restore them, or move the folder away and give up the data \
             (docs/runbook.md#give-up-data)"
        );
        Err(io::Error::other(why).into())
    }

    /// Appends an entry if `check` accepts the owner of the entry before it.
    fn append(
        &mut self,
        writer: Owner,
        lines: &[String],
        point: Point,
        check: impl Fn(Owner) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut entry = format!("{} {} {}\n", writer.epoch, writer.process, writer.installation);
        entry.extend(lines.iter().flat_map(|line| [line, "\n"]));
        // The draft is synced once, before the race. A retry is then faster than a write, so a busy writer cannot starve an open.
        let draft = Draft::new(&self.folder, &entry)?;
        for _ in 0..MAX_ATTEMPTS {
            self.catch_up()?;
            check(self.owner)?;
            self.process.pauses.reach_blocking(point);
            match fs::hard_link(&draft.0, self.next_path()) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => continue,
                linked => linked?,
            }
            sync(&self.folder)?;
            return Ok(self.apply(entry.as_bytes())?);
        }
        Err(io::Error::other("could not append, because other processes keep appending first").into())
    }

    fn apply(&mut self, entry: &[u8]) -> io::Result<()> {
        let mut apply = || {
            let mut lines = str::from_utf8(entry).ok()?.strip_suffix('\n')?.split('\n');
            let mut header = lines.next()?.split(' ').map(|number| number.parse().ok());
            let (epoch, process, installation) = (Epoch(header.next()??), header.next()??, header.next()??);
            lines.try_for_each(|line| self.state.apply(epoch, line))?;
            Some(Owner { epoch, process, installation })
        };
        let owner = apply();
        let damaged = || {
            io::Error::other(format!("{} is damaged. Restore it from a backup", self.next_path().display()))
        };
        self.owner = owner.ok_or_else(damaged)?;
        self.entries += 1;
        Ok(())
    }

    fn next_path(&self) -> PathBuf {
        self.folder.join((self.entries + 1).to_string())
    }
}

/// A complete, durable entry that has no number yet. Dropping it removes its temporary name.
struct Draft(PathBuf);

impl Draft {
    fn new(folder: &Path, entry: &str) -> io::Result<Draft> {
        let path = folder.join(format!("draft-{}", datanode::new_incarnation().nonce));
        let mut file = private_fs::create_new(&path)?;
        let draft = Draft(path);
        file.write_all(entry.as_bytes())?;
        file.sync_all().map(|()| draft)
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        // A draft that is left behind is never read.
        let _ = fs::remove_file(&self.0);
    }
}

/// Returns the names in a folder that are numbers, in ascending order.
pub fn numbers_in(folder: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for file in fs::read_dir(folder)? {
        numbers.extend(file?.file_name().to_str().and_then(|name| name.parse::<u64>().ok()));
    }
    numbers.sort_unstable();
    Ok(numbers)
}

fn sync(folder: &Path) -> io::Result<()> {
    File::open(folder)?.sync_all()
}
