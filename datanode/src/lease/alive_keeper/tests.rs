//! Tests of the keeper's grants, deadlines, reports and key admission. They use Tokio's paused clock, so
//! timers and leases advance together without real waiting.

use async_trait::async_trait;
use metasrv_proto::meta::{GrantedRegion, HeartbeatResponse, RegionLease};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::*;
use crate::region_server::{RegionError, RegionEventSender, RegionStat, region_events};

/// A lease clock that follows Tokio's clock, which a test can pause.
struct TokioClock(Instant);

impl Clock for TokioClock {
    fn now(&self) -> BootTime {
        BootTime::from_millis(1_000_000) + self.0.elapsed()
    }
}

/// A region server that records `set_role` calls and returns configurable statistics.
#[derive(Default)]
struct RoleRecorder(Mutex<Vec<(u64, u64, RegionRole)>>, Mutex<Vec<RegionStat>>);

#[async_trait]
impl RegionServer for RoleRecorder {
    async fn open_for_writing(&self, _: &crate::OpenRequest) -> Result<(), RegionError> {
        Ok(())
    }
    async fn open(&self, _: RegionId, _: crate::OpenOptions) -> Result<(), RegionError> {
        Ok(())
    }

    async fn close(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }

    async fn set_role(&self, region: RegionId, epoch: Epoch, role: RegionRole) {
        self.0.lock().push((region.0, epoch.0, role));
    }

    async fn flush(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }

    fn stats(&self) -> Vec<RegionStat> {
        let engine = "test".to_owned();
        let stats = self.1.lock();
        if !stats.is_empty() {
            return stats.clone();
        }
        vec![RegionStat { region: RegionId(2), rcus: 3, wcus: 4, approximate_bytes: 5, engine }]
    }
}

struct Bench {
    keeper: Arc<RegionAliveKeeper>,
    roles: Arc<RoleRecorder>,
    _events: RegionEventSender,
    tasks: [JoinHandle<()>; 2],
}

impl Drop for Bench {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

fn bench(regions: impl IntoIterator<Item = (u64, u64)>) -> Bench {
    let told = Arc::new(RoleRecorder::default());
    let clock = Arc::new(TokioClock(Instant::now()));
    let keeper = Arc::new(RegionAliveKeeper::new(told.clone(), clock, Duration::from_secs(600)));
    let (sender, events) = region_events();
    for (region, epoch) in regions {
        keeper.apply_event(RegionServerEvent::Registered(RegionId(region), Epoch(epoch)));
    }
    let tasks = [
        tokio::spawn(Arc::clone(&keeper).watch_deadlines(events)),
        tokio::spawn(Arc::clone(&keeper).deliver_role_updates()),
    ];
    Bench { keeper, roles: told, _events: sender, tasks }
}

impl Bench {
    /// Grants the regions a one-second lease, in response to a request sent now.
    fn grant(&self, regions: impl IntoIterator<Item = (u64, u64)>) -> Result<HandleControl, HandlerError> {
        self.answer(self.keeper.duration_since_epoch_ms(), regions)
    }

    fn answer(
        &self,
        duration_since_epoch: u64,
        regions: impl IntoIterator<Item = (u64, u64)>,
    ) -> Result<HandleControl, HandlerError> {
        let regions = regions.into_iter().map(|(region_id, epoch)| GrantedRegion {
            region_id,
            epoch,
            ..GrantedRegion::default()
        });
        let lease = RegionLease {
            regions: regions.collect(),
            duration_since_epoch,
            lease_ms: 1_000,
            ..RegionLease::default()
        };
        let response = HeartbeatResponse { region_lease: Some(lease), ..HeartbeatResponse::default() };
        self.keeper.handle(&mut ResponseContext { response: &response, sent_at: None })
    }

    fn writable(&self, region: u64) -> bool {
        self.keeper.write_guard(RegionId(region)).is_ok()
    }

    /// Advances the clock by `millis`, and runs all timers that become due.
    async fn advance(&self, millis: u64) {
        tokio::time::sleep(Duration::from_millis(millis)).await;
    }

    fn roles(&self) -> Vec<(u64, u64, RegionRole)> {
        std::mem::take(&mut *self.roles.0.lock())
    }
}

#[tokio::test(start_paused = true)]
async fn a_lease_counts_from_the_time_that_the_request_carried() {
    let bench = bench([(1, 1)]);
    bench.advance(500).await;
    let sent = bench.keeper.duration_since_epoch_ms();
    assert_eq!(sent, 500);
    bench.advance(600).await;
    bench.answer(sent, [(1, 1)]).unwrap();
    let until = bench.keeper.region(RegionId(1)).unwrap().until();
    assert_eq!(
        until,
        bench.keeper.created_at + Duration::from_millis(500 + 990),
        "L·(1−ρ) from the sending, not the arrival"
    );
    assert!(bench.writable(1));
    bench.advance(391).await;
    assert!(!bench.writable(1));
}

#[tokio::test(start_paused = true)]
async fn an_expired_region_is_read_only_and_writable_again_by_a_grant_alone() {
    let bench = bench([(1, 3)]);
    bench.grant([(1, 3)]).unwrap();
    bench.advance(1).await;
    assert_eq!(bench.roles(), [(1, 3, RegionRole::Writer)]);
    for _ in 0..5 {
        bench.advance(500).await;
        bench.grant([(1, 3)]).unwrap();
    }
    assert_eq!(bench.roles(), [], "a renewal in time is no change of role");
    bench.advance(2_000).await;
    assert_eq!(bench.roles(), [(1, 3, RegionRole::ReadOnly)]);
    bench.grant([(1, 3)]).unwrap();
    assert!(bench.writable(1));
    bench.advance(1).await;
    assert_eq!(bench.roles(), [(1, 3, RegionRole::Writer)]);
}

#[tokio::test(start_paused = true)]
async fn grants_for_others_change_nothing() {
    let bench = bench([(1, 3)]);
    bench.grant([(1, 2), (1, 4), (2, 3)]).unwrap();
    assert!(!bench.writable(1) && !bench.writable(2));
    let refused = bench.answer(99_999, [(1, 3)]).unwrap_err();
    assert!(refused.why.contains("99999"), "a time that no request carried yet: {refused}");
    assert!(!bench.writable(1));
    let lease = RegionLease {
        regions: vec![GrantedRegion {
            region_id: 1,
            epoch: 3,
            role: meta::RegionRole::Follower.into(),
            ..GrantedRegion::default()
        }],
        lease_ms: 1_000,
        ..RegionLease::default()
    };
    let response = HeartbeatResponse { region_lease: Some(lease), ..HeartbeatResponse::default() };
    bench.keeper.handle(&mut ResponseContext { response: &response, sent_at: None }).unwrap();
    assert!(!bench.writable(1), "a follower does not write");
}

#[tokio::test(start_paused = true)]
async fn a_region_that_was_closed_and_opened_again_needs_a_new_answer() {
    let bench = bench([(1, 1)]);
    bench.advance(100).await;
    let sent = bench.keeper.duration_since_epoch_ms();
    bench.advance(100).await;
    bench.keeper.apply_event(RegionServerEvent::Deregistered(RegionId(1)));
    assert_eq!(bench.keeper.write_guard(RegionId(1)).unwrap_err(), NotWritable::NotOpen(RegionId(1)));
    bench.keeper.apply_event(RegionServerEvent::Registered(RegionId(1), Epoch(1)));
    bench.answer(sent, [(1, 1)]).unwrap();
    assert!(!bench.writable(1));
    bench.grant([(1, 1)]).unwrap();
    assert!(bench.writable(1));
}

#[tokio::test(start_paused = true)]
async fn reports_join_what_the_keeper_and_the_embedder_know() {
    let bench = bench([(2, 7), (1, 1)]);
    bench.grant([(2, 7)]).unwrap();
    let (_, (report, _)) = bench.keeper.report(true);
    let seen: Vec<_> = report
        .iter()
        .map(|stat| (stat.region_id, stat.epoch, stat.role(), stat.rcus, stat.engine.as_str()))
        .collect();
    assert_eq!(
        seen,
        [(1, 1, meta::RegionRole::Follower, 0, ""), (2, 7, meta::RegionRole::Leader, 3, "test")],
        "a region the embedder says nothing of is reported all the same: it is open"
    );
}

/// Checks that the regions with the largest load changes are reported first, even if the region server lists
/// them last.
#[tokio::test(start_paused = true)]
async fn the_largest_changes_are_said_first() {
    let bench = bench((1..=200).map(|region| (region, 1)));
    bench.keeper.report(true);
    let busy = |region: u64| RegionStat {
        region: RegionId(region),
        wcus: i64::try_from(region * 100).unwrap(),
        ..RegionStat::default()
    };
    *bench.roles.1.lock() = (1..=200).map(busy).collect();
    let listed = || -> Vec<u64> {
        let (_, (report, _)) = bench.keeper.report(false);
        report.iter().map(|stat| stat.region_id).collect()
    };
    assert_eq!(listed(), (151..=200).collect::<Vec<_>>());
    assert_eq!(listed(), (101..=150).collect::<Vec<_>>(), "the others follow");
}

#[tokio::test(start_paused = true)]
async fn a_stats_interval_delays_changed_regions_but_not_the_totals() {
    let bench = bench([(1, 1)]);
    bench.keeper.report(true);
    bench.keeper.set_stats_interval(4_000);
    let mut reports = Vec::new();
    for rcus in [800, 0, 800, 0] {
        tokio::time::advance(Duration::from_secs(1)).await;
        *bench.roles.1.lock() = vec![RegionStat { region: RegionId(1), rcus, ..RegionStat::default() }];
        let (_, (listed, set)) = bench.keeper.report(false);
        reports.push((set.rcus, listed.first().map(|stat| stat.rcus)));
    }
    assert_eq!(reports, [(800, None), (0, None), (800, None), (0, Some(400))]);
}

#[tokio::test(start_paused = true)]
async fn statistics_follow_a_handshake_without_a_list() {
    let bench = bench((1..=2_000).map(|region| (region, 1)));
    // The even regions have a load that is too small to count as a change. The others are large and idle.
    let stat = |region: u64| RegionStat {
        region: RegionId(region),
        rcus: region.is_multiple_of(2).into(),
        approximate_bytes: 1 << 30,
        ..RegionStat::default()
    };
    *bench.roles.1.lock() = (1..=2_000).map(stat).collect();
    let (_, (listed, set)) = bench.keeper.digest_handshake();
    assert_eq!((listed.len(), set.complete, set.count, set.rcus), (0, false, 2_000, 1_000));
    let heartbeats: Vec<_> = (0..11).map(|_| bench.keeper.report(false).1.0).collect();
    let sizes: Vec<usize> = heartbeats.iter().map(Vec::len).collect();
    assert_eq!(sizes, [0, 0, 0, 0, 165, 167, 167, 167, 167, 167, 0]);
    let regions: BTreeSet<u64> = heartbeats.iter().flatten().map(|stat| stat.region_id).collect();
    assert_eq!(regions, (2..=2_000).step_by(2).collect());
}

#[tokio::test(start_paused = true)]
async fn ten_thousand_regions_need_one_task_and_one_timer() {
    const MANY: u64 = 10_000;
    let bench = bench((1..=MANY).map(|region| (region, 1)));
    let handles = tokio::runtime::Handle::current();
    let before = handles.metrics().num_alive_tasks();
    for _ in 0..3 {
        bench.grant((1..=MANY).map(|region| (region, 1))).unwrap();
        bench.advance(500).await;
    }
    assert_eq!(handles.metrics().num_alive_tasks(), before);
    assert_eq!(bench.roles().len(), 10_000, "each became writable once");
    // Renew only half of the regions.
    bench.grant((1..=MANY / 2).map(|region| (region, 1))).unwrap();
    bench.advance(600).await;
    let told = bench.roles();
    assert_eq!(told.len(), 5_000);
    assert!(told.iter().all(|(region, _, role)| *region > MANY / 2 && *role == RegionRole::ReadOnly));
    bench.advance(1_000).await;
    assert_eq!(bench.roles().len(), 5_000);
}

/// Checks `has_unwritable_region` at each stage of a migration to and from this datanode.
#[tokio::test(start_paused = true)]
async fn a_node_is_awaited_while_one_of_its_regions_has_no_writer_or_is_about_to_move() {
    let bench = bench([]);
    let keeper = &bench.keeper;
    assert!(!keeper.has_unwritable_region(), "it has nothing");
    keeper.apply_event(RegionServerEvent::Registered(RegionId(1), Epoch(1)));
    assert!(keeper.has_unwritable_region(), "it was told to lead, and has no lease");
    bench.grant([(1, 1)]).unwrap();
    assert!(!keeper.has_unwritable_region());
    keeper.apply_event(RegionServerEvent::RegisteredCandidate(RegionId(2), Epoch(7)));
    assert!(keeper.has_unwritable_region(), "it is a candidate");
    keeper.apply_event(RegionServerEvent::Registered(RegionId(2), Epoch(8)));
    assert!(keeper.has_unwritable_region());
    bench.grant([(1, 1), (2, 8)]).unwrap();
    assert!(!keeper.has_unwritable_region());
    keeper.stop(RegionId(2), Epoch(8));
    assert!(keeper.has_unwritable_region(), "another node waits for what it wrote last");
    keeper.apply_event(RegionServerEvent::Deregistered(RegionId(2)));
    assert!(!keeper.has_unwritable_region());
}

/// Checks that writes wait during a split, and that each key is then admitted only by the region that
/// contains it under the new epoch.
#[tokio::test(start_paused = true)]
async fn a_key_is_admitted_where_it_is_and_waits_for_a_split() {
    let bench = bench([]);
    let keeper = &bench.keeper;
    let range = |start: &str, end: &str| {
        Some(KeyRange { keyspace_id: 1, start: start.into(), end: end.into(), hashed: false })
    };
    keeper.apply_event_with_range(RegionServerEvent::Registered(RegionId(1), Epoch(1)), range("", ""));
    bench.grant([(1, 1)]).unwrap();
    let wait = Duration::from_millis(500);
    let admit = async |region, key: &str| keeper.admit(RegionId(region), key.as_bytes(), wait).await;
    assert_eq!(admit(1, "z").await.unwrap().epoch(), Epoch(1));
    keeper.stop(RegionId(1), Epoch(1));
    let waits = async {
        let (low, high) = tokio::join!(admit(1, "a"), admit(1, "z"));
        (low.unwrap().epoch(), high.unwrap_err())
    };
    let split = async {
        bench.advance(20).await;
        keeper.apply_event_with_range(RegionServerEvent::Registered(RegionId(1), Epoch(2)), range("", "m"));
        keeper.apply_event_with_range(RegionServerEvent::Registered(RegionId(2), Epoch(2)), range("m", ""));
        bench.advance(20).await;
        bench.grant([(1, 2), (2, 2)]).unwrap();
    };
    let ((epoch, refused), ()) = tokio::join!(waits, split);
    assert_eq!(epoch, Epoch(2));
    let status = tonic::Status::from(refused);
    let named = metasrv_proto::key::route_in(&status).unwrap();
    assert_eq!((status.code(), named.region_id, named.epoch), (tonic::Code::FailedPrecondition, 2, 2));
    assert!(keeper.covers(RegionId(1), b"a").is_ok() && keeper.covers(RegionId(1), b"m").is_err());
    assert_eq!(admit(2, "m").await.unwrap().epoch(), Epoch(2));
    assert!(admit(3, "m").await.is_err(), "it is not open");
}

/// Checks that a write to a candidate waits for its upgrade, and fails within 200 ms if no upgrade comes.
#[tokio::test(start_paused = true)]
async fn a_put_waits_for_a_candidate_that_is_about_to_lead() {
    let bench = bench([]);
    let keeper = &bench.keeper;
    keeper.apply_event(RegionServerEvent::RegisteredCandidate(RegionId(1), Epoch(1)));
    keeper.apply_event(RegionServerEvent::RegisteredCandidate(RegionId(2), Epoch(1)));
    let admit = async |region, wait| keeper.admit(RegionId(region), b"k", Duration::from_secs(wait)).await;
    let upgrade = async {
        bench.advance(20).await;
        keeper.apply_event(RegionServerEvent::Registered(RegionId(1), Epoch(2)));
        bench.grant([(1, 2)]).unwrap();
    };
    let (admitted, ()) = tokio::join!(admit(1, 10), upgrade);
    assert_eq!(admitted.unwrap().epoch(), Epoch(2));
    for (wait, most_ms) in [(0, 0), (10, 200)] {
        let began = tokio::time::Instant::now();
        assert_eq!(admit(2, wait).await.unwrap_err(), NotWritable::Candidate(RegionId(2)).into());
        assert!(began.elapsed() <= Duration::from_millis(most_ms), "{:?}", began.elapsed());
    }
}

/// Checks that the remaining lease of a stopped region confirms no new read, because another process may
/// already be writing.
#[tokio::test(start_paused = true)]
async fn a_stopped_region_proves_no_read_by_its_lease() {
    let bench = bench([(1, 1)]);
    bench.grant([(1, 1)]).unwrap();
    let before = bench.keeper.read_guard(RegionId(1)).unwrap();
    bench.keeper.stop(RegionId(1), Epoch(1));
    before.confirm().await.expect("what it read was true when that began");
    assert!(bench.keeper.read_guard(RegionId(1)).unwrap().confirm().await.is_err());
}

/// Simulates a failover that opens 25 regions every 5 ms, each batch followed by an unscheduled heartbeat.
#[tokio::test(start_paused = true)]
async fn only_scheduled_heartbeats_of_a_large_datanode_collect_figures() {
    let told = Arc::new(RoleRecorder::default());
    let keeper = RegionAliveKeeper::new(
        told.clone(),
        Arc::new(TokioClock(Instant::now())),
        Duration::from_secs(3_600),
    );
    let open = |region| keeper.apply_event(RegionServerEvent::Registered(RegionId(region), Epoch(1)));
    (1..=3_000).for_each(open);
    keeper.report(true);
    let last = RegionStat { region: RegionId(7_975), rcus: 1, approximate_bytes: 9, ..RegionStat::default() };
    told.1.lock().extend([RegionStat { region: RegionId(1), rcus: 1, ..RegionStat::default() }, last]);
    let mut collections = 0;
    for first in (3_001..7_976).step_by(25) {
        tokio::time::advance(Duration::from_millis(5)).await;
        (first..first + 25).for_each(open);
        let (_, (listed, set)) = keeper.unscheduled_report();
        assert!(set.count == first + 24 && listed.iter().any(|stat| stat.region_id == first));
        collections += set.rcus;
    }
    assert_eq!(collections, 0);
    let (_, (listed, set)) = keeper.report(false);
    assert_eq!(set.rcus, 2);
    assert!(listed.iter().any(|stat| (stat.region_id, stat.approximate_bytes) == (7_975, 9)));
}
