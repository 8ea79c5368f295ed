//! A workload of clients that put, get and scan a small, fixed set of keys in two keyspaces.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use metasrv_client::Route;
use metasrv_proto::key::place;
use metasrv_tests::wait::now;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;

use super::client::Client;
use super::{KEYSPACES, Key, create_keyspace};
use crate::world::World;

/// Registers in each keyspace. Few enough that clients often meet on one, and that one scan page holds a whole region.
pub const PER_KEYSPACE: usize = 48;

/// Number of regions that each keyspace starts with.
const REGIONS: usize = 6;

/// Number of frontends, each with its own route watch and connections. Odd, so that every frontend has clients of every kind.
const FRONTENDS: usize = 3;

/// Mean interval between two operations of a client. 48 clients average at most 1,920 operations a second.
const PACE: Duration = Duration::from_millis(25);

/// Most time that a client makes up for, by skipping its pauses, after it has waited for an unavailable key.
const MAX_BACKLOG: Duration = Duration::from_millis(500);

/// Operations on one key before a client picks another. A client also moves on after a failure, so that unavailable keys do not
/// hold up the whole workload.
const BURST: usize = 16;

/// Time limit of one operation. Every eighth client keeps the longer default, so that its requests wait through short outages.
const TIMEOUT: Duration = Duration::from_millis(400);

/// Share of puts among the operations on a key, by the key's index modulo four. Rarely written keys stay absent for a while, and
/// show a lost write that the next put would otherwise hide.
const PUT_PERCENT: [u32; 4] = [60, 40, 10, 1];

/// Share of scans among the operations.
const SCAN_PERCENT: u32 = 10;

/// Most keys that one scan covers.
const SCAN_KEYS: usize = 12;

/// The `max_age` of a get in a run with followers, drawn uniformly. `None` reads at the leader, and zero is a strict read at any copy.
const MAX_AGES_MS: [Option<u64>; 8] = [None, None, None, Some(0), Some(0), Some(50), Some(400), Some(2_000)];

/// Share of the scans that try a follower first, in a run with followers.
const FOLLOWER_SCAN_SHARE: f64 = 0.3;

/// All registers, keyspace by keyspace, each keyspace in scan order.
pub static REGISTERS: LazyLock<Vec<Register>> = LazyLock::new(|| {
    let mut registers = Vec::new();
    for (keyspace, (prefix, hashed)) in KEYSPACES.into_iter().enumerate() {
        let names = (0..PER_KEYSPACE).map(|number| format!("{prefix}-{number:02}"));
        let mut placed: Vec<_> =
            names.map(|name| (place(name.as_bytes(), hashed).into_owned(), name)).collect();
        placed.sort();
        for (place, name) in placed {
            registers.push(Register { index: registers.len(), key: Key { keyspace, name }, place });
        }
    }
    registers
});

/// One key of the workload.
#[derive(Debug)]
pub struct Register {
    /// Position in [`REGISTERS`].
    pub index: usize,
    /// The key.
    pub key: Key,
    /// The bytes that region bounds are compared with: the key, or its hash.
    pub place: Vec<u8>,
}

impl Register {
    /// Returns the register `distance` positions later in the same keyspace, wrapping around at its end.
    pub fn after(&self, distance: usize) -> &'static Register {
        &registers_of(self.key.keyspace)[(self.index + distance) % PER_KEYSPACE]
    }
}

/// Returns the registers of one keyspace, in scan order.
pub fn registers_of(keyspace: usize) -> &'static [Register] {
    &REGISTERS[keyspace * PER_KEYSPACE..][..PER_KEYSPACE]
}

/// The last route seen for each register, and the last one that had another datanode or region.
type SeenRoutes = Mutex<HashMap<usize, (Route, Option<Route>)>>;

/// The running clients. They stop on drop.
pub struct Registers {
    /// One client of each frontend. All share one recording.
    pub frontends: Vec<Client>,
    tasks: JoinSet<()>,
}

impl Registers {
    /// Creates the keyspaces and starts the clients. With `followers`, each region has one, and some reads may go to any copy.
    pub async fn start(
        world: &World,
        clients: usize,
        seed: u64,
        followers: bool,
    ) -> Result<Registers, String> {
        for keyspace in 0..KEYSPACES.len() {
            let firsts = registers_of(keyspace).iter().step_by(PER_KEYSPACE / REGIONS);
            create_keyspace(
                world,
                keyspace,
                firsts.skip(1).map(|it| it.place.clone()).collect(),
                followers.into(),
            )
            .await?;
        }
        let (mut frontends, recording) = (Vec::new(), Arc::default());
        for _ in 0..FRONTENDS {
            frontends.push(Client::connect(world, KEYSPACES.len()).await?);
        }
        frontends.iter_mut().for_each(|frontend| frontend.recording = Arc::clone(&recording));
        let seen: [Arc<SeenRoutes>; FRONTENDS] = Default::default();
        let (mut tasks, mut seeds, can_scan) =
            (JoinSet::new(), StdRng::seed_from_u64(seed), world.storage.can_scan());
        for (number, (frontend, seen)) in frontends.iter().zip(&seen).cycle().take(clients).enumerate() {
            let client = if number % 8 == 0 { frontend.clone() } else { frontend.with_timeout(TIMEOUT) };
            let user = User { client, seen: Arc::clone(seen), lags: number % 4 == 3, followers, can_scan };
            tasks.spawn(user.run(StdRng::from_rng(&mut seeds)));
        }
        Ok(Registers { frontends, tasks })
    }

    /// Stops the clients. Fails if one of them has panicked.
    pub async fn stop(&mut self) -> Result<(), String> {
        let ended = self.tasks.try_join_next();
        self.tasks.shutdown().await;
        ended.map_or(Ok(()), |ended| Err(format!("a client failed: {ended:?}")))
    }
}

/// One sequential client.
struct User {
    client: Client,
    seen: Arc<SeenRoutes>,
    /// Sends each put and get to the key's former route first, like a frontend whose watch is behind. A router learns of a move
    /// within milliseconds, so without such clients a replaced datanode would rarely get a request.
    lags: bool,
    followers: bool,
    can_scan: bool,
}

impl User {
    async fn run(self, mut rng: StdRng) {
        let mut due = now();
        loop {
            let register = &REGISTERS[rng.random_range(0..REGISTERS.len())];
            for _ in 0..BURST {
                due = due.max(now().before(MAX_BACKLOG)) + PACE.mul_f64(rng.random_range(0.0..2.0));
                tokio::time::sleep(due.since(now())).await;
                let first = self.former_route(register).filter(|_| self.lags);
                let result = match rng.random_range(0..100) {
                    roll if roll < PUT_PERCENT[register.index % 4] => {
                        self.client.put(&register.key, first).await
                    }
                    roll if roll >= 100 - SCAN_PERCENT && self.can_scan => {
                        let follower = (self.followers && rng.random_bool(FOLLOWER_SCAN_SHARE))
                            .then(|| rng.random::<u8>().into());
                        self.client.scan(register, rng.random_range(1..=SCAN_KEYS), follower).await
                    }
                    _ => {
                        let max_age =
                            MAX_AGES_MS[rng.random_range(0..MAX_AGES_MS.len())].filter(|_| self.followers);
                        self.client
                            .get(&register.key, max_age.map(Duration::from_millis), first)
                            .await
                            .map(drop)
                    }
                };
                if result.is_err() {
                    break;
                }
            }
        }
    }

    /// Records the register's current route. Returns the route that it had before it last changed its datanode or region.
    fn former_route(&self, register: &Register) -> Option<Route> {
        let route = self.client.locate(&register.key).ok()?;
        let mut seen = self.seen.lock();
        let (last, former) = seen.entry(register.index).or_insert_with(|| (route.clone(), None));
        let has_moved = (last.node_id, last.region_id) != (route.node_id, route.region_id);
        let previous = std::mem::replace(last, route);
        if has_moved {
            *former = Some(previous);
        }
        former.clone()
    }
}
