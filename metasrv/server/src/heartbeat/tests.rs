//! Tests that the cost of a steady-state heartbeat does not grow with the node's number of regions.
//!
//! One test compares response sizes. An ignored benchmark prints the time per heartbeat:
//!
//! ```sh
//! cargo nextest run --release -p metasrv-server --run-ignored only --no-capture what_a_steady_heartbeat_costs
//! ```

use std::sync::Arc;
use std::time::Duration;

use metasrv_base::clock::SystemClock;
use metasrv_base::metrics::Metrics;
use metasrv_control::ActiveLeader;
use metasrv_core::digest::Digest;
use metasrv_core::id::{ClusterId, Epoch, Fence, Incarnation, NodeId, NodeKey, RegionId, Role};
use metasrv_core::lease::LeadershipLease;
use metasrv_core::procedure::instruction::{HeldAs, OpenRegion};
use metasrv_core::time::{BootTime, Clock};
use metasrv_leader::{Candidate, Handshake, ProcessStatus, take_over};
use metasrv_proto::admin::{CandidateRecord, RegionSet, RouteRecord};
use metasrv_proto::code;
use metasrv_proto::meta::{HeartbeatRequest, HeartbeatResponse, Peer, RegionRole, RegionStat};
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record::encode;
use metasrv_store::store::memory::MemoryStore;
use prost::Message as _;
use tokio::task::JoinSet;

use crate::heartbeat::embedded::EmbeddedHandler;
use crate::heartbeat::handlers::{
    Context, HandleControl, HandlerError, HeartbeatAccumulator, HeartbeatHandler, HeartbeatHandlerGroup,
    NoLeaderHint,
};

fn node(id: u64) -> NodeKey {
    NodeKey::datanode(ClusterId(0), NodeId(id))
}

fn process(epoch: u64) -> Incarnation {
    Incarnation { epoch, nonce: epoch }
}

/// Starts a leader on a store in which datanode 1 has `regions` regions.
async fn lead(regions: u64) -> (Arc<ActiveLeader>, JoinSet<()>) {
    let (store, keys) = (Arc::new(MemoryStore::default()), Keys::new("/test"));
    let route = RouteRecord { node_id: 1, epoch: 3, term: 1, ..RouteRecord::default() };
    for region in 1..=regions {
        store.put(keys.region(RegionId(region)), encode(&route)).await;
    }
    let record = CandidateRecord {
        name: "one".to_owned(),
        election_ttl_ms: 5_000,
        region_lease_ms: 5_000,
        ..CandidateRecord::default()
    };
    let key = keys.embedded_fence();
    let create_revision = store.put(key.clone(), encode(&record)).await;
    let candidate = Candidate::fresh(record, store, keys);
    let now = candidate.clock.now();
    let lease = Arc::new(LeadershipLease::new(BootTime::MAX, Duration::from_secs(5)));
    let prepared = take_over(candidate, Fence { key, create_revision }, lease, None).await;
    metasrv_control::lead(prepared.unwrap_or_else(|error| panic!("{error}")), now)
}

/// A leader with one datanode that has reported its regions.
struct Bench {
    group: HeartbeatHandlerGroup,
    leader: Arc<ActiveLeader>,
    metrics: Metrics,
    listed: HeartbeatRequest,
    steady: HeartbeatRequest,
    _tasks: JoinSet<()>,
}

impl Bench {
    async fn new(regions: u64) -> Bench {
        let (leader, tasks) = lead(regions).await;
        let (patience, handshake) = (Duration::from_secs(1), Handshake::default());
        assert_eq!(
            leader.registrar().identify(&node(1), process(7), "127.0.0.1:1", handshake, patience).await,
            ProcessStatus::Current
        );
        let stat = |region_id| RegionStat {
            region_id,
            epoch: 3,
            engine: "test".to_owned(),
            role: RegionRole::Leader.into(),
            ..RegionStat::default()
        };
        let held = OpenRegion { role: HeldAs::Writer, epoch: Epoch(3) };
        let digest = Digest::from_regions((1..=regions).map(|region| (RegionId(region), held)));
        let set =
            RegionSet { digest: digest.sum, count: digest.count, complete: true, ..RegionSet::default() };
        let peer = Some(Peer { id: 1, addr: "127.0.0.1:4001".to_owned() });
        let bare =
            HeartbeatRequest { peer, node_epoch: 7, incarnation_nonce: 7, ..HeartbeatRequest::default() };
        let listed = HeartbeatRequest { region_stats: (1..=regions).map(stat).collect(), ..bare.clone() };
        let complete = HeartbeatRequest { region_set: Some(set.clone()), ..listed.clone() };
        let steady = HeartbeatRequest { region_set: Some(RegionSet { complete: false, ..set }), ..bare };
        let group = HeartbeatHandlerGroup::standard();
        let bench = Bench { group, leader, metrics: Metrics::new(), listed, steady, _tasks: tasks };
        assert_eq!(renewed(&bench.answer(&complete)), Some(regions));
        bench
    }

    fn answer(&self, request: &HeartbeatRequest) -> HeartbeatResponse {
        self.try_answer(request).unwrap()
    }

    fn try_answer(&self, request: &HeartbeatRequest) -> Result<HeartbeatResponse, HandlerError> {
        let context = Context {
            node: node(1),
            process: Some(process(7)),
            clock: self.leader.clock().as_ref(),
            now: self.leader.clock().now(),
            leader: Some(&self.leader),
            leader_hint: &NoLeaderHint,
            wall_ms: 0,
            metrics: &self.metrics,
        };
        self.group.handle(request, &context)
    }

    /// Handles `request` `times` times, and returns the mean duration in nanoseconds.
    fn time(&self, request: &HeartbeatRequest, times: u32) -> u128 {
        let began = SystemClock.now();
        for _ in 0..times {
            std::hint::black_box(self.answer(std::hint::black_box(request)));
        }
        SystemClock.now().since(began).as_nanos() / u128::from(times)
    }
}

fn renewed(response: &HeartbeatResponse) -> Option<u64> {
    let lease = response.region_lease.as_ref()?;
    lease.renewed_set.as_ref().map(|renewed| renewed.count)
}

#[tokio::test(start_paused = true)]
async fn the_answer_to_a_steady_heartbeat_does_not_grow_with_the_regions() {
    let mut sizes = Vec::new();
    for regions in [100, 10_000] {
        let bench = Bench::new(regions).await;
        for _ in 0..3 {
            let answer = bench.answer(&bench.steady);
            assert_eq!(renewed(&answer), Some(regions));
            assert!(answer.region_lease.iter().all(|lease| lease.regions.is_empty()));
            sizes.push(answer.encoded_len());
        }
        let leader = &bench.leader;
        let entry = leader.nodes().get(&node(1)).unwrap();
        let now = leader.clock().now();
        assert!(
            entry.regions.keys().all(|region| leader.nodes().is_writable(&entry, *region, now)),
            "accounts"
        );
    }
    let (least, most) = (sizes.iter().min().unwrap(), sizes.iter().max().unwrap());
    assert!(most - least <= 2, "numbers of different lengths, and nothing else: {sizes:?}");
}

/// A handler that makes the leader stop granting leases in the middle of a heartbeat.
struct StopGrantingHandler;

impl HeartbeatHandler for StopGrantingHandler {
    fn name(&self) -> &'static str {
        "GivesUp"
    }

    fn is_acceptable(&self, _: Role) -> bool {
        true
    }

    fn handle(
        &self,
        _: &HeartbeatRequest,
        context: &Context,
        _: &mut HeartbeatAccumulator,
    ) -> Result<HandleControl, HandlerError> {
        context.leader.unwrap().leadership().stop_granting();
        Ok(HandleControl::Continue)
    }
}

/// Checks that a node gets `NOT_LEADER` at once if the leader stops granting between the leadership check and
/// the lease handler. Covers heartbeats with a digest and with a region list.
#[tokio::test(start_paused = true)]
async fn a_leader_that_stops_granting_during_a_heartbeat_says_so() {
    for by_digest in [true, false] {
        let mut bench = Bench::new(3).await;
        bench.group.add_before("RegionLease", Box::new(StopGrantingHandler));
        let answer = bench.answer(if by_digest { &bench.steady } else { &bench.listed });
        assert_eq!(answer.region_lease, None);
        let error = answer.header.and_then(|header| header.error);
        assert_eq!(error.map(|error| error.code), Some(code::NOT_LEADER));
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "a measurement, to be asked for"]
#[allow(clippy::print_stdout)]
async fn what_a_steady_heartbeat_costs() {
    for regions in [100, 1_000, 10_000] {
        let bench = Bench::new(regions).await;
        bench.time(&bench.steady, 10_000);
        let steady = bench.time(&bench.steady, 200_000);
        let listed = bench.time(&bench.listed, 500);
        println!("{regions} regions: {steady} ns by digest, {listed} ns by list");
    }
}

#[tokio::test(start_paused = true)]
async fn an_embedders_error_or_panic_fails_only_that_heartbeat() {
    let mut bench = Bench::new(3).await;
    let handler = EmbeddedHandler::new("Picky", |heartbeat| match heartbeat.extension("do") {
        Some(b"fail") => Err("x".repeat(10_000).into()),
        Some(b"panic") => panic!("node {} is odd", heartbeat.node_id()),
        _ => Ok(()),
    });
    bench.group = HeartbeatHandlerGroup::standard().with_embedded(&[handler]);
    let with = |value: &str| HeartbeatRequest {
        extensions: [("do".to_owned(), value.into())].into(),
        ..bench.steady.clone()
    };
    let heard = || bench.leader.nodes().get(&node(1)).unwrap().liveness.heartbeat_count();
    let before = heard();
    for (value, why) in [("fail", "x".repeat(512)), ("panic", "panicked: node 1 is odd".to_owned())] {
        let error = bench.try_answer(&with(value)).unwrap_err();
        assert_eq!(error.to_string(), format!("heartbeat handler Picky: {why}"));
    }
    assert_eq!(heard(), before, "a rejected heartbeat was recorded");
    assert_eq!(renewed(&bench.answer(&with("pass"))), Some(3));
    let reply = HeartbeatRequest { mailbox_message: Some(Box::default()), ..with("fail") };
    assert!(bench.try_answer(&reply).is_ok(), "the handler got the reply to an instruction");
}
