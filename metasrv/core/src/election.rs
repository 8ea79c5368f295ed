//! Leader election for one replica, as a state machine without I/O.
//!
//! The caller feeds in [`Event`]s and executes the returned [`Effect`]s. The result of each etcd call comes
//! back as an event. No call is assumed to complete: leases and leadership end at their deadlines regardless.
//!
//! | phase | waits for | next phase |
//! | --- | --- | --- |
//! | Idle | the end of the back-off | Granting |
//! | Granting | a new etcd lease for this attempt | Campaigning |
//! | Campaigning | the campaign to be won, while keeping the lease alive | ReadingBack |
//! | ReadingBack | a linearizable read of the election key with the expected create revision | Raising |
//! | Raising | the first fenced transaction, which raises the term | Leading |
//! | Leading | the deadline, a lost fence, or a request to leave | HandingOver or Idle |
//! | HandingOver | the caller to stop granting, drain and resign | Idle or Stopped |
//!
//! While other candidates are queued, a replica keeps its lease alive only if its self-probe succeeds
//! (`fitness.rs`). If the probe keeps failing, the replica steps down and does not campaign until the probe
//! succeeds again.
//!
//! Any failure abandons the attempt and releases its lease, so that no orphaned key blocks the queue. The
//! next attempt takes a new lease, because etcd deletes the key of a cancelled campaign, possibly after a
//! delay.

mod back_off;
mod events;
mod fitness;
mod phase;
#[cfg(feature = "mutations")]
pub mod seen;

use std::sync::Arc;
use std::time::Duration;

pub use events::{Attempt, Effect, Event, KeySeen, LeaseId, LeaseSeen, Leave, StepDown, Vitals};

use crate::guard::{Rule, carried, holds};
use crate::lease::{LeadershipLease, Renewal};
use crate::time::BootTime;
use crate::timing::{self, Timing};
use back_off::BackOff;
use fitness::{FITNESS_POLL_INTERVAL, Fitness};
use phase::{Evidence, Phase, Serving};

/// The leader election state machine of one replica.
#[derive(Debug)]
pub struct Election {
    timing: Timing,
    attempt: Attempt,
    /// TTL that etcd granted for the lease of the current attempt.
    ttl: Duration,
    phase: Phase,
    next_call_at: BootTime,
    back_off: BackOff,
    fitness: Fitness,
}

impl Election {
    /// Creates an idle candidate. Its first attempt starts once its self-probe succeeds, or no other
    /// candidate is queued.
    ///
    /// `seed` determines the back-off jitter, and should differ between replicas.
    pub fn new(timing: Timing, seed: u64, now: BootTime) -> Election {
        Election {
            timing,
            attempt: Attempt(0),
            ttl: timing.election_ttl,
            phase: Phase::Idle { retry_at: now },
            next_call_at: BootTime::MAX,
            back_off: BackOff::new(seed),
            fitness: Fitness::new(timing.keep_alive_interval(), now),
        }
    }

    /// Handles one event and returns the effects to execute, in order.
    pub fn step(&mut self, now: BootTime, event: Event) -> Vec<Effect> {
        let mut effects = Vec::new();
        // A `Vitals` event only updates state and fires no timers. Events that happened meanwhile must be
        // handled first, so that a step-down reports the right cause.
        let decides = !matches!(event, Event::Vitals(_));
        self.handle_event(now, event, &mut effects);
        if decides {
            self.handle_timers(now, &mut effects);
        }
        effects
    }

    /// Returns the latest time at which the caller must send the next [`Event::Tick`].
    pub fn wakes_at(&self) -> BootTime {
        match &self.phase {
            Phase::Idle { retry_at } => *retry_at,
            Phase::Granting { asked_at } => *asked_at + self.timing.election_ttl,
            Phase::Campaigning { kept_alive, .. } | Phase::ReadingBack { kept_alive, .. } => {
                self.next_call_at.min(*kept_alive + timing::leadership(self.ttl))
            }
            Phase::Serving { leadership, .. } => self.next_call_at.min(leadership.until()),
            Phase::Stopped => BootTime::MAX,
        }
    }

    fn handle_event(&mut self, now: BootTime, event: Event, effects: &mut Vec<Effect>) {
        match event {
            Event::Tick => {}
            Event::Vitals(vitals) => self.fitness.update(vitals),
            Event::Leave(leave) => self.leave(leave, now, effects),
            Event::Granted(attempt, lease, ttl) => self.granted(attempt, lease, ttl, now, effects),
            Event::GrantFailed(attempt) if attempt == self.attempt => {
                if matches!(self.phase, Phase::Granting { .. }) {
                    self.give_up(now, effects);
                }
            }
            Event::KeptAlive(attempt, sent_at, seen)
                if holds(Rule::AttemptsAreApart, attempt == self.attempt) =>
            {
                self.kept_alive(sent_at, seen, now, effects);
            }
            Event::Campaigned(attempt, fence) if attempt == self.attempt => {
                if let Phase::Campaigning { lease, kept_alive } = self.phase {
                    effects.push(Effect::Read(attempt, fence.clone()));
                    self.phase = Phase::ReadingBack { lease, fence, kept_alive };
                }
            }
            Event::CampaignFailed(attempt) if attempt == self.attempt => {
                if matches!(self.phase, Phase::Campaigning { .. }) {
                    self.give_up(now, effects);
                }
            }
            Event::Read(attempt, sent_at, seen) if attempt == self.attempt => {
                self.read(sent_at, seen, now, effects);
            }
            Event::TermRaised(attempt, term) if attempt == self.attempt => {
                if let Phase::Serving { serving, leadership, evidence, .. } = &mut self.phase
                    && *serving == Serving::Raising
                    && leadership.holds(now)
                {
                    *serving = Serving::Leading;
                    self.back_off.reset();
                    effects.push(Effect::Lead(attempt, term, evidence.read));
                }
            }
            Event::TermNotRaised(attempt) if attempt == self.attempt => {
                if matches!(self.phase, Phase::Serving { serving: Serving::Raising, .. }) {
                    self.step_down(StepDown::TermNotRaised, now, effects);
                }
            }
            Event::FenceLost(attempt) if attempt == self.attempt => {
                self.step_down(StepDown::FenceLost, now, effects);
            }
            Event::TaskDied(attempt) if attempt == self.attempt => {
                self.step_down(StepDown::TaskDied, now, effects);
            }
            Event::HandedOver(attempt) if attempt == self.attempt => {
                if let Phase::Serving { lease, serving: Serving::HandingOver(leave), .. } = self.phase {
                    effects.push(Effect::Release(attempt, lease));
                    self.finish_leave(leave, now, effects);
                }
            }
            // Ignore replies to the calls of an abandoned attempt.
            Event::GrantFailed(_)
            | Event::KeptAlive(..)
            | Event::Campaigned(..)
            | Event::CampaignFailed(_)
            | Event::Read(..)
            | Event::TermRaised(..)
            | Event::TermNotRaised(_)
            | Event::FenceLost(_)
            | Event::TaskDied(_)
            | Event::HandedOver(_) => {}
        }
    }

    fn granted(
        &mut self,
        attempt: Attempt,
        lease: LeaseId,
        ttl: Duration,
        now: BootTime,
        effects: &mut Vec<Effect>,
    ) {
        let asked_at = match self.phase {
            Phase::Granting { asked_at } if attempt == self.attempt => asked_at,
            // Ignore a duplicate reply for the lease that is already in use.
            Phase::Campaigning { lease: held, .. }
            | Phase::ReadingBack { lease: held, .. }
            | Phase::Serving { lease: held, .. }
                if held == lease =>
            {
                return;
            }
            // The lease was granted too late, and no attempt will use it.
            _ => return effects.push(Effect::Release(attempt, lease)),
        };
        self.ttl = ttl;
        self.phase = Phase::Campaigning { lease, kept_alive: asked_at };
        self.next_call_at = now + self.call_interval();
        effects.push(Effect::Campaign(attempt, lease));
        // Send a keep-alive at once: the lease's TTL counts from the request, and the reply may have been
        // slow.
        effects.push(Effect::KeepAlive(attempt, lease));
    }

    fn kept_alive(&mut self, sent_at: BootTime, seen: LeaseSeen, now: BootTime, effects: &mut Vec<Effect>) {
        if seen == LeaseSeen::Gone {
            return match self.phase {
                Phase::Serving { .. } => self.step_down(StepDown::LeaseGone, now, effects),
                Phase::Campaigning { .. } | Phase::ReadingBack { .. } => self.give_up(now, effects),
                Phase::Idle { .. } | Phase::Granting { .. } | Phase::Stopped => {}
            };
        }
        match &mut self.phase {
            Phase::Campaigning { kept_alive, .. } | Phase::ReadingBack { kept_alive, .. } => {
                // After the deadline the lease may already have expired. Ignore the reply, and let
                // `handle_timers` abandon the attempt.
                if now < *kept_alive + timing::leadership(self.ttl) {
                    *kept_alive = sent_at.max(*kept_alive);
                }
            }
            Phase::Serving { evidence, .. } => {
                evidence.kept_alive = sent_at.max(evidence.kept_alive);
                self.renew(now, effects);
            }
            Phase::Idle { .. } | Phase::Granting { .. } | Phase::Stopped => {}
        }
    }

    fn read(&mut self, sent_at: BootTime, seen: KeySeen, now: BootTime, effects: &mut Vec<Effect>) {
        match (&mut self.phase, seen) {
            (Phase::ReadingBack { .. }, KeySeen::NotOurs) => self.give_up(now, effects),
            (Phase::ReadingBack { lease, fence, kept_alive }, KeySeen::Ours) => {
                if now >= *kept_alive + timing::leadership(self.ttl) {
                    return;
                }
                let evidence = Evidence { kept_alive: *kept_alive, read: sent_at };
                let leadership = Arc::new(LeadershipLease::new((*kept_alive).min(sent_at), self.ttl));
                effects.push(Effect::RaiseTerm(self.attempt, fence.clone(), Arc::clone(&leadership)));
                self.phase = Phase::Serving {
                    lease: *lease,
                    fence: fence.clone(),
                    leadership,
                    evidence,
                    serving: Serving::Raising,
                };
            }
            (Phase::Serving { .. }, KeySeen::NotOurs) => self.step_down(StepDown::FenceLost, now, effects),
            (Phase::Serving { evidence, .. }, KeySeen::Ours) => {
                evidence.read = sent_at.max(evidence.read);
                self.renew(now, effects);
            }
            (Phase::Idle { .. } | Phase::Granting { .. } | Phase::Campaigning { .. } | Phase::Stopped, _) => {
            }
        }
    }

    /// Extends leadership from the older of the last keep-alive and the last read of the election key.
    ///
    /// Both are needed: a stuck etcd leader may keep answering keep-alives, and a read proves nothing about
    /// the lease.
    fn renew(&mut self, now: BootTime, effects: &mut Vec<Effect>) {
        let Phase::Serving { leadership, evidence, .. } = &self.phase else { return };
        let (kept_alive, read) = (evidence.kept_alive, evidence.read);
        let sent_at = carried(Rule::OlderEvidenceCounts, kept_alive.min(read), || kept_alive.max(read));
        if leadership.renew(sent_at, self.ttl, now) == Renewal::TooLate {
            self.step_down(StepDown::DeadlinePassed, now, effects);
        }
    }

    fn leave(&mut self, leave: Leave, now: BootTime, effects: &mut Vec<Effect>) {
        match &mut self.phase {
            // The replica won the election before it could yield its place, so ignore the request.
            Phase::Serving { .. } if leave == Leave::Yield => {}
            Phase::Serving { serving, .. } => match serving {
                Serving::Leading => {
                    *serving = Serving::HandingOver(leave);
                    effects.push(Effect::HandOver(self.attempt));
                }
                Serving::HandingOver(before) => {
                    if leave == Leave::Shutdown {
                        *before = leave;
                    }
                }
                // The replica does not lead yet, so there is nothing to transfer. Only a shutdown abandons
                // the attempt.
                Serving::Raising if leave != Leave::Shutdown => {}
                Serving::Raising => {
                    self.release(effects);
                    self.finish_leave(leave, now, effects);
                }
            },
            Phase::Stopped => {}
            Phase::Campaigning { .. } if leave == Leave::Yield => {
                self.release(effects);
                self.finish_leave(leave, now, effects);
            }
            _ if leave == Leave::Shutdown => {
                self.release(effects);
                self.finish_leave(leave, now, effects);
            }
            _ => {}
        }
    }

    fn step_down(&mut self, why: StepDown, now: BootTime, effects: &mut Vec<Effect>) {
        let Phase::Serving { leadership, serving, .. } = &self.phase else {
            // The replica has not won the election, so only the attempt needs to be abandoned.
            return match &self.phase {
                Phase::Idle { .. } | Phase::Stopped => {}
                _ => self.give_up(now, effects),
            };
        };
        leadership.end();
        let serving = *serving;
        effects.push(Effect::StepDown(self.attempt, why));
        self.release(effects);
        match serving {
            Serving::HandingOver(leave) => self.finish_leave(leave, now, effects),
            Serving::Raising | Serving::Leading => self.back_off(now),
        }
    }

    fn give_up(&mut self, now: BootTime, effects: &mut Vec<Effect>) {
        self.release(effects);
        self.back_off(now);
    }

    /// Releases the etcd lease of the current attempt, if there is one.
    fn release(&mut self, effects: &mut Vec<Effect>) {
        match &self.phase {
            Phase::Campaigning { lease, .. } | Phase::ReadingBack { lease, .. } => {
                effects.push(Effect::Release(self.attempt, *lease));
            }
            Phase::Serving { lease, leadership, .. } => {
                leadership.end();
                effects.push(Effect::Release(self.attempt, *lease));
            }
            Phase::Idle { .. } | Phase::Granting { .. } | Phase::Stopped => {}
        }
    }

    /// Completes a request to leave: schedules a new attempt, or stops the election on shutdown.
    fn finish_leave(&mut self, leave: Leave, now: BootTime, effects: &mut Vec<Effect>) {
        self.next_call_at = BootTime::MAX;
        match leave {
            // Wait long enough for all other candidates to get ahead in the election queue.
            Leave::Transfer | Leave::Yield => {
                self.phase = Phase::Idle { retry_at: now + self.timing.keep_alive_interval() }
            }
            Leave::Shutdown => {
                self.phase = Phase::Stopped;
                effects.push(Effect::Stopped);
            }
        }
    }

    fn back_off(&mut self, now: BootTime) {
        self.next_call_at = BootTime::MAX;
        self.phase = Phase::Idle { retry_at: now + self.back_off.next() };
    }

    /// Fires the timers that are due at `now`: retries, keep-alives and deadlines.
    fn handle_timers(&mut self, now: BootTime, effects: &mut Vec<Effect>) {
        match &self.phase {
            Phase::Idle { retry_at } if now >= *retry_at && !self.fitness.may_claim(now) => {
                // Stay out of the election queue until the self-probe succeeds, so that a healthy replica can
                // lead.
                self.phase = Phase::Idle { retry_at: now + FITNESS_POLL_INTERVAL };
            }
            Phase::Idle { retry_at } if now >= *retry_at => {
                self.attempt = Attempt(self.attempt.0.saturating_add(1));
                self.phase = Phase::Granting { asked_at: now };
                effects.push(Effect::Grant(self.attempt));
            }
            Phase::Granting { asked_at } if now >= *asked_at + self.timing.election_ttl => {
                self.give_up(now, effects)
            }
            Phase::Campaigning { lease, kept_alive } | Phase::ReadingBack { lease, kept_alive, .. } => {
                if now >= *kept_alive + timing::leadership(self.ttl) || self.fitness.is_lost(now) {
                    self.give_up(now, effects);
                } else if now >= self.next_call_at {
                    effects.push(self.fitness.keep_alive(self.attempt, *lease, now));
                    effects.push(match &self.phase {
                        Phase::ReadingBack { fence, .. } => Effect::Read(self.attempt, fence.clone()),
                        _ => Effect::ReadQueue(self.attempt, *lease),
                    });
                    self.next_call_at = now + self.call_interval();
                }
            }
            Phase::Serving { lease, fence, leadership, serving, .. } => {
                if !leadership.holds(now) {
                    self.step_down(StepDown::DeadlinePassed, now, effects);
                } else if *serving == Serving::Leading && self.fitness.is_lost(now) {
                    self.step_down(StepDown::Unproved, now, effects);
                } else if now >= self.next_call_at {
                    effects.push(self.fitness.keep_alive(self.attempt, *lease, now));
                    effects.push(Effect::Read(self.attempt, fence.clone()));
                    self.next_call_at = now + self.call_interval();
                }
            }
            Phase::Idle { .. } | Phase::Granting { .. } | Phase::Stopped => {}
        }
    }

    /// Returns the interval between keep-alives. Uses the granted TTL, which may differ from the requested
    /// one.
    fn call_interval(&self) -> Duration {
        (self.ttl / 5).min(self.timing.keep_alive_interval())
    }
}

#[cfg(test)]
mod tests;
