//! The steps of the model. Steps are atomic, and a search may postpone any step forever.

use std::collections::BTreeSet;

use metasrv_core_proof::id::Incarnation;
use metasrv_core_proof::procedure::instruction::HeldAs;

use super::Sets;
use super::world::{Answer, Broken, Leader, Plain, REGIONS, Report, Request, World, id};
use crate::clock::NOW;

/// The datanode's only process. A restart is not modelled, because a new process would list all its regions again.
const PROCESS: Incarnation = Incarnation { epoch: 1, nonce: 1 };

/// A step of the model. The number identifies a region, except in `Receives`, where it selects a response.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[allow(missing_docs)] // The comments in `take` describe them.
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

/// Appends the steps to try in `world`. Some of them may be impossible or change nothing.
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
    // Only the second region changes. The first one just shares the set's lease with it.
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

/// Applies `step`. Returns `None` if the step is not possible.
pub fn take(model: &Sets, world: &mut World, step: Step) -> Option<()> {
    let (bounds, slip) = (model.bounds, model.slip);
    match step {
        // Time advances by one tick.
        Step::Tick => world.tick(),
        // The datanode sends a heartbeat.
        Step::Beats => {
            world.request.is_none().then(|| world.request = Some(world.node.beat()))?;
        }
        // The heartbeat is lost.
        Step::IsLost => drop(world.request.take()?),
        // The leader receives the heartbeat and responds.
        Step::IsHeard => {
            let request = world.request.take()?;
            let answer = hear(&mut world.leader, &request)?;
            let [latest, older] = &mut world.answers;
            (*older, *latest) = (*latest, Some(answer));
        }
        // The datanode sends the digest of its region set in a datagram, which replaces the one in flight.
        Step::SendsDatagram => {
            world.datagram =
                Some(Request { report: Report::Changes, says: [None; REGIONS], ..world.node.clone().beat() })
        }
        // The leader receives the datagram, and responds only if it renews the leases.
        Step::DatagramIsHeard => {
            let (Request { age, version, digest, .. }, leader) = (world.datagram?, &mut world.leader);
            leader.holdings.grant_steady(PROCESS, digest, NOW).then(|| leader.granted = Some(NOW))?;
            let revision = u8::try_from(leader.holdings.revision()).ok()?;
            let answer = Answer { age, version, revision, except: [false; REGIONS], lists: false };
            world.answers = [Some(answer), world.answers[0]];
        }
        // The datanode receives a response. The response stays in flight, so it may arrive again.
        Step::Receives(at) => {
            let answer = world.answers.get(at).copied().flatten()?;
            world.node.receive(&answer, slip);
        }
        // The leader stops renewing the region's lease, in order to take the region away.
        Step::Withholds(region) => {
            let leader = &mut world.leader;
            let is = leader.withheld.get(region).copied()?;
            if is || !leader.is_here(region) || leader.holdings.revision() >= bounds.revisions.into() {
                return None;
            }
            *leader.withheld.get_mut(region)? = true;
            leader.holdings.withhold(id(region));
        }
        // The leader resumes renewing the lease, without having changed the route.
        Step::Releases(region) => {
            let leader = &mut world.leader;
            let may = *leader.withheld.get(region)? && !*leader.sent.get(region)? && leader.is_here(region);
            may.then_some(())?;
            *leader.withheld.get_mut(region)? = false;
            leader.holdings.release(&id(region));
        }
        // The region's leases have expired or its writer has stopped, so the leader sends the route change to etcd.
        Step::Sends(region) => {
            let leader = &mut world.leader;
            let may = leader.is_here(region) && *leader.withheld.get(region)? && leader.is_free(region);
            may.then(|| leader.sent.get_mut(region).map(|sent| *sent = true))??;
        }
        // The route change moves the region to another datanode, which may write to it at once.
        Step::GivesAway(region) => {
            let epoch = changes_hands(model, world, region)?;
            world.leader.holdings.remove(&id(region));
            *world.leader.withheld.get_mut(region)? = false;
            *world.leader.epochs.get_mut(region)? = epoch;
            *world.leader.told.get_mut(region)? = 0;
        }
        // The route change keeps the region on this datanode, under a higher epoch.
        Step::Raises(region) => {
            let epoch = changes_hands(model, world, region)?;
            world.leader.holdings.change(id(region), |route| *route = Plain::new(epoch));
            world.leader.holdings.release(&id(region));
            *world.leader.withheld.get_mut(region)? = false;
            *world.leader.epochs.get_mut(region)? = epoch;
        }
        // The region returns from the other datanode under a higher epoch.
        Step::ComesBack(region) => {
            let epoch = world.leader.epochs.get(region)?.saturating_add(1);
            if world.leader.is_here(region) || epoch > bounds.epochs {
                return None;
            }
            *world.leader.epochs.get_mut(region)? = epoch;
            world.leader.holdings.insert(id(region), Plain::new(epoch));
        }
        // The datanode opens the region as it was told, possibly late.
        Step::Opens(region) => {
            let told = world.leader.told.get(region).copied().filter(|told| *told > 0)?;
            (world.node.version < bounds.versions).then_some(())?;
            world.node.hold(region, Some(told))?;
        }
        // The datanode closes the region, for any reason.
        Step::Closes(region) => {
            (world.node.version < bounds.versions).then_some(())?;
            world.node.hold(region, None)?;
        }
        // The datanode obeys an order to stop writing to a withheld region.
        Step::Stops(region) => {
            let told = *world.leader.withheld.get(region)? && world.node.version < bounds.versions;
            told.then(|| world.node.stop(region))??;
        }
    }
    Some(())
}

/// Commits the route change in flight, and returns the new epoch. Records a violation if the datanode can still write.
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

/// Passes a heartbeat to the core, and returns the leader's response.
fn hear(leader: &mut Leader, request: &Request) -> Option<Answer> {
    let says = (0..).zip(request.says).filter_map(|(region, says)| Some((region, says?)));
    for (region, held) in says.clone() {
        // A report that the datanode stopped writing is valid only for the epoch in the report.
        if let Some(held) = held.filter(|held| held.role == HeldAs::Downgraded) {
            *leader.stopped.get_mut(region)? = u8::try_from(held.epoch.0).ok()?;
        }
    }
    let says = says.map(|(region, held)| (id(region), held));
    if request.report == Report::Digest {
        leader.holdings.resume(PROCESS, request.digest);
    }
    if request.report == Report::List {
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
