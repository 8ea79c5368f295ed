//! The writes of one region that wait for a group commit.

use std::collections::VecDeque;

use bytes::Bytes;
use datanode::{Epoch, NotWritable, WriteGuard};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;

use crate::error::Error;

/// The limit of one write. A batch ends when it reaches this size, so a log object has less than twice as much.
pub(crate) const MAX_WRITE_BYTES: usize = 4 << 20;

/// The memory that one change takes besides its key and value.
const CHANGE_OVERHEAD: usize = 128;

/// A put or a delete.
#[derive(Clone, Debug)]
pub struct Change {
    pub(crate) key: Bytes,
    pub(crate) value: Option<Bytes>,
}

impl Change {
    /// Sets the value of a key.
    pub fn put(key: &[u8], value: impl Into<Bytes>) -> Change {
        Change { key: Bytes::copy_from_slice(key), value: Some(value.into()) }
    }

    /// Removes a key. Removing a missing key succeeds.
    pub fn delete(key: &[u8]) -> Change {
        Change { key: Bytes::copy_from_slice(key), value: None }
    }

    pub(crate) fn bytes(&self) -> usize {
        CHANGE_OVERHEAD + self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// The writes of one region that wait for a commit.
#[derive(Default)]
pub(crate) struct Queue {
    pub writes: VecDeque<Write>,
    pub bytes: usize,
    pub next_number: u64,
    pub has_task: bool,
    /// When the next commit would be due if all earlier ones had kept the commit interval.
    pub due: Option<Instant>,
    /// When the last read of the record began, and whether it is still running.
    pub watch: Option<(Instant, bool)>,
}

pub(crate) struct Write {
    pub number: u64,
    pub epoch: Epoch,
    /// The write guard, which is held until the commit has ended, even if the caller has gone.
    pub guard: Option<WriteGuard>,
    pub changes: Vec<Change>,
    pub deadline: Instant,
    pub room: OwnedSemaphorePermit,
    pub reply: oneshot::Sender<Result<(), Error>>,
}

impl Queue {
    pub fn remove(&mut self, index: usize) -> Option<Write> {
        let write = self.writes.remove(index)?;
        self.bytes -= write.room.num_permits();
        Some(write)
    }

    /// Drops writes whose time limit has passed. Their callers get the error that `refusal` returns.
    pub fn expire(&mut self, refusal: impl Fn() -> Error) {
        while self.writes.front().is_some_and(|write| write.deadline <= Instant::now()) {
            self.remove(0).into_iter().for_each(|write| write.answer(Err(refusal())));
        }
    }

    pub fn take_batch(&mut self) -> Vec<Write> {
        let (mut batch, before) = (Vec::new(), self.bytes);
        while before - self.bytes < MAX_WRITE_BYTES
            && let Some(write) = self.remove(0)
        {
            batch.push(write);
        }
        batch
    }
}

impl Write {
    pub fn answer(self, result: Result<(), Error>) {
        // The caller may have gone.
        let _ = self.reply.send(result);
    }

    pub fn check_guard(&self) -> Result<(), NotWritable> {
        self.guard.as_ref().map_or(Ok(()), WriteGuard::check)
    }
}
