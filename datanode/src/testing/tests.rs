//! Tests that the public API of `TestMetasrv` can inject each fault, and that the results match the real
//! server's behavior.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::TestMetasrv;
use crate::client::{FrontendOptions, FrontendTask};
use crate::prelude::*;
use crate::proto::CreateRegionsRequest;

const SECOND: Duration = Duration::from_secs(1);

/// A region server that records the calls it receives.
#[derive(Default)]
struct Recorder {
    calls: Mutex<Vec<String>>,
    is_broken: AtomicBool,
    storage: &'static str,
    fences: bool,
}

impl Recorder {
    fn note(&self, call: String) -> Result<(), RegionError> {
        self.calls.lock().push(call);
        if self.is_broken.load(Ordering::SeqCst) { Err(RegionError::new("the disk is gone")) } else { Ok(()) }
    }

    fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.calls.lock())
    }
}

#[async_trait]
impl RegionServer for Recorder {
    async fn open(&self, _: RegionId, options: OpenOptions) -> Result<(), RegionError> {
        self.note(format!("open {}", options.epoch))
    }
    async fn open_for_writing(&self, request: &crate::OpenRequest) -> Result<(), RegionError> {
        self.note(format!("write {}", request.epoch))?;
        let Some(part) = &request.take_over else { return Ok(()) };
        self.note(format!("{} takes over {}", request.region, part.from))
    }
    async fn close(&self, _: RegionId) -> Result<(), RegionError> {
        self.note("close".to_owned())
    }
    async fn set_role(&self, _: RegionId, _: Epoch, _: RegionRole) {}
    async fn flush(&self, _: RegionId) -> Result<(), RegionError> {
        self.note("flush".to_owned())
    }
    async fn end_writes(&self, _: RegionId, _: Epoch) -> Result<Option<crate::Position>, RegionError> {
        self.note("stop".to_owned()).map(|()| crate::Position::new(42))
    }
    async fn read_up_to(
        &self,
        _: RegionId,
        to: Option<crate::Position>,
    ) -> Result<Option<crate::Position>, RegionError> {
        self.note(format!("read {}", to.map_or(0, crate::Position::get))).map(|()| to)
    }
    fn stats(&self) -> Vec<RegionStat> {
        Vec::new()
    }
    fn storage(&self) -> Option<Storage> {
        Some(Storage { id: format!("disk{}", self.storage), fences: true })
    }
    fn takes_ranges(&self) -> bool {
        true
    }
    fn writes_until_refused(&self) -> bool {
        self.fences
    }
}

/// Starts two datanodes, and creates a region on the first.
async fn cluster() -> (TestMetasrv, [HeartbeatTask; 2], [Arc<Recorder>; 2], RegionId) {
    cluster_with(false).await
}

async fn cluster_with(fences: bool) -> (TestMetasrv, [HeartbeatTask; 2], [Arc<Recorder>; 2], RegionId) {
    let (metasrv, servers) =
        (TestMetasrv::start(), [(); 2].map(|()| Arc::new(Recorder { fences, ..Recorder::default() })));
    let first = metasrv.datanode(1, servers[0].clone()).await.unwrap();
    let second = metasrv.datanode(2, servers[1].clone()).await.unwrap();
    let region = metasrv.create_regions(1).await.unwrap()[0];
    assert_eq!(servers[0].take(), ["write 1"]);
    (metasrv, [first, second], servers, region)
}

fn writers(nodes: &[HeartbeatTask; 2], region: RegionId) -> [bool; 2] {
    nodes.each_ref().map(|node| node.keeper().write_guard(region).is_ok())
}

/// Samples for ten seconds which of the two nodes can write to the region, and returns the distinct states in
/// order.
async fn history(metasrv: &TestMetasrv, nodes: &[HeartbeatTask; 2], region: RegionId) -> Vec<[bool; 2]> {
    let mut seen = Vec::new();
    for _ in 0..1_000 {
        seen.push(writers(nodes, region));
        metasrv.advance(SECOND / 100).await;
    }
    seen.dedup();
    seen
}

#[tokio::test(start_paused = true)]
async fn a_lease_ends_before_its_region_fails_over() {
    let (metasrv, nodes, servers, region) = cluster().await;
    assert_eq!(history(&metasrv, &nodes, region).await, [[true, false]]);
    metasrv.disconnect(1);
    assert_eq!(history(&metasrv, &nodes, region).await, [[true, false], [false, false], [false, true]]);
    metasrv.reconnect(1);
    assert_eq!(history(&metasrv, &nodes, region).await, [[false, true]]);
    assert_eq!((servers[0].take(), metasrv.route(region)), (vec!["close".to_owned()], Some((2, Epoch(2)))));
}

#[tokio::test(start_paused = true)]
async fn lost_answers_end_a_lease_and_move_nothing() {
    let (metasrv, nodes, _, region) = cluster().await;
    metasrv.lose_answers(1, 1);
    assert_eq!(history(&metasrv, &nodes, region).await, [[true, false]]);
    metasrv.lose_answers(1, u32::MAX);
    assert_eq!(history(&metasrv, &nodes, region).await, [[true, false], [false, false]]);
    metasrv.reconnect(1);
    assert_eq!(history(&metasrv, &nodes, region).await, [[false, false], [true, false]]);
    assert_eq!(metasrv.route(region), Some((1, Epoch(1))));
    drop(metasrv);
    tokio::time::sleep(SECOND * 6).await;
    assert_eq!(writers(&nodes, region), [false, false], "nobody renews it any more");
}

#[tokio::test(start_paused = true)]
async fn a_migration_repeats_the_step_whose_reply_was_lost() {
    let (metasrv, nodes, servers, region) = cluster().await;
    metasrv.lose_replies(1, 1);
    metasrv.move_region(region, 2).await.unwrap();
    assert_eq!(servers[0].take(), ["flush", "flush", "stop", "close"]);
    assert_eq!(servers[1].take(), ["open 1", "read 42", "write 2"]);
    assert_eq!(writers(&nodes, region), [false, true]);
}

#[tokio::test(start_paused = true)]
async fn a_failed_step_says_why() {
    let (metasrv, nodes, servers, region) = cluster().await;
    let why = async |to| metasrv.move_region(region, to).await.unwrap_err().to_string();
    assert!(why(3).await.contains("start datanode 3"));
    let _apart =
        metasrv.datanode(3, Arc::new(Recorder { storage: "-2", ..Default::default() })).await.unwrap();
    assert!(why(3).await.contains("cannot take"));
    let forgotten = nodes[0].keeper().write_guard(region).unwrap();
    assert!(why(2).await.contains("did not confirm"));
    drop(forgotten);
    metasrv.writable(&[region]).await.unwrap();
    servers[1].is_broken.store(true, Ordering::SeqCst);
    assert!(why(2).await.contains("the disk is gone"));
    assert_eq!(writers(&nodes, region), [true, false]);
    assert!(
        TestMetasrv::start()
            .create_regions(1)
            .await
            .unwrap_err()
            .to_string()
            .contains("Start a datanode first")
    );
}

#[tokio::test(start_paused = true)]
async fn a_restarted_datanode_waits_for_the_lease_of_its_predecessor() {
    let (metasrv, [old, _], _, region) = cluster().await;
    let nodes = [old, metasrv.datanode(1, Arc::new(Recorder::default())).await.unwrap()];
    assert_eq!(history(&metasrv, &nodes, region).await, [[true, false], [false, false], [false, true]]);
    assert!(matches!(nodes[0].ended().await, TaskEnd::Superseded(_)));
    assert_eq!(metasrv.route(region), Some((1, Epoch(2))));
}

#[tokio::test(start_paused = true)]
async fn regions_that_are_given_up_or_shut_down_move_before_their_lease_ends() {
    let (metasrv, nodes, _, region) = cluster().await;
    nodes[0].keeper().give_up(region, Epoch(1), "the disk is full");
    metasrv.advance(SECOND * 3).await;
    assert_eq!(writers(&nodes, region), [false, true]);
    nodes[1].shutdown(SECOND * 3).await.unwrap();
    assert_eq!(writers(&nodes, region), [true, false]);
    assert_eq!(nodes[0].shutdown(SECOND * 3).await.unwrap_err().regions, [region]);
}

#[tokio::test(start_paused = true)]
async fn with_fencing_only_the_storage_stops_an_old_writer() {
    let (metasrv, nodes, _, region) = cluster_with(true).await;
    metasrv.move_region(region, 2).await.unwrap();
    metasrv.disconnect(2);
    assert_eq!(history(&metasrv, &nodes, region).await, [[false, true], [true, true]]);
}

#[tokio::test(start_paused = true)]
async fn a_router_follows_splits_and_merges() {
    let (metasrv, nodes, servers, _) = cluster().await;
    let whole = metasrv.create_keyspace("names", &[]).await.unwrap()[0];
    let client = metasrv.frontend().unwrap();
    let router = client.keyspace("names", SECOND).await.unwrap();
    let admit = async |to: Route| {
        Ok(nodes[to.node_id as usize - 1].keeper().admit(to.region(), b"x", SECOND).await?.region())
    };
    let right = metasrv.split(whole, b"m").await.unwrap();
    assert_eq!(router.call(b"x", SECOND, admit).await.unwrap(), right);
    assert!(metasrv.split(whole, b"x").await.is_err() && metasrv.merge(right, whole).await.is_err());
    metasrv.merge(whole, right).await.unwrap();
    assert_eq!(router.call(b"x", SECOND, admit).await.unwrap(), whole);
    let taken: Vec<_> = servers[1].take().into_iter().filter(|call| call.contains("takes")).collect();
    assert_eq!(taken, ["3 takes over 2", "2 takes over 3"]);
    metasrv.create_hash_keyspace("hashes", 4).await.unwrap();
    assert_eq!(client.keyspaces().list().await.unwrap().keyspaces[0].regions, 4);
}

#[tokio::test(start_paused = true)]
async fn a_request_for_a_region_waits_out_a_failover() {
    let (metasrv, nodes, _, region) = cluster().await;
    let routes = metasrv.frontend().unwrap().route_cache(0);
    let write = async |to: Route| match to.node_id {
        1 => Err(Status::unavailable("it hung up")),
        _ => nodes[1].keeper().write_guard(to.region()).map(|_| to.epoch()).map_err(NotWritable::refusal),
    };
    nodes[0].stop();
    assert!(matches!(routes.ask(region, SECOND * 10, write).await, Err(CallError::Failed(_))));
    assert_eq!(routes.ask_idempotent(region, SECOND * 10, write).await.unwrap(), Epoch(2));
    let unknown = routes.ask(99, SECOND, write).await.unwrap_err().to_string();
    assert!(unknown.contains("region 99 has no route"), "{unknown}");
}

#[tokio::test(start_paused = true)]
async fn a_frontend_registers_and_waits_for_the_regions_that_it_creates() {
    let (metasrv, nodes, servers, _) = cluster().await;
    let client = metasrv.frontend().unwrap();
    let frontend = FrontendTask::start(client.clone(), FrontendOptions::new("frontend:1")).unwrap();
    assert!(frontend.registered().await.is_some());
    let create = async |client: MetaClient| {
        let request = CreateRegionsRequest { count: 3, node_id: Some(2), ..Default::default() };
        client.admin().create_regions_and_wait(request, SECOND * 5).await
    };
    assert_eq!(tokio::spawn(create(client.clone())).await.unwrap().unwrap().len(), 3);
    assert_eq!(nodes[1].keeper().writable(), 3);
    servers[1].is_broken.store(true, Ordering::SeqCst);
    assert!(create(client).await.unwrap_err().to_string().contains("metactl why region 5"));
}
