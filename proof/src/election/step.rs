//! The steps of the model. Steps are atomic, and a search may postpone any step forever.

use metasrv_core_proof::election::seen::PhaseSnapshot;
use metasrv_core_proof::election::{
    Attempt, Effect, Event, KeySeen, LeaseId, LeaseSeen, Leave, StepDown, Vitals,
};
use metasrv_core_proof::id::{Fence, Term};

use super::Elections;
use super::world::{Asked, Broken, Call, Candidate, End, Lease, World};
use crate::clock::{NOW, Units, ago, timing};
use crate::slip::Slip;

/// The TTL of every etcd lease, in units of etcd's clock.
const TTL: Units = 10;

/// How long a successful self-check stays valid, in units of the replica's clock.
const PROOF: Units = 2;

/// A step of the model. The numbers identify candidates and etcd leases, and `at` selects one of two calls in flight.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[allow(missing_docs)] // `take` defines their effects.
pub enum Step {
    Tick,
    Turns(u8),
    HearsOfGrant(u8),
    NoGrant(u8),
    Wins(u8),
    HearsOfWin(u8),
    NoCampaign(u8),
    HearsOfLease { of: u8, at: u8 },
    HearsOfKey { of: u8, at: u8 },
    BeginsTerm(u8),
    HearsOfTerm(u8),
    NoTerm(u8),
    IsRefused(u8),
    Leaves(u8),
    HandsOver(u8),
    Releases { of: u8, lease: u8 },
    Expires(u8),
    IsDeposed,
    IsUnproved(u8),
    IsProved(u8),
    SeesRival(u8),
}

/// The shortest sequence of steps that makes the first candidate the leader.
pub const WINS: [Step; 7] = [
    Step::Turns(0),
    Step::HearsOfGrant(0),
    Step::Wins(0),
    Step::HearsOfWin(0),
    Step::HearsOfKey { of: 0, at: 0 },
    Step::BeginsTerm(0),
    Step::HearsOfTerm(0),
];

/// Appends the steps to try in `world`. Some of them may be impossible or change nothing.
pub fn possible(model: &Elections, world: &World, steps: &mut Vec<Step>) {
    let happens = model.bounds.happens;
    steps.push(Step::Tick);
    for (of, candidate) in (0..).zip(world.candidates.iter().take(model.bounds.candidates)) {
        steps.push(Step::Turns(of));
        if candidate.grant.is_some() {
            steps.extend([Step::NoGrant(of), Step::HearsOfGrant(of)]);
        }
        if candidate.campaign.is_some() {
            steps.extend([Step::Wins(of), Step::HearsOfWin(of), Step::NoCampaign(of)]);
        }
        for at in 0..2 {
            if candidate.kept_alive.get(usize::from(at)).is_some_and(Option::is_some) {
                steps.push(Step::HearsOfLease { of, at });
            }
            if candidate.read.get(usize::from(at)).is_some_and(Option::is_some) {
                steps.push(Step::HearsOfKey { of, at });
            }
        }
        if candidate.raise.is_some() {
            steps.extend([Step::BeginsTerm(of), Step::HearsOfTerm(of), Step::NoTerm(of)]);
        }
        if candidate.leads {
            steps.push(Step::IsRefused(of));
            if happens.leaves {
                steps.extend([Step::Leaves(of), Step::HandsOver(of)]);
            }
        }
        let released = (1..=world.etcd.granted).filter(|lease| candidate.releases >> lease & 1 == 1);
        steps.extend(released.map(|lease| Step::Releases { of, lease }));
        if happens.unproved {
            steps.push(if candidate.proved { Step::IsUnproved(of) } else { Step::IsProved(of) });
            steps.push(Step::SeesRival(of));
        }
    }
    steps.extend((1..=world.etcd.granted).map(Step::Expires));
    if happens.deposed {
        steps.push(Step::IsDeposed);
    }
}

/// Applies `step`. Returns `None` if the step is not possible.
#[expect(clippy::too_many_lines, reason = "one arm for each step")]
pub fn take(model: &Elections, world: &mut World, step: Step) -> Option<()> {
    match step {
        // Time advances by one tick.
        Step::Tick => {
            world.etcd.tick();
            world.candidates.iter_mut().for_each(Candidate::tick);
        }
        // A candidate's election loop runs once.
        Step::Turns(of) => happens(model, world, of, Event::Tick)?,
        // A candidate learns that etcd has granted its lease.
        Step::HearsOfGrant(of) => {
            let asked = candidate_mut(world, of)?.grant.take_if(|asked| asked.answer > 0)?;
            let event =
                Event::Granted(attempt(asked), LeaseId(i64::from(asked.answer)), timing().election_ttl);
            happens(model, world, of, event)?;
        }
        // The request for a lease fails, or its outcome is unknown.
        Step::NoGrant(of) => {
            let asked = candidate_mut(world, of)?.grant.take()?;
            happens(model, world, of, Event::GrantFailed(attempt(asked)))?;
        }
        // The candidate's election key is the oldest, so etcd sends the response that it has won.
        Step::Wins(of) => {
            let first = world.etcd.first()?;
            let Lease::Lives { key, .. } = *world.etcd.lease(first)? else { return None };
            let campaign = candidate_mut(world, of)?.campaign.as_mut();
            campaign.filter(|asked| asked.about == first && asked.answer == 0)?.answer = key;
        }
        Step::HearsOfWin(of) => {
            let asked = candidate_mut(world, of)?.campaign.take_if(|asked| asked.answer > 0)?;
            let fence = Fence { key: String::new(), create_revision: i64::from(asked.answer) };
            happens(model, world, of, Event::Campaigned(attempt(asked), fence))?;
        }
        // The campaign call returns an error, although the candidate may have won.
        Step::NoCampaign(of) => {
            let asked = candidate_mut(world, of)?.campaign.take()?;
            happens(model, world, of, Event::CampaignFailed(attempt(asked)))?;
        }
        Step::HearsOfLease { of, at } => {
            let call = answered(candidate_mut(world, of)?, What::Lease, at)?;
            let seen = if call.answer { LeaseSeen::Alive } else { LeaseSeen::Gone };
            let late = model.slip == Some(Slip::EvidenceFromAnswer);
            let sent_at = if late { NOW } else { ago(call.age) };
            happens(model, world, of, Event::KeptAlive(Attempt(call.attempt.into()), sent_at, seen))?;
        }
        Step::HearsOfKey { of, at } => {
            let call = answered(candidate_mut(world, of)?, What::Key, at)?;
            let seen = if call.answer { KeySeen::Ours } else { KeySeen::NotOurs };
            let late = model.slip == Some(Slip::EvidenceFromAnswer);
            let sent_at = if late { NOW } else { ago(call.age) };
            happens(model, world, of, Event::Read(Attempt(call.attempt.into()), sent_at, seen))?;
        }
        // etcd applies the first transaction of a term, which requires the election key to exist.
        Step::BeginsTerm(of) => {
            let key = candidate_mut(world, of)?.raise.filter(|asked| asked.answer == 0)?.about;
            let is_there = world.etcd.has_key(key);
            if !is_there && model.slip != Some(Slip::TermUnfenced) {
                return None;
            }
            if !is_there {
                world.broken = Some(Broken::WithoutFence);
            }
            world.etcd.term = world.etcd.term.saturating_add(1);
            let term = world.etcd.term;
            candidate_mut(world, of)?.raise.as_mut()?.answer = term;
        }
        Step::HearsOfTerm(of) => {
            let asked = candidate_mut(world, of)?.raise.take_if(|asked| asked.answer > 0)?;
            happens(model, world, of, Event::TermRaised(attempt(asked), Term(asked.answer.into())))?;
        }
        // The first transaction of a term fails, or its outcome is unknown.
        Step::NoTerm(of) => {
            let asked = candidate_mut(world, of)?.raise.take()?;
            happens(model, world, of, Event::TermNotRaised(attempt(asked)))?;
        }
        // etcd rejects a leader's write because the election key is gone.
        Step::IsRefused(of) => {
            let candidate = candidate_mut(world, of)?;
            let PhaseSnapshot::Serving { fence, .. } = candidate.seen.stands else { return None };
            let attempt = Attempt(candidate.seen.attempt);
            if world.etcd.has_key(u8::try_from(fence).ok()?) {
                return None;
            }
            happens(model, world, of, Event::FenceLost(attempt))?;
        }
        // The leader is asked to hand over its leadership.
        Step::Leaves(of) => happens(model, world, of, Event::Leave(Leave::Transfer))?,
        // The leader has stopped granting leases, and resigns by deleting its election key.
        Step::HandsOver(of) => {
            let candidate = candidate_mut(world, of)?;
            let PhaseSnapshot::Serving { lease, hands_over: true, .. } = candidate.seen.stands else {
                return None;
            };
            candidate.leads = false;
            let attempt = Attempt(candidate.seen.attempt);
            // If the key is already gone, etcd rejects the resignation, and this changes nothing.
            world.etcd.end(u8::try_from(lease).ok()?, End::Revoked);
            happens(model, world, of, Event::HandedOver(attempt))?;
        }
        // etcd receives a candidate's request to revoke a lease.
        Step::Releases { of, lease } => {
            candidate_mut(world, of)?.releases &= !(1 << lease);
            world.etcd.end(lease, End::Revoked);
        }
        // etcd deletes a lease whose TTL has run out.
        Step::Expires(lease) => match world.etcd.lease(lease)? {
            Lease::Lives { left: 0, .. } => world.etcd.end(lease, End::Expired)?,
            _ => return None,
        },
        // A third party revokes the lease of the oldest election key, which is the leader's.
        Step::IsDeposed => {
            let first = world.etcd.first()?;
            world.etcd.end(first, End::Revoked)?;
        }
        Step::IsUnproved(of) => {
            let candidate = candidate_mut(world, of)?;
            (candidate.proved, candidate.unproved) = (false, 0);
        }
        Step::IsProved(of) => {
            let candidate = candidate_mut(world, of)?;
            (candidate.proved, candidate.unproved, candidate.is_new) = (true, 0, false);
        }
        Step::SeesRival(of) => candidate_mut(world, of)?.has_rivals = true,
    }
    Some(())
}

/// The kind of a repeated call: a keep-alive of the lease, or a read of the election key.
#[derive(Clone, Copy)]
enum What {
    Lease,
    Key,
}

fn candidate_mut(world: &mut World, of: u8) -> Option<&mut Candidate> {
    world.candidates.get_mut(usize::from(of))
}

fn slot(candidate: &mut Candidate, what: What, at: u8) -> Option<&mut Option<Call>> {
    let calls = match what {
        What::Lease => &mut candidate.kept_alive,
        What::Key => &mut candidate.read,
    };
    calls.get_mut(usize::from(at))
}

/// Removes and returns a call in flight, so that its response is delivered only once.
fn answered(candidate: &mut Candidate, what: What, at: u8) -> Option<Call> {
    slot(candidate, what, at)?.take()
}

fn attempt(asked: Asked) -> Attempt {
    Attempt(asked.attempt.into())
}

/// Passes `event` to a candidate's state machine, and starts the resulting effects.
fn happens(model: &Elections, world: &mut World, of: u8, event: Event) -> Option<()> {
    let candidate = candidate_mut(world, of)?;
    let before = candidate.seen;
    let mut election = candidate.election();
    let held = matches!(before.stands, PhaseSnapshot::Serving { until, .. } if NOW < until);
    let now = Then { held, unproved: candidate.unproved };
    let vitals = Vitals { proved_at: candidate.proved.then_some(NOW), rivals: Some(candidate.has_rivals) };
    let mut effects = election.step(NOW, Event::Vitals(vitals));
    effects.extend(election.step(NOW, event));
    candidate.seen = election.snapshot();
    if candidate.seen.attempt != before.attempt {
        candidate.lapsed = false;
    }
    let revived = candidate.lapsed && candidate.seen.leads(NOW);
    if revived {
        world.broken = Some(Broken::Revived);
    }
    for effect in effects {
        cause(model, world, of, effect, now)?;
    }
    Some(())
}

/// Carries out one effect of a candidate's state machine. etcd handles a call at once, and only the response is
/// delayed. That is the worst case, because the lease then expires earliest. The exceptions are a term's first
/// transaction and the revocation of a lease, which reach etcd in steps of their own.
fn cause(model: &Elections, world: &mut World, of: u8, effect: Effect, now: Then) -> Option<()> {
    let small = |number: i64| u8::try_from(number).ok();
    let numbered = |attempt: Attempt| u8::try_from(attempt.0).ok();
    let World { etcd, candidates, broken } = world;
    let candidate = candidates.get_mut(usize::from(of))?;
    let asked = |attempt, about, answer| Some(Asked { attempt, about, answer });
    let add = |calls: &mut [Option<Call>; 2], attempt, about, answer| {
        let [latest, older] = calls;
        *older = latest.take().filter(|_| model.bounds.happens.overtaken);
        *latest = Some(Call { attempt, about, age: 0, answer });
    };
    match effect {
        Effect::Grant(attempt) => {
            let number = etcd.granted.saturating_add(1);
            // Prune attempts beyond the search's bounds.
            (number <= model.bounds.leases).then_some(())?;
            etcd.granted = number;
            *etcd.lease_mut(number)? = Lease::Lives { left: TTL, key: 0 };
            candidate.grant = asked(numbered(attempt)?, 0, number);
        }
        Effect::KeepAlive(attempt, lease) => {
            let serves = matches!(candidate.seen.stands, PhaseSnapshot::Serving { .. });
            if serves && candidate.has_rivals && !candidate.proved && now.unproved >= PROOF {
                broken.get_or_insert(Broken::NotEarned);
            }
            let lease = small(lease.0)?;
            let lives = match etcd.lease_mut(lease)? {
                Lease::Lives { left, .. } => {
                    *left = TTL;
                    true
                }
                Lease::Free | Lease::Gone { .. } => false,
            };
            add(&mut candidate.kept_alive, numbered(attempt)?, lease, lives);
        }
        Effect::Campaign(attempt, lease) => {
            let (lease, revision) = (small(lease.0)?, etcd.revision.saturating_add(1));
            if let Lease::Lives { key, .. } = etcd.lease_mut(lease)? {
                *key = revision;
                etcd.revision = revision;
            }
            candidate.campaign = asked(numbered(attempt)?, lease, 0);
        }
        Effect::Read(attempt, fence) => {
            let key = small(fence.create_revision)?;
            let is_there = etcd.has_key(key);
            add(&mut candidate.read, numbered(attempt)?, key, is_there);
        }
        Effect::RaiseTerm(attempt, fence, _) => {
            candidate.raise = asked(numbered(attempt)?, small(fence.create_revision)?, 0);
        }
        Effect::Lead(..) => {
            candidate.leads = true;
            if !now.held {
                broken.get_or_insert(Broken::LeadsTooLate);
            }
        }
        Effect::StepDown(_, why) => {
            (candidate.leads, candidate.raise) = (false, None);
            if why == StepDown::Unproved && candidate.is_new && now.unproved < 2 * PROOF {
                broken.get_or_insert(Broken::NoTimeForCheck);
            }
        }
        Effect::Release(of_attempt, lease) => {
            candidate.releases |= 1 << small(lease.0)?;
            candidate.campaign.take_if(|asked| Attempt(asked.attempt.into()) == of_attempt);
        }
        // Reading the election queue needs no call: `Step::Wins` reports the queue's order through the campaign.
        Effect::SkipKeepAlive(_) | Effect::ReadQueue(..) | Effect::HandOver(_) | Effect::Stopped => {}
    }
    Some(())
}

/// A candidate's state just before it handled an event.
#[derive(Clone, Copy)]
struct Then {
    /// Whether its leadership deadline was still ahead.
    held: bool,
    /// How long its self-checks had been failing.
    unproved: Units,
}
