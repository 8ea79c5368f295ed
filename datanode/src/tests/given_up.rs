//! Regions that a node cannot lead: it gives one up, and is told that the data of one is lost.

use metasrv_core::id::{Epoch, RegionId};
use metasrv_proto::admin::instruction::Action;
use metasrv_proto::admin::{OpenRegions, RegionTarget};

use super::instruction::{open, push};
use super::migration::{done, leader, leads};
use super::renewal;
use crate::NotWritable;

const REGION: RegionId = RegionId(3);

/// Goal: a region that was given up takes no write and no grant, is named in each heartbeat once its writes have ended, until it is led
/// under a higher epoch. Method: a guard that is held; a grant for what was given up; then the same node leads it again.
#[tokio::test]
async fn a_region_that_was_given_up_is_named_until_its_epoch_rises() {
    let (node, mut stream, before) = leader().await;
    let keeper = node.task.keeper().clone();
    keeper.give_up(RegionId(9), Epoch(1), "it is not open");
    keeper.give_up(REGION, Epoch(4), "it is led under another epoch");
    let guard = keeper.write_guard(REGION).unwrap();
    keeper.give_up(REGION, Epoch(5), "x".repeat(1_000));
    assert_eq!(keeper.write_guard(REGION).unwrap_err(), NotWritable::Downgraded(REGION));
    loop {
        let request = stream.request().await;
        assert_eq!(request.given_up_regions, [], "a write is under way");
        // The next one is minutes away.
        if request.region_stats.iter().any(|stat| stat.role != 0) {
            break;
        }
    }
    drop(guard);
    let named = loop {
        if let [named] = &stream.request().await.given_up_regions[..] {
            break named.clone();
        }
    };
    assert_eq!((named.region_id, named.epoch, named.why.len()), (3, 5, 253));
    stream.respond(renewal(&before, 1)).await;
    keeper.report_now();
    assert_eq!(stream.request().await.given_up_regions, [named]);
    assert!(keeper.write_guard(REGION).is_err());

    push(&stream, 1, 2, 1, open(&[(3, 6)])).await;
    done(&mut stream, 2).await;
    leads(&node, &mut stream).await;
    keeper.report_now();
    while !stream.request().await.given_up_regions.is_empty() {}
}

/// Goal: an embedder hears that a loss was accepted before it opens the region, and not again for a region that is open. Method: the
/// instruction, repeated; one without the acceptance.
#[tokio::test]
async fn an_accepted_loss_is_told_before_the_region_is_opened() {
    let (node, mut stream, _) = leader().await;
    let accepted = RegionTarget { region_id: 7, epoch: 2, loss_accepted: true, ..RegionTarget::default() };
    for id in [2, 3] {
        let action = Action::OpenRegions(OpenRegions { regions: vec![accepted.clone()] });
        push(&stream, 1, id, 1, action).await;
        done(&mut stream, id).await;
    }
    assert_eq!(*node.server.lost.lock().unwrap(), [(7, 2)]);
    assert_eq!(node.server.open_regions(), [(3, 5), (7, 2)]);
}
