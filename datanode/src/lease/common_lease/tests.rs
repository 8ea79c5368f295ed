//! Tests that renewal by digest grants as much as renewal by a full region list, never more, and only what
//! the leader has recorded.
//!
//! Random scripts apply the same events to two keepers, one for each kind of renewal. Responses may be late,
//! duplicated or reordered.

use std::collections::BTreeSet;

use metasrv_core::id::{Epoch, RegionId};
use metasrv_proto::admin::RenewedSet;
use metasrv_proto::meta::RegionLease;
use proptest::prelude::*;

use self::world::{Step, World, any_step, leased};
use crate::region_server::RegionServerEvent;
use crate::response_handler::{HeartbeatResponseHandler as _, ResponseContext};

mod world;

fn run(script: Vec<Step>, exactly: bool) -> Result<(), TestCaseError> {
    let mut world = World::new();
    for step in script {
        world.step(step);
        world.check(exactly)?;
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, ..ProptestConfig::default() })]

    /// Responses arrive in order, as on a stream, but may be duplicated.
    #[test]
    fn digests_renew_exactly_what_lists_do(script in prop::collection::vec(any_step(false), 0..120)) {
        run(script, true)?;
    }

    /// With reordered responses, digests may renew less than lists, but never more.
    #[test]
    fn digests_never_renew_more_than_lists(script in prop::collection::vec(any_step(true), 0..120)) {
        run(script, false)?;
    }
}

#[test]
fn what_changed_since_the_request_takes_nothing_from_its_answer() {
    let mut world = leased(4);
    world.step(Step::Pass(100));
    let before = world.until(0);
    world.step(Step::Send);
    let sent_at = world.millis;
    world.step(Step::Serve);
    world.step(Step::Close(1));
    world.step(Step::Open(1));
    world.step(Step::Stop(2));
    world.step(Step::Route(3));
    world.step(Step::Open(3));
    world.step(Step::Deliver(0));
    assert_eq!(world.until(0), sent_at + 990, "from the sending of the request");
    assert!(world.until(0) > before);
    assert_eq!([1, 2, 3].map(|region| world.until(region)), [0, 0, 0]);
    world.beat();
    assert!(world.until(1) > world.until(0).saturating_sub(1) && world.until(3) > 0 && world.until(2) == 0);
}

#[test]
fn a_region_that_is_left_out_keeps_what_it_had_and_no_more() {
    let mut world = leased(3);
    let had = world.until(1);
    world.step(Step::Withhold(1, true));
    world.step(Step::Pass(100));
    world.beat();
    world.beat();
    assert_eq!(world.until(1), had);
    assert!(world.until(0) > had);
    world.step(Step::Withhold(1, false));
    world.beat();
    assert_eq!(world.until(1), world.until(0));
}

#[test]
fn an_answer_that_names_another_set_is_refused() {
    let mut world = leased(2);
    let before = world.until(0);
    world.step(Step::Pass(100));
    world.step(Step::Send);
    world.step(Step::Serve);
    let good = world.sides[0].answers.pop_front().unwrap();
    let changed = |change: fn(&mut RegionLease, &mut RenewedSet)| {
        let mut response = good.clone();
        let lease = response.region_lease.as_mut().unwrap();
        let mut renewed = lease.renewed_set.take().unwrap();
        change(lease, &mut renewed);
        lease.renewed_set = Some(renewed);
        let context = &mut ResponseContext { response: &response, sent_at: None };
        world.sides[0].keeper.handle(context).map(drop)
    };
    assert!(changed(|_, renewed| renewed.digest ^= 1).is_err());
    assert!(changed(|_, renewed| renewed.count += 1).is_err());
    assert!(changed(|_, renewed| renewed.version += 1).is_err());
    assert!(changed(|lease, _| lease.duration_since_epoch -= 1).is_err());
    assert_eq!(world.until(0), before);
    assert_eq!(changed(|_, renewed| renewed.revision = 0), Ok(()));
    assert_eq!(world.until(0), before, "older than what was taken");
    assert_eq!(changed(|_, _| {}), Ok(()));
    assert!(world.until(0) > before);
}

/// Checks that responses delayed by 4 s still renew a 5 s lease, while the datanode sends change reports at
/// its maximum rate of one per 20 ms.
#[test]
fn answers_that_come_seconds_late_renew_under_load() {
    let mut world = leased(2);
    let late = 4_000 / 20;
    for turn in 0..3 * late {
        let change = if turn % 2 == 0 { Step::Open(7) } else { Step::Close(7) };
        world.routes.insert(7, 1);
        [change, Step::Pass(16), Step::Send, Step::Serve].into_iter().for_each(|step| world.step(step));
        if turn >= late {
            let mut answer = world.sides[0].answers.pop_front().unwrap();
            answer.region_lease.as_mut().unwrap().lease_ms = 5_000;
            world.sides[0].hand_over(&answer);
            assert!(world.until(0) > world.millis, "the node may not write after {turn} reports");
        }
    }
}

#[test]
fn a_later_leader_with_shorter_leases_shortens_none_and_lengthens_none_too_much() {
    let mut world = leased(2);
    let had = world.until(0);
    world.step(Step::Route(7));
    world.step(Step::Open(7));
    world.step(Step::Send);
    let sent_at = world.millis;
    world.step(Step::Serve);
    let mut answer = world.sides[0].answers.pop_front().unwrap();
    answer.region_lease.as_mut().unwrap().lease_ms = 100;
    world.sides[0].hand_over(&answer);
    assert_eq!(world.until(0), had);
    assert_eq!(world.until(7), sent_at + 99, "not as long as what others were granted before");
}

/// Checks that each heartbeat of a datanode with 10,000 regions lists only a few, and that all are listed
/// within the full report interval.
#[test]
fn a_steady_request_lists_nothing_but_what_has_changed_and_whose_turn_it_is() {
    let mut world = leased(10_000);
    let mut listed = BTreeSet::new();
    let mut largest = 0;
    for _ in 0..610 {
        world.step(Step::Pass(999));
        let (_, (stats, set)) = world.sides[0].keeper.report(false);
        assert!(!set.complete && set.count == 10_000);
        largest = largest.max(stats.len());
        listed.extend(stats.iter().map(|stat| stat.region_id));
    }
    assert_eq!(listed.len(), 10_000, "each within the full report interval");
    assert!(largest <= 18, "{largest} were listed at once");
    world.event(RegionServerEvent::Registered(RegionId(77_777), Epoch(3)));
    world.event(RegionServerEvent::Deregistered(RegionId(5)));
    let (_, (stats, set)) = world.sides[0].keeper.report(false);
    assert!(stats.iter().any(|stat| (stat.region_id, stat.epoch) == (77_777, 3)));
    assert_eq!(set.closed_region_ids, [5]);
}
