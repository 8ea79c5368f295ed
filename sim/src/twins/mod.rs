//! The phase that checks I28 to I32: nothing is mistaken for another installation, a copy, or an older state.
//!
//! The other phases assume one installation with one history, and identify data by region id. This phase therefore builds
//! a world of its own. Its checks identify data by site, keyspace name and key, so that a reissued id or epoch hides nothing.

mod clients;
mod disk;
mod handover;
mod kinds;
mod laws;
mod ledger;
mod node;
mod recreation;
mod restart;
mod rollback;
mod steps;
mod world;

use std::time::Duration;

use metasrv_core::guard::Rule;
use metasrv_core::timing::Timing;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::mutation::Mutation;
use crate::run::Broken;
use crate::trace::Trace;
use disk::Kind;
use world::World;

/// The result of a step of a scenario.
type Step<T = ()> = Result<T, Broken>;

/// The keyspace that each site starts with.
const KEYSPACE: &str = "kv";

/// The names of all keyspaces that a scenario may create.
const NAMES: [&str; 3] = [KEYSPACE, "new", "other"];

/// The keys that clients and datanodes write.
const KEYS: &[u8] = b"aeimqu";

/// The election TTL and the region lease to choose from, in seconds.
const TIMINGS: [(u64, u64); 4] = [(2, 3), (2, 3), (3, 3), (5, 5)];

/// One of the two installations. Each has its own etcd and storage, with the same names and ids.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Site {
    Main,
    Twin,
}

/// The situations that the phase generates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scenario {
    /// A datanode of the twin takes the address of a dead datanode.
    DatanodeAddress,
    /// The twin's replica takes the address of a retired replica.
    ReplicaAddress,
    /// The metadata store returns to an earlier revision.
    Rollback,
    /// A keyspace is dropped, and created again.
    Recreation,
    /// All replicas restart, and then all processes.
    Restart,
    /// Datanodes that name no storage have one each.
    PrivateDisks,
    /// The storage goes from leases to fencing, and back.
    Kinds,
}

/// The scenarios of consecutive numbers. Rollbacks have the most variants.
const ROTATION: [Scenario; 10] = [
    Scenario::Rollback,
    Scenario::DatanodeAddress,
    Scenario::ReplicaAddress,
    Scenario::Recreation,
    Scenario::Restart,
    Scenario::PrivateDisks,
    Scenario::Rollback,
    Scenario::Rollback,
    Scenario::Rollback,
    Scenario::Kinds,
];

/// The rules whose removal this phase detects, each with its scenario and storage. The model or a unit test also checks most.
const RULES: [(Rule, Scenario, Kind); 10] = [
    (Rule::RequestNamesInstallation, Scenario::DatanodeAddress, Kind::Fencing),
    (Rule::UnnamedStorageIsPrivate, Scenario::PrivateDisks, Kind::Private),
    (Rule::DroppedHoldersAreAwaited, Scenario::Recreation, Kind::Singleton),
    (Rule::LostTermsHoldGrants, Scenario::Rollback, Kind::Singleton),
    (Rule::ColdLeaderHolds, Scenario::Rollback, Kind::Singleton),
    (Rule::StampsShowRollback, Scenario::Rollback, Kind::Singleton),
    (Rule::StorageFencesIfAllDo, Scenario::Kinds, Kind::Fencing),
    (Rule::LeasesNeedProof, Scenario::Kinds, Kind::Fencing),
    (Rule::LostWritersCount, Scenario::Kinds, Kind::Fencing),
    (Rule::RestoreAssumesFencing, Scenario::Kinds, Kind::Fencing),
];

/// Returns the rules whose removal this phase detects.
pub fn rules() -> impl Iterator<Item = Rule> {
    RULES.into_iter().map(|(rule, ..)| rule)
}

/// Returns the scenario and the storage that detect a mutation, or `None` if another phase detects it.
fn detector(mutation: Mutation) -> Option<(Scenario, Kind)> {
    let found = RULES.into_iter().find(|(rule, ..)| mutation == Mutation::Without(*rule));
    found.map(|(_, scenario, kind)| (scenario, kind))
}

/// Returns whether only this phase can detect a mutation.
pub fn detects(mutation: Mutation) -> bool {
    detector(mutation).is_some()
}

/// Runs one scenario, and advances `now`, the true time in nanoseconds. `number` chooses the scenario, and `seed` all else.
///
/// # Errors
/// An invariant is violated, or a process panics.
pub fn run(
    seed: u64,
    number: u64,
    mutation: Option<Mutation>,
    trace: &Trace,
    now: &mut u64,
) -> Result<(), Broken> {
    let mut random = StdRng::seed_from_u64(seed ^ 0x7717);
    let drawn = match ROTATION[(number % ROTATION.len() as u64) as usize] {
        Scenario::PrivateDisks => (Scenario::PrivateDisks, Kind::Private),
        Scenario::Kinds => (Scenario::Kinds, Kind::Fencing),
        scenario => (scenario, Kind::SHARED[random.random_range(0..Kind::SHARED.len())]),
    };
    let (scenario, kind) = mutation.and_then(detector).unwrap_or(drawn);
    let (ttl, lease) = TIMINGS[random.random_range(0..TIMINGS.len())];
    let (election_ttl, region_lease) = (Duration::from_secs(ttl), Duration::from_secs(lease));
    let timing = Timing { election_ttl, region_lease, ..Timing::default() };
    let mut world = World::new(random, kind, timing, trace.clone(), *now);
    world.note(&format!("twins: {scenario:?} on {kind:?}, {timing:?}"));
    let result = match scenario {
        Scenario::DatanodeAddress => handover::of_datanodes(&mut world),
        Scenario::ReplicaAddress => handover::of_a_replica(&mut world),
        Scenario::Rollback => rollback::run(&mut world),
        Scenario::Recreation => recreation::run(&mut world),
        Scenario::Restart => restart::of_everything(&mut world),
        Scenario::PrivateDisks => restart::of_private_disks(&mut world),
        Scenario::Kinds => kinds::run(&mut world),
    };
    *now = world.now;
    result
}
