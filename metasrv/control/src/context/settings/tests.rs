//! Checks that operator settings survive a leader change, expire on time, and are written once. The tests use
//! no store: they pass a revision in place of a commit.

use metasrv_base::limits::{MAX_FAILOVER_PAUSE, MAX_RESTART_DURATION};
use metasrv_core::failover_brake::{BrakeDecision, FailoverBrake, FleetHealth, Limits, PauseReason};
use metasrv_core::id::Term;
use metasrv_store::schema::record::decode;

use super::*;

const WALL_CLOCK_MS: u64 = 1_700_000_000_000;

fn keys() -> Keys {
    Keys::new("/test")
}

fn node(id: u64) -> NodeKey {
    NodeKey::datanode(ClusterId(0), NodeId(id))
}

fn at(seconds: u64) -> BootTime {
    BootTime::from_millis(seconds * 1_000)
}

fn origin_at(seconds: u64, reason: &str) -> ChangeOrigin<'_> {
    ChangeOrigin { reason, term: Term(4), now: at(seconds), wall_ms: WALL_CLOCK_MS + seconds * 1_000 }
}

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Returns the record that a write stores, or `None` for a deletion.
fn written_record<M: prost::Message + Default>(write: &Write) -> Option<M> {
    match &write.change {
        StoreChange::Put { key, value } => {
            let record =
                Record { key: key.clone(), value: value.clone(), create_revision: 1, mod_revision: 1 };
            Some(decode(&record).unwrap())
        }
        StoreChange::Delete { .. } => None,
        other @ StoreChange::Update { .. } => panic!("{other:?}"),
    }
}

fn commit(settings: &mut OperatorSettings, (write, change): (Write, SettingChange), revision: i64) -> Write {
    settings.on_committed(change, revision);
    write
}

fn brake_decision(settings: &OperatorSettings, brake: &mut FailoverBrake, seconds: u64) -> BrakeDecision {
    settings.apply_to(brake, at(seconds));
    brake.verdict(0, at(seconds))
}

#[test]
fn a_cordon_is_in_force_when_it_is_committed_and_asking_twice_writes_once() {
    let mut settings = OperatorSettings::default();
    let prepared = settings.set_cordon(&keys(), node(3), true, origin_at(1, "disk is dying")).unwrap();
    assert!(!settings.is_cordoned(&node(3)), "in force before it was committed");
    assert!(
        settings.is_changing(SettingSubject::Node(node(3)))
            && !settings.is_changing(SettingSubject::Node(node(4)))
    );
    let write = commit(&mut settings, prepared, 7);
    assert_eq!(
        (write.change.key(), write.expected_mod_revision),
        (keys().node_settings(&node(3)).as_str(), 0)
    );
    let record: NodeOrderRecord = written_record(&write).unwrap();
    assert_eq!((record.cordoned, record.reason.as_str(), record.term), (true, "disk is dying", 4));
    assert!(settings.is_cordoned(&node(3)) && !settings.is_changing(SettingSubject::Node(node(3))));
    assert!(settings.set_cordon(&keys(), node(3), true, origin_at(2, "again")).is_none(), "written twice");

    let prepared = settings.set_cordon(&keys(), node(3), false, origin_at(3, "new disk")).unwrap();
    let write = commit(&mut settings, prepared, 8);
    assert_eq!((written_record::<NodeOrderRecord>(&write), write.expected_mod_revision), (None, 7));
    assert!(!settings.is_cordoned(&node(3)));
    assert!(settings.set_cordon(&keys(), node(3), false, origin_at(4, "again")).is_none());
}

/// Checks that a failed removal of an expired record is delayed. Otherwise the control loop spins between the
/// end of leadership and the end of the term.
#[test]
fn seed_101_a_record_that_cannot_be_removed_is_not_tried_again_at_once() {
    let mut settings = OperatorSettings::default();
    let prepared =
        settings.announce_restart(&keys(), (node(1), 0), seconds(60), origin_at(10, "kernel")).unwrap();
    commit(&mut settings, prepared, 5);
    let (_, (_, change)) = settings.remove_expired(&keys(), at(70)).unwrap();
    settings.on_failed(change, at(70));
    assert!(settings.remove_expired(&keys(), at(70)).is_none());
    assert!(settings.remove_expired(&keys(), at(71)).is_some());
}

#[test]
fn an_announced_restart_ends_at_its_time_and_its_record_goes_but_a_cordon_stays() {
    let mut settings = OperatorSettings::default();
    for id in [1, 2] {
        let prepared =
            settings.announce_restart(&keys(), (node(id), 0), seconds(60), origin_at(10, "kernel")).unwrap();
        let write = commit(&mut settings, prepared, 5);
        let record: NodeOrderRecord = written_record(&write).unwrap();
        assert_eq!(record.restarting_until_ms, WALL_CLOCK_MS + 70_000);
    }
    let prepared = settings.set_cordon(&keys(), node(2), true, origin_at(11, "")).unwrap();
    let write = commit(&mut settings, prepared, 6);
    assert_eq!(write.expected_mod_revision, 5);
    let restarting = settings.restarting_nodes(ClusterId(0), at(69));
    assert_eq!(restarting, BTreeMap::from([(NodeId(1), at(70)), (NodeId(2), at(70))]));
    assert_eq!(settings.restarting_nodes(ClusterId(1), at(69)), BTreeMap::new(), "another cluster");
    assert_eq!(settings.restarts_until(&node(1), at(69)), Some(at(70)));
    assert!(settings.remove_expired(&keys(), at(69)).is_none());

    assert_eq!(settings.restarting_nodes(ClusterId(0), at(70)), BTreeMap::new());
    let (outlived, prepared) = settings.remove_expired(&keys(), at(70)).unwrap();
    assert_eq!(outlived, node(1));
    assert!(settings.remove_expired(&keys(), at(70)).is_none(), "asked for twice while it is under way");
    let write = commit(&mut settings, prepared, 9);
    assert_eq!((written_record::<NodeOrderRecord>(&write), write.expected_mod_revision), (None, 5));
    assert!(
        settings.remove_expired(&keys(), at(70)).is_none() && settings.is_cordoned(&node(2)),
        "the cordon stays"
    );
}

#[test]
fn an_announcement_that_is_taken_back_is_over_at_once() {
    let mut settings = OperatorSettings::default();
    assert!(settings.announce_restart(&keys(), (node(1), 0), Duration::ZERO, origin_at(1, "")).is_none());
    let prepared = settings.announce_restart(&keys(), (node(1), 0), seconds(60), origin_at(1, "")).unwrap();
    commit(&mut settings, prepared, 5);
    let prepared =
        settings.announce_restart(&keys(), (node(1), 0), Duration::ZERO, origin_at(2, "")).unwrap();
    commit(&mut settings, prepared, 6);
    assert_eq!(settings.restarts_until(&node(1), at(2)), None);
}

#[test]
fn a_pause_holds_the_brake_and_ends_by_itself() {
    let (mut settings, mut brake) = (OperatorSettings::default(), FailoverBrake::new(Limits::default()));
    assert!(matches!(brake_decision(&settings, &mut brake, 1), BrakeDecision::Proceed { .. }));
    let prepared = settings.pause(&keys(), seconds(30), origin_at(10, "maintenance of the network"));
    let write = commit(&mut settings, prepared, 5);
    assert_eq!(
        written_record::<FailoverOrderRecord>(&write).unwrap().paused_until_ms,
        WALL_CLOCK_MS + 40_000
    );
    let why = PauseReason::Operator { until: at(40), reason: "maintenance of the network".to_owned() };
    assert_eq!(brake_decision(&settings, &mut brake, 39), BrakeDecision::Paused { why });
    assert_eq!(settings.failover_record(at(39)).paused_until_ms, WALL_CLOCK_MS + 40_000);
    assert!(matches!(brake_decision(&settings, &mut brake, 40), BrakeDecision::Proceed { .. }));
    assert_eq!(
        settings.failover_record(at(40)),
        FailoverOrderRecord::default(),
        "said to last though it is over"
    );
}

#[test]
fn a_resumption_ends_a_pause_and_overrides_the_brake_only_as_long_as_it_lasts() {
    let (mut settings, mut brake) = (OperatorSettings::default(), FailoverBrake::new(Limits::default()));
    brake.observe(FleetHealth { nodes: 6, silent: 6 }, at(1));
    let prepared = settings.pause(&keys(), seconds(100), origin_at(1, ""));
    commit(&mut settings, prepared, 5);
    let prepared = settings.resume(&keys(), seconds(20), origin_at(10, "they are really dead"));
    let write = commit(&mut settings, prepared, 6);
    assert_eq!(write.expected_mod_revision, 5);
    let record: FailoverOrderRecord = written_record(&write).unwrap();
    assert_eq!((record.paused_until_ms, record.resumed_until_ms), (0, WALL_CLOCK_MS + 30_000));
    assert!(matches!(brake_decision(&settings, &mut brake, 29), BrakeDecision::Proceed { .. }));
    let held = brake_decision(&settings, &mut brake, 30);
    assert!(matches!(held, BrakeDecision::Paused { why: PauseReason::TooManySilent { .. } }), "{held:?}");

    let prepared = settings.resume(&keys(), Duration::ZERO, origin_at(31, "only end the pause"));
    let write = commit(&mut settings, prepared, 7);
    assert_eq!(written_record::<FailoverOrderRecord>(&write).unwrap().resumed_until_ms, 0);
    assert!(matches!(brake_decision(&settings, &mut brake, 32), BrakeDecision::Paused { .. }));
}

#[test]
fn maintenance_lasts_until_it_is_switched_off_and_leaves_a_pause_alone() {
    let mut settings = OperatorSettings::default();
    let prepared = settings.pause(&keys(), seconds(100), origin_at(1, ""));
    commit(&mut settings, prepared, 5);
    let prepared = settings.set_maintenance(&keys(), true, origin_at(2, "moving racks")).unwrap();
    commit(&mut settings, prepared, 6);
    assert!(settings.maintenance() && settings.set_maintenance(&keys(), true, origin_at(3, "")).is_none());
    assert_eq!(settings.failover_record(at(50)).paused_until_ms, WALL_CLOCK_MS + 101_000);
    assert!(settings.failover_record(at(1_000_000)).maintenance, "it ended by itself");
    let prepared = settings.set_maintenance(&keys(), false, origin_at(4, "")).unwrap();
    commit(&mut settings, prepared, 7);
    assert!(!settings.maintenance());
}

#[test]
fn a_new_leader_goes_on_with_what_is_left_by_the_wall_clock() {
    let nodes = vec![
        (node(1), NodeOrderRecord { cordoned: true, ..NodeOrderRecord::default() }),
        (
            node(2),
            NodeOrderRecord { restarting_until_ms: WALL_CLOCK_MS + 30_000, ..NodeOrderRecord::default() },
        ),
        (node(3), NodeOrderRecord { restarting_until_ms: WALL_CLOCK_MS - 1, ..NodeOrderRecord::default() }),
        // This record comes from a leader whose clock was far ahead.
        (node(4), NodeOrderRecord { restarting_until_ms: u64::MAX, ..NodeOrderRecord::default() }),
    ];
    let nodes = nodes.into_iter().map(|(node, value)| (node, Versioned { value, revision: 5 })).collect();
    let value = FailoverOrderRecord {
        paused_until_ms: u64::MAX,
        maintenance: true,
        ..FailoverOrderRecord::default()
    };
    // The new leader's machine booted 100 s ago.
    let settings =
        OperatorSettings::load(nodes, Some(Versioned { value, revision: 9 }), at(100), WALL_CLOCK_MS);
    assert!(settings.is_cordoned(&node(1)) && !settings.is_cordoned(&node(2)) && settings.maintenance());
    let longest = at(100) + MAX_RESTART_DURATION;
    let restarting = BTreeMap::from([(NodeId(2), at(130)), (NodeId(4), longest)]);
    assert_eq!(
        settings.restarting_nodes(ClusterId(0), at(100)),
        restarting,
        "nothing lasts longer than it may"
    );
    let mut brake = FailoverBrake::new(Limits::default());
    settings.apply_to(&mut brake, at(100));
    assert!(matches!(brake.verdict(0, at(100)), BrakeDecision::Paused { .. }));
    let over = at(100) + MAX_FAILOVER_PAUSE;
    settings.apply_to(&mut brake, over);
    assert!(matches!(brake.verdict(0, over), BrakeDecision::Proceed { .. }), "a pause without an end");
}

#[test]
fn a_change_that_failed_changes_nothing_and_one_that_was_overtaken_takes_what_is_there() {
    let mut settings = OperatorSettings::default();
    let (_, change) = settings.set_cordon(&keys(), node(1), true, origin_at(1, "")).unwrap();
    drop(change);
    assert!(!settings.is_cordoned(&node(1)) && !settings.is_changing(SettingSubject::Node(node(1))));

    let (_, change) = settings.set_cordon(&keys(), node(1), true, origin_at(1, "")).unwrap();
    let external =
        NodeOrderRecord { restarting_until_ms: WALL_CLOCK_MS + 20_000, ..NodeOrderRecord::default() };
    let found = |value: Vec<u8>| Record {
        key: keys().node_settings(&node(1)),
        value,
        create_revision: 3,
        mod_revision: 33,
    };
    settings.on_conflict(
        change,
        Some(&found(metasrv_store::schema::record::encode(&external))),
        at(1),
        WALL_CLOCK_MS,
    );
    assert_eq!(settings.restarts_until(&node(1), at(1)), Some(at(21)));
    let (write, change) = settings.set_cordon(&keys(), node(1), true, origin_at(1, "")).unwrap();
    assert_eq!(write.expected_mod_revision, 33, "it would conflict for ever");

    settings.on_conflict(change, Some(&found(b"\xffgarbage".to_vec())), at(1), WALL_CLOCK_MS);
    let (write, change) = settings.set_cordon(&keys(), node(1), true, origin_at(1, "")).unwrap();
    assert_eq!(write.expected_mod_revision, 33, "garbage can be written over");
    settings.on_conflict(change, None, at(1), WALL_CLOCK_MS);
    assert!(!settings.is_cordoned(&node(1)));

    let (_, change) = settings.pause(&keys(), seconds(60), origin_at(1, ""));
    settings.on_conflict(change, None, at(1), WALL_CLOCK_MS);
    assert_eq!(settings.failover_record(at(1)), FailoverOrderRecord::default());
}

#[test]
fn a_decommissioned_node_stays_cordoned_until_somebody_says_otherwise() {
    let mut settings = OperatorSettings::default();
    assert!(settings.mark_decommissioned(&keys(), node(1), origin_at(1, "")).is_none(), "it is not cordoned");
    let prepared = settings.set_cordon(&keys(), node(1), true, origin_at(1, "")).unwrap();
    commit(&mut settings, prepared, 5);
    let prepared = settings.announce_restart(&keys(), (node(1), 0), seconds(60), origin_at(1, "")).unwrap();
    commit(&mut settings, prepared, 6);
    let prepared = settings.mark_decommissioned(&keys(), node(1), origin_at(2, "gone")).unwrap();
    let write = commit(&mut settings, prepared, 7);
    assert_eq!(write.expected_mod_revision, 6);
    let record: NodeOrderRecord = written_record(&write).unwrap();
    assert!(record.cordoned && record.decommissioned && record.restarting_until_ms == 0, "{record:?}");
    assert!(settings.is_cordoned(&node(1)) && settings.is_decommissioned(&node(1)));
    assert_eq!(settings.restarts_until(&node(1), at(3)), None, "nobody waits for it");
    assert!(settings.remove_expired(&keys(), at(100_000)).is_none());

    let prepared = settings.set_cordon(&keys(), node(1), false, origin_at(8, "repaired")).unwrap();
    assert_eq!(
        written_record::<NodeOrderRecord>(&commit(&mut settings, prepared, 8)),
        None,
        "nothing is left of it"
    );
    assert!(!settings.is_cordoned(&node(1)) && !settings.is_decommissioned(&node(1)));
}

/// Checks that the number of decommission records stays bounded when datanodes keep arriving with new ids.
#[test]
fn of_too_many_decommissioned_nodes_the_oldest_are_forgotten() {
    let record = NodeOrderRecord { cordoned: true, decommissioned: true, ..NodeOrderRecord::default() };
    let held = |revision| Versioned { value: record.clone(), revision };
    let mut nodes: Vec<_> =
        (0..1_002_u64).map(|id| (node(id), held(5_000 - i64::try_from(id).unwrap()))).collect();
    let cordoned = NodeOrderRecord { cordoned: true, ..NodeOrderRecord::default() };
    nodes.push((node(9_999), Versioned { value: cordoned, revision: 1 }));
    let mut settings = OperatorSettings::load(nodes, None, at(1), WALL_CLOCK_MS);
    assert_eq!(
        settings.excess_decommissioned(),
        [node(1_001), node(1_000)],
        "by when they were decommissioned"
    );
    for gone in settings.excess_decommissioned() {
        let prepared = settings.delete_node_setting(&keys(), gone).unwrap();
        commit(&mut settings, prepared, 9_000);
    }
    assert_eq!(settings.excess_decommissioned(), []);
    assert!(settings.is_cordoned(&node(9_999)) && settings.is_cordoned(&node(0)));
}

/// Checks that a setting keeps its duration under a leader whose wall clock is off by hours, and that a
/// setting from an old snapshot counts as expired.
#[test]
fn a_next_leader_with_another_wall_clock_goes_by_what_was_left() {
    let mut settings = OperatorSettings::default();
    let prepared =
        settings.announce_restart(&keys(), (node(1), 0), seconds(60), origin_at(10, "kernel")).unwrap();
    let node_order: NodeOrderRecord = written_record(&commit(&mut settings, prepared, 5)).unwrap();
    let prepared = settings.pause(&keys(), seconds(120), origin_at(10, "switches"));
    let failover_order: FailoverOrderRecord = written_record(&commit(&mut settings, prepared, 6)).unwrap();
    for wall_ms in [WALL_CLOCK_MS - 7_200_000, WALL_CLOCK_MS + 180_000, WALL_CLOCK_MS + 7_200_000] {
        let held = vec![(node(1), Versioned { value: node_order.clone(), revision: 5 })];
        let failover = Some(Versioned { value: failover_order.clone(), revision: 6 });
        let next = OperatorSettings::load(held, failover, at(3), wall_ms);
        assert_eq!(next.restarts_until(&node(1), at(3)), Some(at(62)), "less what a change of leader takes");
        assert_eq!(
            next.failover_record(at(3)).paused_until_ms,
            wall_ms + 119_000,
            "people see its own clock"
        );
        assert_eq!(next.failover_record(at(122)), FailoverOrderRecord::default());
    }
    let held = Some(Versioned { value: failover_order, revision: 6 });
    let restored = OperatorSettings::load(Vec::new(), held, at(3), WALL_CLOCK_MS + 2 * 86_400_000);
    assert_eq!(
        restored.failover_record(at(3)),
        FailoverOrderRecord::default(),
        "a snapshot of the day before yesterday"
    );
}

/// Checks that repeated leader changes extend a setting only by a bounded time. Each leader renews the
/// setting once, and fails just before the next renewal.
#[test]
fn leaders_that_fall_one_after_another_do_not_prolong_an_order_for_ever() {
    let mut settings = OperatorSettings::default();
    let prepared = settings.pause(&keys(), seconds(60), origin_at(0, "switches"));
    let mut stored_record: FailoverOrderRecord = written_record(&commit(&mut settings, prepared, 1)).unwrap();
    let (mut now, mut revision) = (0, 1);
    loop {
        let held = Versioned { value: stored_record.clone(), revision };
        let mut next = OperatorSettings::load(Vec::new(), Some(held), at(now), WALL_CLOCK_MS);
        let Some(prepared) = next.next_renewal(&keys(), at(now), WALL_CLOCK_MS) else { break };
        revision += 1;
        stored_record = written_record(&commit(&mut next, prepared, revision)).unwrap();
        assert!(next.next_renewal(&keys(), at(now + 9), WALL_CLOCK_MS).is_none(), "it writes all the time");
        now += 9;
        assert!(now <= 60 * 9, "a minute has become {now} s");
    }
    assert!(now >= 60, "it lasted for {now} s");
}

#[test]
fn what_is_left_is_written_while_an_order_lasts_and_a_failure_waits_for_its_turn() {
    let mut settings = OperatorSettings::default();
    let prepared =
        settings.announce_restart(&keys(), (node(1), 0), seconds(60), origin_at(10, "kernel")).unwrap();
    commit(&mut settings, prepared, 5);
    assert!(settings.next_renewal(&keys(), at(19), WALL_CLOCK_MS).is_none());
    let (write, change) = settings.next_renewal(&keys(), at(20), WALL_CLOCK_MS + 20_000).unwrap();
    let record: NodeOrderRecord = written_record(&write).unwrap();
    assert_eq!((record.restarting_left_ms, record.restarting_until_ms), (50_000, WALL_CLOCK_MS + 70_000));
    assert_eq!((record.reason.as_str(), write.expected_mod_revision), ("kernel", 5));
    settings.on_failed(change, at(21));
    assert!(settings.next_renewal(&keys(), at(21), WALL_CLOCK_MS).is_none(), "tried again at once");
    let prepared = settings.next_renewal(&keys(), at(30), WALL_CLOCK_MS).unwrap();
    commit(&mut settings, prepared, 6);
    assert_eq!(settings.restarts_until(&node(1), at(31)), Some(at(70)), "its end stays");
    assert!(settings.next_renewal(&keys(), at(70), WALL_CLOCK_MS).is_none(), "it is over");
}
