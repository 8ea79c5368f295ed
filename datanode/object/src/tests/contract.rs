//! The SDK's contract test, on a store in memory and on a directory.

use datanode::fencing::{self, Case, ServerConnection, TestOptions};

use super::*;
use crate::testing::ContractServer;

async fn passes(location: Location, options: impl Fn() -> Options, limits: TestOptions) {
    let connect = async |process: fencing::Process| {
        let options = Options { pauses: process.pauses, gc_delay: Duration::from_secs(3), ..options() };
        ServerConnection::new(ContractServer::new(ObjectRegions::connect(&location, options).await.unwrap()))
    };
    let report = fencing::test_with(limits, connect).await.unwrap();
    assert_eq!(
        report.untried.iter().map(|untried| untried.case).collect::<Vec<_>>(),
        [Case::Restart],
        "{report}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_store_in_memory_passes() {
    let world = World::new();
    let store = FaultyStore::new(world.store.clone());
    store.set_delay(Duration::from_millis(2));
    passes(
        Location::from_store(Arc::new(store)),
        || world.options(),
        TestOptions { opens: 200, ..TestOptions::default() },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_passes() {
    let directory = tempfile::tempdir().unwrap();
    let location = format!("file://{}/new", directory.path().display()).parse().unwrap();
    passes(
        location,
        Options::default,
        TestOptions { opens: 30, patience: Duration::from_secs(1), ..TestOptions::default() },
    )
    .await;
}
