//! The model of a store that is rolled back to an earlier state, without a sign in the store itself.
//!
//! One region moves among three datanodes, of which the store first records one or two. Every lease has the longest
//! length that its leader's setting allows, and one replica has a higher setting. The steps imitate
//! `metasrv/leader/src/leases/hold.rs` and `metasrv/leader/src/takeover/doubt.rs`.
//!
//! The model makes the assumption of `docs/design/safety.md`: at most one datanode is cut off at a time, the others hear of
//! a change before it leads to a lease, and beside a single recorded datanode no other one is cut off.

use std::time::Duration;

use metasrv_core_proof::id::{ClusterId, Incarnation, NodeId, NodeKey, Term};
use metasrv_core_proof::lease_length::longest;
use metasrv_core_proof::older_leases::unrecorded_wait;
use metasrv_core_proof::roll_call::{Doubt, RollCall};
use metasrv_core_proof::stamp::{Ledger, Stamp};
use stateright::Property;

use crate::clock::{Rate, Units, units};
use crate::model::{Bounded, Specification};
use crate::slip::Slip;

/// The election TTL and the heartbeat interval.
const SECOND: Duration = Duration::from_secs(1);

const NODES: usize = 3;

/// The limits of a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    /// Maximum number of elections after the first.
    pub elections: u64,
    /// Maximum number of times that a datanode is cut off.
    pub cuts: u8,
}

/// The model of rollbacks.
pub type Rollbacks = Bounded<Bounds>;

/// One state of the model.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct World {
    stored: Stored,
    /// The state to which the store can return. `None` after the rollback.
    backup: Option<Stored>,
    leader: Option<Leader>,
    /// The stamp of the last leader, as a standby has heard it.
    heard: Stamp,
    nodes: [Node; NODES],
    cut_off: Option<usize>,
    /// The number of datanodes that can be cut off.
    fragile: usize,
    elections: u64,
    cuts: u8,
    has_moved: bool,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Stored {
    route: usize,
    /// The recorded process of each datanode.
    processes: [Option<u64>; NODES],
    /// The last stamp of each term.
    terms: Vec<Stamp>,
    /// Whether the last term's record has a hold.
    has_hold: bool,
    /// The ticks for which a lease of this history may last. The other models check how a leader knows that.
    leased_for: u64,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Leader {
    setting: Duration,
    ledger: Ledger,
    roll: RollCall<()>,
    elapsed: Units,
    /// The datanodes whose handshakes the leader has answered.
    has_heard: [bool; NODES],
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
struct Node {
    process: u64,
    /// The ticks for which the datanode may still write.
    lease: u64,
    stamp: Option<Stamp>,
}

/// A step of the model.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[allow(missing_docs)] // `apply` defines their effects.
pub enum Step {
    Tick,
    Beats(usize),
    CutsOff(usize),
    Heals,
    Restarts,
    MovesTo(usize),
    Ends,
    Elects { is_warm: bool, is_long: bool },
    RollsBack,
}

fn key(node: usize) -> NodeKey {
    NodeKey::datanode(ClusterId(0), NodeId(node as u64))
}

fn incarnation(process: u64) -> Incarnation {
    Incarnation { epoch: process, nonce: process }
}

fn setting(is_long: bool) -> Duration {
    if is_long { 2 * SECOND } else { SECOND }
}

impl Leader {
    fn holds(&self) -> bool {
        self.roll.holds(&(), units(self.elapsed))
    }

    fn judge(&mut self, stamp: &Stamp) {
        if self.ledger.lacks(stamp) {
            self.roll.record_rollback();
        }
        if self.holds() {
            self.roll.cover(stamp.wait);
        }
    }
}

impl Stored {
    fn record_change(&mut self) {
        self.terms.last_mut().into_iter().for_each(|stamp| stamp.revision += 1);
    }
}

impl World {
    fn tick(&mut self) -> Option<()> {
        if let Some(leader) = &mut self.leader {
            // A datanode that is not cut off connects within a heartbeat interval, if it is running.
            let is_late = |node: usize| !leader.has_heard[node] && self.nodes[node].stamp.is_some();
            (0..NODES).all(|node| self.cut_off == Some(node) || !is_late(node)).then_some(())?;
            if leader.holds() {
                leader.roll.cover(unrecorded_wait(SECOND, setting(true)));
            }
            let end = Units::try_from(unrecorded_wait(SECOND, setting(true)).as_secs() * 2 + 1).ok()?;
            leader.elapsed = (leader.elapsed + Rate::Fast.tick()).min(end);
            self.stored.has_hold = leader.holds();
        }
        self.nodes.iter_mut().for_each(|node| node.lease = node.lease.saturating_sub(1));
        for stored in self.backup.iter_mut().chain([&mut self.stored]) {
            stored.leased_for = stored.leased_for.saturating_sub(1);
        }
        Some(())
    }

    fn beat(&mut self, model: &Rollbacks, at: usize) -> Option<()> {
        let (leader, node) = (self.leader.as_mut().filter(|_| self.cut_off != Some(at))?, self.nodes[at]);
        if !std::mem::replace(&mut leader.has_heard[at], true) {
            node.stamp.iter().for_each(|stamp| leader.judge(stamp));
            if self.stored.processes[at].replace(node.process) != Some(node.process) {
                self.stored.record_change();
            }
            leader.roll.record_return(key(at), incarnation(node.process));
        }
        let is_free = !leader.holds() || node.lease > 0 || model.makes(Slip::HoldRenewsLapsedLease);
        let is_granted = self.stored.route == at && is_free;
        if is_granted {
            self.nodes[at].lease = node.lease.max(longest(leader.setting).as_secs());
            self.stored.leased_for = self.stored.leased_for.max(longest(leader.setting).as_secs());
        }
        if !(leader.holds() && leader.roll.doubt() == Doubt::RolledBack) {
            for other in
                (0..NODES).filter(|other| *other == at || (is_granted && self.cut_off != Some(*other)))
            {
                // A running datanode must have connected before it can hear of the change.
                (leader.has_heard[other]
                    || self.nodes[other].stamp.is_none()
                    || node.lease > 0
                    || self.backup.is_none())
                .then_some(())?;
                if leader.has_heard[other] {
                    self.nodes[other].stamp = self.stored.terms.last().copied();
                }
            }
        }
        Some(())
    }

    fn elect(&mut self, model: &Rollbacks, is_warm: bool, is_long: bool) {
        self.elections += 1;
        let term = Term(self.stored.terms.len() as u64 + 1);
        let wait = unrecorded_wait(SECOND, setting(is_long));
        let own = Stamp { term, began_at_ms: self.elections + 1, revision: 0, wait };
        let mut ledger = Ledger::new(Term(1));
        self.stored.terms.iter().for_each(|it| ledger.insert(it.term, Some(it.began_at_ms), it.revision));
        ledger.insert(term, Some(own.began_at_ms), u64::MAX);
        let doubt = match self.stored.has_hold && !model.makes(Slip::HoldIsNotInherited) {
            true => Doubt::RolledBack,
            false => Doubt::after(is_warm.then_some(SECOND), SECOND),
        };
        let mut roll = RollCall::new(doubt, wait, SECOND);
        for (node, process) in self.stored.processes.iter().enumerate().filter(|_| doubt == Doubt::Cold) {
            process.iter().for_each(|process| roll.expect(key(node), incarnation(*process), ()));
        }
        let mut leader =
            Leader { setting: setting(is_long), ledger, roll, elapsed: 0, has_heard: [false; NODES] };
        if is_warm {
            leader.judge(&self.heard);
        }
        // A new leader moves no region while the leases of the recorded terms may last.
        let has_long = self.stored.terms.iter().any(|it| it.wait > unrecorded_wait(SECOND, SECOND));
        self.stored.leased_for = longest(setting(has_long)).as_secs();
        self.stored.terms.push(own);
        self.stored.has_hold = leader.holds();
        (self.leader, self.heard) = (Some(leader), Stamp::default());
    }

    fn writers(&self) -> usize {
        self.nodes.iter().filter(|node| node.lease > 0).count()
    }
}

impl Specification for Bounds {
    type World = World;
    type Step = Step;

    fn initial_worlds(_: &Rollbacks) -> Vec<World> {
        let first =
            Stamp { term: Term(1), began_at_ms: 1, revision: 0, wait: unrecorded_wait(SECOND, SECOND) };
        let world = |recorded: usize| {
            let processes = std::array::from_fn(|node| (node < recorded).then_some(0));
            let stored = Stored { route: 0, processes, terms: vec![first], has_hold: false, leased_for: 0 };
            let has_heard = processes.map(|process| process.is_some());
            let roll = RollCall::new(Doubt::None, Duration::ZERO, SECOND);
            let mut ledger = Ledger::new(Term(1));
            ledger.insert(first.term, None, u64::MAX);
            World {
                backup: Some(stored.clone()),
                stored,
                leader: Some(Leader { setting: SECOND, ledger, roll, elapsed: Units::MAX / 2, has_heard }),
                heard: Stamp::default(),
                nodes: processes.map(|process| Node { stamp: process.map(|_| first), ..Node::default() }),
                cut_off: None,
                fragile: if recorded == 1 { 1 } else { NODES },
                elections: 0,
                cuts: 0,
                has_moved: false,
            }
        };
        vec![world(1), world(2)]
    }

    fn steps(_: &Rollbacks, _: &World, steps: &mut Vec<Step>) {
        steps.extend([Step::Tick, Step::Heals, Step::Restarts, Step::Ends, Step::RollsBack]);
        steps.extend(
            (0..NODES).flat_map(|node| [Step::Beats(node), Step::CutsOff(node), Step::MovesTo(node)]),
        );
        for (is_warm, is_long) in [(false, false), (true, false), (true, true)] {
            steps.push(Step::Elects { is_warm, is_long });
        }
    }

    fn apply(model: &Rollbacks, world: &mut World, step: Step) -> Option<()> {
        match step {
            Step::Tick => world.tick()?,
            Step::Beats(node) => world.beat(model, node)?,
            Step::CutsOff(node) => {
                (world.cut_off.is_none() && world.cuts < model.bounds.cuts && node < world.fragile)
                    .then_some(())?;
                // Only the owner's isolation hides a change or a lease.
                (world.stored.route == node).then_some(())?;
                (world.cut_off, world.cuts) = (Some(node), world.cuts + 1);
            }
            Step::Heals => drop(world.cut_off.take()?),
            Step::Restarts => {
                (world.leader.is_none() && world.backup.is_none() && world.nodes[1].process == 0)
                    .then_some(())?;
                world.nodes[1] = Node { process: 1, ..Node::default() };
            }
            Step::MovesTo(node) => {
                world.leader.as_ref().filter(|leader| leader.has_heard[node])?;
                (!world.has_moved && world.stored.leased_for == 0 && world.stored.route != node)
                    .then_some(())?;
                (world.stored.route, world.has_moved) = (node, true);
                world.stored.record_change();
            }
            Step::Ends => {
                world.leader.take().filter(|_| world.elections < model.bounds.elections)?;
                world.heard = *world.stored.terms.last()?;
            }
            Step::Elects { is_warm, is_long } => {
                // Before the rollback, only a leader with another setting adds a new case.
                (world.leader.is_none() && is_long == world.backup.is_some()).then_some(())?;
                world.elect(model, is_warm, is_long);
            }
            Step::RollsBack => world.stored = world.backup.take().filter(|_| world.leader.is_none())?,
        }
        Some(())
    }

    fn properties(_: &Rollbacks) -> Vec<Property<Rollbacks>> {
        vec![
            Property::always("I1", |_, world: &World| world.writers() <= 1),
            Property::sometimes("a lease outlasts the loss of its route", |_, world: &World| {
                world.leader.is_some() && world.writers() == 1 && world.nodes[world.stored.route].lease == 0
            }),
            Property::sometimes("a roll call ends a hold", |_, world: &World| {
                world.leader.as_ref().is_some_and(|leader| {
                    leader.roll.doubt() == Doubt::Cold
                        && !leader.holds()
                        && units(leader.elapsed) < leader.roll.wait()
                })
            }),
            Property::sometimes("a leader grants after a rollback", |_, world: &World| {
                let has_proof =
                    world.leader.as_ref().is_some_and(|leader| leader.roll.doubt() == Doubt::RolledBack);
                has_proof && world.has_moved && world.stored.route == 0 && world.nodes[0].lease > 0
            }),
        ]
    }
}
