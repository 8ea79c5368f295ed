//! Random histories of writes, failovers, splits, merges, undos, compactions and sweeps, compared with a map.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::LiveRegions;

struct Route {
    id: u64,
    epoch: u64,
    keys: (String, String),
    process: usize,
}

struct History {
    world: World,
    processes: Vec<Process>,
    routes: Vec<Route>,
    expected: BTreeMap<String, String>,
    next_id: u64,
    random: StdRng,
}

impl History {
    fn key(&mut self) -> String {
        format!("{:02}", self.random.random_range(0..40))
    }

    fn route_of(&self, key: &str) -> usize {
        self.routes.iter().rposition(|route| route.keys.0.as_str() <= key).unwrap()
    }

    /// Opens a route under its epoch on a random process.
    async fn open(&mut self, index: usize, part: Option<RegionPart>) {
        let route = &mut self.routes[index];
        if self.random.random_bool(0.4) {
            route.process = self.random.random_range(0..self.processes.len());
        }
        let open = request(route.id, route.epoch, range(&route.keys.0, &route.keys.1));
        self.processes[route.process]
            .try_open(&part.into_iter().fold(open, OpenRequest::with_take_over))
            .await
            .unwrap();
    }

    async fn grant(&self, index: usize) {
        let route = &self.routes[index];
        self.processes[route.process].grant(route.id, route.epoch).await;
    }

    async fn split(&mut self, at: String) {
        let index = self.route_of(&at);
        let left = &mut self.routes[index];
        if left.keys.0 == at {
            return;
        }
        left.epoch += 1;
        let end = std::mem::replace(&mut left.keys.1, at.clone());
        let taken = part(left.id, left.epoch, range(&at, &end));
        let right =
            Route { id: self.next_id, epoch: left.epoch, keys: (at, end.clone()), process: left.process };
        self.next_id += 1;
        self.routes.insert(index + 1, right);
        let is_left_first = self.random.random_bool(0.5);
        if is_left_first {
            self.open(index, None).await;
        }
        self.open(index + 1, Some(taken)).await;
        if self.random.random_bool(0.2) {
            sleep(Duration::from_secs(self.random.random_range(0..30))).await;
            self.routes.remove(index + 1);
            (self.routes[index].keys.1, self.routes[index].epoch) = (end, self.routes[index].epoch + 1);
        } else {
            self.grant(index + 1).await;
            if is_left_first {
                return;
            }
            sleep(Duration::from_secs(self.random.random_range(0..5))).await;
        }
        self.open(index, None).await;
    }

    async fn merge(&mut self, index: usize) {
        if index + 1 == self.routes.len() {
            return;
        }
        let right = self.routes.remove(index + 1);
        let left = &mut self.routes[index];
        (left.epoch, left.keys.1) = (left.epoch.max(right.epoch) + 1, right.keys.1.clone());
        let taken = part(right.id, left.epoch, range(&right.keys.0, &right.keys.1));
        self.open(index, Some(taken)).await;
        self.grant(index).await;
    }

    async fn step(&mut self, number: usize) {
        let key = self.key();
        let index = self.route_of(&key);
        let Route { id, epoch, process, .. } = self.routes[index];
        match self.random.random_range(0..20) {
            0..=6 => {
                self.processes[process].put(id, epoch, &key, &number.to_string()).await;
                self.expected.insert(key, number.to_string());
            }
            7..=8 => {
                self.processes[process].write(id, epoch, vec![Change::delete(key.as_bytes())]).await.unwrap();
                self.expected.remove(&key);
            }
            9..=11 => self.split(key).await,
            12..=14 => self.merge(index).await,
            15..=16 => {
                self.routes[index].epoch += 1;
                self.open(index, None).await;
                self.grant(index).await;
            }
            17 => sleep(Duration::from_secs(self.random.random_range(0..20))).await,
            18 => self.processes[process].regions.flush(RegionId(id)).await.unwrap(),
            _ => {
                let live = LiveRegions::new(INSTALLATION, self.routes.iter().map(|route| RegionId(route.id)));
                self.processes[0].regions.sweep(async { Ok(live) }, Duration::ZERO, true).await.unwrap();
            }
        }
    }

    async fn verify(&self, context: &str) {
        let mut found = BTreeMap::new();
        for route in &self.routes {
            found.extend(self.processes[route.process].content(route.id).await);
        }
        assert_eq!(found, self.expected, "{context}");
    }
}

/// `HISTORIES=200` tries more seeds.
#[tokio::test(start_paused = true)]
async fn every_key_keeps_its_last_value() {
    for seed in 0..std::env::var("HISTORIES").map_or(6, |count| count.parse().unwrap()) {
        let mut world = World::new();
        world.options.gc_delay = Duration::from_secs(6);
        let processes = vec![world.process().await, world.process().await, world.process().await];
        let routes = vec![Route { id: 1, epoch: 1, keys: Default::default(), process: 0 }];
        let random = StdRng::seed_from_u64(seed);
        let mut history = History { world, processes, routes, expected: BTreeMap::new(), next_id: 2, random };
        history.open(0, None).await;
        for number in 0..200 {
            history.step(number).await;
            history.verify(&format!("seed {seed}, step {number}")).await;
        }
        // A new process has nothing in its cache, so it notices any table that was deleted too early.
        history.processes = vec![history.world.process().await];
        for index in 0..history.routes.len() {
            (history.routes[index].epoch, history.routes[index].process) =
                (history.routes[index].epoch + 1, 0);
            history.open(index, None).await;
        }
        history.verify(&format!("seed {seed}, at the end")).await;
    }
}
