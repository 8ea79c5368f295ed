//! Everything that can happen, each a step. Nothing has to happen, but that steps are taken one after another.

use std::collections::BTreeSet;

use metasrv_core_proof::id::Incarnation;
use metasrv_core_proof::procedure::instruction::HeldAs;

use super::Sets;
use super::world::{Answer, Broken, Leader, Plain, REGIONS, Request, World, id};
use crate::clock::NOW;

/// The process of the node: another one would list its regions anew.
const PROCESS: Incarnation = Incarnation { epoch: 1, nonce: 1 };

/// A step. Numbers are those of regions, and of answers.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[allow(missing_docs)] // `take` says what they do.
pub enum Step {
    Tick,
    Beats,
    IsLost,
    IsHeard,
    SendsDatagram,
    DatagramIsHeard,
    Receives(usize),
    Withholds(usize),
    Releases(usize),
    Sends(usize),
    GivesAway(usize),
    Raises(usize),
    ComesBack(usize),
    Opens(usize),
    Closes(usize),
    Stops(usize),
}

/// The steps that may be taken. Some of them change nothing.
pub fn possible(model: &Sets, world: &World, steps: &mut Vec<Step>) {
    steps.extend([Step::Tick, Step::Beats]);
    if model.bounds.lane {
        steps.extend([Step::SendsDatagram, Step::DatagramIsHeard]);
    }
    if world.request.is_some() {
        steps.extend([Step::IsLost, Step::IsHeard]);
    }
    let answers = (0..).zip(&world.answers).filter(|(_, answer)| answer.is_some());
    steps.extend(answers.map(|(at, _)| Step::Receives(at)));
    // The first region is the neighbour of the second one, to which everything happens.
    let region = REGIONS - 1;
    steps.extend([
        Step::Withholds(region),
        Step::Releases(region),
        Step::Sends(region),
        Step::GivesAway(region),
        Step::Raises(region),
        Step::ComesBack(region),
        Step::Opens(region),
        Step::Closes(region),
        Step::Stops(region),
    ]);
}

/// Takes a step. `None`: it cannot be taken.
pub fn take(model: &Sets, world: &mut World, step: Step) -> Option<()> {
    let (bounds, slip) = (model.bounds, model.slip);
    match step {
        // True time passes.
        Step::Tick => world.tick(),
        // The node sends a heartbeat.
        Step::Beats => {
            world.request.is_none().then(|| world.request = Some(world.node.beat()))?;
        }
        // It is lost.
        Step::IsLost => drop(world.request.take()?),
        // It is heard, and answered.
        Step::IsHeard => {
            let request = world.request.take()?;
            let answer = hear(&mut world.leader, &request)?;
            let [latest, older] = &mut world.answers;
            (*older, *latest) = (*latest, Some(answer));
        }
        // The node states its set in a datagram; the one before it is lost.
        Step::SendsDatagram => {
            world.datagram =
                Some(Request { complete: false, says: [None; REGIONS], ..world.node.clone().beat() })
        }
        // It is answered, if it renews.
        Step::DatagramIsHeard => {
            let (Request { age, version, digest, .. }, leader) = (world.datagram?, &mut world.leader);
            leader.holdings.grant_steady(PROCESS, digest, NOW).then(|| leader.granted = Some(NOW))?;
            let revision = u8::try_from(leader.holdings.revision()).ok()?;
            let answer = Answer { age, version, revision, except: [false; REGIONS], lists: false };
            world.answers = [Some(answer), world.answers[0]];
        }
        // An answer comes; it may come again.
        Step::Receives(at) => {
            let answer = world.answers.get(at).copied().flatten()?;
            world.node.receive(&answer, slip);
        }
        // The region is to be taken away: nothing is granted for it any more.
        Step::Withholds(region) => {
            let leader = &mut world.leader;
            let is = leader.withheld.get(region).copied()?;
            if is || !leader.is_here(region) || leader.holdings.revision() >= bounds.revisions.into() {
                return None;
            }
            *leader.withheld.get_mut(region)? = true;
            leader.holdings.withhold(id(region));
        }
        // It stays after all: nothing was changed.
        Step::Releases(region) => {
            let leader = &mut world.leader;
            let may = *leader.withheld.get(region)? && !*leader.sent.get(region)? && leader.is_here(region);
            may.then_some(())?;
            *leader.withheld.get_mut(region)? = false;
            leader.holdings.release(&id(region));
        }
        // Nothing that was granted for it is valid any more: the transaction that changes its route is sent.
        Step::Sends(region) => {
            let leader = &mut world.leader;
            let may = leader.is_here(region) && *leader.withheld.get(region)? && leader.is_free(region);
            may.then(|| leader.sent.get_mut(region).map(|sent| *sent = true))??;
        }
        // It goes to another node, which may write to it at once.
        Step::GivesAway(region) => {
            let epoch = changes_hands(model, world, region)?;
            world.leader.holdings.remove(&id(region));
            *world.leader.withheld.get_mut(region)? = false;
            *world.leader.epochs.get_mut(region)? = epoch;
            *world.leader.told.get_mut(region)? = 0;
        }
        // It stays, under a raised epoch.
        Step::Raises(region) => {
            let epoch = changes_hands(model, world, region)?;
            world.leader.holdings.change(id(region), |route| *route = Plain::new(epoch));
            world.leader.holdings.release(&id(region));
            *world.leader.withheld.get_mut(region)? = false;
            *world.leader.epochs.get_mut(region)? = epoch;
        }
        // The other node has given it up.
        Step::ComesBack(region) => {
            let epoch = world.leader.epochs.get(region)?.saturating_add(1);
            if world.leader.is_here(region) || epoch > bounds.epochs {
                return None;
            }
            *world.leader.epochs.get_mut(region)? = epoch;
            world.leader.holdings.insert(id(region), Plain::new(epoch));
        }
        // The node opens it as it was told, perhaps late.
        Step::Opens(region) => {
            let told = world.leader.told.get(region).copied().filter(|told| *told > 0)?;
            (world.node.version < bounds.versions).then_some(())?;
            world.node.hold(region, Some(told))?;
        }
        // It closes it, for whatever reason.
        Step::Closes(region) => {
            (world.node.version < bounds.versions).then_some(())?;
            world.node.hold(region, None)?;
        }
        // It is told to stop writing to it.
        Step::Stops(region) => {
            let told = *world.leader.withheld.get(region)? && world.node.version < bounds.versions;
            told.then(|| world.node.stop(region))??;
        }
    }
    Some(())
}

/// Whoever may write to a region is to change now: the epoch that this needs.
fn changes_hands(model: &Sets, world: &mut World, region: usize) -> Option<u8> {
    let leader = &world.leader;
    let epoch = leader.epochs.get(region)?.saturating_add(1);
    if !*leader.sent.get(region)? || epoch > model.bounds.epochs {
        return None;
    }
    if world.node.writes(region).is_some() {
        world.broken = Some(Broken::TakenTooSoon);
    }
    *world.leader.sent.get_mut(region)? = false;
    Some(epoch)
}

/// What the leader answers: the core's decision.
fn hear(leader: &mut Leader, request: &Request) -> Option<Answer> {
    let says = (0..).zip(request.says).filter_map(|(region, says)| Some((region, says?)));
    for (region, held) in says.clone() {
        // A process's word that it stopped counts for the epoch that it names.
        if let Some(held) = held.filter(|held| held.role == HeldAs::Downgraded) {
            *leader.stopped.get_mut(region)? = u8::try_from(held.epoch.0).ok()?;
        }
    }
    let says = says.map(|(region, held)| (id(region), held));
    if request.complete {
        let all = says.filter_map(|(region, held)| Some((region, held?)));
        leader.holdings.listed(PROCESS, all, request.digest);
    } else {
        leader.holdings.changed(PROCESS, says, request.digest);
    }
    let unknown = Answer { age: request.age, version: 0, revision: 0, except: [false; REGIONS], lists: true };
    let Some(decision) = leader.holdings.grant_set(&BTreeSet::new(), NOW) else { return Some(unknown) };
    if decision.renewed > 0 {
        leader.granted = Some(NOW);
    }
    for open in &decision.open {
        let at = usize::try_from(open.region.0).ok()?;
        *leader.told.get_mut(at)? = u8::try_from(open.epoch.0).ok()?;
    }
    Some(Answer {
        age: request.age,
        version: request.version,
        revision: u8::try_from(decision.revision).ok()?,
        except: std::array::from_fn(|region| decision.except.contains(&id(region))),
        lists: false,
    })
}
