//! The model of a keyspace that is dropped and created again, with changes of leader at any point.
//!
//! Each generation of the keyspace has one region, on a process of its own. The leader's clock runs fast and the datanodes'
//! clocks run slow, so a lease of two seconds lasts two ticks. The first leader may be of an older version, which records
//! nothing of a drop. The steps imitate `metasrv/leader/src/keyspaces/holds.rs`. The model `long_leases.rs` checks the
//! lengths of the waits.

use std::time::Duration;

use metasrv_core_proof::dropped::{DroppedLease, Drops, inherits_hold, must_record_drop};
use metasrv_core_proof::timing::grant_wait;
use stateright::Property;

use crate::clock::{NOW, Rate, Units, after, ago, left, units};
use crate::model::{Bounded, Specification};

const LEASE: Duration = Duration::from_secs(2);

/// Number of times that the keyspace is created.
const GENERATIONS: usize = 3;

/// The limits of a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    /// Maximum number of terms.
    pub terms: u8,
}

/// The model of dropped keyspaces.
pub type DroppedKeyspaces = Bounded<Bounds>;

/// One state of the model.
#[derive(Clone, Default, PartialEq, Eq, Hash, Debug)]
pub struct World {
    /// Number of generations so far. Only the last one can have a record.
    created: usize,
    keyspace: Option<Keyspace>,
    terms: u8,
    /// The field of the last term's record.
    drops_are_complete: bool,
    /// `None` while no replica leads.
    leader: Option<Leader>,
    /// The ticks for which the holder of each generation may still write.
    leases: [u64; GENERATIONS],
}

/// The stored record of the keyspace. It has its route as long as it exists.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Keyspace {
    is_held: bool,
    is_dropping: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Debug)]
struct Leader {
    is_older_version: bool,
    were_complete: bool,
    old_leases_left: Units,
    withholds: bool,
    /// Whether a drop has the lock of the records, between its write of the term's record and its deletion of the route.
    is_deleting: bool,
    /// The time since the last grant to the present generation, while that can matter.
    granted_ago: Option<Units>,
    /// For each generation that this term has dropped: the time until its grants expire, and whether its holder has stopped.
    holders: [Option<(Units, bool)>; GENERATIONS],
}

/// A step of the model.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[allow(missing_docs)] // `apply` defines their effects.
pub enum Step {
    Tick,
    Creates,
    Grants,
    MarksDropping,
    RecordsDrop,
    DeletesRoute,
    ConfirmsStop { generation: usize },
    StoresRelease,
    Releases,
    RecordsCompletion,
    Ends,
    Elects { is_older_version: bool },
}

impl Leader {
    fn may_be_leased(&self) -> bool {
        let drops =
            Drops { were_complete: self.were_complete, old_leases_expired_at: after(self.old_leases_left) };
        let holders = self.holders.into_iter().flatten();
        drops.may_be_leased(
            holders.map(|(left, has_stopped)| DroppedLease { expired_at: after(left), has_stopped }),
            NOW,
        )
    }

    fn tick(&mut self) {
        let passed = Rate::Fast.tick();
        self.old_leases_left = self.old_leases_left.saturating_sub(passed);
        self.granted_ago =
            self.granted_ago.map(|ago| ago + passed).filter(|ago| units(*ago) < grant_wait(LEASE));
        self.holders.iter_mut().flatten().for_each(|(left, _)| *left = left.saturating_sub(passed));
    }
}

impl World {
    fn elect(&mut self, is_older_version: bool) {
        self.leader = Some(Leader {
            is_older_version,
            were_complete: std::mem::take(&mut self.drops_are_complete),
            old_leases_left: if self.terms == 0 { 0 } else { left(NOW + grant_wait(LEASE)) },
            withholds: self.keyspace.is_some_and(|it| inherits_hold(it.is_held)),
            ..Leader::default()
        });
        self.terms += 1;
    }

    /// Applies a step of the leader, or of a holder that replies to it.
    fn lead(&mut self, step: Step) -> Option<()> {
        let (leader, present) = (self.leader.as_mut()?, self.created.saturating_sub(1));
        match step {
            Step::Creates => {
                let most = if leader.is_older_version { 1 } else { GENERATIONS };
                (self.keyspace.is_none() && self.created < most).then_some(())?;
                leader.withholds = leader.may_be_leased();
                self.keyspace = Some(Keyspace { is_held: leader.withholds, is_dropping: false });
                self.created += 1;
            }
            Step::Grants => {
                self.keyspace.filter(|_| !leader.withholds)?;
                (self.leases[present], leader.granted_ago) = (LEASE.as_secs(), Some(0));
            }
            Step::MarksDropping => self.keyspace.as_mut()?.is_dropping = true,
            Step::RecordsDrop => {
                self.keyspace.filter(|it| it.is_dropping)?;
                self.drops_are_complete &= !must_record_drop(self.drops_are_complete);
                leader.is_deleting = true;
            }
            Step::DeletesRoute => {
                std::mem::take(&mut leader.is_deleting).then_some(())?;
                let lease = DroppedLease::new(leader.granted_ago.take().map(ago), grant_wait(LEASE));
                (leader.holders[present], self.keyspace) = (Some((left(lease.expired_at), false)), None);
            }
            Step::ConfirmsStop { generation } => {
                leader.holders[generation].as_mut()?.1 = true;
                self.leases[generation] = 0;
            }
            Step::StoresRelease => {
                self.keyspace.as_mut().filter(|it| !it.is_dropping && !leader.may_be_leased())?.is_held =
                    false;
            }
            Step::Releases => leader.withholds &= self.keyspace?.is_held,
            Step::RecordsCompletion => {
                (!leader.is_older_version && !leader.is_deleting && !leader.may_be_leased()).then_some(())?;
                self.drops_are_complete = true;
            }
            Step::Ends => self.leader = None,
            Step::Tick | Step::Elects { .. } => return None,
        }
        Some(())
    }

    fn grants_generation(&self, generation: usize) -> bool {
        self.created == generation + 1 && self.leases[generation] > 0
    }
}

impl Specification for Bounds {
    type World = World;
    type Step = Step;

    fn initial_worlds(_: &DroppedKeyspaces) -> Vec<World> {
        vec![World::default()]
    }

    fn steps(_: &DroppedKeyspaces, _: &World, steps: &mut Vec<Step>) {
        steps.extend([Step::Tick, Step::Creates, Step::Grants, Step::MarksDropping, Step::RecordsDrop]);
        steps.extend([
            Step::DeletesRoute,
            Step::StoresRelease,
            Step::Releases,
            Step::RecordsCompletion,
            Step::Ends,
        ]);
        steps.extend((0..GENERATIONS).map(|generation| Step::ConfirmsStop { generation }));
        steps.extend([false, true].map(|is_older_version| Step::Elects { is_older_version }));
    }

    fn apply(model: &DroppedKeyspaces, world: &mut World, step: Step) -> Option<()> {
        match step {
            Step::Tick => {
                world.leases = world.leases.map(|lease| lease.saturating_sub(1));
                world.leader.iter_mut().for_each(Leader::tick);
            }
            Step::Elects { is_older_version } => {
                let most = if is_older_version { 1 } else { model.bounds.terms };
                (world.leader.is_none() && world.terms < most).then_some(())?;
                world.elect(is_older_version);
            }
            _ => world.lead(step)?,
        }
        Some(())
    }

    fn properties(_: &DroppedKeyspaces) -> Vec<Property<DroppedKeyspaces>> {
        vec![
            Property::always("I1", |_, world: &World| {
                world.leases.iter().filter(|lease| **lease > 0).count() <= 1
            }),
            Property::sometimes("the last generation gets a lease", |_, world: &World| {
                world.grants_generation(GENERATIONS - 1)
            }),
            Property::sometimes("a confirmed stop ends a hold early", |_, world: &World| {
                let is_early = |leader: Leader| matches!(leader.holders[0], Some((1.., true)));
                world.grants_generation(1) && world.leader.is_some_and(is_early)
            }),
            Property::sometimes("a new leader need not wait after a complete drop", |_, world: &World| {
                let is_early = |leader: Leader| leader.old_leases_left > 0 && leader.granted_ago.is_some();
                world.grants_generation(1)
                    && world.leader.is_some_and(|it| is_early(it) && it.holders[0].is_none())
            }),
        ]
    }
}
