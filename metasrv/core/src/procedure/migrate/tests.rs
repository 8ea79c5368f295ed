//! Checks each state of a migration, and each transition out of it.

mod fenced;
mod resend;

use std::time::Duration;

use super::{
    Attempt, CannotCancel, End, Migrating, Migration, MigrationTimeouts, Next, Observed, RollbackReason,
    State,
};
use crate::id::{Epoch, Incarnation, NodeId, RegionId};
use crate::procedure::instruction::{
    AddressedInstruction, Answer, HeldAs, Instruction, NodeView, OpenRegion, Presence, RegionWriter, Reply,
    Report,
};
use crate::procedure::{Claim, Procedure, ProcedureId};
use crate::time::BootTime;

const REGION: RegionId = RegionId(7);
const FROM: NodeId = NodeId(1);
const TO: NodeId = NodeId(2);
const EPOCH: Epoch = Epoch(4);
const NEXT: Epoch = Epoch(5);
const LEADER: Incarnation = Incarnation { epoch: 100, nonce: 1 };
const CANDIDATE: Incarnation = Incarnation { epoch: 100, nonce: 2 };
const OTHER: Incarnation = Incarnation { epoch: 99, nonce: 9 };
const BEFORE: RegionWriter = RegionWriter { node: FROM, epoch: EPOCH };
const AFTER: RegionWriter = RegionWriter { node: TO, epoch: NEXT };
const BEGIN: BootTime = BootTime::from_millis(10_000);
const STREAM: Option<u64> = Some(70);
const CATCHING_UP: State = State::CatchingUp { position: Some(3) };

fn timeouts() -> MigrationTimeouts {
    MigrationTimeouts::default()
}

fn stored(state: State) -> Migration {
    let candidate = (state != State::Preparing).then_some(CANDIDATE);
    Migration {
        id: ProcedureId(1),
        region: REGION,
        from: FROM,
        leader: LEADER,
        to: TO,
        candidate,
        epoch: EPOCH,
        state,
        reason: "test".to_owned(),
    }
}

fn undoing(why: RollbackReason, owes_epoch: bool) -> State {
    State::Undoing { why, owes_epoch }
}

/// Returns a migration in `state` that the leader resumed at [`BEGIN`].
fn migrating(state: State) -> Migrating {
    Migrating::on_leader_change(stored(state), timeouts(), BEGIN)
}

fn view(process: Incarnation, held: Option<OpenRegion>) -> NodeView {
    NodeView {
        process: Some(process),
        presence: Presence::Reachable,
        report: Some(Report { at: BEGIN, held }),
        stream: STREAM,
    }
}

fn held(role: HeldAs, epoch: Epoch) -> Option<OpenRegion> {
    Some(OpenRegion { role, epoch })
}

/// Returns a view in which both nodes are live, the target is a candidate, and no reply has arrived.
fn observed() -> Observed {
    Observed {
        route: Some(BEFORE),
        from: view(LEADER, held(HeldAs::Writer, EPOCH)),
        to: view(CANDIDATE, held(HeldAs::Candidate, EPOCH)),
        replies: Vec::new(),
        free_at: BootTime::MAX,
        has_room_for_gap: true,
        storage_refuses: false,
    }
}

fn after_commit() -> Observed {
    Observed { route: Some(AFTER), ..observed() }
}

fn lost(mut view: NodeView) -> NodeView {
    view.presence = Presence::Lost;
    view
}

fn answered(
    mut seen: Observed,
    node: NodeId,
    process: Incarnation,
    epoch: Epoch,
    answer: Answer,
) -> Observed {
    seen.replies.push(Reply { node, process, epoch, answer });
    seen
}

fn step(state: &State, seen: &Observed, after: Duration) -> Next {
    migrating(state.clone()).step(seen, BEGIN + after)
}

fn next(state: &State, seen: &Observed) -> Next {
    step(state, seen, Duration::ZERO)
}

/// Returns the instruction of a `Next::Stay`. Panics on any other action.
fn sent_instruction(next: Next) -> Option<(NodeId, Incarnation, Instruction)> {
    match next {
        Next::Stay { tell, .. } => {
            tell.map(|AddressedInstruction { node, process, instruction }| (node, process, instruction))
        }
        other => panic!("{other:?}"),
    }
}

fn persisted(next: Next) -> State {
    match next {
        Next::Persist(stored) => stored.state,
        other => panic!("{other:?}"),
    }
}

/// Returns the unpersisted state of a `Next::GoOn`. Panics on any other action.
fn advanced_state(next: Next) -> State {
    match next {
        Next::GoOn(then) => then.state,
        other => panic!("{other:?}"),
    }
}

#[test]
fn preparing_waits_for_the_candidate_and_remembers_its_process() {
    let mut waits = observed();
    waits.to.report = None;
    let open = Instruction::OpenCandidate { region: REGION, epoch: EPOCH };
    assert_eq!(sent_instruction(next(&State::Preparing, &waits)), Some((TO, CANDIDATE, open)));
    for not_yet in [None, held(HeldAs::Follower, EPOCH), held(HeldAs::Candidate, Epoch(3))] {
        waits.to = view(CANDIDATE, not_yet);
        assert_eq!(sent_instruction(next(&State::Preparing, &waits)), Some((TO, CANDIDATE, open)));
    }
    let expected = Migration { candidate: Some(CANDIDATE), ..stored(State::Flushing) };
    assert_eq!(next(&State::Preparing, &observed()), Next::GoOn(expected));

    waits.to = view(CANDIDATE, held(HeldAs::Candidate, EPOCH));
    waits.to.report =
        waits.to.report.map(|report| Report { at: BEGIN.before(Duration::from_nanos(1)), ..report });
    assert_eq!(
        sent_instruction(next(&State::Preparing, &waits)),
        Some((TO, CANDIDATE, open)),
        "of before this term"
    );
    let slow = step(&State::Preparing, &waits, timeouts().overall);
    assert_eq!(persisted(slow), undoing(RollbackReason::TargetSlow, false));
}

#[test]
fn flushing_goes_on_when_flushed_or_when_it_takes_too_long() {
    let flush = Instruction::Flush { region: REGION, epoch: EPOCH };
    let other = answered(observed(), FROM, OTHER, EPOCH, Answer::Flushed);
    assert_eq!(sent_instruction(next(&State::Flushing, &other)), Some((FROM, LEADER, flush)));
    let flushed = answered(observed(), FROM, LEADER, EPOCH, Answer::Flushed);
    assert_eq!(persisted(next(&State::Flushing, &flushed)), State::Downgrading);
    assert_eq!(persisted(step(&State::Flushing, &observed(), timeouts().flush)), State::Downgrading);
    let overall = step(&State::Flushing, &observed(), timeouts().overall);
    assert_eq!(persisted(overall), undoing(RollbackReason::SourceSlow, false));
}

/// Checks that a migration stays in Flushing until its nodes have room for a write gap, and rolls back at the
/// overall timeout.
#[test]
fn a_source_that_has_flushed_goes_on_writing_until_there_is_room_for_its_gap() {
    let patience = timeouts();
    let full = |seen: Observed| Observed { has_room_for_gap: false, ..seen };
    let flushed = answered(observed(), FROM, LEADER, EPOCH, Answer::Flushed);
    let waits = Next::Stay { tell: None, look_at: BEGIN + patience.overall };
    assert_eq!(next(&State::Flushing, &full(flushed.clone())), waits);
    assert_eq!(step(&State::Flushing, &full(observed()), patience.flush), waits);
    assert!(sent_instruction(next(&State::Flushing, &full(observed()))).is_some(), "it flushes meanwhile");
    assert_eq!(persisted(next(&State::Flushing, &flushed)), State::Downgrading);
    let overall = step(&State::Flushing, &full(flushed), patience.overall);
    assert_eq!(persisted(overall), undoing(RollbackReason::SourceSlow, false));
    for state in [State::Downgrading, CATCHING_UP, State::Upgrading] {
        assert!(stored(state.clone()).in_flight().in_gap, "{state:?}");
    }
    for state in
        [State::Preparing, State::Flushing, State::Closing, undoing(RollbackReason::TargetLost, false)]
    {
        assert!(!stored(state.clone()).in_flight().in_gap, "{state:?}");
    }
}

#[test]
fn downgrading_believes_only_the_leading_process_and_only_for_this_epoch() {
    let stopped = Answer::Stopped { position: Some(3) };
    let downgrade = Some((FROM, LEADER, Instruction::Downgrade { region: REGION, epoch: EPOCH }));
    let confirmed = answered(observed(), FROM, LEADER, EPOCH, stopped);
    assert_eq!(advanced_state(next(&State::Downgrading, &confirmed)), CATCHING_UP);

    for seen in [
        observed(),
        answered(observed(), FROM, OTHER, EPOCH, stopped),
        answered(observed(), FROM, LEADER, Epoch(3), stopped),
        answered(observed(), FROM, LEADER, NEXT, stopped),
        answered(observed(), TO, LEADER, EPOCH, stopped),
        answered(observed(), FROM, LEADER, EPOCH, Answer::Flushed),
    ] {
        assert_eq!(sent_instruction(next(&State::Downgrading, &seen)), downgrade, "{seen:?}");
    }
    let mut restarted = confirmed;
    restarted.from.process = Some(OTHER);
    assert_eq!(
        persisted(next(&State::Downgrading, &restarted)),
        undoing(RollbackReason::SourceRestarted, true)
    );
    let silent = step(&State::Downgrading, &observed(), timeouts().gap);
    assert_eq!(persisted(silent), undoing(RollbackReason::SourceSilent, true));
}

#[test]
fn downgrading_goes_on_when_rule_4_frees_the_region_and_a_lost_source_is_no_reason_to_undo() {
    let free_at = BEGIN + timeouts().gap * 3;
    let dying = Observed { free_at, from: lost(observed().from), ..observed() };
    let just_before = free_at.since(BEGIN).saturating_sub(Duration::from_nanos(1));
    assert_eq!(step(&State::Downgrading, &dying, just_before), Next::Stay { tell: None, look_at: free_at });
    let free = step(&State::Downgrading, &dying, timeouts().gap * 3);
    assert_eq!(advanced_state(free), State::CatchingUp { position: None });
    let certified = Observed { free_at: BootTime::ZERO, ..observed() };
    assert_eq!(advanced_state(next(&State::Downgrading, &certified)), State::CatchingUp { position: None });
    let never = Observed { free_at: BootTime::MAX, ..dying };
    let bounded = step(&State::Downgrading, &never, timeouts().overall);
    assert_eq!(persisted(bounded), undoing(RollbackReason::SourceSilent, true), "even if it is never free");
}

#[test]
fn catching_up_ends_in_the_commit_of_both_records() {
    let catch_up = Instruction::CatchUp { region: REGION, epoch: EPOCH, position: Some(3) };
    for not_yet in [observed(), answered(observed(), TO, OTHER, EPOCH, Answer::CaughtUp)] {
        assert_eq!(sent_instruction(next(&CATCHING_UP, &not_yet)), Some((TO, CANDIDATE, catch_up)));
    }
    let reached = answered(observed(), TO, CANDIDATE, EPOCH, Answer::CaughtUp);
    let commit = Next::CommitRoute { route: AFTER, then: stored(State::Upgrading) };
    assert_eq!(next(&CATCHING_UP, &reached), commit);
    assert_eq!(
        step(&CATCHING_UP, &reached, timeouts().gap),
        commit,
        "a late success is better than an undoing"
    );
    let done = answered(after_commit(), TO, CANDIDATE, EPOCH, Answer::CaughtUp);
    assert_eq!(persisted(next(&CATCHING_UP, &done)), State::Upgrading, "its answer was lost");

    let failed = answered(observed(), TO, CANDIDATE, EPOCH, Answer::CannotCatchUp);
    assert_eq!(persisted(next(&CATCHING_UP, &failed)), undoing(RollbackReason::TargetFailed, true));
    let behind = step(&CATCHING_UP, &observed(), timeouts().gap);
    assert_eq!(persisted(behind), undoing(RollbackReason::TargetBehind, true));
    let alone = Observed { from: lost(observed().from), ..observed() };
    assert!(
        sent_instruction(step(&CATCHING_UP, &alone, timeouts().gap)).is_some(),
        "undoing would give no writer back"
    );
    let overall = step(&CATCHING_UP, &alone, timeouts().overall);
    assert_eq!(persisted(overall), undoing(RollbackReason::TargetBehind, true));
}

#[test]
fn catching_up_has_its_own_timeout() {
    let mut migrating = migrating(State::Downgrading);
    let entered = BEGIN + timeouts().gap * 3;
    migrating.advance(stored(CATCHING_UP), entered);
    assert!(matches!(migrating.step(&observed(), entered + timeouts().gap / 2), Next::Stay { .. }));
    let behind = migrating.step(&observed(), entered + timeouts().gap);
    assert_eq!(persisted(behind), undoing(RollbackReason::TargetBehind, true));
}

#[test]
fn a_source_that_is_still_stopping_is_awaited_while_it_replies_and_then_for_its_lease() {
    let (gap, moves_on) = (timeouts().gap, State::CatchingUp { position: None });
    let seen = Observed { free_at: BEGIN + gap * 3, ..observed() };
    let stopping_at = |at| {
        let mut migrating = migrating(State::Downgrading);
        migrating.attempted(Attempt::Progressing, BEGIN, at);
        migrating
    };
    assert!(sent_instruction(stopping_at(BEGIN).step(&seen, BEGIN + gap * 2)).is_some());
    assert_eq!(advanced_state(stopping_at(BEGIN).step(&seen, seen.free_at)), moves_on);

    let late = BEGIN + gap * 5;
    assert!(sent_instruction(stopping_at(late).step(&seen, late + gap / 2)).is_some());
    assert_eq!(advanced_state(stopping_at(late).step(&seen, late + gap)), moves_on);
    let gone = Observed { from: lost(seen.from), ..seen.clone() };
    assert_eq!(advanced_state(stopping_at(late).step(&gone, late)), moves_on);
    let overall = BEGIN + timeouts().overall;
    assert_eq!(advanced_state(stopping_at(overall).step(&seen, overall)), moves_on);
}

#[test]
fn a_source_that_is_still_flushing_keeps_its_lease_until_the_overall_timeout() {
    let (flush, overall) = (timeouts().flush, BEGIN + timeouts().overall);
    let step = |replied_at, now| {
        let mut migrating = migrating(State::Flushing);
        migrating.record_sent(observed().from.stream, replied_at);
        migrating.attempted(Attempt::Progressing, BEGIN, replied_at);
        migrating.step(&observed(), now)
    };
    let late = BEGIN + flush * 3;
    assert!(sent_instruction(step(late, late + timeouts().repeat_in_gap)).is_some());
    assert_eq!(persisted(step(late, late + flush)), State::Downgrading);
    assert_eq!(persisted(step(overall, overall)), undoing(RollbackReason::SourceSlow, false));
}

#[test]
fn upgrading_tells_only_the_candidate_and_only_while_the_route_is_the_committed_one() {
    let upgrade = Instruction::Upgrade { region: REGION, epoch: NEXT };
    assert_eq!(sent_instruction(next(&State::Upgrading, &after_commit())), Some((TO, CANDIDATE, upgrade)));
    let leads = view(CANDIDATE, held(HeldAs::Writer, NEXT));
    let further = RegionWriter { node: FROM, epoch: Epoch(6) };
    for over in [
        Observed { to: leads, ..after_commit() },
        Observed { to: lost(after_commit().to), ..after_commit() },
        Observed { to: view(OTHER, None), ..after_commit() },
        Observed { route: Some(further), ..after_commit() },
        Observed { route: None, ..after_commit() },
        Observed { route: Some(BEFORE), ..after_commit() },
    ] {
        assert_eq!(advanced_state(next(&State::Upgrading, &over)), State::Closing, "{over:?}");
    }
    let slow = step(&State::Upgrading, &after_commit(), timeouts().cleanup);
    assert_eq!(sent_instruction(slow), Some((TO, CANDIDATE, upgrade)), "a slow target is waited for");
    let too_slow = step(&State::Upgrading, &after_commit(), timeouts().overall);
    assert_eq!(advanced_state(too_slow), State::Closing, "heartbeats go on with it");
    let mut failing = migrating(State::Upgrading);
    failing.attempted(Attempt::Failed, BEGIN, BEGIN);
    assert_eq!(advanced_state(failing.step(&after_commit(), BEGIN + timeouts().cleanup)), State::Closing);
}

#[test]
fn closing_ends_when_the_source_has_nothing_left_or_is_lost() {
    let close = Instruction::Close { region: REGION, epoch: EPOCH };
    let open = Observed { from: view(LEADER, held(HeldAs::Downgraded, EPOCH)), ..after_commit() };
    assert_eq!(sent_instruction(next(&State::Closing, &open)), Some((FROM, LEADER, close)));
    for over in [
        Observed { from: view(LEADER, None), ..after_commit() },
        Observed { from: lost(open.from), ..after_commit() },
        Observed { from: view(LEADER, held(HeldAs::Writer, Epoch(6))), ..after_commit() },
        Observed { route: Some(RegionWriter { node: FROM, epoch: Epoch(6) }), ..open.clone() },
    ] {
        assert_eq!(next(&State::Closing, &over), Next::Finish(End::Done), "{over:?}");
    }
    assert_eq!(step(&State::Closing, &open, timeouts().cleanup), Next::Finish(End::Done));
}

#[test]
fn undoing_first_raises_the_epoch_if_the_source_was_asked_to_stop() {
    let owing = undoing(RollbackReason::TargetLost, true);
    let raised = undoing(RollbackReason::TargetLost, false);
    let route = RegionWriter { node: FROM, epoch: NEXT };
    let commit = Next::CommitRoute { route, then: stored(raised.clone()) };
    assert_eq!(next(&owing, &observed()), commit);
    for route in [Some(route), Some(AFTER), None] {
        assert_eq!(
            persisted(next(&owing, &Observed { route, ..observed() })),
            raised,
            "nothing is owed any more"
        );
    }
}

#[test]
fn undoing_closes_the_candidate_unless_the_region_is_its_own_now() {
    let state = undoing(RollbackReason::TargetBehind, false);
    let end = Next::Finish(End::Undone(RollbackReason::TargetBehind));
    let close = Instruction::Close { region: REGION, epoch: EPOCH };
    assert_eq!(sent_instruction(next(&state, &observed())), Some((TO, CANDIDATE, close)));
    for over in [
        Observed { to: view(CANDIDATE, None), ..observed() },
        Observed { to: lost(observed().to), ..observed() },
        Observed { to: NodeView { process: None, report: None, ..observed().to }, ..observed() },
        after_commit(),
        Observed { to: view(CANDIDATE, held(HeldAs::Writer, NEXT)), ..observed() },
    ] {
        assert_eq!(next(&state, &over), end, "{over:?}");
    }
    assert_eq!(step(&state, &observed(), timeouts().cleanup), end);
}

#[test]
fn before_the_commit_a_broken_target_or_route_undoes() {
    let begun = [State::Preparing, State::Flushing, State::Downgrading, CATCHING_UP];
    let other = Some(RegionWriter { node: NodeId(3), epoch: NEXT });
    for (at, state) in begun.iter().enumerate() {
        let owes = at >= 2;
        let why = |seen: Observed| persisted(next(state, &seen));
        assert_eq!(
            why(Observed { to: lost(observed().to), ..observed() }),
            undoing(RollbackReason::TargetLost, owes)
        );
        assert_eq!(why(Observed { route: other, ..observed() }), undoing(RollbackReason::RouteChanged, owes));
        assert_eq!(why(Observed { route: None, ..observed() }), undoing(RollbackReason::RegionDropped, owes));
        if at > 0 {
            assert_eq!(
                why(Observed { to: view(CANDIDATE, None), ..observed() }),
                undoing(RollbackReason::TargetLeft, owes)
            );
            let restarted = view(OTHER, held(HeldAs::Candidate, EPOCH));
            assert_eq!(
                why(Observed { to: restarted, ..observed() }),
                undoing(RollbackReason::TargetRestarted, owes)
            );
        }
        if !owes {
            assert_eq!(
                why(Observed { from: lost(observed().from), ..observed() }),
                undoing(RollbackReason::SourceLost, false)
            );
            let restarted = Observed { from: view(OTHER, None), ..observed() };
            assert_eq!(why(restarted), undoing(RollbackReason::SourceRestarted, false));
        }
    }
}

#[test]
fn cancel_undoes_before_the_commit_and_is_refused_after_it() {
    let cancelled = |owes| undoing(RollbackReason::Cancelled("enough".to_owned()), owes);
    let cancel = |state: State| stored(state).cancel("enough").map(|next| next.state);
    assert_eq!(cancel(State::Preparing), Ok(cancelled(false)));
    assert_eq!(cancel(State::Flushing), Ok(cancelled(false)));
    assert_eq!(cancel(State::Downgrading), Ok(cancelled(true)));
    assert_eq!(cancel(CATCHING_UP), Ok(cancelled(true)));
    assert_eq!(cancel(State::Upgrading), Err(CannotCancel::Committed));
    assert_eq!(cancel(State::Closing), Err(CannotCancel::Committed));
    assert_eq!(cancel(undoing(RollbackReason::TargetLost, false)), Err(CannotCancel::Undoing));
}

#[test]
fn what_others_must_leave_alone_in_each_state() {
    let (route, remains) = (Claim::Route(REGION), Claim::Remains(REGION));
    for (state, claim, withheld, kept) in [
        (State::Preparing, route, None, true),
        (State::Flushing, route, None, true),
        (State::Downgrading, route, Some(BEFORE), true),
        (CATCHING_UP, route, Some(BEFORE), true),
        (State::Following, route, None, true),
        (State::Pausing, route, Some(BEFORE), true),
        (State::Upgrading, route, Some(BEFORE), true),
        (State::Closing, remains, Some(BEFORE), false),
        (undoing(RollbackReason::TargetLost, true), route, Some(BEFORE), false),
        (undoing(RollbackReason::TargetLost, false), remains, None, false),
    ] {
        let stored = stored(state);
        assert_eq!((stored.in_flight().claim, stored.withholds()), (claim, withheld), "{stored:?}");
        let hands_over = matches!(stored.state, State::Pausing | State::Upgrading);
        assert_eq!((stored.keeps_open(TO), stored.keeps_open(FROM)), (kept, hands_over), "{stored:?}");
    }
}
