//! One partition: a file of lines, `epoch EPOCH PROCESS` for each new leader and `push MESSAGE` for each message.
//!
//! The file is the fence. A process locks it, reads what others have added, and appends only if the last `epoch` line is its own.

use std::fs::File;
use std::io::{Error, Read as _, Result, Seek as _, SeekFrom, Write as _};
use std::path::PathBuf;

use datanode::Epoch;

/// An epoch, and the process that has opened the log under it.
pub type Owner = (Epoch, u64);

/// What this process has read of the file.
#[derive(Default)]
pub struct Log {
    path: PathBuf,
    bytes: u64,
    pub owner: Owner,
    pub messages: Vec<String>,
}

impl Log {
    pub fn at(path: PathBuf) -> Log {
        Log { path, ..Log::default() }
    }

    /// Reads to the end. Nobody else can append until the returned file is dropped.
    pub fn catch_up(&mut self) -> Result<File> {
        let mut file = File::options().read(true).append(true).create(true).open(&self.path)?;
        file.lock()?;
        file.seek(SeekFrom::Start(self.bytes))?;
        let mut rest = Vec::new();
        file.read_to_end(&mut rest)?;
        // A line without its end was torn by a crash, and never acknowledged.
        for line in rest.split_inclusive(|byte| *byte == b'\n').filter_map(|line| line.strip_suffix(b"\n")) {
            self.apply(line).ok_or_else(|| {
                Error::other(format!("{} is damaged at byte {}", self.path.display(), self.bytes))
            })?;
            self.bytes += line.len() as u64 + 1;
        }
        Ok(file)
    }

    fn apply(&mut self, line: &[u8]) -> Option<()> {
        match str::from_utf8(line).ok()?.split_once(' ')? {
            ("push", message) => self.messages.push(message.to_owned()),
            ("epoch", owner) => {
                let (epoch, process) = owner.split_once(' ')?;
                self.owner = (Epoch(epoch.parse().ok()?), process.parse().ok()?);
            }
            _ => return None,
        }
        Some(())
    }

    /// Becomes the owner, unless another process has this epoch or a higher one.
    pub fn lead(&mut self, owner @ (epoch, process): Owner) -> Result<bool> {
        let file = self.catch_up()?;
        if epoch <= self.owner.0 && owner != self.owner {
            return Ok(false);
        }
        self.append(file, &format!("epoch {epoch} {process}"))?;
        // The file may be new.
        File::open(self.path.with_file_name("."))?.sync_all().map(|()| true)
    }

    /// Appends a message durably, and returns its offset. `None`: there is another owner, and nothing was written.
    pub fn push(&mut self, owner: Owner, message: &str) -> Result<Option<usize>> {
        let file = self.catch_up()?;
        let offset = self.messages.len();
        (owner == self.owner)
            .then(|| self.append(file, &format!("push {message}")).map(|()| offset))
            .transpose()
    }

    fn append(&mut self, mut file: File, line: &str) -> Result<()> {
        file.set_len(self.bytes)?;
        file.write_all(format!("{line}\n").as_bytes())?;
        file.sync_all()?;
        drop(file);
        self.catch_up().map(drop)
    }
}
