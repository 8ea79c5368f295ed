//! [`Rig`]: a datanode, and a scripted leader that records its requests and checks its follower sets.

use std::collections::BTreeMap;
use std::io;

use async_trait::async_trait;
use metasrv_client::tls::dial::{Connection, Dialer, Network};
use metasrv_client::{MetaClient, MetaClientConfig, Role};
use metasrv_core::follower::hash_follower;
use metasrv_core::time::{BootTime, Clock};
use metasrv_fakes::replica::{answer, header, renewal};
use metasrv_proto::admin::{Instruction, RegionOutcome};
use metasrv_proto::meta::heartbeat_server::{Heartbeat, HeartbeatServer};
use metasrv_proto::meta::mailbox_message::Payload;
use metasrv_proto::meta::{
    AskLeaderRequest, AskLeaderResponse, HeartbeatRequest, HeartbeatResponse, MailboxMessage, Peer,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::*;
use crate::{HeartbeatTask, HeartbeatTaskOptions, RegionAliveKeeper};

const ADDR: &str = "metasrv.invalid:1";

type Responses = mpsc::Sender<Result<HeartbeatResponse, Status>>;

#[derive(Default)]
pub struct LeaderState {
    /// Whether the leader refuses streams.
    pub is_down: bool,
    /// Whether the leader answers `warming_up` with `followers_ready`.
    pub is_ready: bool,
    /// The regions that the next response lists as closeable.
    pub closeable: Vec<u64>,
    /// The requests so far, without replies to instructions.
    pub requests: Vec<HeartbeatRequest>,
    /// The followers according to the reports.
    pub followers: BTreeMap<u64, (u64, FollowerState)>,
    /// Number of sets whose digest did not match `followers`.
    pub mismatches: usize,
    replies: BTreeMap<u64, Vec<RegionOutcome>>,
    stream: Option<Responses>,
    last_id: u64,
}

impl LeaderState {
    fn handle(&mut self, request: HeartbeatRequest) -> HeartbeatResponse {
        if let Some(MailboxMessage { id, payload: Some(Payload::InstructionReply(reply)), .. }) =
            request.mailbox_message.as_deref()
        {
            assert_eq!(request.follower_set, None);
            self.replies.insert(*id, reply.outcomes.clone());
            return answer(&request, 1);
        }
        let mut response = renewal(&request, 1);
        response.capabilities = request.capabilities.clone();
        response.region_lease.as_mut().unwrap().closeable_region_ids = std::mem::take(&mut self.closeable);
        if request.sequence == 1 || request.follower_set.as_ref().is_some_and(|set| set.complete) {
            self.followers.clear();
        }
        if let Some(set) = &request.follower_set {
            self.followers.retain(|region, _| !set.closed_region_ids.contains(region));
            for stat in &set.followers {
                self.followers
                    .insert(stat.region_id, (stat.epoch, FollowerState::from_wire(stat.state).unwrap()));
            }
            let hashes =
                self.followers.iter().map(|(id, it)| hash_follower(RegionId(*id), Epoch(it.0), it.1));
            response.list_followers = hashes.fold(0, u64::wrapping_add) != set.digest;
            response.followers_ready = set.warming_up && self.is_ready;
            self.mismatches += usize::from(response.list_followers);
        }
        self.requests.push(request);
        response
    }
}

#[derive(Clone)]
struct Leader(Arc<Mutex<LeaderState>>);

#[async_trait]
impl Heartbeat for Leader {
    type HeartbeatStream = ReceiverStream<Result<HeartbeatResponse, Status>>;

    async fn heartbeat(
        &self,
        request: Request<Streaming<HeartbeatRequest>>,
    ) -> Result<Response<Self::HeartbeatStream>, Status> {
        let (responses, sent) = mpsc::channel(1_024);
        let (leader, mut requests) = (self.clone(), request.into_inner());
        let mut state = self.0.lock();
        if state.is_down {
            return Err(Status::unavailable("the leader is down"));
        }
        state.stream = Some(responses.clone());
        tokio::spawn(async move {
            while let Ok(Some(request)) = requests.message().await {
                let _ = responses.try_send(Ok(leader.0.lock().handle(request)));
            }
        });
        Ok(Response::new(ReceiverStream::new(sent)))
    }

    async fn ask_leader(&self, _: Request<AskLeaderRequest>) -> Result<Response<AskLeaderResponse>, Status> {
        let leader = Some(Peer { id: 0, addr: ADDR.to_owned() });
        Ok(Response::new(AskLeaderResponse { header: Some(header(1)), leader, revision: 0 }))
    }
}

struct InMemory(mpsc::Sender<io::Result<DuplexStream>>);

#[async_trait]
impl Network for InMemory {
    async fn connect(&self, _: &str) -> io::Result<Connection> {
        let (near, far) = tokio::io::duplex(1 << 16);
        self.0.send(Ok(far)).await.map_err(|_| io::ErrorKind::ConnectionRefused)?;
        Ok(Box::new(near))
    }
}

struct TokioClock(Instant);

impl Clock for TokioClock {
    fn now(&self) -> BootTime {
        BootTime::from_millis(1_000) + self.0.elapsed()
    }
}

/// A connected datanode. Dropping the rig fails the test if two calls for one region have overlapped.
pub struct Rig {
    pub task: HeartbeatTask,
    pub server: Arc<CopyServer>,
    leader: Leader,
}

impl Rig {
    /// Starts a datanode with the default script, which has warmed up.
    pub async fn start() -> Rig {
        Rig::start_with(Script::default(), LeaderState::ready()).await
    }

    /// Starts a datanode with a warm follower of [`REGION`] under epoch 5, and forgets the calls so far.
    pub async fn following() -> Rig {
        let rig = Rig::start().await;
        rig.run(follow(target(1, 5))).await;
        assert_eq!(rig.state(), Some(FollowerState::Warm));
        assert_eq!(rig.server.take(), ["load 1@5", "follow 1@5"]);
        rig
    }

    pub async fn start_with(script: Script, state: LeaderState) -> Rig {
        let (leader, server) = (Leader(Arc::new(Mutex::new(state))), Arc::new(CopyServer::default()));
        *server.script() = script;
        let (network, accepted) = mpsc::channel(16);
        let serving = tonic::transport::Server::builder().add_service(HeartbeatServer::new(leader.clone()));
        tokio::spawn(serving.serve_with_incoming(ReceiverStream::new(accepted)));
        let mut config = MetaClientConfig::new([ADDR], Role::Datanode, 7);
        config.dialer = Dialer::over(Arc::new(InMemory(network)));
        let client = MetaClient::try_new(config);
        let options = HeartbeatTaskOptions::new(client.unwrap(), "10.0.0.7:4001", server.clone());
        let task = HeartbeatTask::with_clock(options, Arc::new(TokioClock(Instant::now()))).unwrap();
        task.start();
        sleep(100 * MILLI).await;
        Rig { task, server, leader }
    }

    pub fn keeper(&self) -> &RegionAliveKeeper {
        self.task.keeper()
    }

    pub fn leader(&self) -> MutexGuard<'_, LeaderState> {
        self.leader.0.lock()
    }

    /// Returns the state of the follower of [`REGION`] on the datanode.
    pub fn state(&self) -> Option<FollowerState> {
        self.keeper().followers().iter().find(|it| it.region == REGION).map(|it| it.state)
    }

    /// Returns the epoch and state of that follower as the leader knows them.
    pub fn reported(&self) -> Option<(u64, FollowerState)> {
        self.leader().followers.get(&REGION.0).copied()
    }

    /// Returns how [`REGION`] appears in the region set.
    pub fn held(&self) -> Option<OpenMode> {
        self.keeper().region(REGION).map(|open| open.mode())
    }

    /// Sends an instruction, and returns its id.
    pub fn send(&self, action: Action) -> u64 {
        let mut leader = self.leader();
        leader.last_id += 1;
        let instruction = Instruction { term: 1, action: Some(action), ..Instruction::default() };
        let payload = Some(Payload::Instruction(instruction));
        let mailbox_message =
            Some(Box::new(MailboxMessage { id: leader.last_id, payload, ..Default::default() }));
        let response = HeartbeatResponse { header: Some(header(1)), mailbox_message, ..Default::default() };
        leader.stream.as_ref().unwrap().try_send(Ok(response)).unwrap();
        leader.last_id
    }

    /// Sends an instruction, and returns the outcomes that its reply has after 5 ms.
    pub async fn outcomes(&self, action: Action) -> Vec<RegionOutcome> {
        let id = self.send(action);
        sleep(5 * MILLI).await;
        self.leader().replies.remove(&id).expect("the reply is sent at once")
    }

    /// Sends an instruction that must succeed at once.
    pub async fn run(&self, action: Action) {
        let outcomes = self.outcomes(action).await;
        assert!(!outcomes.is_empty() && outcomes.iter().all(|it| it.error.is_empty()), "{outcomes:?}");
    }

    /// Sends an instruction that must be rejected at once.
    pub async fn reject(&self, action: Action) -> RegionOutcome {
        let outcome = self.outcomes(action).await.remove(0);
        assert_ne!(outcome.error, "");
        outcome
    }

    /// Ends the stream, and gives the datanode time to reconnect.
    pub async fn break_stream(&self) {
        self.leader().stream.take().unwrap().try_send(Err(Status::unavailable("restarting"))).unwrap();
        sleep(2 * SECOND).await;
    }
}

impl LeaderState {
    pub fn ready() -> LeaderState {
        LeaderState { is_ready: true, ..LeaderState::default() }
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            assert_eq!(*self.server.overlaps.lock(), [""; 0]);
        }
    }
}
