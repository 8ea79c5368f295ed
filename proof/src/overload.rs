//! The model of leadership under overload.
//!
//! Three replicas take turns in a queue. Each machine is starved or not, and the fleet may be too large for any of them.
//! The steps imitate `metasrv/server/src/election/relief.rs` and the vote in `standby/`. Time is limited to one minute,
//! in which the overload does not change.

use std::time::Duration;

use metasrv_core_proof::id::Term;
use metasrv_core_proof::overload::Relief;
use metasrv_core_proof::suspicion::{BASE_SILENCE_TIMEOUT, Suspicion};
use metasrv_core_proof::time::BootTime;
use stateright::Property;

use crate::model::{Bounded, Specification};

const REPLICAS: usize = 3;

/// The length of a tick.
const TICK: Duration = Duration::from_secs(3);

/// The lag of an overloaded leader, and that of a starved standby.
const LAGS: (Duration, Duration) = (Duration::from_millis(1_500), Duration::from_millis(100));

/// The longest time between two probe replies of an overloaded leader: a probe and its reply each wait for one lag.
const REPLY_GAP: Duration = LAGS.0.saturating_mul(2);

/// The limits of a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    /// Maximum number of ticks.
    pub ticks: u32,
}

/// The model of overload.
pub type Overloads = Bounded<Bounds>;

/// One state of the model.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub struct World {
    is_starved: [bool; REPLICAS],
    is_fleet_too_large: bool,
    reliefs: [Relief; REPLICAS],
    ticks: u32,
    /// Number of changes of leader. It determines the leader and its term.
    changes: usize,
    is_hung: bool,
    was_slow_leader_deposed: bool,
    was_hung_leader_kept: bool,
}

/// A step of the model.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Step {
    /// Time passes, and each replica observes the leader's lag.
    Tick,
    /// The leader queries the next standby, and hands over if it should.
    HandsOver,
    /// The standbys vote, at the moment at which the leader's last reply is oldest.
    Votes,
    /// A leader that has kept up stops replying.
    Hangs,
}

impl World {
    fn leader(&self) -> usize {
        self.changes % REPLICAS
    }

    fn term(&self) -> Term {
        Term(self.changes as u64 + 1)
    }

    fn lag(&self, replica: usize) -> Duration {
        match (replica == self.leader(), self.is_starved[replica]) {
            (true, is_starved) if is_starved || self.is_fleet_too_large => LAGS.0,
            (false, true) => LAGS.1,
            _ => Duration::ZERO,
        }
    }

    /// Returns whether both standbys suspect the leader after this silence.
    fn is_suspected(&self, silence: Duration) -> bool {
        (0..REPLICAS).filter(|it| *it != self.leader()).all(|standby| {
            let (mut suspicion, now) = (Suspicion::new(Duration::from_secs(5)), BootTime::ZERO + silence);
            suspicion.listen(self.term(), BootTime::ZERO);
            suspicion.set_lags(self.lag(self.leader()), self.lag(standby));
            suspicion.opinion(self.term(), now, Some(now)).suspects
        })
    }
}

impl Specification for Bounds {
    type World = World;
    type Step = Step;

    fn initial_worlds(_: &Overloads) -> Vec<World> {
        let world = |bits: usize| World {
            is_starved: std::array::from_fn(|at| bits >> at & 1 == 1),
            is_fleet_too_large: bits >> REPLICAS == 1,
            ..World::default()
        };
        (0..2 << REPLICAS).map(world).collect()
    }

    fn steps(_: &Overloads, _: &World, steps: &mut Vec<Step>) {
        steps.extend([Step::Tick, Step::HandsOver, Step::Votes, Step::Hangs]);
    }

    fn apply(model: &Overloads, world: &mut World, step: Step) -> Option<()> {
        let (term, lag) = (world.term(), world.lag(world.leader()));
        match step {
            Step::Tick => {
                (world.ticks < model.bounds.ticks).then_some(())?;
                world.ticks += 1;
                let now = BootTime::ZERO + TICK * world.ticks;
                world.reliefs.iter_mut().for_each(|relief| relief.observe(term, lag, now));
            }
            Step::HandsOver => {
                let (mut relief, now) = (world.reliefs[world.leader()], BootTime::ZERO + TICK * world.ticks);
                relief.observe(term, lag, now);
                relief.should_hand_over(world.lag((world.leader() + 1) % REPLICAS), now).then_some(())?;
                world.changes += 1;
            }
            Step::Votes if world.is_hung => {
                world.was_hung_leader_kept |= !world.is_suspected(BASE_SILENCE_TIMEOUT)
            }
            Step::Votes => world.was_slow_leader_deposed |= !lag.is_zero() && world.is_suspected(REPLY_GAP),
            Step::Hangs => world.is_hung = lag.is_zero() && !world.is_starved.contains(&true),
        }
        Some(())
    }

    fn properties(_: &Overloads) -> Vec<Property<Overloads>> {
        vec![
            Property::always("NoChain", |_, world: &World| world.changes <= 1),
            Property::always("SuccessorDoesBetter", |_, world: &World| {
                world.changes == 0 || !world.is_starved[world.leader()]
            }),
            Property::always("SlowLeaderStays", |_, world: &World| !world.was_slow_leader_deposed),
            Property::always("HungLeaderGoes", |_, world: &World| !world.was_hung_leader_kept),
            Property::sometimes("a starved leader is relieved", |_, world: &World| {
                world.changes == 1 && world.lag(world.leader()).is_zero()
            }),
            Property::sometimes("a leader hangs", |_, world: &World| world.is_hung),
        ]
    }
}
