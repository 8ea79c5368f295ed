//! The partitions of one process, as regions. A writer keeps its messages in memory, so a successor reads ahead while the writer still writes.

use std::io;
use std::path::Path;
use std::sync::Arc;

use datanode::prelude::*;
use datanode::{Abilities, OpenRequest};
use embed::log::{Error, Logs, State};

/// The messages of one partition. Each line of its log is one message.
#[derive(Default)]
pub struct Messages(pub Vec<String>);

impl State for Messages {
    fn apply(&mut self, _: Epoch, line: &str) -> Option<()> {
        self.0.push(line.to_owned());
        Some(())
    }
}

pub struct Partitions(pub Logs<Messages>);

impl Partitions {
    /// Uses a directory that all nodes share. This call blocks.
    pub fn new(directory: &Path) -> io::Result<Arc<Partitions>> {
        let is_old_log = |name: &str| name.strip_suffix(".log").is_some_and(|id| id.parse::<u64>().is_ok());
        let mut files = std::fs::read_dir(directory).into_iter().flatten().flatten();
        if files.any(|file| file.file_name().to_str().is_some_and(is_old_log)) {
            let why = "contains data from an earlier version of this example. Use an empty directory";
            return Err(io::Error::other(format!("{} {why}", directory.display())));
        }
        Ok(Arc::new(Partitions(Logs::new(directory)?)))
    }

    /// Appends a message of one line, and returns its offset.
    pub async fn push(&self, guard: WriteGuard, message: String) -> Result<usize, Status> {
        let length = self.append(guard.region(), guard.epoch(), vec![message]).await?;
        guard.check().map_err(NotWritable::outcome_unknown)?;
        Ok(length - 1)
    }

    /// Appends messages durably, unless a newer epoch has opened the partition. Returns the partition's new length.
    pub async fn append(
        &self,
        region: RegionId,
        epoch: Epoch,
        messages: Vec<String>,
    ) -> Result<usize, Error> {
        self.0.with(region, move |log| log.write(epoch, &messages).map(|()| log.state.0.len())).await
    }

    /// Returns the message at an offset. "There is none yet" is true only if no other process writes: the guard confirms that.
    pub async fn read(
        &self,
        keeper: &RegionAliveKeeper,
        region: RegionId,
        offset: usize,
    ) -> Result<Option<String>, Status> {
        let guard = keeper.read_guard(region).map_err(NotWritable::refusal)?;
        let read = self.0.with(region, move |log| log.catch_up().map(|_| log.state.0.get(offset).cloned()));
        let message = read.await?;
        guard.confirm().await?;
        Ok(message)
    }
}

#[async_trait]
impl RegionServer for Partitions {
    async fn open_for_writing(&self, request: &OpenRequest) -> Result<(), RegionError> {
        let owned = request.clone();
        self.0.keep(request.region);
        Ok(self.0.with(request.region, move |log| log.lead(&owned)).await?)
    }

    /// Called for the candidate of a migration only, because `open_for_writing` is overridden.
    async fn open(&self, region: RegionId, _: OpenOptions) -> Result<(), RegionError> {
        self.0.keep(region);
        self.read_up_to(region, None).await.map(drop)
    }

    async fn end_writes(&self, region: RegionId, _: Epoch) -> Result<Option<Position>, RegionError> {
        self.read_up_to(region, None).await
    }

    async fn read_up_to(
        &self,
        region: RegionId,
        _: Option<Position>,
    ) -> Result<Option<Position>, RegionError> {
        Ok(self.0.with(region, |log| log.catch_up().map(|_| Position::new(log.state.0.len() as u64))).await?)
    }

    async fn newest_epoch(&self, region: RegionId) -> Result<Epoch, RegionError> {
        Ok(self.0.with(region, |log| log.catch_up()).await?)
    }

    async fn close(&self, region: RegionId) -> Result<(), RegionError> {
        self.0.close(region);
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
        Some(self.0.storage())
    }

    fn writes_until_refused(&self) -> bool {
        self.0.storage().fences // The log checks each push, and a `ReadGuard` confirms each read.
    }

    fn abilities(&self) -> Abilities<'_> {
        Abilities::default().with_storage_instance(self.0.id.instance.as_deref())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use datanode::fencing::{self, Case, Failure, ServerConnection, TestOptions, TestedServer};
    use datanode::testing::TestMetasrv;

    use super::*;

    fn failure(error: Error) -> Failure {
        match error {
            Error::Fenced(newest) => Failure::Refused { newest },
            Error::Io(error) => Failure::Unknown(error.to_string()),
        }
    }

    /// Each pair of the contract test is one message.
    #[async_trait]
    impl TestedServer for Partitions {
        async fn put(
            &self,
            region: RegionId,
            epoch: Epoch,
            pairs: Vec<(String, String)>,
        ) -> Result<(), Failure> {
            let messages = pairs.iter().map(|(key, value)| format!("{key} {value}")).collect();
            self.append(region, epoch, messages).await.map(drop).map_err(failure)
        }

        async fn scan(&self, region: RegionId) -> Result<Vec<(String, String)>, Failure> {
            let messages = self.0.with(region, |log| Ok(log.state.0.clone())).await.map_err(failure)?;
            let pairs = messages.iter().filter_map(|message| message.split_once(' '));
            Ok(pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect())
        }

        fn checks_installation(&self) -> bool {
            true
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_partitions_pass_the_fencing_test() -> Result<(), Box<dyn std::error::Error>> {
        let directory = tempfile::tempdir()?;
        let options =
            TestOptions { opens: 100, patience: Duration::from_millis(100), ..TestOptions::default() };
        let connect = async |process| {
            ServerConnection::new(Partitions(Logs::for_process(directory.path(), process).unwrap()))
        };
        let report = fencing::test_with(options, connect).await?;
        // A test cannot cut the power of a file system, and the log has no compaction.
        let untried: Vec<Case> = report.untried.iter().map(|untried| untried.case).collect();
        assert_eq!(untried, [Case::Restart, Case::HeldCompaction], "{report}");
        Ok(())
    }

    #[test]
    fn a_directory_of_the_earlier_layout_is_refused() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        std::fs::write(directory.path().join("1.log"), "push one\n")?;
        assert!(
            Partitions::new(directory.path())
                .is_err_and(|error| error.to_string().contains("earlier version"))
        );
        Ok(())
    }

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
        std::fs::write(directory.path().join("regions/1/draft-1"), "2 7 1\nto")?;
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
