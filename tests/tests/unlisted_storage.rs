//! Restores and failing splits on a storage that cannot list its regions.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use datanode::prelude::*;
use datanode::{Abilities, Recovery, StoredRegion};
use metasrv_proto::admin::AcceptLossRequest;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::metactl::on;
use metasrv_tests::wait::{eventually, within};
use serde_json::Value;
use tokio::sync::{Notify, watch};

use crate::completion::start_datanode;
use crate::recovery::{LONG, healthy, on_store, reports, restore, run};

/// A server that takes ranges and stores nothing.
#[derive(Default)]
pub struct Server {
    is_full: AtomicBool,
    /// `None`: the server offers no listing.
    listing: Option<FailingListing>,
}

/// A listing that is empty at first. Once it is broken, it hangs until the test lets it fail.
#[derive(Default)]
struct FailingListing {
    is_broken: AtomicBool,
    started: Notify,
    released: watch::Sender<bool>,
}

#[async_trait]
impl Recovery for FailingListing {
    async fn stored_regions(&self, _: RegionId, _: usize) -> Result<Vec<StoredRegion>, RegionError> {
        if !self.is_broken.load(Ordering::SeqCst) {
            return Ok(Vec::new());
        }
        self.started.notify_one();
        self.released.subscribe().wait_for(|released| *released).await.unwrap();
        Err(RegionError::new("the listing failed"))
    }

    async fn stored_region(&self, _: RegionId) -> Result<Option<StoredRegion>, RegionError> {
        Ok(None)
    }
}

#[async_trait]
impl RegionServer for Server {
    async fn open(&self, _: RegionId, _: OpenOptions) -> Result<(), RegionError> {
        Ok(())
    }

    async fn close(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }

    async fn set_role(&self, _: RegionId, _: Epoch, _: RegionRole) {}

    async fn flush(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }

    fn stats(&self) -> Vec<RegionStat> {
        Vec::new()
    }

    fn takes_ranges(&self) -> bool {
        true
    }

    fn abilities(&self) -> Abilities<'_> {
        let none = Abilities::default();
        self.listing.as_ref().map_or(none, |listing| none.with_recovery(listing))
    }

    async fn open_for_writing(&self, request: &OpenRequest) -> Result<(), RegionError> {
        if request.loss_accepted {
            self.is_full.store(false, Ordering::SeqCst);
        }
        let fails = request.take_over.is_some() && self.is_full.load(Ordering::SeqCst);
        if fails { Err(RegionError::new("the disk is full")) } else { Ok(()) }
    }
}

/// Starts a replica and one datanode, with a keyspace of one region.
async fn start(server: Server) -> (Cluster, Arc<Server>, HeartbeatTask) {
    let cluster = Cluster::builder().timing("2s", "2s", "200ms").start().await;
    let server = Arc::new(server);
    let task = start_datanode(&cluster, 1, server.clone());
    cluster.connected(&[1]).await;
    run(&cluster, "keyspace create names --range --wait --yes").await;
    (cluster, server, task)
}

async fn first_keys(cluster: &Cluster) -> Vec<Value> {
    run(cluster, "keyspace show names -o json").await.rows().iter().map(|row| row["start"].clone()).collect()
}

/// Goal: keys whose later split the leader cannot find are neither read nor written until an operator confirms the restore.
#[tokio::test(flavor = "multi_thread")]
async fn a_restore_holds_the_saved_ranges_until_it_is_confirmed() {
    let (mut cluster, _server, task) = start(Server::default()).await;
    on_store(&cluster, "snapshot save saved").await;
    run(&cluster, "keyspace split names --at m").await;
    healthy(&cluster).await;

    restore(&mut cluster).await;
    reports(&cluster, "restore_held").await;
    eventually(LONG, "the datanode closes the regions from before the restore", async || {
        match [1, 2].map(|region| task.keeper().read_guard(RegionId(region)).is_ok()) {
            [false, false] => Ok(()),
            readable => Err(format!("{readable:?}")),
        }
    })
    .await;
    for (line, code) in [("status", 10), ("why region 1", 0), ("doctor", 10)] {
        let shown = on(&cluster, line).await;
        let text = Vec::from_iter(shown.data.split_whitespace()).join(" ");
        let parts =
            ["can list the regions", "all keys in keyspace names", "metactl snapshot confirm --dry-run"];
        assert!(
            shown.code == code
                && !text.contains("instructed")
                && parts.iter().all(|part| text.contains(part)),
            "{line}: {shown:?}"
        );
    }

    run(&cluster, "snapshot confirm --reason checked").await;
    healthy(&cluster).await;
    assert_eq!(first_keys(&cluster).await, [Value::Null]);
    assert!(!run(&cluster, "status -o json").await.data.contains("restore_"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_undoes_a_failing_split() {
    let (cluster, server, _task) = start(Server::default()).await;
    server.is_full.store(true, Ordering::SeqCst);
    run(&cluster, "keyspace split names --at m").await;
    // The parent must keep its range, or the split could not be undone. This server names no key, so the command never splits.
    eventually(LONG, "the parent is not split again", async || {
        let refused = on(&cluster, "keyspace split names --region 1").await;
        if refused.said.contains("region 2 cannot take its keys over") { Ok(()) } else { Err(refused.said) }
    })
    .await;

    run(&cluster, "keyspace merge names --at m --reason full").await;
    healthy(&cluster).await;
    assert_eq!(first_keys(&cluster).await, [Value::Null]);
    let parent = run(&cluster, "history region 1 -o json").await.rows();
    let epoch = cluster.regions(0).await.unwrap()[0].epoch;
    let last = parent.last().unwrap();
    assert!(last["began_with"] == "take_over_undone" && last["epoch"] == epoch, "{parent:?}");
    let child = run(&cluster, "history region 2 -o json").await.rows();
    assert!(child.iter().all(|tenure| !tenure["until"].is_null()), "{child:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn accept_loss_waits_for_an_undo_that_is_under_way() {
    let server = Server { listing: Some(FailingListing::default()), ..Server::default() };
    let (cluster, server, _task) = start(server).await;
    let listing = server.listing.as_ref().unwrap();
    listing.is_broken.store(true, Ordering::SeqCst);
    server.is_full.store(true, Ordering::SeqCst);
    run(&cluster, "keyspace split names --at m").await;
    // The leader begins the undo by itself, and claims the region while it lists the storage.
    within(LONG, "the leader lists the storage", listing.started.notified()).await;

    let request = AcceptLossRequest { region_ids: vec![2], reason: "gone".to_owned(), dry_run: false };
    let loss = cluster.operations().await.accept_loss(request).await.unwrap().into_inner().regions.remove(0);
    assert!(loss.retry && loss.refusal.contains("undone"), "{loss:?}");

    listing.released.send_replace(true);
    run(&cluster, "region accept-loss 2 --reason gone").await;
    healthy(&cluster).await;
    assert_eq!(first_keys(&cluster).await.len(), 2);
}
