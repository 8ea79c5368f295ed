//! Tests of one region's lease, with a manual clock.

use super::*;
use crate::clock::ManualClock;

const LEASE_LENGTH: Duration = Duration::from_millis(1_000);
const REGION: RegionId = RegionId(7);

fn leader_handle() -> (Arc<ManualClock>, RegionLeaseHandle) {
    let clock = Arc::new(ManualClock::default());
    clock.set(5_000);
    let handle = opened(OpenMode::writer(Epoch(2)), &clock);
    (clock, handle)
}

fn opened(options: OpenMode, clock: &Arc<ManualClock>) -> RegionLeaseHandle {
    let (writes, server) = (Arc::default(), Weak::<crate::tests::MemoryRegionServer>::new());
    let opening = LeaseInit { options, range: None, version: 1, stopped: Epoch(0), writes, server };
    RegionLeaseHandle::new(REGION, opening, Arc::default(), clock.clone())
}

fn at(millis: u64) -> BootTime {
    BootTime::from_millis(millis)
}

#[test]
fn an_opened_region_is_read_only_until_a_grant_for_its_epoch() {
    let (clock, handle) = leader_handle();
    assert_eq!(handle.write_guard().unwrap_err(), NotWritable::NotLeased(REGION));
    assert_eq!(handle.grant(Epoch(1), at(5_000), LEASE_LENGTH), GrantEffect::Ignored);
    assert_eq!(handle.grant(Epoch(3), at(5_000), LEASE_LENGTH), GrantEffect::Ignored);
    assert_eq!(handle.grant(Epoch(2), at(5_000), LEASE_LENGTH), GrantEffect::Revived);
    assert_eq!(handle.role(), RegionRole::Writer);
    let guard = handle.write_guard().unwrap();
    assert_eq!(guard.epoch(), Epoch(2));
    clock.set(5_989);
    assert_eq!(guard.check(), Ok(()));
    clock.set(5_990);
    assert_eq!(guard.check(), Err(NotWritable::Expired { region: REGION, ago: Duration::ZERO }));
    assert!(handle.write_guard().is_err(), "the deadline alone ends it; no timer has to run");
}

#[test]
fn an_expired_region_is_writable_again_without_help() {
    let (clock, handle) = leader_handle();
    handle.grant(Epoch(2), at(5_000), LEASE_LENGTH);
    clock.set(9_000);
    assert_eq!(handle.role(), RegionRole::ReadOnly);
    assert_eq!(handle.grant(Epoch(2), at(8_900), LEASE_LENGTH), GrantEffect::Revived);
    assert!(handle.write_guard().is_ok());
}

#[test]
fn a_grant_that_comes_after_its_own_deadline_revives_nothing() {
    let (clock, handle) = leader_handle();
    clock.set(9_000);
    assert_eq!(handle.grant(Epoch(2), at(5_100), LEASE_LENGTH), GrantEffect::Ignored);
    assert!(handle.write_guard().is_err());
}

#[test]
fn an_answer_from_before_the_opening_says_nothing_about_it() {
    let (clock, handle) = leader_handle();
    assert_eq!(handle.grant(Epoch(2), at(4_999), LEASE_LENGTH), GrantEffect::Ignored);
    assert!(handle.is_newer_than(at(4_999)) && !handle.is_newer_than(at(5_000)));
    handle.grant(Epoch(2), at(5_000), LEASE_LENGTH);
    clock.set(5_100);
    handle.raise(OpenMode::writer(Epoch(3)), None, 2);
    assert!(handle.write_guard().is_err(), "a raised epoch takes the right away");
    assert_eq!(handle.grant(Epoch(3), at(5_050), LEASE_LENGTH), GrantEffect::Ignored);
    assert_eq!(handle.grant(Epoch(3), at(5_100), LEASE_LENGTH), GrantEffect::Revived);
}

#[test]
fn a_closed_region_stays_closed_and_its_roles_are_told_once() {
    let (clock, handle) = leader_handle();
    assert_eq!(handle.take_role_change(), None, "read-only is what an opened region is");
    handle.grant(Epoch(2), at(5_000), LEASE_LENGTH);
    assert_eq!(handle.take_role_change(), Some((Epoch(2), RegionRole::Writer)));
    assert_eq!(handle.take_role_change(), None);
    clock.set(6_000);
    assert_eq!(handle.take_role_change(), Some((Epoch(2), RegionRole::ReadOnly)));
    handle.close();
    assert_eq!(handle.grant(Epoch(2), at(6_000), LEASE_LENGTH), GrantEffect::Ignored);
    assert_eq!(handle.write_guard().unwrap_err(), NotWritable::NotOpen(REGION));
}
/// Checks that a stopped region ignores late grants for its epoch and lets its in-flight write finish. A
/// higher epoch can be leased again.
#[tokio::test]
async fn a_stopped_region_refuses_its_epoch_for_good_and_waits_for_its_writes() {
    let (_, handle) = leader_handle();
    handle.grant(Epoch(2), at(5_000), LEASE_LENGTH);
    let guard = handle.write_guard().unwrap();
    handle.stop(Epoch(2));
    assert_eq!(handle.write_guard().unwrap_err(), NotWritable::Downgraded(REGION));
    assert_eq!(handle.role(), RegionRole::Stopped);
    assert_eq!(handle.grant(Epoch(2), at(5_000), LEASE_LENGTH), GrantEffect::Ignored, "a late answer");
    assert_eq!(guard.check(), Ok(()), "what was under way may end");
    let waits = tokio::time::timeout(Duration::from_millis(20), handle.writes.drained()).await;
    assert!(waits.is_err(), "a write is under way");
    drop(guard);
    tokio::time::timeout(Duration::from_secs(20), handle.writes.drained()).await.expect("none is left");
    handle.raise(OpenMode::writer(Epoch(3)), None, 2);
    assert_eq!(handle.role(), RegionRole::ReadOnly);
    assert_eq!(handle.grant(Epoch(3), at(5_000), LEASE_LENGTH), GrantEffect::Revived);
    assert!(handle.write_guard().is_ok());
}

/// The leader may stop an epoch that the datanode has not learnt yet. The reply must be true for the older one.
#[test]
fn a_stop_under_a_newer_epoch_also_stops_the_current_one() {
    let (_, handle) = leader_handle();
    handle.grant(Epoch(2), at(5_000), LEASE_LENGTH);
    handle.stop(Epoch(3));
    assert_eq!(handle.write_guard().unwrap_err(), NotWritable::Downgraded(REGION));
    assert_eq!(handle.grant(Epoch(2), at(5_000), LEASE_LENGTH), GrantEffect::Ignored);
}

#[test]
fn a_candidate_is_granted_nothing_until_it_leads_under_a_higher_epoch() {
    let clock = Arc::new(ManualClock::default());
    let handle = opened(OpenMode::candidate(Epoch(2)), &clock);
    assert_eq!(handle.grant(Epoch(2), at(0), LEASE_LENGTH), GrantEffect::Ignored);
    assert_eq!(handle.write_guard().unwrap_err(), NotWritable::Candidate(REGION));
    handle.raise(OpenMode::writer(Epoch(2)), None, 2);
    assert_eq!(handle.mode(), OpenMode::candidate(Epoch(2)), "the same epoch has another leader");
    handle.raise(OpenMode::writer(Epoch(3)), None, 2);
    assert_eq!(handle.grant(Epoch(3), at(0), LEASE_LENGTH), GrantEffect::Revived);
}

#[test]
fn a_pause_ends_by_itself() {
    let (clock, handle) = leader_handle();
    handle.grant(Epoch(2), at(5_000), LEASE_LENGTH);
    let under_way = handle.write_guard().unwrap();
    handle.pause(Duration::from_millis(200));
    clock.set(5_199);
    assert_eq!(handle.write_guard().unwrap_err(), NotWritable::Downgraded(REGION));
    assert_eq!(under_way.check(), Ok(()));
    clock.set(5_200);
    assert!(handle.write_guard().is_ok());
}

#[test]
fn a_lease_is_waived_for_one_epoch_and_only_while_the_storage_is_relied_on() {
    let (_, handle) = leader_handle();
    let not_leased = || handle.write_guard().err() == Some(NotWritable::NotLeased(REGION));
    handle.common_lease.set_until_refused(true);
    assert!(not_leased());
    handle.waive_lease(Epoch(2));
    assert_eq!(handle.write_guard().unwrap().until(), BootTime::MAX);
    handle.common_lease.set_until_refused(false);
    assert!(not_leased());
    handle.common_lease.set_until_refused(true);
    handle.raise(OpenMode::writer(Epoch(3)), None, 2);
    assert!(not_leased());
}
