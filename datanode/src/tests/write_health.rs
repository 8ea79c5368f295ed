//! Tests that storage checks and `max_regions` reach the heartbeat stream.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use metasrv_fakes::replica::{eventually, header};
use metasrv_proto::meta::HeartbeatResponse;

use super::instruction::{open, push};
use super::{MemoryRegionServer, Node};
use crate::{RegionError, StorageCheck};

#[derive(Default)]
pub(super) struct SwitchedCheck {
    fails: AtomicBool,
}

#[async_trait]
impl StorageCheck for SwitchedCheck {
    async fn check_storage(&self) -> Result<(), RegionError> {
        if self.fails.load(Ordering::SeqCst) { Err(RegionError::new("the disk is full")) } else { Ok(()) }
    }

    fn idle_interval(&self) -> Duration {
        Duration::from_secs(60)
    }
}

#[tokio::test]
async fn a_datanode_without_a_check_reports_none() {
    let (handshake, _stream) = Node::start(|_| {}).await.stream().await;
    assert_eq!((handshake.write_health, handshake.info.unwrap().max_regions), (None, 0));
}

/// The scheduled heartbeats are minutes apart, so each request after the handshake is unscheduled.
#[tokio::test]
async fn the_handshake_and_unscheduled_heartbeats_carry_the_checks() {
    let check = Arc::new(SwitchedCheck::default());
    let server = Arc::new(MemoryRegionServer { check: Some(Arc::clone(&check)), ..Default::default() });
    server.refused.lock().push(3);
    let mut node = Node::start(|options| {
        options.region_server = server;
        options.info.max_regions = 40;
    })
    .await;
    let (handshake, mut stream) = node.stream().await;
    assert!(!handshake.write_health.unwrap().storage_checks.unwrap().failed);
    assert_eq!(handshake.info.unwrap().max_regions, 40);
    let health = &node.task.keeper().health;
    (0..5).for_each(|_| health.record_check(tokio::time::Instant::now(), Ok(())));
    assert!(stream.request().await.write_health.unwrap().storage_checks.unwrap().count >= 5);

    assert!(health.is_calm());
    push(&stream, 1, 1, 1, open(&[(3, 1)])).await;
    eventually("a failed open ends the idle interval", || !health.is_calm()).await;
    let wanted =
        HeartbeatResponse { header: Some(header(1)), storage_checks_wanted: true, ..Default::default() };
    stream.respond(wanted).await;
    eventually("the request is noted", || health.has_peer_failed_within(Duration::MAX)).await;

    check.fails.store(true, Ordering::SeqCst);
    let failed = loop {
        let checks = stream.request().await.write_health.and_then(|health| health.storage_checks);
        if let Some(failed) = checks.filter(|checks| checks.failed) {
            break failed;
        }
    };
    assert_eq!(failed.error, "the disk is full");
}
