//! Tests of the event messages that sequences of cluster observations produce.

use super::*;
use crate::watch::ObservedDatanode;

const STEP: Duration = Duration::from_millis(500);

/// An event log for two datanodes and four regions, with a clock that advances by half a second per
/// observation.
struct ChronicleFixture {
    chronicle: Chronicle,
    now: Duration,
}

impl ChronicleFixture {
    fn new() -> ChronicleFixture {
        ChronicleFixture { chronicle: Chronicle::new(4, 2), now: Duration::ZERO }
    }

    /// Feeds in one observation and returns the resulting messages.
    fn observe(&mut self, seen: &Observation) -> Vec<String> {
        self.now += STEP;
        self.chronicle.observe(self.now, seen);
        self.chronicle.take_fresh().into_iter().map(|event| event.text).collect()
    }
}

fn observation(leader: Option<(&str, u64)>, writable: u64, connected: [bool; 2]) -> Observation {
    let node = |(index, connected): (usize, bool)| {
        let id = index as u64 + 1;
        ObservedDatanode { id, connected, is_lost: false, fault: None, regions: 2, writable: 2 }
    };
    Observation {
        leader: leader.map(|(name, term)| ObservedLeader {
            name: name.to_owned(),
            term,
            heartbeats: 0,
            regions: 4,
            writable,
            is_fencing: true,
        }),
        nodes: connected.into_iter().enumerate().map(node).collect(),
        nodes_term: leader.map_or(0, |(_, term)| term),
        ..Observation::default()
    }
}

#[test]
fn a_start_is_told_step_by_step_and_nothing_twice() {
    let mut story = ChronicleFixture::new();
    assert_eq!(story.observe(&Observation::default()), Vec::<String>::new());
    assert_eq!(story.observe(&observation(Some(("m1", 1)), 0, [true, false])), ["m1 leads (term 1)"]);
    let connected = story.observe(&observation(Some(("m1", 1)), 0, [true, true]));
    assert_eq!(connected, ["2 datanodes connected to m1"]);
    assert!(!story.chronicle.was_writable());
    let writable = story.observe(&observation(Some(("m1", 1)), 4, [true, true]));
    assert_eq!(writable, ["every region is writable (4 of 4)"]);
    assert!(story.chronicle.was_writable() && story.chronicle.is_writable());
    assert_eq!(story.observe(&observation(Some(("m1", 1)), 4, [true, true])), Vec::<String>::new());
}

#[test]
fn a_change_of_leader_is_reported_with_its_effects() {
    let mut story = ChronicleFixture::new();
    story.observe(&observation(Some(("m1", 1)), 4, [true, true]));
    let nobody = observation(None, 0, [true, true]);
    assert_eq!(story.observe(&nobody), Vec::<String>::new(), "one late answer is no news");
    assert_eq!(story.observe(&nobody), ["no leader: m1 (term 1) does not respond"]);
    assert!(!story.chronicle.is_writable(), "nobody says so");
    let changed = story.observe(&observation(Some(("m2", 2)), 0, [false, false]));
    assert_eq!(changed, ["leader changed from m1 to m2 (term 2)"]);
    let dip = story.observe(&observation(Some(("m2", 2)), 2, [true, false]));
    assert_eq!(dip, ["m2 reports 2 of 4 regions writable"], "datanodes are told of when all are back");
    let back = story.observe(&observation(Some(("m2", 2)), 4, [true, true]));
    assert_eq!(back, ["2 datanodes connected to m2", "m2 reports every region writable again (4 of 4)"]);
    assert_eq!(story.chronicle.leader_changes(), 1);
    assert_eq!(
        story.observe(&observation(Some(("m1", 1)), 4, [true, true])),
        Vec::<String>::new(),
        "a late answer"
    );
    let again = story.observe(&observation(Some(("m2", 3)), 4, [true, true]));
    assert_eq!(again[0], "m2 leads again (term 3)");
}

#[test]
fn a_leader_that_was_silent_and_leads_still_is_no_change() {
    let mut story = ChronicleFixture::new();
    story.observe(&observation(Some(("m1", 1)), 4, [true, true]));
    let nobody = observation(None, 0, [true, true]);
    story.observe(&nobody);
    story.observe(&nobody);
    assert_eq!(story.observe(&observation(Some(("m1", 1)), 4, [true, true])), ["m1 still leads (term 1)"]);
    assert_eq!(story.chronicle.leader_changes(), 0);
}

#[test]
fn a_datanode_that_goes_and_comes_back_is_told_by_name() {
    let mut story = ChronicleFixture::new();
    story.observe(&observation(Some(("m1", 1)), 4, [true, true]));
    assert_eq!(story.observe(&observation(Some(("m1", 1)), 4, [true, false])), ["datanode 2 disconnected"]);
    assert_eq!(story.observe(&observation(Some(("m1", 1)), 2, [true, false])), Vec::<String>::new());
    let dip = story.observe(&observation(Some(("m1", 1)), 2, [true, false]));
    assert_eq!(dip, ["m1 reports 2 of 4 regions writable"]);
    let back = story.observe(&observation(Some(("m1", 1)), 4, [true, true]));
    assert_eq!(back, ["datanode 2 reconnected", "m1 reports every region writable again (4 of 4)"]);
}

#[test]
fn fewer_regions_than_wanted_are_not_every_region() {
    let mut chronicle = Chronicle::new(5, 2);
    chronicle.observe(STEP, &observation(Some(("m1", 1)), 4, [true, true]));
    assert!(!chronicle.was_writable());
    assert_eq!(chronicle.max_writable(), 4);
}

#[test]
fn heartbeats_are_counted_over_the_last_seconds_of_one_term() {
    let mut story = ChronicleFixture::new();
    let beat = |term: u64, heartbeats: u64| {
        let mut seen = observation(Some(("m1", term)), 4, [true, true]);
        seen.leader.as_mut().unwrap().heartbeats = heartbeats;
        seen
    };
    story.observe(&beat(1, 100));
    assert_eq!(story.chronicle.heartbeats_per_second(), None, "nothing to compare with");
    for step in 1..=20 {
        story.observe(&beat(1, 100 + step * 3));
    }
    assert_eq!(story.chronicle.heartbeats_per_second(), Some(6.0));
    story.observe(&beat(2, 1));
    assert_eq!(story.chronicle.heartbeats_per_second(), None, "a new term counts from zero");
}

#[test]
fn only_so_many_events_are_remembered() {
    let mut story = ChronicleFixture::new();
    for number in 0..MAX_EVENTS + 10 {
        story.chronicle.record(Duration::ZERO, format!("event {number}"));
    }
    assert_eq!(story.chronicle.last(usize::MAX).count(), MAX_EVENTS);
    assert_eq!(story.chronicle.last(1).next().unwrap().text, format!("event {}", MAX_EVENTS + 9));
    assert_eq!(story.chronicle.take_fresh().len(), MAX_EVENTS + 10);
    assert!(story.chronicle.take_fresh().is_empty());
}

#[test]
fn each_change_of_a_fault_is_reported_once() {
    let mut story = ChronicleFixture::new();
    let mut seen = observation(Some(("m1", 1)), 4, [true, true]);
    story.observe(&seen);
    for (fault, expected) in [
        (Some("writes_stuck"), "datanode 2 has stuck writes. See: metactl node show 2"),
        (Some("impaired"), "datanode 2 is impaired. See: metactl node show 2"),
        (Some("probation"), "datanode 2 passes its checks again, and is on probation"),
        (None, "datanode 2 has recovered"),
    ] {
        seen.nodes[1].fault = fault;
        assert_eq!(story.observe(&seen), [expected]);
        assert_eq!(story.observe(&seen), Vec::<String>::new());
    }
}

#[test]
fn filling_a_new_datanode_is_reported_once() {
    let mut story = ChronicleFixture::new();
    let mut seen = observation(Some(("m1", 1)), 4, [true, true]);
    story.observe(&seen);
    seen.nodes.push(ObservedDatanode { id: 3, regions: 0, writable: 0, ..seen.nodes[0].clone() });
    assert_eq!(story.observe(&seen), ["datanode 3 joined"]);
    (seen.nodes[0].regions, seen.nodes[2].regions) = (1, 1);
    let events: Vec<String> = (0..10).flat_map(|_| story.observe(&seen)).collect();
    assert_eq!(events, ["datanode 3 now has 1 of 4 regions"]);
}

#[test]
fn a_datanode_that_is_listed_before_it_connects_joins() {
    let mut story = ChronicleFixture::new();
    let mut seen = observation(Some(("m1", 1)), 4, [true, true]);
    story.observe(&seen);
    let new = ObservedDatanode { id: 3, regions: 0, writable: 0, connected: false, ..seen.nodes[0].clone() };
    seen.nodes.push(new);
    assert_eq!(story.observe(&seen), Vec::<String>::new());
    seen.nodes[2].connected = true;
    assert_eq!(story.observe(&seen), ["datanode 3 joined"]);
}
