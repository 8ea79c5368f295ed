//! Tests of the migration instructions: downgrade on the source, and catch-up and upgrade on the target.

use std::sync::Arc;

use metasrv_core::id::{Epoch, RegionId};
use metasrv_fakes::replica::{FakeStream, eventually, header};
use metasrv_proto::admin::instruction::Action;
use metasrv_proto::admin::{
    CatchUpRegions, DowngradeRegions, Instruction, OpenRegions, RegionOutcome, RegionTarget, UpgradeRegions,
};
use metasrv_proto::meta::{
    HeartbeatRequest, HeartbeatResponse, MailboxMessage, RegionRole, RegionStat, mailbox_message,
};
use tokio::sync::Semaphore;

use super::instruction::{close, open, push, report, targets};
use super::{Node, renewal};
use crate::lease::write_guard::NotWritable;

const REGION: RegionId = RegionId(3);

fn downgrade(region: u64, epoch: u64) -> Action {
    Action::DowngradeRegions(DowngradeRegions { regions: targets(&[(region, epoch)]) })
}

fn upgrade(region: u64, epoch: u64) -> Action {
    Action::UpgradeRegions(UpgradeRegions { regions: targets(&[(region, epoch)]) })
}

fn candidate(region_id: u64, epoch: u64) -> Action {
    let target = RegionTarget { region_id, epoch, candidate: true, ..RegionTarget::default() };
    Action::OpenRegions(OpenRegions { regions: vec![target] })
}

fn catch_up(region_id: u64, epoch: u64, position: u64) -> Action {
    let target = RegionTarget { region_id, epoch, position, ..RegionTarget::default() };
    Action::CatchUpRegions(CatchUpRegions { regions: vec![target] })
}

/// Waits for the reply to instruction `id`, and returns the outcome for its only region.
pub(super) async fn outcome(stream: &mut FakeStream, id: u64) -> RegionOutcome {
    loop {
        let request = stream.request().await;
        let Some(message) = request.mailbox_message else { continue };
        assert_eq!(message.id, id);
        let Some(mailbox_message::Payload::InstructionReply(reply)) = message.payload else {
            panic!("no reply: {message:?}");
        };
        return reply.outcomes[0].clone();
    }
}

pub(super) async fn expect_success(stream: &mut FakeStream, id: u64) -> RegionOutcome {
    let outcome = outcome(stream, id).await;
    assert_eq!(outcome.error, "", "{outcome:?}");
    outcome
}

/// Waits for a heartbeat that lists exactly one region. Returns the heartbeat and that region's entry.
async fn stat(stream: &mut FakeStream) -> (HeartbeatRequest, RegionStat) {
    loop {
        let request = stream.request().await;
        if let [stat] = &request.region_stats[..] {
            let stat = stat.clone();
            return (request, stat);
        }
    }
}

/// Answers heartbeats until the region is writable. The first lease may be ignored if its heartbeat was sent
/// in the same millisecond as the open.
pub(super) async fn wait_until_writable(node: &Node, stream: &mut FakeStream) {
    while node.task.keeper().write_guard(REGION).is_err() {
        let request = stream.request().await;
        if request.mailbox_message.is_none() {
            stream.respond(renewal(&request, 1)).await;
        }
    }
}

/// Starts a datanode that leads region 3 under epoch 5. Also returns its stream and a heartbeat that reported
/// the region.
pub(super) async fn start_leader() -> (Node, FakeStream, HeartbeatRequest) {
    let mut node = Node::start(|_| {}).await;
    let (_, mut stream) = node.stream().await;
    push(&stream, 1, 1, 1, open(&[(3, 5)])).await;
    let request = report(&mut stream, &[(3, 5)]).await;
    stream.respond(renewal(&request, 1)).await;
    wait_until_writable(&node, &mut stream).await;
    (node, stream, request)
}

/// Checks that a downgrade rejects new writes immediately, and replies once the in-flight write has finished.
/// Later grants for the epoch are ignored, but a higher epoch is writable again.
#[tokio::test]
async fn a_downgraded_region_waits_for_its_writes_and_refuses_its_epoch_for_good() {
    let (node, mut stream, before) = start_leader().await;
    let keeper = node.task.keeper().clone();
    let guard = keeper.write_guard(REGION).unwrap();
    push(&stream, 1, 2, 1, downgrade(3, 5)).await;
    eventually("new writes are refused", || {
        matches!(keeper.write_guard(REGION), Err(NotWritable::Downgraded(REGION)))
    })
    .await;
    assert_eq!(*node.server.flushed.lock(), Vec::<u64>::new(), "a write is under way: nothing is final yet");
    assert_eq!(guard.check(), Ok(()));
    drop(guard);
    assert_eq!(expect_success(&mut stream, 2).await.epoch, 5);
    assert_eq!(*node.server.flushed.lock(), [3]);
    let (after, reported) = loop {
        let (request, stat) = stat(&mut stream).await;
        if stat.role() == RegionRole::DowngradingLeader {
            break (request, stat);
        }
    };
    assert_eq!((reported.epoch, reported.candidate), (5, false));

    let answered = node.task.responses();
    stream.respond(renewal(&before, 1)).await;
    stream.respond(renewal(&after, 1)).await;
    eventually("both are heard", || node.task.responses() == answered + 2).await;
    assert_eq!(keeper.write_guard(REGION).unwrap_err(), NotWritable::Downgraded(REGION));
    push(&stream, 1, 3, 1, upgrade(3, 5)).await;
    assert!(outcome(&mut stream, 3).await.error.contains("stopped writing under epoch 5"));

    push(&stream, 1, 4, 1, open(&[(3, 6)])).await;
    expect_success(&mut stream, 4).await;
    wait_until_writable(&node, &mut stream).await;
}

/// Checks that a downgrade fails while a guard outlives the timeout, and succeeds when repeated after the
/// guard is dropped.
#[tokio::test]
async fn a_write_that_does_not_end_is_said_so() {
    let (node, mut stream, _) = start_leader().await;
    let guard = node.task.keeper().write_guard(REGION).unwrap();
    push(&stream, 1, 2, 1, downgrade(3, 5)).await;
    let outcome = outcome(&mut stream, 2).await;
    assert!(outcome.error.contains("did not finish"), "{outcome:?}");
    assert!(node.task.keeper().write_guard(REGION).is_err(), "it is stopped all the same");
    drop(guard);
    push(&stream, 1, 3, 1, downgrade(3, 5)).await;
    expect_success(&mut stream, 3).await;
}

/// Checks that a downgrade waits for a guard that was taken before the region was closed, whether or not it
/// was reopened.
#[tokio::test]
async fn a_write_that_outlives_a_closing_is_waited_for() {
    let (node, mut stream, _) = start_leader().await;
    for (first, reopen) in [(2, false), (5, true)] {
        let guard = node.task.keeper().write_guard(REGION).unwrap();
        let epoch = guard.epoch().0;
        push(&stream, 1, first, 1, close(&[(3, epoch)])).await;
        expect_success(&mut stream, first).await;
        if reopen {
            push(&stream, 1, first + 1, 1, open(&[(3, epoch)])).await;
            expect_success(&mut stream, first + 1).await;
        }
        push(&stream, 1, first + 2, 1, downgrade(3, epoch)).await;
        let refused = outcome(&mut stream, first + 2).await;
        assert!(refused.error.contains("did not finish"), "{refused:?}");
        drop(guard);
        push(&stream, 1, first + 3, 1, downgrade(3, epoch)).await;
        expect_success(&mut stream, first + 3).await;
        if !reopen {
            push(&stream, 1, 20, 1, open(&[(3, 6)])).await;
            expect_success(&mut stream, 20).await;
            wait_until_writable(&node, &mut stream).await;
        }
    }
}

/// Checks that a downgrade of a region that is not open succeeds, and prevents opening it under that epoch
/// but not under a higher one.
#[tokio::test]
async fn what_was_stopped_before_it_was_open_is_never_led_under_that_epoch() {
    let mut node = Node::start(|_| {}).await;
    let (_, mut stream) = node.stream().await;
    push(&stream, 1, 1, 1, downgrade(3, 5)).await;
    expect_success(&mut stream, 1).await;
    push(&stream, 1, 2, 1, open(&[(3, 5)])).await;
    let refused = outcome(&mut stream, 2).await;
    assert!(refused.error.contains("stopped writing under epoch 5"), "{refused:?}");
    push(&stream, 1, 3, 1, open(&[(3, 6)])).await;
    expect_success(&mut stream, 3).await;
}

/// Checks that catch-up instructions trigger no heartbeats. The preceding open may cause two.
#[tokio::test]
async fn no_heartbeat_follows_a_reply_that_says_all() {
    let mut node = Node::start(|_| {}).await;
    let (_, mut stream) = node.stream().await;
    push(&stream, 1, 1, 1, candidate(3, 5)).await;
    expect_success(&mut stream, 1).await;
    let mut heartbeats = 0;
    for id in 2..20 {
        push(&stream, 1, id, 1, catch_up(3, 5, id)).await;
        while stream.request().await.mailbox_message.is_none() {
            heartbeats += 1;
        }
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    assert!(heartbeats <= 2, "{heartbeats} heartbeats");
}

/// Checks that a candidate is reported as such, ignores grants, catches up, and leads after an upgrade to a
/// higher epoch. A heartbeat must follow the upgrade's reply immediately.
#[tokio::test]
async fn a_candidate_catches_up_and_is_upgraded() {
    let mut node = Node::start(|_| {}).await;
    let (_, mut stream) = node.stream().await;
    push(&stream, 1, 1, 1, candidate(3, 5)).await;
    assert_eq!(expect_success(&mut stream, 1).await.epoch, 5);
    let (request, reported) = stat(&mut stream).await;
    assert_eq!((reported.role(), reported.epoch, reported.candidate), (RegionRole::Follower, 5, true));
    let keeper = node.task.keeper().clone();
    let answered = node.task.responses();
    stream.respond(renewal(&request, 1)).await;
    eventually("it is heard", || node.task.responses() == answered + 1).await;
    assert_eq!(keeper.write_guard(REGION).unwrap_err(), NotWritable::Candidate(REGION));

    push(&stream, 1, 2, 1, catch_up(3, 5, 42)).await;
    assert_eq!(expect_success(&mut stream, 2).await.position, 42);
    for (id, action) in [(3, catch_up(3, 6, 1)), (4, open(&[(3, 5)])), (5, upgrade(3, 5))] {
        push(&stream, 1, id, 1, action).await;
        let refused = outcome(&mut stream, id).await;
        assert!(!refused.error.is_empty(), "its epoch has another leader: {id}");
    }
    // Consume the heartbeat that follows the rejected instructions.
    loop {
        if stream.request().await.mailbox_message.is_none() {
            break;
        }
    }

    push(&stream, 1, 6, 1, upgrade(3, 6)).await;
    assert_eq!(expect_success(&mut stream, 6).await.epoch, 6);
    let behind = stream.request().await;
    assert_eq!(behind.region_stats[0].epoch, 6, "the reply is followed by the heartbeat that is leased");
    assert!(!behind.region_stats[0].candidate);
    stream.respond(renewal(&behind, 1)).await;
    wait_until_writable(&node, &mut stream).await;
    push(&stream, 1, 7, 1, upgrade(3, 6)).await;
    expect_success(&mut stream, 7).await;
    assert!(keeper.write_guard(REGION).is_ok(), "a repetition changes nothing");
}

/// Checks that a downgrade, which is urgent, completes while earlier opens are blocked.
#[tokio::test]
async fn what_a_region_without_a_writer_waits_for_overtakes_slow_openings() {
    let (node, mut stream, _) = start_leader().await;
    let gate = Arc::new(Semaphore::new(0));
    *node.server.slow.lock() = [9, 10].map(|region| (region, Arc::clone(&gate))).into();
    push(&stream, 1, 2, 1, open(&[(9, 1)])).await;
    push(&stream, 1, 3, 1, open(&[(10, 1)])).await;
    push(&stream, 1, 4, 1, downgrade(3, 5)).await;
    expect_success(&mut stream, 4).await;
    gate.add_permits(2);
    expect_success(&mut stream, 2).await;
    expect_success(&mut stream, 3).await;
}

/// Checks that an instruction is executed only if it carries this process's incarnation nonce.
#[tokio::test]
async fn an_instruction_for_another_process_is_refused() {
    let (node, mut stream, before) = start_leader().await;
    for (id, nonce) in [(2, before.incarnation_nonce ^ 1), (3, before.incarnation_nonce)] {
        let instruction = Instruction { term: 1, incarnation_nonce: nonce, action: Some(downgrade(3, 5)) };
        let payload = Some(mailbox_message::Payload::Instruction(instruction));
        let message = MailboxMessage { id, payload, ..MailboxMessage::default() };
        let header = Some(header(1));
        let response =
            HeartbeatResponse { header, mailbox_message: Some(Box::new(message)), ..Default::default() };
        stream.respond(response).await;
        let outcome = outcome(&mut stream, id).await;
        assert_eq!(outcome.error.is_empty(), nonce == before.incarnation_nonce, "{outcome:?}");
        assert_eq!(node.task.keeper().write_guard(REGION).is_ok(), !outcome.error.is_empty());
    }
}

/// Checks that the reply to a fenced open carries the storage's epoch, which metasrv may not know after a
/// restore.
#[tokio::test]
async fn a_storage_that_refuses_says_which_epoch_it_has_seen() {
    let mut node = Node::start(|_| {}).await;
    let (_, mut stream) = node.stream().await;
    *node.server.storage.lock() = Epoch(9);
    push(&stream, 1, 1, 1, open(&[(3, 5)])).await;
    let refused = outcome(&mut stream, 1).await;
    assert_eq!((refused.storage_epoch, refused.epoch, refused.error.as_str()), (9, 0, "fenced"));
    push(&stream, 1, 2, 1, open(&[(3, 10)])).await;
    assert_eq!(expect_success(&mut stream, 2).await.storage_epoch, 0);
}
