//! Checks the states of a migration on a storage that rejects older writers.

use super::*;

fn fenced() -> Observed {
    Observed { storage_refuses: true, ..observed() }
}

#[test]
fn the_route_is_committed_while_the_source_writes() {
    let flushed = answered(fenced(), FROM, LEADER, EPOCH, Answer::Flushed);
    assert_eq!(advanced_state(next(&State::Flushing, &flushed)), State::Following);
    let catch_up = Instruction::CatchUp { region: REGION, epoch: EPOCH, position: None };
    assert_eq!(sent_instruction(next(&State::Following, &fenced())), Some((TO, CANDIDATE, catch_up)));
    let ready = answered(fenced(), TO, CANDIDATE, EPOCH, Answer::CaughtUp);
    assert_eq!(
        next(&State::Following, &ready),
        Next::CommitRoute { route: AFTER, then: stored(State::Pausing) }
    );
    assert_eq!(
        sent_instruction(next(&State::Following, &Observed { has_room_for_gap: false, ..ready.clone() })),
        None
    );
    let switched_off = Observed { storage_refuses: false, ..ready };
    assert_eq!(advanced_state(next(&State::Following, &switched_off)), State::Flushing);
    assert_eq!(persisted(next(&State::Following, &after_commit())), State::Upgrading);
}

#[test]
fn a_source_that_was_not_stopped_needs_no_new_epoch() {
    for (seen, after, why) in [
        (
            answered(fenced(), TO, CANDIDATE, EPOCH, Answer::CannotCatchUp),
            Duration::ZERO,
            RollbackReason::TargetFailed,
        ),
        (Observed { to: lost(observed().to), ..fenced() }, Duration::ZERO, RollbackReason::TargetLost),
        (Observed { from: lost(observed().from), ..fenced() }, Duration::ZERO, RollbackReason::SourceLost),
        (fenced(), timeouts().overall, RollbackReason::TargetBehind),
    ] {
        assert_eq!(persisted(step(&State::Following, &seen, after)), undoing(why, false));
    }
}

#[test]
fn a_silent_source_is_not_waited_for() {
    let pause = Instruction::Pause { region: REGION, epoch: EPOCH };
    assert_eq!(sent_instruction(next(&State::Pausing, &after_commit())), Some((FROM, LEADER, pause)));
    for (seen, after) in [
        (answered(after_commit(), FROM, LEADER, EPOCH, Answer::Paused), Duration::ZERO),
        (Observed { from: lost(observed().from), ..after_commit() }, Duration::ZERO),
        (after_commit(), timeouts().pause),
    ] {
        assert_eq!(advanced_state(step(&State::Pausing, &seen, after)), State::Upgrading);
    }
    assert_eq!(stored(State::Pausing).cancel(""), Err(CannotCancel::Committed));
}
