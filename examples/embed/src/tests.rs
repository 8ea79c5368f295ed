//! Tests of the store: the fencing contract, and a cluster in virtual time. They need no running metasrv.

use std::sync::Arc;
use std::time::Duration;

use datanode::fencing::{self, Case, Failure, ServerConnection, TestOptions, TestedServer};
use datanode::prelude::*;
use datanode::testing::TestMetasrv;
use datanode::{OpenRequest, Recovery as _};
use embed::log::{Error, Logs};

use crate::store::Store;

type Outcome = Result<(), Box<dyn std::error::Error>>;

fn failure(error: Error) -> Failure {
    match error {
        Error::Fenced(newest) => Failure::Refused { newest },
        Error::Io(error) => Failure::Unknown(error.to_string()),
    }
}

#[async_trait]
impl TestedServer for Store {
    async fn put(&self, region: RegionId, epoch: Epoch, pairs: Vec<(String, String)>) -> Result<(), Failure> {
        let pairs: Vec<(&str, &str)> = pairs.iter().map(|(key, value)| (&**key, &**value)).collect();
        Store::put(self, region, epoch, &pairs).await.map_err(failure)
    }

    async fn scan(&self, region: RegionId) -> Result<Vec<(String, String)>, Failure> {
        self.0.with(region, |log| Ok(log.state.values.clone().into_iter().collect())).await.map_err(failure)
    }

    fn checks_installation(&self) -> bool {
        true
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_store_passes_the_fencing_test() -> Outcome {
    let directory = tempfile::tempdir()?;
    let options = TestOptions { opens: 100, patience: Duration::from_millis(100), ..TestOptions::default() };
    let connect = async |process| Store(Logs::for_process(directory.path(), process).unwrap());
    let report =
        fencing::test_with(options, async |process| ServerConnection::new(connect(process).await)).await?;
    // A test cannot cut the power of a file system, and the log has no compaction.
    let untried: Vec<Case> = report.untried.iter().map(|untried| untried.case).collect();
    assert_eq!(untried, [Case::Restart, Case::HeldCompaction], "{report}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_pair_survives_a_split_and_a_failover() -> Outcome {
    let (metasrv, directory) = (TestMetasrv::start(), tempfile::tempdir()?);
    let (a, b) = (Arc::new(Store::new(directory.path())?), Arc::new(Store::new(directory.path())?));
    let node_a = metasrv.datanode(1, a.clone()).await?;
    let left = metasrv.create_keyspace("pairs", &[]).await?[0];
    let epoch = node_a.keeper().write_guard(left)?.epoch();
    Store::put(&a, left, epoch, &[("tom", "1")]).await.map_err(failure)?;
    let right = metasrv.split(left, b"m").await?;

    let node_b = metasrv.datanode(2, b.clone()).await?;
    metasrv.disconnect(1);
    metasrv.advance(Duration::from_secs(7)).await;
    assert!(node_b.keeper().write_guard(right).is_ok());
    // Node 1 has not heard of the failover, so only the log can stop it.
    if let Ok(guard) = node_a.keeper().write_guard(right) {
        assert!(Store::put(&a, right, guard.epoch(), &[("tom", "2")]).await.is_err());
    }
    assert_eq!(b.get(right, "tom").await.map_err(failure)?.as_deref(), Some("1"));

    let stored = b.stored_regions(left, 10).await?;
    assert_eq!((stored.len(), stored[0].region), (1, right));
    assert_eq!(stored[0].ranges.last().map(|(_, range)| &range.start[..]), Some(&b"m"[..]));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_follower_takes_over_with_all_pairs() -> Outcome {
    let (metasrv, directory) = (TestMetasrv::start(), tempfile::tempdir()?);
    let (a, b) = (Arc::new(Store::new(directory.path())?), Arc::new(Store::new(directory.path())?));
    let node_a = metasrv.datanode(1, a.clone()).await?;
    let region = metasrv.create_keyspace("pairs", &[]).await?[0];
    let node_b = metasrv.datanode(2, b.clone()).await?;
    metasrv.add_follower(region, 2).await?;
    let epoch = node_a.keeper().write_guard(region)?.epoch();
    Store::put(&a, region, epoch, &[("tom", "1")]).await.map_err(failure)?;

    metasrv.move_region(region, 2).await?;
    metasrv.warm(region, 1).await?;
    assert!(node_b.keeper().write_guard(region).is_ok() && node_a.keeper().is_follower(region));
    assert_eq!(b.get(region, "tom").await.map_err(failure)?.as_deref(), Some("1"));
    Ok(())
}

#[tokio::test]
async fn missing_data_is_never_served_as_an_empty_region() -> Outcome {
    let directory = tempfile::tempdir()?;
    let folder = directory.path().join("regions/1");
    let open = async |epoch, loss_accepted| {
        let mut request = OpenRequest::new(RegionId(1), Epoch(epoch));
        request.loss_accepted = loss_accepted;
        Store::new(directory.path())?.open_for_writing(&request).await
    };
    for epoch in 1..=3 {
        open(epoch, false).await?;
    }
    std::fs::write(folder.join("2"), "2 7")?;
    assert!(open(4, false).await.unwrap_err().message.contains("regions/1/2 is damaged"));
    std::fs::remove_file(folder.join("2"))?;
    assert!(open(4, false).await.unwrap_err().message.contains("log entries are missing"));
    std::fs::remove_dir_all(&folder)?;
    assert!(open(4, false).await.unwrap_err().message.contains("#give-up-data"));
    open(4, true).await?;
    open(5, false).await?;

    std::fs::create_dir(directory.path().join("epochs"))?;
    assert!(open(6, false).await.unwrap_err().message.contains("earlier version"));
    Ok(())
}
