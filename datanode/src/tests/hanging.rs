//! Tests of region server calls that never return. They use virtual time and queue instructions directly,
//! without a stream.

use std::sync::Arc;
use std::time::Duration;

use metasrv_client::{MetaClient, MetaClientConfig};
use metasrv_core::id::RegionId;
use metasrv_proto::admin::{Instruction, InstructionReply, instruction};
use metasrv_proto::meta::{HeartbeatResponse, MailboxMessage, Role, mailbox_message};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::MemoryRegionServer;
use super::instruction::open;
use crate::clock::SystemClock;
use crate::instructions::action::ActionLimiters;
use crate::instructions::executor::InstructionExecutor;
use crate::instructions::mailbox::{HeartbeatMailbox, OutgoingMessage};
use crate::instructions::queue::{InstructionHandler, command_queues};
use crate::instructions::region_work::RegionWorkQueues;
use crate::lease::alive_keeper::RegionAliveKeeper;
use crate::response_handler::{HeartbeatResponseHandler as _, ResponseContext};

struct Bench {
    server: Arc<MemoryRegionServer>,
    keeper: Arc<RegionAliveKeeper>,
    handler: InstructionHandler,
    replies: mpsc::Receiver<OutgoingMessage>,
    running: JoinHandle<()>,
}

impl Bench {
    fn new() -> Bench {
        let server = Arc::new(MemoryRegionServer::default());
        let full = Duration::from_secs(600);
        let keeper = Arc::new(RegionAliveKeeper::new(server.clone(), Arc::new(SystemClock), full));
        let (mailbox, replies) = HeartbeatMailbox::new();
        let (sender, receiver) = command_queues();
        let executor = InstructionExecutor {
            server: server.clone(),
            keeper: Arc::clone(&keeper),
            _events: crate::region_server::region_events().0,
            mailbox,
            client: MetaClient::try_new(MetaClientConfig::new(["a:1"], Role::Datanode, 7)).unwrap(),
            nonce: 1,
            work_queues: RegionWorkQueues::default(),
            follower_limits: Default::default(),
            follower_tasks: Default::default(),
            limiters: ActionLimiters::new(None),
            named: Default::default(),
            fit: Default::default(),
        };
        let running = tokio::spawn(executor.run(receiver));
        Bench { server, keeper, handler: InstructionHandler { commands: sender }, replies, running }
    }

    fn push(&self, id: u64, action: instruction::Action) {
        let instruction = Instruction { term: 1, action: Some(action), ..Instruction::default() };
        let payload = Some(mailbox_message::Payload::Instruction(instruction));
        let message = MailboxMessage { id, payload, ..MailboxMessage::default() };
        let response =
            HeartbeatResponse { mailbox_message: Some(Box::new(message)), ..HeartbeatResponse::default() };
        self.handler.handle(&mut ResponseContext { response: &response, sent_at: None }).unwrap();
    }

    /// Waits for the next reply. Returns its instruction id, and the id and error of each region.
    async fn reply(&mut self) -> (u64, Vec<(u64, String)>) {
        let OutgoingMessage { meta, reply: InstructionReply { outcomes } } =
            self.replies.recv().await.unwrap();
        (meta.id, outcomes.into_iter().map(|outcome| (outcome.region_id, outcome.error)).collect())
    }
}

impl Drop for Bench {
    fn drop(&mut self) {
        self.running.abort();
    }
}

/// Checks that hung opens do not block other regions, even if they exceed the concurrency limit. A hung open
/// is started only once, and is reported as an error after a minute.
#[tokio::test(start_paused = true)]
async fn regions_that_hang_hold_up_no_others() {
    const HANG: u64 = 20;
    let mut bench = Bench::new();
    let gate = Arc::new(Semaphore::new(0));
    *bench.server.slow.lock() = (1..=HANG).map(|region| (region, Arc::clone(&gate))).collect();
    let began = Instant::now();
    let regions: Vec<_> = (1..=HANG + 10).map(|region| (region, 1)).collect();
    bench.push(1, open(&regions));
    bench.push(2, open(&[(100, 1)]));
    assert_eq!(
        bench.reply().await,
        (2, vec![(100, String::new())]),
        "it does not wait for the one before it"
    );
    let (id, outcomes) = bench.reply().await;
    assert_eq!((id, outcomes.len()), (1, 10), "those that hang are left out: {outcomes:?}");
    assert!(outcomes.iter().all(|(region, error)| *region > HANG && error.is_empty()), "{outcomes:?}");
    assert!(began.elapsed() < Duration::from_secs(6), "{:?}", began.elapsed());

    tokio::time::sleep(Duration::from_secs(60)).await;
    bench.push(3, open(&[(1, 1)]));
    let (_, outcomes) = bench.reply().await;
    assert!(outcomes[0].1.starts_with("still opening after 7"), "{outcomes:?}");
    bench.push(4, open(&[(1, 1)]));
    gate.add_permits(20);
    assert_eq!(bench.reply().await, (4, vec![(1, String::new())]), "it went on");
    assert!(bench.keeper.region(RegionId(1)).is_some());
    assert_eq!(bench.server.begun.lock().iter().filter(|region| **region == 1).count(), 1);
}
