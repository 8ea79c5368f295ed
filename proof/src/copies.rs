//! The model of a storage that is copied, or replaced by an older copy, and of metadata that is rolled back.
//!
//! One region lives in a storage. A copy of the storage may be put back, or be used in a second place. The steps imitate
//! `datanode/object/src/{served,identity}.rs`, `datanode/reference/src/region.rs` and `metasrv/control/src/monitors/recovery/`.

use metasrv_core_proof::id::Epoch;
use metasrv_core_proof::served::{DurableState, required};
use stateright::Property;

use crate::model::{Bounded, Specification};
use crate::slip::Slip;

/// The limits of a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    /// Maximum number of writes.
    pub writes: u8,
    /// Maximum epoch.
    pub epochs: u64,
}

/// The model of copies.
pub type Copies = Bounded<Bounds>;

/// A set of writes, with one bit for each.
type Writes = u8;

/// One state of the model.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub struct World {
    storage: Storage,
    /// A copy of the storage, which is also the second place.
    copy: Option<Storage>,
    metadata: Metadata,
    /// An earlier state of the metadata.
    saved: Option<Metadata>,
    /// The place of the datanode that writes, and its epoch.
    writer: Option<(Place, Epoch)>,
    writes: u8,
    /// The acknowledged writes that no operator has given up.
    acknowledged: Writes,
    /// Whether the copy was put back, or the metadata was rolled back. A search has at most one of the two.
    is_rewound: bool,
    has_recovered: bool,
    lacks_reported_write: bool,
    lacks_acknowledged_write: bool,
    /// Whether a catch-up has left the route below the storage's epoch.
    lags: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
struct Storage {
    /// Writers of lower epochs are refused.
    fence: Epoch,
    /// The last open for writing, and the number of writes since.
    state: DurableState,
    data: Writes,
}

/// The two places in which a datanode can find a storage.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub enum Place {
    /// The first prefix or directory.
    #[default]
    Original,
    /// Another prefix or directory.
    Copy,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
struct Metadata {
    epoch: Epoch,
    place: Place,
    /// The state in the route, and the last report.
    routed: Option<DurableState>,
    reported: Option<DurableState>,
    /// The writes that the reports stand for.
    promised: Writes,
}

/// A step of the model.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[allow(missing_docs)] // `apply` defines their effects.
pub enum Step {
    Opens(Place),
    Fences,
    Writes,
    Reports,
    Moves,
    Copies,
    PutsBack,
    Saves,
    RollsBack,
    Recovers(Place),
}

impl World {
    fn at(&mut self, place: Place) -> Option<&mut Storage> {
        if place == Place::Original { Some(&mut self.storage) } else { self.copy.as_mut() }
    }
}

impl Specification for Bounds {
    type World = World;
    type Step = Step;

    fn initial_worlds(_: &Copies) -> Vec<World> {
        vec![World { metadata: Metadata { epoch: Epoch(1), ..Metadata::default() }, ..World::default() }]
    }

    fn steps(_: &Copies, _: &World, steps: &mut Vec<Step>) {
        steps.extend(
            [Place::Original, Place::Copy]
                .into_iter()
                .flat_map(|place| [Step::Opens(place), Step::Recovers(place)]),
        );
        steps.extend([Step::Fences, Step::Writes, Step::Reports, Step::Moves]);
        steps.extend([Step::Copies, Step::PutsBack, Step::Saves, Step::RollsBack]);
    }

    fn apply(model: &Copies, world: &mut World, step: Step) -> Option<()> {
        let Metadata { epoch, place, routed, reported, .. } = world.metadata;
        match step {
            Step::Opens(at) => return model.open(world, at),
            Step::Fences => {
                let storage = world.at(place).filter(|storage| storage.fence < epoch)?;
                storage.fence = epoch;
                if model.makes(Slip::FenceCountsAsOpen) {
                    storage.state = DurableState::new(epoch, 0);
                }
            }
            Step::Writes => {
                let ((at, own), write) =
                    (world.writer.filter(|_| world.writes < model.bounds.writes)?, 1 << world.writes);
                let storage = world.at(at).filter(|storage| storage.fence == own)?;
                (storage.data, storage.state.position) = (storage.data | write, storage.state.position + 1);
                (world.writes, world.acknowledged) = (world.writes + 1, world.acknowledged | write);
            }
            Step::Reports => {
                let storage = *world.at(world.writer.filter(|(_, own)| *own == epoch)?.0)?;
                (world.metadata.reported, world.metadata.promised) = (Some(storage.state), storage.data);
            }
            Step::Moves => {
                let routed = if model.makes(Slip::MoveForgetsServed) {
                    reported.filter(|it| it.epoch == epoch)
                } else {
                    required(epoch, routed, reported)
                };
                world.metadata = Metadata { epoch: model.above(epoch)?, routed, ..world.metadata };
            }
            Step::Copies => world.copy = Some(world.copy.is_none().then_some(world.storage)?),
            Step::PutsBack => {
                world.storage = world.copy.filter(|_| !world.is_rewound && !world.has_recovered)?;
                (world.writer, world.is_rewound) = (None, true);
            }
            Step::Saves => world.saved = Some(world.saved.is_none().then_some(world.metadata)?),
            Step::RollsBack => {
                world.metadata = world.saved.filter(|_| !world.is_rewound && !world.has_recovered)?;
                (world.writer, world.is_rewound) = (None, true);
            }
            Step::Recovers(at) => {
                let has_recovered = world.has_recovered;
                let storage = world.at(at).filter(|_| !has_recovered)?;
                storage.fence = model.above(epoch.max(storage.fence))?;
                let Storage { fence, data, .. } = *storage;
                world.metadata = Metadata { epoch: fence, place: at, routed: None, reported, promised: 0 };
                (world.acknowledged, world.writer, world.has_recovered) = (data, None, true);
            }
        }
        Some(())
    }

    fn properties(_: &Copies) -> Vec<Property<Copies>> {
        vec![
            Property::always("OpenHasReportedWrites", |_, world: &World| !world.lacks_reported_write),
            Property::always("CopyIsNotServed", |_, world: &World| !world.lacks_acknowledged_write),
            Property::always("CatchUpIsOneStep", |_, world: &World| !world.lags),
            Property::sometimes("an adopted copy is served without a reported write", |_, world: &World| {
                let lacks_a_write = world.copy.is_some_and(|copy| world.storage.data & !copy.data != 0);
                lacks_a_write
                    && world.metadata.reported.is_some()
                    && matches!(world.writer, Some((Place::Copy, _)))
            }),
        ]
    }
}

impl Copies {
    fn above(&self, epoch: Epoch) -> Option<Epoch> {
        (epoch.0 < self.bounds.epochs).then(|| epoch.next())
    }

    fn open(&self, world: &mut World, at: Place) -> Option<()> {
        let Metadata { epoch, place, routed, reported, promised } = world.metadata;
        (at == place || self.makes(Slip::CopyKeepsId)).then_some(())?;
        let (acknowledged, is_rewound) = (world.acknowledged, world.is_rewound);
        let storage = world.at(at).filter(|storage| storage.state.epoch != epoch)?;
        if storage.fence > epoch {
            let fence = storage.fence;
            let raised = self.above(if self.makes(Slip::CatchUpAddsOne) { epoch } else { fence })?;
            world.metadata =
                Metadata { epoch: raised, routed: required(epoch, routed, reported), ..world.metadata };
            world.lags |= raised < fence;
            return Some(());
        }
        let mut found = storage.state;
        if self.makes(Slip::OpenSkipsPosition) {
            found.position = u64::MAX;
        }
        let is_behind = required(epoch, routed, reported).is_some_and(|served| served.is_missing_from(found));
        let is_refused = is_behind && !self.makes(Slip::OpenSkipsServed);
        if !is_refused || self.makes(Slip::RefusedOpenRecordsEpoch) {
            (storage.fence, storage.state) = (epoch, DurableState::new(epoch, 0));
        }
        let data = storage.data;
        if !is_refused {
            world.writer = Some((at, epoch));
            world.lacks_reported_write |= promised & !data != 0;
            world.lacks_acknowledged_write |= !is_rewound && acknowledged & !data != 0;
        }
        Some(())
    }
}
