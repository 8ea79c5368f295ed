//! The model of a database that fails over, and of the serials with which the shard layer notices lost commits.
//!
//! The database has a primary and a standby, which hold one key. Two claims on that key follow each other: the second is a
//! move of the region, or a take-over by another region. The first claim's process may be paused, and never learn of the
//! second. A failover swaps the servers, so a later one can bring back a history that has diverged.
//!
//! An owner in this model continues after a rewind, as with the option `adopt_rewinds`. By default it gives up its region at the
//! same check instead, so it takes a subset of these steps. `copies.rs` models the hold that follows.
//!
//! The steps imitate `datanode/src/shard/{server,write,read,reload}.rs` and `datanode/postgres/src/schema/additions-1.sql`.

use stateright::Property;

use crate::model::{Bounded, Specification};
use crate::slip::Slip;

/// Maximum number of serials that a claim uses.
const MAX_SERIAL: u8 = 4;

/// The limits of a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    /// Maximum number of writes and manual repairs.
    pub writes: u8,
    /// Maximum number of failovers.
    pub failovers: u8,
    /// Whether a commit is acknowledged only after the standby has it.
    pub is_synchronous: bool,
}

/// The model of serials.
pub type Serials = Bounded<Bounds>;

/// A set of writes, with one bit for each.
type Writes = u8;

/// One state of the model.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub struct World {
    primary: Database,
    standby: Database,
    /// The claims, in the order of their epochs.
    claims: [Claim; 2],
    writes: u8,
    failovers: u8,
    /// The writes that were acknowledged, or returned by a strict read.
    served: Writes,
    /// Whether a commit was computed from other rows than the stored ones.
    has_wrong_commit: bool,
    /// Whether a strict read returned a write that the primary lacks, or missed a served write that the primary has.
    has_wrong_read: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
struct Database {
    /// The table `metasrv.regions`: the epoch of each region.
    epochs: [u8; 2],
    /// The table `metasrv.serials`.
    serials: [Serial; 2],
    rows: Writes,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
struct Serial {
    epoch: u8,
    number: u8,
    is_stale: bool,
    is_displaced: bool,
}

/// A region under one epoch, in its owner's process.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
struct Claim {
    region: u8,
    epoch: u8,
    phase: Phase,
    /// Whether the claim must still fence the source of its take-over. A reload does not repeat that.
    has_source: bool,
    /// The serial of the last commit that is known to have succeeded.
    serial: u8,
    /// The last serial that was sent.
    last_serial: u8,
    /// The transaction that holds the region's lock. Outside [`Phase::Serving`], the owner has abandoned it.
    transaction: Option<Transaction>,
    read: Option<Read>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
enum Phase {
    #[default]
    Raising,
    Renewing,
    Loading,
    /// The load has read these rows, and must still compare the serial. With `None`, a mutation has swapped the two.
    Loaded(Option<Writes>),
    /// The state in memory has these writes.
    Serving(Writes),
    GivenUp,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Transaction {
    /// The state from which the write was computed.
    base: Writes,
    write: Writes,
    serial: u8,
}

/// A strict read that waits for its query.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Read {
    result: Writes,
    serial: u8,
    /// The writes that had been served when the read began.
    served: Writes,
}

/// A step of the model. The number identifies a claim.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[allow(missing_docs)] // The methods of `Serials` define their effects.
pub enum Step {
    Opens(u8),
    Begins(u8),
    Commits(u8),
    TimesOut(u8),
    Reads(u8),
    Confirms(u8),
    Repairs,
    Replicates,
    FailsOver,
}

impl Database {
    fn epoch(&self, claim: &Claim) -> u8 {
        self.epochs.get(usize::from(claim.region)).copied().unwrap_or_default()
    }

    /// Returns the claim's serial, which is 0 if the claim has none.
    fn serial(&self, claim: &Claim) -> Serial {
        let stored = self.serials.get(usize::from(claim.region)).copied();
        stored.filter(|it| it.epoch == claim.epoch && !it.is_displaced).unwrap_or_default()
    }

    fn has_state(&self, claim: &Claim, expected: u8) -> bool {
        let stored = self.serial(claim);
        stored.number >= expected && !stored.is_stale
    }
}

impl World {
    /// Rolls back the open transactions of a region, as a new lock on the region does.
    fn evict(&mut self, region: u8) {
        for claim in self.claims.iter_mut().filter(|claim| claim.region == region) {
            claim.transaction = None;
        }
    }
}

impl Specification for Bounds {
    type World = World;
    type Step = Step;

    fn initial_worlds(_: &Serials) -> Vec<World> {
        let first = Claim { epoch: 1, ..Claim::default() };
        let moved = Claim { epoch: 2, ..first };
        let taken_over = Claim { region: 1, has_source: true, ..moved };
        [moved, taken_over].map(|second| World { claims: [first, second], ..World::default() }).to_vec()
    }

    fn steps(_: &Serials, _: &World, steps: &mut Vec<Step>) {
        for step in [Step::Opens, Step::Begins, Step::Commits, Step::TimesOut, Step::Reads, Step::Confirms] {
            steps.extend([step(0), step(1)]);
        }
        steps.extend([Step::Repairs, Step::Replicates, Step::FailsOver]);
    }

    fn apply(model: &Serials, world: &mut World, step: Step) -> Option<()> {
        let mut with_claim = |index: u8, take: fn(&Serials, &mut World, &mut Claim) -> Option<()>| {
            let mut claim = *world.claims.get(usize::from(index))?;
            take(model, world, &mut claim)?;
            *world.claims.get_mut(usize::from(index))? = claim;
            Some(())
        };
        match step {
            Step::Opens(index) => with_claim(index, Serials::open),
            Step::Begins(index) => with_claim(index, Serials::begin),
            Step::Commits(index) => with_claim(index, Serials::commit),
            Step::TimesOut(index) => with_claim(index, Serials::time_out),
            Step::Reads(index) => with_claim(index, Serials::read),
            Step::Confirms(index) => with_claim(index, Serials::confirm),
            Step::Repairs => model.repair(world),
            Step::Replicates => {
                world.standby = world.primary;
                Some(())
            }
            Step::FailsOver => model.fail_over(world),
        }
    }

    fn properties(model: &Serials) -> Vec<Property<Serials>> {
        let mut properties = vec![
            Property::always("CommitBuildsOnRows", |_, world: &World| !world.has_wrong_commit),
            Property::always("ReadMatchesRows", |_, world: &World| !world.has_wrong_read),
            Property::sometimes("the second claim serves a write after a failover", |_, world: &World| {
                let [_, second] = world.claims;
                world.failovers > 0
                    && matches!(second.phase, Phase::Serving(state) if state & world.served != 0)
            }),
        ];
        properties.push(if model.bounds.is_synchronous {
            Property::always("ServedIsReplicated", |_, world: &World| {
                world.served & !(world.primary.rows & world.standby.rows) == 0
            })
        } else {
            Property::sometimes("a rewind revives a claim that was taken over", |_, world: &World| {
                world.claims.iter().all(|claim| {
                    matches!(claim.phase, Phase::Serving(_)) && world.primary.epoch(claim) == claim.epoch
                })
            })
        });
        properties
    }
}

impl Serials {
    /// Ends a commit whose success the sender learns.
    fn acknowledge(&self, world: &mut World) {
        if self.bounds.is_synchronous {
            world.standby = world.primary;
        }
    }

    fn next_write(&self, world: &mut World) -> Option<Writes> {
        (world.writes < self.bounds.writes).then_some(())?;
        world.writes += 1;
        Some(1 << (world.writes - 1))
    }

    fn next_serial(&self, world: &World, claim: &mut Claim) -> Option<u8> {
        if self.makes(Slip::SerialIsReused) {
            claim.last_serial = world.primary.serial(claim).number;
        }
        claim.last_serial += 1;
        (claim.last_serial <= MAX_SERIAL).then_some(claim.last_serial)
    }

    /// Drops the state in memory, and fails the read that has used it.
    fn discard(&self, claim: &mut Claim) {
        claim.phase = Phase::Raising;
        claim.read.take_if(|_| !self.makes(Slip::ReadOutlivesReload));
    }

    /// Takes the next step of an open or a reload.
    fn open(&self, world: &mut World, claim: &mut Claim) -> Option<()> {
        let (region, stored_epoch) = (usize::from(claim.region), world.primary.epoch(claim));
        let has_state = world.primary.has_state(claim, claim.serial);
        claim.phase = match claim.phase {
            Phase::Serving(_) | Phase::GivenUp => return None,
            _ if stored_epoch > claim.epoch => Phase::GivenUp,
            Phase::Raising => {
                let source = std::mem::take(&mut claim.has_source).then_some(0);
                for fenced in source.into_iter().chain([claim.region]) {
                    *world.primary.epochs.get_mut(usize::from(fenced))? = claim.epoch;
                    world.evict(fenced);
                }
                claim.transaction = None;
                // A store need not commit a raise that changes no row.
                if stored_epoch < claim.epoch {
                    self.acknowledge(world);
                }
                let skips_commit = claim.serial > 0 && self.makes(Slip::LoadsUnreplicated);
                if skips_commit { Phase::Loading } else { Phase::Renewing }
            }
            _ if stored_epoch < claim.epoch => Phase::Raising,
            Phase::Renewing => {
                let stored = *world.primary.serials.get(region)?;
                if stored.epoch == claim.epoch && stored.is_displaced {
                    Phase::GivenUp
                } else {
                    self.renew(world, claim)?;
                    Phase::Loading
                }
            }
            Phase::Loading if self.makes(Slip::LoadChecksFirst) && !has_state => Phase::Raising,
            Phase::Loading if self.makes(Slip::LoadChecksFirst) => Phase::Loaded(None),
            Phase::Loading => Phase::Loaded(Some(world.primary.rows)),
            Phase::Loaded(None) => Phase::Serving(world.primary.rows),
            Phase::Loaded(Some(state)) if has_state || self.makes(Slip::LoadSkipsSerial) => {
                Phase::Serving(state)
            }
            Phase::Loaded(Some(_)) => Phase::Raising,
        };
        Some(())
    }

    /// Imitates `metasrv.renew_serial`.
    fn renew(&self, world: &mut World, claim: &mut Claim) -> Option<()> {
        claim.serial = self.next_serial(world, claim)?;
        for other in world.primary.serials.iter_mut().filter(|other| other.number > 0) {
            other.is_displaced |= !self.makes(Slip::OverlapIsNotDisplaced);
        }
        *world.primary.serials.get_mut(usize::from(claim.region))? =
            Serial { epoch: claim.epoch, number: claim.serial, ..Serial::default() };
        self.acknowledge(world);
        Some(())
    }

    fn begin(&self, world: &mut World, claim: &mut Claim) -> Option<()> {
        let (Phase::Serving(base), None) = (claim.phase, claim.transaction) else { return None };
        let has_state = world.primary.has_state(claim, claim.serial) || self.makes(Slip::WriteSkipsSerial);
        if world.primary.epoch(claim) == claim.epoch && has_state {
            let (write, serial) = (self.next_write(world)?, self.next_serial(world, claim)?);
            claim.transaction = Some(Transaction { base, write, serial });
        } else {
            self.discard(claim);
        }
        Some(())
    }

    /// Imitates `metasrv.end_write` and the commit. An abandoned commit may become visible before the standby has it.
    fn commit(&self, world: &mut World, claim: &mut Claim) -> Option<()> {
        let Transaction { base, write, serial } = claim.transaction.take()?;
        let stored = world.primary.serials.get_mut(usize::from(claim.region))?;
        if (stored.is_stale || stored.is_displaced) && !self.makes(Slip::CommitSkipsSerial) {
            return Some(());
        }
        stored.number = serial;
        world.has_wrong_commit |= base != world.primary.rows;
        world.primary.rows = base | write;
        if let Phase::Serving(state) = &mut claim.phase {
            (*state, claim.serial) = (*state | write, serial);
            world.served |= write;
            self.acknowledge(world);
        }
        Some(())
    }

    /// Abandons a commit, which may still succeed.
    fn time_out(&self, _: &mut World, claim: &mut Claim) -> Option<()> {
        claim.transaction?;
        matches!(claim.phase, Phase::Serving(_)).then(|| self.discard(claim))
    }

    fn read(&self, world: &mut World, claim: &mut Claim) -> Option<()> {
        let (Phase::Serving(result), None) = (claim.phase, claim.read) else { return None };
        claim.read = Some(Read { result, serial: claim.serial, served: world.served });
        Some(())
    }

    /// Runs the query of a strict read, and returns the result if the query confirms it.
    fn confirm(&self, world: &mut World, claim: &mut Claim) -> Option<()> {
        let Read { result, serial, served } = claim.read.take()?;
        let has_state = world.primary.has_state(claim, serial) || self.makes(Slip::ReadSkipsSerial);
        if world.primary.epoch(claim) == claim.epoch && has_state {
            let rows = world.primary.rows;
            world.has_wrong_read |= result & !rows != 0 || served & rows & !result != 0;
            world.served |= result;
        } else if claim.serial == serial && matches!(claim.phase, Phase::Serving(_)) {
            self.discard(claim);
        }
        Some(())
    }

    /// Changes the rows by hand, and calls `metasrv.reload` in the same transaction.
    fn repair(&self, world: &mut World) -> Option<()> {
        let write = self.next_write(world)?;
        world.primary.rows |= write;
        world.served |= write;
        for serial in world.primary.serials.iter_mut().filter(|it| it.number > 0 && !it.is_displaced) {
            serial.is_stale = true;
        }
        self.acknowledge(world);
        Some(())
    }

    fn fail_over(&self, world: &mut World) -> Option<()> {
        (world.failovers < self.bounds.failovers).then_some(())?;
        world.failovers += 1;
        std::mem::swap(&mut world.primary, &mut world.standby);
        for claim in &mut world.claims {
            claim.transaction = None;
            if matches!(claim.phase, Phase::Loaded(_)) {
                claim.phase = Phase::Raising;
            }
        }
        Some(())
    }
}
