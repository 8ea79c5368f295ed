//! The model of leases that change their length within a term, with changes of leader and restores.
//!
//! One region moves between two datanodes. The leader's clock runs fast and the datanodes' clocks run slow, so a lease of
//! one second lasts one tick. The steps imitate `metasrv/leader/src/term/lease_length.rs` and
//! `metasrv/store/src/snapshot/restore.rs`. The model `region/` covers deposed leaders and messages in flight.

use std::time::Duration;

use metasrv_core_proof::id::Term;
use metasrv_core_proof::lease_length::{LeaseLength, longest};
use metasrv_core_proof::older_leases::{TermEnd, TermNumbers, takeover_wait, unrecorded_wait};
use metasrv_core_proof::timing::{Timing, grant_wait};
use stateright::Property;

use crate::clock::{NOW, Rate, Units, left, units};
use crate::model::{Bounded, Specification};
use crate::slip::Slip;

/// The configured lease, and the election TTL.
const SETTING: Duration = Duration::from_secs(1);

/// The limits of a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    /// Maximum number of terms, including one that a restore skips.
    pub terms: usize,
}

/// The model of lease lengths.
pub type LongLeases = Bounded<Bounds>;

/// One state of the model.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct World {
    stored: Stored,
    snapshot: Option<Stored>,
    /// `None` while no replica leads.
    leader: Option<Leader>,
    /// The time for which a restore still keeps the replicas from leading.
    restore_left: Units,
    /// The ticks for which each datanode may still write.
    leases: [u64; 2],
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Stored {
    /// The datanode that the region is routed to.
    route: usize,
    /// The record of each term. `None` if it is missing.
    terms: Vec<Option<Record>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Record {
    lease: Duration,
    is_resigned: bool,
    /// Whether a restore has written the record, after it has waited for all earlier terms.
    is_of_restore: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Leader {
    length: LeaseLength,
    /// The write of the record that is in flight, and whether the store has applied it.
    write: Option<(Duration, bool)>,
    /// The time since the last grant, while that can matter.
    granted_ago: Option<Units>,
    /// The waits before a move, and before a grant.
    old_leases_left: Units,
    hold_left: Units,
}

/// A step of the model.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[allow(missing_docs)] // `apply` defines their effects.
pub enum Step {
    Tick,
    Wants { is_long: bool },
    Expects { is_long: bool },
    BeginsWrite,
    WriteLands,
    WriteEnds,
    Grants,
    Moves,
    Ends { resigns: bool },
    Elects,
    Saves,
    Restores { with_older_tool: bool },
}

fn timing() -> Timing {
    Timing { election_ttl: SETTING, region_lease: SETTING, ..Timing::default() }
}

const NEW_RECORD: Record = Record { lease: SETTING, is_resigned: false, is_of_restore: false };

impl Stored {
    fn takeover_wait(&self) -> Duration {
        let numbers = (1..).zip(&self.terms).filter_map(|(term, record)| {
            record.map(|record| TermNumbers {
                term: Term(term),
                election_ttl: SETTING,
                region_lease: record.lease,
                end: if record.is_resigned { TermEnd::Resigned } else { TermEnd::Unknown },
                settled_below: Term(if record.is_of_restore { term } else { 0 }),
            })
        });
        takeover_wait(&numbers.collect::<Vec<_>>(), Term(self.terms.len() as u64), &timing())
    }

    fn has_gap(&self) -> bool {
        self.terms.iter().rev().take_while(|it| !it.is_some_and(|it| it.is_of_restore)).any(Option::is_none)
    }
}

impl World {
    fn tick(&mut self) {
        let passed = Rate::Fast.tick();
        self.leases = self.leases.map(|lease| lease.saturating_sub(1));
        self.restore_left = self.restore_left.saturating_sub(passed);
        let Some(leader) = &mut self.leader else { return };
        leader.length = leader.length.aged(units(passed), NOW);
        leader.length.want(leader.length.wanted(), NOW);
        leader.granted_ago = leader
            .granted_ago
            .map(|ago| ago + passed)
            .filter(|ago| units(*ago) < grant_wait(longest(SETTING)));
        leader.old_leases_left = leader.old_leases_left.saturating_sub(passed);
        leader.hold_left = leader.hold_left.saturating_sub(passed);
    }

    fn own_record(&mut self) -> Option<&mut Record> {
        self.stored.terms.last_mut()?.as_mut()
    }
}

impl Specification for Bounds {
    type World = World;
    type Step = Step;

    fn initial_worlds(_: &LongLeases) -> Vec<World> {
        let stored = Stored { route: 0, terms: Vec::new() };
        vec![World { stored, snapshot: None, leader: None, restore_left: 0, leases: [0; 2] }]
    }

    fn steps(_: &LongLeases, _: &World, steps: &mut Vec<Step>) {
        steps.extend([Step::Tick, Step::BeginsWrite, Step::WriteLands, Step::WriteEnds]);
        steps.extend([Step::Grants, Step::Moves, Step::Elects, Step::Saves]);
        for is in [false, true] {
            steps.extend([
                Step::Wants { is_long: is },
                Step::Expects { is_long: is },
                Step::Ends { resigns: is },
                Step::Restores { with_older_tool: is },
            ]);
        }
    }

    fn apply(model: &LongLeases, world: &mut World, step: Step) -> Option<()> {
        match step {
            Step::Tick => world.tick(),
            Step::Wants { is_long } => {
                world.leader.as_mut()?.length.want(if is_long { longest(SETTING) } else { SETTING }, NOW)
            }
            Step::Expects { is_long } => {
                world.leader.as_mut()?.length.expect(if is_long { longest(SETTING) } else { SETTING })
            }
            Step::BeginsWrite => {
                let leader = world.leader.as_mut().filter(|leader| leader.write.is_none())?;
                leader.write = Some((leader.length.begin_write()?, false));
            }
            Step::WriteLands => {
                let (length, is_applied) = world.leader.as_mut()?.write.as_mut()?;
                *is_applied = true;
                world.own_record()?.lease = *length;
            }
            Step::WriteEnds => {
                let leader = world.leader.as_mut()?;
                if let (length, true) = leader.write.take()? {
                    leader.length.confirm_write(length, NOW);
                }
            }
            Step::Grants => {
                let leader = world.leader.as_mut().filter(|leader| leader.hold_left == 0)?;
                let lease = &mut world.leases[world.stored.route];
                (*lease, leader.granted_ago) = (leader.length.granted().as_secs().max(*lease), Some(0));
            }
            Step::Moves => {
                let leader = world.leader.as_mut().filter(|leader| leader.old_leases_left == 0)?;
                let lease =
                    if model.makes(Slip::WaitsForSetting) { SETTING } else { leader.length.longest() };
                leader.granted_ago.take().is_none_or(|ago| units(ago) >= grant_wait(lease)).then_some(())?;
                world.stored.route = 1 - world.stored.route;
            }
            Step::Ends { resigns } => {
                world.leader.take().filter(|leader| !resigns || leader.write.is_none())?;
                let record = world.own_record()?;
                record.is_resigned = resigns;
                if resigns && model.makes(Slip::ResignationLowersRecord) {
                    record.lease = SETTING;
                }
            }
            Step::Elects => {
                let has_room = world.stored.terms.len() < model.bounds.terms;
                (has_room && world.leader.is_none() && world.restore_left == 0).then_some(())?;
                let holds = world.stored.has_gap() && !model.makes(Slip::GrantsAfterOlderRestore);
                world.leader = Some(Leader {
                    length: LeaseLength::new(SETTING),
                    write: None,
                    granted_ago: None,
                    old_leases_left: left(NOW + world.stored.takeover_wait()),
                    hold_left: if holds { left(NOW + unrecorded_wait(SETTING, SETTING)) } else { 0 },
                });
                world.stored.terms.push(Some(NEW_RECORD));
            }
            Step::Saves => {
                (world.snapshot.is_none() && world.stored.terms.len() == 1).then_some(())?;
                world.snapshot = Some(world.stored.clone());
            }
            Step::Restores { with_older_tool } => {
                world.stored = world.snapshot.take().filter(|_| world.leader.is_none())?;
                // The store is lost, so the tool knows only the records in the snapshot.
                let wait = if with_older_tool {
                    timing().takeover_wait()
                } else {
                    unrecorded_wait(SETTING, SETTING)
                };
                world.restore_left = left(NOW + wait);
                world
                    .stored
                    .terms
                    .push((!with_older_tool).then_some(Record { is_of_restore: true, ..NEW_RECORD }));
            }
        }
        Some(())
    }

    fn properties(_: &LongLeases) -> Vec<Property<LongLeases>> {
        vec![
            Property::always("I1", |_, world: &World| world.leases.contains(&0)),
            Property::sometimes("a long lease outlasts an older tool's restore", |_, world: &World| {
                world.stored.has_gap() && world.leader.is_some() && world.leases[1 - world.stored.route] > 0
            }),
            Property::sometimes("a leader grants after a restore", |_, world: &World| {
                world.stored.has_gap() && world.leader.is_some_and(|leader| leader.granted_ago.is_some())
            }),
            Property::sometimes("a record is lowered again", |_, world: &World| {
                world.leader.is_some_and(|leader| leader.write == Some((SETTING, true)))
            }),
        ]
    }
}
