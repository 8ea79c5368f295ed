//! Long versions of other system tests. They run in the deep suite `tools`.

use std::time::Duration;

use metasrv_tests::object::s3;
use metasrv_tests::object::setup::{Setup, key};
use metasrv_tests::proxy::Proxy;
use metasrv_tests::wait::within;

use crate::object_storage::{command, server};

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_of_a_minute_fails_calls_in_time_and_ends_by_itself() {
    crate::object_storage::survives_an_outage(Duration::from_secs(60)).await;
}

/// The link needs 78 s for the values. `a_backup_over_a_slow_link_sends_each_object_once` checks the time limit in virtual time.
#[tokio::test(flavor = "multi_thread")]
async fn a_backup_finishes_over_a_link_of_10_megabits() {
    const VALUES: u64 = 130;
    const VALUE_BYTES: u64 = 730 << 10;
    let Some((server, _directory)) = server().await else { return };
    let setup = Setup::start(&server, "live", &[]).await;
    let keyspace = setup.keyspace("users", []).await.unwrap();
    for number in 0..VALUES {
        let mut value = vec![0; usize::try_from(VALUE_BYTES).unwrap()];
        rand::fill(&mut value[..]);
        keyspace.put(&key(number), &value).await.unwrap();
    }
    let link = Proxy::start(server.addr()).await;
    link.set_bandwidth(10_000_000 / 8);
    let line = format!("storage backup --to s3://{}/backups --to-endpoint {}", s3::BUCKET, link.endpoint());
    let mut backup = command(&s3::datanode_environment(&server.endpoint(), "live"), &line);
    let output = within(Duration::from_secs(240), "the backup ends", backup.output()).await.unwrap();
    assert!(output.status.success(), "{output:?}");
    let (sent, stored) = (link.sent(), server.stored_bytes("backups").await);
    assert!(stored >= VALUES * VALUE_BYTES && sent < stored + stored / 20, "{sent} sent, {stored} stored");
}
