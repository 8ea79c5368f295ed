//! Tests of giving up a region, and of opening a region whose data loss an operator has accepted.

use metasrv_core::id::{Epoch, RegionId};
use metasrv_proto::admin::instruction::Action;
use metasrv_proto::admin::{OpenRegions, RegionTarget};

use super::instruction::{open, push};
use super::migration::{expect_success, start_leader, wait_until_writable};
use super::renewal;
use crate::lease::write_guard::NotWritable;

const REGION: RegionId = RegionId(3);

/// Checks that a given-up region rejects writes and grants. Heartbeats list it from the end of its in-flight
/// writes until it is opened under a higher epoch.
#[tokio::test]
async fn a_region_that_was_given_up_is_named_until_its_epoch_rises() {
    let (node, mut stream, before) = start_leader().await;
    let keeper = node.task.keeper().clone();
    keeper.give_up(RegionId(9), Epoch(1), "it is not open");
    keeper.give_up(REGION, Epoch(4), "it is led under another epoch");
    let guard = keeper.write_guard(REGION).unwrap();
    keeper.give_up(REGION, Epoch(5), "x".repeat(1_000));
    assert_eq!(keeper.write_guard(REGION).unwrap_err(), NotWritable::Downgraded(REGION));
    loop {
        let request = stream.request().await;
        assert_eq!(request.given_up_regions, [], "a write is under way");
        // Stop at the report of the role change, because the next heartbeat is minutes away.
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
    assert_eq!((named.region_id, named.epoch, named.why.len()), (3, 5, 256));
    stream.respond(renewal(&before, 1)).await;
    keeper.report_now();
    assert_eq!(stream.request().await.given_up_regions, [named]);
    assert!(keeper.write_guard(REGION).is_err());

    push(&stream, 1, 2, 1, open(&[(3, 6)])).await;
    expect_success(&mut stream, 2).await;
    wait_until_writable(&node, &mut stream).await;
    keeper.report_now();
    while !stream.request().await.given_up_regions.is_empty() {}
}

/// Checks that `accept_loss` is called when the region is opened, and not again when the instruction is
/// repeated.
#[tokio::test]
async fn an_accepted_loss_is_told_before_the_region_is_opened() {
    let (node, mut stream, _) = start_leader().await;
    let accepted = RegionTarget { region_id: 7, epoch: 2, loss_accepted: true, ..RegionTarget::default() };
    for id in [2, 3] {
        let action = Action::OpenRegions(OpenRegions { regions: vec![accepted.clone()] });
        push(&stream, 1, id, 1, action).await;
        expect_success(&mut stream, id).await;
    }
    assert_eq!(*node.server.lost.lock(), [(7, 2)]);
    assert_eq!(node.server.open_regions(), [(3, 5), (7, 2)]);
}
