//! `make chaos FAULT=heal-…`: after each fault, several applications on one TLS cluster must heal without a command.
//!
//! A routed application, a worker, `accounts` and the key-value store share one cluster on loopback, with default settings.
//! Each has three processes and four regions. A process that exits is restarted after 2 s.
//!
//! `heal_worst_s` is the longest time from the end of a fault until every region has taken a write. After each round, every
//! process must be ready, and `status` healthy. A worker of a bad release must never become ready. The run also fails unless
//! these figures are 0:
//!
//! - `heal_regions_stuck` counts the regions that take no write within 60 s after a fault.
//! - `heal_neighbour_failovers_held` counts the rounds of `heal-kill-pool` in which the process of the other pool did not fail
//!   over while the first pool's processes were down.
//! - `heal_lost_writes` counts the acknowledged writes that are missing.

mod clients;
mod site;

use std::sync::Arc;
use std::time::Duration;

use metasrv_tests::figures::Figures;
use metasrv_tests::wait::{PATIENCE, now, reach};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use tokio::time::sleep;

use self::clients::{Clients, Slot};
use self::site::{Pool, Site};
use crate::order::{Kind as _, Order, Scale, faults};
use crate::report::{Figure, count};
use crate::status::Watch;
use crate::storage::StorageKind;
use crate::text;

/// Time after the end of a fault from which a region that takes no write is stuck.
const STUCK_AFTER: Duration = Duration::from_secs(60);

/// Time after which a neighbour's failover counts as held. The brake would wait longer even for automatic ids.
const HELD_AFTER: Duration = Duration::from_secs(25);

/// Length of the databases' outage, and of a bad release. `--quick` shortens both to the latter.
const OUTAGE: Duration = Duration::from_secs(180);
const BAD_RELEASE: Duration = Duration::from_secs(20);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The knobs of `app.py` that make a bad release.
const DEFECTS: [&str; 3] = ["fails", "throws", "open_fails"];

faults! {
    /// A fault that ends.
    HealFault {
        /// SIGKILL for some or all processes of a pool, with or without the leader, and then for one of another pool.
        KillPool("heal-kill-pool", 9),
        /// SIGKILL for every process, including etcd and the databases.
        KillAll("heal-kill-all", 1),
        /// Ten kills in one pool, each within a second of the last restart.
        QuickKills("heal-quick-kills", 4),
        /// The applications' databases stop.
        Database("heal-database", 1),
        /// A bad release of the workers is rolled out, then forced on all of them, and rolled back.
        Release("heal-release", 3),
    }
    const FULL: Scale = Scale { nodes: 3, regions: 1 };
    const QUICK: Scale = Scale { nodes: 2, regions: 2 };
    const DEFAULT_STORAGES: &'static [StorageKind] = &[StorageKind::Postgres];
    const IS_ISOLATED: bool = false;
    const IS_VERIFIED: bool = false;

    fn supports(self, storage: StorageKind) -> bool {
        storage == StorageKind::Postgres
    }
}

/// Runs all rounds on one cluster, and prints the figures. Returns them, and whether each kept its limit.
pub async fn run(order: &Order<HealFault>) -> (Figures, bool) {
    let mut figures = Figures::default();
    let result = async {
        let mut site = Site::new().await?;
        let result = run_rounds(order, &mut site, &mut figures).await;
        if order.options.keep || result.is_err() {
            site.directory.disable_cleanup(true);
            println!("logs are kept in {}", site.directory.path().display());
        }
        result
    };
    let has_passed = result.await.inspect_err(|why: &String| eprintln!("error: {why}")).is_ok();
    println!("heal {}", if has_passed { "passed" } else { "FAILED" });
    (figures, has_passed)
}

async fn run_rounds(order: &Order<HealFault>, site: &mut Site, figures: &mut Figures) -> Result<(), String> {
    site.populate(order.scale().nodes).await?;
    let watch = Watch::start(site.flags("admin"));
    let (clients, tasks) = Clients::start(site, Arc::clone(&watch.evidence)).await?;
    let mut trial = Trial { site, clients, held: 0 };
    let (mut stuck, mut worst) = (trial.unwritten_within(&Pool::ALL, STUCK_AFTER).await, Duration::ZERO);
    for (fault, round) in
        order.faults.iter().flat_map(|it| (0..order.rounds_of(*it)).map(|round| (*it, round)))
    {
        if !stuck.is_empty() {
            break;
        }
        trial.require_health().await?;
        let what = match fault {
            HealFault::KillPool => trial.kill_pool(round).await,
            HealFault::KillAll => trial.kill_all().await,
            HealFault::QuickKills => trial.kill_quickly(Pool::ALL[round % Pool::ALL.len()]).await,
            HealFault::Database => {
                trial.stop_databases(if order.options.quick { BAD_RELEASE } else { OUTAGE }).await
            }
            HealFault::Release => trial.release(DEFECTS[round % DEFECTS.len()]).await,
        }?;
        let ended_at = now();
        stuck = trial.unwritten_within(&Pool::ALL, STUCK_AFTER).await;
        worst = worst.max(now().since(ended_at));
        println!(
            "{} {}/{}, {what}: {:.1?}",
            fault.name(),
            round + 1,
            order.rounds_of(fault),
            now().since(ended_at)
        );
    }
    figures.add("heal_regions_stuck", count(stuck.len()), "regions");
    if !stuck.is_empty() {
        return Err(format!("{stuck:?} take no write: {:?}", trial.site.command("status").await));
    }
    trial.require_health().await?;
    drop((watch, tasks));
    let (lost, all) = trial.clients.lost_writes(trial.site).await?;
    let measured = [
        Figure::new("heal_worst_s", worst.as_secs_f64().ceil(), "s").aims_at(30.0),
        Figure::new("heal_neighbour_failovers_held", count(trial.held), "failovers").at_most(0.0),
        Figure::new("heal_lost_writes", count(lost), "writes").at_most(0.0),
        Figure::new("heal_writes", count(all), "writes"),
    ];
    for figure in &measured {
        figures.add(figure.name, figure.value, figure.unit);
        figure.miss().iter().for_each(|miss| println!("missed: {miss}"));
    }
    measured.iter().find(|it| it.fails()).and_then(Figure::miss).map_or(Ok(()), Err)
}

struct Trial<'a> {
    site: &'a mut Site,
    clients: Arc<Clients>,
    /// Number of failovers that waited for the fault of another pool.
    held: usize,
}

impl Trial<'_> {
    /// Lets time pass, and restarts the processes that exit meanwhile.
    async fn pass(&mut self, length: Duration) {
        let end = now() + length;
        while now() < end {
            self.site.supervise();
            self.clients.discover(self.site);
            sleep(POLL_INTERVAL.min(end.since(now()))).await;
        }
    }

    /// Waits until each region of these pools has taken another write. Returns those that have not after `limit`.
    async fn unwritten_within(&mut self, pools: &[Pool], limit: Duration) -> Vec<Slot> {
        let since = now();
        while !self.clients.unwritten(pools, since).is_empty() && now().since(since) < limit {
            self.pass(POLL_INTERVAL).await;
        }
        self.clients.unwritten(pools, since)
    }

    async fn require_ready(&mut self, member: usize) -> Result<(), String> {
        reach("the process is ready", async || {
            self.pass(POLL_INTERVAL / 10).await;
            self.site.readiness(member).await
        })
        .await
    }

    /// Requires that all processes are ready and `status` is healthy. Then spreads the regions, so that each process of the
    /// next fault has some.
    async fn require_health(&mut self) -> Result<(), String> {
        for member in Pool::ALL.map(|pool| self.site.running(pool)).concat() {
            self.require_ready(member).await?;
        }
        self.site.command("wait --for healthy --timeout 25s").await?;
        self.site.command("rebalance --wait --timeout 25s").await.map(drop)
    }

    async fn kill_pool(&mut self, round: usize) -> Result<String, String> {
        let [pool, neighbour] = [round % 3, (round + 1) % 3].map(|index| Pool::ALL[index]);
        let (mut victims, with_leader) = (self.site.running(pool), round % 2 == 1);
        victims.truncate(victims.len() - round / 3 % victims.len());
        let regions = self.site.command("region list -o json").await?.rows();
        let is_owner = |index: &usize| {
            regions.iter().any(|it| {
                it["node_addr"].as_str().is_some_and(|addr| addr.ends_with(&self.site.members[*index].addr))
            })
        };
        let owner =
            self.site.running(neighbour).into_iter().find(is_owner).ok_or("the neighbour has no region")?;
        victims.iter().for_each(|victim| self.site.kill(*victim));
        if with_leader {
            self.site.restart_leader().await?;
        }
        self.pass(Duration::from_secs(3)).await;
        self.site.kill(owner);
        if self.unwritten_within(&[neighbour], HELD_AFTER).await.is_empty() {
            self.site
                .command(&format!("wait --for healthy --keyspace {} --timeout 20s", neighbour.keyspace()))
                .await?;
        } else {
            self.held += 1;
        }
        victims.iter().chain([&owner]).for_each(|victim| self.site.start(*victim));
        Ok(format!("{} of {pool:?}{}", victims.len(), if with_leader { " and the leader" } else { "" }))
    }

    async fn kill_all(&mut self) -> Result<String, String> {
        let members = Pool::ALL.map(|pool| self.site.running(pool)).concat();
        self.site.etcd.kill_member(0);
        self.site.replicas.iter_mut().for_each(|replica| replica.kill());
        members.iter().for_each(|member| self.site.kill(*member));
        self.stop_databases(Duration::ZERO).await?;
        self.site.etcd.start_member(0);
        self.site.replicas.iter_mut().for_each(|replica| replica.start(self.site.directory.path()));
        members.iter().for_each(|member| self.site.start(*member));
        Ok("every process".to_owned())
    }

    async fn kill_quickly(&mut self, pool: Pool) -> Result<String, String> {
        for _ in 0..10 {
            let pause = Duration::from_millis(rand::rng().random_range(200..1_000));
            self.pass(pause).await;
            self.site.start(*self.site.running(pool).choose(&mut rand::rng()).ok_or("the pool is empty")?);
        }
        Ok(format!("{pool:?}"))
    }

    /// The application catches no exception, so its sidecars kill it again and again.
    async fn stop_databases(&mut self, length: Duration) -> Result<String, String> {
        self.site.apps.values_mut().for_each(|(_, database)| database.server.crash());
        self.pass(length).await;
        self.site.apps.values_mut().try_for_each(|(_, database)| database.server.restart()).map_err(text)?;
        Ok(format!("for {length:?}"))
    }

    async fn release(&mut self, defect: &'static str) -> Result<String, String> {
        let workers = self.site.running(Pool::Jobs);
        let (first, end) = (self.site.add(Pool::Jobs, Some(defect)), now() + BAD_RELEASE);
        while now() < end {
            if self.site.readiness(first).await.is_ok() {
                return Err(format!("a release with the defect `{defect}` is ready"));
            }
            self.pass(POLL_INTERVAL).await;
        }
        if !self.unwritten_within(&[Pool::Jobs], STUCK_AFTER).await.is_empty() {
            return Err(format!("a worker with the defect `{defect}` keeps a region"));
        }
        self.stop(first).await;
        for worker in &workers {
            self.stop(*worker).await;
            self.site.members[*worker].defect = Some(defect);
            self.site.start(*worker);
        }
        self.pass(BAD_RELEASE).await;
        for worker in workers {
            let good = self.site.add(Pool::Jobs, None);
            self.require_ready(good)
                .await
                .map_err(|why| format!("the rollback of `{defect}` stops: {why}"))?;
            self.stop(worker).await;
        }
        Ok(defect.to_owned())
    }

    /// Stops a member with SIGTERM.
    async fn stop(&mut self, member: usize) {
        if let Some(mut process) = self.site.members[member].process.take()
            && process.is_running()
        {
            process.terminate(PATIENCE).await;
        }
    }
}
