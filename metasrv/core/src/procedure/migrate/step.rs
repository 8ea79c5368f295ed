//! The state transitions of a migration: one method for each row of the tables in [`super`].

use super::{Attempt, Attempts, End, Migrating, Migration, Next, Observed, RollbackReason, State};
use crate::guard::{Rule, carried, holds};
use crate::id::{Incarnation, NodeId};
use crate::procedure::instruction::{
    AddressedInstruction, Answer, HeldAs, Instruction, NodeView, OpenRegion, RegionWriter,
};
use crate::time::BootTime;

impl Migrating {
    /// Returns the next action of the migration, without changing any state. The caller reports completed
    /// actions with [`Migrating::record_sent`], [`Migrating::advance`] and [`Migrating::persisted`].
    pub fn step(&self, seen: &Observed, now: BootTime) -> Next {
        match &self.stored.state {
            State::Preparing => self.prepare(seen, now),
            State::Flushing => self.flush(seen, now),
            State::Downgrading => self.downgrade(seen, now),
            State::CatchingUp { position } => self.catch_up(*position, seen, now),
            State::Following => self.follow(seen, now),
            State::Pausing => self.pause(seen, now),
            State::Upgrading => self.upgrade(seen, now),
            State::Closing => self.close(seen, now),
            State::Undoing { why, owes_epoch } => self.undo(why, *owes_epoch, seen, now),
        }
    }

    /// Records that the current state's instruction was sent on `stream`.
    pub fn record_sent(&mut self, stream: Option<u64>, now: BootTime) {
        self.last_sent = Some((now, stream));
    }

    /// Records the result of an instruction to open or upgrade the region, or that the source is still
    /// flushing or stopping. Ignores instructions that were sent in an earlier state.
    pub fn attempted(&mut self, attempt: Attempt, sent_at: BootTime, now: BootTime) {
        if sent_at >= self.entered_at {
            self.attempts.record(attempt, sent_at, now);
        }
    }

    /// Continues from `stored`, a record that was just written to or read from the store.
    pub fn persisted(&mut self, stored: Migration, now: BootTime) {
        self.enter(stored, now);
    }

    /// Enters a state that is not persisted.
    pub fn advance(&mut self, then: Migration, now: BootTime) {
        self.enter(then, now);
    }

    fn enter(&mut self, then: Migration, now: BootTime) {
        if then.state != self.stored.state {
            self.entered_at = now;
            self.last_sent = None;
            self.attempts = Attempts::default();
        }
        self.stored = then;
    }

    fn prepare(&self, seen: &Observed, now: BootTime) -> Next {
        let this = &self.stored;
        if let Some(why) = self.route_or_target_failure(seen).or_else(|| self.source_failure(seen)) {
            return Next::Persist(this.undoing(why));
        }
        if seen.to.held_since(self.entered_at).is_some_and(|held| this.is_candidate(held)) {
            return Next::GoOn(Migration { candidate: seen.to.process, ..this.with_state(State::Flushing) });
        }
        if self.attempts.are_exhausted() {
            return Next::Persist(this.undoing(RollbackReason::TargetFailed));
        }
        let until = (self.started_at + self.timeouts.overall).min(self.attempts.silence_deadline());
        if now >= until {
            return Next::Persist(this.undoing(RollbackReason::TargetSlow));
        }
        let open = Instruction::OpenCandidate { region: this.region, epoch: this.epoch };
        self.send_and_wait(this.to, &seen.to, seen.to.process, open, until, now)
    }

    fn flush(&self, seen: &Observed, now: BootTime) -> Next {
        let this = &self.stored;
        if let Some(why) = self.route_or_target_failure(seen).or_else(|| self.source_failure(seen)) {
            return Next::Persist(this.undoing(why));
        }
        if now >= self.started_at + self.timeouts.overall {
            return Next::Persist(this.undoing(RollbackReason::SourceSlow));
        }
        let flushed = |answer| (answer == Answer::Flushed).then_some(());
        let replied_at = self.attempts.replied_at().filter(|_| Rule::SlowFlushIsAwaited.is_enabled());
        let (until, overall) = (
            replied_at.unwrap_or(self.entered_at) + self.timeouts.flush,
            self.started_at + self.timeouts.overall,
        );
        if now >= until || this.find_reply(seen, this.from, Some(this.leader), flushed).is_some() {
            return if commits_first(seen) {
                Next::GoOn(this.with_state(State::Following))
            } else if seen.has_room_for_gap {
                Next::Persist(this.with_state(State::Downgrading))
            } else {
                Next::Stay { tell: None, look_at: overall }
            };
        }
        let flush = Instruction::Flush { region: this.region, epoch: this.epoch };
        self.send_and_wait(this.from, &seen.from, Some(this.leader), flush, until.min(overall), now)
    }

    fn follow(&self, seen: &Observed, now: BootTime) -> Next {
        let this = &self.stored;
        if seen.route == Some(this.new_route()) {
            // The route's commit succeeded, but its response was lost.
            return Next::Persist(this.with_state(State::Upgrading));
        }
        if let Some(why) = self.route_or_target_failure(seen).or_else(|| self.source_failure(seen)) {
            return Next::Persist(this.undoing(why));
        }
        if !commits_first(seen) {
            return Next::GoOn(this.with_state(State::Flushing));
        }
        let said = |wanted| {
            this.find_reply(seen, this.to, this.candidate, |answer| (answer == wanted).then_some(()))
                .is_some()
        };
        let until = self.started_at + self.timeouts.overall;
        if said(Answer::CaughtUp) && seen.has_room_for_gap {
            Next::CommitRoute { route: this.new_route(), then: this.with_state(State::Pausing) }
        } else if said(Answer::CannotCatchUp) {
            Next::Persist(this.undoing(RollbackReason::TargetFailed))
        } else if now >= until {
            Next::Persist(this.undoing(RollbackReason::TargetBehind))
        } else if said(Answer::CaughtUp) {
            Next::Stay { tell: None, look_at: until }
        } else {
            let catch_up = Instruction::CatchUp { region: this.region, epoch: this.epoch, position: None };
            self.send_and_wait(this.to, &seen.to, this.candidate, catch_up, until, now)
        }
    }

    fn pause(&self, seen: &Observed, now: BootTime) -> Next {
        let this = &self.stored;
        let until = self.entered_at + self.timeouts.pause;
        let paused = |answer| (answer == Answer::Paused).then_some(());
        if now >= until
            || self.source_failure(seen).is_some()
            || this.find_reply(seen, this.from, Some(this.leader), paused).is_some()
        {
            return Next::GoOn(this.with_state(State::Upgrading));
        }
        let pause = Instruction::Pause { region: this.region, epoch: this.epoch };
        self.send_and_wait(this.from, &seen.from, Some(this.leader), pause, until, now)
    }

    fn downgrade(&self, seen: &Observed, now: BootTime) -> Next {
        let this = &self.stored;
        if let Some(why) = self.route_or_target_failure(seen) {
            return Next::Persist(this.undoing(why));
        }
        // Only the leading process can confirm the stop. An older process never wrote under this epoch, so
        // its reply proves nothing.
        let stopped = |answer| match answer {
            Answer::Stopped { position } => Some(position),
            _ => None,
        };
        if seen.from.process == Some(this.leader)
            && let Some(position) = this.find_reply(seen, this.from, Some(this.leader), stopped)
        {
            return Next::GoOn(this.with_state(State::CatchingUp { position }));
        }
        let overall = self.entered_at + self.timeouts.overall;
        let stopping_at = self.attempts.replied_at();
        let free_at = stopping_at
            .filter(|_| self.source_failure(seen).is_none() && Rule::SlowStopOutlastsLease.is_enabled())
            .map_or(seen.free_at, |at| seen.free_at.max((at + self.timeouts.gap).min(overall)));
        if carried(Rule::SourceIsWaitedFor, now >= free_at, || true) {
            return Next::GoOn(this.with_state(State::CatchingUp { position: None }));
        }
        if seen.from.is_lost() && now < overall {
            // A rollback would return the region to a lost node. Wait instead: the source's lease expires
            // soon.
            return Next::Stay { tell: None, look_at: free_at.min(overall) };
        }
        if seen.from.process != Some(this.leader) {
            return Next::Persist(this.undoing(RollbackReason::SourceRestarted));
        }
        let is_stopping = stopping_at.is_some() && Rule::SlowStopIsNotUndone.is_enabled();
        let until = if is_stopping { overall } else { self.entered_at + self.timeouts.gap };
        if now >= until {
            return Next::Persist(this.undoing(RollbackReason::SourceSilent));
        }
        let downgrade = Instruction::Downgrade { region: this.region, epoch: this.epoch };
        self.send_and_wait(this.from, &seen.from, Some(this.leader), downgrade, until.min(free_at), now)
    }

    fn catch_up(&self, position: Option<u64>, seen: &Observed, now: BootTime) -> Next {
        let this = &self.stored;
        let upgrading = this.with_state(State::Upgrading);
        if seen.route == Some(this.new_route()) {
            // The route's commit succeeded, but its response was lost. The store already has this record.
            return Next::Persist(upgrading);
        }
        if let Some(why) = self.route_or_target_failure(seen) {
            return Next::Persist(this.undoing(why));
        }
        let reached = |answer| match answer {
            Answer::CaughtUp => Some(()),
            _ => None,
        };
        if this.find_reply(seen, this.to, this.candidate, reached).is_some() {
            return Next::CommitRoute { route: this.new_route(), then: upgrading };
        }
        let failed = |answer| (answer == Answer::CannotCatchUp).then_some(());
        if this.find_reply(seen, this.to, this.candidate, failed).is_some() {
            return Next::Persist(this.undoing(RollbackReason::TargetFailed));
        }
        let until =
            self.entered_at + if seen.from.is_lost() { self.timeouts.overall } else { self.timeouts.gap };
        let until = carried(Rule::CatchUpTimesOut, until, || BootTime::MAX);
        if now >= until {
            return Next::Persist(this.undoing(RollbackReason::TargetBehind));
        }
        let catch_up = Instruction::CatchUp { region: this.region, epoch: this.epoch, position };
        let upgrade = || Instruction::Upgrade { region: this.region, epoch: this.epoch.next() };
        let catch_up = carried(Rule::UpgradeAfterCommit, catch_up, upgrade);
        self.send_and_wait(this.to, &seen.to, this.candidate, catch_up, until, now)
    }

    fn upgrade(&self, seen: &Observed, now: BootTime) -> Next {
        let this = &self.stored;
        let after = this.new_route();
        let leads = Some(Some(OpenRegion { role: HeldAs::Writer, epoch: after.epoch }));
        // A slow target keeps the migration running. One that fails must release the region soon, so that failover can move it.
        let limit = if self.attempts.any_failed() { self.timeouts.cleanup } else { self.timeouts.overall };
        let until = self.entered_at + limit;
        // Never send the upgrade to a restarted target. Like any restarted process, it gets the region under
        // a higher epoch.
        let is_over = seen.route != Some(after)
            || seen.to.is_lost()
            || seen.to.process != this.candidate
            || seen.to.held_since(self.entered_at) == leads
            || now >= until;
        if is_over {
            return Next::GoOn(this.with_state(State::Closing));
        }
        let upgrade = Instruction::Upgrade { region: this.region, epoch: after.epoch };
        self.send_and_wait(this.to, &seen.to, this.candidate, upgrade, until, now)
    }

    fn close(&self, seen: &Observed, now: BootTime) -> Next {
        let this = &self.stored;
        match self.close_copy(this.from, &seen.from, seen, now) {
            Some(stay) => stay,
            None => Next::Finish(End::Done),
        }
    }

    fn undo(&self, why: &RollbackReason, owes_epoch: bool, seen: &Observed, now: BootTime) -> Next {
        let this = &self.stored;
        if owes_epoch {
            let then = this.with_state(State::Undoing { why: why.clone(), owes_epoch: false });
            return if seen.route == Some(this.old_route()) {
                let route = RegionWriter { node: this.from, epoch: this.epoch.next() };
                Next::CommitRoute { route, then }
            } else {
                Next::Persist(then)
            };
        }
        match self.close_copy(this.to, &seen.to, seen, now) {
            Some(stay) => stay,
            None => Next::Finish(End::Undone(why.clone())),
        }
    }

    /// Returns the action that makes `node` close its copy of the region, or `None` if there is nothing to
    /// wait for.
    fn close_copy(&self, node: NodeId, view: &NodeView, seen: &Observed, now: BootTime) -> Option<Next> {
        let this = &self.stored;
        let until = self.entered_at + self.timeouts.cleanup;
        let is_needed = seen.route.is_some_and(|route| route.node == node);
        let has_left = view
            .held_since(self.entered_at)
            .is_some_and(|held| held.is_none_or(|held| held.epoch > this.epoch));
        if is_needed || has_left || view.is_lost() || view.process.is_none() || now >= until {
            return None;
        }
        let close = Instruction::Close { region: this.region, epoch: this.epoch };
        Some(self.send_and_wait(node, view, view.process, close, until, now))
    }

    /// Returns a rollback reason if the route or the target has changed. Applies to every state before the
    /// commit.
    fn route_or_target_failure(&self, seen: &Observed) -> Option<RollbackReason> {
        let this = &self.stored;
        match seen.route {
            None => return Some(RollbackReason::RegionDropped),
            Some(route) if route != this.old_route() => return Some(RollbackReason::RouteChanged),
            Some(_) => {}
        }
        if seen.to.is_lost() {
            return Some(RollbackReason::TargetLost);
        }
        let candidate = this.candidate?;
        if seen.to.process != Some(candidate) {
            return Some(RollbackReason::TargetRestarted);
        }
        let held = seen.to.held_since(self.entered_at)?;
        (!this.is_candidate(held)).then_some(RollbackReason::TargetLeft)
    }

    /// Returns a rollback reason if the source is lost or has restarted. Applies until the source is
    /// instructed to stop.
    fn source_failure(&self, seen: &Observed) -> Option<RollbackReason> {
        if seen.from.is_lost() {
            Some(RollbackReason::SourceLost)
        } else if seen.from.process != Some(self.stored.leader) {
            Some(RollbackReason::SourceRestarted)
        } else {
            None
        }
    }

    /// Stays in the current state. Sends `instruction` once on each new stream of the node, and again after
    /// each resend interval.
    fn send_and_wait(
        &self,
        node: NodeId,
        view: &NodeView,
        process: Option<Incarnation>,
        instruction: Instruction,
        until: BootTime,
        now: BootTime,
    ) -> Next {
        // Datanodes without the SDK may queue every repetition behind a slow upgrade, and their queue is short.
        let is_slow = self.stored.state == State::Upgrading && now >= self.entered_at + self.timeouts.gap;
        // A source that replies that it is still flushing is stopping its program, so the gap has begun.
        let is_stopping = self.stored.state == State::Flushing && self.attempts.replied_at().is_some();
        let is_urgent = is_stopping || (self.stored.is_in_gap() && !is_slow);
        let pace = if is_urgent { self.timeouts.repeat_in_gap } else { self.timeouts.repeat };
        let due = match self.last_sent {
            Some((told, over)) if over == view.stream => told + pace,
            _ => now,
        };
        // A node without a stream gets the instruction when it reconnects.
        let tell = process.filter(|_| now >= due && view.stream.is_some());
        let tell = tell.map(|process| AddressedInstruction { node, process, instruction });
        let again = if now >= due { now + pace } else { due };
        Next::Stay { tell, look_at: again.min(until) }
    }
}

/// Returns whether the route is committed while the source still writes, which requires fencing.
fn commits_first(seen: &Observed) -> bool {
    holds(Rule::OnlyFencedCommitFirst, carried(Rule::FencedCommitFirst, seen.storage_refuses, || false))
}
