//! Tests of the checks' schedule, their counts, stuck writes and unscheduled heartbeats, in virtual time.
//! `src/tests/write_health.rs` checks what reaches the heartbeat stream.

use parking_lot::{Mutex, MutexGuard};

use async_trait::async_trait;
use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::time::BootTime;
use metasrv_proto::admin;

use super::*;
use crate::clock::ManualClock;
use crate::{Abilities, OpenOptions, RegionRole, RegionServer, RegionServerEvent, RegionStat, WriteGuard};

const SECOND: Duration = Duration::from_secs(1);
const FOREVER: Duration = Duration::from_secs(1_000_000);

/// The behaviour of a check that begins now, and the record of past checks.
#[derive(Default)]
struct Script {
    takes: Duration,
    error: Option<String>,
    panics: bool,
    idle_interval: Duration,
    last_write: Option<Instant>,
    began: Vec<Instant>,
}

#[derive(Default)]
struct ScriptedStorage {
    script: Mutex<Script>,
    /// Each running check holds a clone.
    running: Arc<()>,
}

#[async_trait]
impl StorageCheck for ScriptedStorage {
    async fn check_storage(&self) -> Result<(), RegionError> {
        let _running = Arc::clone(&self.running);
        let (takes, error, panics) = {
            let mut script = self.script.lock();
            script.began.push(Instant::now());
            (script.takes, script.error.clone(), script.panics)
        };
        assert!(!panics, "planted panic");
        sleep(takes).await;
        error.map_or(Ok(()), |error| Err(RegionError::new(error)))
    }

    fn idle_interval(&self) -> Duration {
        self.script.lock().idle_interval
    }

    fn last_write_age(&self) -> Option<Duration> {
        let (panics, last_write) = Some(self.script.lock()).map(|it| (it.panics, it.last_write))?;
        assert!(!panics, "planted panic");
        last_write.map(|began| began.elapsed())
    }
}

#[async_trait]
impl RegionServer for ScriptedStorage {
    async fn open_for_writing(&self, _: &crate::OpenRequest) -> Result<(), RegionError> {
        Ok(())
    }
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
    fn abilities(&self) -> Abilities<'_> {
        Abilities::default().with_storage_check(self)
    }
}

struct Bench {
    storage: Arc<ScriptedStorage>,
    keeper: Arc<RegionAliveKeeper>,
    start: Instant,
    /// The times of the unscheduled heartbeats.
    heartbeats: Arc<Mutex<Vec<Instant>>>,
    _tasks: JoinSet<()>,
}

impl Bench {
    /// Starts the background tasks. The first check begins at time 0.
    fn start(script: Script) -> Bench {
        let storage = Arc::new(ScriptedStorage { script: Mutex::new(script), running: Arc::default() });
        let keeper =
            Arc::new(RegionAliveKeeper::new(storage.clone(), Arc::new(ManualClock::default()), FOREVER));
        let (mut tasks, heartbeats) = (JoinSet::new(), Arc::<Mutex<Vec<Instant>>>::default());
        tasks.spawn(sample_writes(Arc::clone(&keeper)));
        tasks.spawn(report_changes(Arc::clone(&keeper)));
        tasks.spawn(check_storage(Arc::clone(&keeper)));
        let (watched, sent) = (Arc::clone(&keeper), Arc::clone(&heartbeats));
        tasks.spawn(async move {
            loop {
                watched.urgent().await;
                sent.lock().push(Instant::now());
            }
        });
        Bench { storage, keeper, start: Instant::now(), heartbeats, _tasks: tasks }
    }

    /// Starts with an idle interval of 10 s, and returns at 5.5 s. The latest check began at 4 s.
    async fn calm() -> Bench {
        let bench = Bench::start(Script { idle_interval: 10 * SECOND, ..Script::default() });
        assert_eq!(bench.checks_until(5.5).await, [0., 1., 2., 3., 4.]);
        assert_eq!(bench.take_heartbeats(), [4.]);
        bench
    }

    fn script(&self) -> MutexGuard<'_, Script> {
        self.storage.script.lock()
    }

    /// Waits until `seconds` after the start, and returns the report of that moment.
    async fn report_at(&self, seconds: f64) -> admin::WriteHealth {
        sleep_until(self.start + Duration::from_secs_f64(seconds)).await;
        self.keeper.health.report(true).unwrap()
    }

    async fn run_at(&self, seconds: f64) -> (bool, u32) {
        self.report_at(seconds).await.storage_checks.map(|run| (run.failed, run.count)).unwrap()
    }

    /// Waits until `seconds` after the start, and returns the starts of the checks since the last call.
    async fn checks_until(&self, seconds: f64) -> Vec<f64> {
        self.report_at(seconds).await;
        self.script().began.drain(..).map(|at| (at - self.start).as_secs_f64()).collect()
    }

    fn take_heartbeats(&self) -> Vec<f64> {
        self.heartbeats.lock().drain(..).map(|at| (at - self.start).as_secs_f64()).collect()
    }

    /// Opens a region, and begins a write to it.
    fn write(&self, region: u64) -> WriteGuard {
        let region = RegionId(region);
        self.keeper.apply_event(RegionServerEvent::Registered(region, Epoch(1)));
        let (clock, writes) = (Arc::new(ManualClock::default()), self.keeper.writes(region).unwrap());
        WriteGuard::new(region, Epoch(1), BootTime::MAX, clock, &writes)
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_counts_equal_results_and_each_turn_sends_a_heartbeat() {
    let bench = Bench::start(Script { takes: SECOND / 4, ..Script::default() });
    assert_eq!(bench.report_at(0.125).await.storage_checks, Some(admin::StorageChecks::default()));
    let passed = admin::StorageChecks { count: 8, for_ms: 7_500, latest_ms_ago: 500, ..Default::default() };
    assert_eq!(bench.report_at(7.5).await.storage_checks, Some(passed));

    bench.script().error = Some(format!("x{}", "é".repeat(300)));
    let failed = bench.report_at(14.5).await.storage_checks.unwrap();
    assert_eq!((failed.failed, failed.count, failed.for_ms, failed.error.len()), (true, 7, 6_500, 511));
    let health = bench.keeper.write_health();
    assert_eq!((health.passed_checks, health.failed_checks, health.error), (0, 7, Some(failed.error)));

    bench.script().error = None;
    assert_eq!(bench.run_at(30.5).await, (false, 16));
    assert_eq!(bench.take_heartbeats(), [4.25, 8.25, 12.25, 15.25, 19.25]);
}

#[tokio::test(start_paused = true)]
async fn a_hang_fails_once_a_second_piles_nothing_up_and_ends_within_four_seconds() {
    let bench = Bench::start(Script { takes: FOREVER, ..Script::default() });
    assert_eq!(bench.run_at(1.5).await, (false, 0));
    for second in 2..=120 {
        assert_eq!(bench.run_at(f64::from(second) + 0.5).await, (true, second - 1));
        assert_eq!(Arc::strong_count(&bench.storage.running), 2, "one check runs");
    }
    assert_eq!(bench.take_heartbeats(), [2., 6.]);
    bench.script().takes = Duration::ZERO;
    assert_eq!(bench.run_at(124.5).await, (false, 1));
}

#[tokio::test(start_paused = true)]
async fn a_late_success_never_passes_and_a_late_error_is_shown() {
    let bench = Bench::start(Script { takes: SECOND * 5 / 2, ..Script::default() });
    assert_eq!(bench.run_at(4.75).await, (true, 2));
    bench.script().error = Some("no route to host".to_owned());
    let run = bench.report_at(7.75).await.storage_checks.unwrap();
    assert_eq!((run.count, run.error.as_str()), (3, "no route to host"));

    let slow = Bench::start(Script { takes: SECOND * 3 / 2, ..Script::default() });
    assert_eq!(slow.run_at(7.75).await, (false, 5));
}

#[tokio::test(start_paused = true)]
async fn a_pause_of_the_process_is_one_failure_and_no_stuck_write() {
    let bench = Bench::start(Script { takes: FOREVER, ..Script::default() });
    let _write = bench.write(1);
    bench.report_at(1.5).await;
    bench.script().takes = Duration::ZERO;
    tokio::time::advance(60 * SECOND).await;
    assert_eq!(bench.report_at(62.).await.stuck_regions, 0);
    assert_eq!((bench.run_at(62.).await, bench.take_heartbeats().len()), ((false, 1), 1));
}

#[tokio::test(start_paused = true)]
async fn a_panic_is_a_failed_check() {
    let bench = Bench::start(Script { panics: true, ..Script::default() });
    let run = bench.report_at(2.5).await.storage_checks.unwrap();
    assert!(run.failed && run.count == 3 && run.error.contains("planted panic"), "{run:?}");
    bench.script().panics = false;
    assert_eq!(bench.run_at(3.5).await, (false, 1));
}

#[tokio::test(start_paused = true)]
async fn the_idle_interval_applies_after_five_passes_and_is_capped() {
    let bench = Bench::calm().await;
    assert_eq!(bench.checks_until(30.5).await, [14., 24.]);
    bench.script().error = Some("refused".to_owned());
    assert_eq!(bench.checks_until(36.5).await, [34., 35., 36.]);
    bench.script().error = None;
    assert_eq!(bench.checks_until(45.5).await, [37., 38., 39., 40., 41.]);
    bench.script().idle_interval = Duration::MAX;
    assert_eq!(bench.checks_until(170.5).await, [101., 161.]);
}

#[tokio::test(start_paused = true)]
async fn a_request_of_metasrv_causes_checks_at_once_and_one_heartbeat() {
    let bench = Bench::calm().await;
    bench.script().last_write = Some(Instant::now() - SECOND / 4);
    bench.keeper.health.note_checks_wanted();
    assert_eq!(bench.checks_until(7.).await, [5.5, 6.5], "the write is older than the request");
    bench.keeper.health.note_checks_wanted();
    assert_eq!(bench.checks_until(20.).await, [7.5, 8.5, 9.5, 10.5, 11.5]);
    assert_eq!(bench.take_heartbeats(), [5.5]);
}

#[tokio::test(start_paused = true)]
async fn giving_a_region_up_ends_the_idle_interval() {
    let bench = Bench::calm().await;
    drop(bench.write(1));
    bench.keeper.give_up(RegionId(1), Epoch(1), "a sync failed");
    assert_eq!(bench.checks_until(15.).await, [5.5, 6.5, 7.5, 8.5, 9.5]);
}

#[tokio::test(start_paused = true)]
async fn recent_writes_replace_checks_unless_writes_are_slow_or_checks_fail() {
    let bench = Bench::calm().await;
    let write_until = async |from: u32, to: u32| {
        for second in from..=to {
            bench.report_at(f64::from(second) + 0.5).await;
            bench.script().last_write = Some(Instant::now());
        }
    };
    write_until(5, 29).await;
    let run = bench.report_at(31.25).await.storage_checks.unwrap();
    assert_eq!((run.count, run.latest_ms_ago), (30, 1_750), "each write counts once");
    assert!(bench.checks_until(31.25).await.is_empty());

    bench.script().error = Some("refused".to_owned());
    let slow = bench.write(1);
    write_until(31, 35).await;
    drop(slow);
    write_until(36, 40).await;
    let checks = bench.checks_until(40.5).await;
    assert!(checks.ends_with(&[34., 35., 36., 37., 38., 39., 40.]), "{checks:?}");
    assert!(bench.run_at(40.5).await.0);
}

#[tokio::test(start_paused = true)]
async fn stuck_regions_are_reported_after_five_seconds_until_they_move_on() {
    let bench = Bench::calm().await;
    let mut writes: Vec<WriteGuard> = (1..=100).map(|region| bench.write(region)).collect();
    assert_eq!(bench.report_at(10.5).await.stuck_regions, 0);
    assert_eq!(bench.checks_until(10.5).await, [7., 8., 9., 10.], "slow writes end the idle interval");
    let report = bench.report_at(11.5).await;
    assert_eq!((report.stuck_regions, report.stuck_ms), (100, 5_500));
    assert_eq!(report.stuck_region_ids, Vec::from_iter(1..=64));
    assert_eq!(
        bench.keeper.health.report(false),
        Some(admin::WriteHealth { storage_checks: None, ..report })
    );

    writes.truncate(2);
    bench.keeper.apply_event(RegionServerEvent::Deregistered(RegionId(1)));
    assert_eq!(bench.report_at(12.5).await.stuck_region_ids, [2], "a closed region is not listed");
    assert_eq!(bench.keeper.write_health().stuck_regions, [RegionId(2)]);
    writes.clear();
    bench.report_at(20.).await;
    assert_eq!((bench.keeper.health.report(false), bench.take_heartbeats()), (None, vec![11., 13.]));
}

#[tokio::test(start_paused = true)]
async fn changes_cause_at_most_one_heartbeat_a_second() {
    let bench = Bench::calm().await;
    for change in 0..20 {
        bench
            .keeper
            .health
            .record_check(Instant::now(), if change % 2 == 0 { Err("x".into()) } else { Ok(()) });
        sleep(SECOND / 8).await;
    }
    assert_eq!(bench.take_heartbeats(), [5.5, 6.5, 7.5]);
}
