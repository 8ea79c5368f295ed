//! The invariants of a run, one a file. They look at the whole cluster from outside, after every tick.

mod i01_one_writer;
mod i02_storage_epochs;
mod i03_fence;
mod i04_route_epochs;
mod i05_final;
mod i06_deadline;
mod i07_accounted;
mod i08_acknowledged;
mod i09_watch;
mod i10_procedures;
mod i12_no_reason;
mod i13_answers;
pub mod i13_converges;
pub mod i14_progress;
mod i15_explained;
mod i16_key_writers;
mod i17_ranges_tile;
mod i18_key_epochs;
mod i19_kept;
pub mod i20_even;
mod i21_follower_reads;
pub mod i22_copies_converge;
mod i23_make_before_break;

use std::collections::BTreeMap;

use metasrv_proto::admin::{
    EventsRecord, KeyRange, KeyspaceRecord, PlacementRecord, RouteRecord, StoredEvent,
};

use crate::datanode::Grant;
use crate::etcd::{Change, Commit};
use crate::operator::KEYSPACE;
use crate::replica::PREFIX;
use crate::world::World;

/// What happened in a tick.
pub struct Moment<'a> {
    /// The cluster as it is afterwards.
    pub world: &'a World,
    /// What was committed.
    pub commits: &'a [Commit],
    /// What was granted.
    pub grants: &'a [Grant],
}

/// An invariant, and what it has to remember.
pub trait Invariant {
    /// Its name.
    fn name(&self) -> &'static str;

    /// Looks at one tick.
    ///
    /// # Errors
    /// What is broken.
    fn look(&mut self, moment: &Moment<'_>) -> Result<(), String>;

    /// Looks at the end, when everything is healed and has come to rest.
    ///
    /// # Errors
    /// What is broken.
    fn end(&mut self, _world: &World) -> Result<(), String> {
        Ok(())
    }
}

/// All of those that look at every tick.
pub fn all() -> Vec<Box<dyn Invariant>> {
    vec![
        Box::new(i01_one_writer::OneWriter::default()),
        Box::new(i02_storage_epochs::StorageEpochs::default()),
        Box::new(i03_fence::FenceOnly::default()),
        Box::new(i04_route_epochs::RouteEpochs::default()),
        Box::new(i05_final::Final::default()),
        Box::new(i06_deadline::Deadline::default()),
        Box::new(i07_accounted::Accounted),
        Box::new(i08_acknowledged::Acknowledged::default()),
        Box::new(i09_watch::Watched),
        Box::new(i10_procedures::Procedures::default()),
        Box::new(i12_no_reason::NoReason),
        Box::new(i13_answers::Answers::default()),
        Box::new(i15_explained::Explained),
        Box::new(i16_key_writers::KeyWriters::default()),
        Box::new(i17_ranges_tile::RangesTile::default()),
        Box::new(i18_key_epochs::KeyEpochs::default()),
        Box::new(i19_kept::Kept),
        Box::new(i21_follower_reads::FollowerReads),
        Box::new(i23_make_before_break::MakeBeforeBreak::default()),
    ]
}

/// A change of a region's route.
pub struct RouteChange {
    /// The region.
    pub region: u64,
    /// The route before; none where it is new.
    pub before: Option<RouteRecord>,
    /// The route afterwards; none where it was dropped.
    pub after: Option<RouteRecord>,
}

/// The number at the end of a key below this directory of the store.
fn number(key: &str, directory: &str) -> Option<u64> {
    key.strip_prefix(PREFIX)?.strip_prefix("/v1/")?.strip_prefix(directory)?.parse().ok()
}

/// A stored record: a byte of format, then protobuf. Routes of a keyspace have a format of their own.
pub fn decoded<T: prost::Message + Default>(value: Option<&Vec<u8>>) -> Option<T> {
    let (format, message) = value?.split_first()?;
    matches!(*format, 1 | 2).then(|| T::decode(message).ok()).flatten()
}

/// The routes that a commit changes.
pub fn route_changes(commit: &Commit) -> Vec<RouteChange> {
    let change = |change: &Change| {
        let region = number(&change.key, "region/")?;
        Some(RouteChange {
            region,
            before: decoded(change.before.as_ref()),
            after: decoded(change.value.as_ref()),
        })
    };
    commit.changes.iter().filter_map(change).collect()
}

/// The events that a commit records.
fn events(commit: &Commit) -> Vec<StoredEvent> {
    let records = commit.changes.iter().filter(|change| number(&change.key, "timeline/").is_some());
    records
        .filter_map(|change| decoded::<EventsRecord>(change.value.as_ref()))
        .flat_map(|record| record.events)
        .collect()
}

/// The ranges of a keyspace's regions and their epochs, as commits change them.
#[derive(Default)]
struct Ranges(BTreeMap<u64, (KeyRange, u64)>);

impl Ranges {
    /// Takes note of a commit. Says whether it changed any.
    fn follow(&mut self, commit: &Commit) -> bool {
        let changes = route_changes(commit);
        for RouteChange { region, after, .. } in &changes {
            let after = after.as_ref().and_then(|route| Some((route.range.clone()?, route.epoch)));
            match after {
                Some(after) => drop(self.0.insert(*region, after)),
                None => drop(self.0.remove(region)),
            }
        }
        !changes.is_empty()
    }
}

/// The routes that are stored.
pub fn routes(world: &World) -> Vec<(u64, RouteRecord)> {
    let stored = world.etcd.stored(&format!("{PREFIX}/v1/region/"));
    let routes =
        stored.iter().filter_map(|(key, value)| Some((number(key, "region/")?, decoded(Some(value))?)));
    routes.collect()
}

/// Returns the stored placement records by region.
fn placements(world: &World) -> BTreeMap<u64, PlacementRecord> {
    let stored = world.etcd.stored(&format!("{PREFIX}/v1/placement/"));
    stored
        .iter()
        .filter_map(|(key, value)| Some((number(key, "placement/")?, decoded(Some(value))?)))
        .collect()
}

/// Returns the stored number of followers that a region should have.
fn wanted_followers(world: &World, route: &RouteRecord, placement: Option<&PlacementRecord>) -> u32 {
    if route.range.is_none() {
        return placement.map_or(0, |placement| placement.followers);
    }
    let stored = world.etcd.stored(&format!("{PREFIX}/v1/keyspace/{KEYSPACE}"));
    let keyspace: Option<KeyspaceRecord> = decoded(stored.first().map(|(_, value)| value));
    keyspace.and_then(|keyspace| keyspace.settings).map_or(0, |settings| settings.followers)
}
