//! The invariants that every run must meet, one per file. `sim/README.md` lists them.
//!
//! The checks run outside the simulated processes, so they see every process, the storage and etcd at the
//! same instant. Those in [`all`] implement [`Invariant`], and run after every tick. `run.rs` calls the
//! others itself: it polls I13 (convergence), I20 and I22 after the faults have ended, and checks I14 at the
//! end. The phase in `twins/` has its own invariants.
//!
//! Times are in *true time*, the simulator's exact clock, unless a comment names another clock.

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
use crate::etcd::{Change, Commit, ModelEtcd};
use crate::operator::KEYSPACE;
use crate::replica::PREFIX;
use crate::world::World;

/// The input of a check: the events of one tick, and the state of the cluster after it.
pub struct Moment<'a> {
    /// The cluster at the end of the tick.
    pub world: &'a World,
    /// The transactions that etcd committed during the tick, in order.
    pub commits: &'a [Commit],
    /// The lease grants that datanodes received in heartbeat responses during the tick.
    pub grants: &'a [Grant],
}

/// The check of one invariant, with the state that it keeps between ticks.
pub trait Invariant {
    /// Returns the invariant's name in reports, which starts with its number.
    fn name(&self) -> &'static str;

    /// Checks the invariant after one tick.
    ///
    /// # Errors
    /// Returns a description of the violation.
    fn look(&mut self, moment: &Moment<'_>) -> Result<(), String>;

    /// Checks the invariant once at the end of the run, after the cluster has recovered from all faults.
    ///
    /// # Errors
    /// Returns a description of the violation.
    fn end(&mut self, _world: &World) -> Result<(), String> {
        Ok(())
    }
}

/// Creates the checks that run after every tick.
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
    /// Id of the region.
    pub region: u64,
    /// The route before the change, or `None` if the change created it.
    pub before: Option<RouteRecord>,
    /// The route after the change, or `None` if the change deleted it.
    pub after: Option<RouteRecord>,
}

/// Returns the id at the end of an etcd key, or `None` if the key is not in `directory`.
fn number(key: &str, directory: &str) -> Option<u64> {
    key.strip_prefix(PREFIX)?.strip_prefix("/v1/")?.strip_prefix(directory)?.parse().ok()
}

/// Decodes a stored record, which is a format byte followed by a protobuf message. Accepts format 1, and
/// format 2, which the routes of a keyspace use. Returns `None` if the value is missing or invalid.
pub fn decoded<T: prost::Message + Default>(value: Option<&Vec<u8>>) -> Option<T> {
    let (format, message) = value?.split_first()?;
    matches!(*format, 1 | 2).then(|| T::decode(message).ok()).flatten()
}

/// Returns the route changes in a commit.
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

/// Returns the events that a commit adds to the event history.
fn events(commit: &Commit) -> Vec<StoredEvent> {
    let records = commit.changes.iter().filter(|change| number(&change.key, "timeline/").is_some());
    records
        .filter_map(|change| decoded::<EventsRecord>(change.value.as_ref()))
        .flat_map(|record| record.events)
        .collect()
}

/// The key range and epoch of each region of the keyspace, by region id. Built by replaying commits.
#[derive(Default)]
struct Ranges(BTreeMap<u64, (KeyRange, u64)>);

impl Ranges {
    /// Applies a commit. Returns whether it changed any route, including those outside the keyspace.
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

/// Returns the routes that are now in etcd, each with its region id.
pub fn routes(world: &World) -> Vec<(u64, RouteRecord)> {
    routes_in(&world.etcd)
}

/// Returns the routes in any etcd, each with its region id.
pub fn routes_in(etcd: &ModelEtcd) -> Vec<(u64, RouteRecord)> {
    let stored = etcd.stored(&format!("{PREFIX}/v1/region/"));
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
