//! The phase that checks I25 (healing) and I26 (isolation). Workers join on a second storage, and the operator leaves.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::RngExt as _;
use rand::seq::{IndexedRandom as _, SliceRandom as _};

use super::{Broken, LOOK, Run, SLACK, broken};
use crate::fault::Action;
use crate::invariant::routes;
use crate::worker::{Defect, KEYSPACE, REGIONS};
use crate::world::{World, nanos};

const HEALING: &str = "I25 healing";
const ISOLATION: &str = "I26 isolation";

/// Time from the end of the faults within which every region is writable.
const HEAL_TIME: Duration = Duration::from_secs(30);

/// The invariants that hold for any number of storages and keyspaces.
pub(super) const KEPT_INVARIANTS: [&str; 5] = ["I1 ", "I2 ", "I3 ", "I4 ", "I5 "];

const DEFECTS: [Defect; 3] = [Defect::Crashes, Defect::WorkFails, Defect::OpenFails];

/// The two pools.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Pool {
    Datanodes,
    Workers,
}

impl Run {
    /// Runs one scenario. Consecutive numbers give all scenarios, and then the same with the next defect.
    pub(super) fn heal(&mut self, number: u64) -> Result<(), Broken> {
        self.invariants.retain(|it| KEPT_INVARIANTS.iter().any(|kept| it.name().starts_with(kept)));
        self.world.retire("op");
        let workers: Vec<String> =
            (0..self.random.random_range(3..=4)).map(|_| self.world.add_worker()).collect();
        self.require_healing()?;
        self.come_to_rest()?;
        let (nodes, defect) = (self.world.nodes(), DEFECTS[(number / 8 % 3) as usize]);
        self.world.trace.say("sim", &format!("healing: scenario {}, {defect:?}", number % 8));
        match number % 8 {
            0 => self.kill_and_replace(workers, Pool::Datanodes),
            1 => self.kill_and_replace(nodes, Pool::Workers),
            2 => self.kill_quickly(if number % 16 < 8 { &workers } else { &nodes }),
            3 => self.fail_together(&workers, defect),
            4 => self.roll_out(defect),
            5 => self.roll_back(&workers, defect),
            6 if number % 16 < 8 => self.fail_alone(&workers[0]),
            6 => self.replace_in_advance(&workers),
            _ => self.cut_briefly(&workers[(number / 8 % 2) as usize..]),
        }?;
        self.require_healing()
    }

    /// Kills some or all processes of one pool. A process of the `neighbour` must fail over before they are replaced.
    fn kill_and_replace(&mut self, mut hosts: Vec<String>, neighbour: Pool) -> Result<(), Broken> {
        hosts.shuffle(&mut self.random);
        hosts.truncate(self.random.random_range(2..=hosts.len()));
        self.sometimes_restart_leader();
        for host in &hosts {
            self.world.retire(host);
            self.pause(0..400)?;
        }
        let timing = self.world.settings.timing;
        self.run_until(self.world.now + nanos(timing.election_ttl + timing.takeover_wait()))?;
        let owner = owners(&self.world, neighbour).into_values().next();
        let victim = self.world.processes.iter().find(|it| Some(it.node) == owner).map(|it| it.host.clone());
        let victim =
            victim.ok_or_else(|| broken(ISOLATION, format!("the {neighbour:?} have lost a region")))?;
        self.world.retire(&victim);
        let since = self.world.now;
        self.require(ISOLATION, timing.region_lease + SLACK, |world| idle_region(world, neighbour, since))?;
        self.world.act(&Action::Start(victim.clone()));
        self.require(ISOLATION, HEAL_TIME, |world| {
            let node = world.processes.iter().find(|it| it.host == victim)?.node;
            let owners = owners(world, neighbour);
            let is_due = neighbour == Pool::Workers && owners.values().filter(|it| **it == node).count() < 2;
            is_due.then(|| format!("balancing does not fill {victim}"))
        })?;
        for host in hosts {
            self.world.act(&Action::Start(host));
            self.pause(0..400)?;
            self.sometimes_restart_leader();
        }
        Ok(())
    }

    /// Starts a replacement for each worker, and then kills the old ones.
    fn replace_in_advance(&mut self, workers: &[String]) -> Result<(), Broken> {
        workers.iter().for_each(|_| _ = self.world.add_worker());
        self.pause(1_000..15_000)?;
        workers.iter().for_each(|host| self.world.retire(host));
        Ok(())
    }

    /// Kills and restarts processes faster than the quarantine can tell a kill from a poisonous region.
    fn kill_quickly(&mut self, hosts: &[String]) -> Result<(), Broken> {
        for _ in 0..12 {
            self.pause(100..1_500)?;
            let host = hosts.choose(&mut self.random).cloned().unwrap_or_default();
            self.world.retire(&host);
            self.world.act(&Action::Start(host));
        }
        Ok(())
    }

    /// Takes the workers' database away. If they survive that, they stay ready and nothing moves.
    fn fail_together(&mut self, workers: &[String], defect: Defect) -> Result<(), Broken> {
        let before = owners(&self.world, Pool::Workers);
        self.set_defect(workers, Some(defect));
        self.pause(5_000..70_000)?;
        self.sometimes_restart_leader();
        self.pause(0..10_000)?;
        self.set_defect(workers, None);
        if defect == Defect::Crashes {
            return Ok(());
        }
        self.keep(Duration::from_secs(8), |world| {
            let unready = workers.iter().find(|host| !is_ready(world, host));
            moved(world, &before).or(unready.map(|host| format!("{host} is not ready after a common fault")))
        })
    }

    /// Starts one worker of a bad release, which must not become ready.
    fn roll_out(&mut self, defect: Defect) -> Result<(), Broken> {
        let bad = [self.world.add_worker()];
        self.set_defect(&bad, Some(defect));
        self.keep(HEAL_TIME, |world| is_ready(world, &bad[0]).then(|| "a bad release is ready".to_owned()))?;
        self.require_healing()?;
        self.world.retire(&bad[0]);
        Ok(())
    }

    /// Replaces workers that all fail, one at a time, as a Deployment does.
    fn roll_back(&mut self, workers: &[String], defect: Defect) -> Result<(), Broken> {
        self.set_defect(workers, Some(defect));
        self.pause(5_000..50_000)?;
        for bad in workers {
            let good = self.world.add_worker();
            self.require(HEALING, HEAL_TIME, |world| {
                (!is_ready(world, &good)).then(|| format!("the rollback waits for {good}"))
            })?;
            self.pause(0..5_000)?;
            self.world.retire(bad);
        }
        Ok(())
    }

    /// Makes one worker fail for good. Its regions must work elsewhere.
    fn fail_alone(&mut self, host: &String) -> Result<(), Broken> {
        self.set_defect(std::slice::from_ref(host), Some(Defect::WorkFails));
        self.require(HEALING, HEAL_TIME, |world| {
            is_ready(world, host).then(|| format!("{host} fails, and is ready"))
        })
    }

    /// Cuts most workers off from the replicas for longer than a lease. No region may fail over.
    fn cut_briefly(&mut self, hosts: &[String]) -> Result<(), Broken> {
        let (before, replicas) = (owners(&self.world, Pool::Workers), self.world.replicas());
        for action in [Action::Cut, Action::Mend] {
            for (host, replica) in hosts.iter().flat_map(|host| replicas.iter().map(move |it| (host, it))) {
                self.world.act(&action(host.clone(), replica.clone()));
                self.world.act(&action(replica.clone(), host.clone()));
            }
            self.keep(Duration::from_secs(15), |world| moved(world, &before))?;
        }
        Ok(())
    }

    fn set_defect(&self, hosts: &[String], defect: Option<Defect>) {
        self.world.trace.say("sim", &format!("the defect of {hosts:?} is {defect:?}"));
        self.world.jobs.state().defects =
            hosts.iter().filter_map(|host| Some((host.clone(), defect?))).collect();
    }

    fn sometimes_restart_leader(&mut self) {
        if let Some((leader, _)) = self.world.leader().filter(|_| self.random.random_bool(0.3)) {
            self.world.retire(&leader);
            self.world.act(&Action::Start(leader));
        }
    }

    fn pause(&mut self, millis: std::ops::Range<u64>) -> Result<(), Broken> {
        let length = Duration::from_millis(self.random.random_range(millis));
        self.run_until(self.world.now + nanos(length))
    }

    /// Waits until balancing has spread the workers' regions.
    fn come_to_rest(&mut self) -> Result<(), Broken> {
        let mut before = BTreeMap::new();
        while moved(&self.world, &before).is_some() {
            before = owners(&self.world, Pool::Workers);
            self.pause(4_000..5_000)?;
        }
        Ok(())
    }

    fn require_healing(&mut self) -> Result<(), Broken> {
        let since = self.world.now;
        self.world.trace.say("sim", "every region must become writable");
        self.require(HEALING, HEAL_TIME, |world| {
            idle_region(world, Pool::Workers, since).or_else(|| idle_region(world, Pool::Datanodes, since))
        })
    }

    /// Waits until `missing` returns `None`.
    pub(super) fn require(
        &mut self,
        name: &str,
        limit: Duration,
        missing: impl Fn(&World) -> Option<String>,
    ) -> Result<(), Broken> {
        let deadline = self.world.now + nanos(limit);
        while let Some(what) = missing(&self.world) {
            if self.world.now > deadline {
                return Err(broken(name, format!("after {limit:?}, {what}")));
            }
            self.run_until(self.world.now + LOOK)?;
        }
        Ok(())
    }

    /// Checks for `length` that `wrong` returns `None`.
    fn keep(&mut self, length: Duration, wrong: impl Fn(&World) -> Option<String>) -> Result<(), Broken> {
        let end = self.world.now + nanos(length);
        while self.world.now < end {
            self.run_until(self.world.now + LOOK / 5)?;
            wrong(&self.world).map_or(Ok(()), |what| Err(broken(HEALING, what)))?;
        }
        Ok(())
    }
}

/// Returns the datanode of each region of a pool.
fn owners(world: &World, pool: Pool) -> BTreeMap<u64, u64> {
    let own =
        routes(world).into_iter().filter(|(_, route)| (route.group == KEYSPACE) == (pool == Pool::Workers));
    own.map(|(region, route)| (region, route.node_id)).collect()
}

fn moved(world: &World, before: &BTreeMap<u64, u64>) -> Option<String> {
    let moved =
        owners(world, Pool::Workers).into_iter().find(|(region, node)| before.get(region) != Some(node));
    moved.map(|(region, _)| format!("region {region} has moved, which cannot help"))
}

fn is_ready(world: &World, host: &str) -> bool {
    world.processes.iter().any(|process| process.host == host && process.is_ready())
}

/// Describes a region of a pool that has no writer. A worker's region also needs a successful call after `since`.
fn idle_region(world: &World, pool: Pool, since: u64) -> Option<String> {
    let (owners, jobs) = (owners(world, pool), world.jobs.state());
    if pool == Pool::Workers && owners.len() < REGIONS as usize {
        return Some("the workers have no keyspace".to_owned());
    }
    let works = |(region, node): &(u64, u64)| {
        world.processes.iter().any(|it| it.node == *node && it.writes(*region).is_some())
            && (pool == Pool::Datanodes || jobs.worked_at.get(region).is_some_and(|at| nanos(*at) > since))
    };
    let (region, node) = owners.into_iter().find(|it| !works(it))?;
    Some(format!("region {region} of the {pool:?} does not work on node {node}"))
}
