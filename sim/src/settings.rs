//! The parameters that a seed chooses before a run starts, such as the cluster's size, the lease lengths and
//! the clock rates.

use std::time::Duration;

use metasrv_core::guard::Rule;
use metasrv_core::timing::Timing;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

use crate::mutation::Mutation;
use crate::net::Weather;
use crate::plant::Plant;

/// The timings to choose from: the election TTL in seconds, and the region lease and heartbeat interval in
/// milliseconds. They include a TTL that is longer than the lease, and one that is shorter.
const TIMINGS: [(u64, u64, u64); 6] = [
    (5, 5_000, 1_000),
    (5, 5_000, 500),
    (3, 3_000, 500),
    (2, 2_000, 250),
    (5, 2_500, 500),
    (3, 6_000, 1_000),
];

/// The largest error of a clock's rate, in parts per million. This is the protocol's drift bound ρ.
const DRIFT_PPM: u64 = 10_000;

/// The parameters of one run.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Number of replicas.
    pub replicas: usize,
    /// Number of datanodes.
    pub nodes: u64,
    /// Number of regions outside the keyspace at the start.
    pub regions: u32,
    /// The timing settings of every replica.
    pub timing: Timing,
    /// The latency and loss of the network.
    pub weather: Weather,
    /// Duration of the phase of random faults.
    pub faults: Duration,
    /// Time limit for the recovery after the faults have ended.
    pub calm: Duration,
    /// The longest pause between two faults, in milliseconds.
    pub pause_ms: u64,
    /// The longest pause between two operations, in milliseconds.
    pub idle_ms: u64,
    /// Whether the storage fences, so that datanodes write until the storage rejects them, even after
    /// their leases expire.
    pub fencing: bool,
    /// Whether the storage rejects writes under old epochs. Always true on a storage that fences.
    pub refuses: bool,
    /// Whether the storage can list its regions. If it can, some take-overs keep failing on it.
    pub lists: bool,
    /// Whether the keyspace is divided by hash instead of by key range.
    pub hashed: bool,
    /// The number of followers that regions begin with. With 0, the datanodes do not support followers.
    pub followers: u32,
    /// The planted bug that the run should detect, if any.
    pub plant: Option<Plant>,
}

impl Settings {
    /// Chooses the settings at random. With `short`, the phase of faults lasts a quarter as long.
    pub fn draw(random: &mut StdRng, mutation: Option<Mutation>, short: bool) -> Settings {
        let plant = mutation.and_then(Mutation::plant);
        let (ttl, lease, interval) = *TIMINGS.choose(random).unwrap_or(&TIMINGS[0]);
        let timing = Timing {
            election_ttl: Duration::from_secs(ttl),
            region_lease: Duration::from_millis(lease),
            heartbeat_interval: Duration::from_millis(interval),
            ..Timing::default()
        };
        let slow = random.random_bool(0.2);
        let weather = Weather {
            least_us: 1_000,
            most_us: if slow { 40_000 } else { 3_000 },
            lost_per_mille: if random.random_bool(0.2) { 5 } else { 0 },
            blocks_udp: false,
        };
        // Disabled rules and most planted bugs break the lease protocol, which fencing would mask.
        let fencing = match plant {
            Some(plant) => plant.needs_fencing(),
            None => random.random_bool(0.25) && mutation.is_none(),
        };
        let mut settings = Settings {
            replicas: if random.random_bool(0.15) { 2 } else { 3 },
            nodes: random.random_range(3..=5),
            regions: random.random_range(3..=10),
            timing,
            weather,
            faults: Duration::from_secs(random.random_range(40..=80) / if short { 4 } else { 1 }),
            calm: Duration::from_secs(60),
            pause_ms: *[1_000, 4_000, 10_000].choose(random).unwrap_or(&4_000),
            plant,
            fencing,
            refuses: fencing || random.random_bool(0.5),
            lists: false,
            followers: 0,
            hashed: random.random_bool(0.3),
            idle_ms: *[300, 1_500, 5_000].choose(random).unwrap_or(&1_500),
        };
        settings.weather.blocks_udp = random.random_bool(0.25);
        settings.lists = random.random_bool(0.5);
        // Followers serve reads only on a storage that fences. A stale read would then reveal this bug before
        // I23 could.
        settings.refuses &= plant != Some(Plant::WarmWhileLoading);
        settings.refuses &= mutation != Some(Mutation::Without(Rule::LeasedStorageWaits));
        settings
    }
}

/// Returns the number of followers that a seed's regions begin with: 1 or 2 in every third seed, and
/// otherwise 0. `always` gives followers to every seed. Disabled rules and most planted bugs concern writers,
/// so their runs have no followers.
pub fn initial_followers(seed: u64, mutation: Option<Mutation>, always: bool) -> u32 {
    let by_seed = seed.is_multiple_of(3) && mutation.is_none();
    let plant = mutation.and_then(Mutation::plant);
    match (always || plant.map_or(by_seed, Plant::needs_followers), seed % 4) {
        (false, _) => 0,
        (true, 0) => 2,
        (true, _) => 1,
    }
}

/// Chooses the rate of a machine's clock, in parts per million of true time. Half of the clocks are at one of
/// the two limits of the drift bound.
pub fn draw_rate(random: &mut StdRng) -> u64 {
    match random.random_range(0..4) {
        0 => 1_000_000 - DRIFT_PPM,
        1 => 1_000_000 + DRIFT_PPM,
        _ => random.random_range(1_000_000 - DRIFT_PPM..=1_000_000 + DRIFT_PPM),
    }
}
