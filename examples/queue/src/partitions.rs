//! The partitions of one process, as regions. A leader keeps its log in memory, so a successor reads ahead while the leader still writes.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use datanode::prelude::*;

use crate::log::Log;

pub struct Partitions {
    directory: PathBuf,
    /// Two processes of one node are two owners.
    process: u64,
    logs: Mutex<HashMap<RegionId, Arc<Mutex<Log>>>>,
}

impl Partitions {
    /// Over a directory that all nodes share.
    pub fn new(directory: &Path) -> io::Result<Arc<Partitions>> {
        std::fs::create_dir_all(directory)?;
        let process = datanode::new_incarnation().nonce;
        Ok(Arc::new(Partitions { directory: directory.canonicalize()?, process, logs: Mutex::default() }))
    }

    /// Appends a message of one line, and returns its offset.
    pub async fn push(&self, guard: WriteGuard, message: String) -> Result<usize, Status> {
        let owner = (guard.epoch(), self.process);
        let pushed = self.with(guard.region(), move |log| log.push(owner, &message)).await;
        let offset = pushed.map_err(|error| Status::unknown(error.to_string()))?;
        let offset = offset.ok_or_else(|| Status::failed_precondition("the partition has a newer leader"))?;
        guard.check().map_err(NotWritable::outcome_unknown)?;
        Ok(offset)
    }

    /// The message at an offset, from memory. "There is none yet" is true only if no other process leads: the guard confirms that.
    pub async fn read(
        &self,
        keeper: &RegionAliveKeeper,
        region: RegionId,
        offset: usize,
    ) -> Result<Option<String>, Status> {
        let guard = keeper.read_guard(region).map_err(NotWritable::refusal)?;
        let log = self.logs.lock().unwrap().get(&region).cloned();
        let log = log.ok_or_else(|| NotWritable::NotOpen(region).refusal())?;
        let message = blocking(log, move |log| Ok(log.messages.get(offset).cloned())).await?;
        guard.confirm().await?;
        Ok(message)
    }

    async fn with<T: Send + 'static>(
        &self,
        region: RegionId,
        work: impl FnOnce(&mut Log) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let open = self.logs.lock().unwrap().get(&region).cloned();
        blocking(open.unwrap_or_else(|| self.unread(region)), work).await
    }

    fn unread(&self, region: RegionId) -> Arc<Mutex<Log>> {
        Arc::new(Mutex::new(Log::at(self.directory.join(format!("{region}.log")))))
    }
}

/// A slow disk must not hold up the threads that send heartbeats.
async fn blocking<T: Send + 'static>(
    log: Arc<Mutex<Log>>,
    work: impl FnOnce(&mut Log) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(move || work(&mut log.lock().unwrap())).await?
}

#[async_trait]
impl RegionServer for Partitions {
    async fn open(&self, region: RegionId, options: OpenOptions) -> Result<(), RegionError> {
        self.logs.lock().unwrap().entry(region).or_insert_with(|| self.unread(region));
        let owner = (options.epoch, self.process);
        match options.kind {
            OpenAs::Candidate => self.read_up_to(region, None).await.map(drop),
            OpenAs::Leader if self.with(region, move |log| log.lead(owner)).await? => Ok(()),
            OpenAs::Leader => Err(RegionError::fenced(self.newest_epoch(region).await?)),
        }
    }

    async fn end_writes(&self, region: RegionId, _: Epoch) -> Result<Option<Position>, RegionError> {
        self.read_up_to(region, None).await
    }

    async fn read_up_to(
        &self,
        region: RegionId,
        _: Option<Position>,
    ) -> Result<Option<Position>, RegionError> {
        let count = self.with(region, |log| log.catch_up().map(|_| log.messages.len())).await?;
        Ok(Position::new(count as u64))
    }

    async fn newest_epoch(&self, region: RegionId) -> Result<Epoch, RegionError> {
        Ok(self.with(region, |log| log.catch_up().map(|_| log.owner.0)).await?)
    }

    async fn close(&self, region: RegionId) -> Result<(), RegionError> {
        self.logs.lock().unwrap().remove(&region);
        Ok(())
    }

    async fn set_role(&self, _: RegionId, _: Epoch, _: RegionRole) {}

    async fn flush(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(()) // Every message is on the disk before it is acknowledged.
    }

    fn stats(&self) -> Vec<RegionStat> {
        Vec::new()
    }

    fn storage(&self) -> Option<Storage> {
        Some(Storage { id: self.directory.display().to_string(), fences: true })
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::time::Duration;

    use datanode::testing::TestMetasrv;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn order_survives_a_move_and_a_failover() -> Result<(), Box<dyn std::error::Error>> {
        let (metasrv, directory) = (TestMetasrv::start(), tempfile::tempdir()?);
        let (a, b) = (Partitions::new(directory.path())?, Partitions::new(directory.path())?);
        let (node_a, node_b) = (metasrv.datanode(1, a.clone()).await?, metasrv.datanode(2, b.clone()).await?);
        let region = metasrv.create_regions(1).await?[0];
        assert_eq!(a.push(node_a.keeper().write_guard(region)?, "one".into()).await?, 0);

        metasrv.lose_replies(2, 2);
        metasrv.move_region(region, 2).await?;
        assert_eq!(b.push(node_b.keeper().write_guard(region)?, "two".into()).await?, 1);

        // A thread takes its guard and is paused, and a write is torn. The lease ends, and the region moves back.
        let late = node_b.keeper().write_guard(region)?;
        std::fs::File::options().append(true).open(directory.path().join("1.log"))?.write_all(b"push to")?;
        metasrv.disconnect(2);
        metasrv.advance(Duration::from_secs(7)).await;
        assert_eq!(a.push(node_a.keeper().write_guard(region)?, "three".into()).await?, 2);
        assert!(b.read(node_b.keeper(), region, 2).await.is_err(), "its memory is out of date");
        assert_eq!(b.push(late, "late".into()).await.unwrap_err().code(), Code::FailedPrecondition);
        for (offset, wanted) in [Some("one"), Some("two"), Some("three"), None].into_iter().enumerate() {
            assert_eq!(a.read(node_a.keeper(), region, offset).await?.as_deref(), wanted);
        }
        Ok(())
    }
}
