//! Checks that a migration sends each instruction once per stream, and again after the resend interval.

use super::*;

#[test]
fn an_instruction_is_repeated_at_its_pace_and_anew_in_each_state_and_by_each_leader() {
    let pace = timeouts().repeat_in_gap;
    let mut at_work = migrating(State::Downgrading);
    at_work.record_sent(STREAM, BEGIN);
    let before = BEGIN + pace.saturating_sub(Duration::from_nanos(1));
    assert_eq!(at_work.step(&observed(), before), Next::Stay { tell: None, look_at: BEGIN + pace });
    assert!(sent_instruction(at_work.step(&observed(), BEGIN + pace)).is_some());
    at_work.persisted(stored(State::Downgrading), before);
    assert!(sent_instruction(at_work.step(&observed(), before)).is_none(), "read again: the same state");
    at_work.advance(stored(CATCHING_UP), before);
    assert!(sent_instruction(at_work.step(&observed(), before)).is_some());
    let long_after = BEGIN + timeouts().overall * 2;
    let resumed = Migrating::on_leader_change(stored(State::Preparing), timeouts(), long_after);
    let waits = Observed { to: view(CANDIDATE, None), ..observed() };
    assert!(sent_instruction(resumed.step(&waits, long_after)).is_some(), "fresh patience");
}

/// Checks that an instruction is resent as soon as the node opens a new stream, and is not sent while the
/// node has none.
#[test]
fn an_instruction_is_told_over_each_stream_and_not_without_one() {
    let over = |stream| Observed { from: NodeView { stream, ..observed().from }, ..observed() };
    let mut at_work = migrating(State::Downgrading);
    assert!(sent_instruction(at_work.step(&over(None), BEGIN)).is_none(), "nobody would hear it");
    assert!(sent_instruction(at_work.step(&over(STREAM), BEGIN)).is_some());
    at_work.record_sent(STREAM, BEGIN);
    assert!(sent_instruction(at_work.step(&over(STREAM), BEGIN)).is_none());
    assert!(sent_instruction(at_work.step(&over(None), BEGIN)).is_none());
    assert!(sent_instruction(at_work.step(&over(Some(71)), BEGIN)).is_some());
    at_work.record_sent(Some(71), BEGIN);
    assert!(sent_instruction(at_work.step(&over(Some(71)), BEGIN)).is_none());
}
